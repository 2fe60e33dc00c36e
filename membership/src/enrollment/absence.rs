//! Time in which no enroller ran, as far as this one knows: the whole mesh was off. No host could renew its certificate
//! then, so this time does not count for `identity.renew_grace`.
//!
//! An enroller writes every few minutes that it runs. Where it was off in between, an interval remains, until another
//! enroller turns out to have run in it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_documents::{MeshSpec, Store};
use starling_gossip::View;

use super::rules::Interval;
use crate::data_dir::write_atomically;
use crate::unix_now;

/// Interval of writing that this enroller runs.
pub(super) const RECORD_INTERVAL: Duration = Duration::from_mins(10);
/// Shortest absence that is recorded.
const MIN_ABSENCE: u64 = 3_600;
/// Maximum number of recorded absences. The oldest is dropped.
const MAX_ABSENCES: usize = 16;
/// Absences count only after this time, in which the node finds out who else runs.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// When this enroller was off.
#[derive(Debug)]
pub(super) struct Absences {
    path: PathBuf,
    started: Instant,
    record: Mutex<Record>,
}

impl Absences {
    pub(super) fn open(path: PathBuf) -> Self {
        let mut record = Record::parse(&std::fs::read_to_string(&path).unwrap_or_default());
        record.start(unix_now());
        Self { path, started: Instant::now(), record: Mutex::new(record) }
    }

    /// Intervals in which no enroller ran. Drops the absences in which another one did.
    pub(super) fn confirmed(&self, view: &View, store: &Store) -> Vec<Interval> {
        let Some(mesh) = store.mesh() else { return Vec::new() };
        let mut record = self.record.lock();
        record.off.retain(|off| !has_other_run(view, &mesh.spec, *off));
        if self.started.elapsed() < SETTLE_TIME { Vec::new() } else { record.off.clone() }
    }

    /// Writes that this enroller runs. Call it every [`RECORD_INTERVAL`].
    pub(super) fn record_running(&self, view: &View, store: &Store) {
        self.confirmed(view, store);
        let text = {
            let mut record = self.record.lock();
            record.ran = unix_now();
            record.to_text()
        };
        if let Err(error) = write_atomically(&self.path, text.as_bytes()) {
            tracing::debug!(%error, "not written that this enroller runs");
        }
    }
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Record {
    /// The enroller ran at this time.
    ran: u64,
    off: Vec<Interval>,
}

impl Record {
    fn parse(text: &str) -> Self {
        let mut record = Self::default();
        for line in text.lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["ran", at] => record.ran = at.parse().unwrap_or_default(),
                ["off", from, until] => record.off.extend(from.parse().ok().zip(until.parse().ok())),
                _ => {}
            }
        }
        record
    }

    fn to_text(&self) -> String {
        let off = self.off.iter().map(|(from, until)| format!("off {from} {until}\n"));
        format!("ran {}\n", self.ran) + &off.collect::<String>()
    }

    /// The enroller starts.
    fn start(&mut self, now: u64) {
        if self.ran != 0 && now > self.ran + MIN_ABSENCE {
            self.off.push((self.ran, now));
            let dropped = self.off.len().saturating_sub(MAX_ABSENCES);
            self.off.drain(..dropped);
        }
    }
}

