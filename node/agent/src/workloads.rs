//! Programs that come and go while the node runs: their service instances, and the capture of pods and containers.

pub(crate) mod cluster_ips;
pub(crate) mod direct;
mod pod_ips;
mod sidecar;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use starling_admin::{CheckReport, HomeReport};
use starling_host::capture::{PodRules, PodSockets};
use starling_host::dns::{DnsServer, OutsideNames, Zone};
use starling_host::netns::Netns;
use starling_host::state_file::DamagedFiles;
use starling_host::task::spawn;
use starling_proto::{Endpoint, Homes, LinkName, POD_LABEL, POD_SUFFIX, Port, Protocol, ServiceName};
use starling_proxy::container_reach::{LocalContainers, SharedReach};
use starling_proxy::outbound::{ListenerConfig, ListenerKind, LiveListener};
use starling_proxy::shard::BoundListener;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::dns::DnsHandles;
use crate::home_reports;
use crate::registry::Registry;
use crate::state::State;

/// Changes the programs of a running node. Use it on the node's main thread.
#[derive(Clone)]
pub struct Workloads {
    pub(crate) state: Arc<State>,
    pub(crate) registry: Registry,
    pub(crate) shards: Vec<mpsc::Sender<BoundListener>>,
    pub(crate) dns: DnsHandles,
}

impl Workloads {
    /// The instances of the node.
    pub const fn registry(&self) -> &Registry {
        &self.registry
    }

    /// The list from which `starling check` reports state files.
    pub fn damaged_files(&self) -> &DamagedFiles {
        &self.state.damaged_files
    }

    /// The default port of each pod that a node agent offers with several ports under this service.
    pub fn default_ports_of_pods(&self, service: &ServiceName) -> Vec<Port> {
        let is_of_node_agent = |endpoint: &&Endpoint| {
            endpoint.spiffe.node().ends_with(POD_SUFFIX) && endpoint.labels.contains_key(POD_LABEL)
        };

        let services = self.state.discovery.services();
        let pods = services.get(service).into_iter().flat_map(|endpoints| endpoints.iter()).filter(is_of_node_agent);
        pods.filter(|pod| !pod.further_ports.is_empty()).map(Endpoint::client_port).collect()
    }

    /// Returns true if the certificate of this node names the service.
    pub fn may_run(&self, service: &ServiceName) -> bool {
        self.state.proxy.identity.load().services().matches(service)
    }

    /// The links of this mesh.
    pub fn links(&self) -> Arc<BTreeSet<LinkName>> {
        self.state.proxy.links.names.load_full()
    }

    /// Returns true if the name is in a namespace of one of these links.
    pub fn is_foreign(&self, service: &ServiceName) -> bool {
        self.state.proxy.links.is_foreign(service)
    }

    /// Returns true if an authorization policy, or the default of the mesh, can deny calls of the service's default port,
    /// or of a further port with this protocol.
    pub fn is_protected(&self, service: &ServiceName, further_port: Option<Protocol>) -> bool {
        self.state.proxy.inbound.services.policies().protects(service, further_port)
    }

    /// Returns true if a port would lose the policies of `old` under the names `new`, without an Allow policy in their place.
    pub fn loses_policies(&self, old: &ServiceName, new: &[ServiceName]) -> bool {
        self.state.proxy.inbound.services.policies().are_lost(old, new)
    }

    /// The declared homes.
    pub fn homes(&self) -> Arc<Homes> {
        self.state.discovery.homes()
    }

    /// The addresses of the local programs that a declared home leaves out. Their ports must be shut.
    pub fn excluded_targets(&self) -> BTreeSet<SocketAddr> {
        self.state.proxy.inbound.services.excluded_addresses()
    }

    /// The services that have a home or held instances.
    pub fn home_reports(&self) -> Vec<HomeReport> {
        home_reports::all(&self.registry)
    }

    /// Returns true if this node has never had the policies of its mesh, so that no service seems protected.
    pub fn lacks_policies(&self) -> bool {
        self.state.proxy.inbound.start_gate.is_locked()
    }

