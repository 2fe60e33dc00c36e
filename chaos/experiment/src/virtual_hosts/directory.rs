//! The directory of the virtual hosts: finds the process that keeps them, and removes what they have left.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, io};

use anyhow::{Context, anyhow, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use starling_launcher::{namespace_of, process_ids};
use tempfile::TempDir;
use tokio::time::Instant;

use super::internal::POLL_INTERVAL;

/// Variable with the directory of the hosts, for commands that run on them.
pub(super) const DIRECTORY_VARIABLE: &str = "CHAOS_DIR";
const DIRECTORY_PREFIX: &str = "starling-hosts-";
/// File with the names of the network namespaces, one on each line.
pub(super) const NETWORKS_FILE: &str = "networks";
pub(super) const STATE_FILE: &str = "hosts.json";
/// File with the id of the process that keeps the hosts.
pub(super) const KEEPER_FILE: &str = "keeper.pid";
const DOWN_TIMEOUT: Duration = Duration::from_mins(1);
/// The path of a socket has at most 107 bytes, of which the names below the temporary directory need the rest.
const MAX_TEMPORARY_PATH_BYTES: usize = 56;
/// Number of random characters in the name of a directory that ends with its command.
const SUFFIX_LENGTH: usize = 4;

/// The directory of hosts that stand by themselves: one for each user and working directory. The directories of hosts that
/// end with their command have a suffix, so that several can run at once.
fn standing() -> io::Result<PathBuf> {
    let mut parent = env::temp_dir().canonicalize()?;
    if parent.as_os_str().len() > MAX_TEMPORARY_PATH_BYTES {
        parent = Path::new("/tmp").canonicalize()?;
    }

    let mut hasher = DefaultHasher::new();
    (geteuid().as_raw(), env::current_dir()?).hash(&mut hasher);
    Ok(parent.join(format!("{DIRECTORY_PREFIX}{:08x}", hasher.finish() >> 32)))
}

/// The directory that `CHAOS_DIR` names, or else all directories of the user and the working directory, the standing one first.
///
/// `down` removes these directories, so the variable counts only if it names a real directory of virtual hosts.
fn all() -> io::Result<Vec<PathBuf>> {
    let is_of_hosts = |path: &PathBuf| {
        let has_prefix = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DIRECTORY_PREFIX));
        has_prefix && path.join(NETWORKS_FILE).exists()
    };
    if let Some(directory) = env::var_os(DIRECTORY_VARIABLE).map(PathBuf::from).filter(is_of_hosts) {
        return Ok(vec![directory]);
    }

    let standing = standing()?;
    let prefix = format!("{}-", standing.display());
    let entries = fs::read_dir(standing.parent().unwrap_or(&standing)).into_iter().flatten().flatten();
    let own = entries.filter(|entry| entry.metadata().is_ok_and(|metadata| metadata.uid() == geteuid().as_raw()));
    let others: Vec<_> =
        own.map(|entry| entry.path()).filter(|path| path.to_string_lossy().starts_with(&prefix)).collect();
    Ok([vec![standing], others].concat())
}

/// The directory of the hosts that commands act on.
pub(super) fn running() -> anyhow::Result<Option<PathBuf>> {
    for directory in all()? {
        if keeper_of(&directory)?.is_some() {
            return Ok(Some(directory));
        }
    }
    Ok(None)
}

/// Creates a directory, and makes this process its keeper for as long as the returned file is open. Also removes what earlier
/// runs have left.
pub(super) async fn create(is_standing: bool) -> anyhow::Result<(TempDir, File)> {
    let standing = standing()?;
    ensure!(
        !is_standing || keeper_of(&standing)?.is_none(),
        "virtual hosts of this directory are running: `starling chaos down` ends them"
    );

    // A directory without the file of its networks may be one that another process has just created.
    for directory in all()? {
        let is_left = directory.join(NETWORKS_FILE).exists() || (is_standing && directory == standing);
        if is_left && keeper_of(&directory)?.is_none() {
            remove(&directory).await?;
        }
    }

    let (name, parent) = standing.file_name().zip(standing.parent()).context("no temporary directory")?;
    let (prefix, suffix_length) =
        if is_standing { (name.to_owned(), 0) } else { (format!("{}-", name.display()).into(), SUFFIX_LENGTH) };
    let directory = tempfile::Builder::new().prefix(&prefix).rand_bytes(suffix_length).tempdir_in(parent)?;

    let lock = File::open(&directory)?;
    lock.lock()?;
    fs::write(directory.path().join(KEEPER_FILE), std::process::id().to_string())?;
    Ok((directory, lock))
}

