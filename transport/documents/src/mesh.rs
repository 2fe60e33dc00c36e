//! The documents that define trust. `Mesh`, one for each mesh and signed by its owner, says who may sign and read what.
//! A `Revocation` shuts out one key.
//!
//! A *term* is the period of one owner key; the recovery key begins the next term. Two versions are *concurrent* if neither
//! was signed with knowledge of the other. They are combined *part* by part. A part is one setting, one authority or one
//! right of an administrator, and `Change::part` names it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use starling_proto::{NodeId, ServicePattern};

use crate::keys::base64_bytes;
use crate::{Document, DocumentError, DocumentName, Hash, PublicKey};

/// Kind and name of the document.
pub const MESH_KIND: &str = "Mesh";
const MESH_NAME: &str = "mesh";
/// Maximum number of changes in the document: the latest ones.
const MAX_CHANGES: usize = 200;
/// The part with the default of authorization.
const DEFAULT: &str = "default";
/// The part with [`MeshSpec::all_ports`].
const ALL_PORTS: &str = "allPorts";
/// The part with [`MeshSpec::traceparent`].
const TRACEPARENT: &str = "traceparent";
/// Admin route with the calls of the last hour.
pub const CALLS_PATH: &str = "/v1/calls";
/// Admin route with the certificates of members, also of former ones.
pub const CERTIFICATES_PATH: &str = "/v1/certificates";
/// Admin route with the changes on trial, and the requests that met them.
pub const TRIALS_PATH: &str = "/v1/trials";
/// Path of the attempts that the instances of a service have received, by version and path.
pub const VERSION_PATHS_PATH: &str = "/v1/paths/versions";

/// Body of the `Mesh` document. Fields that this version does not know are kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshSpec {
    /// Increases with each recovery. A higher term outranks any revision of a lower term.
    pub term: u64,
    /// The only key that signs this document. Never changes within a term.
    pub owner: PublicKey,
    /// The key that begins the next term. Never changes within a term.
    pub recovery: PublicKey,
    /// The authorities that may issue certificates.
    pub authorities: Vec<Authority>,
    /// The keys besides the owner's that may sign documents.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub administrators: Vec<Administrator>,
    /// Defaults of authorization.
    #[serde(default)]
    pub authorization: Authorization,
    /// Policies also guard the other ways to a further port: its other names, and a pod's address. Otherwise they only audit those.
    ///
    /// The field is not part of [`Authorization`], whose unknown fields released versions drop when they sign.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_ports: bool,
    /// A [`TraceparentMode`](starling_proto::TraceparentMode), as text so that the modes of later versions are kept.
    /// `None`: the mesh is older than this setting, and its owner has not chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// Changes of the document's parts, the latest last. Of two concurrent versions, the one that has changed a part wins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<Change>,
    /// Fields of later versions.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

impl MeshSpec {
    /// May this key sign the document?
    #[must_use]
    pub fn may_sign(&self, signer: PublicKey, document: &DocumentName) -> bool {
        if signer == self.owner {
            return true;
        }
        if document.kind == MESH_KIND {
            return false;
        }

        let mut rights = self.administrators.iter().filter(|administrator| administrator.key == signer);
        rights.any(|right| match right.role {
            Role::Editor => !document.namespace.is_empty() && right.namespaces.contains(&document.namespace),
            Role::Operator => document.kind == REVOCATION_KIND && document.namespace.is_empty(),
            Role::Auditor | Role::Unknown => false,
        })
    }

    /// May this key sign join tokens?
    #[must_use]
    pub fn may_sign_tokens(&self, signer: PublicKey) -> bool {
        let is_operator =
            |administrator: &Administrator| administrator.key == signer && administrator.role == Role::Operator;
        signer == self.owner || self.administrators.iter().any(is_operator)
    }

