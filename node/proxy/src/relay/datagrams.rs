//! Relays UDP flows between a local application and the hop. Datagrams travel as QUIC datagrams, which may be lost like
//! any others. If one is too large for a packet, or the hop uses TCP, it travels on the stream of the flow, with its
//! length before it.

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use starling_connection::drain::DrainHold;
use starling_connection::{DatagramError, DatagramRecv, DatagramSend, RecvHalf, SendHalf, StreamError};
use starling_telemetry::{ByteCounts, DatagramTransport, DroppedDatagram, Telemetry};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::activity::ActivityTracker;

/// Maximum size of a UDP datagram, in bytes.
const MAX_DATAGRAM_BYTES: usize = u16::MAX as usize;

thread_local! {
    /// Receive buffer that all sockets of a shard share, so that an idle flow needs no memory.
    static RECEIVE_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; MAX_DATAGRAM_BYTES].into());
}

/// Receives the next datagram. `receive` reads it into the buffer and returns its length with additional data.
/// Cancel-safe.
pub(crate) async fn receive<R>(
    socket: &UdpSocket,
    receive: impl Fn(&mut [u8]) -> io::Result<(usize, R)> + Send,
) -> io::Result<(Bytes, R)> {
    loop {
        // A socket that always has data would never yield to the other tasks of the shard.
        tokio::task::consume_budget().await;
        // The kernel reports a closed port (ICMP) as an error of the socket, without making it readable.
        if socket.ready(Interest::READABLE | Interest::ERROR).await?.is_error() {
            if let Some(error) = socket.take_error()? {
                return Err(error);
            }
            // The socket has no error after all. Returning `WouldBlock` clears the readiness, so that the loop does not
            // spin.
            let _ = socket.try_io(Interest::ERROR, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }

        let received = RECEIVE_BUFFER.with_borrow_mut(|buffer| {
            receive(buffer).map(|(len, data)| (Bytes::copy_from_slice(&buffer[..len]), data))
        });
        match received {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            received => return received,
        }
    }
}

/// State of the node when a flow begins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FlowSettings<'t> {
    /// Counts sent and dropped datagrams.
    pub telemetry: &'t Telemetry,
    /// Time without a datagram after which the flow ends (`limits.flow_timeout`).
    pub idle_timeout: Duration,
    /// Whether the node drains.
    pub is_draining: bool,
}

/// Datagrams from a local application.
pub(crate) trait Source: Send {
    /// Receives the next datagram; `None` if the application is gone. Cancel-safe.
    fn next(&mut self) -> impl Future<Output = Option<Bytes>> + Send;
}

/// Datagrams to a local application.
pub(crate) trait Sink: Send {
    /// Sends a datagram, or drops it. Breaks if the application is gone.
    fn deliver(&mut self, datagram: Bytes) -> impl Future<Output = ControlFlow<()>> + Send;
}

/// Relays datagrams in both directions, until the idle timeout passes without one, the application is gone, or the
/// remote node ends the flow.
///
/// `drain_hold` delays the end of the node only while datagrams arrive, and not at all once the node drains: each query
/// to a DNS server is a flow, and there is always another one.
pub(crate) async fn relay(
    FlowSettings { telemetry, idle_timeout, is_draining }: FlowSettings<'_>,
    counts: &ByteCounts,
    (mut source, mut sink): (impl Source, impl Sink),
    (send, recv): (SendHalf, RecvHalf),
    drain_hold: &DrainHold,
) -> Result<(), StreamError> {
    let _idle = drain_hold.release();
    let drain_hold = if is_draining { None } else { Some(drain_hold) };
    let idle_timer = IdleTimer::new();
    let activity = ActivityTracker::new(recv.connection().clone());

    let (datagram_send, datagram_recv) = recv.datagrams().unzip();
    let mut outgoing = Outgoing { stream: send, datagrams: datagram_send, telemetry };
    let mut incoming = Incoming { stream: recv, datagrams: datagram_recv, reader: Reader::default() };

    // The directions run independently: if one waited for the other, both ends could wait for each other.
    let sending = async {
        while let Some(datagram) = source.next().await {
            idle_timer.reset();
            counts.sent.fetch_add(datagram.len() as u64, Ordering::Relaxed);
            activity.on_data();
            outgoing.send(&datagram).await?;
        }
        Ok(())
    };

    let receiving = async {
        while let Some(datagram) = incoming.next().await? {
            idle_timer.reset();
            counts.received.fetch_add(datagram.len() as u64, Ordering::Relaxed);
            activity.on_data();
            if sink.deliver(datagram).await.is_break() {
                break;
            }
            incoming.count_dropped(telemetry);
        }
        Ok(())
    };

    let result = tokio::select! {
        result = sending => result,
        result = receiving => result,
        () = activity.track(counts, drain_hold, None) => Ok(()),
        () = idle_timer.wait_until_idle(idle_timeout) => Ok(()),
    };

    incoming.count_dropped(telemetry);
    if result.is_ok() {
        let _ = outgoing.stream.finish();
    }
    result
}

