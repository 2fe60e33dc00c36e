//! Congestion control of QUIC connections: CUBIC, with two additions.
//!
//! **On a long path, each stream that is sending has a window** (decision 19). Without the mesh, these streams would be TCP
//! connections, and a lost packet would slow down only one of them. quinn does not tell whose packet was acknowledged or lost.
//! But it serves the streams in turn, so their windows take turns too.
//!
//! **Probes of a silent connection may exceed the window.** An outage fills the window. quinn then sends nothing, not even
//! acknowledgements, until its probe timeout, which doubles without a limit. Without this exception, a connection would
//! stay silent for up to twice the length of the outage.

use std::any::Any;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

use crate::backlog::Backlog;
use crate::long_path::PathLength;

/// Delay that a peer may add to an acknowledgement (RFC 9000, section 18.2: `max_ack_delay`).
pub(crate) const MAX_ACK_DELAY: Duration = Duration::from_millis(25);
/// Room for probes beyond the bytes in flight, in packets. quinn sends one packet less than fits, so it sends two, as after
/// a probe timeout (RFC 9002, section 6.2.4).
const PROBE_ROOM: u64 = 3;
/// Maximum number of windows of a connection. Further streams share them.
const MAX_FLOWS: usize = 256;
/// Each write is counted as 1/16 larger, because the acknowledged bytes include packet headers.
const OVERHEAD_DIVISOR: u64 = 16;
/// Maximum backlog of a flow in bytes, above any window of a stream. It bounds the error of that estimate.
const MAX_BACKLOG: u64 = 2 << 20;
/// Time without a transmission after which tunnels no longer wait for their backlog.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The part of a connection's congestion control that other tasks use.
#[derive(Debug, Default)]
pub(crate) struct Congestion {
    is_probe_due: AtomicBool,
    is_long_path: AtomicBool,
    /// Each flow uses the window with the same index.
    flows: Mutex<Vec<Flow>>,
    /// The path is long, and its round trips show no queue.
    has_spare_bandwidth: AtomicBool,
    unsent: Mutex<Backlog>,
    /// Whether `unsent` is in use, so that connections without busy tunnels need not take its lock.
    tracks_unsent: AtomicBool,
}

/// A stream that has its own congestion window while it has unacknowledged data. With a backlog of 0, the flow is free for
/// the next stream.
#[derive(Debug, Clone, Copy)]
struct Flow {
    stream: u64,
    /// Estimate of the bytes that are written and not acknowledged.
    backlog: u64,
}

impl Congestion {
    /// The congestion state of the current path of a connection.
    pub(crate) fn of(connection: &quinn::Connection) -> Arc<Self> {
        let controller = connection.congestion_state().into_any().downcast::<StreamCubic>();
        controller.map_or_default(|controller| controller.shared)
    }

    /// Lets the next transmission exceed the window.
    pub(crate) fn allow_probe(&self) {
        self.is_probe_due.store(true, Relaxed);
    }

    pub(crate) fn is_long_path(&self) -> bool {
        self.is_long_path.load(Relaxed)
    }

    /// Waits until the network has taken most of what a tunnel has written.
    ///
    /// Returns the waiting time if the path has spare bandwidth, because only packet loss keeps the window small there.
    /// Returns zero on other paths.
    pub(crate) async fn wait_for_room(&self, stream: u64) -> Duration {
        if !self.tracks_unsent.load(Relaxed) || self.unsent.lock().poll_room(stream, Waker::noop()).is_ready() {
            return Duration::ZERO;
        }

        // Boxed: it would enlarge every idle tunnel.
        Box::pin(self.wait_for_transmissions(stream)).await
    }

    /// How many bytes a tunnel should write at a time.
    pub(crate) fn write_limit(&self) -> usize {
        if !self.tracks_unsent.load(Relaxed) {
            return usize::MAX;
        }
        usize::try_from(self.unsent.lock().limit()).unwrap_or(usize::MAX)
    }

