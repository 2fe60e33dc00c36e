//! Requests to the address of a container on this host.

use std::time::Instant;

use starling_http::RequestHead;
use starling_http::error_response::ErrorFormat;
use starling_proto::version::Deployment;
use starling_routes::{Selection, Serving};

use crate::outbound::{Caller, Context, Destination, request_head, routed};

/// Whether a request to a container's address should follow the traffic split of its service instead. Under any other rule
/// it goes to the container, because another instance may have different data.
#[inline(never)]
pub(super) fn follows_split(context: &Context, caller: &Caller, to: &Destination, head: &RequestHead) -> bool {
    let discovery = &context.state.discovery;
    if to.called_address.is_none() {
        return false;
    }
    let Some(sibling) = discovery.siblings.get(&to.name()) else { return false };

    if sibling.is_meant_by(&String::from_utf8_lossy(&request_head::authority(context, to, head))) {
        return false;
    }
    if sibling.is_gone {
        return true;
    }

    let table = discovery.routes.load();
    let clusters = discovery.clusters.load();
    let Some((routes, parent)) = table.service(&to.service).zip(to.pool(&clusters)) else { return false };
    let format = ErrorFormat::from_headers(&head.headers);

    match routed::with_request(caller, format, head, |request| routed::select_at(routes, &clusters, parent, request)) {
        Selection::Rule(route, index) => {
            let rule = &route.rules[index];
            let now = Instant::now();

            // Once the demoted versions serve, the container is as good as any other instance.
            rule.supersedes(Deployment { label: sibling.version.as_deref(), time_ms: sibling.created_ms }, parent, now)
                && !matches!(rule.serving(Some(parent), &clusters, now), Some(Serving::Demoted(_)))
        }
        Selection::Service | Selection::NoMatch => false,
    }
}
