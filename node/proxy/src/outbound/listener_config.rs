use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use starling_connection::edge::EdgeServer;
use starling_host::netns::Netns;
use starling_proto::{Protocol, ServiceName};
use tokio_util::sync::CancellationToken;

use super::Destination;
use crate::container_reach::SharedReach;
use crate::ingress::IngressConnection;
use crate::pods::called_address::CalledAddress;

/// A listener for local programs, or for clients outside the mesh.
#[derive(Debug, Clone)]
pub struct ListenerConfig {
    /// Protocol of the listener.
    pub kind: ListenerKind,
    /// Service whose programs connect here; `None`: determined for each connection by attestation.
    pub source: Option<ServiceName>,
    /// Network namespace of the socket; `None`: that of the node.
    pub netns: Option<Arc<Netns>>,
}

/// Destination of a listener's connections.
#[derive(Debug, Clone)]
pub enum ListenerRoute {
    /// One service: an explicit listener, or a virtual IP.
    Service {
        /// The service and port.
        destination: Destination,
        /// Protocol in the listener's configuration; `None`: the protocol that the service declares.
        protocol: Option<Protocol>,
    },
    /// An HTTP proxy: each request names its destination.
    Proxy,
    /// Clients outside the mesh: each request is routed by its host and path.
    Ingress(IngressConnection),
}

/// Protocol of a listener, which determines how the destination is found.
#[derive(Debug, Clone)]
pub enum ListenerKind {
    /// The protocol of the service, or that of an HTTP proxy.
    Route(ListenerRoute),
    /// SOCKS5.
    Socks5,
    /// Any protocol: connections redirected by traffic capture. The kernel knows their original destination.
    Captured,
    /// Like `Captured`, from a container. Nothing passes through, because the node would connect from outside the
    /// container's network.
    Container(SharedReach),
}

impl ListenerRoute {
    /// The pod IP or cluster IP that the client has called.
    pub(super) const fn called_address(&self) -> Option<&CalledAddress> {
        if let Self::Service { destination, .. } = self { destination.called_address.as_ref() } else { None }
    }

    pub(super) const fn is_ingress(&self) -> bool {
        matches!(self, Self::Ingress(_))
    }

    /// Whether its ingress was removed, or its address is outdated: connections end after the current response.
    pub(super) fn is_removed(&self) -> bool {
        matches!(self, Self::Ingress(connection) if connection.is_removed())
            || self.called_address().is_some_and(CalledAddress::is_outdated)
    }

    /// Waits until its ingress is removed, or its address is outdated.
    pub(super) async fn removed(&self) {
        match self {
            Self::Ingress(connection) => connection.removed().await,
            Self::Service { destination: Destination { called_address: Some(address), .. }, .. } => {
                address.outdated().await;
            }
            _ => std::future::pending().await,
        }
    }
}

impl ListenerConfig {
    /// A listener in the network namespace of the node that attests its callers.
    pub const fn new(kind: ListenerKind) -> Self {
        Self { kind, source: None, netns: None }
    }

    /// Whether it accepts clients outside the mesh.
    pub(crate) const fn is_ingress(&self) -> bool {
        matches!(self.kind, ListenerKind::Route(ListenerRoute::Ingress(_)))
    }

    /// The TLS server of an ingress; `None` without TLS.
    pub fn tls(&self) -> Option<&EdgeServer> {
        match &self.kind {
            ListenerKind::Route(ListenerRoute::Ingress(connection)) => connection.ingress().tls.as_ref(),
            _ => None,
        }
    }
}

/// The configuration of an open listener. All shards share it; a reload replaces it or closes the listener.
#[derive(Debug, Clone)]
pub struct LiveListener {
    current: Arc<ArcSwap<ListenerConfig>>,
    stop: CancellationToken,
}

impl LiveListener {
    /// `stop` closes the listener's sockets.
    pub fn new(listener: ListenerConfig, stop: CancellationToken) -> Self {
        Self { current: Arc::new(ArcSwap::from_pointee(listener)), stop }
    }

    /// The current configuration.
    pub fn load(&self) -> Guard<Arc<ListenerConfig>> {
        self.current.load()
    }

    /// Serves connections that are accepted from now on with this configuration.
    pub fn replace(&self, listener: ListenerConfig) {
        self.current.store(Arc::new(listener));
    }

    /// Closes the sockets of the listener.
    pub const fn stop(&self) -> &CancellationToken {
        &self.stop
    }
}
