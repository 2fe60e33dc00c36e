//! Files that a node keeps in `node.data_dir`. A node can start without them, but two nodes must never share the lock,
//! and a generation must never be used twice.
//!
//! | file | holds | written |
//! | --- | --- | --- |
//! | `lock` | nothing; locked while the node runs | once |
//! | `generation` | one line: format, generation, reserved `rejoin` | replaced and synced before the generation is used |
//! | `members` | one line per change of a member; the last one counts | appended; compacted at start |
//! | `missing` | members that have not returned since a start, and since when | replaced after each change |
//! | `records` | catalog values with the signatures of their owners | appended; compacted when half of it is stale |
//! | `documents` | signed documents, one a line | replaced and synced before a change is in effect |
//! | `documents.spare` | a second copy | replaced after `documents` |
//! | `awaiting-documents` | nothing; a new node has not received the documents yet | removed when they are in effect |
//! | `received-documents` | fingerprint of the mesh whose documents have arrived | replaced once in each run that has them |
//! | `certificates` | certificates of members, and when they were seen first | replaced after each new one |
//! | `trials` | when changes on trial arrived, and which are over | replaced and synced before a trial is in effect |
//! | `tokens` | join tokens that were used here, if the node is an enroller | replaced and synced before a certificate is issued |
//! | `absences` | when this node ran last, if it is an enroller, and when it was off | replaced every 10 minutes |
//! | `keyring` | group keys (secret); the last statement counts | appended; replaced when a key was removed |

mod backup;
pub(crate) mod documents_file;
mod file;
mod keyring_file;
mod members_file;
mod missing_file;
mod records_file;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_gossip::Snapshot;
use starling_gossip::catalog::RecordsByOwner;
use starling_proto::mesh::v1::KeyringState;
use starling_proto::{Generation, atomic_file};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub use self::backup::{hosts_backup, restore_backup};
pub(crate) use self::file::{if_writable, is_unwritable, read_limited};
use self::keyring_file::KeyringFile;
use self::members_file::MembersFile;
pub(crate) use self::missing_file::MissingFile;
use self::records_file::RecordsFile;
#[cfg(test)]
pub(crate) use self::records_file::by_owner;
use crate::counters::{Counters, increment};

const LOCK: &str = "lock";
const GENERATION: &str = "generation";
const MEMBERS: &str = "members";
const RECORDS: &str = "records";
const KEYRING: &str = "keyring";
pub(crate) const DOCUMENTS: &str = "documents";
pub(crate) const CERTIFICATES: &str = "certificates";
pub(crate) const TOKENS: &str = "tokens";
pub(crate) const ABSENCES: &str = "absences";
pub(crate) const TRIALS: &str = "trials";
/// Format version, the first word of the generation file.
const FORMAT_VERSION: &str = "1";
/// Time after which content that could not be written is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The data directory, locked until this value is dropped.
#[derive(Debug)]
pub(super) struct DataDir {
    generation: Arc<GenerationFile>,
    members: MembersFile,
    records: RecordsFile,
    keyring: KeyringFile,
}

