//! Signs the steps of a group key rotation with the key in an authority's directory.
//!
//! The group key encrypts gossip. An epoch is the number of one key. A statement is the signed list of the accepted keys,
//! and each step raises its revision.

use prost::Message as _;
use starling_gossip::{ChangeError, KeyringStatement, StatementError};
use starling_identity::ca::{Administrator, CaError};
use starling_proto::clock;
use starling_proto::mesh::v1::{GroupKey, KeyringState, SignedKeyring};

/// The steps of a group key rotation: install, use, remove.
///
/// Each step is a signed statement that follows the previous one, which comes from the CA directory or from the mesh.
/// The only secret that leaves the directory is a new key. Data from an agent is signed only if an administrator signed
/// it before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// All members accept a new key; none uses it yet.
    Install,
    /// All members use this epoch. `None`: the newest.
    Use(Option<u32>),
    /// This epoch is no longer accepted. `None`: the one that is not in use.
    Remove(Option<u32>),
}

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The CA directory is unusable.
    #[error(transparent)]
    Directory(#[from] CaError),
    /// The step is invalid in the current state.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The statement of the directory or the mesh fails verification.
    #[error("{place}: {error}")]
    Untrusted {
        /// Origin of the statement.
        place: &'static str,
        /// The cause.
        error: StatementError,
    },
    /// The key in use is the only one.
    #[error("epoch {0} is the only one, and in use")]
    OnlyKey(u32),
}

/// The keyring statement in effect, with its signature.
#[derive(Debug, Clone)]
pub struct SignedStatement {
    /// The decoded statement.
    pub statement: KeyringStatement,
    /// The statement as it was signed; `None` at revision 0.
    pub signed: Option<SignedKeyring>,
}

impl SignedStatement {
    /// Returns the statement of the directory or the mesh, whichever has the higher revision. The mesh wins a tie.
    ///
    /// # Errors
    /// If the directory is unreadable, or none of its administrators signed the statement of the mesh.
    pub fn find(administrator: &Administrator, from_mesh: Option<&SignedKeyring>) -> Result<Self, StepError> {
        let stored = administrator.statement()?.map(|signed| SignedKeyring::decode(&*signed));
        let malformed = |_| StatementError::Malformed("no statement");
        let stored = stored.transpose().map_err(malformed);
        let stored = stored.map_err(|error| StepError::Untrusted { place: "group.signed", error })?;

        let open = |place, signed: Option<&SignedKeyring>| {
            let opened = signed.map(|signed| {
                let statement =
                    KeyringStatement::open(signed, administrator.trust_domain(), administrator.administrators())?;
                Ok(Self { statement, signed: Some(signed.clone()) })
            });
            opened.transpose().map_err(|error| StepError::Untrusted { place, error })
        };

        let stored = open("group.signed", stored.as_ref())?;
        let published = open("the mesh", from_mesh)?;
        let higher = match (stored, published) {
            (Some(stored), Some(published)) if stored.statement.revision > published.statement.revision => Some(stored),
            (stored, None) => stored,
            (_, published) => published,
        };
        higher.map_or_else(|| Self::from_files(administrator), Ok)
    }

    /// Revision 0: the key files define the state.
    fn from_files(administrator: &Administrator) -> Result<Self, StepError> {
        let keys = administrator.group_keys()?;
        let statement = KeyringStatement::from_files(administrator.trust_domain().clone(), &keys);
        let statement = statement.ok_or(ChangeError::Exhausted)?;
        Ok(Self { statement, signed: None })
    }

    /// The steps that complete a rotation: all three, or the rest of an interrupted one.
    pub fn remaining_steps(&self) -> &'static [Step] {
        let keys = &self.statement.keys;
        let newest = keys.last().map(|key| key.epoch);

