//! The file with the group keys: a log of administrators' statements with their keys, of which the last one counts. The
//! keys are secret, so only the user of this process may read the file, and a removed key is deleted from it.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use prost::Message as _;
use starling_proto::atomic_file;
use starling_proto::mesh::v1::KeyringState;
use zeroize::Zeroizing;

use super::file::{if_writable, log_record, read_limited, read_log};

/// Maximum size in bytes. A longer file was not written by a node; a record has less than 500 bytes.
const MAX_FILE: u64 = 1 << 20;

#[derive(Debug)]
pub(super) struct KeyringFile {
    path: PathBuf,
    /// `None` after a failed write: the next one replaces the file.
    file: Option<File>,
    /// Key epochs of the last record.
    epochs: Vec<u32>,
}

impl KeyringFile {
    /// Opens or creates the file. Returns its records, the newest last. An incomplete last record is removed.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Vec<KeyringState>)> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path).and_then(|file| {
            file.set_permissions(std::fs::Permissions::from_mode(0o600))?;
            Ok(file)
        });
        let file = if_writable(file)?;

        let length = std::fs::metadata(path).map_or(0, |metadata| metadata.len());
        let bytes = Zeroizing::new(read_limited(path, MAX_FILE)?);
        let stored = read_log(&bytes);
        let states: Vec<KeyringState> =
            stored.payloads.iter().filter_map(|payload| KeyringState::decode(*payload).ok()).collect();

        let mut this = Self { path: path.to_owned(), file, epochs: states.last().map_or_default(epochs) };
        if states.len() > 1 || stored.whole as u64 != length {
            if_writable(this.rewrite(states.last()))?;
        }
        Ok((this, states))
    }

    /// Writes the current keys. They are on disk when this returns.
    pub(super) fn write(&mut self, state: &KeyringState) -> io::Result<()> {
        let new_epochs = epochs(state);
        match self.file.take() {
            Some(mut file) if self.epochs.iter().all(|epoch| new_epochs.contains(epoch)) => {
                file.write_all(&record(state)?)?;
                file.sync_data()?;
                self.file = Some(file);
            }
            // A key was removed and must leave the disk too, or the last write has failed.
            _ => self.rewrite(Some(state))?,
        }
        self.epochs = new_epochs;
        Ok(())
    }

    fn rewrite(&mut self, state: Option<&KeyringState>) -> io::Result<()> {
        let bytes = state.map(record).transpose()?.unwrap_or_default();
        atomic_file::replace(&self.path, &bytes, atomic_file::PRIVATE)?;
        self.file = Some(OpenOptions::new().append(true).open(&self.path)?);
        Ok(())
    }
}

fn epochs(state: &KeyringState) -> Vec<u32> {
    state.keys.iter().map(|key| key.epoch).collect()
}

fn record(state: &KeyringState) -> io::Result<Zeroizing<Vec<u8>>> {
    let payload = Zeroizing::new(state.encode_to_vec());
    log_record(&payload).map(Zeroizing::new).ok_or_else(|| io::Error::other("a statement that is too long"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use starling_proto::mesh::v1::{GroupKey, SignedKeyring};

    use super::*;

    /// A statement with revision `n` and these key epochs.
    fn state(n: u8, epochs: &[u32]) -> KeyringState {
        let signed = SignedKeyring { statement: vec![n; 80].into(), ..SignedKeyring::default() };
        let key = |epoch: &u32| GroupKey { epoch: *epoch, key: vec![u8::try_from(*epoch).unwrap(); 32].into() };
        KeyringState { signed: Some(signed), keys: epochs.iter().map(key).collect() }
    }

    fn open(path: &Path) -> (KeyringFile, Option<KeyringState>) {
        let (file, mut stored) = KeyringFile::open(path).unwrap();
        (file, stored.pop())
    }

    #[test]
    fn last_statement_is_restored_and_the_file_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keyring");
        let (mut file, stored) = open(&path);
        assert_eq!(stored, None);
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        for (n, epochs) in [(1, &[1, 2][..]), (2, &[1, 2]), (3, &[2])] {
            file.write(&state(n, epochs)).unwrap();
            assert_eq!(mode(), 0o600);
        }
        assert_eq!(open(&path).1, Some(state(3, &[2])));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        open(&path);
        assert_eq!(mode(), 0o600);
    }

    #[test]
    fn removed_key_is_deleted_from_disk() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keyring");
        let mut file = open(&path).0;
        let holds = |byte: u8| fs::read(&path).unwrap().windows(32).any(|window| window == [byte; 32]);
        file.write(&state(1, &[7, 9])).unwrap();
        file.write(&state(2, &[7, 9])).unwrap();
        assert!(holds(7) && holds(9));
        file.write(&state(3, &[9])).unwrap();
        assert!(!holds(7) && holds(9));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn file_truncated_or_damaged_at_any_byte_can_be_read_and_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keyring");
        let mut file = open(&path).0;
        file.write(&state(1, &[1, 2])).unwrap();
        let first = fs::read(&path).unwrap().len();
        file.write(&state(2, &[1, 2])).unwrap();
        let whole = fs::read(&path).unwrap();
        let check = |at: usize, bytes: &[u8], expected: Option<u8>| {
            fs::write(&path, bytes).unwrap();
            let (mut file, stored) = open(&path);
            assert_eq!(stored, expected.map(|n| state(n, &[1, 2])), "byte {at}");
            file.write(&state(9, &[1, 2])).unwrap();
            assert_eq!(open(&path).1, Some(state(9, &[1, 2])), "byte {at}");
        };
        for cut in 0..=whole.len() {
            let expected = if cut == whole.len() { Some(2) } else { (cut >= first).then_some(1) };
            check(cut, &whole[..cut], expected);
        }
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            check(at, &damaged, (at >= first).then_some(1));
        }
    }
}
