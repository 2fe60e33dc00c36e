//! Sockets that survive a restart of the agent. The service manager keeps them (systemd: `FileDescriptorStoreMax`), so
//! that connections and queries of local programs are queued instead of refused (docs/decisions/0026).

use std::collections::BTreeMap;
use std::net::{SocketAddr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::LazyLock;

use listenfd::ListenFd;
use parking_lot::Mutex;
use sd_notify::NotifyState;

use crate::dns::VirtualIpRange;
use crate::fd_passing::MAX_FDS;
use crate::parcel::Parcel;

const PARCEL_NAME: &str = "connections";

/// The descriptors that the service manager has passed to this process (`sd_listen_fds(3)`).
static INHERITED: LazyLock<Mutex<ListenFd>> = LazyLock::new(|| Mutex::new(ListenFd::from_env()));

/// Sockets of the previous agent process, by address.
#[derive(Debug, Default)]
pub struct FdStore {
    listeners: BTreeMap<SocketAddr, Vec<TcpListener>>,
    of_datagrams: BTreeMap<SocketAddr, UdpSocket>,
}

impl FdStore {
    /// Takes the open connections of the previous process out of the store, so that they end if this one fails.
    pub fn take_parcel() -> Option<Parcel> {
        let mut inherited = INHERITED.lock();
        let parcel: OwnedFd = (0..inherited.len())
            .find_map(|index| inherited.take_custom(index, libc::AF_UNIX, libc::SOCK_STREAM, PARCEL_NAME).ok()?)?;

        notify_manager(&[NotifyState::FdStoreRemove, NotifyState::FdName(PARCEL_NAME)], &[]);
        Some(parcel.into())
    }

    /// Stores open connections for the next process.
    pub fn keep_parcel(parcel: &Parcel) {
        // By default, systemd discards a socket whose other end is closed.
        let no_poll = NotifyState::Custom("FDPOLL=0");
        notify_manager(&[NotifyState::FdStore, NotifyState::FdName(PARCEL_NAME), no_poll], &[parcel.as_fd()]);
    }

    /// Takes the listening sockets of the previous process.
    pub fn take_over() -> Self {
        let mut kept = Self::default();
        let mut inherited = INHERITED.lock();
        for index in 0..inherited.len() {
            // Other descriptors do not come from an agent.
            if let Ok(Some(listener)) = inherited.take_tcp_listener(index) {
                if let Ok(address) = listener.local_addr() {
                    kept.listeners.entry(address).or_default().push(listener);
                }
            } else if let Ok(Some(socket)) = inherited.take_udp_socket(index)
                && let Ok(address) = socket.local_addr()
            {
                kept.of_datagrams.insert(address, socket);
            }
        }

        // All sockets are removed from the store and added again later: a listener that nobody accepts from would get a
        // share of the connections.
        for address in kept.listeners.keys().chain(kept.of_datagrams.keys()) {
            notify_manager(&[NotifyState::FdStoreRemove, NotifyState::FdName(&name(*address))], &[]);
        }
        kept
    }

    /// The TCP listeners of this address.
    pub fn take_listeners(&mut self, address: SocketAddr) -> Vec<TcpListener> {
        self.listeners.remove(&address).unwrap_or_default()
    }

    /// Closes listeners that would prevent this address from being bound, and returns whether there were any: the
    /// service manager may hold them for a few more milliseconds.
    pub fn close_overlapping(&mut self, address: SocketAddr) -> bool {
        let before = self.listeners.len();
        self.listeners.retain(|kept, _| !overlaps(*kept, address));
        self.listeners.len() < before
    }

    /// Listeners on virtual IPs.
    pub fn take_virtual_ip_listeners(&mut self, range: VirtualIpRange) -> BTreeMap<SocketAddrV4, TcpListener> {
        let of_service = |address: &SocketAddr| match address {
            SocketAddr::V4(address) => range.contains(*address.ip()).then_some(*address),
            SocketAddr::V6(_) => None,
        };
        let addresses: Vec<_> = self.listeners.keys().filter_map(of_service).collect();
        let taken = addresses.into_iter().map(|address| (address, self.take_listeners(address.into()).pop()));
        taken.filter_map(|(address, listener)| Some((address, listener?))).collect()
    }

    /// The UDP socket of this address.
    pub fn take_udp_socket(&mut self, address: SocketAddr) -> Option<UdpSocket> {
        self.of_datagrams.remove(&address)
    }

    /// Stores these sockets for the next process.
    pub fn keep<'a, S: AsFd + 'a>(sockets: impl Iterator<Item = (SocketAddr, &'a S)>) {
        let mut by_address: BTreeMap<SocketAddr, Vec<BorrowedFd<'_>>> = BTreeMap::new();
        for (address, socket) in sockets {
            by_address.entry(address).or_default().push(socket.as_fd());
        }
        for (address, sockets) in by_address {
            for sockets in sockets.chunks(MAX_FDS) {
                notify_manager(&[NotifyState::FdStore, NotifyState::FdName(&name(address))], sockets);
            }
        }
    }

    /// Removes the listeners of an address from the store.
    pub fn release(address: SocketAddr) {
        notify_manager(&[NotifyState::FdStoreRemove, NotifyState::FdName(&name(address))], &[]);
    }
}

/// Whether one address would prevent the other from being bound.
pub fn overlaps(first: SocketAddr, second: SocketAddr) -> bool {
    first.port() == second.port() && (first == second || first.ip().is_unspecified() || second.ip().is_unspecified())
}

/// Names in the store must not contain a colon.
fn name(address: SocketAddr) -> String {
    address.to_string().replace(':', "-")
}

fn notify_manager(state: &[NotifyState<'_>], sockets: &[BorrowedFd<'_>]) {
    if let Err(error) = sd_notify::notify_with_fds(state, sockets) {
        tracing::warn!(%error, "the service manager could not be told of sockets");
    }
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::io::IoSliceMut;
    use std::iter;
    use std::os::fd::{AsRawFd, RawFd};
    use std::os::unix::net::UnixDatagram;
    use std::process::Command;

    use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
    use starling_proto::MAX_SHARDS;

    use super::*;

    /// Counts and closes the descriptors of all queued messages.
    fn count_received(manager: &UnixDatagram) -> usize {
        let mut text = [0; 256];
        let mut control = nix::cmsg_space!([RawFd; MAX_SHARDS]);
        let mut count = 0;
        let mut text = [IoSliceMut::new(&mut text)];
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
        while let Ok(message) = recvmsg::<()>(manager.as_raw_fd(), &mut text, Some(&mut control), flags) {
            for part in message.cmsgs().unwrap() {
                if let ControlMessageOwned::ScmRights(received) = part {
                    count += received.into_iter().flat_map(nix::unistd::close).count();
                }
            }
        }
        count
    }

    #[test]
    fn listeners_of_the_maximum_number_of_worker_threads_are_stored() {
        // The service manager is named by the environment, so the test runs itself as a child process.
        if env::var_os("STARLING_TEST_CHILD").is_some() {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            return FdStore::keep(iter::repeat_n((listener.local_addr().unwrap(), &listener), MAX_SHARDS));
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        let mut child = Command::new(env::current_exe().unwrap());
        child.arg("listeners_of_the_maximum_number_of_worker_threads_are_stored");
        let output = child.env("STARLING_TEST_CHILD", "1").env("NOTIFY_SOCKET", &path).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(count_received(&manager), MAX_SHARDS);
    }

    #[test]
    fn store_of_the_unit_holds_eight_addresses_and_its_names_fit_the_environment() {
        let unit = include_str!("../../../deploy/systemd/starling.service");
        let size = unit.lines().find_map(|line| line.strip_prefix("FileDescriptorStoreMax=")).unwrap();
        let size: usize = size.parse().unwrap();
        let virtual_ips = 512;
        let dns = 2;
        assert!(size >= 8 * MAX_SHARDS + virtual_ips + dns);
        // `LISTEN_FDNAMES` lists all names, and execve(2) fails if a variable exceeds 128 KiB.
        let longest = name(SocketAddr::from(([u16::MAX; 8], u16::MAX)));
        assert!("LISTEN_FDNAMES=".len() + size * (longest.len() + 1) <= 128 * 1024);
    }
}
