//! TCP as fallback for UDP, invalid TCP clients, and the return to QUIC.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_connection::{
    Alpn, ConnectError, Connection, ConnectionPool, Dialer, Limits, PoolTarget, Tls, TransportProtocol,
};
use starling_identity::Refusal;
use starling_proto::TransportMode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::fixture::{self, CONNECT, Mesh, ask, soon, start_node, until};
use crate::hostile::{self, params, signed};
use crate::relay::Relay;
use crate::tcp_relay::TcpRelay;

/// A node behind a relay that forwards TCP but no UDP.
async fn without_udp(mesh: &Mesh) -> (PoolTarget, TcpRelay, std::net::SocketAddr) {
    let server = mesh.start_node("web-1");
    let relay = TcpRelay::to(server).await;
    (PoolTarget { spiffe: Mesh::spiffe("web-1"), address: relay.address() }, relay, server)
}

fn dialer(tls: &Tls) -> Dialer {
    Dialer::bind("127.0.0.1".parse().unwrap(), tls, &Limits::default()).unwrap()
}

async fn connect(dialer: &Dialer, target: &PoolTarget) -> Result<Connection, ConnectError> {
    dialer.connect(target.address, Some(&target.spiffe), Alpn::Data, CONNECT).await
}

#[tokio::test]
async fn peer_without_udp_is_reached_over_tcp_and_remembered() {
    let mesh = Mesh::new();
    let (target, _relay, _) = without_udp(&mesh).await;
    let tls = mesh.tls("web-2");
    let first = connect(&dialer(&tls), &target).await.unwrap();
    assert_eq!((first.protocol(), first.is_tcp_fallback()), (TransportProtocol::Tcp, true));
    assert_eq!(ask(&first).await.unwrap(), b"here");
    assert_eq!(tls.udp_reachability().tcp_only_peers().get(&target.address), Some(&target.spiffe));
    // Another dialer of the same node need not find out again.
    let began = Instant::now();
    let second = connect(&dialer(&tls), &target).await.unwrap();
    assert_eq!(second.protocol(), TransportProtocol::Tcp);
    println!("known to be reached over TCP: {:?}", began.elapsed());
    assert_eq!(tls.connection_counts().get(TransportProtocol::Tcp), 2);
    drop((first, second));
    until("they are forgotten", || tls.connection_counts().get(TransportProtocol::Tcp) == 0).await;
}

#[tokio::test]
async fn distant_peer_without_udp_is_reached_if_one_round_trip_fits_the_timeout() {
    let mesh = Mesh::new();
    let relay = TcpRelay::with_round_trip_time(mesh.start_node("web-1"), Duration::from_millis(1_500)).await;

    let dialer = mesh.dialer("web-2");
    let connection = dialer.connect(relay.address(), None, Alpn::Data, Duration::from_millis(2_900)).await.unwrap();
    assert!(connection.is_tcp_fallback());
    assert_eq!(ask(&connection).await.unwrap(), b"here");
}

#[tokio::test]
async fn tcp_is_not_used_while_udp_works() {
    let mesh = Mesh::new();
    let target = PoolTarget { spiffe: Mesh::spiffe("web-1"), address: mesh.start_node("web-1") };
    let tls = mesh.tls("web-2");
    let connection = connect(&dialer(&tls), &target).await.unwrap();
    assert_eq!((connection.protocol(), connection.is_tcp_fallback()), (TransportProtocol::Quic, false));
    assert!(tls.udp_reachability().tcp_only_peers().is_empty());
}

#[tokio::test]
async fn peer_that_has_missed_the_first_packets_is_reached_over_quic() {
    let mesh = Mesh::new();
    // The repeated QUIC handshake can time out on a busy machine, so the test dials up to five times.
    for attempt in 0..5 {
        let (target, _relay, server) = without_udp(&mesh).await;
        let Ok(deaf) = tokio::net::UdpSocket::bind(target.address).await else { continue };
        let tls = mesh.tls(&format!("client-{attempt}"));
        let start = async {
            deaf.recv(&mut [0; 2048]).await.unwrap();
            drop(deaf);
            Relay::at(target.address, server).await
        };
        let dialer = dialer(&tls);
        let (connection, _udp) = tokio::join!(connect(&dialer, &target), start);
        if connection.unwrap().protocol() == TransportProtocol::Quic {
            return assert!(tls.udp_reachability().tcp_only_peers().is_empty());
        }
    }
    panic!("each connection is over TCP");
}

