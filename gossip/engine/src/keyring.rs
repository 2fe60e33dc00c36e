//! The group keys of this node: which ones it accepts, and with which one it seals a packet.
//!
//! An epoch is the number of one key. To seal is to encrypt and authenticate. A statement is an administrator's signed
//! list of the keys, and each new statement has a higher revision. A version is that revision plus 16 bits of the
//! statement's hash. Each recovery of the mesh begins a new term.

pub(crate) mod exchange;
pub(crate) mod statement;

use std::fmt;
use std::time::{Duration, Instant};

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use starling_proto::TrustDomain;
use starling_proto::mesh::v1;
use zeroize::{Zeroize, Zeroizing};

pub use statement::{ChangeError, KeyEntry, KeyringStatement, StatementError};
use statement::{MAX_KEYS, digest, revision_of};

/// Length of a nonce in bytes (RFC 8452, section 4).
pub(crate) const NONCE_LEN: usize = 12;
/// Length of an authentication tag in bytes (RFC 8452, section 4).
pub(crate) const TAG_LEN: usize = 16;
/// How long a removed key is still accepted: members that learn of the removal later may still use it.
const ACCEPT_RETIRED_FOR: Duration = Duration::from_secs(10);
/// How long a removed key is still used for peers that are not known to have the new one. Shorter than
/// [`ACCEPT_RETIRED_FOR`], since the peer may have removed the key some seconds earlier.
const SEAL_RETIRED_FOR: Duration = Duration::from_secs(5);

/// The group keys of the mesh, one per epoch. Packets are sealed with the one in use; up to two are accepted.
///
/// An administrator changes them by a signed [`KeyringStatement`]. Until the first one, the initial keys apply.
pub struct Keyring {
    /// The epoch in use first, then the newest.
    epochs: Vec<Epoch>,
    /// Removed keys that are still accepted, with the time until which they are.
    retired: Vec<(Epoch, Instant)>,
    revision: u64,
    signed: Option<v1::SignedKeyring>,
    version: u64,
    authority: Option<KeyringAuthority>,
}

/// A key that a node has, as nodes report it to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldKey {
    /// The epoch.
    pub epoch: u32,
    /// Start of the key's digest.
    pub fingerprint: u32,
}

impl HeldKey {
    /// Keys from the two lists of a message. `prints` is in the order of `epochs`.
    pub fn from_lists<'a>(epochs: &'a [u32], prints: &'a [u32]) -> impl Iterator<Item = Self> + 'a {
        epochs.iter().zip(prints).map(|(&epoch, &fingerprint)| Self { epoch, fingerprint })
    }

    /// Same epoch, but another key.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.fingerprint != other.fingerprint
    }
}

/// The administrators whose statements are accepted.
struct KeyringAuthority {
    mesh: TrustDomain,
    administrators: Vec<[u8; 32]>,
    /// Owners of the mesh with their terms, by the `Mesh` document.
    owners: Vec<(u64, [u8; 32])>,
}

impl KeyringAuthority {
    fn open(&self, signed: &v1::SignedKeyring) -> Result<KeyringStatement, StatementError> {
        let owners = self.owners.iter().map(|(_, key)| *key);
        let known: Vec<_> = self.administrators.iter().copied().chain(owners).collect();
        let statement = KeyringStatement::open(signed, &self.mesh, &known)?;
        let owned = self.owners.iter().filter(|(_, key)| key[..] == signed.administrator[..]);
        let term = owned.map(|(term, _)| *term).max().unwrap_or(1);
        if statement.is_within(term) { Ok(statement) } else { Err(StatementError::OldTerm) }
    }
}

struct Epoch {
    number: u32,
    /// The revision that added the key.
    since: u64,
    secret: Zeroizing<[u8; 32]>,
    key: LessSafeKey,
}

/// Why a keyring can't be built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum KeyringError {
    #[error("no group key: a mesh has at least one epoch")]
    Empty,
    #[error("two group keys for epoch {0}")]
    Duplicate(u32),
    #[error("the group key of epoch {0} is unusable")]
    Unusable(u32),
}

