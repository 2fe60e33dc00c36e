//! Opaque TCP of local programs, and the streams for their UDP flows.

mod client_data;

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::relay::{
    Hop, LocalEnd, MAX_REPLAY_BYTES, Relay, Replay, Side, Sink, Source, http2_ends, record_end, stream_ends,
};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use rand::Rng;
use starling_balancing::recovery::{AttemptFailure, CallKind, CallProfile, MeshView, Recovery, Step, WaitFor, limits};
use starling_balancing::{Cluster, Deadline, Outcome, Pick, RetryPolicy, Versions};
use starling_connection::drain::DrainHold;
use starling_connection::{Connection, RecvHalf, SendHalf};
use starling_http::stream::MAX_READ_SIZE;
use starling_http::{Failure, Stream};
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, ErrorCode, HeaderList, Priority, Protocol, frame};
use starling_telemetry::{ByteCounts, RequestObserver, RequestRecord};

pub(super) use self::client_data::ClientData;
use crate::departures::WaitLimits;
use crate::outbound::charges::may_be_charged;
use crate::outbound::detect::guard::Guard;
use crate::outbound::mesh::Mesh;
use crate::outbound::primary_watch::PrimaryWatch;
use crate::outbound::resume::{self, PausedClient};
use crate::outbound::routed::other_ports;
use crate::outbound::tcp_delay::{Delayed, TcpFaults};
use crate::outbound::waits::{self, Changes, Recovering, final_failure, pick_failure};
use crate::outbound::{Caller, Context, Destination, Stage, select, session};

/// Maximum time that an application has to close a connection that was discarded unused.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for a program to accept a connection, unless the route has a timeout. With Linux's defaults, a direct client
/// waits 127 s for a place in the accept queue.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(130);

/// An open stream, or its failure, which is still to be recorded.
pub(super) type Opened = Result<Tunnel, (RequestObserver, Failure)>;

/// Opens a TCP stream or a UDP flow to an application of the service `to`.
pub(super) async fn open(context: &Arc<Context>, caller: &Caller, to: &Destination, protocol: Protocol) -> Opened {
    open_for(context, caller, to, protocol, false, None).await
}

/// Like [`open`]. The serving node counts a speculative stream only once it is used.
pub(super) async fn open_with(
    context: &Arc<Context>,
    caller: &Caller,
    to: &Destination,
    protocol: Protocol,
    is_speculative: bool,
) -> Opened {
    open_for(context, caller, to, protocol, is_speculative, None).await
}

/// Like [`open_with`]. `client_data` is `Some` if the client takes its connection for established, and may send already.
pub(super) async fn open_for(
    context: &Arc<Context>,
    caller: &Caller,
    to: &Destination,
    protocol: Protocol,
    is_speculative: bool,
    client_data: Option<ClientData>,
) -> Opened {
    let drain_hold = context.state.drain_for(caller.is_outside).hold();
    let started = Instant::now();
    let telemetry = &context.state.telemetry;
    let record = caller.record(&to.service, protocol);

    let mut has_awaited_node = false;
    let cluster = async {
        // The stored routes and homes may be outdated.
        let start_gate = &context.state.inbound.start_gate;
        if !start_gate.is_open_for_own() {
            Box::pin(start_gate.admit_own(None)).await?;
        }

        if to.takes_only_requests() {
            let detail = format!("the Kubernetes Service {} has no ready pod", to.service);
            return Err(Failure::new(ErrorCode::NoEndpoint, detail));
        }
        if protocol != Protocol::Udp {
            has_awaited_node = wait_out_outage(Mesh::of_stream(context, to, protocol, started)).await?;
        }
        endpoints_for(context, to, protocol).await
    };
    let cluster = match cluster.await {
        Ok(cluster) => cluster,
        Err(failure) => {
            let record = RequestRecord { error: Some(failure.code), ..record };
            return Err((RequestObserver::new(telemetry, record, started), failure));
        }
    };

    let observe = if is_speculative { RequestObserver::tentative } else { RequestObserver::new };
    let mut observer = observe(telemetry, record, started);
    let mut opener =
        Opener { is_speculative, client_data, ..Opener::new(context, caller, to, &cluster, protocol, started) };
    if has_awaited_node {
        opener.recovery.on_node_awaited();
    }

    match opener.open(cluster, &mut observer).await {
        Ok(stream) => {
            opener.client_data = None;
            let may_replay = opener.recovery.retries().policy().repeatable && caller.foreign.is_none();
            let opener = may_replay.then(|| Box::new(opener));
            let faults = Some(TcpFaults {
                context: Arc::clone(context),
                caller: caller.source.clone(),
                service: to.service.clone(),
            });
            Ok(Tunnel { context: Arc::clone(context), stream, observer, drain_hold, opener, faults })
        }
        Err(failure) => {
            if !is_speculative {
                context.state.discovery.refused_pod_ports.on_failure(to, failure.code);
            }
            Err((observer, failure))
        }
    }
}

