//! Connections over TCP, the fallback where UDP is blocked: TLS 1.3 with the streams of [`crate::mux`].

pub(crate) mod tls_stream;

use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{self, Relaxed};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::Sleep;

use self::tls_stream::{HandshakeOutput, MAX_BATCH, TlsStream};
use crate::link_faults::{LinkFaults, TcpLink};
use crate::mux::{Direction, FlowControlLimits, MAX_PAYLOAD, Mux, RECORD, RecordBuffer, StreamId};
use crate::{Alpn, CloseReason, Limits, StreamError};

/// Maximum unsent data in the kernel, in bytes, so that urgent frames are not delayed.
#[cfg(target_os = "linux")]
const MAX_UNSENT: u32 = 128 << 10;
/// Maximum number of bytes of all streams waiting for the socket. A pause of a tunnel must first deliver them. It is two whole
/// writes, because any rest would need a write of its own.
const MAX_QUEUED: usize = 2 * MAX_BATCH * MAX_PAYLOAD;
/// Maximum growth of a stream's window, as a factor.
const MAX_WINDOW_GROWTH: u32 = 8;
/// Maximum growth of all windows together, in bytes, since idle readers keep their data.
const MAX_TOTAL_GROWTH: u64 = 16 << 20;
/// Time for the peer to close its side. Data that it sends after that makes the kernel drop our last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of bytes in each direction before other tasks run, about 0.1 ms.
const MAX_BYTES_PER_POLL: usize = MAX_BATCH * RECORD;
/// Each received record counts as at least this many bytes toward `MAX_BYTES_PER_POLL`, so that tiny records cannot block
/// other tasks.
const MIN_RECORD_COST: usize = 1 << 10;

/// A TLS connection over TCP. Cheap to clone; closed when the last clone and the last half of its streams are dropped.
#[derive(Debug, Clone)]
pub(crate) struct TcpConnection(Arc<Handle>);

impl TcpConnection {
    /// Starts the driver of a connection after its handshake, on the current runtime.
    pub(crate) fn start(
        handshake: HandshakeOutput,
        remote: SocketAddr,
        alpn: Alpn,
        is_dialer: bool,
        limits: &Limits,
        registry: &Registry,
        faults: Arc<LinkFaults>,
    ) -> Self {
        let (both, one) = limits.remote_stream_counts(alpn, !is_dialer);
        let flow_limits = FlowControlLimits {
            first_window: limits.first_window,
            stream_window: limits.stream_window,
            stream_window_max: limits.stream_window.saturating_mul(MAX_WINDOW_GROWTH).min(limits.connection_window),
            growth: MAX_TOTAL_GROWTH,
            window: limits.connection_window.into(),
            both,
            one,
            queue: MAX_QUEUED.min(limits.send_window as usize),
        };

        let shared = Arc::new(SharedStreams {
            mux: Mutex::new(Mux::new(is_dialer, flow_limits)),
            may_open: Notify::new(),
            arrived: Notify::new(),
            lost: Notify::new(),
            remote,
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            drained: AtomicU64::new(0),
        });

        let timeouts = IdleTimeouts { idle: limits.idle_timeout(), keep_alive: is_dialer.then_some(limits.keep_alive) };
        let entry = registry.enter(&shared);
        tokio::spawn(Driver::new(
            TlsStream::new(handshake, alpn, TcpLink::new(faults, remote)),
            Arc::clone(&shared),
            timeouts,
            entry,
        ));
        Self(Arc::new(Handle(shared)))
    }

    fn shared(&self) -> &SharedStreams {
        &self.0.0
    }

    fn with<T>(&self, act: impl FnOnce(&mut Mux) -> T) -> T {
        self.shared().with(act)
    }

    /// Waits for the settings of the peer, which show that it has accepted our certificate.
    pub(crate) async fn ready(&self) -> Result<(), CloseReason> {
        let check = |mux: &mut Mux| match mux.close_reason() {
            Some(lost) => Some(Err(lost.clone())),
            None => mux.is_ready().then_some(Ok(())),
        };
        self.wait(&self.shared().may_open, check).await
    }

    /// Opens a bidirectional stream. Waits at the peer's limit.
    pub(crate) async fn open_bi(&self) -> Result<(SendStream, RecvStream), CloseReason> {
        let id = self.open(Direction::Both).await?;
        Ok((SendStream { connection: self.clone(), id }, RecvStream { connection: self.clone(), id }))
    }

    pub(crate) async fn open_uni(&self) -> Result<SendStream, CloseReason> {
        Ok(SendStream { connection: self.clone(), id: self.open(Direction::One).await? })
    }

    /// The next bidirectional stream that the peer opened.
    pub(crate) async fn accept_bi(&self) -> Result<(SendStream, RecvStream), CloseReason> {
        let id = self.accept(Direction::Both).await?;
        Ok((SendStream { connection: self.clone(), id }, RecvStream { connection: self.clone(), id }))
    }