impl DataDir {
    /// Creates the directory if needed, locks it and reads its files.
    pub(super) fn open(path: &Path) -> Result<(Self, StoredState), DataDirError> {
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |source| DataDirError::Io { path, source }
        };
        if_writable(fs::create_dir_all(path)).map_err(io_error(path))?;
        let lock_path = path.join(LOCK);
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(&lock_path);
        let lock = if_writable(lock).map_err(io_error(&lock_path))?.or_else(|| File::open(&lock_path).ok());
        match lock.as_ref().map_or(Ok(()), File::try_lock) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(DataDirError::InUse { path: path.to_owned() }),
            Err(TryLockError::Error(source)) => return Err(io_error(&lock_path)(source)),
        }

        let mut stored = StoredState::default();
        let generation_path = path.join(GENERATION);
        match fs::read_to_string(&generation_path) {
            Ok(text) => match read_generation(&text) {
                Some(known) => stored.generation = Some(known),
                None => stored.errors.push(format!("{}: not a generation", generation_path.display())),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                stored.errors.push(format!("{}: {error}", generation_path.display()));
            }
            Err(source) => return Err(io_error(&generation_path)(source)),
        }

        let members_path = path.join(MEMBERS);
        let (members, known) = MembersFile::open(&members_path).map_err(io_error(&members_path))?;
        stored.members = known;

        let records_path = path.join(RECORDS);
        let (records, values) = RecordsFile::open(&records_path).map_err(io_error(&records_path))?;
        stored.records = values;

        let keyring_path = path.join(KEYRING);
        let (keyring, keys) = KeyringFile::open(&keyring_path).map_err(io_error(&keyring_path))?;
        stored.keys = keys;

        let written = Mutex::new(stored.generation.unwrap_or_default());
        let generation = Arc::new(GenerationFile { path: generation_path, written, lock });
        Ok((Self { generation, members, records, keyring }, stored))
    }

    /// The generation file, which can be written at the same time as other files.
    pub(super) fn generation(&self) -> Arc<GenerationFile> {
        Arc::clone(&self.generation)
    }

    /// Writes the generation and the members.
    pub(super) fn write_snapshot(&mut self, snapshot: &Snapshot) -> io::Result<()> {
        self.generation.raise(snapshot.generation, snapshot.rejoin)?;
        self.members.update(&snapshot.members)
    }

    /// Writes the catalog values of other nodes.
    pub(super) fn write_records(&mut self, values: &RecordsByOwner) -> io::Result<()> {
        self.records.update(values)
    }

    /// Writes the group keys.
    pub(super) fn write_keys(&mut self, keys: &KeyringState) -> io::Result<()> {
        self.keyring.write(keys)
    }
}

/// The data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum DataDirError {
    #[error("{path} is in use by another node; give each node a node.data_dir of its own, or stop the other one")]
    InUse { path: PathBuf },
    #[error("{path}: {source}; node.data_dir must be a directory that this user may write to")]
    Io { path: PathBuf, source: io::Error },
}

/// Content of the data directory at start.
#[derive(Debug, Default)]
pub(super) struct StoredState {
    /// The generation and the reserved `rejoin`.
    pub(super) generation: Option<(Generation, u16)>,
    /// Members of the last run: addresses to try. Damaged lines are skipped.
    pub(super) members: Vec<starling_gossip::SnapshotMember>,
    /// Catalog values of other nodes.
    pub(super) records: RecordsByOwner,
    /// Group key statements with their keys, the newest last.
    pub(super) keys: Vec<KeyringState>,
    /// Errors of damaged files, for the log.
    pub(super) errors: Vec<String>,
}

/// QUIC addresses of the members that a node knew last. Takes no lock, so the node may be running.
#[must_use]
pub fn known_addresses(data_dir: &Path) -> Vec<SocketAddr> {
    let members = members_file::read(&data_dir.join(MEMBERS)).unwrap_or_default();
    members.iter().map(|member| member.address.quic()).collect()
}

/// Whether a node has ever started with this data directory.
#[must_use]
pub fn has_run(data_dir: &Path) -> bool {
    data_dir.join(GENERATION).exists()
}

/// Whether a process holds the lock of this data directory. Takes a free lock for a moment.
#[must_use]
pub fn is_locked(data_dir: &Path) -> bool {
    File::open(data_dir.join(LOCK)).is_ok_and(|lock| lock.try_lock().is_err() || lock.unlock().is_err())
}

/// The file with the generation, which only increases.
#[derive(Debug)]
pub(super) struct GenerationFile {
    path: PathBuf,
    written: Mutex<(Generation, u16)>,
    /// Keeps the lock until the process ends. `None` if the file system is read-only or full, and has no lock file.
    lock: Option<File>,
}