    async fn wait_for_transmissions(&self, stream: u64) -> Duration {
        let mut room = poll_fn(|cx| self.unsent.lock().poll_room(stream, cx.waker()));
        let began = Instant::now();

        loop {
            let sends = self.unsent.lock().sends();
            if tokio::time::timeout(STALL_TIMEOUT, &mut room).await.is_ok() {
                return if self.has_spare_bandwidth.load(Relaxed) { began.elapsed() } else { Duration::ZERO };
            }

            let mut unsent = self.unsent.lock();
            if unsent.sends() == sends {
                unsent.on_stalled();
                return Duration::ZERO;
            }
        }
    }

    fn update_unsent(&self, update: impl FnOnce(&mut Backlog)) {
        if self.tracks_unsent.load(Relaxed) {
            let mut unsent = self.unsent.lock();
            update(&mut unsent);
            self.tracks_unsent.store(!unsent.is_empty(), Relaxed);
        }
    }

    /// A stream has passed bytes to quinn.
    pub(crate) fn on_stream_written(&self, stream: u64, bytes: u64, is_tunnel: bool) {
        // Stays set until the next transmission, which may end a stall.
        if Backlog::starts_with(is_tunnel, bytes) {
            self.tracks_unsent.store(true, Relaxed);
        }
        if self.tracks_unsent.load(Relaxed) {
            self.unsent.lock().on_written(stream, bytes);
        }

        self.on_written(stream, bytes);
    }

    fn on_written(&self, stream: u64, bytes: u64) {
        if !self.is_long_path() {
            return;
        }

        let mut flows = self.flows.lock();
        let own = flows.iter().position(|flow| flow.stream == stream && flow.backlog > 0);
        let index = own.or_else(|| reusable_flow(&flows)).unwrap_or(flows.len());
        if index == flows.len() {
            flows.push(Flow { stream, backlog: 0 });
        }

        let backlog = flows[index].backlog + bytes + bytes / OVERHEAD_DIVISOR;
        flows[index] = Flow { stream, backlog: backlog.min(MAX_BACKLOG) };
    }
}

/// The index of a free flow or, at [`MAX_FLOWS`], of the least busy one.
fn reusable_flow(flows: &[Flow]) -> Option<usize> {
    let least_busy = (0..flows.len()).min_by_key(|index| flows[*index].backlog)?;
    (flows[least_busy].backlog == 0 || flows.len() == MAX_FLOWS).then_some(least_busy)
}

pub(crate) struct StreamCubicFactory;

impl ControllerFactory for StreamCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(StreamCubic::new(now, mtu))
    }
}

struct StreamCubic {
    /// The window of each flow. The first one also serves a connection without flows.
    windows: Vec<Box<dyn Controller>>,
    /// The flow that had the last turn.
    turn: usize,
    path: PathLength,
    /// The round trip when little was last in flight. The shortest one may be that of an earlier route.
    unloaded_rtt: Duration,
    mtu: u16,
    /// Bytes in flight at the last acknowledgement, plus those sent since.
    in_flight: u64,
    /// Shared with the clones of this controller, because quinn gives other tasks only a clone.
    shared: Arc<Congestion>,
}

impl StreamCubic {
    fn new(now: Instant, mtu: u16) -> Self {
        Self {
            windows: vec![cubic(now, mtu)],
            turn: 0,
            path: PathLength::default(),
            unloaded_rtt: Duration::ZERO,
            mtu,
            in_flight: 0,
            shared: Arc::default(),
        }
    }

    /// The sum of the windows of all busy flows.
    fn total_window(&self) -> u64 {
        let flows = self.shared.flows.lock();
        let window =
            |index: usize| self.windows.get(index).map_or_else(|| self.initial_window(), |cubic| cubic.window());
        let busy = || flows.iter().enumerate().filter(|(_, flow)| flow.backlog > 0);

        // A stream with little data must not lend its window to a bulk transfer. But quinn paces by the window, so one that
        // just fits the data would spread it over a whole round trip.
        let sum: u64 = busy().map(|(index, flow)| window(index).min(2 * flow.backlog)).sum();
        sum.max(window(busy().next().map_or(0, |(index, _)| index)))
    }

