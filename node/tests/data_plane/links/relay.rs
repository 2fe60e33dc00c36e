//! A UDP relay in front of a link port, which can drop the packets to that port while those from it still pass.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use tokio::net::UdpSocket;

const MAX_DATAGRAM: usize = 64 << 10;

pub(super) struct Relay {
    pub(super) socket: UdpSocket,
    pub(super) is_blocked: AtomicBool,
    pub(super) dropped_bytes: AtomicUsize,
}

impl Relay {
    pub(super) async fn start(server: SocketAddr) -> Arc<Self> {
        let relay = Arc::new(Self { socket: bind().await, is_blocked: false.into(), dropped_bytes: 0.into() });
        tokio::spawn(Arc::clone(&relay).forward_to_server(server));
        relay
    }

    async fn forward_to_server(self: Arc<Self>, server: SocketAddr) {
        let mut upstreams = HashMap::new();
        let mut buffer = vec![0; MAX_DATAGRAM];

        while let Ok((length, client)) = self.socket.recv_from(&mut buffer).await {
            if self.is_blocked.load(Relaxed) {
                self.dropped_bytes.fetch_add(length, Relaxed);
                continue;
            }

            if let Entry::Vacant(entry) = upstreams.entry(client) {
                let upstream = entry.insert(Arc::new(bind().await));
                tokio::spawn(Arc::clone(&self).forward_to_client(Arc::clone(upstream), client));
            }
            upstreams[&client].send_to(&buffer[..length], server).await.unwrap();
        }
    }

    async fn forward_to_client(self: Arc<Self>, upstream: Arc<UdpSocket>, client: SocketAddr) {
        let mut buffer = vec![0; MAX_DATAGRAM];
        while let Ok(length) = upstream.recv(&mut buffer).await {
            self.socket.send_to(&buffer[..length], client).await.unwrap();
        }
    }
}

async fn bind() -> UdpSocket {
    UdpSocket::bind("127.0.0.1:0").await.unwrap()
}