impl Drop for GenerationFile {
    /// Unlocks explicitly. Closing the file is not enough: a child process that another thread starts shares the lock
    /// until its `exec`.
    fn drop(&mut self) {
        let _ = self.lock.as_ref().map(File::unlock);
    }
}

impl GenerationFile {
    /// Writes the generation and the reserved `rejoin`, unless the file has the same or higher ones. They are on disk
    /// when this returns.
    pub(super) fn raise(&self, generation: Generation, rejoin: u16) -> io::Result<()> {
        let mut written = self.written.lock();
        if *written < (generation, rejoin) {
            let line = format!("{FORMAT_VERSION} {generation} {rejoin}\n");
            atomic_file::replace(&self.path, line.as_bytes(), atomic_file::PUBLIC)?;
            *written = (generation, rejoin);
        }
        Ok(())
    }
}

fn read_generation(text: &str) -> Option<(Generation, u16)> {
    let mut words = text.strip_suffix('\n')?.split(' ');
    let (Some(FORMAT_VERSION), Some(generation), Some(rejoin), None) =
        (words.next(), words.next(), words.next(), words.next())
    else {
        return None;
    };
    Some((Generation(generation.parse().ok()?), rejoin.parse().ok()?))
}

/// Writes files on another thread, so that a slow disk does not block the driver. Only the newest content of each file is
/// written.
#[derive(Debug, Default)]
pub(crate) struct DiskWriter {
    pending: Mutex<PendingWrites>,
    changed: Notify,
}

impl DiskWriter {
    /// The generation and the members.
    pub(crate) fn write_snapshot(&self, snapshot: Snapshot) {
        self.change(|pending| pending.snapshot = Some(snapshot));
    }

    /// Catalog values of other nodes.
    pub(crate) fn write_records(&self, records: RecordsByOwner) {
        self.change(|pending| pending.records = Some(records));
    }

    pub(crate) fn write_keys(&self, keys: KeyringState) {
        self.change(|pending| pending.keys = Some(keys));
    }

    fn change(&self, change: impl FnOnce(&mut PendingWrites)) {
        change(&mut self.pending.lock());
        self.changed.notify_one();
    }

    fn take(&self) -> PendingWrites {
        std::mem::take(&mut self.pending.lock())
    }

    /// Requeues content that was not written, unless newer content is pending.
    fn put_back(&self, PendingWrites { snapshot, records, keys }: PendingWrites) {
        let mut pending = self.pending.lock();
        pending.snapshot = pending.snapshot.take().or(snapshot);
        pending.records = pending.records.take().or(records);
        pending.keys = pending.keys.take().or(keys);
    }

    /// Writes pending content until `stop`, and then the rest. A failed write is retried, because a full disk may have room
    /// later.
    pub(crate) async fn run(self: Arc<Self>, mut data: DataDir, counters: Arc<Counters>, stop: CancellationToken) {
        let mut stopped = false;
        let mut was_failing = false;
        while !stopped {
            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if was_failing => {}
                () = stop.cancelled() => stopped = true,
            }

            let mut pending = self.take();
            let write = tokio::task::spawn_blocking(move || {
                let failed = write(&mut data, &mut pending);
                (data, pending, failed)
            });

            let Ok((returned_data, unwritten, failed)) = write.await else { return };
            data = returned_data;
            self.put_back(unwritten);

            // A full disk fails each time, but is logged once.
            if !was_failing && let Some(error) = failed.first() {
                tracing::warn!(%error, "cannot write to node.data_dir; going on without");
            }
            was_failing = !failed.is_empty();
            for _ in &failed {
                increment(&counters.unwritten);
            }
        }
    }
}

#[derive(Debug, Default)]
struct PendingWrites {
    snapshot: Option<Snapshot>,
    records: Option<RecordsByOwner>,
    keys: Option<KeyringState>,
}