    /// The next unidirectional stream that the peer opened.
    pub(crate) async fn accept_uni(&self) -> Result<RecvStream, CloseReason> {
        Ok(RecvStream { connection: self.clone(), id: self.accept(Direction::One).await? })
    }

    async fn open(&self, direction: Direction) -> Result<StreamId, CloseReason> {
        self.wait(&self.shared().may_open, |mux| mux.open(direction).transpose()).await
    }

    async fn accept(&self, direction: Direction) -> Result<StreamId, CloseReason> {
        self.wait(&self.shared().arrived, |mux| mux.accept(direction).transpose()).await
    }

    /// Repeats `check` after each notification until it has a result.
    async fn wait<T>(&self, changes: &Notify, mut check: impl FnMut(&mut Mux) -> Option<T>) -> T {
        loop {
            let changed = changes.notified();
            if let Some(found) = self.with(&mut check) {
                return found;
            }
            changed.await;
        }
    }

    pub(crate) fn close(&self, code: u32, reason: &str) {
        self.with(|mux| mux.close(code, reason));
    }

    /// Waits until the connection is closed.
    pub(crate) async fn closed(&self) -> CloseReason {
        self.wait(&self.shared().lost, |mux| mux.close_reason().cloned()).await
    }

    pub(crate) fn close_reason(&self) -> Option<CloseReason> {
        self.with(|mux| mux.close_reason().cloned())
    }

    pub(crate) fn remote_address(&self) -> SocketAddr {
        self.shared().remote
    }

    pub(crate) fn rtt(&self) -> Duration {
        self.with(|mux| mux.rtt())
    }

    pub(crate) fn on_rtt(&self, measured: Duration) {
        self.with(|mux| mux.on_rtt(measured));
    }

    /// Records the duration of the TCP handshake.
    pub(crate) fn on_connected(&self, handshake: Duration) {
        self.with(|mux| mux.on_connected(handshake, Instant::now()));
    }

    pub(crate) fn is_long_path(&self) -> bool {
        self.with(|mux| mux.is_long_path())
    }

    /// Sends a ping. Returns false if the connection is closed.
    pub(crate) fn probe(&self) -> bool {
        self.with(|mux| {
            mux.probe(Instant::now());
            mux.close_reason().is_none()
        })
    }

    /// Payload bytes received and sent.
    pub(crate) fn traffic(&self) -> (u64, u64) {
        let shared = self.shared();
        (shared.received.load(Ordering::Relaxed), shared.sent.load(Ordering::Relaxed))
    }

    /// Changes when the peer sends something, or its host acknowledges data on a slow path.
    pub(crate) fn peer_activity(&self) -> u64 {
        let shared = self.shared();
        shared.received.load(Ordering::Relaxed) + shared.drained.load(Ordering::Relaxed)
    }

    /// Identifies this connection within the process while it lives.
    pub(crate) fn stable_id(&self) -> usize {
        std::ptr::from_ref(self.shared()).addr()
    }
}

/// Closes the connection when dropped.
#[derive(Debug)]
struct Handle(Arc<SharedStreams>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.with(|mux| mux.close(0, ""));
    }
}

#[derive(Debug)]
pub(crate) struct SendStream {
    connection: TcpConnection,
    id: StreamId,
}

impl SendStream {
    /// Writes as much as possible and returns the number of chunks written completely. The next chunk may be written in
    /// part.
    pub(crate) fn poll_write(&self, cx: &mut Context<'_>, chunks: &mut [Bytes]) -> Poll<Result<usize, StreamError>> {
        self.connection.with(|mux| mux.poll_write(cx, self.id, chunks))
    }

    pub(crate) fn finish(&self) -> Result<(), StreamError> {
        self.connection.with(|mux| mux.finish(self.id))
    }

    pub(crate) fn reset(&self, code: u32) {
        self.connection.with(|mux| mux.reset(self.id, code));
    }

    pub(crate) fn stopped(&self) -> impl Future<Output = Result<(), StreamError>> + Send + use<> {
        let connection = self.connection.clone();
        let id = self.id;
        poll_fn(move |cx| connection.with(|mux| mux.poll_stopped(cx, id)))
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        self.connection.with(|mux| mux.let_go(self.id));
    }
}

#[derive(Debug)]
pub(crate) struct RecvStream {
    connection: TcpConnection,
    id: StreamId,
}

impl RecvStream {
    pub(crate) const fn index(&self) -> u64 {
        self.id.index()
    }

    pub(crate) fn poll_read(&self, cx: &Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        self.connection.with(|mux| mux.poll_read(cx, self.id))
    }