    /// Gives the turn to the next busy flow, and returns its index.
    fn next_turn(&mut self, flows: &[Flow], now: Instant) -> Option<usize> {
        let mut indices = (1..=flows.len()).map(|step| (self.turn + step) % flows.len());
        self.turn = indices.find(|index| flows[*index].backlog > 0)?;

        while self.windows.len() <= self.turn {
            self.windows.push(cubic(now, self.mtu));
        }
        Some(self.turn)
    }

    /// Deducts acknowledged bytes from the flows. Returns the index of the flow whose turn it was, and its previous backlog.
    fn deduct(&mut self, mut bytes: u64, now: Instant) -> Option<(usize, u64)> {
        let shared = Arc::clone(&self.shared);
        let mut flows = shared.flows.lock();

        // A packet may carry several small streams.
        let mut first = None;
        while bytes > 0
            && let Some(index) = self.next_turn(&flows, now)
        {
            let backlog = flows[index].backlog;
            first.get_or_insert((index, backlog));
            flows[index].backlog = backlog.saturating_sub(bytes);
            bytes = bytes.saturating_sub(backlog);
        }
        first
    }
}

fn cubic(now: Instant, mtu: u16) -> Box<dyn Controller> {
    Arc::new(CubicConfig::default()).build(now, mtu)
}

impl Controller for StreamCubic {
    fn window(&self) -> u64 {
        let window = if self.shared.is_long_path() { self.total_window() } else { self.windows[0].window() };

        if self.shared.is_probe_due.load(Relaxed) {
            window.max(self.in_flight + PROBE_ROOM * u64::from(self.mtu))
        } else {
            window
        }
    }

    fn on_sent(&mut self, _: Instant, bytes: u64, _: u64) {
        self.in_flight += bytes;
        self.shared.is_probe_due.store(false, Relaxed);

        if self.shared.tracks_unsent.load(Relaxed) {
            let window = self.window();
            self.shared.update_unsent(|unsent| unsent.on_sent(bytes, window));
        }
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // The last sample shows a new route at once, but includes the peer's delay.
        let recent = rtt.get().max(rtt.conservative().saturating_sub(MAX_ACK_DELAY));
        self.path.on_rtt(rtt.min(), recent, now);
        let is_long_path = self.path.is_long();
        if is_long_path != self.shared.is_long_path() {
            self.shared.flows.lock().clear();
            self.shared.is_long_path.store(is_long_path, Relaxed);
        }

        if self.in_flight <= self.initial_window() {
            self.unloaded_rtt = recent;
        }
        // A round trip within 25 % of the unloaded one shows that no queue has built up.
        let has_spare_bandwidth = is_long_path && rtt.get() <= self.unloaded_rtt + self.unloaded_rtt / 4;
        self.shared.has_spare_bandwidth.store(has_spare_bandwidth, Relaxed);

        let acknowledged_flow = if is_long_path { self.deduct(bytes, now) } else { None };
        let Some((index, backlog)) = acknowledged_flow else {
            return self.windows[0].on_ack(now, sent, bytes, app_limited, rtt);
        };
        let window = &mut self.windows[index];
        // A flow that uses less than half of its window counts as application-limited, so that the window does not grow.
        let is_unused = 2 * backlog < window.window();
        window.on_ack(now, sent, bytes, app_limited || is_unused, rtt);
    }

