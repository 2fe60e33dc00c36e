//! Temporary directories that are removed when the test process ends.
//!
//! A dropped node drains in the background and then saves its state. It would create its directory again if a test removed it.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use tempfile::TempDir;

/// The parent directory, and a shell that removes it when this process exits and so closes the shell's input.
static ROOT: LazyLock<(TempDir, Child)> = LazyLock::new(|| {
    let root = TempDir::with_prefix("starling-test-").unwrap();

    let mut cleaner = Command::new("sh");
    cleaner.args(["-c", r#"read -r line; rm -rf "$0""#]).arg(root.path());
    // In its own process group, the shell survives Ctrl-C.
    cleaner.stdin(Stdio::piped()).process_group(0);
    (root, cleaner.spawn().unwrap())
});

pub(crate) fn directory() -> PathBuf {
    TempDir::with_prefix_in("", &ROOT.0).unwrap().keep()
}
