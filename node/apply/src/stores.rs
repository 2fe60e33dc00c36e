//! Reads the signed documents of a mesh from an agent's report or from a file.

use std::path::Path;

use starling_admin::DocumentsReport;
use starling_documents::{Document, Refusal, RefusalKind, Store};
use starling_proto::{TrustDomain, clock};

/// Builds a store from the documents of a report.
pub fn store_of(report: &DocumentsReport) -> Result<Store, Refusal> {
    let domain = mesh_of(report)?;
    let (documents, _) = starling_documents::parse(&report.signed.join("\n"), &domain);
    Ok(Store::of_trusted(domain, documents, clock::now_secs()))
}

fn mesh_of(report: &DocumentsReport) -> Result<TrustDomain, Refusal> {
    report.mesh.parse::<TrustDomain>().map_err(|error| Refusal::new(RefusalKind::Failed, error.to_string(), ""))
}

/// The documents in effect on the reporting host, including its trials. Not a base for signing.
pub fn store_with_trials(report: &DocumentsReport) -> Result<Store, Refusal> {
    let is_used = |id: String| report.trials.iter().any(|trial| trial.here && trial.id == id);
    Ok(store_of(report)?.with_trials(|trial| is_used(trial.id.to_string())).into_owned())
}

/// The documents of a report, verified.
pub fn verified_documents(report: &DocumentsReport, domain: &TrustDomain) -> Result<Vec<Document>, Refusal> {
    check_mesh(&mesh_of(report)?, domain)?;
    Ok(starling_documents::parse(&report.signed.join("\n"), domain).0)
}

/// Refuses an agent and an authority directory of different meshes.
pub fn check_mesh(agent: &TrustDomain, directory: &TrustDomain) -> Result<(), Refusal> {
    if agent == directory {
        return Ok(());
    }
    let message = format!("the agent is of mesh {agent}, the directory of {directory}");
    Err(Refusal::new(RefusalKind::Failed, message, "name the mesh's agent with --admin, or its authority with --dir"))
}

/// The documents that are really in the mesh: `known`, as the agent has reported them. Without an agent, all of `store`.
///
/// `store` also has the documents of the CA directory, some of which may never have been applied.
pub fn present(store: &Store, known: Vec<Document>) -> Store {
    if known.is_empty() { store.clone() } else { Store::of_trusted(store.domain().clone(), known, clock::now_secs()) }
}

/// Builds a store from the text of a file, for the mesh that the text names.
pub fn store_of_file(text: &str, file: &Path) -> Result<Store, Refusal> {
    let domain = starling_documents::mesh_of(text).ok_or_else(|| not_signed(file, "no signed documents are in it"))?;
    Ok(read_signed(text, file, &domain)?.0)
}

/// Parses signed documents into a store and a list. The `Mesh` document must be among them.
pub fn read_signed(text: &str, file: &Path, domain: &TrustDomain) -> Result<(Store, Vec<Document>), Refusal> {
    let (documents, errors) = starling_documents::parse(text, domain);
    if let Some((line, error)) = errors.into_iter().next() {
        return Err(not_signed(file, &format!("line {line}: {error}")));
    }

    let store = Store::of_trusted(domain.clone(), documents.clone(), clock::now_secs());
    if store.mesh().is_none() {
        return Err(not_signed(file, "the Mesh document is missing"));
    }
    Ok((store, documents))
}

fn not_signed(file: &Path, reason: &str) -> Refusal {
    let hint = "`starling get all --signed` and the option --out write such files; copy them whole";
    Refusal::new(RefusalKind::Failed, format!("{}: {reason}", file.display()), hint)
}

#[cfg(test)]
mod tests {
    use starling_documents::{MESH_KIND, to_text};

    use super::*;
    use crate::fixture::{route, rule, store};

    #[test]
    fn file_is_read_only_if_it_is_complete() {
        let store = store(&[route(&[rule("orders=1")])]);
        let read = |text: &str| store_of_file(text, Path::new("all.signed"));
        let whole = to_text(store.documents());
        let without_mesh = to_text(store.documents().filter(|document| document.name().kind != MESH_KIND));

        assert_eq!(to_text(read(&whole).unwrap().documents()), whole);
        assert_eq!(read("kind: Quota").unwrap_err().message, "all.signed: no signed documents are in it");
        assert_eq!(read(&without_mesh).unwrap_err().message, "all.signed: the Mesh document is missing");
        assert!(read(&whole[..whole.len() - 20]).unwrap_err().message.starts_with("all.signed: line "));
    }

    #[test]
    fn documents_of_the_directory_are_present_only_without_an_agent() {
        let directory = store(&[route(&[rule("orders=1")])]);

        assert_eq!(present(&directory, directory.mesh_documents().cloned().collect()).documents().count(), 1);
        assert_eq!(present(&directory, Vec::new()).documents().count(), 2);
    }
}
