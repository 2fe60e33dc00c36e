//! Signed statements of administrators about the group keys. Each step of a key rotation (install, use, remove) is a new
//! statement, derived from the previous one.
//!
//! An epoch is the number of one key, and a revision is the number of one statement.

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;
use prost::Message;
use starling_proto::TrustDomain;
use starling_proto::mesh::v1;

use crate::verify;

/// Accepted keys at a time: the one in use, and its successor or predecessor during a rotation.
pub(crate) const MAX_KEYS: usize = 2;
/// Revisions are below this: a [`version`] has 48 bits for them.
pub(crate) const MAX_REVISION: u64 = 1 << 48;
/// Revisions of one term of the mesh. Each recovery begins a new term, whose owner outranks all earlier statements.
const TERM_REVISIONS: u64 = 1 << 40;
/// Maximum size of an encoded statement, in bytes.
const MAX_STATEMENT: usize = 1_024;
const SIGNED: &[u8] = b"starling/keyring/1\0";
const KEY: &[u8] = b"starling/group-key/1\0";

/// The group keys of a mesh, named by their digests, and the one in use. Contains no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyringStatement {
    /// The mesh that the statement is for.
    pub mesh: TrustDomain,
    /// The higher revision is current. 0 stands for the unsigned files of `starling ca issue`.
    pub revision: u64,
    /// The epoch that packets are sealed with.
    pub in_use: u32,
    /// Accepted keys, one or two, lowest epoch first.
    pub keys: Vec<KeyEntry>,
    /// Epoch of the next key. Epochs are never reused.
    pub next_epoch: u32,
    /// Unix seconds; informational.
    pub issued_at: u64,
}

/// A key of a [`KeyringStatement`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyEntry {
    /// The epoch.
    pub epoch: u32,
    /// Hash of epoch and key.
    pub digest: [u8; 32],
    /// The revision that added the key. Nodes with this revision or a higher one accept it.
    pub since: u64,
}

/// Why a statement or its keys are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum StatementError {
    #[error("malformed: {0}")]
    Malformed(&'static str),
    #[error("it is about another mesh")]
    OtherMesh,
    #[error("signed by a key that is not in admin.pub of this node's identity")]
    UnknownAdministrator,
    #[error("the administrator did not sign it")]
    Forged,
    #[error("the mesh was recovered, and this administrator belongs to an earlier term")]
    OldTerm,
    #[error("the key of epoch {0} is missing")]
    MissingKey(u32),
    #[error("the key of epoch {0} is another than the one signed for")]
    WrongKey(u32),
}

impl StatementError {
    /// The label in metrics and error codes.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::OtherMesh => "other-mesh",
            Self::UnknownAdministrator => "unknown-administrator",
            Self::Forged => "forged",
            Self::OldTerm => "old-term",
            Self::MissingKey(_) => "missing-key",
            Self::WrongKey(_) => "wrong-key",
        }
    }
}

