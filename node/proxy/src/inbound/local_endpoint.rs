//! One port of a local instance, with its policy and its load.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_balancing::{ConcurrencyLimit, ConcurrencyLimiter, DownstreamRetryRate, LoadMeter, Timeline};
use starling_config::Health;
use starling_proto::mesh::v1;
use starling_proto::{Hold, InstanceName, Place, Protocol, ServiceName, SpiffeId, TraceparentMode};
use starling_quota::{Quotas, ServiceQuota};
use starling_telemetry::EndpointTraffic;

use crate::inbound::application::Application;
use crate::inbound::health_status::HealthStatus;
use crate::inbound::hold_status::HoldStatus;
use crate::inbound::local_pod::LocalPod;
use crate::protection::LivePolicy;

/// A local endpoint of a service.
#[derive(Debug)]
pub struct LocalEndpoint {
    /// Name of the service.
    pub service: ServiceName,
    /// Name of its instance.
    pub instance: InstanceName,
    /// Distinguishes the endpoints of one service on this node.
    pub number: u32,
    /// Whether it takes requests, apart from its health checks.
    pub readiness: Readiness,
    /// The application that serves the requests.
    pub application: Application,
    /// Protocol of the application.
    pub protocol: Protocol,
    /// Port that clients use.
    pub port: u16,
    /// Name of the port; may be empty.
    pub port_name: Arc<str>,
    /// Labels for endpoint selection.
    pub labels: BTreeMap<String, String>,
    /// The value of its label `version`.
    pub version: Option<Arc<str>>,
    /// Controls the `traceparent` header for the application. Overrides the setting of the mesh and of an ingress.
    pub traceparent: Option<TraceparentMode>,
    /// Callers of other namespaces need an Allow rule.
    pub is_private: bool,
    /// The place of its instance. `None` for the undeclared ports of a pod, which belong to no service.
    pub place: Option<Place>,
    pub(super) hold: HoldStatus,
    /// Active health check; `None`: the health follows from the requests.
    pub health: Option<Health>,
    /// Limits concurrent requests.
    pub limiter: Arc<ConcurrencyLimiter>,
    /// Traffic counters of this endpoint. Set only once the node has several endpoints of the service, so that a single
    /// endpoint does not count each request twice.
    pub traffic: OnceLock<Arc<EndpointTraffic>>,
    /// The authorization policy for its callers.
    pub(crate) policy: LivePolicy,
    /// Set if the endpoint leads to undeclared ports of a pod.
    pub(super) pod: Option<LocalPod>,
    tunnels: Mutex<Option<Tunnels>>,
    has_served_http: AtomicBool,
    /// Shared by all endpoints of the service. Set when the endpoint is offered.
    quota: Option<Arc<ServiceQuota>>,
    /// The quotas of the other service names of the same program.
    pub(super) sibling_quotas: ArcSwap<Vec<SiblingQuota>>,
    pub(super) meter: LoadMeter,
    /// The results of its health checks.
    pub status: Arc<HealthStatus>,
    /// For an application with protocol `detect` or `http`: it accepted a connection, but does not support HTTP/2.
    is_http1: AtomicBool,
}

/// The quota of another service that leads to the same socket.
#[derive(Debug)]
pub(super) struct SiblingQuota {
    pub(super) service: ServiceName,
    /// The port under that name.
    pub(super) port: u16,
    pub(super) quota: Arc<ServiceQuota>,
}

/// State of an endpoint according to its orchestrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// Serves requests.
    Ready,
    /// Announced as unhealthy, because the program has not opened a port yet. Requests are still accepted: the port may open
    /// before callers know.
    Starting,
    /// Announced as unhealthy, because the container fails its engine's check or is paused. It serves if no endpoint is healthy.
    Failing,
    /// Announced as unhealthy; its requests are refused.
    NotReady,
    /// Announced as draining; serves requests only while no other endpoint can.
    Terminating,
}

/// TCP connections to an HTTP service, whose requests no node has seen.
#[derive(Debug, Clone)]
pub struct Tunnels {
    /// Number of connections. The count restarts after an hour without any.
    pub count: u64,
    /// The node that opened the last one.
    pub last_from: SpiffeId,
    last_at: Instant,
}

