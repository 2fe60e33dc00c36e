use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use starling_connection::{Alpn, CloseReason, Frame, Incoming, Limits, MalformedStream, StreamError};
use starling_proto::error_code::Processed;
use starling_proto::frame::{MAX_HEAD, MAX_TRAILERS};
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, TransportMode};

use crate::both_protocols::over_each_carrier;
use crate::fixture::{CONNECT, Mesh, Pair, connect, listener, soon, start_node, until};
use crate::tcp_relay::TcpRelay;

over_each_carrier!(
    request_and_response_arrive_complete,
    long_body_is_split_into_frames,
    every_error_code_crosses_in_both_directions,
    dropped_half_reports_cancelled,
    reader_dropped_early_stops_the_writer,
    half_closed_stream_carries_the_other_direction,
    slow_reader_slows_the_writer_with_little_memory,
    response_that_nobody_reads_takes_little_memory,
    stalled_readers_do_not_block_other_streams,
    invalid_stream_data_is_named,
    trailers_over_the_limit_are_not_sent,
    closed_connection_ends_its_streams_with_the_reason,
    stream_refused_by_a_draining_peer_marks_the_connection,
    streams_over_the_limit_wait,
);

fn head() -> v1::StreamHeader {
    let header = v1::Header { name: Bytes::from_static(b"accept"), value: Bytes::from_static(b"*/*") };
    v1::StreamHeader {
        destination: "ns/default/svc/web".to_owned(),
        method: Bytes::from_static(b"POST"),
        target: Bytes::from_static(b"/orders?id=7"),
        headers: vec![header; 20],
        ..Default::default()
    }
}

async fn request_and_response_arrive_complete(over: TransportMode) {
    let pair = Pair::new(over).await;
    let (mut send, mut recv) = pair.near.open().await.unwrap();
    send.send_head_and(&head(), Bytes::from_static(b"one"), false).await.unwrap();
    send.send_data(Bytes::from_static(b"two")).await.unwrap();
    send.finish().unwrap();

    let (mut answer, mut request) = soon("the request", pair.far.accept()).await.unwrap();
    assert_eq!(request.recv_head::<v1::StreamHeader>(MAX_HEAD).await.unwrap(), head());
    let mut body = Vec::new();
    loop {
        match request.recv_frame().await.unwrap() {
            Frame::Data(bytes) => body.extend_from_slice(&bytes),
            Frame::End => break,
            Frame::Trailers(_) => panic!("none were sent"),
        }
    }
    assert_eq!(body, b"onetwo");
    assert_eq!(request.recv_frame().await.unwrap(), Frame::End, "the end stays the end");

    let status = v1::ResponseHead { status: 201, ..Default::default() };
    let trailers = v1::Trailers { headers: Vec::new(), load: Some(v1::Load { in_flight: 3, ..Default::default() }) };
    answer.send_head(&status).await.unwrap();
    answer.send_trailers(&trailers).await.unwrap();
    assert_eq!(recv.recv_head::<v1::ResponseHead>(MAX_HEAD).await.unwrap(), status);
    assert_eq!(recv.recv_frame().await.unwrap(), Frame::Trailers(trailers));
    assert_eq!(recv.recv_frame().await.unwrap(), Frame::End);
    soon("the answer is acknowledged", answer.stopped()).await.unwrap();
}

async fn long_body_is_split_into_frames(over: TransportMode) {
    let pair = Pair::new(over).await;
    let body = Bytes::from(vec![5; (1 << 24) + 1000]);
    let (mut send, _recv) = pair.near.open().await.unwrap();
    let writer = {
        let body = body.clone();
        tokio::spawn(async move { send.send_head_and(&head(), body, true).await })
    };
    let (_answer, mut request) = soon("the request", pair.far.accept()).await.unwrap();
    request.recv_head::<v1::StreamHeader>(MAX_HEAD).await.unwrap();
    let mut left = body.len();
    while let Frame::Data(bytes) = soon("the body", request.recv_frame()).await.unwrap() {
        assert!(bytes.iter().all(|byte| *byte == 5));
        left -= bytes.len();
    }
    assert_eq!(left, 0);
    writer.await.unwrap().unwrap();
}

async fn every_error_code_crosses_in_both_directions(over: TransportMode) {
    let pair = Pair::new(over).await;
    for code in ErrorCode::ALL {
        let ((send, mut recv), (mut far_send, mut far_recv)) = pair.stream().await;
        far_send.reset(*code);
        far_recv.stop(*code);
        let error = soon("a reset", recv.read_raw(10)).await.unwrap_err();
        assert_eq!(error, StreamError::Reset(*code));
        assert_eq!((error.code(), error.processed()), (*code, code.processed()));
        assert_eq!(soon("a stop", send.stopped()).await.unwrap_err(), StreamError::Reset(*code));
    }
}

