//! The documents of a node: which versions it keeps, which are in effect, and their exchange with another node, in
//! which each sends what the other lacks.
//!
//! A version *follows* another if its signer knew the other one, and lists its hash as `seen`. Two versions are
//! *concurrent* if neither follows the other. In an exchange, the first 8 bytes of a version's hash, its *prefix*, stand
//! for the version.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use starling_proto::TrustDomain;
use starling_proto::mesh::v1::{DocumentExchange, SignedDocument};

use crate::document::{MAX_DOCUMENT, MAX_REVISION};
use crate::mesh::MeshHistory;
use crate::{
    Authorization, Document, DocumentError, DocumentName, Draft, Hash, MESH_KIND, MeshDocument, MeshSpec, Ordinary,
    PublicKey, REVOCATION_KIND, Revocation, Revocations, Signer, TRIAL_KIND, TrialDocument,
};

/// Maximum number of names that a signer may use, and as many deleted ones. Beyond that, the first in byte order are kept.
pub const MAX_NAMES: usize = 1_000;
/// Like [`MAX_NAMES`], for the owner.
pub const MAX_OWNER_NAMES: usize = 10_000;
/// Maximum number of earlier versions that a `Mesh` document names.
const MAX_SEEN: usize = 200;
/// Like [`MAX_SEEN`], for other documents, besides the last version of each signer. Fewer if the body leaves little room.
const MAX_OWN_SEEN: usize = 16;
/// Size of a hash in an encoded document, in bytes.
const SEEN_SIZE: usize = 34;
/// Length of the hash prefixes that name documents.
const PREFIX: usize = 8;
/// Maximum size of the documents of one message, in bytes. A larger difference takes several messages.
const MAX_PAGE: usize = 2 << 20;
/// Maximum number of documents of one message.
const MAX_PAGE_COUNT: usize = 1_000;
/// Maximum size of an encoded [`DocumentExchange`], in bytes: a page and the prefixes.
pub const MAX_EXCHANGE: usize = 4 << 20;

/// The documents of a node.
///
/// For each name, the store keeps the highest version of every signer who may sign it now. So the order of arrival
/// does not matter, and when a signer is removed, the last version of somebody else is in effect again. Before a signer is
/// removed, [`Store::sign_again`] keeps what should stay.
#[derive(Debug, Clone)]
pub struct Store {
    domain: TrustDomain,
    mesh: MeshHistory,
    others: BTreeMap<DocumentName, BTreeMap<PublicKey, Document>>,
    hash: u64,
}

impl Store {
    /// An empty store. `owners`: keys that may own the first term; ignored if the fingerprint of the mesh is known.
    #[must_use]
    pub fn new(domain: TrustDomain, owners: Vec<PublicKey>, fingerprint: Option<Hash>) -> Self {
        let mut this = Self { domain, mesh: MeshHistory::new(owners, fingerprint), others: BTreeMap::new(), hash: 0 };
        this.hash = this.compute_hash();
        this
    }

    /// A store of documents from a place that is trusted, such as an identity directory or the agent of this host.
    #[must_use]
    pub fn of_trusted(domain: TrustDomain, documents: Vec<Document>, now: u64) -> Self {
        let versions = documents.iter().filter_map(|document| MeshDocument::try_new(document.clone()).ok());
        let first = versions.filter(MeshDocument::is_first).max_by_key(|version| version.spec.term);
        let mut this = Self::new(domain, Vec::new(), first.map(|first| first.document.hash()));
        this.merge(documents, now);
        this
    }

    /// Name of the mesh.
    #[must_use]
    pub const fn domain(&self) -> &TrustDomain {
        &self.domain
    }

    /// The `Mesh` document in effect.
    #[must_use]
    pub const fn mesh(&self) -> Option<&MeshDocument> {
        self.mesh.current()
    }

    /// May this key read the admin API of other nodes? Before there is a `Mesh` document, whoever may sign it.
    #[must_use]
    pub fn may_read(&self, key: PublicKey, path: &str) -> bool {
        self.mesh().map_or_else(|| self.mesh.may_begin(key), |mesh| mesh.spec.may_read(key, path))
    }

