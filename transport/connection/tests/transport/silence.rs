use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_connection::{Alpn, Connection, Dialer, Incoming};
use starling_proto::TransportMode;

use crate::fixture::{CONNECT, Mesh, ask, connect, soon, until};
use crate::relay::Relay;
use crate::tcp_relay::TcpRelay;

/// A connection through a relay to a responding server.
async fn behind_relay(mesh: &Mesh) -> (Relay, Dialer, Connection) {
    let relay = Relay::to(mesh.start_node("web-1")).await;
    let dialer = mesh.dialer("web-2");
    let connection = dialer.connect(relay.address(), None, Alpn::Data, CONNECT).await.unwrap();
    assert_eq!(ask(&connection).await.unwrap(), b"here");
    (relay, dialer, connection)
}

#[tokio::test]
async fn vanished_peer_is_detected_and_recovers() {
    let (relay, _dialer, connection) = behind_relay(&Mesh::new()).await;
    relay.cut();
    let began = Instant::now();
    let request = connection.begin_request();
    soon("silence", request.connection().silent()).await;
    let noticed = began.elapsed();
    assert!(connection.is_silent());
    // Not before its patience is over. How soon after that is tested with the machine, on virtual time.
    assert!(noticed >= Duration::from_millis(200), "{noticed:?}");
    drop(request);
    relay.heal();
    until("it heals", || !connection.is_silent()).await;
    assert_eq!(ask(&connection).await.unwrap(), b"here");
}

#[tokio::test]
async fn slow_response_is_no_silence() {
    let mesh = Mesh::new();
    let (relay, _dialer, connection) = behind_relay(&mesh).await;
    let _request = connection.begin_request();
    let silent = tokio::time::timeout(Duration::from_millis(900), connection.silent()).await;
    assert!(silent.is_err(), "the peer acknowledges our probes");
    relay.cut();
    soon("silence", connection.silent()).await;
}

#[tokio::test]
async fn idle_connection_is_not_probed() {
    let (relay, _dialer, connection) = behind_relay(&Mesh::new()).await;
    // Let the remaining packets of the first request settle.
    let mut sent = connection.traffic().1;
    loop {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let now = connection.traffic().1;
        if now == sent {
            break;
        }
        sent = now;
    }
    relay.cut();
    let silent = tokio::time::timeout(Duration::from_millis(600), connection.silent()).await;
    assert!(silent.is_err(), "nothing was due");
    assert_eq!(connection.traffic().1, sent, "nothing was sent");
}

#[tokio::test]
async fn peer_that_receives_nothing_is_silent() {
    let mesh = Mesh::new();
    let mut listener = mesh.listener("web-1");
    let dialer = mesh.dialer("web-2");
    let relay = Relay::to(listener.local_addr()).await;
    let (near, far) = connect(&dialer, relay.address(), Alpn::Data, &mut listener).await;
    let Incoming::Data(far) = far else { panic!("no data connection") };
    let request = near.begin_request();
    let (mut send, mut recv) = near.open().await.unwrap();
    send.write_raw(Bytes::from_static(b"?")).await.unwrap();
    let (mut answer, _question) = soon("the request", far.accept()).await.unwrap();
    relay.deafen();
    // It goes through, and is sent again and again: its acknowledgement does not come back.
    answer.write_raw(Bytes::from_static(b"!")).await.unwrap();
    assert_eq!(soon("the answer", recv.read_raw(1)).await.unwrap().unwrap(), "!");
    soon("silence", near.silent()).await;
    let heard = near.traffic().0;
    until("it speaks on", || {
        assert!(near.is_silent());
        near.traffic().0 > heard + 200
    })
    .await;
    drop(request);
    relay.heal();
    until("it heals", || !near.is_silent()).await;
}

#[tokio::test]
async fn vanished_peer_is_detected_over_tcp() {
    let mesh = Mesh::new();
    let relay = TcpRelay::to(mesh.start_node("web-1")).await;
    let dialer = mesh.dialer_over("web-2", TransportMode::Tcp);
    let connection = dialer.connect(relay.address(), None, Alpn::Data, CONNECT).await.unwrap();
    assert_eq!(ask(&connection).await.unwrap(), b"here");
    let slow = connection.begin_request();
    let silent = tokio::time::timeout(Duration::from_millis(900), connection.silent()).await;
    assert!(silent.is_err(), "the peer answers our probes");
    relay.cut();
    soon("silence", connection.silent()).await;
    drop(slow);
    relay.heal();
    until("it heals", || !connection.is_silent()).await;
    assert_eq!(ask(&connection).await.unwrap(), b"here");
}
