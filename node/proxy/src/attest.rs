//! Attestation: finds the service of a local program by the user and the control group of its socket. The same socket
//! shows whether a client that half-closed its connection still waits.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;

use parking_lot::Mutex;
use starling_config::{Config, Service};
use starling_host::netns::Netns;
use starling_host::sock_diag::{SocketOwner, Tuple, control_groups, is_within};
use starling_host::{capture, sock_diag};
use starling_identity::Identity;
use starling_proto::{POD_SUFFIX, ServiceName};
use tokio::net::TcpStream;

/// Maximum number of control groups in the cache.
const MAX_CACHED_CGROUPS: usize = 1_024;

/// Finds the service of a local program that opens a connection.
#[derive(Debug)]
pub struct Attestor {
    /// Services of this node that declare a user or a control group.
    selectors: Vec<ServiceSelector>,
    /// Service of callers that match no selector, or several; `None`: the node itself.
    default_service: Option<ServiceName>,
    /// Cache by control group number: one flag for each selector, true if the selector's group contains that group. The
    /// kernel never reuses a number.
    groups: Mutex<HashMap<u64, Box<[bool]>>>,
}

#[derive(Debug)]
struct ServiceSelector {
    service: ServiceName,
    uid: Option<u32>,
    /// Directory of the control group.
    group: Option<PathBuf>,
}

const fn has_selector(service: &Service) -> bool {
    service.user.is_some() || service.cgroup.is_some()
}

/// The name that all `services` share, if any: copies of a service count once.
fn only_service<'s>(mut services: impl Iterator<Item = &'s ServiceName>) -> Option<ServiceName> {
    let first = services.next()?;
    services.all(|other| other == first).then(|| first.clone())
}

/// A sidecar that offers nothing, as in a Job, calls as the only service of its certificate: by default, its service account.
fn service_of_pod(identity: &Identity) -> Option<ServiceName> {
    match &identity.services()[..] {
        [only] if identity.spiffe().node().ends_with(POD_SUFFIX) => only.service(),
        _ => None,
    }
}

impl Attestor {
    /// Selectors for the services of a configuration, and for those of `starling register`.
    pub fn new(config: &Config, registered: &[Service], identity: &Identity) -> Self {
        let configured = &config.services;
        let root = control_groups().unwrap_or_default();
        let group = |path: &PathBuf| root.join(path.strip_prefix("/").unwrap_or(path));
        let selectors = configured.iter().chain(registered).filter(|service| has_selector(service)).map(|service| {
            ServiceSelector {
                service: service.name.clone(),
                // A user that was deleted since the start matches nothing: no socket belongs to the highest user ID.
                uid: service.user.as_ref().map(|user| user.uid().unwrap_or(u32::MAX)),
                group: service.cgroup.as_ref().map(group),
            }
        });

        // On a node with one service, every local caller belongs to it. A registration never takes that identity from a configured one.
        let default_service = if configured.iter().any(has_selector) {
            None
        } else if configured.is_empty() {
            let unselected = registered.iter().filter(|service| !has_selector(service));
            service_of_pod(identity).or_else(|| only_service(unselected.map(|service| &service.name)))
        } else {
            only_service(configured.iter().map(|service| &service.name))
        };
        Self { selectors: selectors.collect(), default_service, groups: Mutex::default() }
    }

    /// Whether a program of this node can call as this service.
    pub fn can_identify(&self, service: &ServiceName) -> bool {
        self.default_service.as_ref() == Some(service)
            || self.selectors.iter().any(|selector| selector.service == *service)
    }

    /// Service of callers that cannot be identified.
    pub fn default_service(&self) -> Option<ServiceName> {
        self.default_service.clone()
    }

    /// The service whose program opened this connection.
    pub fn source_of(&self, stream: &TcpStream) -> Option<ServiceName> {
        self.source(|| stream_owner(stream))
    }

    /// The service whose program sends datagrams from `peer` to `dialed`.
    pub fn source_of_datagrams(&self, peer: SocketAddr, dialed: SocketAddr) -> Option<ServiceName> {
        self.source(|| datagram_owner(peer, dialed))
    }

