//! A QUIC stream that continues on a TCP connection.

use std::sync::Arc;

use bytes::Bytes;
use starling_connection::{Move, Moves, RecvHalf, SendHalf, StreamError};
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, TransportMode};

use crate::fixture::{Pair, soon, until};

const CHUNK: usize = 256 << 10;

/// A stream whose sender has asked to move, and whose receiver has agreed.
struct Transfer {
    send: SendHalf,
    recv: RecvHalf,
    offer: Option<(Move, SendHalf, RecvHalf)>,
    far_moves: Arc<Moves>,
    _quic: Pair,
    tcp: Pair,
}

impl Transfer {
    async fn new() -> Self {
        let quic = Pair::new(TransportMode::Quic).await;
        let tcp = Pair::new(TransportMode::Tcp).await;
        let (near_moves, mut requests) = Moves::new();
        let (far_moves, _) = Moves::new();

        let (mut send, _) = near_moves.adopt(quic.near.open().await.unwrap());
        send.write_raw("hello".into()).await.unwrap();
        let (_, mut recv) = far_moves.adopt(soon("a stream", quic.far.accept()).await.unwrap());
        assert_eq!(read(&mut recv, 5).await.unwrap(), b"hello");

        let mut transfer = Self { send, recv, offer: None, far_moves, _quic: quic, tcp };
        let request = loop {
            transfer.carry(Bytes::from(vec![0; CHUNK])).await;
            if let Ok(request) = requests.try_recv() {
                break request;
            }
        };

        let ((send, recv), (_, successor)) = transfer.tcp.stream().await;
        assert!(transfer.far_moves.offer(request.stream, successor));
        Self { offer: Some((request, send, recv)), ..transfer }
    }

    fn move_now(&mut self) {
        let (request, send, recv) = self.offer.take().unwrap();
        assert!(request.continue_on(send, recv));
    }

    async fn carry(&mut self, bytes: Bytes) {
        let (sent, received) = tokio::join!(self.send.write_raw(bytes.clone()), read(&mut self.recv, bytes.len()));
        sent.unwrap();
        assert!(received.unwrap() == bytes);
    }
}

/// Reads up to `limit` bytes, or to the end.
async fn read(recv: &mut RecvHalf, limit: usize) -> Result<Vec<u8>, StreamError> {
    let mut received = Vec::new();
    while received.len() < limit
        && let Some(bytes) = soon("more bytes", recv.read_raw(limit - received.len())).await?
    {
        received.extend_from_slice(&bytes);
    }
    Ok(received)
}

#[tokio::test]
async fn unread_bytes_of_both_streams_arrive_in_order_after_the_sender_has_left() {
    let mut transfer = Transfer::new().await;
    transfer.send.write_raw("first, ".into()).await.unwrap();
    transfer.move_now();
    transfer.send.write_raw("second".into()).await.unwrap();
    transfer.send.finish().unwrap();
    drop(transfer.send);

    assert_eq!(read(&mut transfer.recv, usize::MAX).await.unwrap(), b"first, second");
}

#[tokio::test]
async fn moved_stream_uses_the_other_connection_and_frees_it_at_its_end() {
    let mut transfer = Transfer::new().await;
    transfer.move_now();
    transfer.carry(Bytes::from(vec![1; CHUNK])).await;
    assert!(transfer.tcp.far.traffic().0 > CHUNK as u64);
    assert_eq!(transfer.tcp.near.streams(), 1);

    drop(transfer.recv);
    assert_eq!(soon("the stop", transfer.send.stopped()).await, Err(StreamError::Reset(ErrorCode::Cancelled)));
    until("the connection is idle", || transfer.tcp.near.streams() == 0).await;
}

#[tokio::test]
async fn stream_that_has_not_moved_outlives_the_other_connection() {
    let mut transfer = Transfer::new().await;
    transfer.tcp.far.close(ErrorCode::Internal, "");

    transfer.carry("more".into()).await;
    transfer.send.finish().unwrap();
    assert_eq!(read(&mut transfer.recv, usize::MAX).await.unwrap(), b"");
}

#[tokio::test]
async fn stream_fails_if_the_announcement_of_its_move_is_lost() {
    let mut transfer = Transfer::new().await;
    transfer.move_now();
    transfer.tcp.far.close(ErrorCode::Internal, "");
    transfer.send.write_raw("lost".into()).await.unwrap();
    transfer.send.finish().unwrap();

    assert!(read(&mut transfer.recv, usize::MAX).await.is_err());
}

#[tokio::test]
async fn reset_right_after_the_move_arrives_with_its_code() {
    let mut transfer = Transfer::new().await;
    transfer.move_now();
    transfer.send.write_raw("last".into()).await.unwrap();
    transfer.send.reset(ErrorCode::Denied);

    assert_eq!(read(&mut transfer.recv, usize::MAX).await, Err(StreamError::Reset(ErrorCode::Denied)));
}

#[tokio::test]
async fn offset_within_the_received_bytes_is_malformed() {
    let mut transfer = Transfer::new().await;
    let (request, mut send, _recv) = transfer.offer.take().unwrap();
    send.send_head(&v1::TakeOver { after: 1 }).await.unwrap();
    assert!(matches!(read(&mut transfer.recv, 1).await, Err(StreamError::MalformedStream(_))));

    let (_, (_, second)) = transfer.tcp.stream().await;
    assert!(!transfer.far_moves.offer(request.stream, second));
}
