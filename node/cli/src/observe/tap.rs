//! `starling tap`: the requests to a service, as they end.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Instant;

use clap::Args;
use starling_admin::{Cursors, MAX_FOUND, RequestsQuery};
use starling_history::{Span, StatusPattern};
use starling_proto::ServiceName;

use crate::args::{Global, service};
use crate::failure::Failure;
use crate::observe::search::{Warnings, mesh_search, print_stream, warn_of_unknown};
use crate::output::{counted, millis, sanitize};

#[derive(Debug, Args)]
pub(crate) struct TapArguments {
    /// Called service
    #[arg(value_parser = service)]
    service: ServiceName,
    /// Only calls of this service
    #[arg(long, value_name = "SERVICE", value_parser = service)]
    from: Option<ServiceName>,
    /// Only this HTTP method
    #[arg(long)]
    method: Option<String>,
    /// Only this path; * stands for any text, as in '/items/*'
    #[arg(long)]
    path: Option<String>,
    /// Only this status, such as 503 or 5xx
    #[arg(long)]
    status: Option<StatusPattern>,
    /// End after this many requests
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<usize>,
}

pub(crate) async fn tap(global: &Global, arguments: TapArguments) -> Result<(), Failure> {
    let TapArguments { service, from, method, path, status, count } = arguments;
    let search = mesh_search(global);
    let only_node = global.remote.as_deref();
    let started = Instant::now();
    warn_of_unknown(global, &service).await?;
    let query = RequestsQuery {
        service: Some(service),
        from,
        method,
        path,
        status,
        limit: Some(MAX_FOUND),
        ..RequestsQuery::default()
    };
    // A node that responds for the first time begins at the start of this command.
    let query_since_start = || RequestsQuery { since: Some(started.elapsed().as_secs()), ..query.clone() };

    let mut cursors = Cursors::default();
    let mut warnings = Warnings::default();
    let mut remaining = count.unwrap_or(usize::MAX);

    let first = search.requests(&query_since_start(), only_node, Some(&mut cursors)).await?;
    warnings.check(global, &first)?;
    eprintln!("waiting for requests on {}", counted(first.nodes.len(), "host"));

    while remaining > 0 {
        // The elapsed time is rounded down to whole seconds, so add one.
        let query =
            RequestsQuery { since: query_since_start().since.map(|seconds| seconds + 1), ..query_since_start() };
        let result = search.requests(&query, only_node, Some(&mut cursors)).await;
        if let Ok(found) = &result {
            warnings.print(found);
            let shown: Vec<_> =
                found.items.iter().filter(|span| is_shown(span, &found.nodes)).take(remaining).collect();
            remaining -= shown.len();
            print_stream(global.output, shown, span_line)?;
        }
        if remaining > 0 {
            warnings.pause(result).await;
        }
    }
    Ok(())
}

/// Both nodes record a request. The caller's record has the result after retries; only the server's record names the rule that
/// denied it.
fn is_shown(span: &Span, nodes: &BTreeSet<String>) -> bool {
    let is_denied = span.reason.as_deref() == Some("denied");

    // If both nodes are searched, show the server's record of a denied request, and the caller's record of any other.
    !nodes.contains(&span.peer) || span.is_inbound() == is_denied
}

fn span_line(span: &Span) -> String {
    let (caller, server) = if span.is_inbound() { (&span.peer, &span.node) } else { (&span.node, &span.peer) };
    let on_node =
        |service: &str, node: &str| if node.is_empty() { service.to_owned() } else { format!("{service}@{node}") };
    let source = on_node(&span.source, caller);
    let destination = on_node(&span.destination, server);

    let mut line = format!("{:.3} {source} -> {destination} {} ", span.time, span.request());
    _ = write!(line, "{} {} {}", span.verdict, span.result(), millis(Some(span.latency)));

    let attempts = (span.attempts > 1).then(|| format!(" attempts={}", span.attempts));
    let policy = span.policy.as_ref().map(|policy| format!(" policy={policy:?}"));
    line.extend([attempts, policy, span.trace_id.as_ref().map(|id| format!(" trace={id}"))].into_iter().flatten());
    sanitize(&line)
}