    /// Whether services are told apart by the owner of the socket.
    pub const fn has_selectors(&self) -> bool {
        !self.selectors.is_empty()
    }

    fn source(&self, owner: impl FnOnce() -> io::Result<Option<SocketOwner>>) -> Option<ServiceName> {
        if self.selectors.is_empty() {
            return self.default_service.clone();
        }
        match owner() {
            Ok(Some(owner)) => self.service_of(owner),
            Ok(None) => self.default_service.clone(),
            Err(error) => {
                tracing::warn!(%error, "it cannot be told who calls");
                self.default_service.clone()
            }
        }
    }

    fn service_of(&self, owner: SocketOwner) -> Option<ServiceName> {
        // For a closed socket, user 0 means unknown, and the control group may be lost. Such a caller gets the default
        // service.
        let needs_group =
            |selector: &ServiceSelector| selector.group.is_some() && selector.uid.is_none_or(|uid| uid == owner.uid);
        if owner.orphaned && (owner.uid == 0 || (owner.cgroup.is_none() && self.selectors.iter().any(needs_group))) {
            return self.default_service.clone();
        }

        let matching_selectors = match owner.cgroup {
            Some(number) if self.selectors.iter().any(|selector| selector.group.is_some()) => {
                Some(self.matching_selectors(number))
            }
            _ => None,
        };
        let matches = |(index, selector): &(usize, &ServiceSelector)| {
            let in_group = || matching_selectors.as_ref().is_some_and(|matching| matching.get(*index) == Some(&true));
            selector.uid.is_none_or(|uid| uid == owner.uid) && (selector.group.is_none() || in_group())
        };
        let matching = self.selectors.iter().enumerate().filter(matches);
        only_service(matching.map(|(_, selector)| &selector.service)).or_else(|| self.default_service.clone())
    }

    fn matching_selectors(&self, number: u64) -> Box<[bool]> {
        let known = self.groups.lock().get(&number).cloned();
        known.unwrap_or_else(|| {
            let contains_group =
                |selector: &ServiceSelector| selector.group.as_ref().is_some_and(|top| is_within(top, number));
            let found: Box<[bool]> = self.selectors.iter().map(contains_group).collect();
            let mut groups = self.groups.lock();
            if groups.len() >= MAX_CACHED_CGROUPS {
                groups.clear();
            }
            groups.insert(number, found.clone());
            found
        })
    }
}

/// Owner of the client's socket. `None` if the socket is on another host, in another network namespace, or gone.
fn stream_owner(stream: &TcpStream) -> io::Result<Option<SocketOwner>> {
    let local = stream.local_addr()?;
    let peer = stream.peer_addr()?;
    if !is_local(local, peer) {
        return Ok(None);
    }

    let dialed = dialed_address(stream, local);
    let syn = if dialed == local { None } else { capture::SynSource::of(stream) };
    let client = SocketAddr::new(peer.ip(), syn.map_or(peer.port(), |syn| syn.port));

    let owner = sock_diag::owner_of(Tuple::new(client, dialed))?;
    Ok(owner.map(|owner| match syn.and_then(|syn| syn.uid) {
        Some(uid) if owner.orphaned => SocketOwner { uid, ..owner },
        _ => owner,
    }))
}

/// Owner of the socket that sends datagrams from `peer` to `dialed`. `None` as for [`stream_owner`].
fn datagram_owner(peer: SocketAddr, dialed: SocketAddr) -> io::Result<Option<SocketOwner>> {
    // A socket for all addresses was reached at the one that the datagram came from.
    let ip = if dialed.ip().is_unspecified() { peer.ip() } else { dialed.ip() };
    let dialed = SocketAddr::new(ip, dialed.port());
    if !is_local(dialed, peer) {
        return Ok(None);
    }
    sock_diag::datagram_owner_of(Tuple::new(peer, dialed))
}

