//! A UDP network between two loopback sockets that can be cut, restored and readdressed.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::task::AbortHandle;

use crate::fixture::until;

/// Forwards packets between one client and a server.
pub(crate) struct Relay {
    address: SocketAddr,
    state: Arc<State>,
    task: AbortHandle,
}

#[derive(Default)]
struct State {
    /// Drops the server's packets.
    mute: AtomicBool,
    /// Drops the client's packets.
    deaf: AtomicBool,
    /// Delay of the server's packets.
    delay: OnceLock<Duration>,
    /// Number of packets that have been delayed.
    delayed: AtomicUsize,
    /// Which of its sockets it speaks to the server from.
    front: AtomicUsize,
}

impl Relay {
    pub(crate) async fn to(server: SocketAddr) -> Self {
        Self::at("127.0.0.1:0".parse().unwrap(), server).await
    }

    /// One that clients find there, once no other test has that port.
    pub(crate) async fn at(address: SocketAddr, server: SocketAddr) -> Self {
        let mut near = None;
        until("the port is free", || {
            near = std::net::UdpSocket::bind(address).ok();
            near.is_some()
        })
        .await;
        let near = near.unwrap();
        near.set_nonblocking(true).unwrap();
        let near = Arc::new(UdpSocket::from_std(near).unwrap());
        let far = [UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap()];
        let address = near.local_addr().unwrap();
        let state = Arc::new(State::default());
        let task = tokio::spawn(run(near, far, server, state.clone())).abort_handle();
        Self { address, state, task }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// From now on nothing passes, as when a host is gone.
    pub(crate) fn cut(&self) {
        self.deafen();
        self.mute();
    }

    /// Drops the server's packets from now on.
    pub(crate) fn mute(&self) {
        self.state.mute.store(true, Ordering::Relaxed);
    }

    /// From now on the server hears nothing of the client, as behind a firewall that lets out and not in.
    pub(crate) fn deafen(&self) {
        self.state.deaf.store(true, Ordering::Relaxed);
    }

    pub(crate) fn set_round_trip_time(&self, rtt: Duration) {
        self.state.delay.set(rtt).unwrap();
    }

    /// Runs `send`, and returns its result once the server's response is on its way.
    pub(crate) async fn with_response_in_flight<T>(&self, send: impl Future<Output = T>) -> T {
        let before = self.state.delayed.load(Ordering::Relaxed);
        let sent = send.await;

        until("a response is in flight", || self.state.delayed.load(Ordering::Relaxed) > before).await;
        sent
    }

    pub(crate) fn heal(&self) {
        self.state.mute.store(false, Ordering::Relaxed);
        self.state.deaf.store(false, Ordering::Relaxed);
    }

    /// From now on the client appears at another port, as behind a NAT that forgot it.
    pub(crate) fn readdress(&self) {
        self.state.front.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(near: Arc<UdpSocket>, far: [UdpSocket; 2], server: SocketAddr, state: Arc<State>) {
    let mut client = None;
    let mut up = [0; 2048];
    let mut down = [0; 2048];
    let mut other = [0; 2048];
    loop {
        tokio::select! {
            Ok((len, from)) = near.recv_from(&mut up) => {
                client = Some(from);
                if !state.deaf.load(Ordering::Relaxed) {
                    let front = state.front.load(Ordering::Relaxed) % far.len();
                    let _ = far[front].send_to(&up[..len], server).await;
                }
            }
            Ok(len) = far[0].recv(&mut down) => deliver(&near, client, &down[..len], &state).await,
            Ok(len) = far[1].recv(&mut other) => deliver(&near, client, &other[..len], &state).await,
        }
    }
}

async fn deliver(near: &Arc<UdpSocket>, client: Option<SocketAddr>, bytes: &[u8], state: &State) {
    let Some(client) = client else { return };
    if state.mute.load(Ordering::Relaxed) {
        return;
    }
    let Some(&delay) = state.delay.get() else {
        let _ = near.send_to(bytes, client).await;
        return;
    };

    state.delayed.fetch_add(1, Ordering::Relaxed);
    let near = Arc::clone(near);
    let bytes = bytes.to_vec();
    tokio::spawn(async move {
        tokio::time::sleep(delay).await;
        near.send_to(&bytes, client).await
    });
}
