//! Finds or builds the programs under test.

use std::env;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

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
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--message-format=json-render-diagnostics"]);
    if cfg!(debug_assertions) && kind == "example" {
        // Cargo shares a crate between build scripts and programs only if both use it. One example uses too few, so Cargo would
        // compile the protobuf generator again, and all crates after it.
        command.args(["--workspace", "--examples"]);
    } else if cfg!(debug_assertions) {
        // This selects the same features as `cargo test` in the workspace, so its programs are up to date.
        command.args(["--workspace", "--bin", binary]);
    } else {
        // Benchmarks measure a program without the features that tests enable.
        command.args(["--release", "-p", package, &format!("--{kind}"), binary]);
    }

    // Cargo sets these variables for this process. A build script that watches them would run again.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }

    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).stderr(Stdio::inherit());
    let output = command.output().unwrap_or_else(|error| panic!("cargo could not be run: {error}"));
    assert!(output.status.success(), "cargo failed to build {binary}; see its output above");

    let messages = output.stdout.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
    let mut made = messages.filter_map(|message: Value| {
        let ours = message["target"]["name"] == binary && message["target"]["kind"][0] == kind;
        message["executable"].as_str().filter(|_| ours).map(PathBuf::from)
    });
    made.next_back().unwrap_or_else(|| panic!("cargo did not report the path of {binary}"))
}