/// After the client has half-closed its connection: whether its socket is closed (also because its program ended), or
/// still waits for the response. `None` if unknown: the client is on another host, or in another network namespace than
/// `netns` (`None`: the node's own).
pub(crate) async fn is_client_closed(stream: &TcpStream, netns: Option<&Netns>) -> Option<bool> {
    // A connection that was reset has no peer any more, and is in no table of the kernel.
    let Ok(peer) = stream.peer_addr() else { return Some(true) };
    let local = stream.local_addr().ok()?;
    if !is_local(local, peer) {
        return None;
    }

    let peer_tuple = Tuple::new(peer, dialed_address(stream, local));
    let local_tuple = Tuple::new(local, peer);
    match netns {
        Some(netns) => netns.run_async(move || is_orphaned(peer_tuple, local_tuple)).await.ok()?,
        None => is_orphaned(peer_tuple, local_tuple),
    }
}

/// Whether no program holds the socket `peer_tuple`. Must run on a thread of its network namespace.
fn is_orphaned(peer_tuple: Tuple, local_tuple: Tuple) -> Option<bool> {
    match sock_diag::owner_of(peer_tuple).ok()? {
        Some(owner) => Some(owner.orphaned),
        // A redirect may have changed the client's port.
        None if peer_tuple.remote != local_tuple.local => None,
        // If the node's own socket is not found either, the connection belongs to another network namespace.
        None => sock_diag::owner_of(local_tuple).ok()?.map(|_| true),
    }
}

/// A connection to a loopback address, or from the address that it arrives at, was opened on this host.
fn is_local(local: SocketAddr, peer: SocketAddr) -> bool {
    let local = local.ip().to_canonical();
    let peer = peer.ip().to_canonical();
    local.is_loopback() || peer.is_loopback() || local == peer
}