/// The endpoints for a TCP connection or a UDP flow.
async fn endpoints_for(context: &Context, to: &Destination, protocol: Protocol) -> Result<Arc<Cluster>, Failure> {
    let cluster = context.state.discovery.cluster(to, protocol, |_| WaitLimits::default()).await?;
    let now = Instant::now();

    let weighted =
        if to.pin.is_none() { other_ports::weighted_versions(&context.state.discovery, &cluster, now) } else { None };
    let cluster = weighted.unwrap_or(cluster);
    Ok(if protocol == Protocol::Udp { cluster } else { Arc::clone(cluster.for_connections(now)) })
}

pub(super) struct OpenStream {
    pub(super) hop: Hop,
    pub(super) pick: Pick,
    pub(super) primary: Option<Box<PrimaryWatch>>,
    /// The state that is needed to resume the stream after a pause.
    pub(super) end: Box<v1::ClientEnd>,
}

/// The attempts to open the stream of one connection. They share a deadline and the retries of the route.
pub(super) struct Opener {
    context: Arc<Context>,
    caller: Caller,
    to: Destination,
    protocol: Protocol,
    is_speculative: bool,
    client_data: Option<ClientData>,
    /// A quota may have charged an earlier attempt.
    is_charged: bool,
    /// The deadline that follows from the timeout of the route.
    deadline: Deadline,
    recovery: Recovery,
}

impl Opener {
    fn new(
        context: &Arc<Context>,
        caller: &Caller,
        to: &Destination,
        cluster: &Cluster,
        protocol: Protocol,
        started: Instant,
    ) -> Self {
        let now = Instant::now();
        cluster.budget().on_request(now);

        let timeout = cluster.policy().timeout.unwrap_or(context.state.settings.load().defaults.timeout);
        let call = call_profile(context, caller, to, cluster, protocol, started);

        Self {
            context: Arc::clone(context),
            caller: caller.clone(),
            to: to.clone(),
            protocol,
            is_speculative: false,
            client_data: None,
            is_charged: false,
            deadline: Deadline::undeclared(timeout, started),
            recovery: Recovery::new(call, cluster.policy().retry, now),
        }
    }

    /// Tries one endpoint after the other until one accepts. No data is sent before that, so none is lost.
    async fn open(&mut self, mut cluster: Arc<Cluster>, observer: &mut RequestObserver) -> Result<OpenStream, Failure> {
        if self.recovery.may_wait_first(&cluster) {
            let step = self.recovering(&mut cluster).start();
            if step != Step::Attempt {
                Box::pin(self.carry_out(step, &mut cluster, None)).await?;
            }
        }

        loop {
            let mesh = Mesh::of_stream(&self.context, &self.to, self.protocol, self.recovery.call().started);
            let pick = self.recovery.pick(&cluster, &mesh, &mut *self.context.rng(), Instant::now());
            let mut pick = pick.map_err(pick_failure)?;

            match self.attempt(&cluster, pick.endpoint(), observer).await {
                Ok((hop, end)) => {
                    pick.on_outcome(Outcome::Success, Instant::now());
                    self.recovery.on_accepted();

                    let primary = PrimaryWatch::new(&self.context, self.to.pinned(), pick.endpoint());
                    return Ok(OpenStream { hop, pick, primary, end });
                }
                Err(failure) => Box::pin(self.recover(&mut cluster, pick, failure, observer)).await?,
            }
        }
    }

