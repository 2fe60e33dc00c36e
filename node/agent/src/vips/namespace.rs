//! UDP to virtual IPs from a captured network namespace. Its TCP connections are redirected, and need no listeners.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use starling_host::capture::Registrar;
use starling_host::dns::{ListenerRequest, OnDemandListeners};
use starling_host::netns::Netns;
use starling_proto::ServiceName;
use starling_proxy::Discovery;
use starling_proxy::shard::UdpSocketConfig;
use tokio::sync::mpsc;

use super::ports;
use super::udp::{MAX_UDP_VIPS, UdpVips};

/// A registration expires after 15 seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps a socket for each UDP port of each name that has an address. These take no port that a program needs.
pub(crate) struct NamespaceVips {
    pub(crate) netns: Arc<Netns>,
    source: ServiceName,
    on_demand: Arc<OnDemandListeners>,
    requests: mpsc::Receiver<ListenerRequest>,
}

impl NamespaceVips {
    pub(crate) fn new(netns: &Arc<Netns>, source: &ServiceName) -> Self {
        let (on_demand, requests) = OnDemandListeners::new();
        Self { netns: Arc::clone(netns), source: source.clone(), on_demand, requests }
    }

    /// Lets the first lookup of an instance wait for its sockets.
    pub(crate) fn on_demand(&self) -> Arc<OnDemandListeners> {
        Arc::clone(&self.on_demand)
    }

    /// Runs as long as the node.
    pub(crate) async fn serve(mut self, discovery: Arc<Discovery>, shards: Vec<mpsc::Sender<UdpSocketConfig>>) {
        let range = discovery.vips.range();
        let registrar = self.netns.run_async(move || Registrar::open(range)).await.flatten();
        let mut udp = UdpVips::new(shards, Some((self.netns, self.source)));
        let mut services = discovery.subscribe();
        let mut ticks = crate::ticks::every(RENEWAL_INTERVAL);

        loop {
            let mut lookups = Vec::new();
            tokio::select! {
                _ = ticks.tick() => {}
                changed = services.changed() => if changed.is_err() { return },
                1.. = self.requests.recv_many(&mut lookups, usize::MAX) => {}
            }

            let names = discovery.vips.names();
            let mut wanted = BTreeMap::new();
            if registrar.as_ref().is_ok_and(Registrar::takes_datagrams) {
                for (name, vip) in &names {
                    let ports = ports::offered(&services.borrow(), name).into_keys().filter(|port| port.is_udp);
                    let ports = ports.take(MAX_UDP_VIPS - wanted.len());
                    wanted.extend(ports.map(|port| (SocketAddrV4::new(*vip, port.number), name.clone())));
                }
            }

            udp.update(&wanted, true);
            self.on_demand.set(names.into_iter().map(|(name, _)| (name, true)).collect());
            // Releases the DNS queries.
            drop(lookups);
        }
    }
}
