//! Rules that keep direct connections out of a protected pod (decision 69).
//!
//! The agent and the kubelet connect from the node's address. So does masqueraded traffic, such as that of a `NodePort`.
//! A packet mark does not cross into the pod, so the node flags such packets with a low TTL.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::capture::table::{Fingerprint, NODE};
use crate::marks::{AGENT_TTL, CONTAINER_MARK, MASQUERADED_TTL};
use crate::sock_diag::{self, Transport, Tuple};

/// The default of `ip_local_port_range`.
const EPHEMERAL_PORTS: &str = "32768-60999";

/// The names of an IP version in nftables.
struct Family {
    header: &'static str,
    ttl: &'static str,
    contains: fn(&IpAddr) -> bool,
}

const FAMILIES: [Family; 2] = [
    Family { header: "ip", ttl: "ip ttl", contains: IpAddr::is_ipv4 },
    Family { header: "ip6", ttl: "ip6 hoplimit", contains: IpAddr::is_ipv6 },
];

/// The ports of a pod that only the pod itself and its node may connect to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InboundRules {
    /// Blocks these ports.
    pub shut_ports: BTreeSet<u16>,
    /// Blocks every port except these.
    pub shut_all_except: Option<BTreeSet<u16>>,
    /// No policy blocks these ports, so their direct traffic is not counted.
    pub uncounted_ports: BTreeSet<u16>,
    /// Blocks new connections from meshed pods.
    pub rejects_meshed_pods: bool,
    /// Addresses from which the agent and the kubelet connect to the pod.
    pub node: BTreeSet<IpAddr>,
    /// The networks of a container. Callers from there may be about to be captured, so they wait before they are rejected.
    pub networks: Vec<Ipv4Net>,
}

impl InboundRules {
    pub(super) fn blocks(&self, port: u16) -> bool {
        self.shut_ports.contains(&port) || self.shut_all_except.as_ref().is_some_and(|open| !open.contains(&port))
    }

    /// Whether the client of this accepted connection is neither the pod, its node, nor the agent. The agent has the address of
    /// its caller, but its socket is inside the pod.
    pub(super) fn is_direct(&self, Tuple { local, remote }: Tuple) -> bool {
        let source = remote.ip();
        let is_internal = source.is_loopback() || local.ip().is_loopback() || source == local.ip();

        !is_internal
            && !self.node.contains(&source)
            && matches!(sock_diag::owner_of(Tuple::new(remote, local)), Ok(None))
    }

    /// Ends the direct connections that the installed rules block. A rule resets only the client, and the server would keep its
    /// session and its locks.
    pub(super) fn reset_blocked(&self) -> io::Result<()> {
        let mut ports = sock_diag::open_ports(Transport::Tcp);
        ports.retain(|port| self.blocks(*port));
        if ports.is_empty() {
            return Ok(());
        }

        sock_diag::reset_connections(|tuple| ports.contains(&tuple.local.port()) && self.is_direct(tuple))
    }

    /// Accepts the agent and the kubelet.
    pub(super) fn admission_to_pod(&self) -> String {
        let rules = FAMILIES.iter().filter_map(|Family { header, ttl, contains }| {
            let node = set(self.node.iter().copied().filter(contains))?;
            Some(format!("{header} saddr {node} {ttl} > {MASQUERADED_TTL} accept"))
        });
        rules.collect::<Vec<_>>().join("; ")
    }

    /// Accepts only the agent. The last packets of a closed socket have the default TTL, so its connections get a mark.
    pub(super) fn admission_to_container(&self) -> String {
        let Some(node) = set(self.node.iter().filter(|address| address.is_ipv4())) else { return String::new() };

        let mut rules = vec![
            format!("ip saddr {node} ip ttl {AGENT_TTL} ct mark set {CONTAINER_MARK} accept"),
            format!("meta l4proto tcp ct mark {CONTAINER_MARK} accept"),
        ];
        if let Some((networks, ports)) = set(Ipv4Net::aggregate(&self.networks)).zip(set(&self.shut_ports)) {
            rules.push(format!("ip saddr {networks} ip saddr != {node} tcp dport {ports} jump early"));
        }
        rules.join("; ")
    }

    /// The end of the chain `direct`.
    pub(super) fn rejections(&self) -> String {
        // A server whose connection was not reset learns of its end when it next sends.
        let mut rules = vec!["tcp flags & rst == rst accept".to_owned()];
        if self.rejects_meshed_pods {
            rules.push("ip saddr @pod_ips tcp flags & (syn | ack) == syn reject with tcp reset".to_owned());
        }

        if let Some(ports) = set(&self.shut_ports) {
            rules.push(format!("tcp dport {ports} ct direction original reject with tcp reset"));
            rules.push(format!("udp dport {ports} ct direction original reject"));
        }

        if let Some(open_ports) = &self.shut_all_except {
            rules.extend(
                set(open_ports).map(|ports| format!("meta l4proto {{ tcp, udp, sctp }} th dport {ports} accept")),
            );
            rules.push("tcp flags & (syn | ack) == syn reject with tcp reset".to_owned());
            // Connection tracking may have the wrong direction for connections that the pod opened before its capture.
            rules.push(format!("tcp dport != {EPHEMERAL_PORTS} ct direction original reject with tcp reset"));
            rules.push("meta l4proto { udp, udplite, sctp } reject".to_owned());
        }
        rules.join("; ")
    }
}

/// The rules in the node's own network namespace. They flag masqueraded packets, and drop none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeRules {
    /// Addresses of the captured pods.
    pub pods: BTreeSet<IpAddr>,
    /// Addresses from which the node connects to them.
    pub node: BTreeSet<IpAddr>,
}

impl NodeRules {
    /// Replaces the rules atomically. Without pods, no table remains.
    pub fn install(&self) -> io::Result<Option<Fingerprint>> {
        match self.chain() {
            Some(chain) => NODE.replace(&chain).map(Some),
            None => NODE.remove().map(|()| None),
        }
    }

    /// Removes the rules, if there are any.
    pub fn remove() -> io::Result<()> {
        NODE.remove()
    }

    /// Returns the chain that flags masqueraded packets; `None` if no address family has both pod and node addresses.
    ///
    /// The chain runs after source NAT. It also flags the node's own calls to a cluster IP, which an exported Service causes.
    fn chain(&self) -> Option<String> {
        let mut rules = Vec::new();
        for Family { header, ttl, contains } in FAMILIES {
            let Some(pods) = set(self.pods.iter().copied().filter(contains)) else { continue };
            let Some(node) = set(self.node.iter().copied().filter(contains)) else { continue };

            let trusted = format!("{header} daddr {pods} {header} saddr {node} {ttl} > {MASQUERADED_TTL}");
            for translated in ["ct status dnat".to_owned(), format!("ct original {header} saddr != {node}")] {
                rules.push(format!("{trusted} ct direction original {translated} {ttl} set {MASQUERADED_TTL}"));
            }
        }

        if rules.is_empty() {
            return None;
        }

        Some(format!(
            "
  chain masqueraded {{
    type filter hook postrouting priority 300; policy accept;
    {}
  }}",
            rules.join("; ")
        ))
    }
}

/// An anonymous set; `None` if it would be empty, which nftables refuses.
pub(super) fn set(elements: impl IntoIterator<Item: ToString>) -> Option<String> {
    let elements: Vec<_> = elements.into_iter().map(|element| element.to_string()).collect();
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}
