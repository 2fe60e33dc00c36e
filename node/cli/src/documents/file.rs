//! The `--file` option, and the warnings and errors about the documents in those files.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use serde_json::Value;
use starling_manifest::Manifest;
use starling_proto::Finding;

use crate::args::path;
use crate::failure::{Exit, Failure};
use crate::output::{self, sanitize};

#[derive(Debug, Args)]
pub(crate) struct FileArguments {
    /// File with documents in YAML or JSON, or a directory of such files; `-` reads stdin; repeatable
    #[arg(short, long, value_name = "FILE", value_parser = path(), required = true)]
    pub(crate) file: Vec<PathBuf>,
}

/// Reads all documents of files and directories. Fails with all errors, and warns of valid but suspicious values.
pub(crate) fn read(paths: &[PathBuf]) -> Result<Vec<Manifest>, Failure> {
    let input = starling_manifest::read_all(paths)?;
    for kind in BTreeSet::from_iter(input.skipped) {
        let message = format!("documents of the kind {kind} are skipped: only their own commands change them");
        output::report(&Finding::warning(message));
    }

    for manifest in &input.manifests {
        for warning in manifest.warnings() {
            warn(manifest, &warning);
        }
    }
    Ok(input.manifests)
}

/// Validates a document that a command has made from its arguments.
pub(crate) fn manifest_of(value: &Value) -> Result<Manifest, Failure> {
    Manifest::of_value(value).map_err(|error| Failure::new(Exit::Usage, sanitize(&error.to_string()), error.hint))
}

/// The failure of a command that refuses a document.
pub(crate) fn refusal(manifest: &Manifest, exit: Exit, error: &Finding) -> Failure {
    Failure::new(exit, manifest.describe(&error.place, &error.message, ""), &error.hint)
}

/// Writes a warning about a key.
pub(crate) fn warn(manifest: &Manifest, finding: &Finding) {
    let located = manifest.describe(&finding.place, &finding.message, "");
    output::report_multiline(&Finding::warning(located).with_hint(&finding.hint));
}