/// Time of the last datagram.
struct IdleTimer(Mutex<Instant>);

impl IdleTimer {
    fn new() -> Self {
        Self(Mutex::new(Instant::now()))
    }

    fn reset(&self) {
        *self.0.lock() = Instant::now();
    }

    async fn wait_until_idle(&self, timeout: Duration) {
        loop {
            let deadline = *self.0.lock() + timeout;
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

struct Outgoing<'t> {
    stream: SendHalf,
    /// `None` if the hop does not support datagrams.
    datagrams: Option<DatagramSend>,
    telemetry: &'t Telemetry,
}

impl Outgoing<'_> {
    async fn send(&mut self, datagram: &[u8]) -> Result<(), StreamError> {
        if let Some(datagrams) = &self.datagrams {
            match datagrams.send(datagram).await {
                Ok(()) => {
                    self.telemetry.on_datagram(DatagramTransport::Datagram);
                    return Ok(());
                }
                Err(DatagramError::TooLarge | DatagramError::ConnectionLost) => {}
            }
        }

        // Fall back to the stream.
        let Ok(len) = u16::try_from(datagram.len()) else { return Ok(()) };
        let mut framed = BytesMut::with_capacity(2 + datagram.len());
        framed.put_u16(len);
        framed.put_slice(datagram);
        self.telemetry.on_datagram(DatagramTransport::Stream);
        // If the connection was lost, this returns the cause.
        self.stream.write_raw(framed.freeze()).await
    }
}

struct Incoming {
    stream: RecvHalf,
    datagrams: Option<DatagramRecv>,
    reader: Reader,
}

impl Incoming {
    /// Receives the next datagram, from either source; `None` at the end of the flow. Cancel-safe.
    async fn next(&mut self) -> Result<Option<Bytes>, StreamError> {
        let Some(datagrams) = &mut self.datagrams else { return self.reader.next(&mut self.stream).await };
        tokio::select! {
            datagram = datagrams.recv() => Ok(Some(datagram)),
            datagram = self.reader.next(&mut self.stream) => datagram,
        }
    }

    /// Counts datagrams that were dropped because they arrived faster than they were read.
    fn count_dropped(&self, telemetry: &Telemetry) {
        let dropped = self.datagrams.as_ref().map_or(0, DatagramRecv::take_dropped);
        telemetry.on_dropped(DroppedDatagram::QueueFull, dropped);
    }
}

/// Reads length-prefixed datagrams from a stream.
#[derive(Debug, Default)]
struct Reader {
    read: BytesMut,
}

impl Reader {
    /// Reads the next datagram; `None` at the end of the stream. Cancel-safe.
    async fn next(&mut self, stream: &mut RecvHalf) -> Result<Option<Bytes>, StreamError> {
        loop {
            if let Some(datagram) = self.take() {
                return Ok(Some(datagram));
            }
            match stream.read_raw(MAX_DATAGRAM_BYTES + 2).await? {
                Some(bytes) => self.read.extend_from_slice(&bytes),
                None => return Ok(None),
            }
        }
    }

    fn take(&mut self) -> Option<Bytes> {
        let len = usize::from(u16::from_be_bytes([*self.read.first()?, *self.read.get(1)?]));
        if self.read.len() < 2 + len {
            return None;
        }
        let mut datagram = self.read.split_to(2 + len);
        Some(datagram.split_off(2).freeze())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn datagrams_are_decoded_from_partial_reads() {
        let bytes = [&[0, 0][..], &[0, 3], b"abc", &[0, 1], b"d"].concat();
        for cut in 0..bytes.len() {
            let mut reader = Reader::default();
            let mut received = Vec::new();
            for part in [&bytes[..cut], &bytes[cut..]] {
                reader.read.extend_from_slice(part);
                while let Some(datagram) = reader.take() {
                    received.push(datagram);
                }
            }
            assert_eq!(received, [&b""[..], b"abc", b"d"], "{cut}");
        }
    }

    #[tokio::test]
    async fn closed_port_ends_the_wait_for_a_datagram() {
        let closed = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect(closed).await.unwrap();
        let wait = async { receive(&socket, |buffer| Ok((socket.try_recv(buffer)?, ()))).await.unwrap_err().kind() };
        let send = async { socket.send(b"x").await.unwrap() };
        // The wait starts first.
        let (error, _) = tokio::join!(wait, send);
        assert_eq!(error, io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn readable_socket_yields_to_other_tasks() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(b"x", socket.local_addr().unwrap()).await.unwrap();
        socket.readable().await.unwrap();
        let has_run = Cell::new(false);
        let flood = async {
            for _ in 0..10_000 {
                if has_run.get() {
                    return true;
                }
                // The datagram is never read, so that the socket stays readable.
                receive(&socket, |_| Ok((1, ()))).await.unwrap();
            }
            false
        };
        let (has_yielded, ()) = tokio::join!(flood, async { has_run.set(true) });
        assert!(has_yielded);
    }
}