/// Writes each file, even if another one fails. Content that was not written stays in `pending`.
fn write(data: &mut DataDir, pending: &mut PendingWrites) -> Vec<io::Error> {
    let PendingWrites { snapshot, records, keys } = pending;
    let written = [
        write_one(keys, |keys| data.write_keys(keys)),
        write_one(snapshot, |snapshot| data.write_snapshot(snapshot)),
        write_one(records, |records| data.write_records(records)),
    ];
    written.into_iter().filter_map(Result::err).collect()
}

fn write_one<T>(content: &mut Option<T>, write: impl FnOnce(&T) -> io::Result<()>) -> io::Result<()> {
    content.as_ref().map_or(Ok(()), write)?;
    *content = None;
    Ok(())
}

/// Tests that kill a process while it writes all files over and over.
#[cfg(test)]
mod crash_tests {
    use std::io::{BufRead as _, BufReader};
    use std::net::Ipv4Addr;
    use std::path::Path;
    use std::process::{Command, Stdio};

    use starling_gossip::{Snapshot, SnapshotMember};
    use starling_proto::mesh::v1::{GroupKey, KeyringState, SignedKeyring, SignedValue};
    use starling_proto::{Generation, NodeAddress, NodeId};

    use super::{DataDir, by_owner};

    const DIRECTORY_VARIABLE: &str = "TEST_DATA_DIR";
    const WRITER_TEST: &str = "data_dir::crash_tests::write_until_killed";
    /// Maximum number of writes of a process that is not killed.
    const MAX_WRITES: u32 = 2_000;

    fn members(n: u32) -> Vec<SnapshotMember> {
        let member = |index: u8| SnapshotMember {
            id: NodeId::from_bytes([index; 16]),
            name: format!("web-{index}"),
            address: NodeAddress { ip: Ipv4Addr::new(10, 0, 0, index).into(), gossip_port: 1, quic_port: 2 },
            generation: Generation(n),
        };
        (1..=4).map(member).collect()
    }

    /// Two keys and one key in turn, so that the file is appended to and replaced.
    fn keys(n: u32) -> KeyringState {
        let key = |epoch| GroupKey { epoch, key: vec![0xaa; 32].into() };
        let statement = [&n.to_be_bytes()[..], &[7; 60]].concat().into();
        let signed = SignedKeyring { statement, ..SignedKeyring::default() };
        KeyringState {
            signed: Some(signed),
            keys: if n.is_multiple_of(3) { vec![key(1)] } else { vec![key(1), key(2)] },
        }
    }

    fn records(n: u32) -> Vec<SignedValue> {
        let value = |key: &str| SignedValue {
            owner: vec![1; 16].into(),
            generation: n,
            key: key.to_owned(),
            body: vec![1; 900].into(),
            signature: n.to_be_bytes().repeat(16).into(),
            ..SignedValue::default()
        };
        if n.is_multiple_of(5) { vec![value("a")] } else { vec![value("a"), value("b")] }
    }

