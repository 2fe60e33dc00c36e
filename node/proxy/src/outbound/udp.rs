//! UDP of local programs: one flow for each of their sockets.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::relay::{Hop, datagrams, record_end};
use bytes::Bytes;
use parking_lot::Mutex;
use starling_connection::Activity;
use starling_connection::CloseReason;
use starling_host::container_bridge;
use starling_proto::{Protocol, Rejected, ServiceName};
use starling_telemetry::{ByteCounts, DroppedDatagram};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::outbound::tcp::Tunnel;
use crate::outbound::{Caller, Context, Destination, tcp};
use crate::shard::UdpSocketConfig;

/// Maximum number of datagrams of one flow that wait for its stream. More are dropped, as a router would.
const MAX_QUEUED_DATAGRAMS: usize = 128;
/// Time after which it is determined again who owns the socket of a flow.
const ATTEST_INTERVAL: Duration = Duration::from_secs(1);
/// When `limits.flows` is reached, one in this many flows is ended to make room.
const ENDED_FLOWS_DIVISOR: usize = 32;
/// Pause after a socket error, which might otherwise repeat in a busy loop.
const RECEIVE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The local address of a UDP service.
pub(crate) struct UdpListener {
    pub(crate) destination: Destination,
    /// Service in whose name datagrams are sent; `None`: the service of unidentified callers.
    pub(crate) source: Option<ServiceName>,
    pub(crate) socket: UdpSocket,
    /// Address that programs send to.
    dialed: SocketAddr,
    /// The datagrams were sent to a virtual IP, which only programs of this host reach.
    is_redirected: bool,
    /// Closes the socket and all flows: each flow keeps the socket, and thereby the address, in use.
    stop: CancellationToken,
    flows: Mutex<HashMap<SocketAddr, Flow>>,
}

/// Datagrams of one local socket.
struct Flow {
    queue: mpsc::Sender<Bytes>,
    last_used: Arc<LastUsed>,
    /// Calling service.
    source: Option<ServiceName>,
    /// When the owner of the socket was last determined; `None` if all programs have the same service.
    attested: Option<Instant>,
}

impl UdpListener {
    pub(crate) fn new(config: UdpSocketConfig) -> io::Result<Self> {
        let UdpSocketConfig { socket, dialed, destination, source, stop } = config;
        let is_redirected = dialed.is_some();
        let dialed = dialed.map_or_else(|| socket.local_addr(), |dialed| Ok(dialed.into()))?;
        Ok(Self {
            destination,
            source,
            socket: UdpSocket::from_std(socket)?,
            dialed,
            is_redirected,
            stop,
            flows: Mutex::default(),
        })
    }

    /// The service that sends datagrams from `peer`, and the time of this check. The time is `None` if the result cannot
    /// change.
    fn attest(&self, context: &Context, peer: SocketAddr) -> (Option<ServiceName>, Option<Instant>) {
        if self.source.is_some() {
            return (self.source.clone(), None);
        }
        if !self.is_redirected && !container_bridge::is_on_this_host(self.dialed.ip(), peer.ip()) {
            return (None, None);
        }

        let attestor = &context.state.settings.load().attestor;
        (attestor.source_of_datagrams(peer, self.dialed), attestor.has_selectors().then(Instant::now))
    }
}

/// Receives datagrams of local programs until `listener` or the node is stopped.
pub(crate) async fn serve(context: Arc<Context>, listener: Arc<UdpListener>) {
    let mut drain = context.state.drain.clone();
    drain.opened().await;
    loop {
        let received = tokio::select! {
            received = datagrams::receive(&listener.socket, |room| listener.socket.try_recv_from(room)) => received,
            () = drain.ended_or_retired() => {
                // The flows keep the socket open, and the next process may have to bind its address.
                return listener.flows.lock().clear();
            }
            () = listener.stop.cancelled() => return,
        };
        match received {
            Ok((datagram, peer)) => queue_datagram(&context, &listener, peer, datagram),
            Err(error) => {
                // If a program no longer accepts datagrams, the next receive returns the error.
                tracing::debug!(%error, "a UDP listener cannot receive");
                if error.kind() != io::ErrorKind::ConnectionRefused {
                    tokio::time::sleep(RECEIVE_RETRY_DELAY).await;
                }
            }
        }
    }
}

