//! Keeps nodes before protocol version 5 out of meshes that are too large for them. They would know only 500 members, and
//! deny the services of the others.

use std::collections::BTreeSet;

use starling_proto::mesh::v1;
use starling_proto::{BASE_MESH_SIZE, NodeId, node_list};

use crate::Refusal;
use crate::context::Context;
use crate::view::supports_large_meshes;

/// Refuses a join that would take the mesh beyond 500 members, if the joining node or a member cannot handle that.
/// `stored` has the members that this node knew before its start.
pub(crate) fn check_join(
    cx: &Context,
    stored: &BTreeSet<NodeId>,
    node: NodeId,
    state: &v1::JoinState,
) -> Result<(), Refusal> {
    let listed = cx.admission.get(node);
    // Members that are up, with this node but without the joining one.
    let others = 1 + cx.admission.up() - usize::from(listed.is_some_and(|peer| peer.state.is_up()));
    if others < BASE_MESH_SIZE {
        return Ok(());
    }

    if state.member_limit as usize <= BASE_MESH_SIZE {
        return Err(Refusal::TooOld { members: others });
    }

    // A node that the mesh has accepted before may return despite old members. Otherwise one old host could keep a large
    // mesh from starting after a power cut.
    if listed.is_some() || stored.contains(&node) || state.is_partial {
        return Ok(());
    }

    let is_older =
        |node| cx.catalog.node_record(node).is_some_and(|record| !supports_large_meshes(record.protocol_version));
    let older = cx.admission.iter().filter(|(node, peer)| peer.state.is_up() && is_older(*node));
    let names: BTreeSet<_> = older.map(|(_, peer)| peer.name()).collect();
    if names.is_empty() { Ok(()) } else { Err(Refusal::OlderMembers { names: node_list(names) }) }
}
