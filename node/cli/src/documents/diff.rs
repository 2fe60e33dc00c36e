//! `starling diff`: the lines that files would change.

use clap::Args;
use serde::Serialize;
use serde_json::Value;
use similar::algorithms::{Capture, Replace, myers};
use starling_apply::store_of;
use starling_documents::{DocumentName, Store};
use starling_manifest::has_source;
use starling_proto::{Finding, short_list};
use starling_quota::QUOTA_KIND;
use starling_routes::FAULT_KIND;

use crate::args::Global;
use crate::documents::file::{FileArguments, read};
use crate::documents::links;
use crate::documents::source::SourceArguments;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, counted, print_document, write_stdout};
use crate::protection::Proposal;
use crate::trial::print_trials;

#[derive(Debug, Args)]
pub(crate) struct DiffArguments {
    #[command(flatten)]
    file: FileArguments,
    #[command(flatten)]
    source: SourceArguments,
    /// Exit with 1 if there are differences, and with 2 or more after an error
    #[arg(long)]
    exit_code: bool,
}

#[derive(Serialize)]
struct Change {
    document: String,
    #[serde(rename = "change")]
    kind: &'static str,
    before: Option<Value>,
    after: Option<Value>,
    /// The source that takes the document over.
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<String>,
}

impl Change {
    fn to_text(&self) -> String {
        let yaml = |spec: &Option<Value>| spec.as_ref().and_then(|spec| serde_saphyr::to_string(spec).ok());
        let lines = changed_lines(&yaml(&self.before).unwrap_or_default(), &yaml(&self.after).unwrap_or_default());
        let source = self.source.as_ref().map_or_default(|source| format!("+ # source: {source}\n"));

        format!("{}\n{source}{lines}", self.document)
    }
}

pub(crate) async fn diff(global: &Global, arguments: &DiffArguments) -> Result<(), Failure> {
    // With `--exit-code`, code 1 means "there are differences", so errors must use another code.
    let as_error = |failure: Failure| {
        if arguments.exit_code && failure.exit() == Exit::Failed { failure.with_exit(Exit::Usage) } else { failure }
    };

    let changes = changes(global, arguments).await.map_err(as_error)?;
    let written = match global.output {
        Format::Json | Format::Yaml => print_document(global.output, &changes),
        _ => write_stdout(&changes.iter().map(Change::to_text).collect::<String>()).map_err(Failure::from),
    };
    if arguments.exit_code && !changes.is_empty() {
        return Err(Failure::failed(format!("{} would change", counted(changes.len(), "document"))));
    }
    written.map_err(as_error)
}

async fn changes(global: &Global, DiffArguments { file, source, .. }: &DiffArguments) -> Result<Vec<Change>, Failure> {
    let report = global.client().signed_documents().await?;
    let present = store_of(&report)?;
    let others = [&report.behind[..], &report.unreachable[..]].concat();
    if !others.is_empty() {
        let message = format!("this compares with one agent, and {} may have other documents", short_list(&others, 10));
        output::report(&Finding::warning(message));
    }

    let manifests = read(&file.file)?;
    source.warn_of_refusals(&present, &manifests);
    let pruned = source.pruned(&present, &manifests, None);
    links::review(global, &present.without(&pruned), &manifests).await?;
    links::warn_of_renamed(&present, &pruned, &manifests);

    let written = manifests.iter().map(|manifest| (manifest.document_name(), Some(manifest.body(&present))));
    let all: Vec<_> = written.chain(pruned.iter().map(|name| (name.clone(), None))).collect();
    print_trials(&report.trials, |tried| all.iter().any(|(name, _)| name == tried));
    if !pruned.is_empty() {
        // The proposal is built only to print its warnings.
        Proposal::try_load(global, Some(&present), &manifests).await?.with_pruned(pruned);
    }

    let source = source.source.as_deref();
    Ok(all.iter().filter_map(|(name, body)| change(&present, name, body.as_ref(), source)).collect())
}

/// Compares a document with its new `body`, which is `None` for a deletion. Returns `None` if nothing changes.
fn change(present: &Store, name: &DocumentName, body: Option<&Value>, source: Option<&str>) -> Option<Change> {
    let before = present.ordinary(name).value().map(|body| compared_part(name, &body));
    let after = body.map(|body| compared_part(name, body));
    let old_source = present.effective(name).and_then(|found| found.document.source());
    let changes_source = before.is_some() && has_source(&name.kind) && source != old_source;
    let new_source = if changes_source { source } else { None };
    if before == after && new_source.is_none() {
        return None;
    }

    let kind = match (&before, &after) {
        (None, _) => "added",
        (_, None) => "deleted",
        _ => "changed",
    };
    Some(Change { document: name.to_string(), kind, before, after, source: new_source.map(str::to_owned) })
}

/// The part of a body that `diff` shows: without the end of a fault, which each `apply` sets anew, and the secret of a
/// quota.
fn compared_part(name: &DocumentName, body: &Value) -> Value {
    if [FAULT_KIND, QUOTA_KIND].contains(&&*name.kind) { body["spec"].clone() } else { body.clone() }
}

/// The lines of both texts, with `-` for removed and `+` for added ones.
pub(crate) fn changed_lines(before: &str, after: &str) -> String {
    let [before, after] = [before, after].map(|text| text.split_inclusive('\n').collect::<Vec<_>>());
    // `TextDiff` would link all algorithms of the crate: 0.5 MB.
    let mut edits = Replace::new(Capture::new());
    let Ok(()) = myers::diff(&mut edits, &before, 0..before.len(), &after, 0..after.len());

    let mut text = String::new();
    for change in edits.into_inner().ops().iter().flat_map(|edit| edit.iter_changes(&before, &after)) {
        text.extend([&change.tag().to_string(), " ", change.value()]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_marks_removed_and_added_lines() {
        assert_eq!(changed_lines("a\nb\nc\n", "a\nx\nc\nd\n"), "  a\n- b\n+ x\n  c\n+ d\n");
        assert_eq!(changed_lines("", "a\n"), "+ a\n");
    }
}