fn queue_datagram(context: &Arc<Context>, listener: &Arc<UdpListener>, peer: SocketAddr, datagram: Bytes) {
    let mut flows = listener.flows.lock();
    if let Some(flow) = flows.get_mut(&peer) {
        // Another program may have taken over the port.
        let is_due = flow.attested.is_some_and(|at| at.elapsed() >= ATTEST_INTERVAL);
        let is_same = !is_due || {
            let (source, attested) = listener.attest(context, peer);
            flow.attested = attested;
            source == flow.source
        };
        if is_same {
            flow.last_used.set();
            if let Err(mpsc::error::TrySendError::Full(_)) = flow.queue.try_send(datagram) {
                context.state.telemetry.on_dropped(DroppedDatagram::QueueFull, 1);
            }
            return;
        }
        flows.remove(&peer);
    }

    if !container_bridge::admits(listener.dialed.ip(), peer.ip()) {
        return context.state.telemetry.on_rejected(Rejected::OutsideBridge);
    }
    if flows.len() >= context.state.settings.load().limits.flows {
        end_idle_flows(&mut flows);
        context.state.telemetry.on_dropped(DroppedDatagram::TooManyFlows, 1);
    }

    // Open a new flow, with this datagram as its first.
    let (queue, receiver) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
    let _ = queue.try_send(datagram);
    let (source, attested) = listener.attest(context, peer);
    let last_used = Arc::new(LastUsed::default());
    last_used.set();
    flows.insert(peer, Flow { queue, last_used: Arc::clone(&last_used), source: source.clone(), attested });

    let context = Arc::clone(context);
    let listener = Arc::clone(listener);
    tokio::spawn(async move {
        let socket = ClientSocket { socket: &listener.socket, peer, last_used };
        listener.stop.run_until_cancelled(serve_flow(&context, &listener, socket, source, receiver)).await;
        let mut flows = listener.flows.lock();
        // The flow of another program may have replaced this one, and must stay.
        if flows.get(&peer).is_some_and(|flow| flow.queue.is_closed()) {
            flows.remove(&peer);
        }
    });
}

/// Makes room for new flows: ends those that have been idle for longest. Programs that send each DNS query from a new
/// socket leave many behind.
fn end_idle_flows(flows: &mut HashMap<SocketAddr, Flow>) {
    let mut by_use: Vec<_> = flows.iter().map(|(peer, flow)| (flow.last_used.get(), *peer)).collect();
    let count = (by_use.len() / ENDED_FLOWS_DIVISOR).max(1).min(by_use.len());
    if count > 0 {
        by_use.select_nth_unstable(count - 1);
    }
    for (_, peer) in &by_use[..count] {
        flows.remove(peer);
    }
}

/// When a flow last had a datagram, in either direction.
#[derive(Debug, Default)]
struct LastUsed(AtomicU64);

impl LastUsed {
    /// Marks the flow as used now. The clock is a process-wide counter, because only the order of flows matters.
    fn set(&self) {
        static CLOCK: AtomicU64 = AtomicU64::new(0);
        self.0.store(CLOCK.fetch_add(1, Relaxed), Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

async fn serve_flow(
    context: &Arc<Context>,
    listener: &UdpListener,
    socket: ClientSocket<'_>,
    source: Option<ServiceName>,
    mut queue: mpsc::Receiver<Bytes>,
) {
    let caller = Caller {
        source,
        traceparent: None,
        peer: Some(socket.peer),
        netns: None,
        address: None,
        activity: Activity::default(),
        authenticated: Arc::default(),
        foreign: None,
        reach: None,
        can_pause: false,
        is_outside: false,
    };
    match Box::pin(tcp::open(context, &caller, &listener.destination, Protocol::Udp)).await {
        Ok(tunnel) => relay_flow(context, socket, tunnel, queue).await,
        Err((mut observer, failure)) => {
            queue.close();
            context.state.telemetry.on_dropped(DroppedDatagram::NoService, queue.len() as u64);
            observer.fail(failure.code, &failure);
        }
    }
}

/// Relays the datagrams of one flow in both directions.
async fn relay_flow(context: &Context, socket: ClientSocket<'_>, tunnel: Tunnel, queue: mpsc::Receiver<Bytes>) {
    let Tunnel { stream, mut observer, drain_hold, .. } = tunnel;
    let Hop { send, recv, .. } = stream.hop;
    let counts = Arc::<ByteCounts>::default();
    observer.on_switched(&counts);
    let ends = (FlowQueue(queue), socket);
    let connection = recv.connection().clone();

    let relayed = tokio::select! {
        biased;
        relayed = datagrams::relay(context.state.flow_settings(), &counts, ends, (send, recv), &drain_hold) => relayed,
        // The next datagram opens a flow to another endpoint.
        () = connection.suspended() => Err(CloseReason::Suspended.into()),
    };
    record_end(&mut observer, relayed);
}

/// Datagrams from one local socket.
struct FlowQueue(mpsc::Receiver<Bytes>);

impl datagrams::Source for FlowQueue {
    async fn next(&mut self) -> Option<Bytes> {
        self.0.recv().await
    }
}

/// Sends datagrams back to the local socket.
struct ClientSocket<'s> {
    socket: &'s UdpSocket,
    peer: SocketAddr,
    last_used: Arc<LastUsed>,
}

impl datagrams::Sink for ClientSocket<'_> {
    async fn deliver(&mut self, datagram: Bytes) -> ControlFlow<()> {
        self.last_used.set();
        // Errors are ignored: the program may have closed its socket.
        let _ = self.socket.send_to(&datagram, self.peer).await;
        ControlFlow::Continue(())
    }
}