    /// `owner`, the name of an administrator, or else the key itself.
    #[must_use]
    pub fn signer_name(&self, key: PublicKey) -> String {
        let Some(mesh) = self.mesh() else { return key.to_string() };
        if mesh.spec.owner == key {
            return "owner".to_owned();
        }

        let administrator = mesh.spec.administrators.iter().find(|administrator| administrator.key == key);
        administrator.map_or_else(|| key.to_string(), |administrator| administrator.name.clone())
    }

    /// The namespaces whose calls this key may read. `None` for the owner and auditors, who read all.
    #[must_use]
    pub fn readable_namespaces(&self, key: PublicKey) -> Option<Vec<String>> {
        self.mesh()?.spec.readable_namespaces(key)
    }

    /// Fingerprint of the mesh; `None` without a `Mesh` document.
    #[must_use]
    pub fn fingerprint(&self) -> Option<Hash> {
        self.mesh.fingerprint()
    }

    /// Fingerprint of the first known term, which even a node that was away for long knows.
    #[must_use]
    pub fn first_fingerprint(&self) -> Option<Hash> {
        self.mesh.documents().next().map(|first| first.document.hash())
    }

    /// The owner's key of each known term.
    pub fn owners(&self) -> impl Iterator<Item = (u64, PublicKey)> {
        let firsts = self.mesh.documents().filter(|version| version.is_first());
        firsts.map(|first| (first.spec.term, first.spec.owner))
    }

    /// The fingerprint of each known term.
    pub fn fingerprints(&self) -> impl Iterator<Item = Hash> {
        self.mesh.documents().filter(|version| version.is_first()).map(|first| first.document.hash())
    }

    /// Does any term of this mesh begin with this fingerprint?
    #[must_use]
    pub fn has_fingerprint(&self, fingerprint: Hash) -> bool {
        self.fingerprints().any(|known| known == fingerprint)
    }

    /// Identifies the content. Never 0.
    #[must_use]
    pub const fn hash(&self) -> u64 {
        self.hash
    }

    /// Adds documents in one step, in any order. `now`: Unix seconds, for the expiry of revocations.
    pub fn merge(&mut self, documents: Vec<Document>, now: u64) -> Merged {
        let mut versions = Vec::new();
        let mut others = Vec::new();
        let mut merged = Merged::default();
        for document in documents {
            if document.name().kind != MESH_KIND {
                others.push(document);
                continue;
            }
            let name = document.name().clone();
            match MeshDocument::try_new(document) {
                Ok(version) => versions.push(version),
                Err(error) => merged.refused.push((name, error)),
            }
        }

        // The `Mesh` document goes first, because it decides who may sign the others.
        let (changed, refused) = self.mesh.merge(versions, now);
        merged.changed = changed;
        merged.refused.extend(refused.into_iter().map(|(version, error)| (version.document.name().clone(), error)));
        if changed {
            self.drop_without_right();
        }

        for document in others {
            let name = document.name().clone();
            match self.add(document, now, &mut merged.lost) {
                Ok(changed) => merged.changed |= changed,
                Err(error) => merged.refused.push((name, error)),
            }
        }

        merged.changed |= self.expire(now);
        merged.dropped = self.enforce_limits();
        merged.changed |= !merged.dropped.is_empty();
        if merged.changed {
            // Compare the hashes, because a document may have been added and then dropped again for exceeding a limit.
            let before = std::mem::replace(&mut self.hash, 0);
            self.hash = self.compute_hash();
            merged.changed = self.hash != before;
        }
        merged
    }

    fn add(&mut self, document: Document, now: u64, lost: &mut Vec<Document>) -> Result<bool, DocumentError> {
        let signer = document.signer();
        let name = document.name();
        if !self.mesh().is_some_and(|mesh| mesh.spec.may_sign(signer, name)) {
            return Err(DocumentError::NoRight { signer: signer.to_string(), document: name.to_string() });
        }
        if document.fingerprint().is_some_and(|fingerprint| !self.has_fingerprint(fingerprint)) {
            return Err(DocumentError::WrongMesh(self.domain.to_string()));
        }
        if name.kind == REVOCATION_KIND && Revocation::read(&document)?.is_some_and(|read| read.expires <= now) {
            return Err(DocumentError::Expired);
        }

        let versions = self.others.entry(name.clone()).or_default();
        let is_newer = versions.get(&signer).is_none_or(|known| document.order() > known.order());
        if is_newer {
            if let Some(known) = versions.get(&signer)
                && is_lost(known, &document, versions.len())
            {
                lost.push(known.clone());
            }
            versions.insert(signer, document);
        }
        Ok(is_newer)
    }

