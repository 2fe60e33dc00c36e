//! Finds or builds the programs under test.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::SystemTime;
use std::{env, fs};

use serde_json::Value;

/// Path of `starling`: `$STARLING_BIN`, or the result of `cargo build` in the current profile. Panics if the build fails.
pub fn starling() -> PathBuf {
    static FOUND: LazyLock<PathBuf> =
        LazyLock::new(|| from_env("STARLING_BIN").unwrap_or_else(|| build("starling", "bin", "starling")));
    FOUND.clone()
}

/// Path of `starling-testbed`: `$STARLING_TESTBED_BIN`, or built like [`starling`].
pub fn starling_testbed() -> PathBuf {
    static FOUND: LazyLock<PathBuf> = LazyLock::new(|| {
        let itself = || env::current_exe().ok().filter(|exe| exe.file_name() == Some(OsStr::new("starling-testbed")));
        let found = from_env("STARLING_TESTBED_BIN").or_else(itself);
        found.unwrap_or_else(|| build("starling-testbed", "bin", "starling-testbed"))
    });
    FOUND.clone()
}

/// Path of the example shop's Rust program: `$SHOP_ORDERS`, or built like [`starling`].
pub fn shop_orders() -> PathBuf {
    from_env("SHOP_ORDERS").unwrap_or_else(|| build("starling-shop-orders", "bin", "shop-orders"))
}

/// Path of an example of a crate, built like [`starling`].
pub fn example(package: &str, name: &str) -> PathBuf {
    build(package, "example", name)
}

fn from_env(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from)
}

fn build(package: &str, kind: &str, binary: &str) -> PathBuf {
    if let Some(built) = already_built(kind, binary) {
        return built;
    }
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--message-format=json-render-diagnostics", "-p", package]);
    command.arg(format!("--{kind}")).arg(binary);
    if !cfg!(debug_assertions) {
        command.arg("--release");
    }
    command.current_dir(env!("CARGO_MANIFEST_DIR")).stderr(Stdio::inherit());
    let output = command.output().unwrap_or_else(|error| panic!("cargo could not be run: {error}"));
    assert!(output.status.success(), "cargo failed to build {binary}; see its output above");
    let messages = output.stdout.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
    let mut made = messages.filter_map(|message: Value| {
        let ours = message["target"]["name"] == binary && message["target"]["kind"][0] == kind;
        message["executable"].as_str().filter(|_| ours).map(PathBuf::from)
    });
    made.next_back().unwrap_or_else(|| panic!("cargo did not report the path of {binary}"))
}

/// The program that `cargo test --workspace` has built, unless a source file is newer. Building a single package would select
/// other features, and rebuild its dependencies.
fn already_built(kind: &str, binary: &str) -> Option<PathBuf> {
    static SOURCES: LazyLock<Option<SystemTime>> =
        LazyLock::new(|| newest_source(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")));
    let this = env::current_exe().ok()?;
    let mut profile = this.parent()?;
    if ["deps", "examples"].iter().any(|directory| profile.ends_with(directory)) {
        profile = profile.parent()?;
    }
    let built = profile.join(if kind == "example" { "examples" } else { "" }).join(binary);
    let at = fs::metadata(&built).ok()?.modified().ok()?;
    (*SOURCES)?.le(&at).then_some(built)
}

/// Latest modification time of the source files in a directory tree, without tests.
fn newest_source(directory: &Path) -> Option<SystemTime> {
    let newest = |entry: fs::DirEntry| {
        let (path, kind) = (entry.path(), entry.file_type().ok()?);
        if kind.is_dir() {
            let name = entry.file_name();
            let is_source = !["target", "tests", "benches", "node_modules"].iter().any(|other| name == *other);
            return (is_source && !name.as_encoded_bytes().starts_with(b".")).then(|| newest_source(&path)).flatten();
        }
        let is_source = ["rs", "proto", "toml", "lock"].iter().any(|end| path.extension() == Some(OsStr::new(end)));
        is_source.then(|| entry.metadata().ok()?.modified().ok()).flatten()
    };
    fs::read_dir(directory).ok()?.flatten().filter_map(newest).max()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn newest_source_ignores_tests_and_target() {
        let directory = tempfile::tempdir().expect("a directory");
        let write = |name: &str, seconds| {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().expect("one")).expect("made");
            let changed = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::create(path).and_then(|file| file.set_modified(changed)).expect("written");
        };
        write("Cargo.lock", 1);
        write("node/src/main.rs", 3);
        write("node/src/notes.txt", 4);
        write("node/tests/cli.rs", 5);
        write("target/made.rs", 6);
        let newest = newest_source(directory.path()).expect("a source");
        assert_eq!(newest, SystemTime::UNIX_EPOCH + Duration::from_secs(3));
    }
}
