//! Sends and receives gossip packets. Packets for members behind NAT leave through their tunnels.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use starling_connection::Tls;
use starling_gossip::Input;
use tokio::net::UdpSocket;

use crate::counters::{increment, increment_by};
use crate::shared::Shared;

/// Buffer size in bytes, larger than any valid packet. A longer datagram is truncated, and the engine rejects it.
const DATAGRAM_BUFFER: usize = 2_048;

pub(super) struct GossipSocket {
    socket: Arc<UdpSocket>,
    tls: Tls,
    shared: Arc<Shared>,
}

impl GossipSocket {
    pub(super) fn new(socket: UdpSocket, tls: &Tls, shared: &Arc<Shared>) -> Self {
        Self { socket: Arc::new(socket), tls: tls.clone(), shared: Arc::clone(shared) }
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        self.socket.readable().await
    }

    /// Takes up to `limit` datagrams that have arrived. Never blocks.
    pub(super) fn receive(&self, limit: usize) -> Vec<Input> {
        let mut buffer = [0; DATAGRAM_BUFFER];
        let mut inputs = Vec::new();
        for _ in 0..limit {
            match self.socket.try_recv_from(&mut buffer) {
                Ok((len, from)) => {
                    increment(&self.shared.counters.datagrams_received);
                    increment_by(&self.shared.counters.bytes_received, len as u64);
                    inputs.push(Input::Datagram { from, bytes: Bytes::copy_from_slice(&buffer[..len]) });
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // An ICMP error of an earlier datagram.
                Err(_) => {}
            }
        }
        inputs
    }

    pub(super) fn send(&self, to: SocketAddr, bytes: &Bytes) {
        // Builds the action that sends the packet later, for an injected link fault that delays it.
        let defer = || {
            let socket = Arc::downgrade(&self.socket);
            let bytes = bytes.clone();
            move || drop(socket.upgrade().map(|socket| socket.try_send_to(&bytes, to)))
        };
        if self.shared.pool.tunnels.send(to, bytes) || self.tls.link_faults().intercepts(to.ip(), bytes.len(), defer) {
            return;
        }

        match self.socket.try_send_to(bytes, to) {
            Ok(_) => {
                increment(&self.shared.counters.datagrams_sent);
                increment_by(&self.shared.counters.bytes_sent, bytes.len() as u64);
            }
            // Gossip tolerates loss. A queue would only delay packets.
            Err(error) => {
                increment(&self.shared.counters.datagrams_unsent);
                if error.kind() != io::ErrorKind::WouldBlock {
                    increment(&self.shared.counters.datagrams_refused);
                    tracing::debug!(%to, %error, "datagram not sent");
                }
            }
        }
    }
}
