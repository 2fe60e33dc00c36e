//! Receives and sends whole Ethernet frames (packet(7)), for the network of virtual hosts.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsRawFd;

use nix::sys::socket::{self, LinkAddr, MsgFlags};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Each frame begins with a `virtio_net_hdr`. It tells the receiver which checksum the sender has left to the hardware.
const OFFLOAD_HEADER_BYTES: usize = 10;
/// Size of the socket buffers, in bytes. The kernel limits it to `net.core.rmem_max` and `wmem_max`.
const BUFFER_BYTES: usize = 4 << 20;
/// Maximum size of a frame, in bytes.
const MAX_FRAME_BYTES: usize = 66_000;

mod options {
    use nix::{libc, setsockopt_impl, sockopt_impl};

    sockopt_impl!(OffloadHeader, SetOnly, libc::SOL_PACKET, libc::PACKET_VNET_HDR, bool);
}

/// A network interface of this namespace.
#[derive(Debug, Clone, Copy)]
pub struct Interface(LinkAddr);

impl Interface {
    /// All interfaces, by name.
    pub fn all() -> io::Result<BTreeMap<String, Self>> {
        let found = nix::ifaddrs::getifaddrs()?;
        Ok(found.filter_map(|entry| Some((entry.interface_name, Self(*entry.address?.as_link_addr()?)))).collect())
    }
}

/// A frame as it was received.
#[derive(Debug, Clone)]
pub struct Frame(Box<[u8]>);

impl Frame {
    /// The bytes from the Ethernet header on.
    pub fn ethernet(&self) -> &[u8] {
        self.0.get(OFFLOAD_HEADER_BYTES..).unwrap_or_default()
    }
}

/// Receives all frames of one interface.
#[derive(Debug)]
pub struct FrameReceiver {
    socket: AsyncFd<Socket>,
    buffer: Box<[u8]>,
}

impl FrameReceiver {
    /// Needs `CAP_NET_RAW` in the user namespace that owns the network.
    pub fn bind(interface: Interface) -> io::Result<Self> {
        let all_protocols = u16::try_from(libc::ETH_P_ALL).map_err(io::Error::other)?.to_be();
        let socket = open(Some(Protocol::from(i32::from(all_protocols))))?;
        socket::bind(socket.as_raw_fd(), &interface.0)?;

        // Until it was bound, the socket received from all interfaces.
        let mut buffer = vec![0; MAX_FRAME_BYTES].into_boxed_slice();
        while socket::recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()).is_ok() {}

        #[allow(deprecated, reason = "the replacement is unsafe for types with a wrong descriptor, which this is not")]
        Ok(Self { socket: AsyncFd::with_interest(socket, Interest::READABLE)?, buffer })
    }

    /// Waits for the next frame. Cancel-safe.
    pub async fn receive(&mut self) -> io::Result<Frame> {
        let receive = |socket: &Socket| Ok(socket::recv(socket.as_raw_fd(), &mut self.buffer, MsgFlags::empty())?);
        let length = self.socket.async_io(Interest::READABLE, receive).await?;
        Ok(Frame(self.buffer[..length].into()))
    }
}

/// Sends frames through any interface.
#[derive(Debug)]
pub struct FrameSender(Socket);

impl FrameSender {
    /// Needs `CAP_NET_RAW` in the user namespace that owns the network.
    pub fn open() -> io::Result<Self> {
        open(None).map(Self)
    }

    /// Fails if the interface is down, or cannot take the frame now.
    pub fn send(&self, frame: &Frame, through: Interface) -> io::Result<()> {
        socket::sendto(self.0.as_raw_fd(), &frame.0, &through.0, MsgFlags::empty())?;
        Ok(())
    }
}

fn open(protocol: Option<Protocol>) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), protocol)?;
    socket::setsockopt(&socket, options::OffloadHeader, &true)?;
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    socket.set_send_buffer_size(BUFFER_BYTES)?;
    Ok(socket)
}