async fn dropped_half_reports_cancelled(over: TransportMode) {
    let pair = Pair::new(over).await;
    let ((send, recv), (far_send, mut far_recv)) = pair.stream().await;
    drop((send, recv));
    assert_eq!(far_recv.read_raw(10).await.unwrap_err(), StreamError::Reset(ErrorCode::Cancelled));
    assert_eq!(soon("a stop", far_send.stopped()).await.unwrap_err(), StreamError::Reset(ErrorCode::Cancelled));
}

/// Bytes of a request that a node accepts before it reads any.
fn first_window(over: TransportMode) -> usize {
    let Limits { first_window, stream_window, .. } = Limits::default();
    if over == TransportMode::Tcp { first_window as usize } else { stream_window as usize }
}

async fn reader_dropped_early_stops_the_writer(over: TransportMode) {
    const PIECE: usize = 64 << 10;
    let pair = Pair::new(over).await;
    let ((mut send, _recv), (_far_send, mut far_recv)) = pair.stream().await;
    let written = Arc::new(AtomicUsize::new(0));
    let writer = tokio::spawn({
        let written = written.clone();
        async move {
            loop {
                match send.write_raw(Bytes::from(vec![9; PIECE])).await {
                    Ok(()) => written.fetch_add(PIECE, Ordering::Relaxed),
                    Err(error) => break error,
                };
            }
        }
    });
    until("the writer fills the window", || written.load(Ordering::Relaxed) + 2 * PIECE > first_window(over)).await;
    // The rest of its chunk is still to be read, and many more wait.
    assert_eq!(soon("a byte", far_recv.read_raw(1)).await.unwrap().unwrap(), [9][..]);
    drop(far_recv);
    assert_eq!(soon("the writer's end", writer).await.unwrap(), StreamError::Reset(ErrorCode::Cancelled));
}

#[tokio::test]
async fn connection_with_many_resets_is_replaced() {
    let pair = Pair::new(TransportMode::Quic).await;
    let mut resets = 0;
    while !pair.near.is_draining() {
        assert!(resets < 5_000, "it is kept for ever");
        let (near, mut far) = pair.stream().await;
        far.0.reset(ErrorCode::UpstreamReset);
        let (_send, mut recv) = near;
        let reset = soon("the reset", recv.read_raw(1)).await.unwrap_err();
        assert_eq!(reset, StreamError::Reset(ErrorCode::UpstreamReset));
        resets += 1;
    }
    assert!(resets > 1_000, "after {resets}");
}

async fn half_closed_stream_carries_the_other_direction(over: TransportMode) {
    let pair = Pair::new(over).await;
    let ((mut send, mut recv), (mut far_send, mut far_recv)) = pair.stream().await;
    send.finish().unwrap();
    assert_eq!(far_recv.read_raw(10).await.unwrap(), None);
    for piece in ["still", "here"] {
        far_send.write_raw(Bytes::from_static(piece.as_bytes())).await.unwrap();
        let got = soon("a piece", recv.read_raw(100)).await.unwrap().unwrap();
        assert_eq!(got, piece);
    }
    far_send.finish().unwrap();
    assert_eq!(recv.read_raw(10).await.unwrap(), None);
    assert_eq!(send.write_raw(Bytes::from_static(b"x")).await.unwrap_err(), StreamError::Closed);
}

async fn slow_reader_slows_the_writer_with_little_memory(over: TransportMode) {
    const TOTAL: usize = 64 << 20;
    const PIECE: usize = 64 << 10;
    let window = usize::try_from(Limits::default().stream_window).unwrap();
    let pair = Pair::new(over).await;
    let ((mut send, _recv), (_far_send, mut far_recv)) = pair.stream().await;
    let written = Arc::new(AtomicUsize::new(0));
    let writer = tokio::spawn({
        let written = written.clone();
        async move {
            let piece = Bytes::from(vec![9; PIECE]);
            while written.load(Ordering::Relaxed) < TOTAL {
                send.write_raw(piece.clone()).await.unwrap();
                written.fetch_add(PIECE, Ordering::Relaxed);
            }
            send.finish().unwrap();
        }
    });
    // With nobody reading, it comes to a stop at the window.
    until("the writer fills the window", || written.load(Ordering::Relaxed) + 2 * PIECE > first_window(over)).await;
    // Over TCP the window may grow if the handshake took long enough for a long path.
    let most = if over == TransportMode::Tcp { 8 * window } else { window };
    let mut read = 0;
    while let Some(bytes) = soon("the body", far_recv.read_raw(PIECE)).await.unwrap() {
        read += bytes.len();
        // Credit comes back in steps; what is held is the window, and the piece that waits.
        let held = written.load(Ordering::Relaxed).saturating_sub(read);
        assert!(held <= most + PIECE, "{held} bytes between writer and reader");
        if read % (4 << 20) < bytes.len() {
            // Let the writer run as far as it can.
            let before = written.load(Ordering::Relaxed);
            until("the writer goes on or is done", || {
                written.load(Ordering::Relaxed) > before || before + window > read
            })
            .await;
        }
    }
    assert_eq!(read, TOTAL);
    writer.await.unwrap();
}

