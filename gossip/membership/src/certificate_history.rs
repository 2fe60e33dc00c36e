//! The certificates that this node has seen, and when it first saw each. Commands that block hosts need to know which keys
//! had a name, also on hosts that are off, and which authority admitted each key.
//!
//! Only certificates whose key has signed something count: a credential, or an enrollment request. Their times are from
//! this node's clock, because a stolen authority can write any key and any time into a certificate.
//!
//! ```text
//! <certificate hash> <node id> <expiry> <first seen> <name> <issuer>
//! + <authority hash> <seconds of an ephemeral node, or 0> <admitted | seen>
//! ```
//!
//! Histories from before 0.5.0 have no second line for a certificate.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use starling_documents::Hash;
use starling_gossip::{Certificate, View};
use starling_identity::PeerIdentity;
use starling_proto::{MEMBER_LIMIT, NodeId, atomic_file, clock};

use crate::data_dir::{CERTIFICATES, if_writable, read_limited};

/// Maximum number of certificates. Hosts renew daily and a certificate lasts 7 days, so 12 per member leave room for the
/// quarter that is dropped at the limit.
const MAX_CERTIFICATES: usize = 12 * MEMBER_LIMIT;
/// Maximum size of the file, in bytes.
const MAX_FILE: u64 = 16 << 20;

/// A certificate of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenCertificate {
    /// SHA-256 of the certificate.
    pub fingerprint: [u8; 32],
    /// Id of the node's gossip key.
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// Name of the authority that signed the certificate.
    pub issuer: String,
    /// SHA-256 of that authority's certificate; `None` if the certificate was recorded before 0.5.0.
    pub authority: Option<Hash>,
    /// End of validity, in Unix seconds.
    pub not_after: u64,
    /// When this node first saw the certificate, in Unix seconds.
    pub seen: u64,
    /// When this node first saw a member use it. An enroller sees a certificate earlier, when it issues it.
    pub in_use_since: Option<u64>,
    /// Set for an ephemeral node.
    pub forget_after: Option<Duration>,
    /// This node has issued the certificate for a token.
    pub is_admission: bool,
}

impl SeenCertificate {
    /// A certificate that the key `node` has just presented or received in an enrollment request.
    #[must_use]
    pub fn new(node: NodeId, certificate: &PeerIdentity) -> Self {
        Self {
            fingerprint: certificate.fingerprint.0,
            node,
            name: certificate.spiffe.node().to_owned(),
            issuer: certificate.issuer.to_string(),
            authority: Some(certificate.authority),
            not_after: clock::since_epoch(certificate.not_after).as_secs(),
            seen: clock::now_secs(),
            in_use_since: None,
            forget_after: certificate.forget_after,
            is_admission: false,
        }
    }
}

type Known = BTreeMap<[u8; 32], SeenCertificate>;

/// The history in a file of the data directory. Without the file, the history begins at the start of the node.
#[derive(Debug)]
pub struct CertificateHistory {
    path: PathBuf,
    known: Mutex<Known>,
    /// The lines to append to the file. `None` if the whole file has to be rewritten.
    unwritten: Mutex<Option<String>>,
    /// Held during a write, so that a rewrite does not replace the lines of a later append.
    writing: Mutex<()>,
}

