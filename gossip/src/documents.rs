//! Distribution of signed documents: each packet carries a hash of the sender's documents, and members whose hashes differ
//! exchange them.

use std::time::{Duration, Instant};

use starling_proto::NodeId;

use crate::Output;
use crate::context::Context;

/// Minimum time between two exchanges of this node.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// When to exchange documents, and with whom.
#[derive(Debug, Default)]
pub(crate) struct DocumentSync {
    /// Earliest time of the next exchange.
    not_before: Option<Instant>,
    /// The last member whose documents differed.
    differing: Option<NodeId>,
    /// A member had the same documents, or none.
    confirmed: bool,
}

impl DocumentSync {
    /// A packet of an admitted peer carries the hash of its documents. Versions without documents send none.
    pub(crate) fn on_hash(&mut self, cx: &mut Context, node: NodeId, hash: u64) {
        if let Some(peer) = cx.admission.get_mut(node).filter(|peer| peer.documents != hash) {
            peer.documents = hash;
            cx.publish.member(node, cx.now);
        }
        let own = cx.local.documents;
        if hash != 0 && own != 0 && hash != own {
            self.differing = Some(node);
            self.not_before.get_or_insert(cx.now);
            self.poll(cx);
        } else {
            self.confirmed |= own != 0;
            self.differing.take_if(|differing| *differing == node);
        }
    }

    pub(crate) const fn is_confirmed(&self) -> bool {
        self.confirmed
    }

    /// When to call [`Self::poll`].
    pub(crate) fn next(&self) -> Option<Instant> {
        self.not_before.filter(|_| self.differing.is_some())
    }

    pub(crate) fn poll(&mut self, cx: &mut Context) {
        if self.not_before.is_none_or(|at| at <= cx.now)
            && let Some(node) = self.differing.take()
            && let Some(at) = cx.quic_address(node)
        {
            self.not_before = Some(cx.now + EXCHANGE_INTERVAL);
            cx.out.push(Output::ExchangeDocuments { node, at });
        }
    }
}
