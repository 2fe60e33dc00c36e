//! State that all shards share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use starling_config::Config;
use starling_connection::Connection;
use starling_connection::drain::DrainWatch;
use starling_http::bulk_prediction::BulkPredictor;
use starling_identity::IdentityStore;
use starling_telemetry::{ContextPropagation, Telemetry};

use crate::attest::Attestor;
use crate::discovery::Discovery;
use crate::downstream_retries::DownstreamRetries;
use crate::inbound::{InboundState, LocalServices};
use crate::links::Links;
use crate::non_http_clients::NonHttpClients;
use crate::parking::Parking;
use crate::pods::filter::SharedPodFilter;
use crate::public_sites::PublicSites;
use crate::refused_proxy_header::LastRefusedProxyHeader;
use crate::relay::datagrams::FlowSettings;
use crate::relay::{BodyMoves, Handovers, Pausable, Pauses};
use crate::settings::Settings;

/// State shared by all shards. Each part is immutable, atomic, or replaced as a whole, so that requests take no lock.
pub struct ProxyState {
    /// The configuration in effect.
    pub settings: ArcSwap<Settings>,
    /// The services of the mesh, with their routes and addresses.
    pub discovery: Arc<Discovery>,
    /// The services that this node offers.
    pub inbound: InboundState,
    /// The certificate of this node.
    pub identity: IdentityStore,
    /// Domain of the mesh's DNS names.
    pub suffix: String,
    /// Whether the node drains, as local programs see it.
    pub drain: DrainWatch,
    /// The same for other nodes, ingresses and links, to which the node closes first.
    pub outside_drain: DrainWatch,
    /// Connections that wait for a restart of this agent or of its peer.
    pub parking: Arc<Parking>,
    /// Metrics, access log and traces.
    pub telemetry: Arc<Telemetry>,
    /// Counts of connections to destinations outside the mesh.
    pub passthrough_counts: Arc<PassthroughCounts>,
    /// Retries further down the call chain, as reported to clients.
    pub downstream_retries: DownstreamRetries,
    /// Clients of HTTP services that do not speak HTTP.
    pub non_http_clients: NonHttpClients,
    /// Points to a load balancer whose settings do not match those of its ingress.
    pub refused_proxy_header: LastRefusedProxyHeader,
    /// The network policies of a node agent's cluster.
    pub pod_filter: SharedPodFilter,
    /// The sites of an ingress with `acme`.
    pub sites: PublicSites,
    /// The links to other meshes.
    pub links: Links,
    /// Deadlines and priorities that requests inherit from the request they are made for.
    pub(crate) context_propagation: Arc<ContextPropagation>,
    /// TCP relays that moved to dedicated connections.
    pub(crate) handovers: Arc<Handovers>,
    /// Bodies that can move to dedicated connections.
    pub(crate) body_moves: Arc<BodyMoves>,
    /// TCP relays that can pause.
    pub(crate) pauses: Arc<Pauses>,
    /// Predicts which responses are large.
    pub(crate) bulk_predictor: Arc<BulkPredictor>,
}

impl ProxyState {
    /// The state of a node that starts. Its start gate is closed.
    pub fn new(
        config: &Config,
        identity: IdentityStore,
        discovery: Arc<Discovery>,
        local_services: LocalServices,
        telemetry: Arc<Telemetry>,
        drain: DrainWatch,
    ) -> Self {
        let attestor = Arc::new(Attestor::new(config, &[], &identity.load()));
        let passthrough_counts = Arc::new(PassthroughCounts::default());
        telemetry.on_render({
            let passthrough_counts = Arc::clone(&passthrough_counts);
            move || passthrough_counts.publish()
        });

        let parking = Arc::new(Parking::new(config.mesh.outage_grace, config.node.shards.get()));
        telemetry.on_render({
            let parking = Arc::clone(&parking);
            move || parking.publish()
        });

        let handovers = Arc::default();
        let (pauses, moving_responses) = Pauses::new();
        Self {
            settings: ArcSwap::from_pointee(Settings::new(config, attestor)),
            discovery,
            inbound: InboundState::new(local_services),
            identity,
            suffix: config.dns.suffix.clone(),
            outside_drain: drain.for_outside(),
            drain,
            parking,
            telemetry,
            passthrough_counts,
            downstream_retries: DownstreamRetries::default(),
            non_http_clients: NonHttpClients::default(),
            refused_proxy_header: LastRefusedProxyHeader::default(),
            sites: PublicSites::default(),
            links: Links::default(),
            pod_filter: SharedPodFilter::default(),
            context_propagation: Arc::default(),
            body_moves: Arc::new(BodyMoves::new(Arc::clone(&handovers), moving_responses)),
            handovers,
            pauses: Arc::new(pauses),
            bulk_predictor: Arc::default(),
        }
    }

    /// The drain as a client sees it, which is outside this host or not.
    pub(crate) const fn drain_for(&self, is_outside: bool) -> &DrainWatch {
        if is_outside { &self.outside_drain } else { &self.drain }
    }

    /// Registers a tunnel, so that it can pause for a restart. `None` if `tunnel` is 0, which means that it cannot pause.
    pub(crate) fn pausable(&self, tunnel: u64, connection: &Connection) -> Option<Pausable> {
        self.pauses.add(tunnel, connection, self.parking.ticket())
    }

    /// Settings for a UDP flow that begins now.
    pub(crate) fn flow_settings(&self) -> FlowSettings<'_> {
        let idle_timeout = self.settings.load().limits.flow_timeout;
        FlowSettings { telemetry: &self.telemetry, idle_timeout, is_draining: self.drain.is_started() }
    }
}

/// Connections to hosts outside the mesh by result: `starling_passed_connections_total{result}`.
#[derive(Debug, Default)]
pub struct PassthroughCounts {
    pub(crate) passed: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) looped: AtomicU64,
}

impl PassthroughCounts {
    /// Number of the node's own connections that traffic capture redirected back to it.
    pub fn looped(&self) -> u64 {
        self.looped.load(Ordering::Relaxed)
    }

    /// Publishes the counts by the macros of `metrics`.
    fn publish(&self) {
        for (result, count) in
            [("passed", &self.passed), ("refused", &self.refused), ("failed", &self.failed), ("looped", &self.looped)]
        {
            let count = count.load(Ordering::Relaxed);
            metrics::counter!("starling_passed_connections_total", "result" => result).absolute(count);
        }
    }
}