async fn response_that_nobody_reads_takes_little_memory(over: TransportMode) {
    const PIECE: usize = 16 << 10;
    const TOTAL: usize = 4 << 20;
    let pair = Pair::new(over).await;
    // A lone stream gets its whole window on a long path, and a busy machine makes loopback one.
    let _other_stream = pair.stream().await;
    let ((_send, mut recv), (mut far_send, _far_recv)) = pair.stream().await;
    let written = Arc::new(AtomicUsize::new(0));
    let writer = tokio::spawn({
        let written = written.clone();
        async move {
            while written.load(Ordering::Relaxed) < TOTAL {
                far_send.write_raw(Bytes::from(vec![9; PIECE])).await.unwrap();
                written.fetch_add(PIECE, Ordering::Relaxed);
            }
            far_send.finish().unwrap();
        }
    });
    until("the writer fills the first window", || written.load(Ordering::Relaxed) >= 3 * PIECE).await;
    // Credit would arrive before what is sent later.
    for _ in 0..3 {
        let ((mut send, mut answer), (mut far_send, mut request)) = pair.stream().await;
        send.write_raw(Bytes::from_static(b"ping")).await.unwrap();
        soon("the request", request.read_raw(10)).await.unwrap();
        far_send.write_raw(Bytes::from_static(b"pong")).await.unwrap();
        soon("the answer", answer.read_raw(10)).await.unwrap();
    }
    let held = written.load(Ordering::Relaxed);
    assert!(held <= 96 << 10, "{held} bytes without a reader");
    let mut read = 0;
    while let Some(bytes) = soon("the response", recv.read_raw(PIECE)).await.unwrap() {
        read += bytes.len();
    }
    assert_eq!(read, TOTAL);
    writer.await.unwrap();
}

async fn stalled_readers_do_not_block_other_streams(over: TransportMode) {
    let pair = Pair::new(over).await;
    let mut stalled = Vec::new();
    for _ in 0..100 {
        let ((mut send, recv), far) = pair.stream().await;
        let writer = tokio::spawn(async move { send.write_raw(Bytes::from(vec![0; 4 << 20])).await });
        stalled.push((recv, far, writer));
    }
    let ((mut send, _recv), (_far_send, mut far_recv)) = pair.stream().await;
    send.write_raw(Bytes::from_static(b"through")).await.unwrap();
    assert_eq!(soon("the other stream", far_recv.read_raw(10)).await.unwrap().unwrap(), "through");
    for (_, _, writer) in &stalled {
        writer.abort();
    }
}

async fn invalid_stream_data_is_named(over: TransportMode) {
    let pair = Pair::new(over).await;
    let ((mut send, _recv), (_far_send, mut far_recv)) = pair.stream().await;
    send.write_raw(Bytes::from_static(&[0xff, 0xff, 0xff, 0xff])).await.unwrap();
    let error = soon("the head", far_recv.recv_head::<v1::StreamHeader>(MAX_HEAD)).await.unwrap_err();
    assert!(
        matches!(error, StreamError::MalformedStream(MalformedStream::TooLarge { limit: MAX_HEAD, .. })),
        "{error}"
    );
    assert_eq!(error.code(), ErrorCode::HopProtocol);

    let ((mut send, _recv), (_far_send, mut far_recv)) = pair.stream().await;
    send.write_raw(Bytes::from_static(&[0, 0, 0, 9, 1])).await.unwrap();
    send.finish().unwrap();
    let error = soon("the head", far_recv.recv_head::<v1::StreamHeader>(MAX_HEAD)).await.unwrap_err();
    assert_eq!(error, StreamError::MalformedStream(MalformedStream::Truncated("a head")));
}

async fn trailers_over_the_limit_are_not_sent(over: TransportMode) {
    let pair = Pair::new(over).await;
    let ((mut send, _recv), _far) = pair.stream().await;
    let header = v1::Header { name: Bytes::new(), value: Bytes::from(vec![0; MAX_TRAILERS]) };
    let error = send.send_trailers(&v1::Trailers { headers: vec![header], load: None }).await.unwrap_err();
    assert!(matches!(error, StreamError::MalformedStream(MalformedStream::TooLarge { .. })), "{error}");
}

