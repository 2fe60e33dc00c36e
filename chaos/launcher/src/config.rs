//! The configuration file of a node, and unused loopback addresses and ports for it.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use parking_lot::Mutex;
use toml::{Table, Value};

/// Default of `mesh.gossip_port`.
pub const GOSSIP_PORT: u16 = 7946;
/// Default of `mesh.quic_port`.
pub const QUIC_PORT: u16 = 7947;
/// Second byte of the loopback addresses. `tests/compat/places.py` uses 100 to 179.
const BLOCKS: Range<u8> = 180..250;
/// A process reserves a block by binding this UDP port on 127.BLOCK.255.254. It is below the ephemeral ports.
const RESERVATION_PORT: u16 = 20_009;

/// The blocks that this process has reserved, each with the third bytes that are still unused.
static RESERVED: Mutex<Vec<(UdpSocket, u8, Range<u8>)>> = Mutex::new(Vec::new());

/// Builder of a `starling.toml`.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    ip: Ipv4Addr,
    keys: Table,
    services: Vec<ServiceConfig>,
    /// Services in the certificate, in addition to `services`.
    allowed: Vec<String>,
}

/// Builder of a `[[service]]`.
#[derive(Debug, Clone)]
pub struct ServiceConfig(Table);

impl NodeConfig {
    /// A node with its files in `dir`, without services, and with defaults for everything else.
    pub fn new(name: &str, dir: &Path, ip: Ipv4Addr, seeds: &[SocketAddr]) -> Self {
        let mut config = Self {
            name: name.to_owned(),
            dir: dir.to_owned(),
            ip,
            keys: Table::new(),
            services: Vec::new(),
            allowed: Vec::new(),
        };

        let identity = config.identity();
        let socket = config.socket();
        for (key, path) in [("node.data_dir", dir.join("data")), ("identity.dir", identity), ("admin.socket", socket)] {
            config.set(key, path.display().to_string());
        }
        config.set("node.name", name).set("mesh.advertise", ip.to_string()).seeds(seeds);
        config
    }

    /// Lets the node run beside others on one host: no listeners on default ports, and VIPs in the /24 of its address.
    pub fn share_host(&mut self) -> &mut Self {
        for key in ["admin.listen", "dns.listen", "capture.listen", "proxy.http", "proxy.socks5"] {
            self.set(key, "off");
        }
        let [a, b, c, _] = self.ip.octets();
        self.set("dns.vip_range", format!("{a}.{b}.{c}.128/25"))
    }

    /// Replaces the seeds.
    pub fn seeds(&mut self, seeds: &[SocketAddr]) -> &mut Self {
        self.set("mesh.seeds", seeds.iter().map(ToString::to_string).collect::<Vec<_>>())
    }

    /// Sets a key by its dotted path, such as `log.level`.
    pub fn set(&mut self, path: &str, value: impl Into<Value>) -> &mut Self {
        let mut table = &mut self.keys;
        let mut parts = path.split('.');
        let key = parts.next_back().unwrap_or_default();
        for part in parts {
            let section = table.entry(part).or_insert_with(|| Table::new().into());
            table = section.as_table_mut().unwrap_or_else(|| panic!("'{path}': {part} is not a section"));
        }
        table.insert(key.to_owned(), value.into());
        self
    }

    /// Adds configuration in TOML. Sections are merged, lists of tables are appended, and other values are replaced.
    pub fn merge(&mut self, text: &str) -> Result<&mut Self, toml::de::Error> {
        merge(&mut self.keys, text.parse()?);
        Ok(self)
    }

    /// Adds a local service that listens on `address`, such as `127.0.0.1:8080`.
    pub fn service(&mut self, name: &str, address: &str) -> &mut ServiceConfig {
        self.services.push_mut(ServiceConfig(table([("name", name), ("address", address)])))
    }

    /// Adds an explicit listener for a service.
    pub fn listener(&mut self, address: &str, service: &str) -> &mut Self {
        append(&mut self.keys, "listener", table([("address", address), ("service", service)]));
        self
    }

    /// Adds an explicit listener whose clients have the identity of the service `source`.
    pub fn listener_of(&mut self, address: &str, service: &str, source: &str) -> &mut Self {
        append(&mut self.keys, "listener", table([("address", address), ("service", service), ("source", source)]));
        self.may_run(source)
    }

