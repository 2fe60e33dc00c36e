//! Builds digests. One message has room for 700 members, so a larger mesh is covered page by page.
//!
//! A digest lists, for each node, the version up to which its records are here. A page is a range of node ids.

use starling_proto::{BASE_MESH_SIZE, NodeId};

use super::replica;
use crate::catalog::wire::{Digest, MAX_IDS};
use crate::context::Context;

pub(super) const FIRST_PAGE: NodeId = NodeId::from_bytes([0; 16]);

/// Returns the page of the digest that begins at `start`, and the ID at which the next page begins. While up to 500
/// members are up, the digest has only one page.
pub(super) fn page(cx: &Context, start: NodeId) -> (Digest, NodeId) {
    let (nodes, next) =
        if cx.admission.up() < BASE_MESH_SIZE { (all_nodes(cx), FIRST_PAGE) } else { nodes_from(cx, start) };

    let mut digest: Digest = nodes.into_iter().filter_map(|node| replica(cx, node)).collect();
    digest.sort_unstable();
    (digest, next)
}

/// This node and all members. Above the limit, members that are not up are left out.
fn all_nodes(cx: &Context) -> Vec<NodeId> {
    let members =
        |is_up| cx.admission.iter().filter(move |(_, peer)| peer.state.is_up() == is_up).map(|(node, _)| node);
    std::iter::once(cx.this()).chain(members(true)).chain(members(false)).take(MAX_IDS).collect()
}

/// The nodes on the page at `start`, and the start of the next page. A page has up to 500 members that are up. This node
/// and the other members are added if their ids are in the same range.
fn nodes_from(cx: &Context, start: NodeId) -> (Vec<NodeId>, NodeId) {
    let mut up = cx.admission.iter_from(start).filter(|(_, peer)| peer.state.is_up()).map(|(node, _)| node);
    let mut nodes: Vec<_> = up.by_ref().take(BASE_MESH_SIZE).collect();
    let end = up.next();

    let is_on_page = |node: &NodeId| *node >= start && end.is_none_or(|end| *node < end);
    let not_up = cx.admission.iter_from(start).filter(|(_, peer)| !peer.state.is_up()).map(|(node, _)| node);
    nodes.extend(std::iter::once(cx.this()).chain(not_up).filter(is_on_page));
    nodes.truncate(MAX_IDS);

    (nodes, end.unwrap_or(FIRST_PAGE))
}