        if keys.len() == 1 {
            return &[Step::Install, Step::Use(None), Step::Remove(None)];
        }
        if newest == Some(self.statement.in_use) {
            return &[Step::Remove(None)];
        }
        &[Step::Use(None), Step::Remove(None)]
    }

    /// The epoch that a step applies to.
    ///
    /// # Errors
    /// If the step needs a second key and there is none.
    pub fn epoch_of(&self, step: Step) -> Result<u32, StepError> {
        let KeyringStatement { keys, in_use, next_epoch, .. } = &self.statement;
        match step {
            Step::Install => Ok(*next_epoch),
            Step::Use(Some(epoch)) | Step::Remove(Some(epoch)) => Ok(epoch),
            Step::Use(None) => keys.last().map(|key| key.epoch).ok_or(StepError::OnlyKey(*in_use)),
            Step::Remove(None) => {
                keys.iter().map(|key| key.epoch).rfind(|epoch| epoch != in_use).ok_or(StepError::OnlyKey(*in_use))
            }
        }
    }

    /// Signs the next statement. A new key is written to the directory; the statement is not.
    ///
    /// # Errors
    /// If the step is invalid now, or the directory is unusable.
    pub fn step(&self, administrator: &Administrator, step: Step) -> Result<Self, StepError> {
        let now = clock::now_secs();
        let epoch = self.epoch_of(step)?;
        let current = self.statement.clone().in_term(administrator.term()?);
        let statement = match step {
            Step::Install => {
                // Validate the step before a key is created.
                current.install(&[0; 32], now)?;
                current.install(&administrator.group_key(epoch)?, now)?
            }
            Step::Use(_) => current.use_epoch(epoch, now)?,
            Step::Remove(_) => current.remove(epoch, now)?,
        };
        let signed = statement.signed_by(administrator.public_key(), |message| administrator.sign(message));
        Ok(Self { statement, signed: Some(signed) })
    }

    /// The message for the mesh: the statement with those of its keys that the directory has. Secret.
    ///
    /// # Errors
    /// If the directory can't be read.
    pub fn state(&self, administrator: &Administrator) -> Result<KeyringState, StepError> {
        let named = |(epoch, _): &(u32, [u8; 32])| self.statement.key(*epoch).is_some();
        let keys = administrator.group_keys()?.into_iter().filter(named);
        let keys = keys.map(|(epoch, key)| GroupKey { epoch, key: key.to_vec().into() });
        Ok(KeyringState { signed: self.signed.clone(), keys: keys.collect() })
    }

    /// Saves the statement in the directory, for the next step and for new nodes.
    ///
    /// # Errors
    /// If the directory can't be written to.
    pub fn save(&self, administrator: &Administrator) -> Result<(), StepError> {
        if let Some(signed) = &self.signed {
            administrator.keep_statement(&signed.encode_to_vec())?;
            let epochs: Vec<u32> = self.statement.keys.iter().map(|key| key.epoch).collect();
            administrator.retain_group_keys(&epochs)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use starling_identity::ca;
    use tempfile::TempDir;

    use super::*;

    struct CaDirectory {
        dir: TempDir,
    }

    impl CaDirectory {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            ca::init(&dir.path().join("ca"), &"demo.example".parse().unwrap()).unwrap();
            Self { dir }
        }

        fn open(&self) -> Administrator {
            Administrator::open(&self.dir.path().join("ca")).unwrap()
        }
    }

    fn epochs(current: &SignedStatement) -> (u64, u32, Vec<u32>) {
        let KeyringStatement { revision, in_use, keys, .. } = &current.statement;
        (*revision, *in_use, keys.iter().map(|key| key.epoch).collect())
    }

    #[test]
    fn rotation_steps_update_the_directory() {
        let directory = CaDirectory::new();
        let administrator = directory.open();
        let first = SignedStatement::find(&administrator, None).unwrap();
        assert_eq!(epochs(&first), (0, 1, vec![1]));
        assert!(matches!(first.step(&administrator, Step::Remove(None)), Err(StepError::OnlyKey(1))));
        let installed = first.step(&administrator, Step::Install).unwrap();
        assert_eq!(epochs(&installed), (1, 1, vec![1, 2]));
        assert_eq!(administrator.group_keys().unwrap().len(), 2);
        assert!(matches!(
            installed.step(&administrator, Step::Install),
            Err(StepError::Change(ChangeError::Full(1, 2)))
        ));
        let used = installed.step(&administrator, Step::Use(None)).unwrap();
        assert_eq!(epochs(&used), (2, 2, vec![1, 2]));
        let removed = used.step(&administrator, Step::Remove(None)).unwrap();
        assert_eq!(epochs(&removed), (3, 2, vec![2]));
        removed.save(&administrator).unwrap();
        assert_eq!(administrator.group_keys().unwrap().iter().map(|(epoch, _)| *epoch).collect::<Vec<_>>(), [2]);
        drop(administrator);
        assert_eq!(epochs(&SignedStatement::find(&directory.open(), None).unwrap()), (3, 2, vec![2]));
    }

    #[test]
    fn interrupted_rotation_continues_with_the_next_step() {
        let directory = CaDirectory::new();
        let administrator = directory.open();
        let mut current = SignedStatement::find(&administrator, None).unwrap();
        let all = [Step::Install, Step::Use(None), Step::Remove(None)];

        for (done, step) in all.into_iter().enumerate() {
            assert_eq!(current.remaining_steps(), &all[done..]);
            current = current.step(&administrator, step).unwrap();
        }
    }

    #[test]
    fn unpublished_key_is_reused_by_the_next_install() {
        let directory = CaDirectory::new();
        let administrator = directory.open();
        let first = SignedStatement::find(&administrator, None).unwrap();
        let [installed, reinstalled] =
            [(); 2].map(|()| first.step(&administrator, Step::Install).unwrap().state(&administrator).unwrap());
        assert_eq!(installed.keys, reinstalled.keys);
        assert_eq!(installed.keys.len(), 2);
    }

    #[test]
    fn newer_statement_of_the_mesh_is_used_if_an_administrator_signed_it() {
        let directory = CaDirectory::new();
        let administrator = directory.open();
        let first = SignedStatement::find(&administrator, None).unwrap();
        let installed = first.step(&administrator, Step::Install).unwrap();
        let used = installed.step(&administrator, Step::Use(None)).unwrap();
        installed.save(&administrator).unwrap();
        let found =
            |from_mesh: &SignedStatement| SignedStatement::find(&administrator, from_mesh.signed.as_ref()).unwrap();
        assert_eq!(found(&used).statement, used.statement);
        used.save(&administrator).unwrap();
        assert_eq!(found(&installed).statement, used.statement);
        let stranger = CaDirectory::new();
        let stranger = stranger.open();
        let forged = SignedStatement::find(&stranger, None).unwrap().step(&stranger, Step::Install).unwrap();
        let refused = SignedStatement::find(&administrator, forged.signed.as_ref()).unwrap_err().to_string();
        assert!(refused.starts_with("the mesh: signed by a key"), "{refused}");
    }

    #[test]
    fn directory_is_locked_while_in_use() {
        let directory = CaDirectory::new();
        let _first = directory.open();
        let refused = Administrator::open(&directory.dir.path().join("ca")).err().unwrap().to_string();
        assert!(refused.contains("another `starling` command signs with this directory"), "{refused}");
        let refused = Administrator::open(directory.dir.path()).err().unwrap().to_string();
        assert!(refused.contains("no administrator's key is here"), "{refused}");
    }
}
