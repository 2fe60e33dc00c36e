//! The decisions of one node agent. It knows the labels of its own pods and of sidecars, so a call between two node agents
//! is decided by the serving one, from the caller's description of its pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use starling_agent::pod_filter::{Blocked, InboundCall, OutboundCall, PodFilter};
use starling_identity::PeerIdentity;
use starling_policy::Policies;
use starling_proto::mesh::v1;
use starling_proto::{POD_SUFFIX, Protocol, ServiceName};

use super::denials::Denials;
use super::plugin_policy::PluginPolicy;
use super::rules::{Connection, Party, Rules, SelectablePod};
use super::spec::{Direction, Transport};
use crate::plan::Workload;

/// A workload of this node with its network namespace.
pub(crate) struct LocalPod<'p> {
    pub(crate) workload: &'p Workload,
    pub(crate) netns: Option<PathBuf>,
    pub(crate) ips: &'p [IpAddr],
}

pub(crate) struct Filter {
    rules: Arc<Rules>,
    is_enforced: bool,
    /// The end of the names of this installation's members.
    own_suffix: String,
    /// Stands for all pods of the import gateway.
    gateway: SelectablePod,
    gateway_service: Option<ServiceName>,
    imported: BTreeSet<ServiceName>,
    /// By the path of their network namespace.
    callers: BTreeMap<PathBuf, Caller>,
    /// `None` for the address of the node or of a Service, which no policy selects.
    servers: BTreeMap<IpAddr, Option<Server>>,
    denials: Arc<Denials>,
    /// `None` if there are no plugin policies, or calls bypass them.
    plugin_guard: Option<PluginGuard>,
}

/// Requires an Allow rule for the calls that a plugin policy may forbid.
pub(super) struct PluginGuard {
    pub(super) mesh_policies: Policies,
    pub(super) refusals: Arc<Denials>,
}

impl PluginGuard {
    fn refuse(&self, call: String, service: &ServiceName, policy: &PluginPolicy) -> Blocked {
        tracing::debug!(call, %policy, "a call lacks the Allow rule that a plugin policy requires");
        self.refusals.record_call(call);
        Blocked::NoAllowRule(format!("{}, and {service} has none for this caller; {}", policy.effect(), policy.hint()))
    }
}

struct Caller {
    pod: Arc<SelectablePod>,
    /// The pod's identity in the mesh.
    source: Option<ServiceName>,
    /// The index of the first plugin policy that may restrict the pod's egress.
    plugin_policy: Option<usize>,
    /// The encoded [`v1::CallerPod`], without and with `needs_egress_rule`.
    description: Bytes,
    undecided_description: Bytes,
}

struct Server {
    pod: Arc<SelectablePod>,
    /// Only routes send this pod calls through the mesh, so audit mode must not open it.
    is_route_backend: bool,
    /// The index of the first plugin policy that may restrict the pod's ingress.
    plugin_policy: Option<usize>,
}

