//! The `Mesh` document in the directory of an authority, and its changes: new and removed authorities, and the recovery
//! of a directory that was lost or stolen.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use rustls_pki_types::CertificateDer;
use serde_json::Map;
use starling_documents::{
    Authority, Authorization, Document, DocumentError, Hash, Intent, MeshSpec, PublicKey, Removed, Signer, Store,
};
use starling_proto::TrustDomain;
use zeroize::Zeroizing;

use super::{Administrator, CaError, Secret, files, init, name, new_key, root_params};
use crate::certificate::initial_traceparent;
use crate::trust::unix_time;
use crate::{SigningKey, group_key, pem};

const RECOVERY_PREFIX: &str = "starling-recovery-v1.";
/// A removed authority is listed for this time: the longest lifetime of a certificate of `starling ca issue` in use, and
/// some time to renew it.
const KEEP_REMOVED: Duration = Duration::from_hours(400 * 24);

/// A new version of the `Mesh` document.
#[derive(Debug)]
pub struct MeshChange {
    /// All documents of the directory.
    pub store: Store,
    /// The recovery key, if the document was just created.
    pub recovery_key: Option<RecoveryKey>,
    /// Documents that were signed again, because the change ends the rights of their signer.
    pub signed_again: Vec<Document>,
}

/// The key that begins a new term of the mesh if the owner's key is lost or stolen. Shown once and kept on paper.
pub struct RecoveryKey {
    seed: Zeroizing<[u8; 32]>,
    key: SigningKey,
}

impl RecoveryKey {
    /// A new key.
    #[must_use]
    pub fn generate() -> Self {
        Self::from_seed(group_key::fresh())
    }

    fn from_seed(seed: Zeroizing<[u8; 32]>) -> Self {
        Self { key: SigningKey::from_seed(&seed), seed }
    }

    /// The text to write down. Secret.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(format!("{RECOVERY_PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(*self.seed)))
    }
}

impl FromStr for RecoveryKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let key = text.trim().strip_prefix(RECOVERY_PREFIX);
        let key = key.and_then(|key| BASE64_URL_SAFE_NO_PAD.decode(key).ok()).map(Zeroizing::new);
        let seed = key.and_then(|key| <[u8; 32]>::try_from(&key[..]).ok());
        seed.map(|seed| Self::from_seed(Zeroizing::new(seed))).ok_or("a recovery key begins with starling-recovery-v1.")
    }
}

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RecoveryKey({})", self.public_key())
    }
}

impl Signer for RecoveryKey {
    fn public_key(&self) -> PublicKey {
        self.key.public_key()
    }

    fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.key.sign(message)
    }
}

/// An authority to remove.
#[derive(Debug, Clone)]
pub struct RemoveRequest {
    /// The [id](Authority::id) of the authority.
    pub authority: Hash,
    /// Certificates that stay valid until they end.
    pub keep: Vec<Hash>,
    /// Certificates that earlier removals have kept, and that are dropped.
    pub forget: BTreeSet<Hash>,
    /// The authority's key may be stolen, so the removal applies regardless of the certificates that it ends.
    pub is_stolen: bool,
    /// The mesh still trusts the authority, so an earlier removal in the directory is replaced, unless it followed a theft.
    pub is_active_in_mesh: bool,
}

impl RemoveRequest {
    /// An ordinary removal that keeps no certificate.
    #[must_use]
    pub const fn of(authority: Hash) -> Self {
        Self { authority, keep: Vec::new(), forget: BTreeSet::new(), is_stolen: false, is_active_in_mesh: false }
    }
}

/// Reads the documents of a directory; none if it has no such file.
pub fn read_documents(dir: &Path, domain: &TrustDomain) -> Result<Vec<Document>, CaError> {
    let path = dir.join(name::DOCUMENTS);
    if !path.exists() {
        return Ok(Vec::new());
    }
    let (documents, errors) = starling_documents::parse(&files::read_documents(&path)?, domain);
    match errors.into_iter().next() {
        None => Ok(documents),
        Some((line, error)) => {
            let hint = "restore it from a backup, or from the directory of any node";
            Err(CaError::Unusable { path, reason: format!("line {line}: {error}"), hint })
        }
    }
}

/// Keeps the documents in the directory of the authority: the next command builds on them, also without an agent.
pub fn write_documents(dir: &Path, store: &Store) -> Result<(), CaError> {
    let text = starling_documents::to_text(store.documents());
    Ok(files::write(&dir.join(name::DOCUMENTS), &text, Secret::No)?)
}

