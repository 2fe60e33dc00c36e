//! Asks the node agents for the callers that reach pods around the mesh, so that a resource's status can name them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use jiff::{SignedDuration, Timestamp};
use starling_admin::{Client, DirectCallReport};
use starling_proto::POD_SUFFIX;

use super::keys::Keys;

/// Maximum number of requests in one round. In a large cluster, the nodes take turns.
const MAX_QUERIES: usize = 16;
const MIN_QUERY_INTERVAL: Duration = Duration::from_secs(4);
/// A node that hangs must not delay the next change.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a caller is named after its last packet, as by `starling check`.
const WINDOW: SignedDuration = SignedDuration::from_mins(10);

/// One node, queried for one namespace. A namespace's signing key may read only the calls to that namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    namespace: String,
    node: String,
}

#[derive(Default)]
struct LastReport {
    asked: Option<Instant>,
    calls: Vec<DirectCallReport>,
}

#[derive(Default)]
pub(super) struct DirectCallers(BTreeMap<Source, LastReport>);

impl DirectCallers {
    /// Updates the oldest reports about these namespaces. A node that does not respond keeps its last one.
    pub(super) async fn refresh(&mut self, client: &Client, keys: &Keys, namespaces: &BTreeSet<&str>) {
        let Some(sources) = sources(client, namespaces).await else { return };
        self.0.retain(|source, _| sources.contains(source));
        for source in sources {
            self.0.entry(source).or_default();
        }

        let is_due = |report: &LastReport| report.asked.is_none_or(|at| at.elapsed() >= MIN_QUERY_INTERVAL);
        let mut due: Vec<_> = self.0.iter_mut().filter(|(_, report)| is_due(report)).collect();
        due.sort_by_key(|(_, report)| report.asked);

        let queries = due.into_iter().take(MAX_QUERIES).map(|(source, report)| async move {
            let remote = client.clone().at(&source.node, Arc::new(keys.signing_key(&source.namespace)));
            report.asked = Some(Instant::now());
            if let Ok(Ok(calls)) = tokio::time::timeout(QUERY_TIMEOUT, remote.calls()).await {
                report.calls = calls.direct.calls;
            }
        });
        join_all(queries).await;
    }

    pub(super) fn recent(&self, now: Timestamp) -> Vec<&DirectCallReport> {
        let calls = self.0.values().flat_map(|report| &report.calls);
        calls.filter(|call| call.open || now.duration_since(call.last) < WINDOW).collect()
    }
}

/// The members that serve pods of these namespaces.
async fn sources(client: &Client, namespaces: &BTreeSet<&str>) -> Option<BTreeSet<Source>> {
    if namespaces.is_empty() {
        return Some(BTreeSet::new());
    }

    let ports = client.ports().await.ok()?.into_iter().map(|port| (port.service, port.node));
    let pods = client.pods().await.ok()?.into_iter().filter_map(|mut pod| Some((pod.services.pop()?, pod.node)));
    let served = ports
        .chain(pods)
        .filter(|(service, node)| namespaces.contains(service.namespace()) && node.ends_with(POD_SUFFIX));
    Some(served.map(|(service, node)| Source { namespace: service.namespace().to_owned(), node }).collect())
}
