//! User, process and control group of a local TCP or UDP socket. Queried by netlink (`NETLINK_SOCK_DIAG`); if that is
//! refused, from the tables in `/proc`, which must be read completely.
//!
//! Both need no privileges, and cover the network namespace of the calling thread.

mod message;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use nix::sys::socket::SockProtocol;

use crate::netlink::{Message, Socket};

/// Maximum number of directories searched below one control group.
const MAX_DIRECTORIES: usize = 4096;

/// `TCP_ESTABLISHED`.
const ESTABLISHED: &str = "01";
/// `TCP_LISTEN`.
const LISTENING: &str = "0A";
/// `TCP_CLOSE`: an unconnected UDP socket.
const UNCONNECTED: &str = "07";

/// Owner of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SocketOwner {
    /// User id.
    pub uid: u32,
    /// Id of its control group (version 2), the inode of the group's directory; `None` if the kernel does not report
    /// it.
    pub cgroup: Option<u64>,
    /// No process holds the socket any more.
    pub orphaned: bool,
}

/// A connection, as seen by one of its ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tuple {
    /// Address of the program whose owner is requested.
    pub local: SocketAddr,
    /// Address of its peer.
    pub remote: SocketAddr,
}

impl Tuple {
    /// IPv4-mapped IPv6 addresses are converted, as in the kernel's table.
    pub fn new(local: SocketAddr, remote: SocketAddr) -> Self {
        let plain = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        Self { local: plain(local), remote: plain(remote) }
    }
}

/// A socket that receives without a peer: a TCP listener or an unconnected UDP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receiver {
    /// Address that the socket is bound to.
    pub address: SocketAddr,
    /// Inode, which the descriptors of its processes name.
    pub inode: u64,
}

/// Protocol of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

thread_local! {
    static TCP_DIAG: RefCell<Option<SockDiag>> = RefCell::new(SockDiag::open_if_it_works(Transport::Tcp));
    static UDP_DIAG: RefCell<Option<SockDiag>> = RefCell::new(SockDiag::open_if_it_works(Transport::Udp));
}

/// Owner of the socket of this connection in the current network namespace; `None` if there is none.
///
/// Takes a few microseconds and never blocks.
///
/// # Errors
/// If neither the kernel nor `/proc` responds.
pub fn owner_of(tuple: Tuple) -> io::Result<Option<SocketOwner>> {
    match query(tuple, Transport::Tcp) {
        Some(Ok(found)) => Ok(found),
        _ => connection_in_proc(tuple),
    }
}

/// Owner of the UDP socket at `tuple.local` that sends to `tuple.remote`. Otherwise like [`owner_of`].
///
/// # Errors
/// If neither the kernel nor `/proc` responds.
pub fn datagram_owner_of(tuple: Tuple) -> io::Result<Option<SocketOwner>> {
    match query(tuple, Transport::Udp) {
        Some(Ok(found)) => Ok(found),
        _ => datagram_socket_in_proc(tuple),
    }
}

/// All TCP listeners or unconnected UDP sockets of the current network namespace. Takes some 50 microseconds, however many
/// connections the host has.
#[must_use]
pub fn receivers(transport: Transport) -> Vec<Receiver> {
    SockDiag::open().and_then(|mut diag| diag.receivers(transport)).unwrap_or_else(|_| receivers_in_proc(transport))
}

/// Ports of [`receivers`].
#[must_use]
pub fn ports_in_use(transport: Transport) -> BTreeSet<u16> {
    receivers(transport).iter().map(|receiver| receiver.address.port()).collect()
}

/// Ports at which programs accept traffic from other hosts, unless a firewall closes them.
#[must_use]
pub fn open_ports(transport: Transport) -> BTreeSet<u16> {
    let listeners = receivers(transport).into_iter().map(|listener| listener.address);
    listeners.filter(|address| !address.ip().to_canonical().is_loopback()).map(|address| address.port()).collect()
}

/// The established TCP connections of the current network namespace. The kernel searches those of the whole host.
pub(crate) fn connections() -> Vec<Tuple> {
    let found = SockDiag::open().and_then(|mut diag| diag.dump(message::connection_requests(), message::connection));
    found.unwrap_or_else(|_| connections_in_proc())
}