/// Has another enroller run in this interval? It shows in its start, and in the certificates of the members.
fn has_other_run(view: &View, mesh: &MeshSpec, (from, until): Interval) -> bool {
    // The last certificates of this enroller itself are from the time after its last record.
    let from = from + RECORD_INTERVAL.as_secs();
    view.members.values().filter(|member| member.id != view.this && member.state.is_up()).any(|member| {
        mesh.enrollers().any(|(authority, enroller)| {
            // A generation is the time of a start.
            let has_started = enroller.gossip_key.id() == member.id && u64::from(member.generation.0) < until;
            let issued = member.certificate.as_ref().filter(|certificate| *certificate.issuer == *authority.name);
            let issued = issued.map(|certificate| certificate.not_after.saturating_sub(enroller.max_lifetime_seconds));
            has_started || issued.is_some_and(|issued| (from..until).contains(&issued))
        })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use starling_gossip::{Certificate, Member, State};
    use starling_proto::mesh::v1::LoadSummary;
    use starling_proto::{Generation, NodeAddress};

    use super::*;

    const DAY: u64 = 86_400;

    #[test]
    fn record_survives_a_restart_and_names_each_absence() {
        let mut record = Record::default();
        record.start(5 * DAY);
        assert_eq!(record, Record::default(), "nothing is known of the time before the first record");
        record.ran = 5 * DAY;
        record.start(5 * DAY + 60);
        assert_eq!(record.off, []);
        record.start(65 * DAY);
        record.ran = 70 * DAY;
        assert_eq!(Record::parse(&record.to_text()), Record { ran: 70 * DAY, off: vec![(5 * DAY, 65 * DAY)] });
        assert_eq!(Record::parse("ran x\noff 1\n\u{0}"), Record::default());
        for start in 0..50 {
            record.start(record.ran + 2 * MIN_ABSENCE);
            record.ran += 3 * MIN_ABSENCE + start;
        }
        assert_eq!(record.off.len(), MAX_ABSENCES);
    }

    /// A mesh with two enrollers, and what its first one sees: the second, and a host with a certificate of it.
    #[allow(clippy::default_trait_access, reason = "the map is of a crate that this one does not use")]
    fn view(started: u64, issued: u64) -> (MeshSpec, View) {
        let key = |seed: u8| starling_documents::PublicKey([seed; 32]);
        let authority = |name: &str, seed| starling_documents::Authority {
            name: name.to_owned(),
            certificate: Vec::new(),
            enroller: Some(starling_documents::Enroller {
                gossip_key: key(seed),
                services: Vec::new(),
                max_lifetime_seconds: 7 * DAY,
            }),
            removed: None,
            other: Default::default(),
        };
        let mesh = MeshSpec {
            term: 1,
            owner: key(9),
            recovery: key(8),
            authorities: vec![authority("a", 1), authority("b", 2)],
            administrators: Vec::new(),
            changes: Vec::new(),
            authorization: Default::default(),
            other: Default::default(),
        };
        let member = |seed: u8, generation: u64, certificate| {
            let (id, address) =
                (key(seed).id(), NodeAddress { ip: [10, 0, 0, seed].into(), gossip_port: 1, quic_port: 2 });
            let member = Member {
                id,
                name: seed.to_string(),
                spiffe: format!("spiffe://demo.example/node/{seed}").parse().unwrap(),
                address,
                state: State::Alive,
                generation: Generation(u32::try_from(generation).unwrap()),
                incarnation: 0,
                since: Instant::now(),
                zone: "".into(),
                version: String::new(),
                load: LoadSummary::default(),
                flapping: false,
                documents: 0,
                certificate,
            };
            (id, member)
        };
        let certificate = Certificate {
            issuer: "b".into(),
            not_after: issued + 7 * DAY,
            fingerprint: [0; 32],
            services: Default::default(),
        };
        let members = [member(1, 100 * DAY, None), member(2, started, None), member(3, 101 * DAY, Some(certificate))];
        (mesh, View { version: 1, this: key(1).id(), members: members.into(), services: Arc::default() })
    }

    #[test]
    fn absence_counts_unless_another_enroller_ran_in_it() {
        let off = (40 * DAY, 100 * DAY);
        for (started, issued, has_run) in [
            (100 * DAY + 5, 100 * DAY + 9, false),
            (70 * DAY, 100 * DAY + 9, true),
            // It was restarted since.
            (100 * DAY + 5, 99 * DAY, true),
            // Before this enroller stopped.
            (100 * DAY + 5, 40 * DAY + 5, false),
        ] {
            let (mesh, view) = view(started, issued);
            assert_eq!(has_other_run(&view, &mesh, off), has_run, "started {started}, issued {issued}");
        }
    }
}
