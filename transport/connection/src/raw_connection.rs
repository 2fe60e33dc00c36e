//! Connections and stream halves over either protocol: QUIC, or TLS over TCP where UDP is blocked.

use std::fmt::Debug;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::{ReadError, StoppedError, VarInt, WriteError};

use crate::TransportProtocol;
use crate::congestion::Congestion;
use crate::error::code;
use crate::tcp::{self, TcpConnection};
use crate::{CloseReason, StreamError};

/// A chunk of at least this size filled its packet, so more of the stream has probably arrived.
const FULL_PACKET: usize = 1000;
/// Maximum number of further chunks to coalesce: about 64 KiB.
const MAX_COALESCED_CHUNKS: usize = 45;
/// Round-trip time of the longest paths, which lead over a geostationary satellite.
const MAX_PATH_RTT: Duration = Duration::from_millis(750);

/// A connection over either protocol.
#[derive(Debug)]
pub(crate) enum RawConnection {
    Quic(quinn::Connection),
    Tcp(TcpConnection),
}

impl RawConnection {
    pub(crate) fn protocol(&self) -> TransportProtocol {
        match self {
            Self::Quic(_) => TransportProtocol::Quic,
            Self::Tcp(_) => TransportProtocol::Tcp,
        }
    }

    pub(crate) fn remote_address(&self) -> SocketAddr {
        match self {
            Self::Quic(quic) => quic.remote_address(),
            Self::Tcp(tcp) => tcp.remote_address(),
        }
    }

    pub(crate) fn rtt(&self) -> Duration {
        match self {
            Self::Quic(quic) => quic.rtt(),
            Self::Tcp(tcp) => tcp.rtt(),
        }
    }

    pub(crate) fn stable_id(&self) -> usize {
        match self {
            Self::Quic(quic) => quic.stable_id(),
            Self::Tcp(tcp) => tcp.stable_id(),
        }
    }

    pub(crate) async fn open_bi(&self) -> Result<(SendStream, RecvStream), CloseReason> {
        Ok(match self {
            Self::Quic(quic) => quic_halves(quic.open_bi().await?),
            Self::Tcp(tcp) => tcp.open_bi().await.map(|(send, recv)| (SendStream::Tcp(send), RecvStream::Tcp(recv)))?,
        })
    }

    pub(crate) async fn accept_bi(&self) -> Result<(SendStream, RecvStream), CloseReason> {
        Ok(match self {
            Self::Quic(quic) => quic_halves(quic.accept_bi().await?),
            Self::Tcp(tcp) => {
                tcp.accept_bi().await.map(|(send, recv)| (SendStream::Tcp(send), RecvStream::Tcp(recv)))?
            }
        })
    }

    pub(crate) async fn open_uni(&self) -> Result<SendStream, CloseReason> {
        Ok(match self {
            Self::Quic(quic) => SendStream::Quic(quic.open_uni().await?, None),
            Self::Tcp(tcp) => SendStream::Tcp(tcp.open_uni().await?),
        })
    }

    pub(crate) async fn accept_uni(&self) -> Result<RecvStream, CloseReason> {
        Ok(match self {
            Self::Quic(quic) => RecvStream::Quic(quic.accept_uni().await?, None),
            Self::Tcp(tcp) => RecvStream::Tcp(tcp.accept_uni().await?),
        })
    }

    pub(crate) fn close(&self, code: u32, reason: &str) {
        match self {
            // quinn would replace the peer's reason, which streams may not have read yet.
            Self::Quic(quic) if quic.close_reason().is_some() => {}
            Self::Quic(quic) => quic.close(VarInt::from_u32(code), reason.as_bytes()),
            Self::Tcp(tcp) => tcp.close(code, reason),
        }
    }

    pub(crate) async fn closed(&self) -> CloseReason {
        match self {
            Self::Quic(quic) => quic.closed().await.into(),
            Self::Tcp(tcp) => tcp.closed().await,
        }
    }

    pub(crate) fn close_reason(&self) -> Option<CloseReason> {
        match self {
            Self::Quic(quic) => quic.close_reason().map(CloseReason::from),
            Self::Tcp(tcp) => tcp.close_reason(),
        }
    }

    /// Bytes received and sent since the connection began: UDP payload, or TLS payload over TCP.
    pub(crate) fn traffic(&self) -> (u64, u64) {
        match self {
            Self::Quic(quic) => {
                let stats = quic.stats();
                (stats.udp_rx.bytes, stats.udp_tx.bytes)
            }
            Self::Tcp(tcp) => tcp.traffic(),
        }
    }

