//! The `nft` program, and the expressions of libnftables-json(5).

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde::Serialize;
use serde_json::{Value, json};

/// The cause of a failed nftables command.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// `nft` is not installed.
    #[error("the program '{}' is missing: install the package nftables", .0.display())]
    Missing(PathBuf),
    /// Requires root or `CAP_NET_ADMIN`.
    #[error("nftables refuses: {0}; run this as root")]
    NoPrivilege(String),
    /// Other output of `nft`.
    #[error("nft failed: {0}")]
    Failed(String),
    /// `nft` could not be started.
    #[error("nft could not be run")]
    Run(#[from] io::Error),
}

/// The `PATH` of ordinary users often lacks the directory of `nft`.
pub(super) fn find_nft() -> PathBuf {
    let usual = ["/usr/sbin/nft", "/sbin/nft", "/usr/bin/nft"].map(PathBuf::from);
    usual.into_iter().find(|path| path.exists()).unwrap_or_else(|| "nft".into())
}

pub(super) fn meta(key: &str) -> Value {
    json!({"meta": {"key": key}})
}

pub(super) fn payload(protocol: &str, field: &str) -> Value {
    json!({"payload": {"protocol": protocol, "field": field}})
}

pub(super) fn equals(left: &Value, right: impl Serialize) -> Value {
    json!({"match": {"op": "==", "left": left, "right": right}})
}

pub(super) fn differs(left: &Value, right: impl Serialize) -> Value {
    json!({"match": {"op": "!=", "left": left, "right": right}})
}

pub(super) fn one_of(left: &Value, set: impl Serialize) -> Value {
    equals(left, json!({"set": set}))
}

/// Applies commands atomically.
pub(super) fn run(nft: &Path, commands: &[Value]) -> Result<(), NftError> {
    spawn(nft, &["-j", "-f", "-"], json!({"nftables": commands}).to_string().as_bytes()).map(drop)
}

/// Commands in the syntax of nft(8), applied atomically.
pub(super) fn run_script(nft: &Path, script: &str) -> Result<(), NftError> {
    spawn(nft, &["-f", "-"], script.as_bytes()).map(drop)
}

/// Lets the kernel test a script without applying it.
pub(super) fn check_script(nft: &Path, script: &str) -> Result<(), NftError> {
    spawn(nft, &["-c", "-f", "-"], script.as_bytes()).map(drop)
}

/// All rules of this network namespace.
pub(super) fn list(nft: &Path) -> Result<Value, NftError> {
    let output = spawn(nft, &["-j", "list", "ruleset"], &[])?;
    serde_json::from_slice(&output.stdout).map_err(|error| NftError::Failed(error.to_string()))
}

fn spawn(nft: &Path, arguments: &[&str], input: &[u8]) -> Result<Output, NftError> {
    let spawned =
        Command::new(nft).args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => NftError::Missing(nft.to_owned()),
        _ => NftError::Run(error),
    })?;
    // Closed at once, so that nft sees the end of its input; an early exit shows in its status.
    let _sent = child.stdin.take().map(|mut stdin| stdin.write_all(input));
    let output = child.wait_with_output()?;
    if output.status.success() { Ok(output) } else { Err(failure(&output.stderr)) }
}

fn failure(stderr: &[u8]) -> NftError {
    let text = String::from_utf8_lossy(stderr);
    let line = text.lines().find(|line| !line.trim().is_empty()).unwrap_or("no reason given").trim().to_owned();
    if text.contains("Operation not permitted") || text.contains("you must be root") {
        NftError::NoPrivilege(line)
    } else {
        NftError::Failed(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_nft_or_privilege_is_reported_with_a_hint() {
        let missing = run(Path::new("/nonexistent/nft"), &[]).unwrap_err();
        assert!(missing.to_string().contains("package nftables"), "{missing}");
        let denied =
            failure(b"Operation not permitted (you must be root)\nnetlink: Error: cache initialization failed\n");
        assert!(denied.to_string().contains("run this as root"), "{denied}");
        assert!(matches!(failure(b"\n<stdin>: syntax error"), NftError::Failed(text) if text.contains("syntax")));
    }
}