    fn drop_without_right(&mut self) {
        let Some(mesh) = self.mesh.current() else { return };
        self.others.retain(|name, versions| {
            versions.retain(|signer, _| mesh.spec.may_sign(*signer, name));
            !versions.is_empty()
        });
    }

    /// Drops expired revocations, and their deletions once there is nothing left to delete.
    fn expire(&mut self, now: u64) -> bool {
        let mut changed = false;
        self.others.retain(|name, versions| {
            if name.kind != REVOCATION_KIND {
                return true;
            }
            let before = versions.len();
            versions.retain(|_, document| {
                Revocation::read(document).ok().flatten().is_none_or(|revocation| revocation.expires > now)
            });
            let has_expired = versions.len() != before;
            changed |= has_expired;
            !has_expired || versions.values().any(|document| document.body().is_some())
        });
        changed
    }

    /// Drops the documents beyond each signer's limit, and returns their names. Live and deleted names are counted
    /// separately, so that a deletion always has room.
    fn enforce_limits(&mut self) -> Vec<DocumentName> {
        let owner = self.mesh().map(|mesh| mesh.spec.owner);
        let mut used: BTreeMap<(PublicKey, bool), usize> = BTreeMap::new();
        let mut dropped = Vec::new();
        self.others.retain(|name, versions| {
            versions.retain(|signer, document| {
                let limit = if Some(*signer) == owner { MAX_OWNER_NAMES } else { MAX_NAMES };
                let names = used.entry((*signer, document.body().is_none())).or_default();
                *names += 1;
                if *names > limit {
                    dropped.push(name.clone());
                }
                *names <= limit
            });
            !versions.is_empty()
        });
        dropped
    }

    fn compute_hash(&self) -> u64 {
        let hashes: Vec<u8> = self.documents().flat_map(|document| document.hash().0).collect();
        u64::from_be_bytes(Hash::of(&hashes).prefix()).max(1)
    }

    /// All documents, in an order in which an empty store accepts them.
    pub fn documents(&self) -> impl Iterator<Item = &Document> {
        self.mesh_documents().chain(self.others.values().flat_map(BTreeMap::values))
    }

    /// The versions of the `Mesh` document that another node needs to check it.
    pub fn mesh_documents(&self) -> impl Iterator<Item = &Document> {
        self.mesh.documents().map(|version| &version.document)
    }

