//! The driver's requests to members. Each runs in its own task, and its result returns as a command.

use std::net::SocketAddr;
use std::sync::Arc;

use starling_gossip::Input;
use starling_host::task::spawn;
use starling_proto::NodeId;
use starling_proto::mesh::v1::{self, KeyringState};

use crate::command::Command;
use crate::document_exchange;
use crate::shared::Shared;

pub(super) fn resolve(shared: &Shared, ask: NodeId, at: SocketAddr, ids: Vec<NodeId>) {
    shared.peers.spawn(|peers| async move {
        match peers.resolve(at, &ids).await {
            Ok(members) => peers.report(Command::Input(Input::Resolved { members }.into())).await,
            Err(error) => tracing::debug!(ask = %ask.short(), %error, "credentials not resolved"),
        }
    });
}

/// Pings a member over its control connection. The engine has at most one open ping per member.
pub(super) fn ping(shared: &Shared, node: NodeId, at: SocketAddr, ping: v1::Ping) {
    shared.peers.spawn(|peers| async move {
        let pong = peers.ping(at, node, ping).await;
        let pong = pong.inspect_err(|error| tracing::debug!(node = %node.short(), %error, "no answer by stream"));
        peers.report(Command::Input(Input::Pong { node, pong: pong.ok() }.into())).await;
    });
}

/// Sends this node's group keys to a member and receives its keys.
pub(super) fn exchange_keys(shared: &Shared, node: NodeId, at: SocketAddr, state: KeyringState) {
    shared.peers.spawn(|peers| async move {
        match peers.exchange_keys(at, state).await {
            Ok((from, state)) => peers.report(Command::ExchangeKeys { from, state, reply: None }).await,
            Err(error) => tracing::debug!(node = %node.short(), %error, "group keys not exchanged"),
        }
    });
}

/// Exchanges signed documents with a member.
pub(super) fn exchange_documents(shared: &Arc<Shared>, node: NodeId, at: SocketAddr) {
    let shared = Arc::clone(shared);
    spawn(async move {
        if let Err(error) = document_exchange::exchange_documents(&shared, at).await {
            tracing::debug!(node = %node.short(), %error, "signed documents not exchanged");
        }
    });
}

/// Asks a member for the states of previous members that have not returned.
pub(super) fn resolve_missing(shared: &Shared, address: SocketAddr, missing: Vec<NodeId>) {
    shared.peers.spawn(|peers| async move {
        match peers.resolve(address, &missing).await {
            Ok(states) => peers.report(Command::MissingResolved(states)).await,
            Err(error) => tracing::debug!(%address, %error, "no states of missing members"),
        }
    });
}