impl Tunnels {
    fn is_recent(&self) -> bool {
        self.last_at.elapsed() < Duration::from_hours(1)
    }
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
pub struct InFlight {
    endpoint: Arc<LocalEndpoint>,
    /// Number of requests in flight when this one began, including itself.
    concurrent: u32,
}

fn limiter(policy: ConcurrencyLimit) -> Arc<ConcurrencyLimiter> {
    Arc::new(ConcurrencyLimiter::new(policy, timeline()))
}

fn timeline() -> Timeline {
    Timeline::starting(Instant::now())
}

impl LocalEndpoint {
    /// Creates an endpoint without load.
    #[must_use]
    pub fn new(service: ServiceName, application: Application, protocol: Protocol, port: u16) -> Self {
        Self {
            service,
            instance: InstanceName::from_lossy(""),
            number: 0,
            readiness: Readiness::Ready,
            application,
            protocol,
            port,
            port_name: Arc::default(),
            labels: BTreeMap::new(),
            version: None,
            traceparent: None,
            is_private: false,
            place: None,
            hold: HoldStatus::default(),
            health: None,
            limiter: limiter(ConcurrencyLimit::Off),
            traffic: OnceLock::new(),
            policy: LivePolicy::default(),
            pod: None,
            tunnels: Mutex::default(),
            has_served_http: AtomicBool::new(false),
            quota: None,
            sibling_quotas: ArcSwap::default(),
            meter: LoadMeter::new(timeline()),
            status: Arc::default(),
            is_http1: AtomicBool::new(false),
        }
    }

    /// Sets the concurrency limit.
    #[must_use]
    pub fn with_limit(self, policy: ConcurrencyLimit) -> Self {
        Self { limiter: limiter(policy), ..self }
    }

    pub(super) fn with_quota(self, quotas: &Quotas) -> Self {
        Self { quota: Some(quotas.service(&self.service)), ..self }
    }

    /// The quota of its service, if that has limits.
    pub(crate) fn quota(&self) -> Option<&ServiceQuota> {
        self.quota.as_deref().filter(|quota| quota.has_limits())
    }

    /// Whether its own quota or that of a sibling has limits.
    pub(super) fn has_limits(&self) -> bool {
        self.quota().is_some() || self.sibling_quotas.load().iter().any(|sibling| sibling.quota.has_limits())
    }

    /// The calls that the endpoint does not get.
    pub fn hold(&self) -> Hold {
        self.hold.current.load()
    }

    /// Whether the endpoint has had a TCP connection that was not HTTP.
    pub fn has_connections(&self) -> bool {
        self.hold.has_connections()
    }

    /// Whether the endpoint is held, and programs call its address.
    pub fn has_local_callers(&self) -> bool {
        self.hold.has_local_callers(self.meter.in_flight() > 0)
    }

    /// Remembers that an endpoint of protocol `detect` gets HTTP.
    pub(crate) fn on_http_request(&self) {
        if self.protocol == Protocol::Detect && !self.has_served_http.load(Ordering::Relaxed) {
            self.has_served_http.store(true, Ordering::Relaxed);
        }
    }

    /// Counts a TCP connection from this node, if the endpoint expects HTTP.
    pub(crate) fn on_tunnel(&self, from: &SpiffeId) {
        if self.protocol.is_http() || self.has_served_http.load(Ordering::Relaxed) {
            let mut tunnels = self.tunnels.lock();
            let count = tunnels.take().filter(Tunnels::is_recent).map_or(0, |tunnels| tunnels.count);
            *tunnels = Some(Tunnels { count: count + 1, last_from: from.clone(), last_at: Instant::now() });
        }
    }

    /// The endpoint's recent TCP connections, if it expects HTTP.
    pub fn tunnels(&self) -> Option<Tunnels> {
        self.tunnels.lock().clone().filter(Tunnels::is_recent)
    }

    /// Counts a request as in flight.
    #[must_use]
    pub fn begin_request(self: &Arc<Self>) -> InFlight {
        InFlight { concurrent: self.meter.begin(), endpoint: Arc::clone(self) }
    }

    /// Whether the application is known not to support HTTP/2.
    pub fn is_http1_only(&self) -> bool {
        self.is_http1.load(Ordering::Relaxed)
    }

    /// Stores the detected protocol. It is reset after a failure, because another program may have replaced the
    /// application.
    pub fn set_http1_only(&self, is_http1: bool) {
        self.is_http1.store(is_http1, Ordering::Relaxed);
    }

    /// Load report for clients, which is part of each response.
    #[must_use]
    pub fn load(&self, epoch: u32, downstream_retries: DownstreamRetryRate) -> v1::Load {
        v1::Load {
            in_flight: self.meter.in_flight(),
            latency_us: self.meter.latency_us(),
            limit: self.limiter.limit(),
            epoch,
            retry_permille: downstream_retries.permille,
            retry_tiers: downstream_retries.tiers,
        }
    }
}

impl InFlight {
    /// Records the latency of a response. Do not call it for failures: failing fast is not low latency.
    pub fn on_response(&self, latency: Duration, now: Instant) {
        self.endpoint.meter.on_response(self.concurrent, latency, now);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.endpoint.meter.end();
    }
}
