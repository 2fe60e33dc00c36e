//! Two agents on loopback, one for the clients and one for the services, and the thread that runs those services.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use starling_launcher::{Mesh, Node, Process, QUIC_PORT, loopback_address, metric, wait_until};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

use crate::binary;

const START_TIMEOUT: Duration = Duration::from_mins(1);

/// The agents are killed on drop.
pub(crate) struct Pair {
    pub(crate) caller: Agent,
    pub(crate) server: Agent,
    offers: Vec<Offer>,
    _mesh: Mesh,
}

pub(crate) struct Agent {
    pub(crate) node: Node,
    pub(crate) process: Process,
}

/// A service of the server's agent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Offer {
    pub(crate) name: &'static str,
    /// Value of `service.protocol`.
    pub(crate) protocol: &'static str,
    /// Port in the mesh, and of the listener at the caller's agent.
    pub(crate) port: u16,
    pub(crate) address: SocketAddr,
}

/// Unused loopback addresses for a caller and a server.
pub(crate) fn addresses() -> [Ipv4Addr; 2] {
    [(); 2].map(|()| loopback_address().expect("a loopback address"))
}

impl Pair {
    /// Starts the agents, and waits until the caller knows all services. If the advertised addresses differ from the bound ones, a
    /// relay must forward between them. Panics if an agent does not start.
    #[track_caller]
    pub(crate) fn start(bind: [Ipv4Addr; 2], advertise: [Ipv4Addr; 2], offers: Vec<Offer>) -> Self {
        let mesh = Mesh::temporary(binary::starling(), "pair").expect("a mesh");
        let [mut caller, mut server] = [(0, "caller"), (1, "server")].map(|(side, name)| {
            let mut config = mesh.node(name, bind[side]).expect("a configuration");
            config.share_host().set("node.shards", 2).seeds(&[(advertise[0], QUIC_PORT).into()]);
            config.set("mesh.bind", bind[side].to_string()).set("mesh.advertise", advertise[side].to_string());
            config
        });
        for Offer { name, protocol, port, address } in &offers {
            caller.listener(&format!("{}:{port}", bind[0]), name);
            server.service(name, &address.to_string()).protocol(protocol).port(*port);
        }
        let nodes = [caller, server].map(|config| mesh.add(&config).expect("the files of a node"));
        let [mut caller, mut server] = nodes.map(|node| Agent { process: node.start(&[]).expect("an agent"), node });
        for Offer { name, .. } in &offers {
            wait_until(START_TIMEOUT, &format!("the caller's agent knows {name}"), || {
                assert!(caller.process.is_running() && server.process.is_running(), "an agent has exited");
                let metrics = caller.node.get("/metrics").unwrap_or_default();
                metric(&metrics, "starling_endpoints", &[&format!("dst=\"{name}\"")]) == Some(1)
            });
        }
        Self { caller, server, offers, _mesh: mesh }
    }

    /// Address of the caller's listener for a service.
    #[track_caller]
    pub(crate) fn listener(&self, name: &str) -> SocketAddr {
        let offer = self.offers.iter().find(|offer| offer.name == name);
        SocketAddr::from((self.caller.node.ip, offer.expect("a service of this pair").port))
    }

    /// Exits of the agents, and panics of their threads or tasks.
    pub(crate) fn failures(&mut self) -> Vec<String> {
        let mut failures = Vec::new();
        for Agent { node: Node { name, .. }, process } in [&mut self.caller, &mut self.server] {
            if let Some(status) = process.exit_status() {
                failures.push(format!("the {name}'s agent exited: {status}\n{}", process.log_tail(10)));
            }
            let log = process.log();
            let lines = |at: usize| log[at..].lines().take(3).collect::<Vec<_>>().join(" ");
            failures.extend(log.match_indices("panicked at").map(|(at, _)| format!("{name}: {}", lines(at))));
        }
        failures
    }
}

/// A runtime on a thread of its own. A drop ends it and all its tasks.
pub(crate) struct Services {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Services {
    /// Runs `begin` on a new thread and returns its output. Tasks that it has spawned keep running.
    #[track_caller]
    pub(crate) fn start<T, F>(begin: impl FnOnce() -> F + Send + 'static) -> (Self, T)
    where
        T: Send + 'static,
        F: Future<Output = T>,
    {
        let (sender, receiver) = mpsc::channel();
        let (stop, stopped) = oneshot::channel();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async move {
                sender.send(begin().await).ok();
                let _ = stopped.await;
            });
        });
        let output = receiver.recv().expect("the services listen");
        (Self { stop: Some(stop), thread: Some(thread) }, output)
    }
}

impl Drop for Services {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Listens on a free loopback port, and serves each connection in a task.
pub(crate) async fn listen<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> SocketAddr
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _ = stream.set_nodelay(true);
            tokio::spawn(serve(stream));
        }
    });
    address
}