#[tokio::test]
async fn peer_refused_over_quic_is_refused_over_tcp() {
    let mesh = Mesh::new();
    let address = mesh.start_node("web-1");
    let tls = mesh.tls("web-2");
    let expected = Mesh::spiffe("web-3");
    let outcome = dialer(&tls).connect(address, Some(&expected), Alpn::Data, CONNECT).await;
    assert_eq!(outcome.unwrap_err(), ConnectError::WrongPeer { expected, found: Mesh::spiffe("web-1") });
    assert!(tls.udp_reachability().tcp_only_peers().is_empty());
}

#[tokio::test]
async fn wrong_peer_that_blocks_udp_is_refused_over_tcp() {
    let mesh = Mesh::new();
    let (mut target, _relay, _) = without_udp(&mesh).await;
    target.spiffe = Mesh::spiffe("web-3");
    let found = Mesh::spiffe("web-1");
    let outcome = mesh.dialer("web-2");
    let outcome = outcome.connect(target.address, Some(&target.spiffe), Alpn::Data, Duration::from_secs(1)).await;
    assert_eq!(outcome.unwrap_err(), ConnectError::WrongPeer { expected: target.spiffe, found });
}

#[tokio::test]
async fn peer_without_udp_is_unreachable_if_tcp_is_disabled() {
    let mesh = Mesh::new();
    let (target, _relay, _) = without_udp(&mesh).await;
    let timeout = Duration::from_millis(500);
    let outcome =
        mesh.dialer_over("web-2", TransportMode::Quic).connect(target.address, None, Alpn::Data, timeout).await;
    assert_eq!(outcome.unwrap_err(), ConnectError::Timeout(timeout));
}

#[tokio::test]
async fn pool_returns_to_quic_and_requests_in_progress_finish() {
    let mesh = Mesh::new();
    let (target, _relay, server) = without_udp(&mesh).await;
    let tls = mesh.tls("web-2");
    let pool = ConnectionPool::start(Arc::new(dialer(&tls)), Duration::from_secs(1));
    pool.set_warm_peers(std::slice::from_ref(&target));
    let over_tcp = soon("a connection", pool.connection(&target)).await.unwrap();
    assert_eq!(over_tcp.protocol(), TransportProtocol::Tcp);
    let (mut send, mut recv) = over_tcp.open().await.unwrap();
    send.write_raw(Bytes::from_static(b"?")).await.unwrap();

    let _udp = Relay::at(target.address, server).await;
    let usable = || pool.try_connection(&target).and_then(Result::ok);
    until("QUIC is used", || usable().is_some_and(|connection| connection.protocol() == TransportProtocol::Quic)).await;
    assert_eq!(ask(&usable().unwrap()).await.unwrap(), b"here");
    assert!(tls.udp_reachability().tcp_only_peers().is_empty());
    send.finish().unwrap();
    assert_eq!(soon("the old answer", recv.read_raw(100)).await.unwrap().unwrap(), "here");
    drop((over_tcp, send, recv));
    until("nothing runs over TCP", || tls.connection_counts().get(TransportProtocol::Tcp) == 0).await;
}

#[tokio::test]
async fn pool_moves_to_tcp_when_udp_is_blocked() {
    let mesh = Mesh::new();
    let server = mesh.start_node("web-1");
    let tcp = TcpRelay::to(server).await;
    let udp = Relay::at(tcp.address(), server).await;
    let target = PoolTarget { spiffe: Mesh::spiffe("web-1"), address: tcp.address() };
    let pool = ConnectionPool::start(Arc::new(mesh.dialer("web-2")), Duration::from_secs(1));
    let over_quic = soon("a connection", pool.connection(&target)).await.unwrap();
    assert_eq!(over_quic.protocol(), TransportProtocol::Quic);

    let (mut send, mut recv) = over_quic.open().await.unwrap();
    let request = over_quic.begin_request();
    send.write_raw(Bytes::from_static(b"?")).await.unwrap();
    udp.deafen();
    let began = Instant::now();
    let usable = || pool.try_connection(&target).and_then(Result::ok);
    until("TCP is used", || usable().is_some_and(|connection| connection.protocol() == TransportProtocol::Tcp)).await;
    println!("UDP cut: TCP is used after {:?}", began.elapsed());
    assert_eq!(ask(&usable().unwrap()).await.unwrap(), b"here");
    let given_up = soon("what waits is given up", recv.read_raw(1)).await.unwrap_err();
    println!("what waited was given up after {:?}: {given_up}", began.elapsed());
    drop(request);
}