    /// May this key read the admin API of other nodes? Editors may read [`CALLS_PATH`], for `starling plan`,
    /// [`TRIALS_PATH`], for `starling confirm`, and [`VERSION_PATHS_PATH`], for `starling split`; operators [`CERTIFICATES_PATH`], for `starling revoke`.
    #[must_use]
    pub fn may_read(&self, key: PublicKey, path: &str) -> bool {
        let may_read = |administrator: &Administrator| match administrator.role {
            Role::Auditor => true,
            Role::Editor => {
                [CALLS_PATH, TRIALS_PATH].contains(&path) || path.split('?').next() == Some(VERSION_PATHS_PATH)
            }
            Role::Operator => path == CERTIFICATES_PATH,
            Role::Unknown => false,
        };
        key == self.owner
            || self.administrators.iter().any(|administrator| administrator.key == key && may_read(administrator))
    }

    pub(crate) fn readable_namespaces(&self, key: PublicKey) -> Option<Vec<String>> {
        let rights =
            |role: Role| self.administrators.iter().filter(move |right| right.key == key && right.role == role);
        if key == self.owner || rights(Role::Auditor).next().is_some() {
            return None;
        }

        Some(rights(Role::Editor).flat_map(|right| right.namespaces.clone()).collect())
    }

    /// Records which parts differ from those in `before`. `id`: a random number.
    pub fn record_changes(&mut self, before: &Self, id: u32) {
        let mut parts = Vec::new();
        if self.authorization != before.authorization {
            parts.push(DEFAULT.to_owned());
        }
        if self.all_ports != before.all_ports {
            parts.push(ALL_PORTS.to_owned());
        }
        if self.traceparent != before.traceparent {
            parts.push(TRACEPARENT.to_owned());
        }

        let changed_authorities = self.authorities.iter().filter(|authority| !before.authorities.contains(authority));
        parts.extend(changed_authorities.map(Authority::part));

        // Both added and removed rights are changes.
        for (version, other) in [(&*self, before), (before, &*self)] {
            let differing = version.administrators.iter().filter(|right| !other.has_right(right));
            parts.extend(differing.map(Administrator::part));
        }

        self.changes.extend(parts.into_iter().map(|part| Change { part, id }));
        let excess = self.changes.len().saturating_sub(MAX_CHANGES);
        self.changes.drain(..excess);
    }

    fn has_right(&self, right: &Administrator) -> bool {
        self.administrators.iter().any(|known| known.part() == right.part())
    }

    /// Has this version changed a part without the knowledge of `other`?
    fn has_changed(&self, part: &str, other: &Self) -> bool {
        self.changes.iter().any(|change| change.part == part && !other.changes.contains(change))
    }

    /// Has this version taken a right away without the knowledge of `other`?
    fn has_removed(&self, right: &Administrator, other: &Self) -> bool {
        !self.has_right(right) && [right.part(), right.key.to_string()].iter().any(|part| self.has_changed(part, other))
    }

    /// Adds the changes of a concurrent version. Where both have changed a part, the restrictive change wins: removed
    /// rights and authorities, and the stricter default.
    pub(crate) fn combine(&mut self, other: &Self) {
        let own = self.clone();

        let added = other.administrators.iter().filter(|right| !own.has_right(right) && !own.has_removed(right, other));
        self.administrators.retain(|right| !other.has_removed(right, &own));
        self.administrators.extend(added.cloned());

        for theirs in &other.authorities {
            let part = theirs.part();
            let Some(known) = self.authorities.iter_mut().find(|known| known.certificate == theirs.certificate) else {
                self.authorities.push(theirs.clone());
                continue;
            };
            match (own.has_changed(&part, other), other.has_changed(&part, &own)) {
                (true, false) => {}
                (false, true) => known.clone_from(theirs),
                _ => {
                    if known.removed.is_none() {
                        known.removed.clone_from(&theirs.removed);
                    }
                }
            }
        }

        match (own.has_changed(DEFAULT, other), other.has_changed(DEFAULT, &own)) {
            (true, false) => {}
            (false, true) => self.authorization = other.authorization.clone(),
            _ => self.authorization.default = own.authorization.default.max(other.authorization.default),
        }

        match (own.has_changed(ALL_PORTS, other), other.has_changed(ALL_PORTS, &own)) {
            (true, false) => {}
            (false, true) => self.all_ports = other.all_ports,
            _ => self.all_ports |= other.all_ports,
        }

        match (own.has_changed(TRACEPARENT, other), other.has_changed(TRACEPARENT, &own)) {
            (true, false) => {}
            (false, true) => self.traceparent.clone_from(&other.traceparent),
            // All nodes must choose the same mode. `off` sorts first.
            _ => self.traceparent = own.traceparent.iter().chain(&other.traceparent).min().cloned(),
        }

        for (field, value) in &other.other {
            self.other.entry(field.clone()).or_insert_with(|| value.clone());
        }
        self.changes.extend(other.changes.iter().filter(|change| !own.changes.contains(change)).cloned());
    }

