//! The callers of other namespaces that a private container serves without an Allow rule (decision 85).

use starling_identity::PeerIdentity;
use starling_proto::ServiceName;

use super::local_endpoint::LocalEndpoint;
use crate::container_reach::NETWORKS_LABEL;
use crate::state::ProxyState;

/// Whether the owner of a private `endpoint` has admitted `source` in another way than by a policy.
pub(super) fn is_guest(
    state: &ProxyState,
    peer: &PeerIdentity,
    source: Option<&ServiceName>,
    endpoint: &LocalEndpoint,
) -> bool {
    let Some(source) = source else { return false };
    if !endpoint.is_private {
        return false;
    }

    // A gateway carries calls only to the services that its link exports.
    if state.links.is_foreign(source) {
        return true;
    }

    // Two containers in one network of a host reach each other without the mesh too, whatever their projects.
    let containers = state.inbound.containers.load();
    let networks = containers.get(source).zip(endpoint.labels.get(NETWORKS_LABEL));
    networks.is_some_and(|(networks, label)| networks.overlap(label)) && peer.spiffe == *state.identity.load().spiffe()
}