    /// Opens another stream in place of the one to `pick`, which has failed.
    async fn reopen(
        &mut self,
        pick: Pick,
        failure: Failure,
        observer: &mut RequestObserver,
    ) -> Result<OpenStream, Failure> {
        // Endpoints may have come and gone since the first attempt.
        let Ok(mut cluster) = endpoints_for(&self.context, &self.to, self.protocol).await else {
            return Err(failure);
        };
        self.recover(&mut cluster, pick, failure, observer).await?;
        self.open(cluster, observer).await
    }

    async fn attempt(
        &mut self,
        cluster: &Cluster,
        endpoint: &Arc<Endpoint>,
        observer: &mut RequestObserver,
    ) -> Result<(Hop, Box<v1::ClientEnd>), Failure> {
        let mut head = self.stream_head(endpoint);
        let Self { context, caller, to, protocol, recovery, .. } = self;
        let deadline = recovery.deadline(self.deadline);

        let has_alternative =
            recovery.call().session.is_none() && recovery.retries().has_alternative(&endpoint.key, cluster);
        let connect_timeout =
            || deadline.connect_timeout(has_alternative, context.pool.max_dial_time(), Instant::now());
        let primary = select::connect(context, connect_timeout, endpoint).await?;
        head.caller_pod = select::check_egress(context, caller, to, &primary, endpoint)?;
        let mut connection = select::stream_connection(context, &primary, endpoint, false).await;
        observer.on_attempt(endpoint);

        let defaults = &context.state.settings.load_full().defaults;
        let now = Instant::now();
        let until = recovery.retries().attempt_deadline(&endpoint.key, cluster, deadline, defaults.try_timeout, now);
        let until = until.or(self.deadline.at()).unwrap_or(now + ACCEPT_TIMEOUT);
        let stream = select::open(context, &mut connection, endpoint, connect_timeout).await?;

        let leave = async {
            connection.silent().await;
            let mesh = Mesh::of_stream(context, to, *protocol, recovery.call().started);
            Box::pin(leave_silent_node(recovery, mesh, &connection)).await;
        };
        let (hop, tunnel) = open_stream(&head, &connection, stream, endpoint, until, leave)
            .await
            .inspect_err(|failure| select::note_draining(&primary, failure))?;

        let handover = context.handover(&connection, endpoint.address, &head);
        Ok((Hop { handover, ..hop }, resume::client_end(tunnel, head, endpoint)))
    }

    /// Records a failed attempt, and waits until the next one may start. Returns `failure` if there is none.
    async fn recover(
        &mut self,
        cluster: &mut Arc<Cluster>,
        pick: Pick,
        failure: Failure,
        observer: &mut RequestObserver,
    ) -> Result<(), Failure> {
        let endpoint = Arc::clone(pick.endpoint());
        let outcome = pick.outcome_of(failure.code);
        pick.finish(outcome, Instant::now());
        observer.on_attempt_failed(&endpoint, failure.code);
        // A speculative connection is charged at its first bytes.
        self.is_charged |= !self.is_speculative && may_be_charged(&failure);

        // No data was sent, so the other versions can take the connection of the last instance that has stopped.
        let is_refused = matches!(failure.code, ErrorCode::UpstreamConnect | ErrorCode::NotServedHere);
        if is_refused
            && matches!(cluster.versions(), Versions::Except(_))
            && cluster.candidates().all(|entry| entry.endpoint().key == endpoint.key)
            && let Ok(all) = self.to.cluster(&self.context.state.discovery.clusters.load(), self.protocol)
        {
            *cluster = Arc::clone(all.for_connections(Instant::now()));
        }

        let failed = AttemptFailure {
            endpoint: &endpoint.key,
            cause: failure.code.into(),
            can_replay: true,
            is_link_down: failure.is_link_down,
        };
        let source = self.caller.source_path().to_owned();
        if self.client_data.as_ref().is_some_and(ClientData::is_complete) {
            self.recovery.on_client_finished();
        }
        let mut step = self.recovering(cluster).on_failure(failed, &source);

        if matches!(step, Step::GiveUp(_)) && failure.code == ErrorCode::UpstreamConnect && self.has_data_to_deliver() {
            tracing::debug!(service = %self.to.service, "the data of an accepted connection may wait for its program");
            self.await_program(cluster);
            step = self.recovering(cluster).on_failure(failed, &source);
        }
        self.carry_out(step, cluster, Some(failure)).await
    }

