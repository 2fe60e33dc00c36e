//! Hosts of a mesh without a network between them: each has its documents, its certificate and its group keys, and exchanges
//! them with the hosts that it reaches and trusts.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime};

use jiff::Timestamp;
use rustls_pki_types::CertificateDer;
use starling_admin::SeenCertificateReport;
use starling_documents::{Document, Merged, Revocations, Store};
use starling_gossip::Keyring;
use starling_identity::trust::{Role, unix_time};
use starling_identity::{PeerIdentity, Trust};
use starling_proto::{NodeId, ServiceName, clock};

/// Maximum rounds of exchange between all hosts. Documents that differ after them never converge.
const MAX_ROUNDS: usize = 10;

/// A host with its agent.
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) id: NodeId,
    /// DER.
    pub(crate) certificate: Vec<u8>,
    /// The service that its certificate names.
    pub(crate) service: ServiceName,
    /// Side of the network partition.
    pub(crate) side: usize,
    /// Documents of its identity directory.
    pub(crate) identity: Vec<Document>,
    pub(crate) store: Store,
    pub(crate) seen: BTreeMap<String, SeenCertificateReport>,
    pub(crate) keys: Keyring,
    /// Group keys of its identity directory.
    pub(crate) first_keys: Vec<(u32, [u8; 32])>,
}

pub(crate) struct Mesh {
    pub(crate) hosts: Vec<Host>,
    /// Unix seconds. Each step takes a minute.
    pub(crate) now: i64,
}

impl Host {
    fn trust(&self, revocations: Revocations) -> Trust {
        let mesh = &self.store.mesh().expect("each host has the Mesh document").spec;
        Trust::from_mesh(self.store.domain().clone(), mesh, revocations).unwrap()
    }

    /// Whether this host accepts the certificate and the service of another one. Ignores revocations.
    pub(crate) fn accepts(&self, other: &Self) -> bool {
        self.check(other, Revocations::default()).is_some()
    }

    /// Whether this host accepts connections of another one.
    pub(crate) fn admits(&self, other: &Self) -> bool {
        self.check(other, self.store.revocations()).is_some()
    }

    fn check(&self, other: &Self, revocations: Revocations) -> Option<PeerIdentity> {
        let certificate = CertificateDer::from(&other.certificate[..]);
        let peer = self.trust(revocations).check(&certificate, &[], unix_time(SystemTime::now()), Role::Client).ok()?;
        peer.may_run(&other.service).then_some(peer)
    }

    /// Adds documents.
    pub(crate) fn merge(&mut self, documents: Vec<Document>) -> Merged {
        let merged = self.store.merge(documents, clock::now_secs());
        if merged.changed {
            self.keys.set_owners(self.store.owners().map(|(term, key)| (term, key.0)).collect());
        }
        merged
    }

    pub(crate) fn group_keys(&self) -> Vec<(u32, Vec<u8>)> {
        let state = self.keys.state();
        match state.signed {
            Some(_) => state.keys.into_iter().map(|key| (key.epoch, key.key.to_vec())).collect(),
            None => self.first_keys.iter().map(|(epoch, key)| (*epoch, key.to_vec())).collect(),
        }
    }

    /// Restarts the agent from its stored files.
    pub(crate) fn restart(&mut self) {
        let stored = starling_documents::to_text(self.store.documents());
        let domain = self.store.domain().clone();
        let (stored, errors) = starling_documents::parse(&stored, &domain);
        assert!(errors.is_empty(), "{errors:?}");
        let before = self.store.hash();
        self.store = Store::of_trusted(domain, self.identity.clone(), clock::now_secs());
        self.merge(stored);
        assert_eq!(self.store.hash(), before, "{} has other documents after a restart", self.name);
    }

    /// Keeps a certificate, with the time at which it was first seen.
    fn see(&mut self, seen: Option<SeenCertificateReport>) {
        if let Some(new) = seen {
            self.seen.entry(new.sha256.clone()).or_insert(new);
        }
    }

    fn report(&self, other: &Self, now: i64) -> Option<SeenCertificateReport> {
        let peer = self.check(other, Revocations::default())?;
        Some(SeenCertificateReport {
            name: other.name.clone(),
            id: other.id,
            issuer: peer.issuer.to_string(),
            not_after: Timestamp::MAX,
            sha256: peer.fingerprint.to_string(),
            seen: Timestamp::from_second(now).unwrap(),
            authority: Some(peer.authority),
            admitted: false,
        })
    }
}

impl Mesh {
    /// Lets the hosts of each side exchange documents, certificates and group keys until nothing changes.
    pub(crate) fn settle(&mut self) {
        for host in &mut self.hosts {
            host.see(host.report(host, self.now));
        }
        for _ in 0..MAX_ROUNDS {
            let mut changed = false;
            for first in 0..self.hosts.len() {
                for second in first + 1..self.hosts.len() {
                    if self.hosts[first].side == self.hosts[second].side {
                        let [one, other] = self.hosts.get_disjoint_mut([first, second]).unwrap();
                        changed |= exchange(one, other, self.now);
                    }
                }
            }
            if !changed {
                return;
            }
        }
        panic!("the documents of connected hosts do not converge");
    }

    /// Hosts that this one is connected to.
    pub(crate) fn peers(&self, of: usize) -> impl Iterator<Item = &Host> {
        let own = &self.hosts[of];
        let others = self.hosts.iter().filter(move |other| other.id != own.id && other.side == own.side);
        others.filter(|other| own.admits(other) && other.admits(own))
    }

    /// Hosts that this one would be connected to without the partition.
    pub(crate) fn cut_off(&self, from: usize) -> impl Iterator<Item = &Host> {
        let own = &self.hosts[from];
        self.hosts.iter().filter(move |other| other.side != own.side && own.admits(other))
    }
}

/// Exchanges documents, certificates and keys. Returns whether any document changed.
fn exchange(one: &mut Host, other: &mut Host, now: i64) -> bool {
    let mut changed = false;
    if !one.admits(other) || !other.admits(one) {
        // One host may not know the authority of the other's certificate yet.
        if one.store.mesh().map(|mesh| mesh.document.hash()) == other.store.mesh().map(|mesh| mesh.document.hash()) {
            return false;
        }
        let (left, right): (Vec<_>, Vec<_>) =
            (one.store.mesh_documents().cloned().collect(), other.store.mesh_documents().cloned().collect());
        changed = one.merge(right).changed | other.merge(left).changed;
        if !one.admits(other) || !other.admits(one) {
            return changed;
        }
    }
    if one.store.hash() != other.store.hash() {
        let (left, right) = (one.store.documents().cloned().collect(), other.store.documents().cloned().collect());
        changed |= one.merge(right).changed | other.merge(left).changed;
    }
    one.see(one.report(other, now));
    other.see(other.report(one, now));
    // An error: the keys are those of an earlier owner of the mesh.
    other.keys.adopt(&one.keys.state(), Instant::now()).ok();
    one.keys.adopt(&other.keys.state(), Instant::now()).ok();
    changed
}