    /// Notifies when [`Workloads::is_protected`] or [`Workloads::homes`] may have changed.
    pub fn policy_changes(&self) -> watch::Receiver<()> {
        self.state.proxy.inbound.services.policy_changes()
    }

    /// The capture rules of a pod without shut ports.
    pub fn pod_rules(&self) -> PodRules {
        let proxy = &self.state.proxy;
        PodRules::new(proxy.discovery.vips.range(), &proxy.suffix)
    }

    /// Serves the connections and DNS queries of a pod until the result is dropped. Its requests are sent as `source`.
    pub async fn serve_pod(
        &self,
        sockets: &PodSockets,
        netns: &Arc<Netns>,
        source: &ServiceName,
        aliases: OutsideNames,
    ) -> io::Result<DropGuard> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();

        let zone = self.zone()?.with_aliases(aliases);
        for socket in &sockets.dns {
            let server = DnsServer::for_pod(socket.try_clone()?, netns, zone.clone(), &self.dns.pod_counts).await?;
            spawn(self.state.proxy.drain.clone().while_active(server.run(stop.clone())));
        }

        let listener = ListenerConfig {
            kind: ListenerKind::Captured,
            source: Some(source.clone()),
            netns: Some(Arc::clone(netns)),
        };
        self.accept(sockets, listener, stop).await?;
        Ok(guard)
    }

    /// Tells the private containers of this host which callers share their networks.
    pub(crate) fn set_containers(&self, containers: LocalContainers) {
        self.state.proxy.inbound.containers.store(Arc::new(containers));
    }

    /// Like [`Self::serve_pod`] for a container, whose network namespace the agent may not enter. See [`ListenerKind::Container`].
    pub(crate) async fn serve_container(
        &self,
        sockets: &PodSockets,
        source: &ServiceName,
        reach: SharedReach,
        aliases: OutsideNames,
    ) -> io::Result<DropGuard> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();

        let zone = self.zone()?.with_aliases(aliases);
        for socket in &sockets.dns {
            let server = DnsServer::for_container(socket.try_clone()?, zone.clone(), Arc::clone(&self.dns.pod_counts))?;
            let serve = self.state.proxy.drain.clone().while_active(server);
            spawn(stop.clone().run_until_cancelled_owned(serve));
        }

        let listener =
            ListenerConfig { source: Some(source.clone()), ..ListenerConfig::new(ListenerKind::Container(reach)) };
        self.accept(sockets, listener, stop).await?;
        Ok(guard)
    }

    fn zone(&self) -> io::Result<Zone> {
        let proxy = &self.state.proxy;
        Zone::try_new(&proxy.suffix, Arc::clone(&proxy.discovery.vips)).map_err(io::Error::other)
    }

    async fn accept(&self, sockets: &PodSockets, listener: ListenerConfig, stop: CancellationToken) -> io::Result<()> {
        self.dns.syn_filters.add(sockets.syn_filter(self.state.discovery.vips.range())?, stop.clone());

        let listener = LiveListener::new(listener, stop);
        for shard in &self.shards {
            // Sending fails only if the node is stopping.
            let _ = shard.send((sockets.capture.try_clone()?, listener.clone())).await;
        }
        Ok(())
    }

    /// Whether a later process takes the new connections.
    pub fn is_retired(&self) -> bool {
        self.state.proxy.drain.is_retired()
    }

    /// Why this node is not connected to the mesh.
    pub fn mesh_problem(&self) -> Option<String> {
        let alone = || self.state.is_alone().then(|| "no other member responds".to_owned());
        self.state.check_ready().err().or_else(alone)
    }

    /// Sets additional results of `starling check`, and the reason why `/ready` fails.
    pub fn set_status(&self, checks: Vec<CheckReport>, not_ready: Option<String>) {
        self.state.workload_status.store(Arc::new(WorkloadStatus { checks, not_ready }));
    }
}

/// Additional results of `starling check` about pods or containers, and the reason why `/ready` fails.
#[derive(Debug, Default)]
pub(crate) struct WorkloadStatus {
    pub(crate) checks: Vec<CheckReport>,
    pub(crate) not_ready: Option<String>,
}