    /// The enrollers that may issue certificates now.
    pub fn enrollers(&self) -> impl Iterator<Item = (&Authority, &Enroller)> {
        let active = self.authorities.iter().filter(|authority| authority.removed.is_none());
        active.filter_map(|authority| Some((authority, authority.enroller.as_ref()?)))
    }
}

/// A version of the `Mesh` document with its body.
#[derive(Debug, Clone, PartialEq)]
pub struct MeshDocument {
    /// The document.
    pub document: Document,
    /// The parsed body.
    pub spec: MeshSpec,
}

impl MeshDocument {
    /// Reads the body of a `Mesh` document.
    pub fn try_new(document: Document) -> Result<Self, DocumentError> {
        if *document.name() != Self::name() {
            return Err(DocumentError::Name(format!("the only document of this kind is {}", Self::name())));
        }
        let body = document.body().ok_or(DocumentError::Malformed("the Mesh document cannot be deleted"))?;
        let spec: MeshSpec = serde_json::from_slice(body).map_err(|error| DocumentError::Body(error.to_string()))?;
        if spec.term == 0 {
            return Err(DocumentError::Malformed("terms begin with 1"));
        }
        Ok(Self { document, spec })
    }

    /// The name of the document, which is the same in every mesh.
    #[must_use]
    pub fn name() -> DocumentName {
        DocumentName::cluster_wide(MESH_KIND, MESH_NAME)
    }

    /// Whether this is the first version of its term. The hash of that version is the fingerprint of the mesh.
    #[must_use]
    pub const fn is_first(&self) -> bool {
        self.document.revision() == 1
    }

    pub(crate) const fn order(&self) -> (u64, (u64, Hash)) {
        (self.spec.term, self.document.order())
    }

    /// Order of two recoveries that began the same term: the later one counts.
    pub(crate) const fn recovery_order(&self) -> (i64, Hash) {
        (self.document.signed_at(), self.document.hash())
    }

    /// Whether this version was signed with the changes of `other`.
    ///
    /// A version lists only its most recent predecessors, so a version that is too old for that list counts as included.
    pub(crate) fn follows(&self, other: &Self) -> bool {
        let own = &self.document;
        let theirs = &other.document;
        if self.spec.term != other.spec.term {
            return self.spec.term > other.spec.term;
        }

        let is_too_old_to_list = theirs.revision().saturating_add(own.seen().count() as u64) < own.revision();
        own.has_seen(theirs.hash()) || is_too_old_to_list
    }
}

/// A certificate authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Authority {
    /// `root`, or the name of the enroller's node.
    pub name: String,
    /// The authority's certificate (DER).
    #[serde(with = "base64_bytes")]
    pub certificate: Vec<u8>,
    /// Limits of an enroller; a root has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enroller: Option<Enroller>,
    /// Set when the authority was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed: Option<Removed>,
    /// Fields of later versions.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

impl Authority {
    /// SHA-256 of its certificate. A name does not identify an authority, because a removed one may have had it too.
    #[must_use]
    pub fn id(&self) -> Hash {
        Hash::of(&self.certificate)
    }

    /// Id of an enroller's node; `None` for a root.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        Some(self.enroller.as_ref()?.gossip_key.id())
    }

    pub(crate) fn part(&self) -> String {
        self.id().to_string()
    }
}

