//! The `--file` option, and the warnings and errors about the documents in that file.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::Value;
use starling_documents::Problem;
use starling_manifest::{KnownNames, Manifest};

use crate::args::{Global, path};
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

/// Warns of callers, services and ports that the mesh does not have: such a rule never matches. Needs an agent.
pub(crate) async fn warn_of_unknown_names(global: &Global, manifests: &[Manifest]) {
    let client = global.client();
    let (Ok(services), Ok(members)) = (client.services().await, client.members().await) else { return };
    let certificates = members.into_iter().filter_map(|member| member.certificate);
    let known = KnownNames {
        offered: services.into_iter().map(|service| (service.name, service.port)).collect(),
        named: certificates.flat_map(|certificate| certificate.services).collect(),
    };
    // Older agents do not report the services of certificates.
    if known.named.is_empty() {
        return;
    }
    for manifest in manifests {
        for Problem { key, cause, hint } in known.unknown(manifest) {
            warn(manifest, &key, &cause, &hint);
        }
    }
}