    /// Whether a reset would drop data that the client takes for sent. A client that has sent nothing gets its error at its
    /// first read or write, so it need not wait.
    fn has_data_to_deliver(&self) -> bool {
        // The client of one instance may know other addresses.
        let call = self.recovery.call();
        let may_wait = !call.is_pinned
            && !call.awaits_program
            && call.started.elapsed() < limits::RESTART
            && self.recovery.retries().policy().allows_retries();
        may_wait && self.client_data.as_ref().is_some_and(ClientData::has_arrived)
    }

    /// Lets the connection wait for a program that is gone, as a request does. Its retries are used up.
    fn await_program(&mut self, cluster: &Cluster) {
        let started = self.recovery.call().started;
        let call = call_profile(&self.context, &self.caller, &self.to, cluster, self.protocol, started);
        let policy = RetryPolicy { retries: 0, spare_retries: 0, ..*self.recovery.retries().policy() };
        self.recovery = Recovery::new(CallProfile { awaits_program: true, ..call }, policy, Instant::now());
    }

    /// Returns when the next attempt may start. `last`: the error of the last one.
    async fn carry_out(
        &mut self,
        step: Step,
        cluster: &mut Arc<Cluster>,
        last: Option<Failure>,
    ) -> Result<(), Failure> {
        let discovery = Arc::clone(&self.context.state.discovery);
        let is_in_outage = matches!(step, Step::Wait(WaitFor::Outage, _));
        let _outage_wait = if is_in_outage { discovery.tcp_calls.wait_in_outage(&self.to) } else { None };

        match self.recovering(cluster).wait(step).await {
            Step::GiveUp(error) => Err(final_failure(error, last)),
            _ => Ok(()),
        }
    }

    fn recovering<'r>(&'r mut self, cluster: &'r mut Arc<Cluster>) -> Recovering<'r, impl Fn() -> Deadline> {
        let deadline = self.deadline;
        let mesh = Mesh::of_stream(&self.context, &self.to, self.protocol, self.recovery.call().started);
        Recovering { recovery: &mut self.recovery, cluster, mesh, deadline: move || deadline }
    }

    /// Returns when `connection` is suspended, if the stream can start again elsewhere.
    async fn replay_due(&self, connection: Connection, counts: &ByteCounts) {
        let retries = self.recovery.retries();
        let deadline = self.recovery.deadline(self.deadline);
        let can_replay = || {
            counts.received.load(Ordering::Relaxed) == 0
                && counts.sent.load(Ordering::Relaxed) <= MAX_REPLAY_BYTES as u64
                && retries.attempt_number() < retries.policy().retries
                && !deadline.is_expired(Instant::now())
        };

        let mesh = Mesh::of_stream(&self.context, &self.to, self.protocol, self.recovery.call().started);
        let mut changes = Changes::new(&self.context);
        while can_replay() {
            if !connection.is_suspended() {
                tokio::select! {
                    () = connection.suspended() => {}
                    () = select::sleep_until(deadline.at()) => {}
                }
            } else if mesh.any_candidate(Versions::All, |endpoint| mesh.connect(endpoint)) {
                return;
            } else {
                changes.next(deadline.at()).await;
            }
        }

        drop((connection, changes));
        pending::<()>().await;
    }