    /// Signs of life of the peer; `None` once the connection is closed. `outstanding`: requests wait for it.
    pub(crate) fn observe(&self, outstanding: bool) -> Option<Observation> {
        match self {
            Self::Quic(quic) => {
                if quic.close_reason().is_some() {
                    return None;
                }
                // A new round-trip time means a new acknowledgement. Packets alone prove nothing: a peer that does not
                // receive ours retransmits the same ones with old acknowledgements.
                let stats = quic.stats();
                let rtt = stats.path.rtt;
                let received = u64::try_from(rtt.as_nanos()).unwrap_or(u64::MAX);
                Some(Observation { received, packets: stats.udp_rx.datagrams, outstanding, rtt })
            }
            Self::Tcp(tcp) => tcp.close_reason().is_none().then(|| Observation {
                received: tcp.peer_activity(),
                packets: 0,
                outstanding,
                rtt: tcp.rtt(),
            }),
        }
    }

    /// Sends something that the peer must acknowledge. Returns false if the connection is closed.
    pub(crate) fn probe(&self) -> bool {
        match self {
            // Peers acknowledge an empty datagram.
            Self::Quic(quic) => {
                !matches!(quic.send_datagram(Bytes::new()), Err(quinn::SendDatagramError::ConnectionLost(_)))
            }
            Self::Tcp(tcp) => tcp.probe(),
        }
    }
}

/// State of a connection at one check of the silence detector.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Observation {
    /// Changes when the peer acknowledges something.
    pub(crate) received: u64,
    /// Packets received since the connection began; may be retransmissions. Zero over TCP, where `received` is
    /// sufficient.
    pub(crate) packets: u64,
    pub(crate) outstanding: bool,
    /// Smoothed round-trip time.
    pub(crate) rtt: Duration,
}

impl Observation {
    /// The round-trip time from which to derive timeouts. A pause of either host raises the estimate by seconds, and an idle
    /// connection takes minutes to correct it.
    pub(crate) fn path_rtt(&self) -> Duration {
        self.rtt.min(MAX_PATH_RTT)
    }
}

fn quic_halves((send, recv): (quinn::SendStream, quinn::RecvStream)) -> (SendStream, RecvStream) {
    (SendStream::Quic(send, None), RecvStream::Quic(recv, None))
}

/// Sends on other streams, in place of a [`SendStream`].
pub(crate) trait SendWrapper: Debug + Send + Sync {
    /// The stream that takes the next bytes.
    fn current(&self) -> &SendStream;
    fn poll_write(&mut self, cx: &mut Context<'_>, chunks: &mut [Bytes]) -> Poll<Result<usize, StreamError>>;
    /// Reports the result of [`SendStream::wait_for_room`].
    fn on_time_lost(&mut self, lost: Duration);
    fn finish(&mut self) -> Result<(), StreamError>;
    fn reset(&mut self, number: u32);
}

/// Receives from other streams, in place of a [`RecvStream`].
pub(crate) trait RecvWrapper: Debug + Send + Sync {
    /// The stream on which it began.
    fn first(&self) -> &RecvStream;
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>>;
    fn stop(&mut self, number: u32);
}

#[derive(Debug)]
pub(crate) enum SendStream {
    /// The second field is the connection's congestion state, to which each write is reported.
    Quic(quinn::SendStream, Option<Arc<Congestion>>),
    Tcp(tcp::SendStream),
    Wrapped(Box<dyn SendWrapper>),
}

impl SendStream {
    /// Writes as much as possible and returns the number of chunks written completely. The next chunk may be written in
    /// part.
    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
        is_tunnel: bool,
    ) -> Poll<Result<usize, StreamError>> {
        match self {
            Self::Quic(stream, congestion) => {
                // Dropping the future is safe: quinn keeps the waker with the stream.
                let written = ready!(pin!(stream.write_chunks(chunks)).poll(cx)).map_err(write_error)?;
                if let Some(congestion) = congestion {
                    congestion.on_stream_written(stream.id().into(), written.bytes as u64, is_tunnel);
                }
                Poll::Ready(Ok(written.chunks))
            }
            Self::Tcp(stream) => stream.poll_write(cx, chunks),
            Self::Wrapped(stream) => stream.poll_write(cx, chunks),
        }
    }

    /// Waits until the network has taken most of the written data; see [`Congestion::wait_for_room`]. Returns at once over
    /// TCP, where the queue of the connection is short.
    pub(crate) async fn wait_for_room(&mut self) -> Duration {
        match self {
            Self::Wrapped(stream) => {
                let lost = stream.current().wait_for_congestion().await;
                stream.on_time_lost(lost);
                lost
            }
            stream => stream.wait_for_congestion().await,
        }
    }

    async fn wait_for_congestion(&self) -> Duration {
        match self {
            Self::Quic(stream, Some(congestion)) => congestion.wait_for_room(stream.id().into()).await,
            _ => Duration::ZERO,
        }
    }

    pub(crate) fn write_limit(&self) -> usize {
        match self {
            Self::Quic(_, Some(congestion)) => congestion.write_limit(),
            Self::Wrapped(stream) => stream.current().write_limit(),
            _ => usize::MAX,
        }
    }