/// The documents of a directory, together with those of the running mesh. Creates the `Mesh` document if there is none,
/// and returns its recovery key then.
///
/// # Errors
/// As [`change_mesh`].
pub fn open_store(
    administrator: &Administrator,
    known: Vec<Document>,
) -> Result<(Store, Option<RecoveryKey>), CaError> {
    let store = merged(administrator, known.clone())?;
    if store.mesh().is_some() {
        return Ok((store, None));
    }
    let change = change_mesh(administrator, known, |_| Ok(()))?;
    Ok((change.store, change.recovery_key))
}

fn merged(administrator: &Administrator, known: Vec<Document>) -> Result<Store, CaError> {
    let domain = administrator.trust_domain().clone();
    let now = unix_time(SystemTime::now()).as_secs();
    let own = read_documents(administrator.dir(), &domain)?;
    let mut store = if own.is_empty() {
        Store::new(domain, administrator.administrators().iter().copied().map(PublicKey).collect(), None)
    } else {
        Store::of_trusted(domain, own, now)
    };
    store.merge(known, now);
    Ok(store)
}

/// Signs the next version of the `Mesh` document. The first one is made from `ca.crt` and `admin.key`.
///
/// `known`: documents of the running mesh, which may be newer than those of the directory.
///
/// # Errors
/// If a file cannot be read or written, another key owns the mesh, or `change` fails.
pub fn change_mesh(
    administrator: &Administrator,
    known: Vec<Document>,
    change: impl FnOnce(&mut MeshSpec) -> Result<(), CaError>,
) -> Result<MeshChange, CaError> {
    let domain = administrator.trust_domain();
    let now = unix_time(SystemTime::now()).as_secs();
    let mut store = merged(administrator, known)?;
    let (mut spec, recovery_key) = match store.mesh() {
        Some(mesh) => (mesh.spec.clone(), None),
        None => first_spec(administrator)?,
    };
    if spec.owner != Signer::public_key(administrator) {
        return Err(CaError::Mesh(format!(
            "the key in {} does not own this mesh any more: its owner is {}",
            administrator.dir().join(name::ADMIN_KEY).display(),
            spec.owner
        )));
    }

    let before = spec.clone();
    change(&mut spec)?;
    spec.record_changes(&before, change_id());

    let draft = store.draft_mesh(&spec, i64::try_from(now).unwrap_or(i64::MAX));
    let signed = Document::sign(draft, domain, administrator).map_err(|error| CaError::Mesh(error.to_string()))?;
    merge_all(&mut store, vec![signed], now)?;
    write_documents(administrator.dir(), &store)?;
    Ok(MeshChange { store, recovery_key, signed_again: Vec::new() })
}

fn change_id() -> u32 {
    u32::from_be_bytes(*group_key::fresh().first_chunk().expect("it has 32 bytes"))
}

fn first_spec(administrator: &Administrator) -> Result<(MeshSpec, Option<RecoveryKey>), CaError> {
    let recovery = RecoveryKey::generate();
    let authorities = roots(administrator.dir())?;
    let traceparent = authorities.iter().find_map(|root| initial_traceparent(&root.certificate));

    let spec = MeshSpec {
        term: 1,
        owner: Signer::public_key(administrator),
        recovery: recovery.public_key(),
        authorities,
        administrators: Vec::new(),
        changes: Vec::new(),
        authorization: Authorization::default(),
        all_ports: true,
        traceparent: traceparent.map(|mode| mode.to_string()),
        other: Map::new(),
    };
    Ok((spec, Some(recovery)))
}

/// The roots in `ca.crt` as authorities: `root`, `root-2`, …, the oldest first.
fn roots(dir: &Path) -> Result<Vec<Authority>, CaError> {
    let path = dir.join(name::CA_CERTIFICATE);
    let certificates = pem::certificates(&files::read(&path)?).map_err(|error| CaError::Unusable {
        path,
        reason: error.reason,
        hint: error.hint,
    })?;
    let mut all: Vec<Authority> = Vec::new();
    for certificate in certificates.into_iter().rev() {
        let name = free_root_name(&all);
        all.push(root(name, &certificate));
    }
    Ok(all)
}