impl CertificateHistory {
    /// Reads the file. Damaged lines are left out.
    #[must_use]
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(CERTIFICATES);
        let text = read_limited(&path, MAX_FILE).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "the certificates that were seen before cannot be read");
            Vec::new()
        });
        let text = String::from_utf8_lossy(&text);

        // A crash may have cut off the last line.
        let mut lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).peekable();
        let mut known = Known::new();
        while let Some(line) = lines.next() {
            let Some(certificate) = parse(line) else { continue };
            let certificate = lines.peek().and_then(|next| with_details(&certificate, next)).unwrap_or(certificate);
            known.insert(certificate.fingerprint, certificate);
        }

        let unwritten = Mutex::new(text.ends_with('\n').then(String::new));
        Self { path, known: Mutex::new(known), unwritten, writing: Mutex::default() }
    }

    /// When this node first saw a member use a certificate, in Unix seconds.
    pub fn in_use_since(&self, fingerprint: &[u8; 32]) -> Option<u64> {
        self.known.lock().get(fingerprint)?.in_use_since
    }

    /// All known certificates, in the order in which they are worth keeping.
    pub fn all(&self) -> Vec<SeenCertificate> {
        let known = self.known.lock();
        let keys = Keys::of(&known);
        let mut all: Vec<_> = known.values().cloned().collect();
        all.sort_by_cached_key(|certificate| std::cmp::Reverse((keys.needed_until(certificate), certificate.node)));
        all
    }

    /// The latest certificate of each key.
    pub(crate) fn latest(&self) -> BTreeMap<NodeId, SeenCertificate> {
        let known = self.known.lock();
        let mut all: Vec<_> = known.values().collect();
        all.sort_unstable_by_key(|certificate| (certificate.seen, certificate.not_after));
        let latest: BTreeMap<_, _> = all.into_iter().map(|certificate| (certificate.node, certificate)).collect();
        latest.into_iter().map(|(node, certificate)| (node, certificate.clone())).collect()
    }

    /// Adds the certificates of members. `own` is this node's certificate, which is not in the view. Returns whether any
    /// certificate was new.
    pub fn observe(&self, view: &View, own: &Certificate) -> bool {
        let now = clock::now_secs();
        let mut has_new = false;
        for member in view.members.values() {
            let certificate = if member.id == view.this { Some(own) } else { member.certificate.as_ref() };
            let Some(certificate) = certificate else { continue };
            if let Some(known) = self.known.lock().get_mut(&certificate.fingerprint) {
                known.in_use_since.get_or_insert(now);
                continue;
            }

            has_new = true;
            self.add(SeenCertificate {
                fingerprint: certificate.fingerprint,
                node: member.id,
                name: member.name.clone(),
                issuer: certificate.issuer.to_string(),
                authority: Some(Hash(certificate.authority)),
                not_after: certificate.not_after,
                seen: now,
                in_use_since: Some(now),
                forget_after: certificate.forget_after,
                is_admission: false,
            });
        }
        has_new
    }

    /// Adds a certificate, unless it is known.
    pub(crate) fn add(&self, certificate: SeenCertificate) {
        let mut unwritten = self.unwritten.lock();
        let mut known = self.known.lock();
        if known.contains_key(&certificate.fingerprint) {
            return;
        }

        if let Some(unwritten) = &mut *unwritten {
            *unwritten += &lines(&certificate);
        }
        known.insert(certificate.fingerprint, certificate);
        if known.len() > MAX_CERTIFICATES {
            drop_oldest(&mut known);
            *unwritten = None;
        }
    }

    /// Drops the expired certificates of ephemeral nodes. Returns whether there were any.
    pub(crate) fn expire(&self, now: u64) -> bool {
        let mut unwritten = self.unwritten.lock();
        let mut known = self.known.lock();
        let keys = Keys::of(&known);

        let before = known.len();
        known.retain(|_, certificate| certificate.forget_after.is_none() || keys.needed_until(certificate) > now);
        if known.len() == before {
            return false;
        }
        *unwritten = None;
        true
    }

    /// Stores the changes. Call it on a thread that may block.
    pub fn write(&self) {
        let _writing = self.writing.lock();
        let unwritten = self.unwritten.lock().replace(String::new());
        if unwritten.is_some_and(|lines| lines.is_empty() || self.append(&lines).is_ok()) {
            return;
        }

        let text: String = self.known.lock().values().map(lines).collect();
        let written = atomic_file::replace(&self.path, text.as_bytes(), atomic_file::PRIVATE);
        if written.is_err() {
            *self.unwritten.lock() = None;
        }
        if let Err(error) = if_writable(written) {
            tracing::warn!(path = %self.path.display(), %error, "certificates that were seen cannot be stored");
        }
    }

    fn append(&self, lines: &str) -> io::Result<()> {
        let mut file = OpenOptions::new().append(true).open(&self.path)?;
        file.write_all(lines.as_bytes())?;
        file.sync_data()
    }
}

