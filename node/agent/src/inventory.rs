//! Lists members and instances for the service discovery of Prometheus, including those that are down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_admin::MemberState;
use starling_admin_server::{Inventory, InventoryNode};
use starling_gossip::{Member, SnapshotMember, State as GossipState, View};

use crate::reports::member_state;
use crate::state::State;

/// A view may list a new member before its endpoints, for less than this time.
const MAX_ENDPOINT_DELAY: Duration = Duration::from_secs(1);
/// Maximum wait for the records of the members after joining. One faulty member must not block the discovery.
const RECORDS_TIMEOUT: Duration = Duration::from_mins(1);

/// Lists all members and instances. The error says why the catalog is not complete.
pub(crate) async fn read(state: &State) -> Result<Inventory, String> {
    state.is_ready()?;

    // Read in this order, so that a member that returns after a restart, or goes down meanwhile, is in one of the lists.
    let membership = &state.membership;
    let missing = membership.missing_members().await.map_err(|error| error.to_string())?;
    let services = state.discovery.services();
    let lost = membership.lost_endpoints().await.map_err(|error| error.to_string())?;
    let view = membership.view().load_full();

    if view.members.len() <= 1 && (state.has_other_seeds() || !missing.is_empty()) {
        return Err("this node has not reached another member yet".to_owned());
    }
    if awaits_records(&view, state.started.elapsed()) {
        return Err("this node has just joined".to_owned());
    }

    let mut nodes: BTreeMap<_, _> = missing.into_iter().map(|member| (member.id, missing_node(member))).collect();
    let members = view.by_name().into_values().filter(|member| member.state != GossipState::Left);
    nodes.extend(members.map(|member| (member.id, node(member, &view))));

    // The instances of a member that was already down at the start may be known only from the last run.
    let has_records: BTreeSet<_> = lost.iter().map(|endpoint| endpoint.key.node).collect();
    let previous = membership.previous_catalog();
    let previous = previous.services.values().flat_map(|endpoints| endpoints.iter()).filter(|endpoint| {
        let owner = &endpoint.key.node;
        !has_records.contains(owner) && nodes.get(owner).is_some_and(|node| !node.state.is_up())
    });
    let current = services.values().flat_map(|endpoints| endpoints.iter());
    let instances = current.chain(previous).cloned().chain(lost).collect();

    Ok(Inventory {
        suffix: state.proxy.suffix.clone(),
        admin_address: state.config.load().admin.listen.as_ref().map(|listen| listen.address),
        nodes,
        instances,
    })
}

/// Whether the node has joined so recently that records of members may still be missing. An empty version shows such a
/// member.
fn awaits_records(view: &View, uptime: Duration) -> bool {
    let others = || view.members.values().filter(|member| member.id != view.this);
    let joined_for = others().map(|member| member.since.elapsed()).max().unwrap_or(uptime);
    let lacks_records = others().any(|member| member.state.is_up() && member.version.is_empty());

    joined_for < if lacks_records { RECORDS_TIMEOUT } else { MAX_ENDPOINT_DELAY }
}

fn node(member: &Member, view: &View) -> InventoryNode {
    InventoryNode {
        name: member.name.clone(),
        ip: member.address.quic().ip(),
        state: member_state(member.state),
        zone: member.zone.to_string(),
        version: member.version.clone(),
        is_local: member.id == view.this,
    }
}

fn missing_node(member: SnapshotMember) -> InventoryNode {
    InventoryNode {
        name: member.name,
        ip: member.address.quic().ip(),
        state: MemberState::Down,
        zone: String::new(),
        version: String::new(),
        is_local: false,
    }
}