/// Resets both ends of the chosen TCP connections. Needs `CAP_NET_ADMIN`, and a kernel with `CONFIG_INET_DIAG_DESTROY`.
pub(crate) fn reset_connections(is_chosen: impl Fn(Tuple) -> bool) -> io::Result<()> {
    let mut diag = SockDiag::open()?;
    let chosen = diag.dump(message::connection_requests(), |body| {
        if is_chosen(message::connection(body)?) { message::destroy_request(body) } else { None }
    })?;

    for request in chosen {
        let Err(error) = diag.0.execute(&[request]) else { continue };
        let has_ended = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle);
        if !has_ended {
            return Err(error);
        }
    }
    Ok(())
}

fn connections_in_proc() -> Vec<Tuple> {
    let connection = |line: &str| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let tuple = Tuple::new(socket_address(fields.next()?)?, socket_address(fields.next()?)?);
        (fields.next()? == ESTABLISHED).then_some(tuple)
    };

    let read = |table| fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default();
    ["tcp", "tcp6"].map(read).iter().flat_map(|table| table.lines()).filter_map(connection).collect()
}

/// Asks the kernel for the owner of a socket. The outer `None` means that netlink is unavailable, and the inner one that
/// there is no such socket.
fn query(tuple: Tuple, transport: Transport) -> Option<io::Result<Option<SocketOwner>>> {
    let socket = match transport {
        Transport::Tcp => &TCP_DIAG,
        Transport::Udp => &UDP_DIAG,
    };
    socket.with_borrow_mut(|diag| Some(diag.as_mut()?.find(tuple, transport)))
}

struct SockDiag(Socket);

impl SockDiag {
    /// `None` if the kernel refuses to list sockets. It then lacks the module `tcp_diag` or `udp_diag`, and would report
    /// every socket as missing.
    fn open_if_it_works(transport: Transport) -> Option<Self> {
        let mut diag = Self::open().ok()?;
        diag.receivers(transport).is_ok().then_some(diag)
    }

    fn open() -> io::Result<Self> {
        Socket::open(SockProtocol::NetlinkSockDiag).map(Self)
    }

    fn dump<T>(&mut self, [ipv4, ipv6]: [Message; 2], parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
        let mut found = self.0.query(ipv4, &parse)?;
        found.extend(self.0.query(ipv6, &parse)?);
        Ok(found)
    }

    fn receivers(&mut self, transport: Transport) -> io::Result<Vec<Receiver>> {
        self.dump(message::receiver_requests(transport), message::receiver)
    }

    fn find(&mut self, tuple: Tuple, transport: Transport) -> io::Result<Option<SocketOwner>> {
        let Some(request) = message::request(tuple, transport) else { return Ok(None) };

        match self.0.query(request, |body| message::owner(body, tuple, transport).transpose()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            owners => owners?.pop().transpose(),
        }
    }
}

/// Mount point of control groups (version 2): `/sys/fs/cgroup`, or `/sys/fs/cgroup/unified` beside version 1.
pub fn control_groups() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    mounted(&mounts)
}

fn mounted(mounts: &str) -> Option<PathBuf> {
    let mount = mounts.lines().find_map(|line| {
        let mut words = line.split(' ').skip(1);
        let point = words.next()?;
        let kind = words.next()?;
        (kind == "cgroup2").then_some(point)
    })?;
    Some(PathBuf::from(mount.replace("\\040", " ")))
}

/// Whether the control group with this id, the inode of its directory, is `top` or below it. False for deleted groups.
pub fn is_within(top: &Path, number: u64) -> bool {
    let mut unvisited = vec![top.to_owned()];
    for _ in 0..MAX_DIRECTORIES {
        let Some(directory) = unvisited.pop() else { return false };
        let Ok(found) = fs::metadata(&directory) else { continue };
        if found.ino() == number {
            return true;
        }
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        unvisited.extend(
            entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()),
        );
    }
    tracing::warn!(group = %top.display(), "has more control groups below it than are looked through");
    false
}

/// The program that listens on a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortOwner {
    /// Address that the program's listener is bound to, such as `0.0.0.0:80`.
    pub address: SocketAddr,
    /// Process id and name, if visible to this user.
    pub process: Option<(u32, String)>,
}

impl fmt::Display for PortOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.process {
            Some((pid, program)) => write!(f, "{program} (process {pid}) on {}", self.address),
            None => write!(f, "a program of another user on {}", self.address),
        }
    }
}

