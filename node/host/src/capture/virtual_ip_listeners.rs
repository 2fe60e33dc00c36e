//! Listeners on the virtual IPs of services, for a host that lacks the redirect rules.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, SocketAddrV4, TcpListener};

use socket2::{Domain, Protocol, Socket, Type};

use super::{PortOwner, find_port_owner};
use crate::loopback;
use crate::sock_diag::{self, Transport};

/// Maximum number of connections waiting to be accepted on one listener.
const BACKLOG: i32 = 1024;

/// Maximum number of listeners: each takes a file descriptor. For more services, install the capture.
pub const MAX_LISTENERS: usize = 512;

/// Maximum number of searches for port owners in one update: each scans `/proc`.
const MAX_PROC_SCANS: usize = 16;

/// The reason why a virtual IP and port can't be bound. Never fatal: other ways to call the service remain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VirtualIpBindError {
    /// A program uses the port on all addresses.
    #[error("{address} is not open to callers: the port is taken by {}; `starling capture install` lets both be",
        holder.as_ref().map_or_else(|| "another program".to_owned(), ToString::to_string))]
    InUse {
        /// Virtual IP and port.
        address: SocketAddrV4,
        /// Owner of the port, if visible.
        holder: Option<PortOwner>,
    },
    /// A privileged port.
    #[error(
        "{0} is not open to callers: ports below 1024 need `starling capture install` once, or CAP_NET_BIND_SERVICE"
    )]
    Privileged(SocketAddrV4),
    /// Reserved for a local service that may bind all addresses.
    #[error(
        "{0} is not open to callers: the port is reserved for a local program, which does not listen yet; `starling capture install` lets both be"
    )]
    Reserved(SocketAddrV4),
    /// A range outside `127.0.0.0/8`, which only the redirect serves.
    #[error("{0} is not open to callers: a dns.vip_range outside 127.0.0.0/8 needs `starling capture install`")]
    NotLocal(SocketAddrV4),
    /// Too many listeners without the capture.
    #[error(
        "{0} services are not open to callers at their addresses: without `starling capture install` at most {MAX_LISTENERS} are"
    )]
    TooMany(usize),
    /// Other error.
    #[error("{0} is not open to callers: {1}")]
    Other(SocketAddrV4, String),
}

/// Binds an address; also gets the previous error.
type Bind<'a> = dyn FnMut(SocketAddrV4, Option<&VirtualIpBindError>) -> Result<TcpListener, VirtualIpBindError> + 'a;

/// Changes of one call of [`VirtualIpListeners::update`].
#[derive(Debug, Default)]
pub struct ListenerChanges {
    /// New non-blocking listeners to accept connections from.
    pub opened: Vec<(SocketAddrV4, TcpListener)>,
    /// Addresses no longer needed; the caller drops their listeners.
    pub closed: Vec<SocketAddrV4>,
    /// New errors, to be logged. Persistent errors are reported once.
    pub failed: Vec<VirtualIpBindError>,
}

/// Listeners on virtual IPs, for a host without the redirect.
#[derive(Debug)]
pub struct VirtualIpListeners {
    max_listeners: usize,
    /// Ports of local services.
    reserved: BTreeSet<u16>,
    /// Listeners of the previous agent process.
    inherited: BTreeMap<SocketAddrV4, TcpListener>,
    open: BTreeSet<SocketAddrV4>,
    failed: BTreeMap<SocketAddrV4, VirtualIpBindError>,
    /// Number of listeners over the limit in the last update.
    beyond: usize,
}

impl Default for VirtualIpListeners {
    fn default() -> Self {
        Self {
            max_listeners: MAX_LISTENERS,
            reserved: BTreeSet::new(),
            inherited: BTreeMap::new(),
            open: BTreeSet::new(),
            failed: BTreeMap::new(),
            beyond: 0,
        }
    }
}

impl VirtualIpListeners {
    /// Adds listeners of the previous agent process, used once their addresses are needed.
    pub fn inherit(&mut self, listeners: BTreeMap<SocketAddrV4, TcpListener>) {
        self.inherited = listeners;
    }

    /// Closes unused listeners of the previous process.
    pub fn close_inherited(&mut self) {
        self.inherited.clear();
    }