impl Filter {
    pub(super) fn new(rules: Arc<Rules>, is_enforced: bool, own_namespace: &str, denials: Arc<Denials>) -> Self {
        let labels = [("app.kubernetes.io/name", "starling"), ("app.kubernetes.io/component", "gateway")];
        let gateway = SelectablePod {
            namespace: own_namespace.to_owned(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..SelectablePod::default()
        };

        Self {
            rules,
            is_enforced,
            own_suffix: format!(".{own_namespace}{POD_SUFFIX}"),
            gateway,
            gateway_service: ServiceName::try_new(own_namespace, "starling-gateway").ok(),
            imported: BTreeSet::new(),
            callers: BTreeMap::new(),
            servers: BTreeMap::new(),
            denials,
            plugin_guard: None,
        }
    }

    pub(super) fn set_plugin_guard(&mut self, guard: PluginGuard) {
        self.plugin_guard = Some(guard);
    }

    pub(super) fn set_imported(&mut self, imported: BTreeSet<ServiceName>) {
        self.imported = imported;
    }

    pub(super) fn add(&mut self, LocalPod { workload, netns, ips }: &LocalPod<'_>) {
        if !workload.has_sandbox {
            self.servers.extend(workload.ip.map(|ip| (ip, None)));
            return;
        }

        let own_ips = ips.iter().copied().filter(|ip| !ip.is_loopback());
        let ip = workload.ip.or_else(|| own_ips.clone().next());
        let pod = Arc::new(SelectablePod { ip, ..SelectablePod::from(*workload) });

        let is_route_backend =
            !workload.offers.is_empty() && workload.offers.iter().all(|offer| offer.is_route_backend);
        let plugin_policy = self.plugin_policy_for_ingress(&workload.namespace);
        let server = || Server { pod: Arc::clone(&pod), is_route_backend, plugin_policy };
        self.servers.extend(own_ips.map(|ip| (ip, Some(server()))));

        if let Some(netns) = netns {
            let description = self.describe(&pod, false);
            let undecided_description = self.describe(&pod, true);
            let source =
                workload.account.as_ref().and_then(|account| ServiceName::try_new(&pod.namespace, account).ok());
            let plugin_policy =
                self.rules.plugin_policies.iter().position(|policy| policy.restricts_egress(&pod.namespace));

            let caller = Caller { pod, source, plugin_policy, description, undecided_description };
            self.callers.insert(netns.clone(), caller);
        }
    }

    pub(super) fn add_server(&mut self, ip: IpAddr, pod: SelectablePod) {
        self.servers.insert(ip, Some(Server { pod: pod.into(), is_route_backend: false, plugin_policy: None }));
    }

    fn plugin_policy_for_ingress(&self, namespace: &str) -> Option<usize> {
        self.rules.plugin_policies.iter().position(|policy| policy.restricts_ingress(namespace))
    }

    /// The serving node may not know the caller's plugin policies, so the calling node looks for the Allow rule.
    fn check_plugin_egress(&self, caller: &Caller, service: &ServiceName) -> Result<(), Blocked> {
        let Some((guard, index)) = self.plugin_guard.as_ref().zip(caller.plugin_policy) else { return Ok(()) };
        if caller.source.as_ref().is_some_and(|source| guard.mesh_policies.allows_caller(service, source)) {
            return Ok(());
        }

        let call = format!("{} -> {service}", Party::Pod(&caller.pod));
        Err(guard.refuse(call, service, &self.rules.plugin_policies[index]))
    }

    /// If the port has an Allow policy, the proxy looks for the matching rule next.
    fn check_plugin_ingress(&self, call: &InboundCall<'_>) -> Result<(), Blocked> {
        let Some(guard) = &self.plugin_guard else { return Ok(()) };
        if call.has_allow_policy {
            return Ok(());
        }

        let index = match self.servers.get(&call.target.ip()) {
            Some(server) => server.as_ref().and_then(|server| server.plugin_policy),
            // A pod that was deleted by force may still run.
            None => self.plugin_policy_for_ingress(call.service.namespace()),
        };
        let Some(index) = index else { return Ok(()) };

        let caller = call.source.map_or_else(|| "unknown".to_owned(), ToString::to_string);
        Err(guard.refuse(format!("{caller} -> {}", call.service), call.service, &self.rules.plugin_policies[index]))
    }

    fn describe(&self, pod: &SelectablePod, needs_egress_rule: bool) -> Bytes {
        let description = v1::CallerPod {
            cluster: self.rules.cluster,
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            ip: pod.ip.map_or_default(|ip| ip.to_string()),
            labels: pod.labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(","),
            needs_egress_rule,
        };
        description.encode_to_vec().into()
    }

    /// Whether the peer is a node agent of this installation. A long node name loses its namespace, so the right to run the
    /// gateway also counts: only node agents have it.
    fn is_node_agent(&self, peer: &PeerIdentity) -> bool {
        let name = peer.spiffe.node();
        let may_run_gateway = || self.gateway_service.as_ref().is_some_and(|gateway| peer.may_run(gateway));
        name.ends_with(&self.own_suffix) || (name.ends_with(POD_SUFFIX) && may_run_gateway())
    }

    /// Whether the service is imported, and the caller may connect to the import gateway. A pod outside the mesh would reach
    /// the service that way.
    fn may_import(&self, service: &ServiceName, connection: &Connection<'_>) -> bool {
        let to_gateway = Connection { to: Party::Pod(&self.gateway), port: 0, ..*connection };
        self.imported.contains(service) && self.rules.allows(Direction::Egress, &to_gateway)
    }

    fn check(&self, direction: Direction, connection: &Connection<'_>, is_enforced: bool) -> Result<(), Blocked> {
        if self.rules.allows(direction, connection) { Ok(()) } else { self.deny(direction, connection, is_enforced) }
    }

    /// Records a forbidden call. Returns an error only if the policies are enforced.
    fn deny(&self, direction: Direction, connection: &Connection<'_>, is_enforced: bool) -> Result<(), Blocked> {
        self.denials.record(direction, connection);

        if !is_enforced {
            return Ok(());
        }
        match direction {
            Direction::Ingress => Err(Blocked::Ingress),
            Direction::Egress => Err(Blocked::Egress),
        }
    }
}

impl PodFilter for Filter {
    fn check_outbound(&self, call: &OutboundCall<'_>) -> Result<Bytes, Blocked> {
        let OutboundCall { peer, endpoint, .. } = *call;
        let Some(caller) = self.callers.get(call.netns) else {
            // The pod was deleted by force, and still has a connection.
            let may_be_restricted = self.plugin_guard.is_some() || (self.is_enforced && self.rules.has_policies());
            return if may_be_restricted { Err(Blocked::Egress) } else { Ok(Bytes::new()) };
        };

        self.check_plugin_egress(caller, &endpoint.key.service)?;
        if !self.rules.has_policies() {
            return Ok(caller.description.clone());
        }

        // The endpoint for the undeclared ports of a pod has no port. That of a VM listens on loopback.
        let address = endpoint.pod_address().unwrap_or_else(|| (endpoint.address.ip(), endpoint.port).into());
        let sidecar = self.rules.sidecars.get(peer.spiffe.node());
        let connection = Connection {
            from: Party::Pod(&caller.pod),
            to: sidecar.map_or(Party::Address(address.ip()), Party::Pod),
            transport: if endpoint.protocol == Protocol::Udp { Transport::Udp } else { Transport::Tcp },
            port: if address.port() == 0 { call.port } else { address.port() },
        };

        if !self.rules.allows(Direction::Egress, &connection) && !self.may_import(&endpoint.key.service, &connection) {
            // Only the serving node agent knows the labels of the called pod, so that agent must check the egress rules.
            if sidecar.is_none() && self.is_node_agent(peer) {
                return Ok(caller.undecided_description.clone());
            }
            self.deny(Direction::Egress, &connection, self.is_enforced)?;
        }

        self.check(Direction::Ingress, &connection, self.is_enforced)?;
        Ok(caller.description.clone())
    }

