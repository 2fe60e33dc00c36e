//! The nftables tables of Starling. Its rules are only in these, so other firewall rules are unchanged.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::{fmt, io};

use nix::errno::Errno;
use serde_json::{Value, json};

use super::nftables;
use crate::netlink::netfilter::{self, NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, Netfilter};
use crate::netlink::{Message, NLM_F_DUMP, attribute};

/// Virtual IPs and DNS of a host.
pub(super) const VIRTUAL_IPS: Table = Table { family: IP, name: "starling" };
/// The rules of a host that some kernels refuse. Separate, since one transaction cannot hold both JSON and a script.
pub(super) const OPTIONAL: Table = Table { family: IP, name: "starling-optional" };
/// Like [`OPTIONAL`], for IPv6, which some hosts lack.
pub(super) const OPTIONAL_IPV6: Table = Table { family: IP6, name: "starling" };
/// Traffic captured in addition to virtual IPs.
pub(super) const SELECTED: Table = Table { family: INET, name: "starling" };
/// Ports that reject connections of other hosts, so that these must use the mesh. Separate, since the ports are shut before
/// the network is up, and stay so while redirects are replaced or removed.
pub(super) const SHUT: Table = Table { family: INET, name: "starling-shut" };
/// Keeps other machines from using the per-node source addresses.
pub(super) const NODE_SOURCES: Table = Table { family: IP, name: "starling-sources" };
/// All rules inside a pod or a container.
pub(super) const POD: Table = Table { family: INET, name: "starling-pod" };
/// Packets from a Kubernetes node to its pods.
pub(super) const NODE: Table = Table { family: INET, name: "starling-node" };
/// Packets from a host to its containers.
pub(super) const BRIDGE: Table = Table { family: INET, name: "starling-containers" };
/// DNS queries of containers that start.
pub(super) const HELD: Table = Table { family: INET, name: "starling-held" };

const IP: Family = Family { name: "ip", number: NFPROTO_IPV4 };
const IP6: Family = Family { name: "ip6", number: NFPROTO_IPV6 };
const INET: Family = Family { name: "inet", number: NFPROTO_INET };

const MAX_REPLACE_ATTEMPTS: u32 = 3;

// `linux/netfilter/nf_tables.h`.
const NFT_MSG_GETTABLE: u8 = 1;
const NFT_MSG_DELTABLE: u8 = 2;
const NFT_MSG_GETCHAIN: u8 = 4;
const NFT_MSG_GETRULE: u8 = 7;
/// Chains, rules and sets name their table in the same attribute.
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;

#[derive(Debug, Clone, Copy)]
struct Family {
    name: &'static str,
    number: u8,
}

/// A table in the network namespace of the calling thread.
#[derive(Debug, Clone, Copy)]
pub(super) struct Table {
    family: Family,
    name: &'static str,
}

impl Table {
    /// Replaces the table atomically with these sets and chains, in the syntax of nft(8).
    pub(super) fn replace(self, content: &str) -> io::Result<Fingerprint> {
        let script = self.replacement(content);
        let generation = || Netfilter::open()?.generation();

        let mut attempt = 1;
        loop {
            // If this fails, so does `nft`, with a better message.
            let before = generation();
            nftables::run_script(&nftables::find_nft(), &script).map_err(io::Error::other)?;
            let fingerprint = self.fingerprint()?;

            // Another transaction may have flushed the table before its fingerprint was taken.
            let transactions = generation()?.wrapping_sub(before?);
            if transactions == 1 || attempt == MAX_REPLACE_ATTEMPTS {
                return Ok(fingerprint);
            }
            attempt += 1;
        }
    }

    /// The script of [`Table::replace`].
    pub(super) fn replacement(self, content: &str) -> String {
        format!("add table {self}\ndelete table {self}\ntable {self} {{\n{content}\n}}\n")
    }

