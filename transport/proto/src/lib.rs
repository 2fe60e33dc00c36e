//! Names and wire formats of the mesh. Depends on no other crate of the workspace.
//!
//! - [`mesh`]: protobuf messages, compiled from `mesh/v1/*.proto`
//! - [`NodeId`], [`Generation`], [`NodeAddress`], [`MemberIdentity`]: nodes and their addresses
//! - [`ServiceName`], [`ServicePattern`], [`ServicePatterns`], [`SpiffeId`], [`TrustDomain`]: names
//! - [`Endpoint`]: one port of an instance, as the data plane sees it; [`RouteSettings`]: settings for requests to it
//! - [`Condition`], [`Drain`]: the state of an endpoint
//! - [`Home`], [`Place`], [`Hold`], [`DataSet`]: where a service lives, and the calls that its other instances do not get
//! - [`PeerStatus`]: whether a node can be reached
//! - [`release`]: the protocol number, and which releases work together
//! - [`departure`]: how long endpoints are remembered after they have left the catalog
//! - [`decode`]: decoders with limits; [`frame`] and [`hop_header`]: format of streams between nodes; [`error_code`]:
//!   errors
//! - [`atomic_file`], [`clock`], [`duration`], [`header_name`], [`path`], [`serde_error`], [`text_file`]: helpers that all layers share

mod account;
pub mod atomic_file;
pub mod clock;
mod condition;
mod data_set;
pub mod decode;
pub mod departure;
mod direct;
pub mod duration;
mod endpoint;
mod endpoint_status;
pub mod error_code;
mod finding;
pub mod frame;
pub mod header_list;
pub mod header_name;
mod home;
pub mod hop_header;
mod instance;
mod label_set;
mod link_effect;
mod link_name;
mod macros;
pub mod mesh;
mod mesh_size;
mod node;
mod offer;
pub mod path;
mod peer_status;
mod pod;
mod public_names;
mod rejected;
pub mod release;
mod route;
pub mod serde_error;
mod service;
pub mod testing;
pub mod text_file;
mod traceparent;
pub mod version;

pub use account::account_label;
pub use condition::{CHECK_FAILS_LABEL, Condition, STARTING_LABEL, UNCHECKED_LABEL};
pub use data_set::{DATA_LABEL, DATA_OF_PODS, DataSet};
pub use direct::{DirectResult, PortGuard};
pub use endpoint::{
    CONTAINER_LABEL, Endpoint, EndpointKey, LARGE_MESH_INSTANCES, Liveness, NodeStatus, ONLY_PODS_LABEL, PRIVATE_LABEL,
    Protocol, ServiceDirectory, Services, UnknownProtocol, is_large_mesh,
};
pub use endpoint_status::{Drain, EndpointStatus};
pub use error_code::ErrorCode;
pub use finding::{Finding, Severity};
pub use header_list::{HeaderList, Known};
pub use home::{
    ClusterId, HELD_LABEL, HELD_TCP_LABEL, HELD_WITH_LABEL, Hold, Home, Homes, Place, PlaceError, REPLICATED_LABEL,
    VOLUMES_LABEL,
};
pub use instance::{InstanceName, InstancePin, MAX_FURTHER_PORTS, MAX_INSTANCE_NUMBER, MeshName, POD_LABEL, Port};
pub use label_set::LabelSet;
pub use link_effect::{Delay, LinkEffect};
pub use link_name::{LINK_LABEL, LinkName, LinkNameError};
pub use mesh_size::{BASE_MESH_SIZE, MEMBER_LIMIT, size_factor};
pub use node::{
    Generation, MAX_SHARDS, MemberIdentity, MemberIdentityError, NodeAddress, NodeId, NodeIdError, POD_SUFFIX, Seed,
    SpiffeId, SpiffeIdError, TransportMode, TrustDomain,
};
pub use offer::{InvalidOffer, MAX_OFFERS, Offer, OfferedPort, Offers};
pub use peer_status::{LinkState, PeerStatus};
pub use pod::{CallerAddress, Pod, PodInfo, PodsByNode};
pub use public_names::{PUBLIC_LABEL, PublicNameError, PublicNames, is_public_name};
pub use rejected::Rejected;
pub use route::{
    Balance, Breaker, MAX_VERSION_LENGTH, Priority, RetryOn, RouteError, RouteSettings, SPLIT_BY_LABEL, SplitBy,
    SplitByError, SplitKey, VERSION_LABEL, label_value,
};
pub use service::{DNS_SUFFIX, ServiceName, ServiceNameError, ServicePattern, ServicePatterns, glob};
pub use traceparent::{TRACEPARENT_LABEL, TraceparentMode, UnknownTraceparentMode};

/// A hash map for the lookups of requests. It iterates in the order of insertion, so a simulation can be replayed.
pub type IndexMap<K, V> = indexmap::IndexMap<K, V, foldhash::fast::RandomState>;

/// Mark of a node's own TCP connections (`SO_MARK`), which traffic capture excludes. In the low byte, which Kubernetes,
/// Calico, Cilium and Tailscale do not use.
pub const SOCKET_MARK: u32 = 0x77;

/// The most similar word of `known`, for the hints of errors. At most a third of the letters may differ.
pub fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let limit = (word.chars().count() / 3).max(1);
    let similar = known.into_iter().map(|known| (strsim::osa_distance(word, known), known));
    similar.filter(|(distance, _)| word.len() <= 64 && *distance <= limit).min().map(|(_, known)| known)
}

/// Joins the items with commas: `a, b, c`.
pub fn joined<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Joins the names of nodes for a message: the first 20, and the number of the others.
pub fn node_list<T: ToString>(names: impl IntoIterator<Item = T>) -> String {
    short_list(&names.into_iter().map(|name| name.to_string()).collect::<Vec<_>>(), 20)
}

/// Joins the first `limit` names and counts the rest: `a, b and 3 more`.
pub fn short_list(names: &[impl std::borrow::Borrow<str>], limit: usize) -> String {
    if names.len() <= limit {
        return names.join(", ");
    }

    format!("{} and {} more", names[..limit].join(", "), names.len() - limit)
}