    fn on_end_acks(&mut self, _: Instant, in_flight: u64, app_limited: bool, _: Option<u64>) {
        self.in_flight = in_flight;
        if app_limited {
            self.shared.update_unsent(Backlog::clear);
        }

        // The data of a reset stream is never acknowledged, so free all flows once the connection is idle.
        if in_flight == 0 && app_limited && self.shared.is_long_path() {
            self.shared.flows.lock().clear();
        }
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if is_persistent || !self.shared.is_long_path() {
            for window in &mut self.windows {
                window.on_congestion_event(now, sent, is_persistent, lost_bytes);
            }
            return;
        }

        // Each lost packet belongs to one flow. A window shrinks only once per round trip.
        let shared = Arc::clone(&self.shared);
        let flows = shared.flows.lock();
        for _ in 0..lost_bytes.div_ceil(self.mtu.into()).clamp(1, MAX_FLOWS as u64) {
            let index = self.next_turn(&flows, now).unwrap_or(0);
            self.windows[index].on_congestion_event(now, sent, false, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.windows.iter_mut().for_each(|window| window.on_mtu_update(mtu));
    }

    fn initial_window(&self) -> u64 {
        self.windows[0].initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        let windows = self.windows.iter().map(|window| window.clone_box()).collect();
        Box::new(Self { windows, shared: Arc::clone(&self.shared), ..*self })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u16 = 1200;
    const INITIAL: u64 = 12_000;
    const MUCH: u64 = 1 << 20;

    /// A connection on a long path, whose streams have written these bytes.
    fn writing(streams: &[u64]) -> StreamCubic {
        let controller = StreamCubic::new(Instant::now(), MTU);
        controller.shared.is_long_path.store(true, Relaxed);
        for (stream, bytes) in (0..).zip(streams) {
            controller.shared.on_written(stream, *bytes);
        }
        controller
    }

    fn lose(controller: &mut StreamCubic, packets: u64, is_persistent: bool) {
        let sent = Instant::now();
        controller.on_congestion_event(sent + Duration::from_millis(80), sent, is_persistent, packets * u64::from(MTU));
    }

    #[test]
    fn each_sending_stream_has_one_window() {
        assert_eq!(writing(&[]).window(), INITIAL);
        assert_eq!(writing(&[MUCH; 8]).window(), 8 * INITIAL);
        assert_eq!(writing(&[MUCH; 1000]).window(), 256 * INITIAL);

        let alone = writing(&[MUCH]);
        alone.shared.on_written(0, MUCH);
        assert_eq!(alone.window(), INITIAL);
    }

    #[test]
    fn streams_share_one_window_on_a_short_path() {
        let controller = StreamCubic::new(Instant::now(), MTU);
        (0..8).for_each(|stream| controller.shared.on_written(stream, MUCH));
        assert_eq!(controller.window(), INITIAL);
    }

    #[test]
    fn lost_packet_slows_down_one_stream_and_an_outage_all() {
        for (packets, is_persistent, expected) in
            [(1, false, 44_400), (2, false, 40_800), (99, false, 33_600), (1, true, 9_600)]
        {
            let mut controller = writing(&[MUCH; 4]);
            for _ in 0..4 {
                controller.deduct(MTU.into(), Instant::now());
            }

            lose(&mut controller, packets, is_persistent);
            assert_eq!(controller.window(), expected, "{packets} packets");
        }
    }

    #[test]
    fn small_streams_lend_no_window_to_a_bulk_transfer() {
        let mut controller = writing(&[&[MUCH][..], &[15; 100]].concat());
        assert_eq!(controller.window(), INITIAL + 2 * 1500);

        controller.deduct(2000, Instant::now());
        assert_eq!(controller.window(), INITIAL);
    }

    #[test]
    fn flows_of_reset_streams_end_once_the_connection_is_idle() {
        let mut controller = writing(&[MUCH; 8]);
        controller.on_end_acks(Instant::now(), 0, true, None);
        assert_eq!(controller.window(), INITIAL);
    }

    #[test]
    fn probe_opens_a_full_window_for_one_transmission() {
        let now = Instant::now();
        let mut controller = Arc::new(StreamCubicFactory).build(now, MTU);
        controller.on_sent(now, 2 * INITIAL, 0);

        controller.clone_box().into_any().downcast::<StreamCubic>().unwrap().shared.allow_probe();
        assert_eq!(controller.window(), 2 * INITIAL + 3600);

        controller.on_sent(now, 2400, 2);
        assert_eq!(controller.window(), INITIAL);
    }
}