/// A root without limits.
fn root(name: String, certificate: &CertificateDer<'_>) -> Authority {
    Authority { name, certificate: certificate.to_vec(), enroller: None, removed: None, other: Map::new() }
}

/// `root`, or the next free one of `root-2`, `root-3`, …
fn free_root_name(known: &[Authority]) -> String {
    let names = std::iter::once("root".to_owned()).chain((2..).map(|number| format!("root-{number}")));
    let mut free = names.filter(|name| known.iter().all(|authority| authority.name != *name));
    free.next().expect("there is always another number")
}

/// Makes a new root: `starling ca issue` uses it from now on, and nodes trust both. Returns its name.
///
/// # Errors
/// As [`change_mesh`].
pub fn rotate(dir: &Path, known: Vec<Document>) -> Result<(String, MeshChange), CaError> {
    let administrator = Administrator::open(dir)?;
    let key = new_key()?;
    let certificate = root_params(administrator.trust_domain(), "Starling mesh", 1)?.self_signed(&key)?;

    let mut name = String::new();
    let change = change_mesh(&administrator, known, |spec| {
        name = free_root_name(&spec.authorities);
        spec.authorities.push(root(name.clone(), certificate.der()));
        Ok(())
    })?;
    let path = dir.join(name::CA_CERTIFICATE);
    // The new root goes first, because the first root signs.
    let roots = certificate.pem() + &files::read(&path)?;
    files::write(&path, &roots, Secret::No)?;
    files::write(&dir.join(name::CA_KEY), &key.serialize_pem(), Secret::Yes)?;
    Ok((name, change))
}

/// Removes an authority, or narrows its earlier removal. Certificates that it issued are refused, except those in `keep`.
///
/// # Errors
/// If it is unknown or the only root left; as [`change_mesh`].
pub fn remove(dir: &Path, request: &RemoveRequest, known: Vec<Document>) -> Result<MeshChange, CaError> {
    let administrator = Administrator::open(dir)?;
    let now = unix_time(SystemTime::now()).as_secs();

    let mut removed = None;
    let change = change_mesh(&administrator, known, |spec| {
        let is_active_root = |authority: &Authority| {
            authority.enroller.is_none() && authority.removed.is_none() && authority.id() != request.authority
        };
        let has_root = spec.authorities.iter().any(is_active_root);

        spec.authorities.retain(|authority| {
            authority.removed.as_ref().is_none_or(|removed| removed.at + KEEP_REMOVED.as_secs() > now)
        });

        let found = spec.authorities.iter().enumerate().find(|(_, authority)| authority.id() == request.authority);
        let Some((index, authority)) = found else {
            return Err(CaError::Mesh("the Mesh document no longer lists this authority".to_owned()));
        };
        if authority.enroller.is_none() && !has_root {
            return Err(CaError::Mesh("it is the only root; `starling ca rotate` makes another one first".to_owned()));
        }

        let theft = Intent::StolenAuthority(authority);
        let mut valid = request.keep.clone();
        if let Some(earlier) = &authority.removed
            && (theft.is_in(spec) || !request.is_active_in_mesh)
        {
            // A repeated removal must not make a certificate valid again.
            valid.retain(|certificate| earlier.valid.contains(certificate));
        }
        removed = Some(authority.certificate.clone());

        if request.is_stolen {
            spec.changes.push(theft.to_change(change_id()));
        }
        for earlier in spec.authorities.iter_mut().filter_map(|authority| authority.removed.as_mut()) {
            earlier.valid.retain(|certificate| !request.forget.contains(certificate));
        }
        spec.authorities[index].removed = Some(Removed { at: now, valid });
        Ok(())
    })?;

    remove_root(dir, &removed.unwrap_or_default())?;
    Ok(change)
}

/// Removes a root from `ca.crt`, so that new identities do not name it.
fn remove_root(dir: &Path, removed: &[u8]) -> Result<(), CaError> {
    let path = dir.join(name::CA_CERTIFICATE);
    let text = files::read(&path)?;
    let certificates = pem::certificates(&text).unwrap_or_default();
    let kept: Vec<_> = certificates.iter().filter(|certificate| certificate[..] != *removed).collect();
    if kept.len() == certificates.len() || kept.is_empty() {
        return Ok(());
    }
    let text: String = kept.into_iter().map(|certificate| pem::write_certificate(certificate)).collect();
    Ok(files::write(&path, &text, Secret::No)?)
}