/// The address that the client connected to: not `local` if the connection was redirected.
fn dialed_address(stream: &impl AsFd, local: SocketAddr) -> SocketAddr {
    capture::original_destination(stream).unwrap_or(local)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    fn attestor(selectors: Vec<(&str, Option<u32>, Option<PathBuf>)>) -> Attestor {
        let selectors = selectors
            .into_iter()
            .map(|(service, uid, group)| ServiceSelector { service: service.parse().unwrap(), uid, group })
            .collect();
        Attestor { selectors, default_service: None, groups: Mutex::default() }
    }

    fn owner(uid: u32, cgroup: Option<u64>) -> SocketOwner {
        SocketOwner { uid, cgroup, orphaned: false }
    }

    fn service_of(attestor: &Attestor, owner: SocketOwner) -> Option<String> {
        attestor.service_of(owner).map(|service| service.to_string())
    }

    #[test]
    fn caller_matching_two_services_gets_default() {
        let attestor = attestor(vec![("web", Some(1000), None), ("api", Some(1001), None), ("job", Some(1001), None)]);
        assert_eq!(service_of(&attestor, owner(1000, None)).as_deref(), Some("web"));
        assert_eq!(service_of(&attestor, owner(1001, None)), None, "two services match");
        assert_eq!(service_of(&attestor, owner(0, None)), None, "no service matches root");
    }

    #[test]
    fn caller_matching_two_copies_is_their_service() {
        let attestor = attestor(vec![("web", Some(1000), None), ("web", Some(1000), None)]);
        assert_eq!(service_of(&attestor, owner(1000, None)).as_deref(), Some("web"));
    }

    #[test]
    fn orphaned_socket_does_not_match_root() {
        let attestor = attestor(vec![("admin", Some(0), None)]);
        assert_eq!(service_of(&attestor, owner(0, None)).as_deref(), Some("admin"));
        assert_eq!(service_of(&attestor, SocketOwner { orphaned: true, ..owner(0, None) }), None);
    }

    #[test]
    fn closed_socket_is_identified_by_its_user_unless_its_cgroup_matters() {
        let job = ("job", Some(1001), Some("/job".into()));
        let attestor = attestor(vec![("web", Some(1000), None), ("api", Some(1001), None), job]);
        let closed = |uid| SocketOwner { orphaned: true, ..owner(uid, None) };

        assert_eq!(service_of(&attestor, closed(1000)).as_deref(), Some("web"));
        assert_eq!(service_of(&attestor, closed(1001)), None);
    }

    #[test]
    fn cgroup_matches_descendants_and_combines_with_user() {
        let root = tempfile::tempdir().unwrap();
        let directory = |path: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(&path).unwrap();
            (std::fs::metadata(&path).unwrap().ino(), path)
        };
        let (web, web_path) = directory("web");
        let (deep, _) = directory("web/1");
        let (other, _) = directory("other");
        let attestor = attestor(vec![("web", Some(1000), Some(web_path.clone())), ("any", None, Some(web_path))]);
        assert_eq!(service_of(&attestor, owner(7, Some(web))).as_deref(), Some("any"));
        assert_eq!(service_of(&attestor, owner(7, Some(deep))).as_deref(), Some("any"));
        assert_eq!(service_of(&attestor, owner(1000, Some(deep))), None, "two services match");
        assert_eq!(service_of(&attestor, owner(1000, Some(other))), None);
        assert_eq!(service_of(&attestor, owner(1000, None)), None, "unknown control group");
    }

    async fn pair(address: &str) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind(address).await.unwrap();
        let (client, accepted) =
            tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), async { listener.accept().await });
        (client.unwrap(), accepted.unwrap().0)
    }

    /// Waits until the client has closed its sending direction.
    async fn read_end(server: &mut TcpStream) {
        let read =
            tokio::time::timeout(Duration::from_secs(10), server.read(&mut [0])).await.expect("the end within 10 s");
        assert_eq!(read.unwrap(), 0);
    }

    async fn check_peer_owner(address: &str) {
        let (_client, server) = pair(address).await;
        let owner = stream_owner(&server).unwrap().unwrap();
        assert_eq!((owner.uid, owner.orphaned), (nix::unistd::geteuid().as_raw(), false), "{address}");
    }

    #[tokio::test]
    async fn peer_of_local_connection_is_owned_by_this_user() {
        check_peer_owner("127.0.0.1:0").await;
        check_peer_owner("127.7.7.7:0").await;
    }

    #[tokio::test]
    async fn reset_connection_is_closed() {
        let (client, server) = pair("127.0.0.1:0").await;
        socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        server.readable().await.unwrap();
        assert!(server.try_read(&mut [0]).is_err());
        assert_eq!(is_client_closed(&server, None).await, Some(true));
    }

    async fn check_half_close(address: &str) {
        let (mut client, mut server) = pair(address).await;
        assert_eq!(is_client_closed(&server, None).await, Some(false));
        client.shutdown().await.unwrap();
        read_end(&mut server).await;
        assert_eq!(is_client_closed(&server, None).await, Some(false), "{address}: it still waits for the response");
        drop(client);
        assert_eq!(is_client_closed(&server, None).await, Some(true), "{address}");
    }

    #[tokio::test]
    async fn half_closed_connection_is_not_closed() {
        check_half_close("127.0.0.1:0").await;
    }

    #[tokio::test]
    async fn closed_connection_is_closed() {
        let (client, mut server) = pair("127.0.0.1:0").await;
        drop(client);
        read_end(&mut server).await;
        assert_eq!(is_client_closed(&server, None).await, Some(true));
        assert!(stream_owner(&server).unwrap().is_none_or(|owner| owner.orphaned));
    }

    #[test]
    fn only_connections_from_this_host_are_local() {
        let is_local_pair = |local: &str, peer: &str| is_local(local.parse().unwrap(), peer.parse().unwrap());
        assert!(is_local_pair("127.0.0.1:4150", "10.0.0.1:40000"), "captured: it left from the host's own address");
        assert!(is_local_pair("[::ffff:127.0.0.1]:80", "127.0.0.1:40000"));
        assert!(is_local_pair("10.0.0.1:80", "10.0.0.1:40000"));
        assert!(!is_local_pair("10.0.0.1:80", "10.0.0.2:40000"));
    }

    mod needs_ipv6 {
        use super::*;

        #[tokio::test]
        #[ignore = "needs IPv6"]
        async fn peer_of_local_ipv6_connection_is_owned_by_this_user() {
            check_peer_owner("[::1]:0").await;
        }

        #[tokio::test]
        #[ignore = "needs IPv6"]
        async fn half_closed_ipv6_connection_is_not_closed() {
            check_half_close("[::1]:0").await;
        }
    }
}
