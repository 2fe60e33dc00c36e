//! Sorts the keys that a theft concerns. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use starling_admin::SeenCertificateReport;
use starling_documents::{Authority, Document, MAX_NAMES, MeshSpec, REVOCATION_KIND, Revocation, Store};
use starling_proto::{NodeId, POD_SUFFIX, node_list};

use super::ca_directory;
use super::steps::{Keys, Request, TheftArguments};
use crate::failure::{Exit, Failure};
use crate::kept_certificates::is_kept;
use crate::key_origins::{Findings, History, Key, Origin, Theft};

/// Maximum number of admitted keys that one publication revokes: half of the documents that any key may sign.
const MAX_REVOCATIONS: usize = MAX_NAMES / 2;

#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// The keys of the stolen host.
    pub(super) stolen: Keys,
    /// Its authorities, also those that were removed after the theft.
    pub(super) authorities: Vec<Authority>,
    /// Keys that have taken the host's name after its revocation.
    pub(super) successors: Keys,
    /// The keys to revoke with it.
    pub(super) admitted: Keys,
    /// Whether further such keys have renewed elsewhere.
    pub(super) has_excess: bool,
    pub(super) unknown: Keys,
    /// Whether the host may have had the CA directory.
    pub(super) had_ca_directory: bool,
    /// The keys that have appeared with a certificate from a root since the theft.
    pub(super) from_root: Keys,
    /// If the host had the CA directory, the hosts that other enrollers have admitted since. The thief can sign tokens.
    pub(super) from_token: Keys,
    /// The current certificates of hosts that stay members, if the stolen enroller has issued them after the theft.
    pub(super) later: Vec<SeenCertificateReport>,
    /// The certificates that stay valid.
    pub(super) trusted: Vec<SeenCertificateReport>,
    /// Whether a trusted host remembers the time of the theft.
    pub(super) reaches_back: bool,
}

impl Verdict {
    pub(super) fn new(
        request: &Request,
        since: Timestamp,
        options: &TheftArguments,
        histories: &[History],
        store: &Store,
    ) -> Result<Self, Failure> {
        let mesh = &store.mesh().ok_or_else(|| Failure::failed("the mesh has no Mesh document"))?.spec;
        let (stolen, successors) = keys_of_host(request, since, histories, store, mesh)?;
        let had_ca_directory = !options.without_ca && ca_directory::is_first_host(mesh, &stolen);
        let mut theft = Theft::of_hosts(mesh, stolen.keys().copied().collect(), since);
        theft.has_ca_directory = had_ca_directory;
        let findings = theft.investigate(histories);

        let mut verdict = Self {
            stolen,
            successors,
            had_ca_directory,
            authorities: theft.authorities.iter().copied().cloned().collect(),
            trusted: findings.trusted_certificates.iter().copied().cloned().collect(),
            reaches_back: findings.reaches_back,
            ..Self::default()
        };
        if verdict.is_of_enroller() {
            verdict.add_admitted(&theft, &findings, store, options.include_unknown);
        }
        verdict.add_other_new_keys(&findings, store);
        Ok(verdict)
    }

    fn add_other_new_keys(&mut self, findings: &Findings<'_>, store: &Store) {
        let revoked = store.revocations();
        let valid_keys = |origin| -> Keys {
            let certificates = findings.keys_from(origin).map(|key| key.current);
            let valid = certificates.filter(|current| !revoked.has_key(current.id));
            valid.map(|current| (current.id, current.name.clone())).collect()
        };

        self.from_root = valid_keys(Origin::Root);
        if self.had_ca_directory {
            self.from_token = valid_keys(Origin::OtherEnroller);
            // No join token admits a pod.
            self.from_token.retain(|_, name| !name.ends_with(POD_SUFFIX));
        }
    }

    fn add_admitted(&mut self, theft: &Theft<'_>, findings: &Findings<'_>, store: &Store, include_unknown: bool) {
        let revoked = store.revocations();
        let is_revoked = |key: &&Key<'_>| revoked.has_key(key.current.id);
        let ends = |key: &&Key<'_>| {
            key.origin == Origin::StolenAuthority || (include_unknown && key.origin == Origin::Unknown)
        };
        let named = |key: &Key<'_>| (key.current.id, key.current.name.clone());

        // The removal of the authority shuts out the keys that have no other certificate, so these can wait.
        let (earlier, mut new): (Vec<_>, Vec<_>) = findings.keys.values().filter(ends).partition(is_revoked);
        new.sort_by_key(|key| !key.has_other_certificate);
        self.has_excess = new.iter().skip(MAX_REVOCATIONS).any(|key| key.has_other_certificate);
        self.admitted = earlier.into_iter().chain(new.into_iter().take(MAX_REVOCATIONS)).map(named).collect();
        self.successors.retain(|id, _| !self.admitted.contains_key(id));

