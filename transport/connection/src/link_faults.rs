//! Faults that `starling chaos` injects between nodes: partitions, packet loss, limited bandwidth and latency. Each node
//! impairs only what it sends, by the IP address of the peer.

mod cuts;
mod tcp;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_proto::LinkEffect;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;

pub use self::cuts::Cuts;
pub(crate) use self::tcp::TcpLink;

/// Time until TCP sends lost data again: the minimum retransmission timeout of Linux.
const TCP_RETRANSMISSION: Duration = Duration::from_millis(200);
/// A link with limited bandwidth may send this far ahead of its rate.
const MAX_BURST: Duration = Duration::from_millis(100);
/// Maximum size of the delayed datagrams of all links, in bytes. Further ones are lost.
const MAX_DELAYED_BYTES: usize = 32 << 20;

/// The faults of all links of a node.
#[derive(Debug)]
pub struct LinkFaults {
    /// The faults that cut links to other meshes.
    pub cuts: Cuts,
    is_active: AtomicBool,
    links: ArcSwap<BTreeMap<IpAddr, Link>>,
    /// One permit for each byte that may still be delayed.
    delay_budget: Arc<Semaphore>,
}

/// The faults of the link to one peer.
#[derive(Debug)]
struct Link {
    faults: Vec<LinkFault>,
    /// Set if the link has latency.
    delayed: Option<mpsc::UnboundedSender<DelayedDatagram>>,
}

struct DelayedDatagram {
    due: Instant,
    send: Box<dyn FnOnce() + Send>,
    _budget: OwnedSemaphorePermit,
}

/// One fault on the link to one peer.
#[derive(Debug)]
pub struct LinkFault {
    /// `None`: the peer or the network applies the fault, and this node only counts its calls.
    effect: Option<LinkEffect>,
    /// Counts the packets and writes that it drops or delays.
    hits: Arc<AtomicU64>,
    /// Counts the calls of programs that use the link.
    calls: Arc<AtomicU64>,
    /// The time at which all data so far will have left at the limited rate.
    busy_until: Mutex<Instant>,
}

impl LinkFault {
    /// A fault that counts packets in `hits`, and calls of programs in `calls`.
    #[must_use]
    pub fn new(effect: Option<LinkEffect>, hits: Arc<AtomicU64>, calls: Arc<AtomicU64>) -> Self {
        Self { effect, hits, calls, busy_until: Mutex::new(Instant::now()) }
    }

    /// Draws the latency of a packet or a write.
    fn latency(&self) -> Option<Duration> {
        let Some(LinkEffect::Latency(delay)) = self.effect else { return None };
        self.hits.fetch_add(1, Relaxed);
        Some(rand::random_range(delay.range()))
    }

    /// Applies the fault to a packet or write of `bytes`. Returns `None` if the data passes. Otherwise a datagram is lost,
    /// and TCP tries again after the returned time.
    fn holds(&self, bytes: usize) -> Option<Duration> {
        let wait = match self.effect? {
            LinkEffect::Partition => TCP_RETRANSMISSION,
            LinkEffect::Loss(share) if rand::random_bool(share) => TCP_RETRANSMISSION,
            LinkEffect::Loss(_) | LinkEffect::NoTcpHandshake | LinkEffect::Latency(_) => return None,
            LinkEffect::Bandwidth(rate) => {
                let mut busy_until = self.busy_until.lock();
                let now = Instant::now();
                let ahead = busy_until.saturating_duration_since(now);
                if ahead <= MAX_BURST {
                    *busy_until = now + ahead + Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
                    return None;
                }
                ahead.saturating_sub(MAX_BURST)
            }
        };
        self.hits.fetch_add(1, Relaxed);
        Some(wait)
    }
}

impl Link {
    fn new(faults: Vec<LinkFault>) -> Self {
        let has_latency = faults.iter().any(|fault| matches!(fault.effect, Some(LinkEffect::Latency(_))));
        let delayed = has_latency.then(|| {
            let (sender, receiver) = mpsc::unbounded_channel();
            tokio::spawn(send_in_order(receiver));
            sender
        });
        Self { faults, delayed }
    }

    fn holds(&self, bytes: usize) -> Option<Duration> {
        self.faults.iter().find_map(|fault| fault.holds(bytes))
    }

    /// The time at which data that is sent now may leave; `None` without latency.
    fn departure(&self) -> Option<Instant> {
        let latency = self.faults.iter().filter_map(LinkFault::latency).reduce(Duration::saturating_add)?;
        Some(Instant::now() + latency)
    }
}

async fn send_in_order(mut delayed: mpsc::UnboundedReceiver<DelayedDatagram>) {
    while let Some(datagram) = delayed.recv().await {
        // Skip the timer for a datagram that is due, because a timer rounds up to the next millisecond.
        if datagram.due > Instant::now() {
            tokio::time::sleep_until(datagram.due).await;
        }
        (datagram.send)();
    }
}

impl Default for LinkFaults {
    fn default() -> Self {
        Self {
            cuts: Cuts::default(),
            is_active: AtomicBool::new(false),
            links: ArcSwap::default(),
            delay_budget: Arc::new(Semaphore::new(MAX_DELAYED_BYTES)),
        }
    }
}

impl LinkFaults {
    /// Replaces all faults. The current runtime sends the datagrams that they delay.
    pub fn set(&self, links: BTreeMap<IpAddr, Vec<LinkFault>>) {
        self.is_active.store(!links.is_empty(), Relaxed);
        self.links.store(Arc::new(links.into_iter().map(|(peer, faults)| (peer, Link::new(faults))).collect()));
    }

