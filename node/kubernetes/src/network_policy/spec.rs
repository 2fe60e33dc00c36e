//! The resource `NetworkPolicy` of `networking.k8s.io/v1`. The agent stores it in the same form.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{ParseExpressionError, SelectorExt};
use serde::{Deserialize, Serialize};

use crate::objects::Port;

pub(crate) type Labels = BTreeMap<String, String>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct NetworkPolicy {
    pub(super) spec: PolicySpec,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PolicySpec {
    pub(super) pod_selector: Selector,
    /// The API server fills in the default.
    policy_types: Vec<Direction>,
    ingress: Vec<Rule>,
    egress: Vec<Rule>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

impl PolicySpec {
    /// `None` if the policy does not restrict ingress.
    pub(super) fn without_egress(&self) -> Option<Self> {
        let ingress = self.rules(Direction::Ingress)?.to_vec();
        let policy_types = vec![Direction::Ingress];
        Some(Self { pod_selector: self.pod_selector.clone(), policy_types, ingress, egress: Vec::new() })
    }

    /// `None` if the policy does not restrict this direction.
    pub(super) fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        let rules = match direction {
            Direction::Ingress => &self.ingress,
            Direction::Egress => &self.egress,
        };
        self.policy_types.contains(&direction).then_some(rules)
    }
}

/// An empty list matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Rule {
    #[serde(alias = "from", alias = "to")]
    pub(super) peers: Vec<Peer>,
    pub(super) ports: Vec<PortRange>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Peer {
    pub(super) pod_selector: Option<Selector>,
    pub(super) namespace_selector: Option<Selector>,
    pub(super) ip_block: Option<IpBlock>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IpBlock {
    cidr: Cidr,
    #[serde(default)]
    except: Vec<Cidr>,
}

/// Older API servers accept forms such as `010.0.0.0/8`. One of them must not hide the whole policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum Cidr {
    Valid(IpNet),
    Unreadable(String),
}

impl IpBlock {
    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        let is_outside = |cidr: &Cidr| matches!(cidr, Cidr::Valid(net) if !net.contains(&ip));
        matches!(self.cidr, Cidr::Valid(net) if net.contains(&ip)) && self.except.iter().all(is_outside)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PortRange {
    protocol: Transport,
    port: Option<Port>,
    end_port: Option<u16>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum Transport {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

impl PortRange {
    /// `named`: the ports of the called pod.
    pub(super) fn contains(&self, transport: Transport, port: u16, named: Option<&BTreeMap<String, u16>>) -> bool {
        let has_port = match &self.port {
            None => true,
            Some(Port::Number(first)) => (*first..=self.end_port.unwrap_or(*first)).contains(&port),
            Some(Port::Name(name)) => named.and_then(|named| named.get(name)) == Some(&port),
        };
        has_port && self.protocol == transport
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "LabelSelector", into = "LabelSelector")]
pub(super) struct Selector(kube::core::Selector);

impl Selector {
    pub(super) fn matches(&self, labels: &Labels) -> bool {
        self.0.matches(labels)
    }
}

impl TryFrom<LabelSelector> for Selector {
    type Error = ParseExpressionError;

    fn try_from(selector: LabelSelector) -> Result<Self, Self::Error> {
        selector.try_into().map(Self)
    }
}

impl From<Selector> for LabelSelector {
    fn from(selector: Selector) -> Self {
        selector.0.into()
    }
}