impl Epoch {
    fn try_new(number: u32, secret: &[u8; 32], since: u64) -> Result<Self, KeyringError> {
        let key = UnboundKey::new(&AES_256_GCM_SIV, secret).map_err(|_| KeyringError::Unusable(number))?;
        Ok(Self { number, since, secret: Zeroizing::new(*secret), key: LessSafeKey::new(key) })
    }

    fn digest(&self) -> [u8; 32] {
        digest(self.number, &self.secret)
    }
}

/// A verified statement with its keys.
struct Checked {
    statement: KeyringStatement,
    epochs: Vec<Epoch>,
    version: u64,
}

impl Keyring {
    /// A keyring of AES-256-GCM-SIV keys (RFC 8452) with their epochs, at revision 0. Only the newest two are kept; the
    /// newest is in use. The keys can change only after [`Keyring::with_administrators`].
    ///
    /// # Errors
    /// If there is no key, or two have the same epoch.
    pub fn try_new(mut keys: Vec<(u32, [u8; 32])>) -> Result<Self, KeyringError> {
        keys.sort_by_key(|(number, _)| std::cmp::Reverse(*number));
        let built = Self::build(&keys);
        for (_, key) in &mut keys {
            key.zeroize();
        }
        built
    }

    fn build(keys: &[(u32, [u8; 32])]) -> Result<Self, KeyringError> {
        if let Some(twice) = keys.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(KeyringError::Duplicate(twice[0].0));
        }
        let newest = keys.iter().take(MAX_KEYS);
        let epochs = newest.map(|(number, key)| Epoch::try_new(*number, key, 0)).collect::<Result<Vec<_>, _>>()?;
        if epochs.is_empty() {
            return Err(KeyringError::Empty);
        }
        Ok(Self { epochs, retired: Vec::new(), revision: 0, signed: None, version: 0, authority: None })
    }

    /// Accepts statements about `mesh` that one of these Ed25519 keys signed.
    #[must_use]
    pub fn with_administrators(mut self, mesh: TrustDomain, administrators: Vec<[u8; 32]>) -> Self {
        self.authority = Some(KeyringAuthority { mesh, administrators, owners: Vec::new() });
        self
    }

    /// Also accepts statements of the owners of the mesh, each with its term. A higher term outranks all lower ones.
    pub fn set_owners(&mut self, owners: Vec<(u64, [u8; 32])>) {
        let Some(authority) = &mut self.authority else { return };
        authority.owners = owners;
        // After two recoveries during a network partition, one of the two owners is no longer valid. Every statement of
        // the other owner must then outrank the current one.
        if self.signed.as_ref().is_some_and(|signed| authority.open(signed).is_err()) {
            self.version = 0;
        }
    }

    /// Whether the signer of the current statement is no longer valid. Members may then have another statement.
    pub(crate) const fn is_superseded(&self) -> bool {
        self.version == 0 && self.signed.is_some()
    }

    /// Accepted epochs: the one in use, then the newest.
    pub fn epochs(&self) -> impl Iterator<Item = u32> {
        self.epochs.iter().map(|epoch| epoch.number)
    }

    /// Accepted keys with fingerprints, to detect nodes with another key of the same epoch.
    #[must_use]
    pub fn held(&self) -> Vec<HeldKey> {
        let fingerprint = |digest: [u8; 32]| u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        let held = |epoch: &Epoch| HeldKey { epoch: epoch.number, fingerprint: fingerprint(epoch.digest()) };
        self.epochs.iter().map(held).collect()
    }

    /// Removed epochs that are still accepted.
    pub fn retired(&self) -> impl Iterator<Item = u32> {
        self.retired.iter().map(|(epoch, _)| epoch.number)
    }

    /// The epoch that packets are sealed with.
    #[must_use]
    pub fn in_use(&self) -> u32 {
        self.epochs[0].number
    }

    /// Revision of the current statement; 0 before the first one.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Orders the keyrings of different nodes; 0 before the first statement.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// The keyring version of a node that has this state. 0 if the state has no valid statement.
    pub(crate) fn version_of(&self, state: &v1::KeyringState) -> u64 {
        if state.signed == self.signed {
            return self.version;
        }
        let authority = self.authority.as_ref();
        let signed = state.signed.as_ref().zip(authority);
        let opened = signed.and_then(|(signed, authority)| Some((authority.open(signed).ok()?, signed)));
        opened.map_or(0, |(statement, signed)| statement::version(statement.revision, signed))
    }

    /// The current statement with its signature.
    #[must_use]
    pub const fn signed(&self) -> Option<&v1::SignedKeyring> {
        self.signed.as_ref()
    }

    /// Accepted keys as a statement lists them, lowest epoch first.
    #[must_use]
    pub fn stated(&self) -> Vec<KeyEntry> {
        let stated = |epoch: &Epoch| KeyEntry { epoch: epoch.number, digest: epoch.digest(), since: epoch.since };
        let mut keys: Vec<KeyEntry> = self.epochs.iter().map(stated).collect();
        keys.sort_by_key(|key| key.epoch);
        keys
    }

    /// Epochs that a peer with this version accepts too.
    pub(crate) fn accepted_at(&self, version: u64) -> Vec<u32> {
        let known = |epoch: &&Epoch| epoch.since <= revision_of(version);
        self.epochs.iter().filter(known).map(|epoch| epoch.number).collect()
    }

    /// The current statement with its keys, for peers and for the disk. Secret. Empty at revision 0.
    #[must_use]
    pub fn state(&self) -> v1::KeyringState {
        let Some(signed) = &self.signed else { return v1::KeyringState::default() };
        let keys = self.epochs.iter();
        let keys = keys.map(|epoch| v1::GroupKey { epoch: epoch.number, key: epoch.secret.to_vec().into() });
        v1::KeyringState { signed: Some(signed.clone()), keys: keys.collect() }
    }

    /// Whether [`Keyring::adopt`] would change anything.
    pub fn check(&self, state: &v1::KeyringState) -> Result<bool, StatementError> {
        Ok(self.verify_newer(state)?.is_some())
    }

    /// Applies a statement if it is newer than the current one. Returns whether it was. Keys that are already known
    /// need not be included.
    ///
    /// # Errors
    /// If the statement or a key is invalid. Then nothing changes.
    pub fn adopt(&mut self, state: &v1::KeyringState, now: Instant) -> Result<bool, StatementError> {
        let Some(removed) = self.replace(state)? else { return Ok(false) };
        self.retired.retain(|(epoch, _)| !self.epochs.iter().any(|kept| kept.number == epoch.number));
        self.retired.extend(removed.into_iter().map(|epoch| (epoch, now + ACCEPT_RETIRED_FOR)));
        Ok(true)
    }

    /// Applies a persisted statement at the start of the process. Removed keys are dropped at once.
    pub fn restore(&mut self, state: &v1::KeyringState) -> Result<bool, StatementError> {
        Ok(self.replace(state)?.is_some())
    }

    /// Returns the removed keys if the statement was applied.
    fn replace(&mut self, state: &v1::KeyringState) -> Result<Option<Vec<Epoch>>, StatementError> {
        let Some(Checked { statement, mut epochs, version }) = self.verify_newer(state)? else { return Ok(None) };
        let in_use = statement.in_use;
        epochs.sort_by_key(|epoch| (epoch.number != in_use, std::cmp::Reverse(epoch.number)));

        let before = std::mem::replace(&mut self.epochs, epochs);
        self.revision = statement.revision;
        self.signed.clone_from(&state.signed);
        self.version = version;

        let is_removed = |epoch: &Epoch| !self.epochs.iter().any(|kept| kept.number == epoch.number);
        Ok(Some(before.into_iter().filter(is_removed).collect()))
    }

    /// Verifies a statement. `None` if it is not newer than the current one.
    fn verify_newer(&self, state: &v1::KeyringState) -> Result<Option<Checked>, StatementError> {
        let Some(signed) = &state.signed else { return Ok(None) };
        if self.signed.as_ref() == Some(signed) {
            return Ok(None);
        }

        let authority = self.authority.as_ref().ok_or(StatementError::UnknownAdministrator)?;
        let statement = authority.open(signed)?;
        let version = statement::version(statement.revision, signed);
        let known = self.signed.as_ref().map_or_default(|known| &known.statement[..]);
        if (version, &signed.statement[..]) <= (self.version, known) {
            return Ok(None);
        }

        let epochs = statement.keys.iter().map(|stated| self.find(stated, &state.keys)).collect::<Result<_, _>>()?;
        Ok(Some(Checked { statement, epochs, version }))
    }

    /// The key for an entry of a statement, from the given or the current keys.
    fn find(&self, stated: &KeyEntry, given: &[v1::GroupKey]) -> Result<Epoch, StatementError> {
        let known = self.epochs.iter().map(|epoch| (epoch.number, &epoch.secret[..]));
        let given = given.iter().take(2 * MAX_KEYS).map(|given| (given.epoch, &given.key[..]));
        let mut of_epoch = given.chain(known).filter(|(epoch, _)| *epoch == stated.epoch).peekable();
        if of_epoch.peek().is_none() {
            return Err(StatementError::MissingKey(stated.epoch));
        }

        let keys = of_epoch.filter_map(|(_, key)| <&[u8; 32]>::try_from(key).ok());
        let matching = keys.into_iter().find(|key| digest(stated.epoch, key) == stated.digest);
        let epoch = matching.and_then(|key| Epoch::try_new(stated.epoch, key, stated.since).ok());
        epoch.ok_or(StatementError::WrongKey(stated.epoch))
    }

    /// Drops removed keys that are no longer accepted.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.retired.retain(|(_, until)| *until > now);
    }

    /// The epoch to seal with for a peer: the one in use, or the newest that the peer has if it missed a change.
    pub(crate) fn epoch_for(&self, version: Option<u64>, now: Instant) -> u32 {
        let Some(revision) = version.map(revision_of) else { return self.in_use() };
        if self.epochs[0].since <= revision {
            return self.in_use();
        }

        // `until` is the time of removal plus `ACCEPT_RETIRED_FOR`, so this is true for `SEAL_RETIRED_FOR` after the
        // removal.
        let may_seal = |until: Instant| until + SEAL_RETIRED_FOR > now + ACCEPT_RETIRED_FOR;
        let retired = || self.retired.iter().filter(|(_, until)| may_seal(*until)).map(|(epoch, _)| epoch);
        let all = || self.epochs.iter().chain(retired());
        let known = all().filter(|epoch| epoch.since <= revision).max_by_key(|epoch| epoch.number);

        // No key is known to be common: the peer most likely has the oldest.
        known.or_else(|| all().min_by_key(|epoch| epoch.number)).map_or(self.in_use(), |epoch| epoch.number)
    }

    fn epoch(&self, number: u32) -> Option<&Epoch> {
        let all = self.epochs.iter().chain(self.retired.iter().map(|(epoch, _)| epoch));
        all.into_iter().find(|epoch| epoch.number == number)
    }

    /// Encrypts `buffer` in place and appends the tag. `None` if the epoch is not accepted or the library fails.
    pub(crate) fn seal(&self, number: u32, nonce: [u8; NONCE_LEN], clear: &[u8], buffer: &mut Vec<u8>) -> Option<()> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.epoch(number)?.key.seal_in_place_append_tag(nonce, Aad::from(clear), buffer).ok()
    }

    pub(crate) fn accepts(&self, number: u32) -> bool {
        self.epoch(number).is_some()
    }

    /// Reverses [`Keyring::seal`]. `None` if the epoch is not accepted or the bytes are not authentic.
    pub(crate) fn open<'a>(
        &self,
        number: u32,
        nonce: [u8; NONCE_LEN],
        clear: &[u8],
        sealed: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let epoch = self.epoch(number)?;
        let nonce = Nonce::assume_unique_for_key(nonce);
        epoch.key.open_in_place(nonce, Aad::from(clear), sealed).ok().map(|opened| &*opened)
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyring").field(&self.epochs().collect::<Vec<_>>()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::SigningKey;

    fn seal(ring: &Keyring, text: &[u8]) -> Vec<u8> {
        let mut buffer = text.to_vec();
        ring.seal(ring.in_use(), [7; NONCE_LEN], b"clear", &mut buffer).unwrap();
        buffer
    }

    fn epochs(ring: &Keyring) -> Vec<u32> {
        ring.epochs().collect()
    }

    #[test]
    fn newest_key_is_in_use_and_two_are_accepted() {
        let old = Keyring::try_new(vec![(1, [1; 32])]).unwrap();
        let both = Keyring::try_new(vec![(1, [1; 32]), (2, [2; 32])]).unwrap();
        let three = Keyring::try_new(vec![(1, [1; 32]), (3, [3; 32]), (2, [2; 32])]).unwrap();
        assert_eq!(both.in_use(), 2);
        assert_eq!(epochs(&three), [3, 2]);
        let mut sealed = seal(&old, b"hello");
        assert_eq!(both.open(1, [7; NONCE_LEN], b"clear", &mut sealed), Some(&b"hello"[..]));
        let mut sealed = seal(&old, b"hello");
        assert_eq!(three.open(1, [7; NONCE_LEN], b"clear", &mut sealed), None);
    }

    #[test]
    fn change_of_any_sealed_byte_is_detected() {
        let ring = Keyring::try_new(vec![(1, [1; 32])]).unwrap();
        let sealed = seal(&ring, b"hello");
        assert_eq!(sealed.len(), 5 + TAG_LEN);
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(ring.open(1, [7; NONCE_LEN], b"clear", &mut changed), None);
        }
        assert_eq!(ring.open(1, [8; NONCE_LEN], b"clear", &mut sealed.clone()), None);
        assert_eq!(ring.open(1, [7; NONCE_LEN], b"cleaR", &mut sealed.clone()), None);
        assert_eq!(ring.open(2, [7; NONCE_LEN], b"clear", &mut sealed.clone()), None);
    }

    #[test]
    fn keyring_without_keys_or_with_duplicate_epochs_is_refused() {
        assert_eq!(Keyring::try_new(vec![]).unwrap_err(), KeyringError::Empty);
        assert_eq!(Keyring::try_new(vec![(1, [1; 32]), (1, [2; 32])]).unwrap_err(), KeyringError::Duplicate(1));
    }

    #[test]
    fn keyring_debug_output_has_no_keys() {
        let ring = Keyring::try_new(vec![(1, [1; 32]), (2, [2; 32])]).unwrap();
        assert_eq!(format!("{ring:?}"), "Keyring([2, 1])");
        let (mut ring, admin) = governed();
        ring.adopt(&admin.rotation()[2], now()).unwrap();
        let shown = format!("{:?}", ring.state());
        assert!(shown.contains("GroupKey { epoch: 2, .. }"), "{shown}");
    }

    /// An administrator with all keys of the test.
    struct Admin {
        key: SigningKey,
        keys: Vec<v1::GroupKey>,
    }

    const MESH: &str = "demo.example";

    #[allow(clippy::disallowed_methods)]
    fn now() -> Instant {
        Instant::now()
    }

    fn group_key(epoch: u32) -> [u8; 32] {
        [u8::try_from(epoch).unwrap(); 32]
    }

    fn first() -> KeyringStatement {
        KeyringStatement::from_files(MESH.parse().unwrap(), &[(1, group_key(1))]).unwrap()
    }

    impl Admin {
        fn new(seed: u8) -> Self {
            let keys = (1..8).map(|epoch| v1::GroupKey { epoch, key: group_key(epoch).to_vec().into() }).collect();
            Self { key: SigningKey::from_seed([seed; 32]).unwrap(), keys }
        }

        fn state(&self, statement: &KeyringStatement) -> v1::KeyringState {
            let signed = statement.signed_by(self.key.public_key(), |message| self.key.sign(message));
            let named = |key: &&v1::GroupKey| statement.key(key.epoch).is_some();
            v1::KeyringState { signed: Some(signed), keys: self.keys.iter().filter(named).cloned().collect() }
        }

        /// Install, use, remove.
        fn rotation(&self) -> [v1::KeyringState; 3] {
            let installed = first().install(&group_key(2), 10).unwrap();
            let used = installed.use_epoch(2, 11).unwrap();
            let removed = used.remove(1, 12).unwrap();
            [installed, used, removed].map(|statement| self.state(&statement))
        }
    }

    fn governed() -> (Keyring, Admin) {
        let admin = Admin::new(1);
        let ring = Keyring::try_new(vec![(1, group_key(1))]).unwrap();
        (ring.with_administrators(MESH.parse().unwrap(), vec![[9; 32], admin.key.public_key()]), admin)
    }

    #[test]
    fn rotation_installs_uses_and_removes_keys() {
        let (mut ring, admin) = governed();
        let [installed, used, removed] = admin.rotation();
        assert_eq!(ring.adopt(&installed, now()), Ok(true));
        assert_eq!((epochs(&ring), ring.revision()), (vec![1, 2], 1));
        assert_eq!(ring.adopt(&used, now()), Ok(true));
        assert_eq!((epochs(&ring), ring.revision()), (vec![2, 1], 2));
        assert_eq!(ring.state(), v1::KeyringState { keys: used.keys.iter().rev().cloned().collect(), ..used.clone() });
        let at = now();
        assert_eq!(ring.adopt(&removed, at), Ok(true));
        assert_eq!((epochs(&ring), ring.revision()), (vec![2], 3));
        // The removed key is accepted for a while.
        assert!(ring.accepts(1));
        ring.expire(at + ACCEPT_RETIRED_FOR.mul_f64(0.99));
        assert!(ring.accepts(1));
        ring.expire(at + ACCEPT_RETIRED_FOR);
        assert!(!ring.accepts(1));
    }

    #[test]
    fn older_or_equal_statement_is_ignored() {
        let (mut ring, admin) = governed();
        let rotation = admin.rotation();
        ring.adopt(&rotation[2], now()).unwrap();
        for state in rotation.iter().chain([&v1::KeyringState::default()]) {
            assert_eq!((ring.check(state), ring.adopt(state, now())), (Ok(false), Ok(false)));
            assert_eq!((epochs(&ring), ring.revision()), (vec![2], 3));
        }
    }

    #[test]
    fn nodes_agree_on_one_of_two_statements_with_equal_revision() {
        let (mut ring, admin) = governed();
        let (mut other, _) = governed();
        let states = [20, 30].map(|at| admin.state(&first().install(&group_key(2), at).unwrap()));
        for state in &states {
            ring.adopt(state, now()).unwrap();
        }
        for state in states.iter().rev() {
            other.adopt(state, now()).unwrap();
        }
        assert_eq!((ring.state(), ring.version()), (other.state(), other.version()));
        assert_ne!(ring.version(), 0);
    }

    #[test]
    fn statement_without_valid_signature_is_refused() {
        let (mut ring, admin) = governed();
        let good = admin.state(&first().install(&group_key(2), 10).unwrap());
        let signed = good.signed.clone().unwrap();
        let with = |signed| v1::KeyringState { signed: Some(signed), ..good.clone() };
        let stranger = Admin::new(2).state(&first().install(&group_key(2), 10).unwrap());
        let mut changed = signed.clone();
        changed.statement = [&signed.statement[..], &[0x30, 1]].concat().into();
        let renamed = v1::SignedKeyring { administrator: vec![9; 32].into(), ..signed.clone() };
        let elsewhere = KeyringStatement { mesh: "other.example".parse().unwrap(), ..first() };
        let long = v1::SignedKeyring { statement: vec![0; 1_025].into(), ..signed };
        let refused = [
            (stranger, StatementError::UnknownAdministrator),
            (with(changed), StatementError::Forged),
            (with(renamed), StatementError::Forged),
            (with(long), StatementError::Malformed("too long")),
            (admin.state(&elsewhere.install(&group_key(2), 10).unwrap()), StatementError::OtherMesh),
        ];
        for (state, error) in refused {
            assert_eq!((ring.check(&state), ring.adopt(&state, now())), (Err(error), Err(error)));
        }
        let mut alone = Keyring::try_new(vec![(1, group_key(1))]).unwrap();
        assert_eq!(alone.adopt(&good, now()), Err(StatementError::UnknownAdministrator));
        assert_eq!((epochs(&ring), epochs(&alone)), (vec![1], vec![1]));
    }

    #[test]
    fn signed_but_malformed_statement_is_refused() {
        let (mut ring, admin) = governed();
        let good = first().install(&group_key(2), 10).unwrap();
        let key = good.keys[0];
        let bad = [
            KeyringStatement { revision: 0, ..good.clone() },
            KeyringStatement { revision: 1 << 48, ..good.clone() },
            KeyringStatement { in_use: 3, ..good.clone() },
            KeyringStatement { keys: vec![], ..good.clone() },
            KeyringStatement { keys: vec![key, key], ..good.clone() },
            KeyringStatement { keys: good.keys.iter().rev().copied().collect(), ..good.clone() },
            KeyringStatement { keys: vec![key, KeyEntry { since: 2, ..good.keys[1] }], ..good.clone() },
            KeyringStatement { next_epoch: 2, ..good.clone() },
        ];
        for statement in bad {
            let refused = ring.adopt(&admin.state(&statement), now());
            assert!(matches!(refused, Err(StatementError::Malformed(_))), "{statement:?}: {refused:?}");
        }
        assert_eq!(epochs(&ring), [1]);
    }

    #[test]
    fn missing_or_wrong_key_is_refused_and_known_key_is_optional() {
        let (mut ring, admin) = governed();
        let good = admin.state(&first().install(&group_key(2), 10).unwrap());
        let with = |keys| v1::KeyringState { keys, ..good.clone() };
        let wrong = v1::GroupKey { epoch: 2, key: vec![0xee; 32].into() };
        let short = v1::GroupKey { epoch: 2, key: vec![2; 31].into() };
        assert_eq!(ring.adopt(&with(vec![]), now()), Err(StatementError::MissingKey(2)));
        assert_eq!(ring.adopt(&with(vec![wrong.clone()]), now()), Err(StatementError::WrongKey(2)));
        assert_eq!(ring.adopt(&with(vec![short]), now()), Err(StatementError::WrongKey(2)));
        assert_eq!(epochs(&ring), [1]);
        assert_eq!(ring.adopt(&with(vec![wrong, good.keys[1].clone()]), now()), Ok(true));
        assert_eq!(epochs(&ring), [1, 2]);
    }

    #[test]
    fn outdated_peer_gets_packets_sealed_with_its_keys() {
        let (mut ring, admin) = governed();
        let [installed, used, removed] = admin.rotation();
        let versions = [&installed, &used, &removed].map(|state| {
            let mut at = governed().0;
            at.adopt(state, now()).unwrap();
            at.version()
        });
        ring.adopt(&installed, now()).unwrap();
        assert_eq!([None, Some(0), Some(versions[0])].map(|version| ring.epoch_for(version, now())), [1, 1, 1]);
        ring.adopt(&used, now()).unwrap();
        assert_eq!([None, Some(0), Some(versions[0])].map(|version| ring.epoch_for(version, now())), [2, 1, 2]);
        assert_eq!((ring.accepted_at(0), ring.accepted_at(versions[0])), (vec![1], vec![2, 1]));
        let at = now();
        ring.adopt(&removed, at).unwrap();
        assert_eq!([None, Some(0), Some(versions[1])].map(|version| ring.epoch_for(version, at)), [2, 1, 2]);
        // The peer may have removed the key earlier, so it is used for a shorter time than it is accepted.
        let soon = at + SEAL_RETIRED_FOR.mul_f64(0.99);
        assert_eq!([None, Some(0), Some(versions[1])].map(|version| ring.epoch_for(version, soon)), [2, 1, 2]);
        let later = at + SEAL_RETIRED_FOR;
        assert_eq!([None, Some(0), Some(versions[2])].map(|version| ring.epoch_for(version, later)), [2, 2, 2]);
        assert!(ring.accepts(1));
    }

    #[test]
    fn invalid_rotation_steps_are_refused() {
        let first = first();
        let installed = first.install(&group_key(2), 10).unwrap();
        assert_eq!((installed.revision, installed.in_use, installed.next_epoch), (1, 1, 3));
        assert_eq!(installed.install(&group_key(3), 10), Err(ChangeError::Full(1, 2)));
        assert_eq!(installed.use_epoch(3, 10), Err(ChangeError::Unknown(3)));
        assert_eq!(installed.remove(1, 10), Err(ChangeError::InUse(1)));
        assert_eq!(installed.remove(3, 10), Err(ChangeError::Unknown(3)));
        // The epoch of a key that was never used is not reused.
        let again = installed.remove(2, 11).unwrap().install(&group_key(3), 12).unwrap();
        assert_eq!(again.keys.iter().map(|key| (key.epoch, key.since)).collect::<Vec<_>>(), [(1, 0), (3, 3)]);
        let last = KeyringStatement { revision: statement::MAX_REVISION - 1, ..first };
        assert_eq!(last.use_epoch(1, 10), Err(ChangeError::Exhausted));
        let files =
            KeyringStatement::from_files(MESH.parse().unwrap(), &[(5, [5; 32]), (1, [1; 32]), (3, [3; 32])]).unwrap();
        assert_eq!((files.in_use, files.next_epoch, files.keys[0].epoch), (5, 6, 3));
        assert_eq!(KeyringStatement::from_files(MESH.parse().unwrap(), &[]), None);
    }

    proptest! {
        #[test]
        fn arbitrary_statements_are_refused(
            statement in proptest::collection::vec(any::<u8>(), 0..200),
            signature in proptest::collection::vec(any::<u8>(), 0..80),
        ) {
            let (mut ring, admin) = governed();
            let administrator = admin.key.public_key().to_vec().into();
            let signed = v1::SignedKeyring { statement: statement.into(), administrator, signature: signature.into() };
            let state = v1::KeyringState { signed: Some(signed), keys: admin.keys.clone() };
            prop_assert!(ring.adopt(&state, now()).is_err());
            prop_assert_eq!(ring.revision(), 0);
        }

        #[test]
        fn order_of_statements_does_not_matter(order in proptest::collection::vec(0_usize..6, 1..24)) {
            let (mut ring, admin) = governed();
            let rotation = admin.rotation();
            let rival = admin.state(&first().install(&group_key(2), 99).unwrap());
            let third = first().install(&group_key(2), 10).unwrap().use_epoch(2, 11).unwrap().remove(1, 12).unwrap();
            let third = third.install(&group_key(3), 13).unwrap();
            let all = [&rotation[0], &rotation[1], &rotation[2], &rival, &admin.state(&third), &v1::KeyringState::default()];
            let mut best = governed().0;
            for which in order {
                let higher = ring.adopt(all[which], now()).unwrap();
                let mut single = governed().0;
                single.adopt(all[which], now()).unwrap();
                if single.version() > best.version() {
                    prop_assert!(higher);
                    best = single;
                }
                prop_assert_eq!((ring.version(), epochs(&ring)), (best.version(), epochs(&best)));
            }
        }
    }
}