    fn check_inbound(&self, call: &InboundCall<'_>) -> Result<(), Blocked> {
        self.check_plugin_ingress(call)?;

        // A link gateway is in the namespace of the node agents, but speaks only for its own pod.
        let sidecar = self.rules.sidecars.get(call.peer.spiffe.node());
        let is_described = !call.caller_pod.is_empty() && sidecar.is_none() && self.is_node_agent(call.peer);
        let description = if is_described { v1::CallerPod::decode(call.caller_pod).ok() } else { None };
        let needs_egress_rule = description.as_ref().is_some_and(|pod| pod.needs_egress_rule);

        // A pod may offer a service of another namespace.
        let server = self.servers.get(&call.target.ip());
        let pods = sidecar.into_iter().chain(server.into_iter().flatten().map(|server| &*server.pod));
        let mut namespaces = pods.map(|pod| &*pod.namespace).chain([call.service.namespace()]);
        if !needs_egress_rule && !namespaces.any(|namespace| self.rules.policies.contains_key(namespace)) {
            return Ok(());
        }

        let server = match server {
            Some(server) => server.as_ref(),
            None if self.is_enforced => return Err(Blocked::PodIsGone),
            None => return Ok(()),
        };
        let is_enforced = self.is_enforced || server.is_some_and(|server| server.is_route_backend);

        let described = description.filter(|pod| pod.cluster == self.rules.cluster).map(SelectablePod::from);
        let caller = described.as_ref().or(sidecar);
        let connection = Connection {
            from: caller.map_or(Party::Address(call.peer_ip), Party::Pod),
            to: server.map_or(Party::Address(call.target.ip()), |server| Party::Pod(&server.pod)),
            transport: if call.is_udp { Transport::Udp } else { Transport::Tcp },
            port: call.target.port(),
        };

        if needs_egress_rule && caller.is_none() {
            // The selectors of another cluster match no pod here.
            self.deny(Direction::Egress, &connection, is_enforced)?;
        } else if needs_egress_rule || sidecar.is_some() {
            self.check(Direction::Egress, &connection, is_enforced)?;
        }
        self.check(Direction::Ingress, &connection, is_enforced)
    }
}

impl From<v1::CallerPod> for SelectablePod {
    fn from(pod: v1::CallerPod) -> Self {
        let labels = pod.labels.split(',').filter_map(|label| label.split_once('='));
        Self {
            ip: pod.ip.parse().ok(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            namespace: pod.namespace,
            name: pod.name,
            ..Self::default()
        }
    }
}