    pub(crate) fn stop(&self, code: u32) {
        self.connection.with(|mux| mux.stop(self.id, code));
    }
}

impl Drop for RecvStream {
    fn drop(&mut self) {
        self.connection.with(|mux| mux.let_go(self.id));
    }
}

/// State shared by the handles and the driver.
struct SharedStreams {
    mux: Mutex<Mux>,
    may_open: Notify,
    arrived: Notify,
    lost: Notify,
    remote: SocketAddr,
    /// Payload bytes, without TLS overhead.
    received: AtomicU64,
    sent: AtomicU64,
    /// Times the socket buffer had space again.
    drained: AtomicU64,
}

impl SharedStreams {
    /// Runs `act` on the streams, and wakes tasks that wait for resulting changes.
    fn with<T>(&self, act: impl FnOnce(&mut Mux) -> T) -> T {
        let (outcome, changes) = {
            let mut mux = self.mux.lock();
            (act(&mut mux), mux.take_news())
        };
        if changes.may_open {
            self.may_open.notify_waiters();
        }
        if changes.accept_queue {
            self.arrived.notify_waiters();
        }
        if changes.is_lost {
            self.lost.notify_waiters();
        }
        outcome
    }
}

impl fmt::Debug for SharedStreams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedStreams").field("remote", &self.remote).finish_non_exhaustive()
    }
}

/// Task of one connection: transfers data between the socket and the streams.
struct Driver {
    tls: TlsStream,
    shared: Arc<SharedStreams>,
    timeouts: IdleTimeouts,
    /// Received, but not yet a complete frame.
    input: BytesMut,
    /// Content of the next record.
    output: RecordBuffer,
    timer: Pin<Box<Sleep>>,
    last_received: Instant,
    last_probe: Instant,
    phase: Phase,
    /// Unread data is left in the socket.
    has_more: bool,
    _entry: Entry,
}

impl Driver {
    fn new(tls: TlsStream, shared: Arc<SharedStreams>, timeouts: IdleTimeouts, entry: Entry) -> Self {
        let now = Instant::now();
        let first = timeouts.keep_alive.unwrap_or(timeouts.idle).min(timeouts.idle);
        Self {
            tls,
            shared,
            timeouts,
            input: BytesMut::new(),
            output: RecordBuffer::default(),
            timer: Box::pin(tokio::time::sleep(first)),
            last_received: now,
            last_probe: now,
            phase: Phase::Running,
            has_more: false,
            _entry: entry,
        }
    }

    /// Reads the available data, up to `MAX_BYTES_PER_POLL`. Ready only when the connection has ended.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        let mut taken = 0;
        self.has_more = false;
        loop {
            if taken >= MAX_BYTES_PER_POLL {
                self.has_more = true;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let lost = match ready!(self.tls.poll_record(cx)) {
                // Closed without an alert: the peer's process is gone.
                Ok(None) => CloseReason::PeerRestarted,
                Ok(Some(bytes)) => {
                    self.last_received = Instant::now();
                    taken += bytes.len().max(MIN_RECORD_COST);
                    self.shared.received.fetch_add(bytes.len() as u64, Relaxed);
                    self.handle_input(bytes);
                    continue;
                }
                Err(error) => close_reason(&error),
            };
            return Poll::Ready(lost);
        }
    }

    /// Passes the payload of a record to the multiplexer. Starling ends each record with a complete frame, so `input` is
    /// usually empty and nothing is copied.
    fn handle_input(&mut self, bytes: BytesMut) {
        if self.input.is_empty() {
            self.input = bytes;
        } else {
            self.input.extend_from_slice(&bytes);
        }
        self.shared.with(|mux| mux.handle_input(&mut self.input, self.last_received));
    }