/// The record of a removed authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Removed {
    /// Unix seconds.
    pub at: u64,
    /// Certificates that stay valid until they end (SHA-256 of the DER). Their nodes renew elsewhere.
    pub valid: Vec<Hash>,
}

/// Limits on the certificates that an enroller may issue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Enroller {
    /// Gossip key of its node.
    pub gossip_key: PublicKey,
    /// Services that it may grant.
    pub services: Vec<ServicePattern>,
    /// Longest lifetime of a certificate, in seconds.
    pub max_lifetime_seconds: u64,
}

/// A key that may sign documents or read remotely.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Administrator {
    /// Name, for humans.
    pub name: String,
    /// Public key.
    pub key: PublicKey,
    /// Role.
    pub role: Role,
    /// Namespaces of an editor.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
}

impl Administrator {
    /// Identifies this right in a [`Change`].
    fn part(&self) -> String {
        format!("{} {:?} {}", self.key, self.role, self.namespaces.join(" "))
    }
}

/// A change of a part of the `Mesh` document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// `default`, the hash of an authority's certificate, a right, the key of a removed administrator, or an [`Intent`](crate::Intent).
    pub part: String,
    /// Random: tells changes of the same part apart.
    pub id: u32,
}

impl Change {
    /// The removal of an administrator: rights that are given elsewhere at the same time end, too. `id`: a random number.
    #[must_use]
    pub fn all_rights(of: PublicKey, id: u32) -> Self {
        Self { part: of.to_string(), id }
    }
}

/// Rights of an administrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Signs the documents of its namespaces.
    Editor,
    /// Signs join tokens and revocations.
    Operator,
    /// Reads remotely.
    Auditor,
    /// A role of a later version, which has no right here.
    #[serde(other)]
    Unknown,
}

/// Defaults of authorization.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authorization {
    /// The action for a request that no document decides.
    #[serde(default)]
    pub default: DefaultAction,
}

/// The action for a request that no document decides, the strictest last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DefaultAction {
    /// The request is served.
    #[default]
    Allow,
    /// The request is served, counted and logged.
    Audit,
    /// The request is refused. Values of later versions also mean this.
    #[serde(other)]
    Deny,
}

/// The bytes that an administrator signs to read the admin API of another node. The node chooses the nonce and accepts
/// it once.
#[must_use]
pub fn read_message(nonce: &[u8], node: NodeId, path: &str) -> Vec<u8> {
    [b"starling/read/1\0", nonce, &node.to_bytes(), path.as_bytes()].concat()
}

/// Time after a recovery in which a second one with the same recovery key counts, in seconds: both sides of a network
/// partition may have begun a term. Later, a recovery key that was used once is worth nothing.
const RECOVERY_CONFLICT: u64 = 30 * 86_400;
/// Maximum number of concurrent versions. Beyond that, the highest are kept.
const MAX_CONCURRENT: usize = 8;

/// The `Mesh` document over time: the first version of each term, and those in effect.
#[derive(Debug, Clone, Default)]
pub(crate) struct MeshHistory {
    /// Keys that may own the first term, from `admin.pub`. Only used if there is no fingerprint.
    owners: Vec<PublicKey>,
    /// Hash of the first version of some term, from a join token or `starling ca issue`.
    fingerprint: Option<Hash>,
    /// The first version of each term. Kept for good: a stolen owner's key cannot replace them.
    firsts: BTreeMap<u64, MeshDocument>,
    /// Versions of the latest term that no other one follows, the highest first. Usually one.
    latest: Vec<MeshDocument>,
    /// The highest version in `latest`, with the changes of the others in its body.
    current: Option<MeshDocument>,
}

impl MeshHistory {
    pub(crate) fn new(owners: Vec<PublicKey>, fingerprint: Option<Hash>) -> Self {
        Self { owners, fingerprint, ..Self::default() }
    }

    pub(crate) const fn current(&self) -> Option<&MeshDocument> {
        self.current.as_ref()
    }

