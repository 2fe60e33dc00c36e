//! The gateway's listeners, and the connections that they forward.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use starling_connection::{Activity, Admission};
use starling_host::accept::next_connection;
use starling_host::task::spawn;
use starling_host::{dial, fd_limit};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::Import;

/// Each connection has 16 KiB of buffers, and the chart allows 512 MiB.
const MAX_CONNECTIONS: usize = 8192;
/// Minimum time between two warnings of a listener about the limit.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// Maximum number of forwarded connections. Each takes two file descriptors.
pub(super) fn connection_limit() -> usize {
    MAX_CONNECTIONS.min(fd_limit::connections_per_shard(1) / 2)
}

pub(super) struct Listeners {
    open: BTreeMap<u16, Listener>,
    /// Ports whose error is in the log.
    failed: BTreeSet<u16>,
    admission: Admission<IpAddr>,
    connections: TaskTracker,
}

struct Listener {
    import: Import,
    task: AbortOnDropHandle<()>,
}

impl Listeners {
    pub(super) fn new(max_connections: usize) -> Self {
        Self {
            open: BTreeMap::new(),
            failed: BTreeSet::new(),
            admission: Admission::new(max_connections),
            connections: TaskTracker::new(),
        }
    }

    /// Returns false if a port must be tried again.
    pub(super) async fn update(&mut self, imports: &BTreeMap<u16, Import>) -> bool {
        let outdated: Vec<_> = self.open.extract_if(.., |port, open| imports.get(port) != Some(&open.import)).collect();
        for (_, listener) in outdated {
            // The listener's port is free once its task has ended.
            listener.task.abort();
            let _ = listener.task.await;
        }

        let logged = std::mem::take(&mut self.failed);
        for (&port, import) in imports {
            if !self.open.contains_key(&port)
                && let Err(error) = self.add(port, import).await
            {
                if !logged.contains(&port) {
                    let (namespace, service) = &import.service;
                    tracing::warn!(namespace, service, port, %error, "cannot listen for an import; trying again");
                }
                self.failed.insert(port);
            }
        }
        self.failed.is_empty()
    }

    async fn add(&mut self, port: u16, import: &Import) -> io::Result<()> {
        let listener = listen(port).await?;
        let task = spawn(accept(listener, import.target.clone(), self.admission.clone(), self.connections.clone()));
        self.open.insert(port, Listener { import: import.clone(), task: AbortOnDropHandle::new(task) });
        Ok(())
    }

    /// Waits until no connection is open.
    pub(super) async fn drain(&self) {
        self.connections.close();
        self.connections.wait().await;
    }
}

/// Listens on all addresses of the pod.
pub(crate) async fn listen(port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await,
        listener => listener,
    }
}

async fn accept(listener: TcpListener, target: (String, u16), admission: Admission<IpAddr>, connections: TaskTracker) {
    let mut warned: Option<Instant> = None;
    loop {
        let mut client = next_connection(&listener, "the gateway").await;
        let Ok(peer) = client.peer_addr() else { continue };
        let Some(slot) = admission.try_enter(peer.ip()) else {
            if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                tracing::warn!(
                    service = target.0,
                    limit = admission.max(),
                    "too many connections; raise gateway.replicas"
                );
                warned = Some(Instant::now());
            }
            reset(&client);
            continue;
        };

        dial::keep_alive(&client, peer.ip());
        let target = target.clone();
        connections.spawn(async move {
            let result = slot.run(forward(&mut client, &target, slot.activity())).await;
            if !matches!(result, Some(Ok(()))) {
                tracing::debug!(service = target.0, ?result, "a connection to an imported service has failed");
                reset(&client);
            }
        });
    }
}

async fn forward(client: &mut TcpStream, (host, port): &(String, u16), activity: &Activity) -> io::Result<()> {
    let mut server = TcpStream::connect((host.as_str(), *port)).await?;
    relay(client, &mut server, activity).await.inspect_err(|_| reset(&server))
}

async fn relay(client: &mut TcpStream, server: &mut TcpStream, activity: &Activity) -> io::Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    // Until either side sends data, a new connection may evict this one.
    tokio::select! {
        result = first_byte(client) => result?,
        result = first_byte(server) => result?,
    }
    activity.busy();

    tokio::io::copy_bidirectional(client, server).await.map(drop)
}

async fn first_byte(stream: &TcpStream) -> io::Result<()> {
    stream.peek(&mut [0]).await.map(drop)
}

/// Closing the stream then sends a reset, so that its peer does not take the data for complete.
fn reset(stream: &TcpStream) {
    let _ = rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO));
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn connection_beyond_the_limit_is_reset_and_open_ones_continue() {
        let service = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = ("127.0.0.1".to_owned(), service.local_addr().unwrap().port());
        let gateway = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = gateway.local_addr().unwrap();
        tokio::spawn(accept(gateway, target, Admission::new(1), TaskTracker::new()));

        let mut client = TcpStream::connect(address).await.unwrap();
        let (mut server, _) = service.accept().await.unwrap();
        server.write_u8(1).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 1);

        let second = async { TcpStream::connect(address).await?.read_u8().await };
        tokio::select! {
            result = second => assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset),
            _ = service.accept() => panic!("the second connection was forwarded"),
        }

        client.write_u8(2).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 2);
    }

    #[tokio::test]
    async fn taken_port_is_reported_and_tried_again() {
        let holder = listen(0).await.unwrap();
        let port = holder.local_addr().unwrap().port();
        let service = ("default".to_owned(), "web".to_owned());
        let import = Import { service, port_name: String::new(), target: ("web.mesh.".to_owned(), 80) };
        let imports = BTreeMap::from([(port, import)]);

        let mut listeners = Listeners::new(1);
        assert!(!listeners.update(&imports).await);
        assert_eq!(listeners.failed, BTreeSet::from([port]));

        drop(holder);
        while !listeners.update(&imports).await {}
        assert!(listeners.open.contains_key(&port));
    }
}
