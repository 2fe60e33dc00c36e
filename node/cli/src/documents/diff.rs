//! `starling diff`: the lines that a file would change.

use serde_json::Value;
use similar::algorithms::{Capture, Replace, myers};
use starling_admin::DocumentReport;
use starling_apply::store_of;
use starling_documents::DocumentName;
use starling_quota::QUOTA_KIND;
use starling_routes::FAULT_KIND;

use crate::args::Global;
use crate::documents::file::{FileArguments, read};
use crate::failure::Failure;
use crate::output::write_stdout;
use crate::trial::print_trials;

pub(crate) async fn diff(global: &Global, arguments: &FileArguments) -> Result<(), Failure> {
    let report = global.client().documents().await?;
    let present = store_of(&report)?;
    let (current, mut names) = (report.documents, Vec::new());
    let mut text = String::new();
    for manifest in read(&arguments.file)? {
        let name = manifest.document_name();
        let is_it =
            |one: &&DocumentReport| (&one.kind, &one.namespace, &one.name) == (&name.kind, &name.namespace, &name.name);
        let before = current.iter().find(is_it).map(|one| compared_part(&name, &one.spec));
        let after = compared_part(&name, &manifest.body(&present));
        names.push(name.clone());
        if before.as_ref() == Some(&after) {
            continue;
        }
        text.extend([name.to_string().as_str(), "\n"]);
        let yaml = |spec: &Value| serde_saphyr::to_string(spec).unwrap_or_default();
        let (before, after) = (before.as_ref().map(yaml).unwrap_or_default(), yaml(&after));
        text.push_str(&changed_lines(&before, &after));
    }
    print_trials(&report.trials, |name| names.contains(name));
    Ok(write_stdout(&text)?)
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
