//! The `--file` option, and the warnings and errors about the documents in that file.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::Value;
use starling_documents::Problem;
use starling_manifest::Manifest;

use crate::args::path;
use crate::failure::{Exit, Failure};
use crate::output::sanitize;

#[derive(Debug, Args)]
pub(crate) struct FileArguments {
    /// File with documents in YAML or JSON; `-` reads stdin
    #[arg(short, long = "file", value_name = "FILE", value_parser = path())]
    pub(crate) file: PathBuf,
}

/// Reads all documents of a file. Fails with all errors, and warns of valid but suspicious values.
pub(crate) fn read(file: &Path) -> Result<Vec<Manifest>, Failure> {
    let manifests = starling_manifest::read(file)?;
    for manifest in &manifests {
        for Problem { key, cause, hint } in manifest.warnings() {
            warn(manifest, &key, &cause, &hint);
        }
    }
    Ok(manifests)
}

/// Validates a document that a command has made from its arguments.
pub(crate) fn manifest_of(value: &Value) -> Result<Manifest, Failure> {
    Manifest::of_value(value)
        .map_err(|Problem { key, cause, hint }| Failure::new(Exit::Usage, sanitize(&format!("{key}: {cause}")), hint))
}

/// The failure of a command that refuses a document.
pub(crate) fn refusal(manifest: &Manifest, exit: Exit, Problem { key, cause, hint }: &Problem) -> Failure {
    Failure::new(exit, manifest.describe(key, cause, ""), hint.clone())
}

/// Writes a warning about a key.
pub(crate) fn warn(manifest: &Manifest, key: &str, cause: &str, hint: &str) {
    eprintln!("warning: {}", manifest.describe(key, cause, hint));
}
