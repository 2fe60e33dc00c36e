//! A peer whose address changes, as behind a NAT that has dropped its mapping.

use std::time::Duration;

use bytes::Bytes;
use starling_connection::{Alpn, Incoming};
use starling_proto::TransportMode;

use crate::fixture::{Mesh, connect, soon};
use crate::relay::Relay;

/// Lets two seconds of virtual time pass: more than a path validation takes, and less than the idle timeout.
async fn run_timers() {
    tokio::time::pause();
    // The paused clock jumps to the next timer even while packets wait, so the steps are small.
    for _ in 0..2_000 {
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    tokio::time::resume();
}

/// quinn returns to the previous path with the loss timer of the abandoned one. With its debug assertions, this aborts
/// the process (`docs/decisions/0003-quic-connections.md`).
#[tokio::test]
async fn connection_survives_a_failed_path_validation() {
    let mesh = Mesh::new();
    let mut listener = mesh.listener("web-1");
    let dialer = mesh.dialer_over("web-2", TransportMode::Quic);
    let relay = Relay::to(listener.local_addr()).await;
    let (client, Incoming::Data(server)) = connect(&dialer, relay.address(), Alpn::Data, &mut listener).await else {
        panic!("no data connection")
    };
    // Nothing may remain in flight on the first path.
    run_timers().await;

    // The request is large, so that the anti-amplification limit does not stop the server's loss timer.
    relay.mute();
    relay.readdress();
    let (mut request, mut response) = client.open().await.unwrap();
    request.write_raw(vec![0; 8_000].into()).await.unwrap();
    request.finish().unwrap();
    let (mut reply, mut received) = soon("the stream", server.accept()).await.unwrap();
    while soon("the request", received.read_raw(usize::MAX)).await.unwrap().is_some() {}

    relay.cut();
    reply.write_raw(Bytes::from_static(b"here")).await.unwrap();
    run_timers().await;

    relay.heal();
    assert_eq!(soon("the response", response.read_raw(4)).await.unwrap().unwrap(), "here");
}