    fn stream_head(&self, endpoint: &Endpoint) -> v1::StreamHeader {
        v1::StreamHeader {
            protocol: v1::Protocol::from(self.protocol).into(),
            source: self.caller.source_path().to_owned(),
            destination: self.to.service.path().to_owned(),
            destination_port: self.to.port.into(),
            attempt: self.recovery.retries().attempt_number(),
            instance: endpoint.key.instance,
            relay: self.context.rng().next_u64(),
            resumable: self.caller.can_pause,
            speculative: self.is_speculative,
            charged: self.is_charged,
            pinned: self.to.pinned().to_owned(),
            names_instance: self.to.ignores_home(),
            caller_ip: self.caller.address.map_or(0, |address| address.ip.to_bits()),
            caller_cluster: self.caller.address.map_or(0, |address| address.cluster),
            ..Default::default()
        }
    }
}

fn call_profile(
    context: &Context,
    caller: &Caller,
    to: &Destination,
    cluster: &Cluster,
    protocol: Protocol,
    started: Instant,
) -> CallProfile {
    CallProfile {
        kind: if protocol == Protocol::Udp { CallKind::Flow } else { CallKind::Connection },
        started,
        session: session::of_request(context, caller, cluster.split_by(), HeaderList::EMPTY),
        is_pinned: to.pin.is_some(),
        priority: Priority::Normal,
        failover: None,
        awaits_program: false,
    }
}

/// Waits while all endpoints are cut off. Returns whether it has waited.
async fn wait_out_outage(mesh: Mesh<'_>) -> Result<bool, Failure> {
    let state = &mesh.context.state;
    let mut outage_wait = None;
    let awaited = move || {
        let endpoint = mesh.cut_off_endpoint(Versions::All, Instant::now())?;
        outage_wait.get_or_insert_with(|| state.discovery.tcp_calls.wait_in_outage(mesh.to));

        // A service whose nodes are all down has no cluster, so the timeout comes from the endpoint.
        let local = state.discovery.clusters.load().local_route(&endpoint.key.service).and_then(|route| route.timeout);
        let timeout = local.or(endpoint.route.timeout).unwrap_or_else(|| state.settings.load().defaults.timeout);
        Some((endpoint, mesh.call_started.checked_add(timeout)))
    };
    waits::wait_out_outage(mesh, awaited).await
}

/// Returns when a stream that is not accepted yet should leave its connection: it is silent, and no outage explains that.
async fn leave_silent_node(recovery: &mut Recovery, mesh: Mesh<'_>, connection: &Connection) {
    // Other endpoints do not know the session.
    if recovery.call().session.is_some() {
        connection.lost(limits::SESSION).await;
    }

    while recovery.awaits_outages() {
        connection.silent().await;
        let waited = wait_out_outage(mesh).await;

        // After an outage, a new connection to the node may work before the old one has fully recovered.
        let now = Instant::now();
        if !matches!(waited, Ok(false)) || !mesh.context.pool.status(&connection.peer().spiffe, now).is_unusable() {
            recovery.on_outage(&mesh, now);
        }
        if waited.is_err() || connection.is_silent() {
            return;
        }
    }
}

/// Returns when an open stream should not wait for its unreachable node, because another endpoint can take over.
async fn takeover(
    primary: Option<&mut PrimaryWatch>,
    replay: Option<(&Opener, Connection)>,
    counts: &ByteCounts,
) -> Failure {
    let superseded = OptionFuture::from(primary.map(|primary| Box::pin(primary.superseded())));
    let replay_due =
        OptionFuture::from(replay.map(|(opener, connection)| Box::pin(opener.replay_due(connection, counts))));

    let detail = tokio::select! {
        Some(()) = superseded => "the node is unreachable, and another endpoint passes the strict health check",
        Some(()) = replay_due => "the node is unreachable",
        else => pending().await,
    };
    Failure::new(ErrorCode::ConnectionLost, detail)
}