/// The program that prevents `address` from being bound: a listener on this address or on all addresses. Reads the
/// descriptors of all processes; call it only after a failure, and on a thread that may block.
pub fn find_port_owner(address: SocketAddr) -> Option<PortOwner> {
    let blocks = |held: SocketAddr| {
        held.port() == address.port() && (held.ip().to_canonical() == address.ip() || held.ip().is_unspecified())
    };
    let listener = receivers(Transport::Tcp).into_iter().find(|listener| blocks(listener.address))?;
    Some(PortOwner { address: listener.address, process: process_of(Path::new("/proc"), listener.inode) })
}

fn process_of(proc: &Path, inode: u64) -> Option<(u32, String)> {
    let socket = format!("socket:[{inode}]");
    for entry in fs::read_dir(proc).ok()?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // Processes of other users, or that have just ended, are not visible.
        let Ok(descriptors) = fs::read_dir(entry.path().join("fd")) else { continue };
        let holds = descriptors.flatten().any(|fd| fs::read_link(fd.path()).is_ok_and(|to| to.as_os_str() == &*socket));
        if holds {
            let name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
            return Some((pid, name.trim().to_owned()));
        }
    }
    None
}

fn connection_in_proc(tuple: Tuple) -> io::Result<Option<SocketOwner>> {
    search_proc(["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"], |line| owner(line, tuple))
}

/// The UDP socket at `tuple.local` that sends to `tuple.remote`. A socket that is bound to all addresses, or is unconnected,
/// also matches.
fn datagram_socket_in_proc(tuple: Tuple) -> io::Result<Option<SocketOwner>> {
    let tables = ["/proc/thread-self/net/udp", "/proc/thread-self/net/udp6"];
    let fits = |field: &str, address: SocketAddr| {
        let found = socket_address(field)?;
        let ip = found.ip().to_canonical();
        let is_any = ip.is_unspecified() && (found.port() == 0 || found.port() == address.port());
        Some(is_any || (ip, found.port()) == (address.ip(), address.port()))
    };
    search_proc(tables, |line| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let local = fields.next()?;
        let remote = fields.next()?;
        let is_match = socket_address(local)?.port() == tuple.local.port()
            && fits(local, tuple.local)?
            && fits(remote, tuple.remote)?;
        is_match.then(|| owner_in_fields(fields))?
    })
}

fn search_proc(tables: [&str; 2], owner: impl Fn(&str) -> Option<SocketOwner>) -> io::Result<Option<SocketOwner>> {
    let mut failed = None;
    for table in tables {
        match fs::read_to_string(table) {
            Ok(text) => {
                if let Some(owner) = text.lines().find_map(&owner) {
                    return Ok(Some(owner));
                }
            }
            // Hosts without IPv6 have no second table.
            Err(_) if table.ends_with('6') => {}
            Err(error) => failed = failed.or(Some(error)),
        }
    }
    failed.map_or(Ok(None), Err)
}

/// Sockets that receive without a peer.
fn receivers_in_proc(transport: Transport) -> Vec<Receiver> {
    let (tables, state) = match transport {
        Transport::Tcp => (["tcp", "tcp6"], LISTENING),
        Transport::Udp => (["udp", "udp6"], UNCONNECTED),
    };
    let read = |table| fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default();
    tables.map(read).iter().flat_map(|table| table.lines()).filter_map(|line| receiver(line, state)).collect()
}

fn receiver(line: &str, wanted: &str) -> Option<Receiver> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let local = fields.next()?;
    let state = fields.nth(1)?;
    let inode = fields.nth(5)?.parse().ok()?;
    if state == wanted { Some(Receiver { address: socket_address(local)?, inode }) } else { None }
}

/// Parses `0100007F:0050` as 127.0.0.1:80: 32-bit words in the machine's byte order, then the port.
fn socket_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let word = |at: usize| Some(u32::from_str_radix(address.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let ip: IpAddr = match address.len() {
        8 => Ipv4Addr::from(word(0)?).into(),
        32 => {
            let mut bytes = [0; 16];
            for (part, at) in bytes.as_chunks_mut::<4>().0.iter_mut().zip([0, 8, 16, 24]) {
                part.copy_from_slice(&word(at)?);
            }
            Ipv6Addr::from(bytes).into()
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, port))
}

/// The owner in a line, if it shows this connection.
fn owner(line: &str, tuple: Tuple) -> Option<SocketOwner> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let same = |field: &str, address: SocketAddr| {
        socket_address(field)
            .is_some_and(|found| (found.ip().to_canonical(), found.port()) == (address.ip(), address.port()))
    };
    let fits = same(fields.next()?, tuple.local) && same(fields.next()?, tuple.remote);
    let mut rest = fields.clone();
    if !fits || rest.next()? == LISTENING { None } else { owner_in_fields(fields) }
}