    /// The version in effect, for applying a trial to a read-only copy of the store.
    pub(crate) const fn current_mut(&mut self) -> Option<&mut MeshDocument> {
        self.current.as_mut()
    }

    /// The versions in effect, the highest first.
    pub(crate) fn latest(&self) -> &[MeshDocument] {
        &self.latest
    }

    /// May this key sign the first version of all?
    pub(crate) fn may_begin(&self, key: PublicKey) -> bool {
        self.firsts.is_empty() && self.fingerprint.is_none() && self.owners.contains(&key)
    }

    /// Hash of the first version of the latest term.
    pub(crate) fn fingerprint(&self) -> Option<Hash> {
        self.firsts.last_key_value().map(|(_, first)| first.document.hash())
    }

    /// All versions that are kept, in the order in which another node can check them.
    pub(crate) fn documents(&self) -> impl Iterator<Item = &MeshDocument> {
        self.firsts.values().chain(self.latest.iter().filter(|version| !version.is_first()))
    }

    /// Adds versions in any order. Returns whether anything changed, and the refused ones. `now`: Unix seconds.
    pub(crate) fn merge(
        &mut self,
        versions: Vec<MeshDocument>,
        now: u64,
    ) -> (bool, Vec<(MeshDocument, DocumentError)>) {
        let (mut firsts, later): (Vec<_>, Vec<_>) = versions.into_iter().partition(MeshDocument::is_first);
        let mut changed = false;
        let mut refused = Vec::new();

        // One first version may be the proof of another, so repeat until a pass accepts none.
        loop {
            let before = firsts.len();
            for first in std::mem::take(&mut firsts) {
                match self.check_first(&first, now) {
                    Ok(true) => {
                        // If this replaces the first version of a term, the later versions of that term end too.
                        self.latest.retain(|version| version.spec.term != first.spec.term);
                        self.adopt(&first);
                        self.firsts.insert(first.spec.term, first);
                        changed = true;
                    }
                    Ok(false) => {}
                    Err(_) => firsts.push(first),
                }
            }
            if firsts.len() == before {
                break;
            }
        }

        for first in firsts {
            let error = self.check_first(&first, now).err().unwrap_or(DocumentError::History("it is superseded"));
            refused.push((first, error));
        }

        for version in later {
            match self.check_later(&version) {
                Ok(()) => changed |= self.adopt(&version),
                Err(error) => refused.push((version, error)),
            }
        }

        if changed {
            self.current = self.latest.split_first().map(|(highest, others)| {
                let mut current = highest.clone();
                for other in others {
                    current.spec.combine(&other.spec);
                }
                current
            });
        }
        (changed, refused)
    }

    /// Keeps a version unless a known one follows it, and drops the versions that it follows. Returns whether it was kept.
    fn adopt(&mut self, version: &MeshDocument) -> bool {
        if self.latest.iter().any(|known| known.document.hash() == version.document.hash() || known.follows(version)) {
            return false;
        }

        self.latest.retain(|known| !version.follows(known));
        self.latest.push(version.clone());
        self.latest.sort_by_key(|known| std::cmp::Reverse(known.order()));
        self.latest.truncate(MAX_CONCURRENT);
        self.latest.iter().any(|known| known.document.hash() == version.document.hash())
    }

    /// Checks the first version of a term. `Ok(false)`: it is known already, or loses to a concurrent recovery.
    fn check_first(&self, first: &MeshDocument, now: u64) -> Result<bool, DocumentError> {
        let spec = &first.spec;
        let signer = first.document.signer();
        if let Some(known) = self.firsts.get(&spec.term) {
            return if known.document.hash() == first.document.hash() {
                Ok(false)
            } else if self.is_concurrent_recovery(known, first, now) {
                Ok(first.recovery_order() > known.recovery_order())
            } else {
                Err(DocumentError::History("the term began with another version"))
            };
        }

        let before = spec.term.checked_sub(1).and_then(|term| self.firsts.get(&term));
        let after = spec.term.checked_add(1).and_then(|term| self.firsts.get(&term));
        let is_proven = if self.firsts.is_empty() {
            match self.fingerprint {
                Some(fingerprint) => fingerprint == first.document.hash(),
                None => spec.term == 1 && signer == spec.owner && self.owners.contains(&signer),
            }
        } else {
            // The previous term names the recovery key, and the next term names this version.
            before.is_some_and(|before| before.spec.recovery == signer)
                || after.is_some_and(|after| after.document.has_seen(first.document.hash()))
        };
        if is_proven { Ok(true) } else { Err(DocumentError::History("nothing known leads to its term")) }
    }

