//! Copies the logs and the data of the virtual hosts after a failure.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::host::PRIVATE_DIRECTORY;
use super::{ProcessChange, VirtualHosts};

/// Maximum size of the copied files of all hosts together.
const MAX_EVIDENCE_BYTES: u64 = 1 << 30;
/// Entries of a host's directory that have keys or internal state.
const EXCLUDED: [&str; 2] = ["identity", PRIVATE_DIRECTORY];
/// File that lists what was not copied.
const OMISSIONS_FILE: &str = "omitted.txt";

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HostFile {
    /// Logs sort first, and then small files.
    is_data: bool,
    size: u64,
    /// Begins with the name of the host.
    name: PathBuf,
    source: PathBuf,
}

impl VirtualHosts {
    /// Kills all programs, so that their files no longer change, and copies the directory of each host to `to/HOST`.
    pub async fn save_evidence(&self, to: &Path) -> anyhow::Result<()> {
        self.change(ProcessChange::Kill, &self.hosts.iter().collect::<Vec<_>>(), None).await?;

        let directories: Vec<_> =
            self.hosts.iter().map(|host| (host.directory.clone(), PathBuf::from(&host.name))).collect();
        Ok(copy(directories, to, MAX_EVIDENCE_BYTES)?)
    }
}

/// Copies regular files, up to `limit` bytes. `directories`: the path of each directory, and its name below `to`.
fn copy(mut directories: Vec<(PathBuf, PathBuf)>, to: &Path, limit: u64) -> io::Result<()> {
    let mut files = Vec::new();
    let mut omissions = Vec::new();

    while let Some((directory, parent)) = directories.pop() {
        let entries = fs::read_dir(&directory).map_err(|error| omissions.push((parent.clone(), error.to_string())));
        for entry in entries.into_iter().flatten().flatten() {
            let is_top = parent.iter().count() == 1;
            if is_top && EXCLUDED.iter().any(|name| entry.file_name() == *name) {
                continue;
            }

            // The metadata is that of a link itself, which may point anywhere.
            let name = parent.join(entry.file_name());
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => directories.push((entry.path(), name)),
                Ok(metadata) if metadata.is_file() => {
                    let is_data = name.extension().is_none_or(|extension| extension != "log");
                    files.push(HostFile { is_data, size: metadata.len(), name, source: entry.path() });
                }
                Ok(metadata) if metadata.is_symlink() => omissions.push((name, "it is a symbolic link".to_owned())),
                Ok(_) => {}
                Err(error) => omissions.push((name, error.to_string())),
            }
        }
    }

    files.sort();
    fs::create_dir_all(to)?;
    let mut remaining = limit;
    for HostFile { size, name, source, .. } in files {
        if size > remaining {
            omissions.push((name, format!("its {size} bytes exceed the limit of {limit} for all files")));
            continue;
        }

        let target = to.join(&name);
        match fs::create_dir_all(target.parent().unwrap_or(to)).and_then(|()| fs::copy(source, &target)) {
            Ok(_) => remaining -= size,
            Err(error) => omissions.push((name, error.to_string())),
        }
    }

    let mut list = String::new();
    for (name, cause) in &omissions {
        writeln!(list, "{}: {cause}", name.display()).map_err(io::Error::other)?;
    }
    if list.is_empty() { Ok(()) } else { fs::write(to.join(OMISSIONS_FILE), list) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_come_first_and_keys_and_links_are_never_copied() {
        let [host, out] = [0, 1].map(|_| tempfile::tempdir().unwrap());
        for (name, size) in [("db.log", 8), ("data/small", 2), ("data/large", 3), ("identity/key", 0)] {
            fs::create_dir_all(host.path().join(name).parent().unwrap()).unwrap();
            fs::write(host.path().join(name), vec![0; size]).unwrap();
        }
        std::os::unix::fs::symlink("identity", host.path().join("link")).unwrap();

        copy(vec![(host.path().to_owned(), "a-1".into())], out.path(), 10).unwrap();

        let exists = ["db.log", "data/small", "data/large", "identity", "link"]
            .map(|name| out.path().join("a-1").join(name).exists());
        assert_eq!(exists, [true, true, false, false, false]);
        assert_eq!(
            fs::read_to_string(out.path().join(OMISSIONS_FILE)).unwrap(),
            "a-1/link: it is a symbolic link\na-1/data/large: its 3 bytes exceed the limit of 10 for all files\n"
        );
    }
}
