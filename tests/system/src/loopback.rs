//! Services on loopback, and the [`Pair`] that measurements call them through.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use starling_launcher::{Agent, Node, Pair, PairPlan};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

/// A service of the server's agent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Offer {
    pub(crate) name: &'static str,
    /// Value of `service.protocol`.
    pub(crate) protocol: &'static str,
    pub(crate) address: SocketAddr,
}

/// Starts agents with two shards each. Panics if one does not start.
#[track_caller]
pub(crate) fn start_pair(mut plan: PairPlan, offers: &[Offer]) -> Pair {
    plan.caller.set("node.shards", 2);
    plan.server.set("node.shards", 2);

    for offer in offers {
        plan.offer(offer.name, offer.protocol, offer.address).expect("a free port");
    }
    plan.start(&[]).expect("the agents start")
}

/// Exits of the agents, and panics of their threads or tasks.
pub(crate) fn agent_failures(pair: &mut Pair) -> Vec<String> {
    let mut failures = Vec::new();
    for Agent { node: Node { name, .. }, process } in [&mut pair.caller, &mut pair.server] {
        if let Some(status) = process.exit_status() {
            failures.push(format!("the {name}'s agent exited: {status}\n{}", process.log_tail(10)));
        }
        let log = process.log();
        let lines = |at: usize| log[at..].lines().take(3).collect::<Vec<_>>().join(" ");
        failures.extend(log.match_indices("panicked at").map(|(at, _)| format!("{name}: {}", lines(at))));
    }
    failures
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