/// Waits until the remote application has accepted. Also returns the number of the tunnel.
async fn open_stream(
    head: &v1::StreamHeader,
    connection: &Connection,
    (mut send, mut recv): (SendHalf, RecvHalf),
    endpoint: &Endpoint,
    attempt_deadline: Instant,
    leave: impl Future<Output = ()>,
) -> Result<(Hop, u64), Failure> {
    // Only the opening counts as an outstanding request, since a connection may be idle for hours.
    let _outstanding = connection.begin_call();
    let exchange = async {
        send.send_head_and(head, Bytes::new(), false).await?;
        let head = recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await?;
        if head.error.is_empty() {
            Ok((Hop::new(send, recv), head.tunnel))
        } else {
            Err(select::remote_failure(connection, head))
        }
    };
    tokio::select! {
        biased;
        opened = exchange => opened,
        () = leave => {
            Err(Failure::new(ErrorCode::ConnectionSilent, format!("{} fell silent", endpoint.address)))
        }
        () = tokio::time::sleep_until(attempt_deadline.into()) => {
            Err(Failure::new(ErrorCode::TryTimeout, format!("{} did not accept in time", endpoint.address)))
        }
    }
}

/// Reports the failure of an open stream to the metrics and the circuit breaker.
fn record_failure(pick: Pick, failure: Failure, observer: &mut RequestObserver) {
    // At an exporting gateway, a lost link is on the client's side, and says nothing about the endpoint.
    let is_of_client = failure.is_link_down;
    if let Some(code) = record_end(observer, Err(failure))
        && !is_of_client
    {
        pick.finish(Outcome::from_error(code), Instant::now());
    }
}

/// A stream that an application of the service has accepted, and the observer of its traffic.
pub(super) struct Tunnel {
    pub(super) context: Arc<Context>,
    pub(super) stream: OpenStream,
    pub(super) observer: RequestObserver,
    pub(super) drain_hold: DrainHold,
    /// Opens another stream if the node is lost before the service has responded. `None`: the route is not repeatable.
    pub(super) opener: Option<Box<Opener>>,
    /// The faults that may delay the client's data. `None` after an HTTP upgrade, because faults were already applied to its
    /// request.
    pub(super) faults: Option<TcpFaults>,
}

impl Tunnel {
    /// Waits for the first bytes of the application; false if it closed the connection instead.
    pub(super) async fn wait_for_data(&mut self) -> Result<bool, Failure> {
        let _idle = self.drain_hold.release();
        let OpenStream { hop, primary, .. } = &mut self.stream;
        hop.recv.mark_as_tunnel();

        let replay = self.opener.as_deref().map(|opener| (opener, hop.recv.connection().clone()));
        let counts = ByteCounts::default();
        let read = tokio::select! {
            biased;
            read = hop.recv.read_raw(MAX_READ_SIZE) => read?,
            failure = takeover(primary.as_deref_mut(), replay, &counts) => return Err(failure),
        };

        let Some(bytes) = read else { return Ok(false) };
        hop.unwritten = bytes;
        Ok(true)
    }

    /// Replaces an unused stream that has failed, if its node was lost and the route is repeatable.
    pub(super) async fn replace(mut self, failure: Failure) -> Opened {
        let (Some(opener), ErrorCode::ConnectionLost) = (&mut self.opener, failure.code) else {
            self.stream.pick.finish(Outcome::from_error(failure.code), Instant::now());
            return Err((self.observer, failure));
        };

        match opener.reopen(self.stream.pick, failure, &mut self.observer).await {
            Ok(stream) => Ok(Self { stream, ..self }),
            Err(failure) => Err((self.observer, failure)),
        }
    }

    /// Closes a stream on which nothing was sent, so that the application sees the end of a connection and no error.
    pub(super) fn discard(mut self) {
        let Hop { mut send, mut recv, .. } = self.stream.hop;
        self.observer.discard();
        if send.finish().is_ok() {
            tokio::spawn(async move {
                let _ = tokio::time::timeout(DISCARD_TIMEOUT, async {
                    while let Ok(Some(_)) = recv.read_raw(1024).await {}
                })
                .await;
            });
        }
    }