/// For each key: when it was first seen, and when its last certificate expires.
struct Keys(BTreeMap<NodeId, (u64, u64)>);

impl Keys {
    fn of(known: &Known) -> Self {
        let mut keys = BTreeMap::new();
        for certificate in known.values() {
            let (first_seen, last_expiry) = keys.entry(certificate.node).or_insert((u64::MAX, 0));
            *first_seen = certificate.seen.min(*first_seen);
            *last_expiry = certificate.not_after.max(*last_expiry);
        }
        Self(keys)
    }

    /// The first certificate of a key shows the key's origin, so it is needed for as long as any later one.
    fn needed_until(&self, certificate: &SeenCertificate) -> u64 {
        match self.0.get(&certificate.node) {
            Some((first_seen, last_expiry)) if *first_seen == certificate.seen => *last_expiry,
            _ => certificate.not_after,
        }
    }
}

/// Drops the quarter of the certificates that are needed for the shortest time.
fn drop_oldest(known: &mut Known) {
    let keys = Keys::of(known);
    let mut ends: Vec<u64> = known.values().map(|certificate| keys.needed_until(certificate)).collect();
    ends.sort_unstable();
    let limit = ends[ends.len() / 4];
    known.retain(|_, certificate| keys.needed_until(certificate) > limit);
}

fn lines(certificate: &SeenCertificate) -> String {
    let SeenCertificate { fingerprint, node, name, issuer, not_after, seen, .. } = certificate;
    let first = format!("{} {node} {not_after} {seen} {name} {issuer}\n", Hash(*fingerprint));
    let Some(authority) = certificate.authority else { return first };

    let seconds = certificate.forget_after.map_or(0, |time| time.as_secs());
    let source = if certificate.is_admission { "admitted" } else { "seen" };
    format!("{first}+ {authority} {seconds} {source}\n")
}

fn parse(line: &str) -> Option<SeenCertificate> {
    let mut words = line.splitn(6, ' ');
    let fingerprint = words.next()?.parse::<Hash>().ok()?.0;
    let node = words.next()?.parse().ok()?;
    let not_after = words.next()?.parse().ok()?;
    let seen = words.next()?.parse().ok()?;
    Some(SeenCertificate {
        fingerprint,
        node,
        name: words.next()?.to_owned(),
        issuer: words.next()?.to_owned(),
        authority: None,
        not_after,
        seen,
        in_use_since: Some(seen),
        forget_after: None,
        is_admission: false,
    })
}

