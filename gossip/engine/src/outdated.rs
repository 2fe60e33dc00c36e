//! Nodes that are refused because their release is too old.
//!
//! They are remembered so that `starling check` can name them, and so that this node does not contact them. An outdated
//! node would admit this one, and then suspect it for not responding. It would also serve calls by outdated policies.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use starling_proto::{MEMBER_LIMIT, MemberIdentity, NodeId};

/// A node is forgotten at the first sweep after this time without a sign of life. While it runs, it dials its seeds and members at least
/// every two minutes.
const TTL: Duration = Duration::from_mins(3);
/// Maximum length of a stored version text, in characters.
const MAX_VERSION_CHARS: usize = 32;

/// A node whose release is too old to be a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutdatedNode {
    /// The process that runs the old release. A later generation may have been upgraded.
    pub identity: MemberIdentity,
    /// The node name in its certificate.
    pub name: String,
    /// The software version.
    pub version: String,
}

impl OutdatedNode {
    pub(crate) fn new(identity: MemberIdentity, name: &str, version: &str) -> Self {
        Self { identity, name: name.to_owned(), version: version.chars().take(MAX_VERSION_CHARS).collect() }
    }
}

/// The outdated nodes, each with the time of its last sign of life.
#[derive(Debug, Default)]
pub(crate) struct OutdatedNodes(BTreeMap<NodeId, (OutdatedNode, Instant)>);

impl OutdatedNodes {
    pub(crate) fn add(&mut self, node: OutdatedNode, now: Instant) {
        let id = node.identity.node_id;
        if self.0.len() < MEMBER_LIMIT || self.0.contains_key(&id) {
            self.0.insert(id, (node, now));
        }
    }

    pub(crate) fn remove(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// A member lists this identity as up, or the node has announced itself. Returns whether it is known to be outdated.
    pub(crate) fn on_reported(&mut self, identity: &MemberIdentity, now: Instant) -> bool {
        let Some((known, seen)) = self.0.get_mut(&identity.node_id) else { return false };
        if identity.generation > known.identity.generation {
            return false;
        }

        *seen = now;
        true
    }

    /// Forgets the nodes that have shown no sign of life. Returns whether there were any.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        self.0.extract_if(.., |_, (_, seen)| *seen + TTL <= now).count() > 0
    }

    pub(crate) fn by_id(&self) -> BTreeMap<NodeId, OutdatedNode> {
        self.0.iter().map(|(id, (node, _))| (*id, node.clone())).collect()
    }
}
