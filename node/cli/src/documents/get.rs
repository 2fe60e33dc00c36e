//! `starling get`: lists the signed documents in effect.

use clap::Args;
use serde_json::{Value, json};
use starling_admin::{DocumentReport, DocumentsReport, TrialReport};
use starling_apply::store_of;
use starling_documents::{DocumentName, MESH_KIND};
use starling_manifest::to_manifest;

use crate::args::Global;
use crate::documents::name::kind_of;
use crate::failure::{Exit, Failure};
use crate::output::{Format, Listing, ago, column, print_document, wide_column, write_stdout};
use crate::seen_certificates;
use crate::trial::print_trials;

#[derive(Debug, Args)]
pub(crate) struct GetArguments {
    /// Kind, such as Mesh or Revocation, or `all`
    kind: String,
    /// Show only the document with this name, or NAMESPACE/NAME
    #[arg(conflicts_with = "signed")]
    name: Option<String>,
    /// Print the signed documents and the known certificates, for signing on a machine without an agent (--documents)
    #[arg(long)]
    signed: bool,
}

const DOCUMENTS: Listing<DocumentReport> = Listing {
    columns: &[
        column("KIND", |one| one.kind.clone()),
        column("NAMESPACE", |one| one.namespace.clone()),
        column("NAME", |one| one.name.clone()),
        column("REVISION", |one| one.revision.to_string()),
        column("SIGNED", |one| ago(one.signed_at)),
        column("CONFLICTS", |one| one.conflicts.to_string()),
        wide_column("SIGNER", |one| one.signer.clone()),
        wide_column("SOURCE", |one| one.source.clone().unwrap_or_default()),
    ],
    name: |one| one.name.clone(),
    empty: "no such document",
};

pub(crate) async fn get(global: &Global, arguments: &GetArguments) -> Result<(), Failure> {
    let GetArguments { kind, name, signed } = arguments;
    let is_kind = |one: &str| kind == "all" || one.eq_ignore_ascii_case(kind_of(kind));
    if *signed {
        let store = store_of(&global.client().signed_documents().await?)?;
        let chosen = store.documents().filter(|one| one.name().kind == MESH_KIND || is_kind(&one.name().kind));
        let certificates =
            seen_certificates::certificate_lines(&seen_certificates::known_certificates(&global.client()).await?);
        return Ok(write_stdout(&(starling_documents::to_text(chosen) + &certificates))?);
    }
    let DocumentsReport { documents: mut found, trials, .. } = global.client().documents().await?;
    let is_named = |one: &DocumentReport, name: &String| {
        one.name == *name || name.split_once('/') == Some((one.namespace.as_str(), one.name.as_str()))
    };
    found.retain(|one| is_kind(&one.kind) && name.as_ref().is_none_or(|name| is_named(one, name)));
    // A document may exist only as a trial.
    let is_shown = |one: &DocumentName| {
        is_kind(&one.kind)
            && name.as_ref().is_none_or(|name| one.name == *name || format!("{}/{}", one.namespace, one.name) == *name)
    };
    print_trials(&trials, is_shown);
    if let Some(name) = name.as_ref().filter(|_| found.is_empty()) {
        return Err(Failure::new(
            Exit::NotFound,
            format!("there is no {kind} '{name}'"),
            "without a name all are listed",
        ));
    }
    match (global.output, &found[..]) {
        (Format::Json | Format::Yaml, [one]) if name.is_some() => {
            print_document(global.output, &with_status(one, &trials))
        }
        (Format::Json | Format::Yaml, all) => {
            print_document(global.output, &all.iter().map(|one| with_status(one, &trials)).collect::<Vec<_>>())
        }
        _ => DOCUMENTS.print(global.output, &found),
    }
}

/// A document as a manifest. Its trial is in `status`, which `apply` ignores.
fn with_status(one: &DocumentReport, trials: &[TrialReport]) -> Value {
    let mut status = json!({
        "revision": one.revision, "signer": one.signer, "signedAt": one.signed_at, "conflicts": one.conflicts,
    });
    if let Some(source) = &one.source {
        status["source"] = json!(source);
    }

    let is_it = |trial: &&TrialReport| {
        trial.running && (&trial.kind, &trial.namespace, &trial.name) == (&one.kind, &one.namespace, &one.name)
    };
    if let Some(trial) = trials.iter().find(is_it) {
        status["trial"] = json!({
            "until": trial.until, "hosts": trial.hosts, "signer": trial.signer, "spec": trial.spec,
        });
    }
    let name = DocumentName { kind: one.kind.clone(), namespace: one.namespace.clone(), name: one.name.clone() };
    let mut manifest = to_manifest(&name, &one.spec);
    manifest["status"] = status;
    manifest
}