    pub(crate) fn finish(&mut self) -> Result<(), StreamError> {
        match self {
            Self::Quic(stream, _) => stream.finish().map_err(|_| StreamError::Closed),
            Self::Tcp(stream) => stream.finish(),
            Self::Wrapped(stream) => stream.finish(),
        }
    }

    pub(crate) fn reset(&mut self, number: u32) {
        match self {
            Self::Quic(stream, _) => {
                let _ = stream.reset(VarInt::from_u32(number));
            }
            Self::Tcp(stream) => stream.reset(number),
            Self::Wrapped(stream) => stream.reset(number),
        }
    }

    pub(crate) fn stopped(&self) -> impl Future<Output = Result<(), StreamError>> + Send + use<> {
        // `Result` only selects the protocol here: `Ok` is QUIC, and `Err` is TCP.
        let stopped = match self {
            Self::Quic(stream, _) => Ok(stream.stopped()),
            Self::Tcp(stream) => Err(stream.stopped()),
            Self::Wrapped(stream) => return stream.current().stopped(),
        };
        async {
            match stopped {
                Ok(quic) => match quic.await {
                    Ok(None) => Ok(()),
                    Ok(Some(number)) => Err(StreamError::Reset(code(number.into_inner()))),
                    Err(StoppedError::ConnectionLost(error)) => Err(StreamError::ConnectionLost(error.into())),
                    Err(StoppedError::ZeroRttRejected) => Err(StreamError::Closed),
                },
                Err(tcp) => tcp.await,
            }
        }
    }
}

#[derive(Debug)]
pub(crate) enum RecvStream {
    /// The second field keeps an error that quinn reports only once.
    Quic(quinn::RecvStream, Option<Box<StreamError>>),
    Tcp(tcp::RecvStream),
    Wrapped(Box<dyn RecvWrapper>),
}

impl RecvStream {
    /// The position of the stream among those of its kind, on the connection where it began.
    pub(crate) fn index(&self) -> u64 {
        match self {
            Self::Quic(stream, _) => stream.id().index(),
            Self::Tcp(stream) => stream.index(),
            Self::Wrapped(stream) => stream.first().index(),
        }
    }

    /// The next bytes; `None` at the end.
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        match self {
            Self::Quic(stream, pending_error) => {
                if let Some(error) = pending_error.take() {
                    return Poll::Ready(Err(*error));
                }

                // Dropping the future is safe: quinn keeps the waker with the stream.
                let chunk = ready!(pin!(stream.read_chunk(usize::MAX, true)).poll(cx)).map_err(read_error)?;
                Poll::Ready(match chunk.map(|chunk| chunk.bytes) {
                    Some(first) if first.len() >= FULL_PACKET => Ok(Some(coalesce(stream, first, cx, pending_error))),
                    chunk => Ok(chunk),
                })
            }
            Self::Tcp(stream) => stream.poll_read(cx),
            Self::Wrapped(stream) => stream.poll_read(cx),
        }
    }

    pub(crate) fn stop(&mut self, number: u32) {
        match self {
            Self::Quic(stream, _) => {
                let _ = stream.stop(VarInt::from_u32(number));
            }
            Self::Tcp(stream) => stream.stop(number),
            Self::Wrapped(stream) => stream.stop(number),
        }
    }
}

/// Coalesces all data that has arrived, since each chunk costs the reader a write to a socket. The next read reports an
/// end of the stream again, but not an error, which is kept.
fn coalesce(
    stream: &mut quinn::RecvStream,
    first: Bytes,
    cx: &mut Context<'_>,
    pending_error: &mut Option<Box<StreamError>>,
) -> Bytes {
    let mut rest = [const { Bytes::new() }; MAX_COALESCED_CHUNKS];
    let count = match pin!(stream.read_chunks(&mut rest)).poll(cx) {
        Poll::Ready(Ok(Some(count))) if count > 0 => count,
        Poll::Ready(Err(error)) => {
            *pending_error = Some(Box::new(read_error(error)));
            return first;
        }
        _ => return first,
    };

    let rest = &rest[..count];
    let mut gathered = BytesMut::with_capacity(first.len() + rest.iter().map(Bytes::len).sum::<usize>());
    gathered.extend_from_slice(&first);
    for piece in rest {
        gathered.extend_from_slice(piece);
    }
    gathered.freeze()
}

fn write_error(error: WriteError) -> StreamError {
    match error {
        WriteError::Stopped(number) => StreamError::Reset(code(number.into_inner())),
        WriteError::ConnectionLost(error) => StreamError::ConnectionLost(error.into()),
        WriteError::ClosedStream | WriteError::ZeroRttRejected => StreamError::Closed,
    }
}

fn read_error(error: ReadError) -> StreamError {
    match error {
        ReadError::Reset(number) => StreamError::Reset(code(number.into_inner())),
        ReadError::ConnectionLost(error) => StreamError::ConnectionLost(error.into()),
        ReadError::ClosedStream | ReadError::IllegalOrderedRead | ReadError::ZeroRttRejected => StreamError::Closed,
    }
}
