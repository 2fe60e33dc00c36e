//! Opens log files without trusting their directory, and explains missing rights.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::unistd::{AccessFlags, Gid, Group, User, access, getegid, geteuid};
use starling_proto::Finding;

/// The kubelet makes links from these directories to the files of the container runtime.
const KUBELET_DIRECTORIES: [&str; 2] = ["/var/log/pods", "/var/log/containers"];
const RUNTIME_DIRECTORIES: [&str; 2] = ["/var/log/pods", "/var/lib/docker/containers"];

/// The directory of a glob before its first wildcard.
pub(crate) fn fixed_directory(glob: &str) -> PathBuf {
    let parent = Path::new(glob).parent().unwrap_or(Path::new("/"));
    parent.iter().take_while(|name| !name.to_string_lossy().contains(['*', '?', '['])).collect()
}

/// Opens a regular file below `directory`. A link must stay below it, and must not lead to a file that may be a key.
///
/// All checks are made on a descriptor, so the path cannot be replaced in between. `O_PATH` opens no pipe or device.
pub(crate) fn open_log(path: &Path, directory: &Path) -> io::Result<File> {
    let handle = OpenOptions::new().read(true).custom_flags(OFlag::O_PATH.bits()).open(path)?;
    let opened = handle.metadata()?;
    if !opened.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }

    let descriptor = format!("/proc/self/fd/{}", handle.as_raw_fd());
    let real = fs::read_link(&descriptor)?;
    // A hard link that was removed after opening would not be counted in `opened`.
    let named = fs::symlink_metadata(&real)?;
    if (named.dev(), named.ino()) != (opened.dev(), opened.ino()) {
        return Err(io::ErrorKind::NotFound.into());
    }

    let is_below = |path: &Path, directories: &[&str]| directories.iter().any(|top| path.starts_with(top));
    let is_container = is_below(directory, &KUBELET_DIRECTORIES) && is_below(&real, &RUNTIME_DIRECTORIES);
    let is_linked = real != path && !is_container;
    if is_linked && !real.starts_with(directory.canonicalize()?) {
        return Err(io::Error::other(format!("a link leads out of {}", directory.display())));
    }
    if (is_linked || named.nlink() > 1) && may_be_key(&named) {
        return Err(io::Error::other("a link leads to a private file of root or of the agent"));
    }

    OpenOptions::new().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(descriptor)
}

/// Whether a file may hold a private key: other users cannot read it, and it belongs to root or to the agent's user or
/// group.
fn may_be_key(file: &Metadata) -> bool {
    file.mode() & 0o004 == 0 && ([0, geteuid().as_raw()].contains(&file.uid()) || file.gid() == getegid().as_raw())
}

fn user_name() -> String {
    User::from_uid(geteuid()).ok().flatten().map_or_else(|| geteuid().to_string(), |user| user.name)
}

pub(crate) fn join_group_hint(group: &str) -> String {
    format!("run `sudo usermod -aG {group} {} && sudo systemctl restart starling`", user_name())
}

/// Whether systemd's `ProtectHome` covers `path`.
fn is_home(path: &Path) -> bool {
    ["/home", "/root", "/run/user"].iter().any(|top| path.starts_with(top))
}

/// The hint for a path that the sandbox of `starling.service` hides.
fn sandbox_hint(path: &Path) -> Option<String> {
    let (key, value) = if is_home(path) {
        ("ProtectHome", "read-only")
    } else if ["/tmp", "/var/tmp"].iter().any(|top| path.starts_with(top)) {
        ("PrivateTmp", "false")
    } else {
        return None;
    };

    Some(format!(
        "starling.service hides this directory: run `sudo systemctl edit starling`, add `{key}={value}` under \
         `[Service]`, and restart it"
    ))
}

/// The command that opens the first component of `path` that the agent cannot pass or read.
fn permission_hint(path: &Path) -> String {
    let reachable = path.ancestors().find_map(|ancestor| Some((ancestor, fs::metadata(ancestor).ok()?)));
    let Some((blocked, metadata)) = reachable else { return "check the permissions of the path".into() };
    // The group's permission bits: read, and for a directory also execute.
    let needed = if metadata.is_dir() { 0o050 } else { 0o040 };
    if metadata.gid() != 0
        && metadata.mode() & needed == needed
        && let Ok(Some(group)) = Group::from_gid(Gid::from_raw(metadata.gid()))
    {
        return join_group_hint(&group.name);
    }

    // The default entry covers the files that rotation creates.
    let directory = if metadata.is_dir() { blocked } else { blocked.parent().unwrap_or(blocked) };
    let quoted = directory.display().to_string().replace('\'', r"'\''");
    let user = user_name();
    // Directories such as /var/log and /home/name hold more than the logs of one program.
    if metadata.is_dir() && blocked != path || directory.components().count() <= 3 {
        let quoted = blocked.display().to_string().replace('\'', r"'\''");
        return format!("run `sudo setfacl -m u:{user}:rX '{quoted}'`");
    }
    format!("run `sudo setfacl -R -m u:{user}:rX,d:u:{user}:rX '{quoted}'`")
}

pub(crate) fn read_problem(path: &Path, error: &io::Error) -> Finding {
    let hint = match (error.kind(), error.raw_os_error()) {
        (io::ErrorKind::PermissionDenied, _) => {
            // A private /tmp is empty, not forbidden.
            let sandbox = if is_home(path) { sandbox_hint(path) } else { None };
            permission_hint(path) + &sandbox.map_or_default(|hint| format!("; {hint}"))
        }
        (_, None) => "set `log` to the real path of the log files, or to a glob that matches only them".into(),
        _ => "check the file and its file system".into(),
    };
    Finding::warning(format!("cannot read {}: {error}", path.display())).with_hint(hint)
}

/// The permission error of a directory that cannot be entered. The expansion of a glob would treat the directory as empty.
pub(crate) fn denied(directory: &Path) -> Option<io::Error> {
    let error = io::Error::from(access(directory, AccessFlags::X_OK).err()?);
    (error.kind() == io::ErrorKind::PermissionDenied).then_some(error)
}

pub(crate) fn no_match_problem(glob: &str) -> Finding {
    let path = Path::new(glob);
    let hint = if path.is_dir() {
        format!("this is a directory; name its files, such as \"{glob}/*.log\"")
    } else {
        let sandbox = sandbox_hint(path).map_or_default(|hint| format!("; {hint}"));
        format!("check the path, and that the program has started{sandbox}")
    };
    Finding::warning(format!("no file matches {glob}")).with_hint(hint)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn missing_right_names_the_command_and_the_sandbox() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_permissions(fs::Permissions::from_mode(0o600)).unwrap();
        let problem = read_problem(file.path(), &io::ErrorKind::PermissionDenied.into());
        assert!(problem.hint.contains(&format!(" -m u:{}:rX", user_name())), "{problem:?}");
        assert!(sandbox_hint(Path::new("/home/a/a.log")).unwrap().contains("ProtectHome=read-only"));
        assert!(sandbox_hint(Path::new("/var/tmp/a.log")).unwrap().contains("PrivateTmp=false"));
    }
}