/// Creates a new authority in `dir`, and a new term of the `Mesh` document that names its owner. Authorities and
/// administrators of the old term stay: certificates are still valid. So do the documents of the old owner, which the new
/// one signs again.
///
/// `known`: documents of the running mesh. `group_keys`: its keys with their epochs.
///
/// # Errors
/// If the recovery key is not that of the mesh, or `dir` contains an authority.
pub fn recover(
    dir: &Path,
    domain: &TrustDomain,
    known: Vec<Document>,
    recovery: &RecoveryKey,
    group_keys: Vec<(u32, [u8; 32])>,
) -> Result<MeshChange, CaError> {
    let now = unix_time(SystemTime::now()).as_secs();
    let signed_at = i64::try_from(now).unwrap_or(i64::MAX);
    let mut store = Store::of_trusted(domain.clone(), known, now);
    let Some(current) = store.mesh().map(|mesh| mesh.spec.clone()) else {
        return Err(CaError::Mesh("the mesh has no Mesh document, so it has no recovery key".to_owned()));
    };
    if current.recovery != recovery.public_key() {
        return Err(CaError::Mesh("this is not the recovery key of the mesh".to_owned()));
    }

    init(dir, domain)?;
    let next = RecoveryKey::generate();
    let owner_key = SigningKey::read(&dir.join(name::ADMIN_KEY))?;
    let owner = owner_key.public_key();
    let path = dir.join(name::CA_CERTIFICATE);
    let new_root = pem::certificates(&files::read(&path)?).map_err(|error| CaError::Mesh(error.reason))?.swap_remove(0);

    let mut spec = MeshSpec { term: current.term + 1, owner, recovery: next.public_key(), ..current.clone() };
    spec.authorities.push(root(free_root_name(&spec.authorities), &new_root));

    let failed = |error: DocumentError| CaError::Mesh(error.to_string());
    let first = Document::sign(store.draft_mesh(&spec, signed_at), domain, recovery).map_err(failed)?;
    let signed_again = store.sign_again(&spec, &owner_key, |_| true).map_err(failed)?;
    let all = std::iter::once(first).chain(signed_again.iter().cloned()).collect();
    merge_all(&mut store, all, now)?;

    keep_old_roots(dir, &current)?;
    let administrators = [owner, current.owner].map(|key| pem::write_public_key(&key.0)).concat();
    files::write(&dir.join(name::ADMIN_PUBLIC), &administrators, Secret::No)?;
    let keys = group_keys.into_iter().map(|(epoch, key)| (epoch, Zeroizing::new(key))).collect();
    files::write(&dir.join(name::GROUP_KEYS), &group_key::write(keys), Secret::Yes)?;
    write_documents(dir, &store)?;
    Ok(MeshChange { store, recovery_key: Some(next), signed_again })
}

/// Appends the active roots of the old term to `ca.crt`. New identities must trust them, because other nodes still have
/// certificates from those roots.
fn keep_old_roots(dir: &Path, old: &MeshSpec) -> Result<(), CaError> {
    let path = dir.join(name::CA_CERTIFICATE);
    let roots = old.authorities.iter().filter(|authority| authority.enroller.is_none() && authority.removed.is_none());
    let old: String = roots.map(|authority| pem::write_certificate(&authority.certificate)).collect();
    Ok(files::write(&path, &(files::read(&path)? + &old), Secret::No)?)
}

/// Fails if the store refuses one of the documents.
fn merge_all(store: &mut Store, documents: Vec<Document>, now: u64) -> Result<(), CaError> {
    store.merge(documents, now).refused.pop().map_or(Ok(()), |(_, error)| Err(CaError::Mesh(error.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_document_turns_traceparent_off_only_for_a_new_root() {
        let dir = tempfile::tempdir().unwrap();
        let domain = "demo.example".parse().unwrap();
        init(dir.path(), &domain).unwrap();

        let owner = Administrator::open(dir.path()).unwrap();
        assert_eq!(first_spec(&owner).unwrap().0.traceparent.as_deref(), Some("off"));

        let released = root_params(&domain, "Starling mesh", 1).unwrap().self_signed(&new_key().unwrap()).unwrap();
        std::fs::write(dir.path().join(name::CA_CERTIFICATE), released.pem()).unwrap();
        assert_eq!(first_spec(&owner).unwrap().0.traceparent, None);
    }
}