/// The hash that represents a key in a statement. Keys are 32 random bytes, so the hash reveals nothing.
#[must_use]
pub(crate) fn digest(epoch: u32, key: &[u8; 32]) -> [u8; 32] {
    let mut hash = digest::Context::new(&SHA256);
    for part in [KEY, &epoch.to_be_bytes(), key] {
        hash.update(part);
    }
    hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The revision part of a [`version`].
pub(crate) const fn revision_of(version: u64) -> u64 {
    version >> 16
}

impl KeyringStatement {
    /// The statement for unsigned key files, at revision 0: the newest two keys, the newest in use. `None` without a
    /// key.
    #[must_use]
    pub fn from_files(mesh: TrustDomain, keys: &[(u32, [u8; 32])]) -> Option<Self> {
        let mut stated: Vec<KeyEntry> =
            keys.iter().map(|(epoch, key)| KeyEntry { epoch: *epoch, digest: digest(*epoch, key), since: 0 }).collect();
        stated.sort_by_key(|key| key.epoch);
        stated.drain(..stated.len().saturating_sub(MAX_KEYS));
        let newest = stated.last()?.epoch;
        Some(Self { mesh, revision: 0, in_use: newest, keys: stated, next_epoch: newest.checked_add(1)?, issued_at: 0 })
    }

    /// Signs the statement. `sign` signs with the private key of `administrator`.
    pub fn signed_by(&self, administrator: [u8; 32], sign: impl FnOnce(&[u8]) -> [u8; 64]) -> v1::SignedKeyring {
        let keys = self.keys.iter().map(|key| v1::KeyDigest {
            epoch: key.epoch,
            digest: Bytes::copy_from_slice(&key.digest),
            since: key.since,
        });
        let wire = v1::KeyringStatement {
            mesh: self.mesh.to_string(),
            revision: self.revision,
            in_use: self.in_use,
            keys: keys.collect(),
            next_epoch: self.next_epoch,
            issued_at: self.issued_at,
        };
        let statement = wire.encode_to_vec();
        let signature = sign(&[SIGNED, &statement].concat());
        v1::SignedKeyring {
            statement: statement.into(),
            administrator: Bytes::copy_from_slice(&administrator),
            signature: Bytes::copy_from_slice(&signature),
        }
    }

    /// Verifies a signed statement about `mesh`.
    ///
    /// # Errors
    /// If it is malformed, about another mesh, or not signed by one of `administrators`.
    pub fn open(
        signed: &v1::SignedKeyring,
        mesh: &TrustDomain,
        administrators: &[[u8; 32]],
    ) -> Result<Self, StatementError> {
        if signed.statement.len() > MAX_STATEMENT {
            return Err(StatementError::Malformed("too long"));
        }
        let known = administrators.iter().find(|known| known[..] == signed.administrator[..]);
        let administrator = known.ok_or(StatementError::UnknownAdministrator)?;
        if !verify(administrator, &[SIGNED, &signed.statement].concat(), &signed.signature) {
            return Err(StatementError::Forged);
        }

        let wire = v1::KeyringStatement::decode(signed.statement.clone());
        let statement = Self::read(&wire.map_err(|_| StatementError::Malformed("no statement"))?)?;
        if statement.mesh == *mesh { Ok(statement) } else { Err(StatementError::OtherMesh) }
    }

    fn read(wire: &v1::KeyringStatement) -> Result<Self, StatementError> {
        let malformed = StatementError::Malformed;
        let key = |key: &v1::KeyDigest| {
            let digest = key.digest[..].try_into().map_err(|_| malformed("a hash of another length"))?;
            Ok(KeyEntry { epoch: key.epoch, digest, since: key.since })
        };

        let statement = Self {
            mesh: wire.mesh.parse().map_err(|_| malformed("no trust domain"))?,
            revision: wire.revision,
            in_use: wire.in_use,
            keys: wire.keys.iter().map(key).collect::<Result<_, _>>()?,
            next_epoch: wire.next_epoch,
            issued_at: wire.issued_at,
        };
        statement.check()?;
        Ok(statement)
    }

    fn check(&self) -> Result<(), StatementError> {
        let malformed = |why| Err(StatementError::Malformed(why));
        if !(1..MAX_REVISION).contains(&self.revision) {
            return malformed("revision out of range");
        }
        if self.keys.is_empty() || self.keys.len() > MAX_KEYS {
            return malformed("not one or two keys");
        }
        if !self.keys.windows(2).all(|pair| pair[0].epoch < pair[1].epoch) {
            return malformed("epochs out of order");
        }
        if self.keys.iter().any(|key| key.epoch >= self.next_epoch || key.since > self.revision) {
            return malformed("a key from the future");
        }
        if self.keys.iter().all(|key| key.epoch != self.in_use) {
            return malformed("the epoch in use is not among its keys");
        }
        Ok(())
    }

    /// Raises the revision if needed, so that the next statement belongs to this term of the mesh.
    #[must_use]
    pub fn in_term(mut self, term: u64) -> Self {
        self.revision = self.revision.max(term.saturating_sub(1).saturating_mul(TERM_REVISIONS));
        self
    }

    /// Whether the revision belongs to this term or an earlier one.
    pub(crate) fn is_within(&self, term: u64) -> bool {
        self.revision < term.saturating_mul(TERM_REVISIONS)
    }

    /// The key of an epoch.
    #[must_use]
    pub fn key(&self, epoch: u32) -> Option<&KeyEntry> {
        self.keys.iter().find(|key| key.epoch == epoch)
    }

    /// Adds a key under [`KeyringStatement::next_epoch`]. It is accepted but not used yet. `now` in Unix seconds.
    ///
    /// # Errors
    /// If two keys are accepted already.
    pub fn install(&self, key: &[u8; 32], now: u64) -> Result<Self, ChangeError> {
        if let [first, second] = self.keys[..] {
            return Err(ChangeError::Full(first.epoch, second.epoch));
        }
        debug_assert!(self.keys.len() < MAX_KEYS);
        let mut next = self.next(now)?;
        let epoch = self.next_epoch;
        next.next_epoch = epoch.checked_add(1).ok_or(ChangeError::Exhausted)?;
        next.keys.push(KeyEntry { epoch, digest: digest(epoch, key), since: next.revision });
        Ok(next)
    }

    /// Seals packets with the key of this epoch.
    ///
    /// # Errors
    /// If the epoch is not accepted.
    pub fn use_epoch(&self, epoch: u32, now: u64) -> Result<Self, ChangeError> {
        self.key(epoch).ok_or(ChangeError::Unknown(epoch))?;
        Ok(Self { in_use: epoch, ..self.next(now)? })
    }

    /// Removes the key of this epoch.
    ///
    /// # Errors
    /// If it is in use or does not exist.
    pub fn remove(&self, epoch: u32, now: u64) -> Result<Self, ChangeError> {
        self.key(epoch).ok_or(ChangeError::Unknown(epoch))?;
        if epoch == self.in_use {
            return Err(ChangeError::InUse(epoch));
        }
        let mut next = self.next(now)?;
        next.keys.retain(|key| key.epoch != epoch);
        Ok(next)
    }

    fn next(&self, now: u64) -> Result<Self, ChangeError> {
        let revision = self.revision + 1;
        if revision >= MAX_REVISION {
            return Err(ChangeError::Exhausted);
        }
        Ok(Self { revision, issued_at: now, ..self.clone() })
    }
}

/// Orders signed statements: the revision, then 16 bits of the statement's hash for two statements with the same
/// revision.
pub(crate) fn version(revision: u64, signed: &v1::SignedKeyring) -> u64 {
    let hash = digest::digest(&SHA256, &signed.statement);
    let hash = hash.as_ref();
    revision << 16 | u64::from(u16::from_be_bytes([hash[0], hash[1]]))
}

/// Why a step is not possible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum ChangeError {
    #[error("two epochs are accepted already, {0} and {1}: remove one first")]
    Full(u32, u32),
    #[error("there is no key of epoch {0} now; install one, which gets an epoch of its own")]
    Unknown(u32),
    #[error("epoch {0} is in use: use another one first")]
    InUse(u32),
    #[error("no revision or epoch is left")]
    Exhausted,
}
