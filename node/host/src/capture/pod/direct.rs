//! Observes the traffic that reaches a pod around the mesh (decision 74). The kernel counts its packets by source, and the
//! pod's sockets reveal idle connections.
//!
//! A flow is *direct* if it reaches the pod's address without passing through the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::inbound::{InboundRules, set};
use crate::capture::sets::Set;
use crate::capture::table::POD;
use crate::netlink::netfilter::Netfilter;
use crate::sock_diag::{self, Transport};

/// Maximum number of elements of each set. A flow takes two: for its first packets, and for later ones.
const MAX_ELEMENTS: usize = 2_048;
/// Minimum time between two searches of a pod's sockets.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The bit of `ct state new`.
const STATE_NEW: u32 = 8;

struct CounterSet {
    name: &'static str,
    header: &'static str,
    address_type: &'static str,
}

const SETS: [CounterSet; 2] = [
    CounterSet { name: "direct4", header: "ip", address_type: "ipv4_addr" },
    CounterSet { name: "direct6", header: "ip6", address_type: "ipv6_addr" },
];

/// The declarations of the sets.
pub(super) fn sets() -> String {
    let declarations = SETS.map(|CounterSet { name, address_type, .. }| {
        let key = format!("{address_type} . inet_proto . inet_service . ct_state");
        format!("set {name} {{ type {key}; flags dynamic,timeout; timeout 30s; size {MAX_ELEMENTS}; }}")
    });
    declarations.join("\n")
}

/// The start of the chain `direct`. These rules have no verdict, so a full set lets nothing through.
pub(super) fn counting(rules: &InboundRules) -> String {
    let ports = set(&rules.uncounted_ports).map_or_default(|ports| format!("th dport != {ports}"));
    let updates = SETS.map(|CounterSet { name, header, .. }| {
        let key = format!("{header} saddr . meta l4proto . th dport . ct state");
        format!("meta l4proto {{ tcp, udp, sctp }} {ports} ct direction original update @{name} {{ {key} counter }}")
    });
    updates.join("\n")
}

starling_proto::labels! {
    /// The protocols that a policy can block.
    #[derive(Serialize, Deserialize)]
    pub enum IpProtocol {
        /// TCP.
        Tcp = "tcp",
        /// UDP.
        Udp = "udp",
        /// SCTP.
        Sctp = "sctp",
    }
}

/// All direct connections from one address to one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DirectFlow {
    /// Address of the caller, after any NAT.
    pub source: IpAddr,
    /// Protocol of the port.
    pub protocol: IpProtocol,
    /// Port of the pod.
    pub port: u16,
}

/// A flow that had packets since the previous poll, or has an open connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectTraffic {
    /// The flow.
    pub flow: DirectFlow,
    /// Number of new connections. Each datagram before a response counts as one.
    pub connections: u64,
    /// A connection was open at the last search of the pod's sockets.
    pub is_open: bool,
    /// The rules have rejected the flow.
    pub is_blocked: bool,
    /// The source is the pod's node, which has forwarded the flow.
    pub is_masqueraded: bool,
}

/// The result of some polls.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DirectReading {
    /// Oldest first.
    pub traffic: Vec<DirectTraffic>,
    /// A set was full or unreadable.
    pub is_incomplete: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CounterKey {
    flow: DirectFlow,
    state: u32,
}

impl CounterKey {
    fn parse(key: &[u8]) -> Option<Self> {
        // The key is `address . protocol . port . state`, with each field padded to a multiple of four bytes.
        let (key, state) = key.split_last_chunk()?;
        let (address, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk::<8>()?;

        let source = match <[u8; 4]>::try_from(address) {
            Ok(ipv4) => IpAddr::from(ipv4),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(address).ok()?),
        };
        let protocol = match i32::from(protocol) {
            libc::IPPROTO_TCP => IpProtocol::Tcp,
            libc::IPPROTO_UDP => IpProtocol::Udp,
            libc::IPPROTO_SCTP => IpProtocol::Sctp,
            _ => return None,
        };

        let flow = DirectFlow { source, protocol, port: u16::from_be_bytes([high, low]) };
        Some(Self { flow, state: u32::from_ne_bytes(*state) })
    }
}

/// Follows the direct traffic of one pod.
#[derive(Debug, Default)]
pub struct DirectMonitor {
    rules: Option<InboundRules>,
    packets: BTreeMap<CounterKey, u64>,
    open: BTreeSet<DirectFlow>,
    scanned: Option<Instant>,
    /// A direct connection may be open. Other pods need no search of their sockets.
    needs_scan: bool,
    reading: DirectReading,
}