    /// Encrypts and writes the multiplexer's output. Ready when none is left; yields to other tasks after
    /// `MAX_BYTES_PER_POLL`.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut sealed_bytes = 0;
        while sealed_bytes < MAX_BYTES_PER_POLL {
            ready!(self.tls.poll_flush(cx))?;
            let before = sealed_bytes;
            while self.tls.has_room() {
                self.shared.with(|mux| mux.poll_output(&mut self.output));
                if self.output.is_empty() {
                    break;
                }
                sealed_bytes += self.output.len();
                self.shared.sent.fetch_add(self.output.len() as u64, Relaxed);
                let sealed = self.tls.seal(&self.output.slices());
                self.output.clear();
                sealed?;
            }
            if sealed_bytes == before {
                return Poll::Ready(Ok(()));
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Handles the timer; ready when the connection has timed out.
    fn poll_time(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            let mut next = self.last_received + self.timeouts.idle;
            if now >= next {
                return Poll::Ready(());
            }
            if let Some(keep_alive) = self.timeouts.keep_alive {
                if now >= self.last_probe + keep_alive {
                    self.last_probe = now;
                    self.shared.with(|mux| mux.probe(now));
                }
                next = next.min(self.last_probe + keep_alive);
            }
            self.release_buffers();
            self.timer.as_mut().reset(next.into());
        }
        Poll::Pending
    }

    /// Frees the buffers of an idle connection.
    fn release_buffers(&mut self) {
        self.tls.release_buffers();
        self.output = RecordBuffer::default();
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
    }

    fn poll_running(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Set first, so that later output is written below.
        self.shared.with(|mux| mux.set_driver(cx.waker()));

        let read = self.poll_input(cx);
        if self.poll_time(cx).is_ready() {
            self.lose(CloseReason::TimedOut);
        }

        let written = self.poll_output(cx);
        self.shared.drained.store(self.tls.drained(), Relaxed);

        // Unread data takes precedence over a write error.
        if let Poll::Ready(Err(error)) = written
            && read.is_pending()
            && !self.has_more
        {
            self.lose(close_reason(&error));
        }
        if let Poll::Ready(lost) = read {
            self.lose(lost);
        }

        if self.shared.with(|mux| mux.close_reason().is_some()) { Poll::Ready(()) } else { Poll::Pending }
    }

    fn lose(&self, lost: CloseReason) {
        self.shared.with(|mux| mux.handle_lost(lost));
    }

    /// Sends the last messages and the TLS alert.
    fn poll_ending(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_output(cx))?;
        self.tls.poll_shutdown(cx)
    }
}

impl Future for Driver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if this.phase == Phase::Running {
            ready!(this.poll_running(cx));
            this.phase = Phase::Ending;
            this.timer.as_mut().reset((Instant::now() + CLOSE_TIMEOUT).into());
        }

        if this.phase == Phase::Ending
            && let Poll::Ready(ended) = this.poll_ending(cx)
        {
            if ended.is_err() {
                return Poll::Ready(());
            }
            this.phase = Phase::Lingering;
        }

        if this.phase == Phase::Lingering && this.tls.poll_drain(cx).is_ready() {
            return Poll::Ready(());
        }
        this.timer.as_mut().poll(cx)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// The streams are closed; the last messages are being sent.
    Ending,
    /// Waits for the peer to close.
    Lingering,
}

/// Idle timeout and keep-alive interval.
#[derive(Debug, Clone, Copy)]
struct IdleTimeouts {
    /// Time without received data after which the connection is closed.
    idle: Duration,
    /// Interval at which the dialing side sends a ping.
    keep_alive: Option<Duration>,
}

fn close_reason(error: &io::Error) -> CloseReason {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
            CloseReason::PeerRestarted
        }
        io::ErrorKind::TimedOut => CloseReason::TimedOut,
        _ => CloseReason::Protocol(error.to_string()),
    }
}

/// Open connections of one listener or dialer, to close them together.
#[derive(Debug, Clone)]
pub(crate) struct Registry(Arc<Inner>);

impl Registry {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Inner { open: Mutex::default(), count: watch::channel(0).0 }))
    }

    fn enter(&self, shared: &Arc<SharedStreams>) -> Entry {
        let mut open = self.0.open.lock();
        // Cleaned only before it would grow, which keeps the average cost low.
        if open.len() == open.capacity() {
            open.retain(|known| known.strong_count() > 0);
        }
        open.push(Arc::downgrade(shared));
        self.0.count.send_modify(|count| *count += 1);
        Entry(Arc::clone(&self.0))
    }

    /// Number of open connections.
    pub(crate) fn len(&self) -> usize {
        *self.0.count.borrow()
    }

    pub(crate) fn close(&self, code: u32, reason: &str) {
        let open = std::mem::take(&mut *self.0.open.lock());
        for shared in open.iter().filter_map(Weak::upgrade) {
            shared.with(|mux| mux.close(code, reason));
        }
    }

    pub(crate) async fn wait_idle(&self) {
        let _ = self.0.count.subscribe().wait_for(|count| *count == 0).await;
    }
}

/// Disables Nagle's algorithm, and lets the kernel close the connection if nothing is acknowledged for `timeout`.
pub(crate) fn prepare(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    #[cfg(target_os = "linux")]
    {
        let socket = SockRef::from(stream);
        socket.set_tcp_user_timeout(Some(timeout))?;
        socket.set_tcp_notsent_lowat(MAX_UNSENT)?;
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (timeout, SockRef::from(stream));
    Ok(())
}

#[derive(Debug)]
struct Inner {
    open: Mutex<Vec<Weak<SharedStreams>>>,
    count: watch::Sender<usize>,
}

/// Registration of one connection, until dropped.
#[derive(Debug)]
struct Entry(Arc<Inner>);

impl Drop for Entry {
    fn drop(&mut self) {
        self.0.count.send_modify(|count| *count -= 1);
    }
}
