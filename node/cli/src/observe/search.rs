//! Parts that `tap`, `logs` and `trace` share. Searching other hosts needs `--key`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use starling_admin::{ClientError, MAX_FOUND, MeshFound, MeshSearch};
use starling_history::Missing;
use starling_proto::{Finding, ServiceName};

use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::observe::mesh::warn_of_missing;
use crate::output::{self, Format, counted, sanitize, write_stdout};

/// Minimum interval at which `tap` and `logs -f` poll.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// In a large mesh, the interval is this time for each node that is searched.
const POLL_INTERVAL_PER_NODE: Duration = Duration::from_millis(10);

pub(crate) fn mesh_search(global: &Global) -> MeshSearch {
    MeshSearch::new(global.agent_client(), global.remote_key.clone().map(|key| key.0))
}

/// Prints each warning of a result once, for as long as it applies.
#[derive(Default)]
pub(super) struct Warnings {
    missing: Vec<Missing>,
    printed: BTreeSet<String>,
}

impl Warnings {
    /// Fails if the key is refused everywhere, or if no node was searched.
    pub(super) fn check<T>(&mut self, global: &Global, found: &MeshFound<T>) -> Result<(), Failure> {
        // Agents report every refusal of another node with status 403, so only the text tells a refused key.
        let is_denied = |missing: &&Missing| missing.reason.as_str().starts_with("denied");

        // Without `--remote`, the local node is searched without a key, so it does not show that the key works.
        let has_read_others = found.nodes.len() > usize::from(global.remote.is_none());
        if !has_read_others && let Some(Missing { node, reason }) = found.missing.iter().find(is_denied) {
            let hint = "it needs the key of an auditor or the owner: `starling admin list` shows them";
            return Err(Failure::new(Exit::Denied, sanitize(&format!("{node}: {reason}")), hint));
        }

        self.print(found);
        match (&global.remote, found.nodes.is_empty(), found.missing.is_empty()) {
            (Some(node), true, true) => Err(Failure::new(
                Exit::NotFound,
                format!("no member is called '{}'", sanitize(node)),
                "`starling members` lists all",
            )),
            (_, true, _) => Err(Failure::new(Exit::Failed, "no node was searched", "`starling check` shows details")),
            _ => Ok(()),
        }
    }

    pub(super) fn print<T>(&mut self, found: &MeshFound<T>) {
        let new: Vec<_> = found.missing.iter().filter(|missing| !self.missing.contains(missing)).cloned().collect();
        warn_of_missing(&new);
        self.missing.clone_from(&found.missing);

        if found.need_key > 0 {
            let others = counted(found.need_key, "other host");
            self.report_once(&Finding::note(format!("only this host is searched; --key adds {others}")));
        }
        for problem in &found.problems {
            self.report_once(&Finding::warning(&problem.error).with_hint(&problem.hint));
        }
        if found.missed > 0 {
            let message = format!("up to {} were missed: they came faster than they were read", found.missed);
            output::report(&Finding::warning(message));
        }
    }

    fn report_once(&mut self, finding: &Finding) {
        if self.printed.insert(output::format_finding(finding, sanitize)) {
            output::report(finding);
        }
    }

    /// Waits for the next poll. An error is only a warning, so that `tap` and `logs -f` survive a restart of the agent.
    pub(super) async fn pause<T>(&mut self, result: Result<MeshFound<T>, ClientError>) {
        let nodes = match result {
            Ok(found) => u32::try_from(found.nodes.len()).unwrap_or(0),
            Err(error) if self.printed.insert(error.to_string()) => {
                output::report_multiline(&Finding::warning(error.to_string()));
                0
            }
            Err(_) => 0,
        };
        tokio::time::sleep(POLL_INTERVAL.max(POLL_INTERVAL_PER_NODE * nodes)).await;
    }
}

/// Prints lines of text, or one JSON object or YAML document for each item.
pub(super) fn print_stream<'a, T: Serialize + 'a>(
    format: Format,
    items: impl IntoIterator<Item = &'a T>,
    line: fn(&T) -> String,
) -> Result<(), Failure> {
    let mut text = String::new();
    for item in items {
        let item = match format {
            Format::Json => escape_controls(&serde_json::to_string(item).map_err(Failure::failed)?) + "\n",
            Format::Yaml => format!("---\n{}", serde_saphyr::to_string(item).map_err(Failure::failed)?),
            _ => line(item) + "\n",
        };
        text.push_str(&item);
    }
    Ok(write_stdout(&text)?)
}

/// Escapes the control characters that remain in JSON. A JSON string may contain DEL and the C1 controls, but a terminal
/// obeys them.
pub(super) fn escape_controls(json: &str) -> String {
    let escape = |c: char| if c.is_control() { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    if json.contains(char::is_control) { json.chars().map(escape).collect() } else { json.to_owned() }
}

pub(super) fn limit(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|limit| *limit <= MAX_FOUND).ok_or_else(|| format!("write a number from 0 to {MAX_FOUND}"))
}

/// A trace id of W3C Trace Context or B3, or a whole `traceparent`.
pub(crate) fn trace_id(text: &str) -> Result<String, String> {
    // A `traceparent` begins with a version of two digits, which is skipped.
    let id = text.trim().split('-').find(|part| part.len() != 2).unwrap_or_default();
    let is_id = matches!(id.len(), 16 | 32) && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_id
        .then(|| format!("{:0>32}", id.to_lowercase()))
        .ok_or_else(|| "a trace id has 32 hexadecimal digits".to_owned())
}

/// Warns if no node offers the service. That is no error: the service may start later, or be gone with its history still
/// there.
pub(super) async fn warn_of_unknown(global: &Global, service: &ServiceName) -> Result<(), Failure> {
    let client = global.agent_client();
    if let Err(ClientError::NotFound(_)) = client.endpoints(service).await {
        let services = client.services().await?;
        let same = services.iter().find(|other| other.name.name() == service.name());
        let hint = same.map_or_else(String::new, |other| format!("; did you mean {}?", other.name));
        output::report(&Finding::warning(format!("no node offers '{service}' now{hint}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_id_is_taken_from_any_of_its_forms() {
        let id = "0af7651916cd43dd8448eb211c80319c";
        for text in [id, &id.to_uppercase(), &format!("00-{id}-b7ad6b7169203331-01\n")] {
            assert_eq!(trace_id(text).as_deref(), Ok(id));
        }
        assert_eq!(trace_id("8448eb211c80319c").as_deref(), Ok("00000000000000008448eb211c80319c"));
        assert!(["", "0af76519", "../x"].iter().all(|text| trace_id(text).is_err()));
    }
}
