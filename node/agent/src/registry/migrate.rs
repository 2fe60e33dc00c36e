//! Converts the first-seen homes that releases before 0.5.0 have stored.
//!
//! | release | `databases.json` |
//! | --- | --- |
//! | up to 0.3.0 | no file |
//! | 0.4.0 | the members and holds of each service, without an epoch and without `knows_homes` |
//!
//! The instances that served before the upgrade are unknown at load. [`Start::Upgrade`] makes them members later.

use starling_host::state_file::Stored;

use super::first_seen::ALWAYS;
use super::holds::{Holds, Start, StoredHomes};

/// The holds for the file of any release. `has_run`: an agent has used the data directory before.
pub(super) fn holds(stored: Stored<StoredHomes>, has_run: bool) -> Holds {
    let (mut homes, start) = match stored {
        Stored::Found(homes) if homes.knows_homes => return Holds::new(homes, Start::Restart),
        Stored::Found(homes) => (homes, Start::Upgrade),
        // A deleted file would have left its spare copy. So if an agent has run here, it was 0.3.0 or earlier.
        Stored::Missing if has_run => (StoredHomes::default(), Start::Upgrade),
        Stored::Missing | Stored::Damaged(_) => (StoredHomes::default(), Start::Empty),
    };

    // A hold continues only if its service has a home.
    for home in homes.services.values_mut().filter(|home| !home.held.is_empty()) {
        home.epoch.since_ms = ALWAYS;
        home.knows_members = true;
    }

    homes.knows_homes = true;
    Holds::new(homes, start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_file_is_an_upgrade_only_in_a_used_directory() {
        for (has_run, expected) in [(true, Start::Upgrade), (false, Start::Empty)] {
            assert_eq!(holds(Stored::Missing, has_run).start, expected);
        }
    }

    #[test]
    fn service_in_a_file_of_0_4_gets_a_home_only_if_it_has_a_hold() {
        let file = r#"{"upgraded": null, "services": {
            "db": {"established": {"containers/a": {"node": "a", "absent_hours": 3}}, "held": ["containers/b"]},
            "cache": {"established": {"containers/a": {"node": "a", "absent_hours": 0}}, "held": []}}}"#;

        let upgraded = holds(Stored::Found(serde_json::from_str(file).unwrap()), true);
        let [db, cache] = ["db", "cache"].map(|service| &upgraded.stored.services[&service.parse().unwrap()]);
        assert_eq!(upgraded.start, Start::Upgrade);
        assert!(db.exists() && db.knows_members && !cache.exists());
        assert_eq!([db.members.len(), db.held.len(), cache.members.len()], [1; 3]);

        let restarted = holds(Stored::Found(upgraded.stored.clone()), true);
        assert_eq!((restarted.start, restarted.stored), (Start::Restart, upgraded.stored));
    }
}
