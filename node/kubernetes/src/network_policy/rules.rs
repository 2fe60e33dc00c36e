//! Decides on a connection by the network policies of a cluster, as its network plugin would.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use starling_identity::service_account;

use super::plugin_policy::PluginPolicy;
use super::spec::{Direction, Labels, NetworkPolicy, Peer, PolicySpec, Rule, Transport};
use crate::api::Objects;
use crate::objects::{Namespace, Pod, cluster_id};
use crate::plan::Workload;

/// Another version may read the stored rules, so fields are only ever added.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Rules {
    pub(super) cluster: u64,
    /// By namespace and name.
    pub(super) policies: BTreeMap<String, BTreeMap<String, PolicySpec>>,
    pub(super) namespaces: BTreeMap<String, Labels>,
    /// The pods with a sidecar, by the name of their node of the mesh. They describe neither themselves nor their callers.
    pub(super) sidecars: BTreeMap<String, SelectablePod>,
    /// Only node agents have them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) plugin_policies: Vec<PluginPolicy>,
}

/// A pod as policies see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SelectablePod {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) ip: Option<IpAddr>,
    pub(super) labels: Labels,
    pub(super) named_ports: BTreeMap<String, u16>,
}

impl From<&Workload> for SelectablePod {
    fn from(workload: &Workload) -> Self {
        Self {
            namespace: workload.namespace.clone(),
            name: workload.name.clone(),
            ip: workload.ip,
            labels: workload.labels.clone(),
            named_ports: workload.named_ports.clone(),
        }
    }
}

/// One end of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum Party<'p> {
    Pod(&'p SelectablePod),
    /// Anything but a known pod of this cluster.
    Address(IpAddr),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Connection<'c> {
    pub(super) from: Party<'c>,
    pub(super) to: Party<'c>,
    pub(super) transport: Transport,
    pub(super) port: u16,
}

impl Rules {
    pub(crate) fn new(
        policies: &Objects<NetworkPolicy>,
        namespaces: &Objects<Namespace>,
        sidecars: &Objects<Pod>,
    ) -> Self {
        let mut rules = Self { cluster: cluster_id(namespaces), ..Self::default() };
        for ((namespace, name), policy) in policies {
            rules.policies.entry(namespace.clone()).or_default().insert(name.clone(), policy.spec.clone());
        }
        for ((_, name), namespace) in namespaces {
            rules.namespaces.insert(name.clone(), namespace.metadata.labels.clone());
        }

        for ((namespace, name), pod) in sidecars.iter().filter(|(_, pod)| !pod.spec.host_network) {
            let sidecar = SelectablePod {
                namespace: namespace.clone(),
                name: name.clone(),
                ip: pod.status.ip.parse().ok(),
                labels: pod.metadata.labels.clone(),
                named_ports: pod.named_ports(),
            };
            rules.sidecars.insert(service_account::node_name(name, namespace), sidecar);
        }
        rules
    }

    pub(crate) fn with_plugin_policies(self, plugin_policies: Vec<PluginPolicy>) -> Self {
        Self { plugin_policies, ..self }
    }

    /// Whether the cluster has any `NetworkPolicy`.
    pub(crate) fn has_policies(&self) -> bool {
        !self.policies.is_empty()
    }

    /// The names of the policies that select a pod.
    pub(super) fn selecting(&self, namespace: &str, labels: &Labels) -> impl Iterator<Item = (&String, &PolicySpec)> {
        self.policies.get(namespace).into_iter().flatten().filter(|(_, policy)| policy.pod_selector.matches(labels))
    }

    /// Whether the policies of one end allow a connection. A pod that none restricts in this direction allows all.
    pub(super) fn allows(&self, direction: Direction, connection: &Connection<'_>) -> bool {
        let (own, other) = match direction {
            Direction::Ingress => (connection.to, connection.from),
            Direction::Egress => (connection.from, connection.to),
        };
        let Party::Pod(pod) = own else { return true };
        if matches!(other, Party::Pod(other) if other.name == pod.name && other.namespace == pod.namespace) {
            return true;
        }

        let policies = self.selecting(&pod.namespace, &pod.labels);
        let mut restrictions = policies.filter_map(|(_, policy)| policy.rules(direction)).peekable();
        let matches = |rule: &Rule| {
            let has_peer = rule.peers.is_empty() || rule.peers.iter().any(|peer| self.is_peer(peer, pod, other));
            has_peer && connection.has_port_of(rule)
        };
        restrictions.peek().is_none() || restrictions.flatten().any(matches)
    }

    /// Whether a policy restricts the calls to a pod.
    pub(crate) fn restrict_ingress(&self, namespace: &str, labels: &Labels) -> bool {
        self.selecting(namespace, labels).any(|(_, policy)| policy.rules(Direction::Ingress).is_some())
    }

    /// Whether no caller can reach this TCP port by its address alone.
    pub(super) fn admit_only_pods(&self, pod: &SelectablePod, port: u16) -> bool {
        let connection = Connection { from: Party::Pod(pod), to: Party::Pod(pod), transport: Transport::Tcp, port };
        let admits_addresses =
            |rule: &Rule| rule.peers.is_empty() || rule.peers.iter().any(|peer| peer.ip_block.is_some());

        let policies = self.selecting(&pod.namespace, &pod.labels);
        let mut rules = policies.filter_map(|(_, policy)| policy.rules(Direction::Ingress)).flatten();
        self.restrict_ingress(&pod.namespace, &pod.labels)
            && !rules.any(|rule| admits_addresses(rule) && connection.has_port_of(rule))
    }

    /// Whether `other` is this peer in a rule for the pod `own`.
    pub(super) fn is_peer(&self, peer: &Peer, own: &SelectablePod, other: Party<'_>) -> bool {
        if let Some(block) = &peer.ip_block {
            return other.ip().is_some_and(|ip| block.contains(ip));
        }
        let Party::Pod(other) = other else { return false };

        let has_namespace = match &peer.namespace_selector {
            Some(selector) => self.namespaces.get(&other.namespace).is_some_and(|labels| selector.matches(labels)),
            None => other.namespace == own.namespace,
        };
        has_namespace && peer.pod_selector.as_ref().is_none_or(|selector| selector.matches(&other.labels))
    }
}

impl Party<'_> {
    const fn ip(self) -> Option<IpAddr> {
        match self {
            Self::Pod(pod) => pod.ip,
            Self::Address(ip) => Some(ip),
        }
    }
}

impl Connection<'_> {
    fn has_port_of(&self, rule: &Rule) -> bool {
        let named = match self.to {
            Party::Pod(pod) => Some(&pod.named_ports),
            Party::Address(_) => None,
        };
        rule.ports.is_empty() || rule.ports.iter().any(|range| range.contains(self.transport, self.port, named))
    }
}

impl fmt::Display for Party<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pod(pod) => write!(f, "{}/{}", pod.namespace, pod.name),
            Self::Address(ip) => ip.fmt(f),
        }
    }
}

impl fmt::Display for Connection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {} port {}", self.from, self.to, self.port)
    }
}
