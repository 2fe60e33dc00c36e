//! The executable of the CNI plugin, which needs neither a shell nor a C library on its node.
//!
//! The executable is a script that lists the plugin's options. Its interpreter is a copy of this program, with the
//! loader and the libraries of the image.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;
use starling_proto::atomic_file::{self, Draft};

use crate::replace_file;

/// File name and `type` of the plugin.
pub(super) const PLUGIN: &str = "starling-cni";
/// Directory beside it with the program and its libraries.
const PLUGIN_FILES: &str = "starling-cni.d";
/// A `#!` line passes only one argument, followed by the script's path (execve(2)). So this script passes
/// `--library-path`, and the colon makes its own path a search path that starts with its directory.
const LOADER_SCRIPT: &str = ":loader";

/// Copies this program into `bin_dir`, as a plugin with these options.
pub(super) fn write(bin_dir: &Path, options: &[(&str, &Path)]) -> anyhow::Result<()> {
    let copies = bin_dir.join(PLUGIN_FILES);
    fs::create_dir_all(&copies).with_context(|| copies.display().to_string())?;

    let program = copies.join("starling");
    copy_file(Path::new("/proc/self/exe"), &program).with_context(|| program.display().to_string())?;

    let interpreter = match copy_libraries(&copies)? {
        Some(loader) => {
            let script = copies.join(LOADER_SCRIPT);
            update_file(&script, format!("#!{} --library-path\n", loader.display()).as_bytes())?;
            format!("#!{} {}\n", script.display(), program.display())
        }
        None => format!("#!{}\n", program.display()),
    };

    let mut lines = vec![interpreter];
    lines.extend(options.iter().map(|(option, path)| format!("{option}={}\n", path.display())));
    update_file(&bin_dir.join(PLUGIN), lines.concat().as_bytes())
}

/// Returns the copy of the loader, unless this program is linked statically.
fn copy_libraries(to: &Path) -> anyhow::Result<Option<PathBuf>> {
    let maps = fs::read_to_string("/proc/self/maps")?;
    let libraries = maps.lines().filter(|line| line.contains(" r-xp ") && line.contains(".so"));

    let mut loader = None;
    for library in libraries.filter_map(|line| line.split_whitespace().nth(5)) {
        let name = library.rsplit('/').next().unwrap_or_default();
        update_file(&to.join(name), &fs::read(library)?)?;
        if name.starts_with("ld-") {
            loader = Some(to.join(name));
        }
    }
    Ok(loader)
}

fn update_file(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    if fs::read(path).is_ok_and(|present| present == content) {
        return Ok(());
    }
    replace_file(path, content, 0o755).with_context(|| path.display().to_string())
}

/// Like [`update_file`], for a file that may exceed the container's memory limit.
fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    if has_same_content(from, to).unwrap_or(false) {
        return Ok(());
    }

    let draft = Draft::new(to, atomic_file::PRIVATE)?;
    draft.file().set_permissions(Permissions::from_mode(0o755))?;
    io::copy(&mut File::open(from)?, &mut draft.file())?;
    draft.replace(&[])
}

fn has_same_content(first: &Path, second: &Path) -> io::Result<bool> {
    let mut first = BufReader::new(File::open(first)?);
    let mut second = BufReader::new(File::open(second)?);
    loop {
        let chunk = first.fill_buf()?;
        let is_same = chunk == second.fill_buf()?;
        let length = chunk.len();
        if !is_same || length == 0 {
            return Ok(is_same);
        }

        first.consume(length);
        second.consume(length);
    }
}

/// Starts a temporary copy of the plugin. The installed one stays unchanged.
pub(crate) fn try_out_copy(bin_dir: &Path) -> anyhow::Result<()> {
    let dir = bin_dir.join(PLUGIN_FILES).join("trial");
    let result = write(&dir, &[]).and_then(|()| try_out(&dir));
    let _ = fs::remove_dir_all(dir);
    result
}

/// Asks the plugin for its versions, as the runtime would. The container has its directory at the same path as the node.
pub(super) fn try_out(bin_dir: &Path) -> anyhow::Result<()> {
    let plugin = bin_dir.join(PLUGIN);
    let failure = format!("{} does not start", plugin.display());
    let output = Command::new(&plugin).env_clear().env("CNI_COMMAND", "VERSION").output().context(failure.clone())?;

    let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(response["supportedVersions"].is_array(), "{failure} ({}): {}", output.status, stderr.trim());
    Ok(())
}

/// Does nothing if the directory has no plugin.
pub(super) fn remove(bin_dir: &Path) {
    let _ = fs::remove_file(bin_dir.join(PLUGIN));
    let _ = fs::remove_dir_all(bin_dir.join(PLUGIN_FILES));
}

/// The command line that the plugin's script stands for, if this process is its interpreter.
pub fn script_arguments() -> Option<Vec<OsString>> {
    let path = PathBuf::from(std::env::args_os().nth(1)?);
    if path.file_name()? != PLUGIN {
        return None;
    }

    let script = fs::read_to_string(path).ok()?;
    Some(["starling", "cni"].into_iter().chain(script.lines().skip(1)).map(OsString::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_that_differs_only_at_its_end_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        fs::write(&from, vec![7; 65_537]).unwrap();
        fs::write(&to, vec![7; 65_536]).unwrap();

        copy_file(&from, &to).unwrap();
        assert_eq!(fs::read(to).unwrap(), fs::read(from).unwrap());
    }

    #[test]
    fn failed_trial_keeps_the_installed_plugin() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(PLUGIN), "old").unwrap();

        // The program of this test is no plugin.
        assert!(try_out_copy(dir.path()).unwrap_err().to_string().contains("does not start"));
        assert_eq!(fs::read_to_string(dir.path().join(PLUGIN)).unwrap(), "old");
        assert_eq!(fs::read_dir(dir.path().join(PLUGIN_FILES)).unwrap().count(), 0);
    }

    #[test]
    fn running_plugin_keeps_its_file_while_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(PLUGIN);
        update_file(&path, b"old").unwrap();
        // Writing to the file of a running program would fail with ETXTBSY.
        let running = fs::File::open(&path).unwrap();
        update_file(&path, b"new").unwrap();
        assert_eq!([std::io::read_to_string(running).unwrap(), fs::read_to_string(path).unwrap()], ["old", "new"]);
    }
}