    /// Removes the table, if it exists. The CNI plugin does this on hosts that may lack `nft`.
    pub(super) fn remove(self) -> io::Result<()> {
        let deletion = vec![self.message(NFT_MSG_DELTABLE, 0)];
        let Err(error) = Netfilter::open().and_then(|mut netfilter| netfilter.commit(deletion)) else { return Ok(()) };

        match error.raw_os_error().map(Errno::from_raw) {
            // The last two come from a kernel without nftables.
            Some(Errno::ENOENT | Errno::EPROTONOSUPPORT | Errno::EOPNOTSUPP) => Ok(()),
            _ => Err(error),
        }
    }

    /// The kernel's attributes of the table, which differ after each replacement. Fails with `NotFound` if it is missing.
    pub(super) fn describe(self, netfilter: &mut Netfilter) -> io::Result<Vec<u8>> {
        Ok(netfilter.query(self.message(NFT_MSG_GETTABLE, 0), |table| Some(table.to_vec()))?.concat())
    }

    fn fingerprint(self) -> io::Result<Fingerprint> {
        let mut netfilter = Netfilter::open()?;
        let mut hasher = DefaultHasher::new();

        for (kind, fields) in [
            (NFT_MSG_GETTABLE, [NFTA_TABLE_NAME, NFTA_TABLE_FLAGS]),
            (NFT_MSG_GETCHAIN, [NFTA_CHAIN_NAME, NFTA_CHAIN_POLICY]),
            (NFT_MSG_GETRULE, [NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS]),
        ] {
            // The kernel dumps the tables and chains of the whole family.
            let objects = netfilter.query(self.message(kind, NLM_F_DUMP), |object| {
                let is_ours = attribute(object, NFTA_TABLE_NAME)?.strip_suffix(&[0])? == self.name.as_bytes();
                is_ours.then(|| fields.map(|field| attribute(object, field).map(<[u8]>::to_vec)))
            })?;
            objects.hash(&mut hasher);
        }

        Ok(Fingerprint { table: self, hash: hasher.finish() })
    }

    /// A netlink request for the table, or for objects in it.
    pub(super) fn message(self, kind: u8, flags: u16) -> Message {
        netfilter::message(kind, flags, self.family.number).with_text(NFTA_TABLE_NAME, self.name)
    }
}

/// The commands of libnftables-json(5), for the rules that `--dry-run` prints.
impl Table {
    pub(super) fn create(self) -> Value {
        json!({"add": {"table": {"family": self.family.name, "name": self.name}}})
    }

    /// Commands that remove the table, if present. Deleting a missing table is an error; adding an existing one is not.
    pub(super) fn removal(self) -> Vec<Value> {
        vec![self.create(), json!({"delete": {"table": {"family": self.family.name, "name": self.name}}})]
    }

    /// Adds a `chain`, `set` or `rule` with these fields.
    pub(super) fn add(self, kind: &str, mut fields: Value) -> Value {
        fields["family"] = self.family.name.into();
        fields["table"] = self.name.into();
        json!({"add": {kind: fields}})
    }

    pub(super) fn base_chain(self, name: &str, kind: &str, hook: &str, priority: i32) -> Value {
        self.add("chain", json!({"name": name, "type": kind, "hook": hook, "prio": priority, "policy": "accept"}))
    }

    pub(super) fn rule(self, chain: &str, expressions: &[Value]) -> Value {
        self.add("rule", json!({"chain": chain, "expr": expressions}))
    }

    /// Each `rule` or `set` of this table in the result of [`nftables::list`].
    pub(super) fn find<'r>(self, kind: &'r str, ruleset: &'r Value) -> impl Iterator<Item = &'r Value> {
        let objects = ruleset["nftables"].as_array().into_iter().flatten().map(move |object| &object[kind]);
        objects.filter(move |object| object["family"] == self.family.name && object["table"] == self.name)
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.family.name, self.name)
    }
}

/// The flags, chains and rules of a table as it was installed, without the elements of its sets.
#[derive(Debug, Clone, Copy)]
pub struct Fingerprint {
    table: Table,
    hash: u64,
}

impl Fingerprint {
    /// False if the table was changed or removed since. Call it on a thread in the table's network namespace.
    pub fn is_current(self) -> io::Result<bool> {
        Ok(self.table.fingerprint()?.hash == self.hash)
    }
}