impl DirectMonitor {
    /// Starts counting from zero, because new rules have replaced the counters. Poll before installing those rules.
    pub fn on_installed(&mut self, rules: InboundRules) {
        *self = Self { rules: Some(rules), needs_scan: true, reading: self.take(), ..Self::default() };
    }

    /// The results of all polls since the last call.
    pub fn take(&mut self) -> DirectReading {
        mem::take(&mut self.reading)
    }

    /// Adds the traffic since the previous poll to the reading. Call it every few seconds, on a thread in the pod's network
    /// namespace.
    pub fn poll(&mut self) {
        let Some(rules) = self.rules.clone() else { return };
        let mut flows = self.read_counters();

        self.needs_scan |= !flows.is_empty();
        if self.needs_scan && self.scanned.is_none_or(|at| at.elapsed() >= SCAN_INTERVAL) {
            self.open = open_flows(&rules);
            self.scanned = Some(Instant::now());
            self.needs_scan = !self.open.is_empty();
        }
        for flow in &self.open {
            flows.entry(*flow).or_default();
        }

        self.reading.traffic.extend(flows.into_iter().map(|(flow, connections)| DirectTraffic {
            flow,
            connections,
            is_open: self.open.contains(&flow),
            is_blocked: rules.blocks(flow.port),
            is_masqueraded: rules.node.contains(&flow.source),
        }));
    }

    /// The number of new connections of each flow that had packets.
    fn read_counters(&mut self) -> BTreeMap<DirectFlow, u64> {
        let mut packets = BTreeMap::new();
        for CounterSet { name, .. } in SETS {
            let set = Set { table: POD, name };
            let Ok(elements) = Netfilter::open().and_then(|mut netfilter| set.counters(&mut netfilter)) else {
                self.reading.is_incomplete = true;
                return BTreeMap::new();
            };

            // Expired elements are not listed, but take up space until the kernel collects them.
            self.reading.is_incomplete |= elements.len() >= MAX_ELEMENTS / 8 * 7;
            packets.extend(elements.iter().filter_map(|(key, total)| Some((CounterKey::parse(key)?, *total))));
        }

        let mut flows: BTreeMap<DirectFlow, u64> = BTreeMap::new();
        for (key, &total) in &packets {
            let added = self.packets.get(key).and_then(|before| total.checked_sub(*before)).unwrap_or(total);
            if added > 0 {
                *flows.entry(key.flow).or_default() += if key.state == STATE_NEW { added } else { 0 };
            }
        }
        self.packets = packets;

        // Only ports with a listener count. Packets to other ports are port scans, or responses on connections that the pod
        // opened before its capture.
        if !flows.is_empty() {
            let tcp = sock_diag::open_ports(Transport::Tcp);
            let udp = sock_diag::open_ports(Transport::Udp);
            flows.retain(|flow, _| match flow.protocol {
                IpProtocol::Tcp => tcp.contains(&flow.port),
                IpProtocol::Udp => udp.contains(&flow.port),
                IpProtocol::Sctp => true,
            });
        }
        flows
    }
}

/// Returns the direct TCP flows that have an open connection. Skips blocked ports: a socket that could not be reset stays
/// established, although its client was rejected.
fn open_flows(rules: &InboundRules) -> BTreeSet<DirectFlow> {
    let mut ports = sock_diag::open_ports(Transport::Tcp);
    ports.retain(|port| !rules.blocks(*port) && !rules.uncounted_ports.contains(port));
    if ports.is_empty() {
        return BTreeSet::new();
    }

    let mut flows = BTreeSet::new();
    for tuple in sock_diag::connections().into_iter().filter(|tuple| ports.contains(&tuple.local.port())) {
        let flow = DirectFlow { source: tuple.remote.ip(), protocol: IpProtocol::Tcp, port: tuple.local.port() };

        // The agent's socket is also missing if its connection has just ended, so the server's socket is looked up afterwards.
        let is_open = || sock_diag::owner_of(tuple).is_ok_and(|owner| owner.is_some_and(|owner| !owner.orphaned));
        if flows.len() < MAX_ELEMENTS && !flows.contains(&flow) && rules.is_direct(tuple) && is_open() {
            flows.insert(flow);
        }
    }
    flows
}
