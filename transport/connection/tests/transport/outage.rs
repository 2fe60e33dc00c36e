//! Tunnels and requests on a connection whose peer is down for a while.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_connection::{
    CloseReason, Connection, ConnectionPool, Dialer, Incoming, Limits, Listener, PoolTarget, RecvHalf, SendHalf,
};
use starling_proto::TransportMode;

use crate::both_protocols::over_each_carrier;
use crate::fixture::{CONNECT, Mesh, listener, soon, until};
use crate::relay::Relay;
use crate::tcp_relay::TcpRelay;

over_each_carrier!(
    request_is_abandoned_while_a_tunnel_on_its_connection_survives,
    request_outlasts_a_suspension,
    tunnel_ends_after_the_grace_period,
    suspended_connection_closes_with_its_last_tunnel,
    tunnel_ends_when_the_peer_has_restarted,
    tunnel_to_the_new_process_of_a_peer_outlasts_its_stall,
);

const LONG_GRACE: Duration = Duration::from_mins(5);

type Stream = (SendHalf, RecvHalf);

/// A pooled connection over a network that can be cut.
struct Link {
    pool: ConnectionPool,
    near: Connection,
    far: Connection,
    udp: Relay,
    tcp: TcpRelay,
    _listener: Listener,
}

impl Link {
    async fn new(mode: TransportMode, outage_grace: Duration) -> Self {
        let mesh = Mesh::new();
        let mut listener = listener(&mesh.tls("web-1"), &Limits { outage_grace, ..Limits::default() });
        let udp = Relay::to(listener.local_addr()).await;
        let tcp = TcpRelay::to(listener.local_addr()).await;
        let address = if mode == TransportMode::Tcp { tcp.address() } else { udp.address() };

        let limits = Limits { outage_grace, mode, ..Limits::default() };
        let dialer = Dialer::bind(address.ip(), &mesh.tls("web-2"), &limits).unwrap();
        let pool = ConnectionPool::start(Arc::new(dialer), CONNECT);
        let target = PoolTarget { spiffe: Mesh::spiffe("web-1"), address };
        let (near, far) =
            soon("a connection", async { tokio::join!(pool.connection(&target), listener.accept()) }).await;
        let Some(Incoming::Data(far)) = far else { panic!("no data connection") };

        Self { pool, near: near.unwrap(), far, udp, tcp, _listener: listener }
    }

    async fn send(&self) -> Stream {
        let mut stream = self.near.open().await.unwrap();
        stream.0.write_raw(Bytes::from_static(b"?")).await.unwrap();
        stream
    }

    /// Both ends of a tunnel.
    async fn tunnel(&self) -> (Stream, Stream) {
        let mut near = self.send().await;
        near.1.mark_as_tunnel();
        (near, soon("the tunnel", self.far.accept()).await.unwrap())
    }

    fn cut(&self) {
        self.udp.cut();
        self.tcp.cut();
    }

    async fn declare_down(&self) {
        let request = self.near.begin_request();
        soon("silence", request.connection().silent()).await;

        self.pool.set_down_peers(BTreeSet::from([Mesh::spiffe("web-1")]));
        until("the suspension", || self.near.is_suspended()).await;
    }
}

async fn request_is_abandoned_while_a_tunnel_on_its_connection_survives(mode: TransportMode) {
    let link = Link::new(mode, LONG_GRACE).await;
    let (mut near, mut far) = link.tunnel().await;

    link.cut();
    let (mut request, response) = link.send().await;
    request.finish().unwrap();
    link.declare_down().await;
    drop(response);

    link.udp.heal();
    link.tcp.heal();
    far.0.write_raw(Bytes::from_static(b"!")).await.unwrap();
    assert_eq!(soon("data", near.1.read_raw(1)).await.unwrap().unwrap(), "!");
    until("the recovery", || !link.near.is_suspended()).await;

    let late = soon("the late request", link.far.accept()).await.unwrap();
    until("the peer knows that the request has failed", || late.0.is_abandoned()).await;
    assert!(!far.0.is_abandoned());
}

async fn request_outlasts_a_suspension(mode: TransportMode) {
    let link = Link::new(mode, LONG_GRACE).await;
    let (_request, mut response) = link.send().await;
    let mut far = soon("the request", link.far.accept()).await.unwrap();
    let reading = tokio::spawn(async move { response.read_raw(1).await });

    link.cut();
    link.declare_down().await;
    link.udp.heal();
    link.tcp.heal();

    far.0.write_raw(Bytes::from_static(b"!")).await.unwrap();
    assert_eq!(soon("the response", reading).await.unwrap().unwrap().unwrap(), "!");
}

async fn tunnel_ends_after_the_grace_period(mode: TransportMode) {
    let link = Link::new(mode, Duration::from_millis(300)).await;
    let (mut near, _far) = link.tunnel().await;

    link.cut();
    link.declare_down().await;
    assert_eq!(soon("the end", near.1.read_raw(1)).await, Err(CloseReason::LocallyClosed.into()));
}

async fn suspended_connection_closes_with_its_last_tunnel(mode: TransportMode) {
    let link = Link::new(mode, LONG_GRACE).await;
    let (near, _far) = link.tunnel().await;

    link.cut();
    link.declare_down().await;
    assert_eq!(link.near.close_reason(), None);

    drop(near);
    assert_eq!(soon("the end", link.near.closed()).await, CloseReason::LocallyClosed);
}

async fn tunnel_ends_when_the_peer_has_restarted(mode: TransportMode) {
    let link = Link::new(mode, LONG_GRACE).await;
    let (mut near, _far) = link.tunnel().await;
    assert!(link.near.responds_within(CONNECT).await);

    link.cut();
    link.declare_down().await;
    link.pool.on_restarted(&Mesh::spiffe("web-1"));
    assert_eq!(soon("the end", near.1.read_raw(1)).await, Err(CloseReason::LocallyClosed.into()));
}

async fn tunnel_to_the_new_process_of_a_peer_outlasts_its_stall(mode: TransportMode) {
    const STALL: Duration = Duration::from_millis(2_500);
    let link = Link::new(mode, LONG_GRACE).await;
    let (mut near, mut far) = link.tunnel().await;
    assert!(link.near.responds_within(CONNECT).await);

    link.cut();
    link.pool.on_restarted(&Mesh::spiffe("web-1"));
    assert!(!link.near.responds_within(STALL).await);
    link.udp.heal();
    link.tcp.heal();

    far.0.write_raw(Bytes::from_static(b"!")).await.unwrap();
    assert_eq!(soon("data", near.1.read_raw(1)).await.unwrap().unwrap(), "!");
}

#[tokio::test]
async fn last_acknowledgement_of_a_lost_peer_is_no_response() {
    let link = Link::new(TransportMode::Quic, LONG_GRACE).await;
    link.udp.set_round_trip_time(Duration::from_millis(400));
    let (mut near, mut far) = link.tunnel().await;

    // Each response raises the estimate of the round-trip time.
    soon("a high estimate", async {
        while link.near.rtt() < Duration::from_millis(300) {
            near.0.write_raw(Bytes::from_static(b"?")).await.unwrap();
            far.1.read_raw(1).await.unwrap();
            far.0.write_raw(Bytes::from_static(b"!")).await.unwrap();
            near.1.read_raw(1).await.unwrap();
        }
    })
    .await;

    let _request = link.udp.with_response_in_flight(link.send()).await;
    link.cut();
    assert!(!link.near.responds_within(Duration::from_millis(500)).await);
}
