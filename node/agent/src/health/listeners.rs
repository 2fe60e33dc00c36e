//! Notices that a program of this host has closed its TCP port, without connecting to it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use starling_host::sock_diag::{self, Transport};
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The addresses of this host's TCP listeners. One listing serves all programs.
#[derive(Default)]
pub(super) struct Listeners(watch::Sender<BTreeSet<SocketAddr>>);

impl Listeners {
    pub(super) fn watch(&self, address: SocketAddr) -> ListenerWatch {
        ListenerWatch { address, listeners: self.0.subscribe() }
    }

    /// Asks the kernel only while some address is watched.
    pub(super) async fn poll(&self) -> ! {
        let mut ticks = crate::ticks::every(POLL_INTERVAL);
        loop {
            ticks.tick().await;
            if self.0.receiver_count() > 0 {
                let listeners = sock_diag::receivers(Transport::Tcp);
                self.0.send_replace(listeners.iter().map(|listener| listener.address).collect());
            }
        }
    }
}

pub(super) struct ListenerWatch {
    address: SocketAddr,
    listeners: watch::Receiver<BTreeSet<SocketAddr>>,
}

impl ListenerWatch {
    /// Returns when the address has had a listener, and has none now. `None` if the listeners are no longer polled.
    pub(super) async fn closed(&mut self) -> Option<()> {
        let address = self.address;
        let is_open = |listeners: &BTreeSet<SocketAddr>| {
            let mut at_port = listeners.iter().filter(|listener| listener.port() == address.port());
            at_port.any(|listener| listener.ip().is_unspecified() || listener.ip().to_canonical() == address.ip())
        };

        self.listeners.wait_for(is_open).await.ok()?;
        self.listeners.wait_for(|listeners| !is_open(listeners)).await.ok()?;
        Some(())
    }
}