async fn closed_connection_ends_its_streams_with_the_reason(over: TransportMode) {
    let pair = Pair::new(over).await;
    let ((_send, mut recv), _far) = pair.stream().await;
    pair.far.close(ErrorCode::Draining, "stopping");
    let lost = CloseReason::PeerClosed { code: Some(ErrorCode::Draining), reason: "stopping".to_owned() };
    let error = soon("the loss", recv.read_raw(10)).await.unwrap_err();
    assert_eq!(error, StreamError::ConnectionLost(lost.clone()));
    assert_eq!(error.processed(), Processed::Maybe);
    assert_eq!(pair.near.closed().await, lost);
    pair.near.close(ErrorCode::Cancelled, "too late");
    assert_eq!(pair.near.open().await.unwrap_err(), lost);
    assert!(pair.far.accept().await.is_none());
}

async fn stream_refused_by_a_draining_peer_marks_the_connection(over: TransportMode) {
    let pair = Pair::new(over).await;
    let ((mut send, _recv), (_far_send, mut far_recv)) = pair.stream().await;
    assert!(!pair.near.is_draining());
    let ((_late, mut late_recv), (mut refusing, _)) = pair.stream().await;
    refusing.reset(ErrorCode::Draining);
    let error = soon("the refusal", late_recv.read_raw(10)).await.unwrap_err();
    assert_eq!(error, StreamError::Reset(ErrorCode::Draining));
    assert_eq!(error.processed(), Processed::No);
    assert!(pair.near.is_draining(), "nobody should be given this connection again");
    send.write_raw(Bytes::from_static(b"old")).await.unwrap();
    assert_eq!(soon("the old stream", far_recv.read_raw(10)).await.unwrap().unwrap(), "old");
}

async fn streams_over_the_limit_wait(over: TransportMode) {
    let mesh = Mesh::new();
    let address = start_node(&mesh.tls("web-1"), &Limits { streams: 4, ..Limits::default() });
    let dialer = mesh.dialer_over("web-2", over);
    let connection = dialer.connect(address, None, Alpn::Data, CONNECT).await.unwrap();
    let mut open = Vec::new();
    for _ in 0..4 {
        open.push(connection.open().await.unwrap());
    }
    let fifth = tokio::spawn({
        let connection = connection.clone();
        async move { connection.open().await.map(|_| ()) }
    });
    tokio::task::yield_now().await;
    assert!(!fifth.is_finished());
    for (mut send, mut recv) in open {
        send.write_raw(Bytes::from_static(b"?")).await.unwrap();
        send.finish().unwrap();
        assert_eq!(soon("an answer", recv.read_raw(100)).await.unwrap().unwrap(), "here");
        assert_eq!(recv.read_raw(100).await.unwrap(), None);
    }
    soon("the fifth stream", fifth).await.unwrap().unwrap();
}

/// More data than the sockets can buffer is in transit, and no packet from the peer wakes the sender.
#[tokio::test]
async fn writer_continues_after_a_stalled_path_recovers() {
    const LEN: usize = 24 << 20;
    let mesh = Mesh::new();
    let limits = Limits { stream_window: 256 << 20, connection_window: 1 << 30, ..Limits::default() };
    let mut listener = listener(&mesh.tls("web-1"), &limits);
    let relay = TcpRelay::to(listener.local_addr()).await;
    let dialer = mesh.dialer_over("web-2", TransportMode::Tcp);
    let (near, far) = connect(&dialer, relay.address(), Alpn::Data, &mut listener).await;
    let Incoming::Data(far) = far else { panic!("no data connection") };
    let (mut send, _recv) = near.open().await.unwrap();
    relay.cut();
    let writing = async {
        send.write_raw(vec![7; LEN].into()).await.unwrap();
        send.finish().unwrap();
    };
    let reading = async {
        let mut sent = 0;
        let mut looks = 0;
        until("it can write no more", || {
            let before = std::mem::replace(&mut sent, near.traffic().1);
            looks = if sent > 1 << 16 && sent == before { looks + 1 } else { 0 };
            looks == 20
        })
        .await;
        relay.heal();
        let (_, mut recv) = far.accept().await.unwrap();
        let mut read = 0;
        while let Some(bytes) = recv.read_raw(usize::MAX).await.unwrap() {
            read += bytes.len();
        }
        read
    };
    assert_eq!(soon("all of it", async { tokio::join!(writing, reading).1 }).await, LEN);
}