    /// Relays `buffered`, which was read from `stream` before and which `guard` has seen, and then all that follows.
    pub(super) fn relay(self, stream: Stream, buffered: Bytes, mut guard: Guard) -> Stage {
        Stage::new(async move {
            let context = Arc::clone(&self.context);
            let (source, sink) = stream_ends(&stream);

            match self.relay_between((guard.watch(source), sink), LocalEnd::of(&stream), buffered).await {
                Some(paused) => Stage::last(async move { paused.resume(&context, stream, guard).await }),
                None => Stage::END,
            }
        })
    }

    /// Relays an HTTP/2 stream. It is reset with `reset_reason` if the service fails.
    pub(super) async fn relay_http2(self, recv: h2::RecvStream, send: h2::SendStream<Bytes>, reset_reason: h2::Reason) {
        self.relay_between(http2_ends(recv, send, reset_reason), LocalEnd::Other, Bytes::new()).await;
    }

    /// Relays until the connection ends or pauses. Returns `Some` if it has paused for the restart of an agent.
    pub(super) async fn relay_between(
        self,
        (source, sink): (impl Source, impl Sink),
        local: LocalEnd<'_>,
        mut buffered: Bytes,
    ) -> Option<PausedClient> {
        let Self { context, mut stream, mut observer, drain_hold, mut opener, faults } = self;
        let counts = Arc::new(ByteCounts::default());
        observer.on_switched(&counts);
        counts.received.fetch_add(stream.hop.unwritten.len() as u64, Ordering::Relaxed);

        let is_upgrade = faults.is_none();
        let mut source = Delayed::new(source, faults);
        buffered = source.admit(buffered);

        let is_repeatable = opener.is_some() && counts.total() == 0;
        let mut client = Replay::new((source, sink), is_repeatable.then_some(&buffered));

        loop {
            let OpenStream { hop, pick, mut primary, mut end } = stream;
            let connection = hop.recv.connection().clone();
            let registered = if local.can_pause() { context.state.pausable(end.tunnel, &connection) } else { None };
            let pausable = registered.as_ref();
            let replay = opener.as_deref().map(|opener| (opener, connection.clone()));

            let obeys_home = end.head.as_ref().is_some_and(|head| !head.names_instance);
            let relay =
                Relay { side: Side::Client, is_upgrade, local, pausable, counts: &counts, drain_hold: &drain_hold };
            let relayed = tokio::select! {
                biased;
                failure = context.state.discovery.declared_homes.until_excluded(pick.endpoint()), if obeys_home => Err(failure),
                relayed = relay.run(client.ends(), Hop { unsent: buffered, ..hop }) => relayed,
                failure = takeover(primary.as_deref_mut(), replay, &counts) => Err(failure),
            };
            let failure = match relayed {
                Ok(paused) => {
                    observer.on_done();
                    end.to_primary = primary.is_some_and(|primary| primary.was_alone);
                    return Some(PausedClient {
                        paused: paused?,
                        end,
                        ticket: pausable?.ticket.clone(),
                        previous: Some(connection),
                    });
                }
                Err(failure) => failure,
            };
            drop(registered);

            // Only a lost connection is replayed. A reset by the program is its response, and reaches the client.
            let is_lost = failure.code == ErrorCode::ConnectionLost && counts.received.load(Ordering::Relaxed) == 0;
            let recorded = if is_lost { client.recorded() } else { None };
            let Some((opener, recorded)) = opener.as_mut().zip(recorded) else {
                record_failure(pick, failure, &mut observer);
                break;
            };

            match Box::pin(opener.reopen(pick, failure, &mut observer)).await {
                Ok(reopened) => {
                    stream = reopened;
                    buffered = recorded;
                }
                Err(failure) => {
                    observer.fail(failure.code, &failure);
                    break;
                }
            }
        }

        client.abort();
        None
    }
}
