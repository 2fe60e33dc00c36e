//! `starling get`: lists the signed documents in effect.

use clap::Args;
use serde_json::{Value, json};
use starling_admin::{DocumentReport, DocumentsReport, TrialReport};
use starling_apply::store_of;
use starling_documents::{DocumentName, MESH_KIND, REVOCATION_KIND};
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
        column("KIND", |document| document.kind.clone()),
        column("NAMESPACE", |document| document.namespace.clone()),
        column("NAME", |document| document.name.clone()),
        column("REVISION", |document| document.revision.to_string()),
        column("SIGNED", |document| ago(document.signed_at)),
        column("CONFLICTS", |document| document.conflicts.to_string()),
        wide_column("SIGNER", |document| document.signer.clone()),
        wide_column("SOURCE", |document| document.source.clone().unwrap_or_default()),
    ],
    name: |document| document.name.clone(),
    empty: "no such document",
};

const REVOCATIONS: Listing<DocumentReport> = Listing {
    columns: &[
        column("NAME", |document| document.name.clone()),
        column("SIGNED", |document| ago(document.signed_at)),
        column("NODE", |document| document.spec["node"].as_str().unwrap_or_default().to_owned()),
        column("REASON", |document| document.spec["reason"].as_str().unwrap_or_default().to_owned()),
        wide_column("SIGNER", |document| document.signer.clone()),
    ],
    ..DOCUMENTS
};

pub(crate) async fn get(global: &Global, arguments: &GetArguments) -> Result<(), Failure> {
    let GetArguments { kind, name, signed } = arguments;
    let is_kind = |other: &str| kind == "all" || other.eq_ignore_ascii_case(kind_of(kind));
    if *signed {
        let store = store_of(&global.client().signed_documents().await?)?;
        let chosen =
            store.documents().filter(|document| document.name().kind == MESH_KIND || is_kind(&document.name().kind));
        let certificates =
            seen_certificates::certificate_lines(&seen_certificates::known_certificates(&global.client()).await?);
        return Ok(write_stdout(&(starling_documents::to_text(chosen) + &certificates))?);
    }

    let report = global.client().documents().await?;
    let store = if global.output == Format::Wide { Some(store_of(&report)?) } else { None };
    let DocumentsReport { documents: mut found, trials, .. } = report;
    for document in &mut found {
        if let Some((store, key)) = store.as_ref().zip(document.signer.parse().ok()) {
            document.signer = store.signer_name(key);
        }
    }

    let is_named = |document: &DocumentReport, name: &String| {
        document.name == *name || name.split_once('/') == Some((document.namespace.as_str(), document.name.as_str()))
    };
    found.retain(|document| is_kind(&document.kind) && name.as_ref().is_none_or(|name| is_named(document, name)));

    // A document may exist only as a trial.
    let is_shown = |document: &DocumentName| {
        is_kind(&document.kind)
            && name.as_ref().is_none_or(|name| {
                document.name == *name || format!("{}/{}", document.namespace, document.name) == *name
            })
    };
    print_trials(&trials, is_shown);

    if found.is_empty()
        && let Some(name) = name.as_ref()
    {
        return Err(Failure::new(
            Exit::NotFound,
            format!("there is no {kind} '{name}'"),
            "without a name all are listed",
        ));
    }

    match (global.output, &found[..]) {
        (Format::Json | Format::Yaml, [document]) if name.is_some() => {
            print_document(global.output, &with_status(document, &trials))
        }
        (Format::Json | Format::Yaml, all) => print_document(
            global.output,
            &all.iter().map(|document| with_status(document, &trials)).collect::<Vec<_>>(),
        ),
        _ if kind != "all" && is_kind(REVOCATION_KIND) => REVOCATIONS.print(global.output, &found),
        _ => DOCUMENTS.print(global.output, &found),
    }
}

/// A document as a manifest. Its trial is in `status`, which `apply` ignores.
fn with_status(document: &DocumentReport, trials: &[TrialReport]) -> Value {
    let mut status = json!({
        "revision": document.revision,
        "signer": document.signer,
        "signedAt": document.signed_at,
        "conflicts": document.conflicts,
    });
    if let Some(source) = &document.source {
        status["source"] = json!(source);
    }

    let is_its_trial = |trial: &&TrialReport| {
        trial.running
            && (&trial.kind, &trial.namespace, &trial.name) == (&document.kind, &document.namespace, &document.name)
    };
    if let Some(trial) = trials.iter().find(is_its_trial) {
        status["trial"] = json!({
            "until": trial.until, "hosts": trial.hosts, "signer": trial.signer, "spec": trial.spec,
        });
    }

    let name = DocumentName {
        kind: document.kind.clone(),
        namespace: document.namespace.clone(),
        name: document.name.clone(),
    };
    let mut manifest = to_manifest(&name, &document.spec);
    manifest["status"] = status;
    manifest
}
