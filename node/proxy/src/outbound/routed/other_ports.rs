//! The effect of a split of versions on the calls that no route decides: those to further ports, TCP connections and UDP flows.

use std::sync::Arc;
use std::time::Instant;

use starling_balancing::{Cluster, Clusters, Entry};
use starling_proto::ServiceName;
use starling_routes::{Route, Selection, ServiceRoutes, is_in_service};

use crate::Discovery;

fn split<'r>(routes: &'r ServiceRoutes, clusters: &Clusters, service: &ServiceName) -> Option<&'r Route> {
    let default_port = clusters.cluster(service)?;
    routes.split_for_other_ports(service, |port| default_port.has_port(port))
}

/// The rule for a request to a further port without a route. A port that only banned versions offer stays open.
pub(super) fn select<'r>(routes: &'r ServiceRoutes, clusters: &Clusters, port: &Arc<Cluster>) -> Selection<'r> {
    let Some(split) = split(routes, clusters, port.service()) else { return Selection::Service };

    let rule = &split.rules[0];
    let now = Instant::now();
    let can_serve = |index: usize| {
        let is_used = rule.backends[index].weight > 0 || rule.fallback() == Some(index);
        is_used && rule.cluster_of(index, Some(port), clusters, now).is_some()
    };
    if (0..rule.backends.len()).any(can_serve) { Selection::Rule(split, 0) } else { Selection::Service }
}

/// The endpoints of `port` without the banned and demoted versions. `None` if that changes nothing, or leaves no endpoint that
/// takes the connection.
pub(in crate::outbound) fn weighted_versions(
    discovery: &Discovery,
    port: &Cluster,
    now: Instant,
) -> Option<Arc<Cluster>> {
    let table = discovery.routes.load();
    let service = port.service();
    let rule = &split(table.service(service)?, &discovery.clusters.load(), service)?.rules[0];

    let weighted = port.without_versions(rule.unweighted_versions(service), now)?;
    let mut endpoints = weighted.entries().iter().map(Entry::endpoint);
    let can_serve =
        endpoints.any(|endpoint| is_in_service(endpoint) && !endpoint.is_held_for_tcp() && !endpoint.closed);

    (can_serve && weighted.entries().len() < port.entries().len()).then_some(weighted)
}