        let staying = || findings.keys.values().filter(|key| !ends(key) && !is_revoked(key));
        self.unknown = staying().filter(|key| key.origin == Origin::Unknown).map(named).collect();

        let trusted: BTreeSet<&str> = self.trusted.iter().map(|certificate| &*certificate.sha256).collect();
        let is_later = |current: &&SeenCertificateReport| {
            theft.has_issued(current) && !trusted.contains(&*current.sha256) && current.not_after > Timestamp::now()
        };
        self.later = staying().map(|key| key.current).filter(is_later).cloned().collect();
    }

    pub(super) const fn is_of_enroller(&self) -> bool {
        !self.authorities.is_empty()
    }

    /// All keys that end.
    pub(super) fn revoked(&self) -> Keys {
        self.stolen.clone().into_iter().chain(self.admitted.clone()).collect()
    }

    /// The later certificates that stay valid until their hosts have renewed elsewhere. A key of unknown origin gets no such
    /// chance, because it may be the thief's.
    pub(super) fn spared(&self) -> impl Iterator<Item = &SeenCertificateReport> {
        self.later.iter().filter(|certificate| !self.unknown.contains_key(&certificate.id))
    }

    /// The hosts with a later certificate: those that `store` still accepts, and those that it refuses.
    pub(super) fn later_hosts(&self, store: &Store) -> (Keys, Keys) {
        let (valid, refused): (Vec<_>, Vec<_>) = self.later.iter().partition(|certificate| is_kept(certificate, store));
        let keys =
            |all: Vec<&SeenCertificateReport>| all.into_iter().map(|later| (later.id, later.name.clone())).collect();
        (keys(valid), keys(refused))
    }

    /// The enrollers that stay.
    pub(super) fn other_enrollers<'s>(&self, store: &'s Store) -> Vec<&'s Authority> {
        let revoked = self.revoked();
        let all = store.mesh().into_iter().flat_map(|mesh| mesh.spec.enrollers());
        all.filter(|(_, entry)| !revoked.contains_key(&entry.gossip_key.id())).map(|(authority, _)| authority).collect()
    }

    /// Fails if older hosts would be taken for the thief's.
    pub(super) fn check_memory(&self) -> Result<(), Failure> {
        if self.reaches_back || !self.is_of_enroller() {
            return Ok(());
        }

        let message = format!(
            "neither this agent nor another enroller remembers that time, so it is unknown which hosts {} has admitted since",
            node_list(self.stolen.values().collect::<BTreeSet<_>>())
        );
        let hint = "use the agent of a host that has been a member since before the theft: --admin ssh://HOST; with --force, \
                    the origin of its keys counts as unknown";
        Err(Failure::new(Exit::Denied, message, hint))
    }
}

/// The keys of the stolen host, and those of the hosts that have replaced it since an earlier run of this command.
fn keys_of_host(
    request: &Request,
    since: Timestamp,
    histories: &[History],
    store: &Store,
    mesh: &MeshSpec,
) -> Result<(Keys, Keys), Failure> {
    let enrollers = mesh.authorities.iter().filter_map(|authority| Some((authority.node()?, authority.name.clone())));
    let mut keys: Keys = enrollers.filter(|(id, name)| request.names(*id, name)).collect();

    // Only trusted hosts count: the thief's could report the key of any host under the stolen one's name.
    let findings = Theft::of_hosts(mesh, keys.keys().copied().collect(), since).investigate(histories);
    let of_agent = histories.iter().take(1).flat_map(|history| &history.certificates).map(|own| (own, own.seen));
    let mut first_seen: BTreeMap<NodeId, Timestamp> = BTreeMap::new();
    for (certificate, seen) in of_agent.chain(findings.keys.values().map(|key| (key.current, key.first_seen))) {
        if request.names(certificate.id, &certificate.name) {
            keys.insert(certificate.id, certificate.name.clone());
            first_seen.entry(certificate.id).and_modify(|first| *first = seen.min(*first)).or_insert(seen);
        }
    }
    if keys.is_empty() {
        keys = request.keys_in(histories.iter().flat_map(|history| &history.certificates))?;
    }

    let is_of_name = |revocation: Revocation| revocation.node == request.node;
    let revocations = store.effective_of(REVOCATION_KIND).map(|found| found.document);
    let revocations = revocations.filter(|document| Revocation::read(document).ok().flatten().is_some_and(is_of_name));
    let revoked_at = revocations.map(Document::signed_at).filter(|time| *time >= since.as_second()).min();

    let revoked = store.revocations();
    let is_successor = |id: &NodeId| {
        let is_later =
            first_seen.get(id).zip(revoked_at).is_some_and(|(first, revoked_at)| first.as_second() > revoked_at);
        is_later && !revoked.has_key(*id)
    };
    Ok(keys.into_iter().partition(|(id, _)| !is_successor(id)))
}