    /// Does not bind these ports while no program listens there, since one may need them on all addresses.
    pub fn reserve(&mut self, ports: BTreeSet<u16>) {
        self.reserved = ports;
    }

    /// Whether this address is bound.
    pub fn is_open(&self, address: SocketAddrV4) -> bool {
        self.open.contains(&address)
    }

    /// Reasons why needed addresses are not bound.
    pub fn failures(&self) -> impl Iterator<Item = &VirtualIpBindError> {
        self.failed.values()
    }

    /// Opens and closes listeners to match `wanted`. Failed ones are retried, so call it every few seconds even without
    /// changes, on a thread that may block: it searches `/proc` for the owners of taken ports.
    pub fn update(&mut self, wanted: &BTreeSet<SocketAddrV4>) -> ListenerChanges {
        let mut scans = 0;
        let reserved = std::mem::take(&mut self.reserved);
        let in_use = LazyCell::new(|| sock_diag::ports_in_use(Transport::Tcp));
        let mut inherited = std::mem::take(&mut self.inherited);

        let changes = self.update_with(wanted, &mut |address, before| {
            if let Some(listener) = inherited.remove(&address) {
                loopback::bind_to_loopback(&listener);
                return Ok(listener);
            }
            if reserved.contains(&address.port()) && !in_use.contains(&address.port()) {
                return Err(VirtualIpBindError::Reserved(address));
            }
            bind(address, before, &mut scans)
        });

        self.reserved = reserved;
        self.inherited = inherited;
        changes
    }

    fn update_with(&mut self, wanted: &BTreeSet<SocketAddrV4>, bind: &mut Bind<'_>) -> ListenerChanges {
        let mut changes =
            ListenerChanges { closed: self.open.difference(wanted).copied().collect(), ..ListenerChanges::default() };
        self.open.retain(|address| wanted.contains(address));
        self.failed.retain(|address, _| wanted.contains(address));

        let mut beyond = 0;
        for address in wanted {
            if self.open.contains(address) {
                continue;
            }
            if self.open.len() >= self.max_listeners {
                beyond += 1;
                continue;
            }
            match bind(*address, self.failed.get(address)) {
                Ok(listener) => {
                    self.open.insert(*address);
                    self.failed.remove(address);
                    changes.opened.push((*address, listener));
                }
                Err(error) => {
                    if self.failed.insert(*address, error.clone()).as_ref() != Some(&error) {
                        changes.failed.push(error);
                    }
                }
            }
        }

        if self.beyond == 0 && beyond > 0 {
            changes.failed.push(VirtualIpBindError::TooMany(beyond));
        }
        self.beyond = beyond;
        changes
    }
}

