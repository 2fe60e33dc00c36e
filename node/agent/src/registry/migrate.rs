//! Converts the first-seen homes of earlier releases, and finds the instances that served under their rules.
//!
//! | release | `databases.json` |
//! | --- | --- |
//! | up to 0.3.0 | no file |
//! | 0.4.0 | the members and holds of each service, without an epoch and without `knows_homes` |
//! | 0.5.0 | one member `hosts` for the programs of all hosts, and no `holds_programs` |

use std::collections::BTreeMap;

use starling_host::state_file::Stored;
use starling_proto::{DataSet, ServiceName};

use super::first_seen::{ALWAYS, Epoch, FirstSeen};
use super::holds::{Candidate, Holds, Start, StoredHomes};

const ALL_PROGRAMS: &str = "hosts";

/// The homes as the previous release has left them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Upgrade {
    /// False before 0.5.0, when a container outside the members could serve.
    knows_homes: bool,
    epochs: BTreeMap<ServiceName, Epoch>,
}

impl Upgrade {
    /// Whether the previous release let this instance serve. False once the home has moved since.
    pub(super) fn has_served(&self, candidate: &Candidate, home: &FirstSeen) -> bool {
        let before = self.epochs.get(&candidate.name.service).copied().unwrap_or_default();
        if !candidate.predates_agent || !home.epoch.continues(before) {
            return false;
        }
        if candidate.data.is_of_programs() || !candidate.may_be_database {
            return !home.has_held(&candidate.data) || self.knows_homes;
        }

        if !self.knows_homes {
            return !home.has_held(&candidate.data) && home.epoch.since_ms.or(ALWAYS) == ALWAYS;
        }
        // Under a home, 0.5.0 held the other containers and pods, but only for connections that were not HTTP.
        let has_had_only_http = home.takes_requests(candidate.protocol) && !home.has_connections;
        before.since_ms.is_none() || has_had_only_http
    }
}

/// The holds for the file of any release. `has_run`: an agent has used the data directory before.
pub(super) fn holds(stored: Stored<StoredHomes>, has_run: bool) -> Holds {
    let (mut homes, is_upgrade) = match stored {
        Stored::Found(homes) if homes.holds_programs => return Holds::new(homes, Start::Restart),
        Stored::Found(homes) => (homes, true),
        // A deleted file would have left its spare copy. So if an agent has run here, it was 0.3.0 or earlier.
        Stored::Missing => (StoredHomes::default(), has_run),
        Stored::Damaged(_) => (StoredHomes::default(), false),
    };

    for home in homes.services.values_mut() {
        split_programs(home);

        // A hold of 0.4.0 continues only if its service has a home.
        if !homes.knows_homes && !home.held.is_empty() {
            home.epoch.since_ms = ALWAYS;
            home.knows_members = true;
        }
    }

    let epochs = homes.services.iter().map(|(service, home)| (service.clone(), home.epoch)).collect();
    let start =
        if is_upgrade { Start::Upgrade(Upgrade { knows_homes: homes.knows_homes, epochs }) } else { Start::Empty };

    homes.knows_homes = true;
    homes.holds_programs = true;
    Holds::new(homes, start)
}

/// Replaces the member for all programs with that of the host on which one was seen last. The other hosts add themselves.
pub(super) fn split_programs(home: &mut FirstSeen) {
    home.held.retain(|data| data.as_str() != ALL_PROGRAMS);

    let all = home.members.extract_if(.., |data, _| data.as_str() == ALL_PROGRAMS).next();
    if let Some((_, mut member)) = all {
        member.has_storage = true;
        home.members.entry(DataSet::of_programs(&member.node)).or_insert(member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_file_is_an_upgrade_only_in_a_used_directory() {
        assert!(matches!(holds(Stored::Missing, true).start, Start::Upgrade(_)));
        assert_eq!(holds(Stored::Missing, false).start, Start::Empty);
    }

    #[test]
    fn service_in_a_file_of_0_4_gets_a_home_only_if_it_has_a_hold() {
        let file = r#"{"upgraded": null, "services": {
            "db": {"established": {"containers/a": {"node": "a", "absent_hours": 3}}, "held": ["containers/b"]},
            "cache": {"established": {"containers/a": {"node": "a", "absent_hours": 0}}, "held": []}}}"#;

        let upgraded = holds(Stored::Found(serde_json::from_str(file).unwrap()), true);
        let [db, cache] = ["db", "cache"].map(|service| &upgraded.stored.services[&service.parse().unwrap()]);
        assert!(matches!(upgraded.start, Start::Upgrade(_)));
        assert!(db.exists() && db.knows_members && !cache.exists());
        assert_eq!([db.members.len(), db.held.len(), cache.members.len()], [1; 3]);

        let restarted = holds(Stored::Found(upgraded.stored.clone()), true);
        assert_eq!((restarted.start, restarted.stored), (Start::Restart, upgraded.stored));
    }
}