    /// The version of a document in effect, other than `Mesh`.
    #[must_use]
    pub fn effective(&self, name: &DocumentName) -> Option<Effective<'_>> {
        effective(self.others.get(name)?.values())
    }

    /// The known versions of a document, other than `Mesh`: the highest of each signer.
    pub fn versions(&self, name: &DocumentName) -> impl Iterator<Item = &Document> {
        self.others.get(name).into_iter().flat_map(BTreeMap::values)
    }

    /// All documents of a kind in effect, without deleted ones.
    pub fn effective_of<'s>(&'s self, kind: &'s str) -> impl Iterator<Item = Effective<'s>> {
        let of_kind = self.others.iter().filter(move |(name, _)| name.kind == kind);
        of_kind.filter_map(|(_, versions)| effective(versions.values())).filter(|found| found.document.body().is_some())
    }

    /// All documents in effect, without `Mesh` and deleted ones.
    pub fn effective_all(&self) -> impl Iterator<Item = Effective<'_>> {
        self.others
            .values()
            .filter_map(|versions| effective(versions.values()))
            .filter(|found| found.document.body().is_some())
    }

    /// The `Mesh` document and [`Self::effective_all`], each with its number of conflicts.
    pub fn effective_with_mesh(&self) -> impl Iterator<Item = (&Document, usize)> {
        let mesh = self.mesh().map(|mesh| (&mesh.document, self.mesh_conflicts()));
        mesh.into_iter().chain(self.effective_all().map(|found| (found.document, found.conflicts.len())))
    }

    /// Number of versions of the `Mesh` document that were signed without knowledge of the one in effect. Their changes
    /// count as far as they do not contradict.
    #[must_use]
    pub fn mesh_conflicts(&self) -> usize {
        self.mesh.latest().len().saturating_sub(1)
    }

    /// Documents with conflicting versions, other than `Mesh`.
    pub fn conflicts(&self) -> impl Iterator<Item = Effective<'_>> {
        self.others
            .values()
            .filter_map(|versions| effective(versions.values()))
            .filter(|found| !found.conflicts.is_empty())
    }

    /// All revoked keys.
    #[must_use]
    pub fn revocations(&self) -> Revocations {
        let in_effect = self.effective_of(REVOCATION_KIND);
        let read = |found: Effective<'_>| {
            Some((Revocation::key(found.document).ok()?, Revocation::read(found.document).ok().flatten()?))
        };
        in_effect.filter_map(read).collect()
    }

    /// A draft that follows all known versions, and keeps the source of the one in effect. `body`: JSON; `None` deletes the
    /// document.
    #[must_use]
    pub fn draft(&self, signer: PublicKey, name: DocumentName, body: Option<Vec<u8>>, signed_at: i64) -> Draft {
        let known = || self.others.get(&name).into_iter().flat_map(BTreeMap::values);
        let own = known().find(|document| document.signer() == signer);

        let own_revision = own.map_or(0, |own| own.order().0);
        // Ignore other signers' revisions that are too high to result from counting. The draft outranks those versions
        // anyway, because it lists them as seen.
        let others = known().map(Document::revision).filter(|revision| *revision < MAX_REVISION / 2);
        let revision = others.fold(own_revision, u64::max) + 1;

        let mut seen: Vec<Hash> = known().map(Document::hash).collect();
        // List the signer's earlier versions too, so that nodes can tell a replaced version from a lost one.
        let before: Vec<Hash> = own.into_iter().flat_map(Document::seen).filter(|hash| !seen.contains(hash)).collect();
        let room = MAX_DOCUMENT.saturating_sub(body.as_ref().map_or(0, Vec::len)) / SEEN_SIZE;
        seen.extend(before.into_iter().take(MAX_OWN_SEEN.min(room / 4)));

        let keeps_source = body.is_some() && name.kind != TRIAL_KIND;
        let replaced = if keeps_source { self.effective(&name) } else { None };
        let source = replaced.and_then(|found| found.document.source()).map(str::to_owned);
        Draft { name, revision, seen, signed_at, body, fingerprint: self.first_fingerprint(), source }
    }

    /// A draft of the next version of the `Mesh` document. A new term begins with revision 1, and names the first versions
    /// of the terms before: a node that joins later accepts no others.
    #[must_use]
    pub fn draft_mesh(&self, spec: &MeshSpec, signed_at: i64) -> Draft {
        let body = Some(serde_json::to_vec(spec).expect("a specification is valid JSON"));
        let draft = |revision, seen| Draft {
            name: MeshDocument::name(),
            revision,
            seen,
            signed_at,
            body,
            fingerprint: None,
            source: None,
        };

        if self.mesh().is_none_or(|current| current.spec.term < spec.term) {
            return draft(1, self.mesh_documents().map(Document::hash).collect());
        }

        let mut seen: Vec<Hash> = self.mesh.latest().iter().map(|version| version.document.hash()).collect();
        for before in self.mesh.latest().iter().flat_map(|version| version.document.seen()) {
            if seen.len() < MAX_SEEN && !seen.contains(&before) {
                seen.push(before);
            }
        }
        draft(self.mesh().map_or(0, |mesh| mesh.document.revision()).saturating_add(1), seen)
    }

    /// Signs new versions of the documents whose signers lose their rights when the `Mesh` document changes to `after`.
    ///
    /// Only versions that `keeps` accepts are signed again. A deletion is signed again only if another signer's version
    /// would otherwise return. `signer` must still have its rights in `after`.
    ///
    /// Each version keeps its signing time, because the time of a revocation decides which certificates of an enroller are
    /// refused.
    pub fn sign_again(
        &self,
        after: &MeshSpec,
        signer: &dyn Signer,
        keeps: impl Fn(&Document) -> bool,
    ) -> Result<Vec<Document>, DocumentError> {
        let ending = self.others.iter().filter_map(|(name, versions)| {
            let document = effective(versions.values())?.document;
            let ends = !after.may_sign(document.signer(), name);
            let mut others = versions.iter().filter(|(key, _)| after.may_sign(**key, name));
            let is_needed = document.body().is_some() || others.any(|(_, other)| other.body().is_some());
            (ends && is_needed && keeps(document)).then_some((name, document))
        });

        let again = ending.map(|(name, document)| {
            let body = document.body().map(<[u8]>::to_vec);
            let mut draft = self.draft(signer.public_key(), name.clone(), body, document.signed_at());
            draft.source = document.source().map(str::to_owned);

            // The draft follows the version that ends, but is not a change: a concurrent version must outrank it.
            let own = self.versions(name).find(|known| known.signer() == signer.public_key());
            draft.revision = draft.revision.min(document.revision()).max(own.map_or(0, |own| own.order().0) + 1);
            Document::sign(draft, &self.domain, signer)
        });
        again.collect()
    }

    /// The version that would be in effect after a change of the `Mesh` document to `after`, which may remove signers.
    #[must_use]
    pub fn effective_after(&self, name: &DocumentName, after: &MeshSpec) -> Option<&Document> {
        let remaining = self.versions(name).filter(|version| after.may_sign(version.signer(), name));
        effective(remaining.collect::<Vec<_>>()).map(|found| found.document)
    }

    /// Names all documents of this store, and `received` ones that are not in it yet.
    #[must_use]
    pub fn held<'d>(&'d self, received: impl IntoIterator<Item = &'d Document>) -> Bytes {
        let all: BTreeSet<Prefix> = self.documents().chain(received).map(|document| document.hash().prefix()).collect();
        write_prefixes(&all)
    }

    /// The response to a peer that named its documents with [`Self::held`].
    #[must_use]
    pub fn respond(&self, held: &[u8]) -> DocumentExchange {
        let theirs = read_prefixes(held);
        let own: BTreeSet<Prefix> = self.documents().map(|document| document.hash().prefix()).collect();
        let Page { documents, more } = page(self.documents(), |prefix| !theirs.contains(prefix));
        let wanted = write_prefixes(theirs.difference(&own));
        DocumentExchange { documents, wanted, more, ..DocumentExchange::default() }
    }

    /// The documents that a peer wants, as far as they fit.
    #[must_use]
    pub fn wanted(&self, wanted: &[u8]) -> Page {
        let wanted = read_prefixes(wanted);
        page(self.documents(), |prefix| wanted.contains(prefix))
    }

    /// The version in effect without a trial. In the `Mesh` document, a trial changes only [`Authorization`].
    #[must_use]
    pub fn ordinary(&self, name: &DocumentName) -> Ordinary {
        if name.kind == MESH_KIND {
            let body = self.mesh().and_then(|mesh| serde_json::to_vec(&mesh.spec.authorization).ok());
            return Ordinary { revision: self.mesh().map_or(0, |mesh| mesh.document.revision()), body };
        }
        let found = self.effective(name).map(|found| Ordinary::of(found.document));
        found.unwrap_or(Ordinary { revision: 0, body: None })
    }

    /// The last trial of a document.
    #[must_use]
    pub fn trial_of(&self, tried: &DocumentName) -> Option<TrialDocument> {
        TrialDocument::read(self.effective(&TrialDocument::name(tried))?.document)
    }

    /// The last trial of each document.
    pub fn trials(&self) -> impl Iterator<Item = TrialDocument> {
        self.effective_of(TRIAL_KIND).filter_map(|found| TrialDocument::read(found.document))
    }

    /// A read-only copy without these documents.
    #[must_use]
    pub fn without(&self, names: &[DocumentName]) -> Cow<'_, Self> {
        let mut rest = Cow::Borrowed(self);
        for name in names {
            rest.to_mut().others.remove(name);
        }
        rest
    }

    /// The version in effect of each document other than `Mesh`, deletions included.
    pub fn effective_versions(&self) -> impl Iterator<Item = &Document> {
        self.others.values().filter_map(|versions| Some(effective(versions.values())?.document))
    }

    /// A read-only copy with the content of the selected trials. New versions must build on the ordinary versions instead.
    #[must_use]
    pub fn with_trials(&self, is_selected: impl Fn(&TrialDocument) -> bool) -> Cow<'_, Self> {
        let mut all = Cow::Borrowed(self);
        for TrialDocument { document, tried, trial, .. } in self.trials().filter(is_selected) {
            let body = trial.content.and_then(|content| serde_json::to_vec(&content).ok());
            if tried.kind != MESH_KIND {
                let version = document.as_version_of(tried.clone(), trial.covers.revision, body);
                all.to_mut().others.insert(tried, BTreeMap::from([(version.signer(), version)]));
            } else if let Some(Ok(authorization)) = body.map(|body| serde_json::from_slice::<Authorization>(&body))
                && let Some(mesh) = all.to_mut().mesh.current_mut()
            {
                mesh.spec.authorization = authorization;
            }
        }
        all
    }
}