/// Adds the second line of a certificate. `None` if `line` is something else.
fn with_details(certificate: &SeenCertificate, line: &str) -> Option<SeenCertificate> {
    let mut words = line.strip_prefix("+ ")?.split(' ');
    let authority = Some(words.next()?.parse().ok()?);
    let seconds = words.next()?.parse().ok()?;
    let forget_after = (seconds > 0).then(|| Duration::from_secs(seconds));
    Some(SeenCertificate { authority, forget_after, is_admission: words.next()? == "admitted", ..certificate.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(number: usize) -> SeenCertificate {
        let mut fingerprint = [0; 32];
        fingerprint[..8].copy_from_slice(&number.to_be_bytes());
        SeenCertificate {
            fingerprint,
            node: NodeId::from_public_key(&fingerprint),
            name: format!("web-{number}"),
            issuer: "root".to_owned(),
            not_after: 1_000 + number as u64,
            seen: number as u64,
            authority: Some(Hash([7; 32])),
            in_use_since: Some(number as u64),
            forget_after: None,
            is_admission: number == 1,
        }
    }

    /// A certificate of the node that has `certificate(of)`.
    fn renewal(number: usize, of: usize) -> SeenCertificate {
        SeenCertificate { node: certificate(of).node, ..certificate(number) }
    }

    fn numbers(history: &CertificateHistory) -> Vec<u64> {
        history.all().iter().map(|certificate| certificate.seen).collect()
    }

    #[test]
    fn first_certificate_of_a_key_is_kept_as_long_as_its_last() {
        let all =
            (0..100).map(|number| if [3, 99].contains(&number) { renewal(number, 0) } else { certificate(number) });
        let mut known = all.map(|certificate| (certificate.fingerprint, certificate)).collect();
        drop_oldest(&mut known);

        assert!(known.contains_key(&certificate(0).fingerprint));
        assert!(!known.contains_key(&certificate(3).fingerprint));
    }

    #[test]
    fn ephemeral_node_leaves_no_record_after_its_last_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let history = CertificateHistory::open(dir.path());
        history.add(certificate(1));
        for number in [2, 3, 9] {
            history.add(SeenCertificate { forget_after: Some(Duration::from_mins(5)), ..renewal(number, 2) });
        }
        history.write();

        let history = CertificateHistory::open(dir.path());
        assert!(history.expire(1_008));
        assert_eq!(numbers(&history), [2, 9, 1]);
        assert!(history.expire(1_009) && !history.expire(u64::MAX));
        history.write();
        assert_eq!(numbers(&CertificateHistory::open(dir.path())), [1]);
    }

    #[test]
    fn certificates_survive_a_restart_and_damaged_lines_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let history = CertificateHistory::open(dir.path());
        let all = [SeenCertificate { authority: None, ..certificate(2) }, certificate(1)];
        history.known.lock().extend(all.iter().map(|certificate| (certificate.fingerprint, certificate.clone())));
        history.write();
        let path = dir.path().join(CERTIFICATES);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("{text}0000 damaged\n")).unwrap();
        let again = CertificateHistory::open(dir.path());
        assert_eq!(again.all(), all);
        assert_eq!(again.in_use_since(&all[0].fingerprint), Some(2));
    }

    #[test]
    fn new_certificates_are_appended_and_a_line_that_was_cut_off_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CERTIFICATES);
        let add = |number| {
            let history = CertificateHistory::open(dir.path());
            history.add(certificate(number));
            history.write();
            std::fs::read_to_string(&path).unwrap()
        };
        let text_of = |numbers: &[usize]| numbers.iter().map(|number| lines(&certificate(*number))).collect::<String>();

        add(2);
        let text = add(1);
        assert_eq!(text, text_of(&[2, 1]));

        std::fs::write(&path, &text[..text_of(&[2]).len() + 100]).unwrap();
        assert_eq!(add(3), text_of(&[2, 3]));
    }

    #[test]
    fn history_keeps_eight_certificates_of_each_node_in_a_full_mesh() {
        let dir = tempfile::tempdir().unwrap();
        let history = CertificateHistory::open(dir.path());
        for day in 0..15 {
            (0..MEMBER_LIMIT).for_each(|node| history.add(certificate(day * MEMBER_LIMIT + node)));
            history.write();
            assert!(history.all().len() >= (day + 1).min(8) * MEMBER_LIMIT, "day {day}");
        }
        assert_eq!(CertificateHistory::open(dir.path()).all(), history.all());
    }

    #[test]
    fn certificates_that_ended_first_make_room() {
        let mut known = (0..100).map(certificate).map(|certificate| (certificate.fingerprint, certificate)).collect();
        drop_oldest(&mut known);
        assert_eq!(known.len(), 74);
        assert!(known.values().all(|certificate| certificate.not_after > 1_025));
    }
}