#[tokio::test]
async fn non_tls_clients_are_refused_and_counted() {
    let mesh = Mesh::new();
    let tls = mesh.tls("web-1");
    let address = start_node(&tls, &Limits::default());
    let texts: [&[u8]; 4] = [
        b"GET / HTTP/1.1\r\nHost: web\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        &[0; 600],
        &[0x16, 3, 1, 0, 4, 1, 0, 0, 0],
    ];
    for text in texts {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(text).await.unwrap();
        let mut said = Vec::new();
        let _ = soon("it is closed", stream.read_to_end(&mut said)).await;
        assert!(said.len() < 16, "an alert at the most: {said:?}");
    }
    until("each is counted", || tls.refusals().get(Refusal::UnknownPacket) == texts.len() as u64).await;
    drop(TcpStream::connect(address).await.unwrap());
    until("one who goes again is counted", || tls.refusals().get(Refusal::Aborted) == 1).await;
    assert_eq!(tls.refusals().iter().map(|(_, count)| count).sum::<u64>(), 1 + texts.len() as u64);
    let connection =
        mesh.dialer_over("web-2", TransportMode::Tcp).connect(address, None, Alpn::Data, CONNECT).await.unwrap();
    assert_eq!(ask(&connection).await.unwrap(), b"here");
}

#[tokio::test]
async fn silent_clients_make_room_for_peers() {
    let mesh = Mesh::new();
    let tls = mesh.tls("web-1");
    let address = start_node(&tls, &Limits { handshakes: 8, ..Limits::default() });
    let mut silent = Vec::new();
    for _ in 0..6 {
        silent.push(TcpStream::connect(address).await.unwrap());
    }
    until("those beyond are let go of", || tls.refusals().get(Refusal::TooMany) == 2).await;
    let by_quic = mesh.dialer("web-3").connect(address, None, Alpn::Data, CONNECT).await.unwrap();
    assert_eq!(ask(&by_quic).await.unwrap(), b"here");
    // All come from one address, so the silent ones keep their places for a moment.
    let dialer = mesh.dialer_over("web-2", TransportMode::Tcp);
    let by_tcp = soon("a place", async {
        loop {
            match dialer.connect(address, None, Alpn::Data, CONNECT).await {
                Ok(connection) => return connection,
                Err(error) => assert_eq!(error, ConnectError::Busy),
            }
        }
    });
    assert_eq!(ask(&by_tcp.await).await.unwrap(), b"here");
    assert_eq!(tls.refusals().get(Refusal::Timeout), 0, "none of them had to time out first");
}

#[tokio::test]
async fn protocol_violation_only_closes_the_connection() {
    let mesh = Mesh::new();
    let address = mesh.start_node("web-1");
    let good = mesh.dialer_over("web-2", TransportMode::Tcp).connect(address, None, Alpn::Data, CONNECT).await.unwrap();
    let certificate = signed(&mesh.authority(), &params("spiffe://demo.example/node/mallory"));
    let mut stream = hostile::tcp_client(Some(certificate), b"starling/1", address).await.unwrap();
    // Sixteen megabytes of one frame, before any settings.
    stream.write_all(&[2, 0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0]).await.unwrap();
    let mut said = Vec::new();
    let _ = soon("it is closed", stream.read_to_end(&mut said)).await;
    assert!(String::from_utf8_lossy(&said).contains("a frame is too long"), "{said:?}");
    assert_eq!(ask(&good).await.unwrap(), b"here");
}

#[tokio::test]
async fn closing_listener_notifies_tcp_peers() {
    let mesh = Mesh::new();
    let mut listener = mesh.listener("web-1");
    let address = listener.local_addr();
    let dialer = mesh.dialer_over("web-2", TransportMode::Tcp);
    let (near, _far) = fixture::connect(&dialer, address, Alpn::Data, &mut listener).await;
    assert_eq!(listener.open_connections(), 1);
    listener.close(starling_proto::ErrorCode::Draining, "this node stops");
    assert_eq!(soon("the end", near.closed()).await.to_string(), "closed by the peer: this node stops");
    soon("all know", listener.wait_idle()).await;
    assert_eq!(listener.open_connections(), 0);
}

#[tokio::test]
async fn patient_dial_waits_longer_only_for_a_host_that_accepts_connections() {
    let timeout = Duration::from_secs(2);
    let busy_timeout = Duration::from_secs(3);
    let dialer = Mesh::new().dialer("web-2");
    let dial = |address| dialer.connect_patiently(address, None, Alpn::Control, timeout, busy_timeout);

    // Nobody responds over UDP, and the second port refuses TCP.
    let busy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();

    let (busy, closed) = tokio::join!(dial(busy.local_addr().unwrap()), dial(closed.local_addr().unwrap()));
    assert_eq!(busy.unwrap_err(), ConnectError::Timeout(busy_timeout));
    assert_eq!(closed.unwrap_err(), ConnectError::Timeout(timeout));
}