    /// Adds a service to the certificate. [`NodeConfig::service`] does so by itself, [`NodeConfig::merge`] does not.
    pub fn may_run(&mut self, service: &str) -> &mut Self {
        self.allowed.push(service.to_owned());
        self
    }

    /// Address that the node was created with.
    pub const fn ip(&self) -> Ipv4Addr {
        self.ip
    }

    /// Directory of the node's keys and certificate.
    pub fn identity(&self) -> PathBuf {
        self.dir.join("identity")
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join("admin.sock")
    }

    pub(crate) fn certified_services(&self) -> Vec<&str> {
        let offered = self.services.iter().filter_map(|service| service.0.get("name")?.as_str());
        offered.chain(self.allowed.iter().map(String::as_str)).collect()
    }

    /// The text of the file.
    pub fn to_toml(&self) -> String {
        let mut file = self.keys.clone();
        for service in &self.services {
            append(&mut file, "service", service.0.clone());
        }
        file.to_string()
    }
}

impl ServiceConfig {
    /// Sets a key of the service.
    pub fn set(&mut self, key: &str, value: impl Into<Value>) -> &mut Self {
        self.0.insert(key.to_owned(), value.into());
        self
    }

    /// Sets the port that clients use.
    pub fn port(&mut self, port: u16) -> &mut Self {
        self.set("port", i64::from(port))
    }

    /// Sets the protocol, such as `http` or `tcp`. The instances of a TCP service count as replicated.
    pub fn protocol(&mut self, protocol: &str) -> &mut Self {
        if matches!(protocol, "tcp" | "detect") {
            self.set("replicated", true);
        }
        self.set("protocol", protocol)
    }
}

fn table<const N: usize>(entries: [(&str, &str); N]) -> Table {
    entries.into_iter().map(|(key, text)| (key.to_owned(), text.into())).collect()
}

fn append(file: &mut Table, list: &str, entry: Table) {
    merge(file, Table::from_iter([(list.to_owned(), vec![entry].into())]));
}

fn merge(into: &mut Table, from: Table) {
    for (key, value) in from {
        match (into.get_mut(&key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => merge(old, new),
            (Some(Value::Array(old)), Value::Array(new)) if new.iter().any(Value::is_table) => old.extend(new),
            (_, value) => {
                into.insert(key, value);
            }
        }
    }
}

/// An address 127.x.y.1 whose /24 no other launcher uses while this process runs.
pub fn loopback_address() -> anyhow::Result<Ipv4Addr> {
    let mut reserved = RESERVED.lock();
    loop {
        if let Some((_, block, unused)) = reserved.last_mut()
            && let Some(number) = unused.next()
        {
            return Ok(Ipv4Addr::new(127, *block, number, 1));
        }

        let bind = |block| UdpSocket::bind((Ipv4Addr::new(127, block, 255, 254), RESERVATION_PORT));
        let free = BLOCKS.clone().find_map(|block| Some((bind(block).ok()?, block, 1..255)));
        reserved.push(free.context("no block of loopback addresses is free: too many meshes run on this host")?);
    }
}

/// Passes the reservations of [`loopback_address`] on to the program that replaces this process.
pub fn keep_addresses_after_exec() -> nix::Result<()> {
    RESERVED.lock().iter().try_for_each(|(socket, ..)| fcntl(socket, FcntlArg::F_SETFD(FdFlag::empty())).map(drop))
}

/// An address with a port that is currently free for both TCP and UDP. No address is returned twice, because it may not be bound yet.
pub fn free_address(ip: Ipv4Addr) -> anyhow::Result<SocketAddr> {
    static RETURNED: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());

    let is_unused = |address: &SocketAddr| UdpSocket::bind(address).is_ok() && RETURNED.lock().insert(*address);
    let probe = |_| TcpListener::bind((ip, 0)).ok()?.local_addr().ok().filter(is_unused);
    (0..100).find_map(probe).with_context(|| format!("no port of {ip} is free for both TCP and UDP"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_address_is_returned_twice() {
        let addresses: BTreeSet<_> = (0..1000).map(|_| free_address(Ipv4Addr::LOCALHOST).unwrap()).collect();
        assert_eq!(addresses.len(), 1000);
    }
}
