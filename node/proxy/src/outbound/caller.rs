//! The client of an outbound connection, and the records of its requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::Version;
use http::uri::PathAndQuery;
use starling_connection::Activity;
use starling_host::container_bridge;
use starling_host::netns::Netns;
use starling_http::RequestHead;
use starling_http::error_response::ErrorFormat;
use starling_proto::{CallerAddress, Protocol, ServiceName, TraceparentMode};
use starling_telemetry::{Direction, InheritedContext, Peer, RequestObserver, RequestRecord, Telemetry};
use tokio::net::TcpStream;

use crate::container_reach::SharedReach;
use crate::outbound::session::AuthenticatedConnection;
use crate::outbound::{Context, ListenerConfig, ListenerKind, ListenerRoute};

/// The client of an outbound connection, and the service that it belongs to.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller {
    /// Service in whose name its requests are sent; `None`: the node itself.
    pub(crate) source: Option<ServiceName>,
    /// A client of an ingress, or of a linked mesh.
    pub(crate) is_outside: bool,
    /// Set if the client is a container.
    pub(crate) reach: Option<SharedReach>,
    /// False if the client's agent terminates TLS or HTTP/2 for the client. Such a connection cannot survive a restart, because its
    /// state cannot be passed to the next process.
    pub(crate) can_pause: bool,
    /// The `traceparent` setting of the ingress that has accepted the client's connection.
    pub(crate) traceparent: Option<TraceparentMode>,
    /// `None` if the connection was closed before its address was read.
    pub(crate) peer: Option<SocketAddr>,
    /// Network namespace in which the connection was accepted; `None`: the node's own.
    pub(crate) netns: Option<Arc<Netns>>,
    /// Set for a pod of this node, so that the serving pod sees its address.
    pub(crate) address: Option<CallerAddress>,
    /// Whether the connection is busy, or waits for the client.
    pub(crate) activity: Activity,
    pub(crate) authenticated: Arc<AuthenticatedConnection>,
    /// Set if the client belongs to a linked mesh.
    pub(crate) foreign: Option<Arc<ForeignCall>>,
}

/// The context that the gateway of a linked mesh has sent with a call.
#[derive(Debug)]
pub(crate) struct ForeignCall {
    /// The span of that gateway.
    pub(super) trace: Bytes,
    pub(super) inherited: InheritedContext,
    /// The value of `split_by = "caller"`.
    pub(super) key: String,
}

impl Caller {
    /// Identifies the client of `stream`, which `listener` accepted.
    pub(crate) fn from_stream(
        context: &Context,
        stream: &TcpStream,
        listener: &ListenerConfig,
        activity: Activity,
    ) -> Self {
        // Dual-stack sockets report IPv4 clients as ::ffff:a.b.c.d.
        let peer = stream.peer_addr().ok().map(|peer| SocketAddr::new(peer.ip().to_canonical(), peer.port()));

        let mut source = listener.source.clone();
        if source.is_none() && is_local_program(stream, peer, listener) {
            source = context.state.settings.load().attestor.source_of(stream);
        }

        Self {
            source,
            is_outside: listener.is_ingress(),
            reach: if let ListenerKind::Container(reach) = &listener.kind { Some(Arc::clone(reach)) } else { None },
            can_pause: true,
            traceparent: None,
            peer,
            netns: listener.netns.clone(),
            address: listener.netns.as_ref().and_then(|netns| context.state.inbound.pod_networks.caller_address(netns)),
            activity,
            authenticated: Arc::default(),
            foreign: None,
        }
    }

    /// Path of its service, as sent to the remote node; empty: the node itself.
    pub(crate) fn source_path(&self) -> &str {
        self.source.as_ref().map_or("", |source| source.path())
    }

    /// Observes an HTTP request of a local program.
    pub(super) fn observe_request(
        &self,
        telemetry: &Arc<Telemetry>,
        to: &ServiceName,
        head: &RequestHead,
        error_format: ErrorFormat,
        started: Instant,
    ) -> RequestObserver {
        let protocol = match (error_format, head.version) {
            (ErrorFormat::Grpc, _) => Protocol::Grpc,
            (ErrorFormat::Http, Version::HTTP_2) => Protocol::Http2,
            (ErrorFormat::Http, _) => Protocol::Http,
        };
        let target = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let record = RequestRecord {
            method: Some(head.method.clone()),
            target: Bytes::copy_from_slice(target.as_bytes()),
            ..self.record(to, protocol)
        };
        RequestObserver::new(telemetry, record, started)
    }

    /// A new record for a request or connection of this client, still without results.
    pub(super) fn record(&self, to: &ServiceName, protocol: Protocol) -> RequestRecord {
        RequestRecord {
            peer: self.peer.map_or(Peer::Unknown, Peer::Local),
            ..RequestRecord::new(Direction::Outbound, protocol, self.source.clone(), to.clone())
        }
    }
}

/// Whether the client runs on this host, so that it may belong to one of the node's services.
fn is_local_program(stream: &TcpStream, peer: Option<SocketAddr>, listener: &ListenerConfig) -> bool {
    match &listener.kind {
        ListenerKind::Captured | ListenerKind::Container(_) => true,
        // An ingress on loopback has a load balancer in front of it.
        ListenerKind::Route(ListenerRoute::Ingress(_)) => false,
        ListenerKind::Route(_) | ListenerKind::Socks5 => match peer {
            Some(peer) if peer.ip().is_loopback() => true,
            Some(peer) => {
                stream.local_addr().is_ok_and(|local| container_bridge::is_on_this_host(local.ip(), peer.ip()))
            }
            None => stream.local_addr().is_ok_and(|local| local.ip().to_canonical().is_loopback()),
        },
    }
}