    /// Did both sides of a partition begin the latest term with the same recovery key? The later recovery counts on all
    /// nodes.
    fn is_concurrent_recovery(&self, known: &MeshDocument, other: &MeshDocument, now: u64) -> bool {
        let began = u64::try_from(known.document.signed_at()).unwrap_or(0);
        known.spec.term > 1
            && known.document.signer() == other.document.signer()
            && self.firsts.last_key_value().is_some_and(|(term, _)| *term == known.spec.term)
            && now <= began.saturating_add(RECOVERY_CONFLICT)
    }

    fn check_later(&self, version: &MeshDocument) -> Result<(), DocumentError> {
        let spec = &version.spec;
        let signer = version.document.signer();
        let first =
            self.firsts.get(&spec.term).ok_or(DocumentError::History("the first version of its term is missing"))?;
        if signer != first.spec.owner {
            return Err(DocumentError::NotOwner { signer: signer.to_string() });
        }
        if (spec.owner, spec.recovery) != (first.spec.owner, first.spec.recovery) {
            return Err(DocumentError::History("owner and recovery key never change within a term"));
        }
        Ok(())
    }
}

/// Kind of the document. Its name is the id of the key.
pub const REVOCATION_KIND: &str = "Revocation";

/// Body of a `Revocation`: nobody accepts this key any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Revocation {
    /// Name of the node; of a revoked join token, the name that it grants.
    pub node: String,
    /// The reason, for display only.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Unix seconds. The key cannot renew any certificate by then, and the document may be dropped.
    pub expires: u64,
}

/// All revoked keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revocations {
    keys: BTreeSet<NodeId>,
    /// Nodes by name: certificates without a gossip key have nothing else.
    nodes: BTreeSet<String>,
}

impl Revocation {
    /// Name of the document that revokes a key.
    #[must_use]
    pub fn name(key: NodeId) -> DocumentName {
        DocumentName::cluster_wide(REVOCATION_KIND, &key.to_string())
    }

    /// Reads the body; `None` in a deletion.
    pub fn read(document: &Document) -> Result<Option<Self>, DocumentError> {
        Self::key(document)?;
        let Some(body) = document.body() else { return Ok(None) };
        serde_json::from_slice(body).map(Some).map_err(|error| DocumentError::Body(error.to_string()))
    }

    /// The id of the revoked key, which is the name of the document.
    pub fn key(document: &Document) -> Result<NodeId, DocumentError> {
        let DocumentName { namespace, name, .. } = document.name();
        // Editors may sign any kind in their namespaces, but a revocation concerns the whole mesh.
        let key = if namespace.is_empty() { name.parse().ok() } else { None };
        key.ok_or_else(|| {
            DocumentError::Name("a revocation has no namespace, and is named by the id of its key".into())
        })
    }
}

impl Revocations {
    /// Is this key revoked?
    #[must_use]
    pub fn has_key(&self, key: NodeId) -> bool {
        self.keys.contains(&key)
    }

    /// Is any key of a node with this name revoked? For certificates that name no key.
    #[must_use]
    pub fn has_node(&self, name: &str) -> bool {
        self.nodes.contains(name)
    }

    /// Is nothing revoked?
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}

impl FromIterator<(NodeId, Revocation)> for Revocations {
    fn from_iter<I: IntoIterator<Item = (NodeId, Revocation)>>(revocations: I) -> Self {
        let (keys, nodes) = revocations.into_iter().map(|(key, revocation)| (key, revocation.node)).unzip();
        Self { keys, nodes }
    }
}
