//! Datagrams of a stream.

use bytes::Bytes;
use starling_connection::DatagramError;
use starling_proto::TransportMode;

use crate::fixture::{Pair, soon};

#[tokio::test]
async fn each_stream_has_its_own_datagrams() {
    let pair = Pair::new(TransportMode::Quic).await;
    let mut streams = Vec::new();
    // More than have an index of one byte.
    for _ in 0..70 {
        let (near, far) = pair.stream().await;
        let ends = (near.1.datagrams().unwrap(), far.1.datagrams().unwrap());
        streams.push((near, far, ends));
    }
    for (n, (.., ends)) in streams.iter_mut().enumerate().rev() {
        let ((near_send, near_recv), (far_send, far_recv)) = ends;
        for size in [0, 1, 1_000] {
            let datagram = vec![u8::try_from(n).unwrap(); size];
            near_send.send(&datagram).await.unwrap();
            assert_eq!(soon("a datagram", far_recv.recv()).await, datagram);
            far_send.send(&datagram).await.unwrap();
            assert_eq!(soon("another", near_recv.recv()).await, datagram);
        }
    }
}

#[tokio::test]
async fn datagram_too_large_for_a_packet_is_an_error() {
    let pair = Pair::new(TransportMode::Quic).await;
    let (near, _far) = pair.stream().await;
    let (send, _recv) = near.1.datagrams().unwrap();
    assert_eq!(send.send(&vec![0; 60_000]).await, Err(DatagramError::TooLarge));
}

#[tokio::test]
async fn tcp_has_no_datagrams() {
    let pair = Pair::new(TransportMode::Tcp).await;
    let (near, far) = pair.stream().await;
    assert!(near.1.datagrams().is_none() && far.1.datagrams().is_none());
}

#[tokio::test]
async fn unread_datagrams_are_dropped_and_counted() {
    const SENT: usize = 400;
    let pair = Pair::new(TransportMode::Quic).await;
    let (near, far) = pair.stream().await;
    let (other_near, other_far) = pair.stream().await;
    let (send, _near_recv) = near.1.datagrams().unwrap();
    let (_far_send, mut unread) = far.1.datagrams().unwrap();
    let (other_send, _other_recv) = other_near.1.datagrams().unwrap();
    let (_other, mut other_recv) = other_far.1.datagrams().unwrap();
    for n in 0..SENT {
        send.send(&n.to_be_bytes()).await.unwrap();
        // Behind it, so that it has come when this has.
        other_send.send(b"next").await.unwrap();
        assert_eq!(soon("the other's", other_recv.recv()).await, "next");
    }
    let missed = usize::try_from(unread.take_dropped()).unwrap();
    assert!((1..SENT).contains(&missed), "{missed}");
    for n in 0..SENT - missed {
        assert_eq!(soon("the first ones", unread.recv()).await, n.to_be_bytes()[..]);
    }
    assert_eq!(unread.take_dropped(), 0);
}

#[tokio::test]
async fn connection_closes_after_its_datagrams_are_dropped() {
    let pair = Pair::new(TransportMode::Quic).await;
    let (near, far) = pair.stream().await;
    let (send, recv) = near.1.datagrams().unwrap();
    let (far_send, far_recv) = far.1.datagrams().unwrap();
    let connection = pair.near.clone();
    drop((near, far, send, recv));
    // Late ones belong to nobody.
    far_send.send(b"late").await.unwrap();
    let (mut stream, mut answer) = connection.open().await.unwrap();
    stream.write_raw(Bytes::from_static(b"still here")).await.unwrap();
    stream.finish().unwrap();
    let (mut far_stream, far_question) = soon("a stream", pair.far.accept()).await.unwrap();
    far_stream.write_raw(Bytes::from_static(b"yes")).await.unwrap();
    assert_eq!(soon("an answer", answer.read_raw(3)).await.unwrap().unwrap(), "yes");
    drop((stream, answer, connection, far_send, far_recv, far_stream, far_question));
    let Pair { near, far, dialer: _dialer, .. } = pair;
    drop(near);
    soon("the end", far.closed()).await;
}
