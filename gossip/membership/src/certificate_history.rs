//! The certificates that this node has seen, and when it first saw each. Commands that block hosts need to know which keys
//! had a name, also on hosts that are off, and which certificates existed before a theft.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use starling_gossip::{Certificate, View};
use starling_proto::{MEMBER_LIMIT, NodeId, atomic_file, clock};

use crate::data_dir::{CERTIFICATES, if_writable, read_limited};

/// Maximum number of certificates. Hosts renew daily and a certificate lasts 7 days, so 12 per member leave room for the
/// quarter that is dropped at the limit.
const MAX_CERTIFICATES: usize = 12 * MEMBER_LIMIT;
/// Maximum size of the file, in bytes.
const MAX_FILE: u64 = 16 << 20;

/// A certificate of a member.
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
    /// End of validity, in Unix seconds.
    pub not_after: u64,
    /// When this node first saw the certificate, in Unix seconds.
    pub seen: u64,
}

/// The history in a file of the data directory. Without the file, the history begins at the start of the node.
#[derive(Debug)]
pub struct CertificateHistory {
    path: PathBuf,
    known: Mutex<BTreeMap<[u8; 32], SeenCertificate>>,
    /// The lines to append to the file. `None` if the whole file has to be rewritten.
    unwritten: Mutex<Option<String>>,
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
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let known = lines.filter_map(parse).map(|certificate| (certificate.fingerprint, certificate)).collect();
        Self { path, known: Mutex::new(known), unwritten: Mutex::new(text.ends_with('\n').then(String::new)) }
    }

    /// When this node saw a certificate first.
    pub fn seen(&self, fingerprint: &[u8; 32]) -> Option<u64> {
        self.known.lock().get(fingerprint).map(|certificate| certificate.seen)
    }

    /// All known certificates.
    pub fn all(&self) -> Vec<SeenCertificate> {
        self.known.lock().values().cloned().collect()
    }

    /// Adds the certificates of members. `own` is this node's certificate, which is not in the view. Returns whether any
    /// certificate was new.
    pub fn observe(&self, view: &View, own: &Certificate) -> bool {
        let mut has_new = false;
        for member in view.members.values() {
            let certificate = if member.id == view.this { Some(own) } else { member.certificate.as_ref() };
            let Some(certificate) = certificate else { continue };
            if self.seen(&certificate.fingerprint).is_none() {
                has_new = true;
                self.add(SeenCertificate {
                    fingerprint: certificate.fingerprint,
                    node: member.id,
                    name: member.name.clone(),
                    issuer: certificate.issuer.to_string(),
                    not_after: certificate.not_after,
                    seen: clock::now_secs(),
                });
            }
        }
        has_new
    }

    fn add(&self, certificate: SeenCertificate) {
        let mut unwritten = self.unwritten.lock();
        if let Some(lines) = &mut *unwritten {
            *lines += &line(&certificate);
        }

        let mut known = self.known.lock();
        known.insert(certificate.fingerprint, certificate);
        if known.len() > MAX_CERTIFICATES {
            drop_oldest(&mut known);
            *unwritten = None;
        }
    }

    /// Stores the new certificates. Call it on a thread that may block.
    pub fn write(&self) {
        let unwritten = self.unwritten.lock().replace(String::new());
        if unwritten.is_some_and(|lines| self.append(&lines).is_ok()) {
            return;
        }

        let text: String = self.known.lock().values().map(line).collect();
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

/// Drops the quarter of the certificates that expire first.
fn drop_oldest(known: &mut BTreeMap<[u8; 32], SeenCertificate>) {
    let mut ends: Vec<u64> = known.values().map(|certificate| certificate.not_after).collect();
    ends.sort_unstable();
    let limit = ends[ends.len() / 4];
    known.retain(|_, certificate| certificate.not_after > limit);
}

fn line(certificate: &SeenCertificate) -> String {
    let SeenCertificate { fingerprint, node, name, issuer, not_after, seen } = certificate;
    let digits = starling_documents::Hash(*fingerprint);
    format!("{digits} {node} {not_after} {seen} {name} {issuer}\n")
}

fn parse(line: &str) -> Option<SeenCertificate> {
    let mut words = line.splitn(6, ' ');
    let fingerprint = words.next()?.parse::<starling_documents::Hash>().ok()?.0;
    let node = words.next()?.parse().ok()?;
    let not_after = words.next()?.parse().ok()?;
    let seen = words.next()?.parse().ok()?;
    let name = words.next()?.to_owned();
    let issuer = words.next()?.to_owned();
    Some(SeenCertificate { fingerprint, node, name, issuer, not_after, seen })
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
        }
    }

    #[test]
    fn certificates_survive_a_restart_and_damaged_lines_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let history = CertificateHistory::open(dir.path());
        let all = [certificate(1), certificate(2)];
        history.known.lock().extend(all.iter().map(|certificate| (certificate.fingerprint, certificate.clone())));
        history.write();
        let path = dir.path().join(CERTIFICATES);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("{text}0000 damaged\n")).unwrap();
        let again = CertificateHistory::open(dir.path());
        assert_eq!(again.all(), all);
        assert_eq!(again.seen(&all[1].fingerprint), Some(2));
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
        let lines = |numbers: &[usize]| numbers.iter().map(|number| line(&certificate(*number))).collect::<String>();

        add(2);
        let text = add(1);
        assert_eq!(text, lines(&[2, 1]));

        std::fs::write(&path, &text[..text.len() - 3]).unwrap();
        assert_eq!(add(3), lines(&[2, 3]));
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
