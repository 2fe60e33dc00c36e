//! Faults that `starling chaos` injects between nodes: partitions, packet loss and limited bandwidth. Each node impairs only
//! what it sends, by the IP address of the peer.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_proto::LinkEffect;
use tokio::time::{Instant, Sleep};

/// Time until TCP sends lost data again: the minimum retransmission timeout of Linux.
const TCP_RETRANSMISSION: Duration = Duration::from_millis(200);
/// A link with limited bandwidth may send this far ahead of its rate.
const MAX_BURST: Duration = Duration::from_millis(100);

/// The faults of all links of a node.
#[derive(Debug, Default)]
pub struct LinkFaults {
    is_active: AtomicBool,
    links: ArcSwap<BTreeMap<IpAddr, Vec<LinkFault>>>,
}

/// One fault on the link to one peer.
#[derive(Debug)]
pub struct LinkFault {
    effect: LinkEffect,
    /// Counts the packets and writes that it drops or delays.
    hits: Arc<AtomicU64>,
    /// When the data so far has left at the limited rate.
    busy_until: Mutex<Instant>,
}

impl LinkFault {
    /// A fault that counts in `hits`.
    #[must_use]
    pub fn new(effect: LinkEffect, hits: Arc<AtomicU64>) -> Self {
        Self { effect, hits, busy_until: Mutex::new(Instant::now()) }
    }

    /// `None` if the data passes; otherwise the time after which TCP tries again.
    fn holds(&self, bytes: usize) -> Option<Duration> {
        let wait = match self.effect {
            LinkEffect::Partition => TCP_RETRANSMISSION,
            LinkEffect::Loss(share) if rand::random_bool(share) => TCP_RETRANSMISSION,
            LinkEffect::Loss(_) | LinkEffect::NoTcpHandshake => return None,
            LinkEffect::Bandwidth(rate) => {
                let (mut busy_until, now) = (self.busy_until.lock(), Instant::now());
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

impl LinkFaults {
    /// Replaces all faults.
    pub fn set(&self, links: BTreeMap<IpAddr, Vec<LinkFault>>) {
        self.is_active.store(!links.is_empty(), Relaxed);
        self.links.store(Arc::new(links));
    }

    /// Decides whether a datagram is lost.
    #[inline]
    pub fn drops(&self, to: IpAddr, bytes: usize) -> bool {
        self.is_active.load(Relaxed) && self.holds(to, bytes).is_some()
    }

    #[cold]
    fn holds(&self, to: IpAddr, bytes: usize) -> Option<Duration> {
        self.links.load().get(&to.to_canonical())?.iter().find_map(|fault| fault.holds(bytes))
    }

    /// Is a direction between this node and the peer cut, so that no TCP handshake can succeed?
    pub(crate) fn is_partitioned(&self, peer: IpAddr) -> bool {
        let is_cut = |fault: &LinkFault| matches!(fault.effect, LinkEffect::Partition | LinkEffect::NoTcpHandshake);
        self.links.load().get(&peer.to_canonical()).is_some_and(|faults| faults.iter().any(is_cut))
    }

    /// Waits until a TCP handshake with the peer can succeed.
    pub(crate) async fn healed(&self, peer: IpAddr) {
        while self.is_partitioned(peer) {
            tokio::time::sleep(TCP_RETRANSMISSION).await;
        }
    }
}

/// Applies the faults to the writes of one TCP connection.
#[derive(Debug)]
pub(crate) struct TcpLink {
    faults: Arc<LinkFaults>,
    to: IpAddr,
    wait: Option<Pin<Box<Sleep>>>,
}

impl TcpLink {
    pub(crate) const fn new(faults: Arc<LinkFaults>, to: IpAddr) -> Self {
        Self { faults, to, wait: None }
    }

    /// Ready when data of this size may be written.
    #[inline]
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: impl Fn() -> usize) -> Poll<()> {
        while self.faults.is_active.load(Relaxed) {
            if let Some(wait) = &mut self.wait {
                ready!(wait.as_mut().poll(cx));
            }
            self.wait = self.faults.holds(self.to, bytes()).map(|time| Box::pin(tokio::time::sleep(time)));
            if self.wait.is_none() {
                break;
            }
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::Ipv4Addr;

    use super::*;

    const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

    fn faults(effect: LinkEffect) -> Arc<LinkFaults> {
        let faults = Arc::new(LinkFaults::default());
        faults.set([(PEER, vec![LinkFault::new(effect, Arc::default())])].into());
        faults
    }

    #[test]
    fn loss_has_its_share_and_spares_other_peers() {
        let faults = faults(LinkEffect::Loss(0.25));
        let lost = |to: &str| (0..20_000).filter(|_| faults.drops(to.parse().unwrap(), 100)).count();
        assert!((4_500..5_500).contains(&lost("::ffff:10.0.0.1")));
        assert_eq!(lost("10.0.0.2"), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn tcp_writes_have_the_limited_rate() {
        let (mut link, began) =
            (TcpLink::new(faults(LinkEffect::Bandwidth(100_000.try_into().unwrap())), PEER), Instant::now());
        for _ in 0..100 {
            poll_fn(|cx| link.poll_write(cx, || 10_000)).await;
        }
        assert!((9_700..=10_000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn tcp_write_waits_until_the_partition_ends() {
        let faults = faults(LinkEffect::Partition);
        let mut link = TcpLink::new(Arc::clone(&faults), PEER);
        let mut writing = std::pin::pin!(poll_fn(|cx| link.poll_write(cx, || 1)));
        assert!(tokio::time::timeout(Duration::from_mins(1), &mut writing).await.is_err());
        faults.set(BTreeMap::new());
        assert!(tokio::time::timeout(TCP_RETRANSMISSION * 2, writing).await.is_ok());
    }
}
