//! Administrators: their key pairs, and the authority's copy of the group keys, whose changes they sign and which `ca
//! issue` gives to new nodes. Running nodes do not need it.
//!
//! Group keys encrypt gossip, and each has a number, its *epoch*. The *statement* is the last signed change of these keys.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use starling_documents::{MeshDocument, PublicKey, Signer};
use starling_proto::TrustDomain;
use zeroize::Zeroizing;

use super::{CaError, FileError, HINT, Secret, files, name, read_documents};
use crate::certificate::read_root;
use crate::group_key::{self, GroupKey};
use crate::{SigningKey, pem};

/// An administrator's key and its directory, locked against other processes.
pub struct Administrator {
    dir: PathBuf,
    key: SigningKey,
    /// Public keys of all administrators, including this one.
    all: Vec<[u8; 32]>,
    domain: TrustDomain,
    lock: File,
}

impl Drop for Administrator {
    /// Unlocks the file explicitly. Closing it is not enough: a child process that another thread starts shares the lock
    /// until its `exec`.
    fn drop(&mut self) {
        let _ = self.lock.unlock();
    }
}

impl Administrator {
    /// Opens the directory that `ca init` made: `admin.key`, `group.keys` and `ca.crt` in it are used, `ca.key` is not.
    ///
    /// # Errors
    /// If a file is missing or malformed, or another process works in it.
    pub fn open(dir: &Path) -> Result<Self, CaError> {
        let path_of = |file| dir.join(file);
        let unusable = |file, reason: String| CaError::Unusable { path: path_of(file), reason, hint: HINT };

        let key = path_of(name::ADMIN_KEY);
        if !key.exists() {
            return Err(unusable(name::ADMIN_KEY, "no administrator's key is here".to_owned()));
        }

        let lock = File::open(&key).map_err(|error| FileError::new("read", &key, error))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(CaError::Busy(dir.to_owned())),
            Err(TryLockError::Error(error)) => return Err(FileError::new("lock", &key, error).into()),
        }

        let text = Zeroizing::new(files::read(&key)?);
        let der = pem::private_key(&text).map_err(|error| unusable(name::ADMIN_KEY, error.reason))?;
        let key = SigningKey::from_pkcs8(der.secret_der())
            .map_err(|error| unusable(name::ADMIN_KEY, format!("no Ed25519 key ({error})")))?;

        let root = files::read(&path_of(name::CA_CERTIFICATE))?;
        let root = pem::certificates(&root).map_err(|error| unusable(name::CA_CERTIFICATE, error.reason))?;
        let domain = read_root(&root[0]).map_err(|refused| unusable(name::CA_CERTIFICATE, refused.detail))?;

        let mut all = group_key::parse_administrators(&files::read(&path_of(name::ADMIN_PUBLIC))?)
            .map_err(|reason| unusable(name::ADMIN_PUBLIC, reason))?;
        if !all.contains(&key.public_key().0) {
            all.push(key.public_key().0);
        }

        // Fail now if the group keys cannot be read.
        let this = Self { dir: dir.to_owned(), key, all, domain, lock };
        this.keys()?;
        Ok(this)
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Trust domain of the mesh.
    #[must_use]
    pub const fn trust_domain(&self) -> &TrustDomain {
        &self.domain
    }

    /// The public half of the key (Ed25519, RFC 8032).
    #[must_use]
    pub fn public_key(&self) -> [u8; 32] {
        self.key.public_key().0
    }

    /// Public keys of all administrators in `admin.pub`, including this one.
    #[must_use]
    pub fn administrators(&self) -> &[[u8; 32]] {
        &self.all
    }

    /// Term of the mesh that this key owns: 1 until the first recovery.
    pub fn term(&self) -> Result<u64, CaError> {
        let documents = read_documents(&self.dir, &self.domain)?;
        let versions = documents.into_iter().filter_map(|document| MeshDocument::try_new(document).ok());
        Ok(versions.map(|version| version.spec.term).max().unwrap_or(1))
    }

    /// Signs a message.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.key.sign(message)
    }

    /// Group keys in this directory, newest first. Secret.
    pub fn group_keys(&self) -> Result<Vec<(u32, [u8; 32])>, CaError> {
        Ok(self.keys()?.iter().map(|(epoch, key)| (*epoch, **key)).collect())
    }

    /// The key of an epoch. A new one is generated if needed and written to disk first.
    pub fn group_key(&self, epoch: u32) -> Result<[u8; 32], CaError> {
        let mut keys = self.keys()?;
        if let Some((_, key)) = keys.iter().find(|(known, _)| *known == epoch) {
            return Ok(**key);
        }

        let key = group_key::fresh();
        keys.push((epoch, key.clone()));
        self.write_keys(keys)?;
        Ok(*key)
    }

    /// Deletes the keys of all other epochs.
    pub fn retain_group_keys(&self, epochs: &[u32]) -> Result<(), CaError> {
        let mut keys = self.keys()?;
        let before = keys.len();
        keys.retain(|(epoch, _)| epochs.contains(epoch));
        if keys.is_empty() || keys.len() == before {
            return Ok(());
        }
        self.write_keys(keys)
    }

    /// The last signed statement, as passed to [`Administrator::keep_statement`].
    pub fn statement(&self) -> Result<Option<Vec<u8>>, CaError> {
        let path = self.dir.join(name::GROUP_SIGNED);
        if !path.exists() {
            return Ok(None);
        }
        let parsed = group_key::parse_statement(&files::read(&path)?);
        let hint = "remove it: the running mesh tells what it is";
        parsed.map(Some).ok_or_else(|| CaError::Unusable { path, reason: "no signed statement".to_owned(), hint })
    }

    /// Stores an encoded signed statement, for the next change and for new nodes.
    pub fn keep_statement(&self, signed: &[u8]) -> Result<(), CaError> {
        let path = self.dir.join(name::GROUP_SIGNED);
        Ok(files::write(&path, &group_key::write_statement(signed), Secret::No)?)
    }

    fn keys(&self) -> Result<Vec<GroupKey>, CaError> {
        let path = self.dir.join(name::GROUP_KEYS);
        let text = Zeroizing::new(files::read(&path)?);
        let hint = "restore it from a backup, or from the group.keys of any node";
        group_key::parse(&text).map_err(|reason| CaError::Unusable { path, reason, hint })
    }

    fn write_keys(&self, keys: Vec<GroupKey>) -> Result<(), CaError> {
        Ok(files::write(&self.dir.join(name::GROUP_KEYS), &group_key::write(keys), Secret::Yes)?)
    }
}

impl Signer for Administrator {
    fn public_key(&self) -> PublicKey {
        PublicKey(Self::public_key(self))
    }

    fn sign(&self, message: &[u8]) -> [u8; 64] {
        Self::sign(self, message)
    }
}

/// Writes a new private key to `path`, and its public half to the same name with `.pub`.
///
/// # Errors
/// If a file exists or cannot be written.
pub fn write_key_pair(path: &Path) -> Result<PublicKey, CaError> {
    let key = SigningKey::generate();
    files::create(path, &key.to_pem(), Secret::Yes)?;
    files::write(&path.with_added_extension("pub"), &pem::write_public_key(&key.public_key().0), Secret::No)?;
    Ok(key.public_key())
}

/// Reads a public key.
pub fn read_public_key(path: &Path) -> Result<PublicKey, CaError> {
    let hint = "`starling admin key` makes a key pair";
    let keys = group_key::parse_administrators(&files::read(path)?);
    let keys = keys.map_err(|reason| CaError::Unusable { path: path.to_owned(), reason, hint })?;
    Ok(PublicKey(keys[0]))
}