/// The owner in the fields after the addresses.
fn owner_in_fields<'l>(mut fields: impl Iterator<Item = &'l str>) -> Option<SocketOwner> {
    let uid = fields.nth(4)?.parse().ok()?;
    let inode: u64 = fields.nth(1)?.parse().ok()?;
    Some(SocketOwner { uid, cgroup: None, orphaned: inode == 0 })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    fn pair(address: &str) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind(address).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (client, listener.accept().unwrap().0)
    }

    fn tuple(stream: &TcpStream) -> Tuple {
        Tuple::new(stream.local_addr().unwrap(), stream.peer_addr().unwrap())
    }

    fn check_owner(address: &str) {
        let (client, server) = pair(address);
        let mut diag = SockDiag::open().unwrap();
        for stream in [&client, &server] {
            let owner = diag.find(tuple(stream), Transport::Tcp).unwrap().unwrap();
            assert_eq!((owner.uid, owner.orphaned), (nix::unistd::geteuid().as_raw(), false), "{address}");
        }
    }

    #[test]
    fn owner_is_found_for_ipv4() {
        check_owner("127.0.0.1:0");
    }

    #[test]
    fn listener_is_no_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let remote = "127.0.0.1:9".parse().unwrap();
        let tuple = Tuple::new(listener.local_addr().unwrap(), remote);
        assert_eq!(SockDiag::open().unwrap().find(tuple, Transport::Tcp).unwrap(), None);
        assert_eq!(connection_in_proc(tuple).unwrap(), None);
    }

    fn check_owner_in_proc(address: &str) {
        let (client, _server) = pair(address);
        let found = SockDiag::open().unwrap().find(tuple(&client), Transport::Tcp).unwrap().unwrap();
        let read = connection_in_proc(tuple(&client)).unwrap().unwrap();
        assert_eq!(read, SocketOwner { cgroup: None, ..found }, "{address}");
    }

    #[test]
    fn proc_returns_the_same_without_the_group() {
        check_owner_in_proc("127.0.0.1:0");
    }

    #[test]
    fn owner_of_a_udp_socket_is_found_whether_it_is_connected_or_not() {
        let remote: SocketAddr = "127.77.3.4:53".parse().unwrap();
        for (address, is_connected, is_on_loopback) in [
            ("127.0.0.1:0", false, false),
            ("0.0.0.0:0", false, false),
            ("127.0.0.1:0", true, false),
            ("0.0.0.0:0", false, true),
        ] {
            let socket = UdpSocket::bind(address).unwrap();
            if is_connected {
                socket.connect(remote).unwrap();
            }
            if is_on_loopback {
                socket2::SockRef::from(&socket).bind_device(Some(b"lo")).unwrap();
            }
            let local = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), socket.local_addr().unwrap().port());
            let find = || {
                let tuple = Tuple::new(local, remote);
                let found = SockDiag::open().unwrap().find(tuple, Transport::Udp).unwrap();
                [found, datagram_socket_in_proc(tuple).unwrap()].map(|owner| owner.map(|owner| owner.uid))
            };
            assert_eq!(find(), [Some(nix::unistd::geteuid().as_raw()); 2], "{address} {is_connected}");
            drop(socket);
            assert_eq!(find(), [None; 2], "{address} {is_connected}");
        }
    }

    #[test]
    fn responses_match_their_requests() {
        let pairs: Vec<_> = (0..20).map(|_| pair("127.0.0.1:0")).collect();
        for (client, server) in &pairs {
            assert!(owner_of(tuple(client)).unwrap().is_some() && owner_of(tuple(server)).unwrap().is_some());
        }
        let gone: Vec<Tuple> = pairs.iter().map(|(client, _)| tuple(client)).collect();
        drop(pairs);
        for tuple in gone {
            assert!(owner_of(tuple).unwrap().is_none_or(|owner| owner.orphaned), "{tuple:?}");
        }
    }

    #[test]
    fn hierarchy_is_found_among_the_mounts() {
        let mounts = "tmpfs /sys/fs/cgroup tmpfs rw 0 0\ncgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\n";
        assert_eq!(mounted(mounts), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(mounted("proc /proc proc rw 0 0\n"), None);
    }

    #[test]
    fn group_is_found_only_below_its_parent() {
        let top = tempfile::tempdir().unwrap();
        let deep = top.path().join("web.service/a/b");
        fs::create_dir_all(&deep).unwrap();
        fs::create_dir(top.path().join("web.service2")).unwrap();
        let number = |path: &str| fs::metadata(top.path().join(path)).unwrap().ino();
        let web = top.path().join("web.service");
        assert!(is_within(&web, number("web.service")));
        assert!(is_within(&web, number("web.service/a/b")));
        assert!(!is_within(&web, number("web.service2")), "whole names count");
        assert!(!is_within(&top.path().join("gone"), number("web.service")));
    }

    #[test]
    fn program_on_all_addresses_is_found() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let holder = find_port_owner(SocketAddr::new([127, 77, 3, 4].into(), port)).unwrap();
        assert_eq!(holder.address, SocketAddr::new([0, 0, 0, 0].into(), port));
        assert_eq!(holder.process.as_ref().unwrap().0, std::process::id());
        assert!(holder.to_string().contains(&format!("process {}", std::process::id())), "{holder}");
    }

    #[test]
    fn port_on_another_address_does_not_conflict() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(
            find_port_owner(SocketAddr::new([127, 77, 3, 4].into(), listener.local_addr().unwrap().port())),
            None
        );
    }

    #[test]
    fn listener_is_parsed_from_proc_net_tcp() {
        let listener = |line: &str| receiver(line, LISTENING).map(|found| (found.address, found.inode));
        let line = "   1: 0100007F:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1 0000000000000000 100 0 0 10 0";
        assert_eq!(listener(line), Some(("127.0.0.1:80".parse().unwrap(), 4711)));
        assert_eq!(listener(&line.replace(" 0A ", " 01 ")), None, "a connection");
        assert_eq!(listener("  sl  local_address rem_address   st tx_queue rx_queue"), None);
        let line = "   0: 00000000000000000000000000000000:1F90 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 12 1 0 100 0 0 10 0";
        assert_eq!(listener(line), Some(("[::]:8080".parse().unwrap(), 12)));
        for bad in ["", "0:", "0: zz:1 a 0A", "0: 0100007F 0 0A 0 0 0 0 0 1", "0: 0100:0050 0 0A 0 0 0 0 0 1"] {
            assert_eq!(listener(bad), None, "{bad}");
        }
    }

    mod needs_ipv6 {
        use super::*;

        #[test]
        #[ignore = "needs IPv6"]
        fn owner_is_found_for_ipv6() {
            check_owner("[::1]:0");
        }

        #[test]
        #[ignore = "needs IPv6"]
        fn proc_returns_the_same_for_ipv6() {
            check_owner_in_proc("[::1]:0");
        }

        #[test]
        #[ignore = "needs IPv6"]
        fn netlink_and_proc_list_the_same_receivers() {
            let ipv4 = TcpListener::bind("127.0.0.1:0").unwrap();
            let ipv6 = TcpListener::bind("[::]:0").unwrap();
            let (client, _server) = pair("127.0.0.1:0");
            let free = UdpSocket::bind("[::1]:0").unwrap();
            let connected = UdpSocket::bind("127.0.0.1:0").unwrap();
            connected.connect("127.0.0.1:9").unwrap();
            let udp = [free.local_addr(), connected.local_addr()].map(Result::unwrap);
            let tcp = [ipv4.local_addr(), ipv6.local_addr(), client.local_addr()].map(Result::unwrap);
            for list in [|transport| SockDiag::open().unwrap().receivers(transport).unwrap(), receivers_in_proc] {
                let has = |transport, address| list(transport).iter().any(|found| found.address == address);
                assert_eq!(tcp.map(|address| has(Transport::Tcp, address)), [true, true, false]);
                assert_eq!(udp.map(|address| has(Transport::Udp, address)), [true, false]);
            }
            let open = open_ports(Transport::Tcp);
            assert_eq!(tcp.map(|address| open.contains(&address.port())), [false, true, false]);
        }

        #[test]
        #[ignore = "needs IPv6"]
        fn ipv4_over_an_ipv6_socket_is_found() {
            let listener = TcpListener::bind("[::]:0").unwrap();
            let port = listener.local_addr().unwrap().port();
            let client = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let (server, _) = listener.accept().unwrap();
            assert!(server.peer_addr().unwrap().is_ipv6());
            for stream in [&client, &server] {
                assert!(SockDiag::open().unwrap().find(tuple(stream), Transport::Tcp).unwrap().is_some());
            }
        }
    }
}
