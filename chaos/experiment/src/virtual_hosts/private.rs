//! The directories of which each virtual host has its own copy.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

/// Each host has its own shared memory, so that files that a killed program leaves there end with the host.
const SHARED_MEMORY: &str = "/dev/shm";
/// On machines with systemd-resolved, this is a link into `/run`.
const RESOLVER_FILE: &str = "/etc/resolv.conf";

/// The script that gives a host empty `directories`. The entries that lead to the `needed` paths stay shared.
pub(super) fn private_directories_script(directories: &[PathBuf], needed: &[PathBuf]) -> anyhow::Result<String> {
    let needed = needed.iter().map(PathBuf::as_path).chain([Path::new(RESOLVER_FILE)]);
    let needed: Vec<_> = needed.flat_map(|path| [Some(path.to_owned()), path.canonicalize().ok()]).flatten().collect();

    // Sorted, so that a directory is mounted before those within it.
    let mut directories: BTreeSet<_> = directories.iter().map(|path| path.canonicalize()).collect::<Result<_, _>>()?;
    let shared_memory = Path::new(SHARED_MEMORY);
    if shared_memory.is_dir() && !needed.iter().any(|path| path.starts_with(shared_memory)) {
        directories.insert(shared_memory.to_owned());
    }

    let mut script = String::new();
    for directory in &directories {
        let mut entries = BTreeSet::new();
        for rest in needed.iter().filter_map(|path| path.strip_prefix(directory).ok()) {
            match rest.iter().next() {
                Some(entry) => entries.insert(entry),
                None => bail!(
                    "{} cannot be private, because it has the files of the experiment: move them into a subdirectory",
                    directory.display()
                ),
            };
        }

        // The working directory of the shell remains the one that the mount hides.
        let path = quoted(directory)?;
        writeln!(script, "mkdir -p {path}; cd {path}; mount -n -t tmpfs -o mode=1777 none {path}")?;
        for entry in entries {
            let target = directory.join(entry);
            let create = if target.is_dir() { "mkdir" } else { "touch" };
            let [source, target] = [quoted(&Path::new(".").join(entry))?, quoted(&target)?];
            writeln!(script, "{create} {target}; mount -n --no-canonicalize --rbind {source} {target}")?;
        }
    }
    Ok(script)
}

fn quoted(path: &Path) -> anyhow::Result<String> {
    let text = path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?;
    Ok(shlex::try_quote(text)?.into_owned())
}
