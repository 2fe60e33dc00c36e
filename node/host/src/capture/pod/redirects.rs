//! The cluster IPs and pod IPs that a pod reaches through the mesh (decision 69).

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use serde::{Deserialize, Serialize};

use crate::capture::CAPTURE_PORT;
use crate::capture::sets::{Key, MAX_KEYS_PER_TRANSACTION, Set, SetWriter};
use crate::capture::table::POD;
use crate::marks::SOCKET_MARK;
use crate::netlink::netfilter::Netfilter;

const SERVICES: Set = Set { table: POD, name: "services" };
const UNREADY: Set = Set { table: POD, name: "unready" };
const POD_IPS: Set = Set { table: POD, name: "pod_ips" };
/// Limits a rule to SYNs. Connection tracking would take any packet of a connection that is older than the rules for a new
/// connection.
const IS_SYN: &str = "tcp flags & (syn | ack) == syn";

/// The content of the address sets. Call its methods on a thread in the pod's network namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirects {
    /// Ports of cluster IPs that are redirected.
    pub services: BTreeSet<SocketAddrV4>,
    /// Ports of cluster IPs that refuse connections.
    pub unready: BTreeSet<SocketAddrV4>,
    /// Addresses that are redirected at every port.
    pub pod_ips: BTreeSet<Ipv4Addr>,
}

impl Redirects {
    /// Writes only the differences. Additions come first, so that an address that changes its set is never direct.
    pub fn replace(&self, installed: &Self) -> io::Result<()> {
        let mut netfilter = Netfilter::open()?;
        for (set, keys) in self.keys_missing_in(installed) {
            for keys in keys.chunks(MAX_KEYS_PER_TRANSACTION) {
                SetWriter::default().add(set, keys, None).commit(&mut netfilter)?;
            }
        }
        for (set, keys) in installed.keys_missing_in(self) {
            for keys in keys.chunks(MAX_KEYS_PER_TRANSACTION) {
                SetWriter::default().delete(set, keys).commit(&mut netfilter)?;
            }
        }
        Ok(())
    }

    /// Fails with `NotFound` if another program has flushed a set. Listing the sets would cost too much in a large cluster.
    pub fn verify() -> io::Result<()> {
        let mut netfilter = Netfilter::open()?;
        SERVICES.find(&mut netfilter, SocketAddrV4::SENTINEL.key())?;
        UNREADY.find(&mut netfilter, SocketAddrV4::SENTINEL.key())?;
        POD_IPS.find(&mut netfilter, Ipv4Addr::SENTINEL.key())
    }

    fn keys_missing_in(&self, other: &Self) -> [(Set, Vec<Key>); 3] {
        [
            (SERVICES, self.services.difference(&other.services).map(Element::key).collect()),
            (UNREADY, self.unready.difference(&other.unready).map(Element::key).collect()),
            (POD_IPS, self.pod_ips.difference(&other.pod_ips).map(Element::key).collect()),
        ]
    }

    pub(super) fn sets(&self) -> String {
        [set(SERVICES, &self.services), set(UNREADY, &self.unready), set(POD_IPS, &self.pod_ips)].join("\n")
    }
}

/// Rules of the NAT chain. They skip the pod's own address, and the connections that the agent opens in its place.
pub(super) fn redirection() -> String {
    let action = format!("{IS_SYN} oifname != lo meta mark != {SOCKET_MARK} redirect to :{CAPTURE_PORT}");
    format!("ip daddr . tcp dport @{} {action}; ip daddr @{} {action}", SERVICES.name, POD_IPS.name)
}

/// The rule that resets new connections to unready ports of cluster IPs. It runs after NAT.
pub(super) fn refusal() -> String {
    format!("{IS_SYN} ip daddr . tcp dport @{} reject with tcp reset", UNREADY.name)
}

fn set<E: Element>(Set { name, .. }: Set, elements: &BTreeSet<E>) -> String {
    let mut list = E::SENTINEL.text();
    for element in elements {
        let _ = write!(list, ", {}", element.text());
    }
    format!("set {name} {{ type {}; elements = {{ {list} }}; }}", E::TYPE)
}

trait Element: Sized {
    const TYPE: &'static str;
    /// An element of every set, which matches no connection.
    const SENTINEL: Self;

    /// In the syntax of nft(8).
    fn text(&self) -> String;

    /// For the kernel, which pads each field to four bytes.
    fn key(&self) -> Key;
}

impl Element for Ipv4Addr {
    const TYPE: &'static str = "ipv4_addr";
    const SENTINEL: Self = Self::UNSPECIFIED;

    fn text(&self) -> String {
        self.to_string()
    }

    fn key(&self) -> Key {
        self.octets().to_vec()
    }
}

impl Element for SocketAddrV4 {
    const TYPE: &'static str = "ipv4_addr . inet_service";
    const SENTINEL: Self = Self::new(Ipv4Addr::UNSPECIFIED, 0);

    fn text(&self) -> String {
        format!("{} . {}", self.ip(), self.port())
    }

    fn key(&self) -> Key {
        [&self.ip().octets()[..], &self.port().to_be_bytes(), &[0, 0]].concat()
    }
}