    #[test]
    #[ignore = "is started by the test below, to be killed"]
    fn write_until_killed() {
        let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) else { return };
        let (mut data, stored) = DataDir::open(Path::new(&directory)).unwrap();
        let first = stored.generation.map_or(0, |(generation, _)| generation.0);
        for n in first + 1..first + MAX_WRITES {
            data.write_keys(&keys(n)).unwrap();
            data.write_records(&by_owner(&records(n))).unwrap();
            let snapshot = Snapshot { generation: Generation(n), rejoin: 0, members: members(n) };
            data.write_snapshot(&snapshot).unwrap();
            println!("wrote {n}");
        }
    }

    #[test]
    fn data_survives_a_kill_at_any_moment() {
        let dir = tempfile::tempdir().unwrap();
        for round in 0..24 {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args(["--exact", WRITER_TEST, "--ignored", "--nocapture"]).env(DIRECTORY_VARIABLE, dir.path());
            let mut writer = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            let lines = BufReader::new(writer.stdout.take().unwrap()).lines().map(Result::unwrap);
            let mut reported = lines.filter_map(|line| line.strip_prefix("wrote ")?.parse::<u32>().ok());
            // The process is killed during the next write.
            let last = reported.by_ref().nth(round % 7).unwrap();
            writer.kill().unwrap();
            writer.wait().unwrap();
            // The last write that the process reported.
            let last = reported.last().unwrap_or(last);
            let (_, stored) = DataDir::open(dir.path()).unwrap();
            assert_eq!(stored.errors, [""; 0], "round {round}");
            let generation = stored.generation.unwrap().0.0;
            assert!((last..=last + 1).contains(&generation), "round {round}: {generation} after {last}");
            let n = u32::from_be_bytes(
                stored.keys.last().unwrap().signed.as_ref().unwrap().statement[..4].try_into().unwrap(),
            );
            assert!((last..=last + 1).contains(&n), "round {round}: keys {n} after {last}");
            assert_eq!(stored.keys.last(), Some(&keys(n)), "round {round}");
            // Each member line and each record is from this write or the one before.
            assert_eq!(stored.members.len(), 4, "round {round}");
            let newest = |generation: u32| (last..=last + 1).contains(&generation);
            assert!(
                stored.members.iter().all(|member| newest(member.generation.0)),
                "round {round}: {:?}",
                stored.members
            );
            let values: Vec<SignedValue> = [last, last + 1].into_iter().flat_map(records).collect();
            let stored = &stored.records[&NodeId::from_bytes([1; 16])];
            assert!(stored.iter().all(|record| values.contains(&record.value())), "round {round}");
            assert!(stored.get("a").is_some(), "round {round}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::{Duration, Instant};

    use starling_proto::Generation;

    use super::*;

    /// A process started by another test inherits the lock until it executes its own program.
    fn open(path: &Path) -> (DataDir, StoredState) {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            match DataDir::open(path) {
                Err(DataDirError::InUse { .. }) if Instant::now() < deadline => thread::yield_now(),
                opened => return opened.unwrap(),
            }
        }
    }

    #[test]
    fn generation_is_restored_and_never_decreases() {
        let dir = tempfile::tempdir().unwrap();
        let (data, stored) = open(dir.path());
        assert_eq!(stored.generation, None);
        data.generation().raise(Generation(7), 16).unwrap();
        data.generation().raise(Generation(6), 99).unwrap();
        drop(data);
        assert_eq!(open(dir.path()).1.generation, Some((Generation(7), 16)));
    }

    #[test]
    fn directory_in_use_by_another_node_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (first, _) = open(dir.path());
        let refused = DataDir::open(dir.path()).unwrap_err();
        assert!(refused.to_string().contains("in use by another node"), "{refused}");
        drop(first);
        open(dir.path());
    }

    #[test]
    fn damaged_generation_file_is_reported_and_the_node_starts() {
        for content in ["", "1 7", "1 7 0", "2 7 0\n", "1 -7 0\n", "1 7 0 0\n", "\u{0}"] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(GENERATION), content).unwrap();
            let (_, stored) = open(dir.path());
            assert_eq!((stored.generation, stored.errors.len()), (None, 1), "{content:?}");
        }
    }

    #[test]
    fn error_for_an_unusable_directory_names_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let error = DataDir::open(&file.join("below")).unwrap_err().to_string();
        assert!(error.contains("node.data_dir"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn content_is_written_once_the_directory_is_writable_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let away = dir.path().join("away");
        let (data, _) = DataDir::open(&path).unwrap();
        std::fs::rename(&path, &away).unwrap();
        let writer = Arc::<DiskWriter>::default();
        let counters = Arc::<Counters>::default();
        let stop = CancellationToken::new();
        let running = tokio::spawn(Arc::clone(&writer).run(data, Arc::clone(&counters), stop.clone()));
        writer.write_snapshot(Snapshot { generation: Generation(7), ..Snapshot::default() });
        while counters.unwritten.load(std::sync::atomic::Ordering::Relaxed) == 0 {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        std::fs::rename(&away, &path).unwrap();
        while !path.join("generation").exists() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        stop.cancel();
        running.await.unwrap();
    }
}