    /// Whether a fault drops or delays a datagram, so that the caller must not send it. For a delay, `defer` returns the
    /// function that sends a copy.
    #[inline]
    pub fn intercepts<F>(&self, to: IpAddr, bytes: usize, defer: impl FnOnce() -> F) -> bool
    where
        F: FnOnce() + Send + 'static,
    {
        let intercept = |link: &Link| {
            if link.holds(bytes).is_some() {
                return Some(());
            }

            let (due, delayed) = link.departure().zip(link.delayed.as_ref())?;
            let budget = Arc::clone(&self.delay_budget).try_acquire_many_owned(bytes.try_into().unwrap_or(u32::MAX));
            if let Ok(budget) = budget {
                // The receiver is gone only while the node stops.
                let _ = delayed.send(DelayedDatagram { due, send: Box::new(defer()), _budget: budget });
            }
            Some(())
        };
        self.is_active() && self.with_link(to, intercept).is_some()
    }

    /// Counts a call of a program for the faults of its link.
    #[inline]
    pub(crate) fn count_call(&self, peer: impl FnOnce() -> IpAddr) {
        if self.is_active() {
            self.with_link(peer(), |link| {
                for fault in &link.faults {
                    fault.calls.fetch_add(1, Relaxed);
                }
                Some(())
            });
        }
    }

    #[inline]
    fn is_active(&self) -> bool {
        self.is_active.load(Relaxed)
    }

    #[cold]
    fn with_link<T>(&self, peer: IpAddr, read: impl FnOnce(&Link) -> Option<T>) -> Option<T> {
        read(self.links.load().get(&peer.to_canonical())?)
    }

    /// Is a direction between this node and the peer cut, so that no TCP handshake can succeed?
    pub(crate) fn is_partitioned(&self, peer: IpAddr) -> bool {
        let is_cut =
            |fault: &LinkFault| matches!(fault.effect, Some(LinkEffect::Partition | LinkEffect::NoTcpHandshake));
        self.links.load().get(&peer.to_canonical()).is_some_and(|link| link.faults.iter().any(is_cut))
    }

    /// Waits until a TCP handshake with the peer can succeed.
    pub(crate) async fn healed(&self, peer: IpAddr) {
        while self.is_partitioned(peer) {
            tokio::time::sleep(TCP_RETRANSMISSION).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::Ipv4Addr;

    use starling_proto::Delay;

    use super::*;

    const LATENCY: LinkEffect =
        LinkEffect::Latency(Delay { by: Duration::from_millis(80), jitter: Duration::from_millis(20) });
    const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

    fn faults(effect: LinkEffect) -> Arc<LinkFaults> {
        let faults = Arc::new(LinkFaults::default());
        faults.set([(PEER, vec![LinkFault::new(Some(effect), Arc::default(), Arc::default())])].into());
        faults
    }

    #[test]
    fn loss_has_its_share_and_spares_other_peers() {
        let faults = faults(LinkEffect::Loss(0.25));
        let lost = |to: &str| (0..20_000).filter(|_| faults.intercepts(to.parse().unwrap(), 100, || || ())).count();
        assert!((4_500..5_500).contains(&lost("::ffff:10.0.0.1")));
        assert_eq!(lost("10.0.0.2"), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_datagrams_keep_their_order_and_are_bounded() {
        let faults = faults(LATENCY);
        let (sent, mut arrived) = mpsc::unbounded_channel();
        let began = Instant::now();

        for number in 0..100 {
            let sent = sent.clone();
            let send = move || sent.send((number, began.elapsed().as_millis())).unwrap();
            assert!(faults.intercepts(PEER, MAX_DELAYED_BYTES / 64, || send));
        }
        drop(sent);

        for expected in 0..64 {
            let (number, millis) = arrived.recv().await.unwrap();
            assert!(number == expected && (60..=101).contains(&millis), "{number} after {millis} ms");
        }
        assert_eq!(arrived.recv().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn tcp_writes_are_delayed_together_and_none_overtakes_them_after_the_fault() {
        let faults = faults(LATENCY);
        let mut link = TcpLink::new(Arc::clone(&faults), (PEER, 1).into());
        let mut socket = Vec::new();
        let began = Instant::now();

        for number in 0..100 {
            if number == 99 {
                faults.set(BTreeMap::new());
            }
            let due = poll_fn(|cx| link.poll_write(cx, 1)).await.unwrap();
            link.delay(due, vec![number].into());
            poll_fn(|cx| link.poll_room(cx, &mut socket)).await.unwrap();
        }
        assert!(socket.is_empty());

        poll_fn(|cx| link.poll_flush(cx, &mut socket)).await.unwrap();
        assert_eq!(socket, (0..100).collect::<Vec<u8>>());
        assert!((60..=101).contains(&began.elapsed().as_millis()));
        assert_eq!(poll_fn(|cx| link.poll_write(cx, 1)).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn tcp_writes_have_the_limited_rate() {
        let mut link = TcpLink::new(faults(LinkEffect::Bandwidth(100_000.try_into().unwrap())), (PEER, 1).into());
        let began = Instant::now();

        for _ in 0..100 {
            poll_fn(|cx| link.poll_write(cx, 10_000)).await;
        }
        assert!((9_700..=10_000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn tcp_write_waits_until_the_partition_ends() {
        let faults = faults(LinkEffect::Partition);
        let mut link = TcpLink::new(Arc::clone(&faults), (PEER, 1).into());
        let mut writing = std::pin::pin!(poll_fn(|cx| link.poll_write(cx, 1)));
        assert!(tokio::time::timeout(Duration::from_mins(1), &mut writing).await.is_err());
        faults.set(BTreeMap::new());
        assert!(tokio::time::timeout(TCP_RETRANSMISSION * 2, writing).await.is_ok());
    }
}