/// Ends all hosts of the working directory, and removes what earlier runs have left. False if there was nothing.
pub(super) async fn down() -> anyhow::Result<bool> {
    let mut found = false;
    for directory in all()? {
        found |= remove(&directory).await?;
    }
    Ok(found)
}

/// Ends the hosts of a directory, and removes it. False if there was nothing.
async fn remove(directory: &Path) -> anyhow::Result<bool> {
    let deadline = Instant::now() + DOWN_TIMEOUT;

    // The holders remove this file with the directory.
    let networks = fs::read_to_string(directory.join(NETWORKS_FILE)).unwrap_or_default();
    let mut found = directory.exists();

    if let Some(keeper) = keeper_of(directory)? {
        kill(keeper, Signal::SIGTERM).context("the process that keeps the virtual hosts cannot be ended")?;
    }

    // The command of `up --exec` still writes its reports.
    while keeper_of(directory)?.is_some() {
        ensure!(Instant::now() < deadline, "the process that keeps the virtual hosts does not end");
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    loop {
        let left = leftovers(directory, &networks);
        if left.is_empty() {
            return match fs::remove_dir_all(directory) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(anyhow!("{}: {error}", directory.display())),
                _ => Ok(found),
            };
        }

        ensure!(Instant::now() < deadline, "processes of the virtual hosts do not end: {left:?}");
        found = true;
        for process in left {
            // The process may have exited meanwhile.
            let _ = kill(process, Signal::SIGKILL);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The process that keeps the hosts of a directory, if there is one.
fn keeper_of(directory: &Path) -> anyhow::Result<Option<Pid>> {
    let opened = fs::symlink_metadata(directory).and_then(|metadata| Ok((metadata, File::open(directory)?)));
    let (metadata, lock) = match opened {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        other => other.with_context(|| directory.display().to_string())?,
    };

    // The directory's name can be guessed, and its files name commands and processes.
    let is_own = metadata.is_dir() && metadata.uid() == geteuid().as_raw();
    ensure!(is_own, "{} belongs to another user: set TMPDIR to a directory of your own", directory.display());

    // A keeper holds an exclusive lock, so there is no keeper if this succeeds.
    if lock.try_lock_shared().is_ok() {
        return Ok(None);
    }
    let id = fs::read_to_string(directory.join(KEEPER_FILE)).ok().and_then(|text| text.parse().ok());
    Ok(id.filter(|id| *id > 1).map(Pid::from_raw))
}

/// The processes that remain of the hosts of a directory: those that write to its logs, the others in their `networks`, and the
/// holder that is about to remove it. The kernel reuses the names of networks, so a name alone does not count.
fn leftovers(directory: &Path, networks: &str) -> Vec<Pid> {
    let of_hosts = format!("{}/", directory.display());
    let log_of = |id: u32| fs::read_link(format!("/proc/{id}/fd/1")).unwrap_or_default().display().to_string();
    let is_outside = |id: &u32| namespace_of(*id, "net") == namespace_of(std::process::id(), "net");
    let writers: Vec<_> = process_ids().filter(|id| log_of(*id).starts_with(&of_hosts) && !is_outside(id)).collect();

    let used: Vec<_> = writers.iter().filter_map(|id| namespace_of(*id, "net")).collect();
    let is_inside = |id: u32| {
        namespace_of(id, "net")
            .is_some_and(|network| used.contains(&network) && networks.lines().any(|own| network == Path::new(own)))
    };

    let removes_directory = |id: u32| {
        let line = String::from_utf8_lossy(&fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default()).into_owned();
        line.ends_with(&format!("\0{}\0", directory.display()))
            && (line.contains("\0holder\0") || line.starts_with("rm\0"))
    };

    let left = process_ids()
        .filter(|id| writers.contains(id) || is_inside(*id) || (removes_directory(*id) && !is_outside(id)));
    left.map(|id| Pid::from_raw(id.cast_signed())).collect()
}