/// Result of [`Store::merge`].
#[derive(Debug, Default)]
pub struct Merged {
    /// Did anything change?
    pub changed: bool,
    /// Refused documents.
    pub refused: Vec<(DocumentName, DocumentError)>,
    /// Documents beyond the limits of their signers.
    pub dropped: Vec<DocumentName>,
    /// Versions whose own signer replaced them without knowing them, as two hosts may that have the same key. Nobody has
    /// them any more.
    pub lost: Vec<Document>,
}

/// The version of a document that counts.
#[derive(Debug, Clone, PartialEq)]
pub struct Effective<'s> {
    /// The version in effect. It may be a deletion.
    pub document: &'s Document,
    /// Versions of other signers that its signer did not know.
    pub conflicts: Vec<&'s Document>,
}

/// Whether a signer replaced its own version without knowing it. `signers`: the number of the document's signers. A
/// version lists at least its most recent predecessors.
fn is_lost(known: &Document, newer: &Document, signers: usize) -> bool {
    let steps = newer.revision().saturating_sub(known.revision());
    let would_be_listed = steps <= 1 || steps.saturating_add(signers as u64) <= newer.seen().count() as u64;
    would_be_listed && !newer.has_seen(known.hash()) && newer.body() != known.body()
}

/// Selects the version in effect. A version that follows another one outranks it. Among concurrent versions, a deletion
/// ranks lowest, and then the highest revision wins.
fn effective<'d>(versions: impl IntoIterator<Item = &'d Document, IntoIter: Clone>) -> Option<Effective<'d>> {
    let all = versions.into_iter();
    let is_followed = |version: &Document| all.clone().any(|other| other.has_seen(version.hash()));
    let unfollowed = all.clone().filter(|version| !is_followed(version));
    let document = unfollowed.max_by_key(|document| (document.body().is_some(), document.order()))?;
    let unseen = |other: &&Document| other.hash() != document.hash() && !document.has_seen(other.hash());
    Some(Effective { document, conflicts: all.filter(unseen).collect() })
}

type Prefix = [u8; PREFIX];

/// Documents that fit into one message.
#[derive(Debug, Default, PartialEq)]
pub struct Page {
    /// The documents.
    pub documents: Vec<SignedDocument>,
    /// More documents remain for another message.
    pub more: bool,
}

fn read_prefixes(prefixes: &[u8]) -> BTreeSet<Prefix> {
    prefixes.as_chunks().0.iter().copied().collect()
}

fn write_prefixes<'p>(prefixes: impl IntoIterator<Item = &'p Prefix>) -> Bytes {
    prefixes.into_iter().flatten().copied().collect()
}

fn page<'d>(documents: impl Iterator<Item = &'d Document>, is_chosen: impl Fn(&Prefix) -> bool) -> Page {
    let mut page = Page::default();
    let mut size = 0;
    for document in documents.filter(|document| is_chosen(&document.hash().prefix())) {
        size += document.signed().encoded_len();
        if page.documents.len() == MAX_PAGE_COUNT || (size > MAX_PAGE && !page.documents.is_empty()) {
            page.more = true;
            break;
        }
        page.documents.push(document.signed().clone());
    }
    page
}

#[cfg(test)]
mod tests;