/// Opens a listener. `before` is the previous error for this address, so that the owner of a port is searched in `/proc` only
/// once. `scans` counts the searches.
fn bind(
    address: SocketAddrV4,
    before: Option<&VirtualIpBindError>,
    scans: &mut usize,
) -> Result<TcpListener, VirtualIpBindError> {
    let listen = || -> io::Result<TcpListener> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        loopback::bind_to_loopback(&socket);
        socket.bind(&SocketAddr::V4(address).into())?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };
    listen().map_err(|error| match (error.kind(), before) {
        (io::ErrorKind::AddrInUse, Some(before @ VirtualIpBindError::InUse { .. })) => before.clone(),
        (io::ErrorKind::AddrInUse, _) => {
            *scans += 1;
            let holder = if *scans <= MAX_PROC_SCANS { find_port_owner(address.into()) } else { None };
            VirtualIpBindError::InUse { address, holder }
        }
        (io::ErrorKind::PermissionDenied, _) => VirtualIpBindError::Privileged(address),
        (io::ErrorKind::AddrNotAvailable, _) => VirtualIpBindError::NotLocal(address),
        _ => VirtualIpBindError::Other(address, error.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vip(port: u16) -> SocketAddrV4 {
        SocketAddrV4::new([127, 77, 9, 9].into(), port)
    }

    #[allow(clippy::unnecessary_wraps, reason = "stands in for bind")]
    fn any_listener(_: SocketAddrV4, _: Option<&VirtualIpBindError>) -> Result<TcpListener, VirtualIpBindError> {
        Ok(TcpListener::bind("127.0.0.1:0").unwrap())
    }

    #[test]
    fn listeners_follow_the_wanted_addresses() {
        let mut listeners = VirtualIpListeners::default();
        let opened = |changes: &ListenerChanges| changes.opened.iter().map(|(address, _)| *address).collect::<Vec<_>>();
        let changes = listeners.update_with(&BTreeSet::from([vip(80), vip(81)]), &mut any_listener);
        assert_eq!((opened(&changes), changes.closed), (vec![vip(80), vip(81)], vec![]));
        let changes = listeners.update_with(&BTreeSet::from([vip(81), vip(82)]), &mut any_listener);
        assert_eq!((opened(&changes), changes.closed), (vec![vip(82)], vec![vip(80)]));
    }

    #[test]
    fn persistent_error_is_reported_once_and_retried() {
        let mut listeners = VirtualIpListeners::default();
        let wanted = BTreeSet::from([vip(80)]);
        let mut privileged = |address, _: Option<&VirtualIpBindError>| Err(VirtualIpBindError::Privileged(address));
        assert_eq!(listeners.update_with(&wanted, &mut privileged).failed, [VirtualIpBindError::Privileged(vip(80))]);
        assert_eq!(listeners.update_with(&wanted, &mut privileged).failed, []);
        let mut in_use =
            |address, _: Option<&VirtualIpBindError>| Err(VirtualIpBindError::InUse { address, holder: None });
        assert_eq!(listeners.update_with(&wanted, &mut in_use).failed.len(), 1);
        assert_eq!(listeners.update_with(&wanted, &mut any_listener).opened.len(), 1);
    }

    #[test]
    fn number_of_listeners_is_limited() {
        let mut listeners = VirtualIpListeners { max_listeners: 3, ..VirtualIpListeners::default() };
        let wanted: BTreeSet<_> = (1..=4).map(vip).collect();
        let changes = listeners.update_with(&wanted, &mut any_listener);
        assert_eq!((changes.opened.len(), changes.failed), (3, vec![VirtualIpBindError::TooMany(1)]));
        assert_eq!(listeners.update_with(&wanted, &mut any_listener).failed, []);
    }

    #[test]
    fn error_names_the_program_on_all_addresses() {
        let program = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = program.local_addr().unwrap().port();
        let failed = VirtualIpListeners::default().update(&BTreeSet::from([vip(port)])).failed;
        let text = failed[0].to_string();
        assert!(text.contains(&format!("process {}", std::process::id())), "{text}");
        assert!(text.contains("capture install"), "{text}");
    }

    #[test]
    fn port_owner_is_searched_a_limited_number_of_times() {
        let program = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = program.local_addr().unwrap().port();
        let wanted: BTreeSet<_> = (0..20).map(|host| SocketAddrV4::new([127, 77, 8, host].into(), port)).collect();
        let failed = VirtualIpListeners::default().update(&wanted).failed;
        let named = |error: &&VirtualIpBindError| matches!(error, VirtualIpBindError::InUse { holder: Some(_), .. });
        assert_eq!((failed.len(), failed.iter().filter(named).count()), (20, MAX_PROC_SCANS));
    }

    #[test]
    fn port_of_a_local_service_is_reserved_until_it_listens_elsewhere() {
        let program = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = program.local_addr().unwrap();
        drop(program);
        let mut listeners = VirtualIpListeners::default();
        listeners.reserve([address.port()].into());
        let wanted = BTreeSet::from([vip(address.port())]);
        assert_eq!(listeners.update(&wanted).failed, [VirtualIpBindError::Reserved(vip(address.port()))]);
        let _program = TcpListener::bind(address).unwrap();
        assert_eq!(listeners.update(&wanted).opened.len(), 1);
        assert!(listeners.is_open(vip(address.port())));
    }

    #[test]
    fn free_virtual_ip_accepts_connections() {
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let changes = VirtualIpListeners::default().update(&BTreeSet::from([vip(port)]));
        assert!(changes.failed.is_empty(), "{:?}", changes.failed);
        std::net::TcpStream::connect(vip(port)).unwrap();
    }
}
