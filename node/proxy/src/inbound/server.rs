//! Accepts the streams of a peer, admits them, and passes each to the handler of its protocol.

use std::pin::pin;
use std::sync::Arc;
use std::task::{self, Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, Either, select};
use rand::Rng;
use starling_balancing::Cluster;
use starling_connection::drain::DrainHold;
use starling_connection::{Connection, RecvHalf, SendHalf};
use starling_http::Failure;
use starling_identity::PeerIdentity;
use starling_policy::authorize::{Permit, check_identity};
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;
use starling_proto::{CallerAddress, ErrorCode, Hold, Protocol, frame};
use tokio_util::task::AbortOnDropHandle;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::application::Application;
use super::authorization::ParentCall;
use super::context::{Context, IncomingStream, Slot};
use super::local_endpoint::{LocalEndpoint, Readiness};
use super::request::{ExchangeResult, InboundRequest, report_failure, send_error, wait_until_received};
use super::{authorization, destination, hold_status, http1, http2, import, quota, tcp, tunnel, udp};
use crate::parking::Waiting;
use crate::pods::filter::InboundCall;
use crate::relay::{Hop, announce_retirement};
use crate::{ProxyState, homes, out_of_line, pods};

/// Time within which a peer must send the head of a stream that it opened, apart from an outage.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves all streams of a connection, until it closes.
pub(crate) async fn serve(context: Arc<Context>, connection: Connection) {
    let mut drain = context.state.drain.clone();
    // A task of its own, which the streams of the connection do not wake.
    let caller = connection.clone();
    let _announcing = AbortOnDropHandle::new(tokio::spawn(async move {
        drain.retired().await;
        announce_retirement(&caller).await
    }));

    context.connections.lock().insert(connection.id(), connection.clone());
    while let Some((send, recv)) = connection.accept().await {
        let peer = Arc::clone(connection.peer());
        if let Err(stream) = context.stream_tasks.assign(IncomingStream { peer, send, recv }) {
            tokio::spawn(serve_streams(Arc::clone(&context), stream));
        }
    }
    context.connections.lock().remove(&connection.id());
}

/// Ends streams that are not allowed any more, each time the certificate of this node, a policy, a hold or a strict
/// health check changes. Runs until the node ends.
pub(crate) async fn recheck_permits(context: Arc<Context>) {
    let mut identities = context.state.identity.subscribe();
    let mut policies = context.state.inbound.services.policy_changes();
    let mut failed_checks = context.state.inbound.services.failed_checks.subscribe();

    loop {
        let changed = tokio::select! {
            Ok(()) = failed_checks.changed() => {
                context.stream_tasks.end_unhealthy();
                continue;
            }
            changed = identities.changed() => changed,
            changed = policies.changed() => changed,
        };
        if changed.is_err() {
            return;
        }

        let identity = context.state.identity.load_full();
        context.stream_tasks.end_denied(|stream| {
            let permit = stream.permit.recheck(&stream.peer.services, identity.services());
            permit.map_err(|denied| denied.to_string())?;
            if stream.endpoint.hold() > stream.tolerated_hold {
                return Err("the instance is outside the home of its service".to_owned());
            }

            match stream.decide() {
                Some(decision) if !decision.allowed => Err(decision.reason.to_string()),
                _ => Ok(()),
            }
        });
    }
}

/// Serves streams one after the other, until the task pool ends this task.
async fn serve_streams(context: Arc<Context>, first: IncomingStream) {
    let slot = context.stream_tasks.new_slot();
    let mut next = Some(first);
    while let Some(stream) = next {
        // Pinned here: an async function would hold, and copy, a future that it takes by value twice.
        slot.serve(pin!(serve_stream(&context, &slot, stream))).await;
        next = context.stream_tasks.next(&slot).await;
    }
}

async fn serve_stream(
    context: &Arc<Context>,
    slot: &Slot,
    IncomingStream { peer, mut send, mut recv }: IncomingStream,
) {
    let started = Instant::now();
    // The head has usually arrived with its stream.
    let polled = recv.poll_head(&mut task::Context::from_waker(Waker::noop()), frame::MAX_HEAD);
    let head = match polled {
        Poll::Ready(head) => head.map_err(|error| error.code()),
        Poll::Pending => out_of_line(|| wait_for_head(&context.state, &mut recv)).await,
    };
    let mut head = match head {
        Ok(head) => head,
        Err(code) => return reject_without_head(context, send, recv, code),
    };
    if head.takes_over && head.protocol() == v1::Protocol::Http {
        if recv.admit() {
            out_of_line(|| context.state.body_moves.take_over(&head, send, recv)).await;
        }
        return;
    }

    let (AdmittedRequest { endpoint, permit, parent_call, audited }, drain_hold, claimed) =
        match admit_stream(context, slot, &recv, &mut head, &mut send).await {
            Ok(admitted) => admitted,
            Err(refusal) => return out_of_line(|| refuse(context, refusal, &head, send, recv)).await,
        };

    // After an h2c upgrade, more requests would follow that no policy or quota sees.
    let is_protected = || endpoint.policy.exists() || endpoint.has_limits() || parent_call.is_some();
    if head.upgrade.eq_ignore_ascii_case(b"h2c") && is_protected() {
        head.upgrade.clear();
    }

    let application_for_caller =
        if let Some(application) = endpoint.application.called_from_node(&peer.spiffe, head.protocol()) {
            Some(Box::new(application))
        } else if let Some(caller) = CallerAddress::of_stream(&head) {
            out_of_line(|| application_for(context, &peer, caller, &endpoint.application)).await
        } else {
            None
        };
    let versions = context.state.discovery.routes.versions_of(&head.headers, &endpoint.service);
    let served = context.state.context_propagation.serve(&endpoint.service, &head, versions, started);

    // Only the calling node enforces an inherited deadline, because only it knows whether that still applies.
    if let Some(own) = head.own_deadline_ms
        && endpoint.application.import().is_none()
    {
        head.deadline_ms = own;
    }

    let can_pause = head.resumable && endpoint.application.tls().is_none();
    let inbound = InboundRequest {
        tunnel: if can_pause { rand::rng().next_u64() } else { 0 },
        context: Arc::clone(context),
        peer,
        endpoint,
        application_for_caller,
        permit,
        head,
        parent_call,
        served,
        started,
        drain_hold,
        audited,
        rate_limit_headers: quota::RateLimitHeaders::default(),
    };

    if let Some(claimed) = claimed {
        return out_of_line(|| tunnel::resume(&inbound, *claimed, send, recv)).await;
    }
    if inbound.head.protocol() == v1::Protocol::Http2 {
        inbound.detect_http2(&send).await;
    }

    match inbound.upstream_protocol() {
        Protocol::Tcp => out_of_line(|| tcp::serve(&inbound, send, recv)).await,
        Protocol::Udp => out_of_line(|| udp::serve(&inbound, send, recv)).await,
        protocol => serve_http(&inbound, protocol, send, recv).await,
    }
}

pub(crate) async fn wait_for_head(
    state: &ProxyState,
    recv: &mut RecvHalf,
) -> Result<Head<v1::StreamHeader>, ErrorCode> {
    let timeout = HEAD_TIMEOUT + state.discovery.outage_grace;
    let head = tokio::time::timeout(timeout, recv.recv_head(frame::MAX_HEAD)).await;
    head.map_err(|_| ErrorCode::HopProtocol)?.map_err(|error| error.code())
}

/// Why a stream is not served.
struct Refusal {
    failure: Failure,
    /// Set if the stream was held back while this node closed. The node then waits until the caller has the refusal.
    held_back: Option<TaskTrackerToken>,
}

/// Decides whether a stream is served. Also returns the paused tunnel that it resumes, whose head then replaces `head`.
async fn admit_stream(
    context: &Context,
    slot: &Slot,
    recv: &RecvHalf,
    head: &mut Head<v1::StreamHeader>,
    send: &mut SendHalf,
) -> Result<(AdmittedRequest, DrainHold, Option<Box<Waiting>>), Refusal> {
    let connection = recv.connection();
    let peer = connection.peer();
    let state = &context.state;
    // Calls within the host count as the outside until then, which spares each stream a comparison of names.
    let drain_hold = if state.drain.is_started() || !state.inbound.start_gate.is_open() {
        out_of_line(|| hold_back(context, peer)).await?
    } else {
        state.outside_drain.hold()
    };
    if !recv.admit() {
        return Err(Refusal { failure: stopping(), held_back: None });
    }

    let claimed = if head.resumes == 0 {
        None
    } else {
        let claiming = out_of_line(|| tunnel::claim_for_member(&context.state, &peer.spiffe, head));
        Some(claiming.await.map_err(|failure| Refusal { failure, held_back: None })?)
    };
    let is_resumed = claimed.is_some();
    let refusal = |failure| {
        if is_resumed {
            context.state.parking.on_reset();
        }
        Refusal { failure, held_back: None }
    };

    let admitted = admit(context, slot, connection, head).map_err(refusal)?;
    if head.pinned.is_empty() {
        if admitted.endpoint.is_strict() {
            out_of_line(|| admitted.endpoint.require_healthy()).await.map_err(refusal)?;
            if !head.method.is_empty() {
                // Callers retry a safe request after this code.
                send.set_drop_code(ErrorCode::UpstreamReset);
            }
        }
        // Marked even if the check is not strict now, because a reload may make any check strict.
        slot.end_when_unhealthy();
    }
    Ok((admitted, drain_hold, claimed))
}

async fn refuse(context: &Context, refusal: Refusal, head: &v1::StreamHeader, mut send: SendHalf, mut recv: RecvHalf) {
    let Refusal { failure, held_back } = refusal;
    if !is_speculative(head) || failure.code != ErrorCode::Denied {
        context.state.telemetry.on_refused(failure.code);
    }
    let peer = &recv.connection().peer().spiffe;
    tracing::debug!(%peer, destination = head.destination, %failure, "a stream is refused");

    recv.stop(failure.code);
    send_error(&mut send, failure, None).await;
    if held_back.is_some() {
        let _ = send.stopped().await;
    }
}

/// The application, set up for connections from the caller's address. `None` unless it runs in a pod that should see that
/// address.
async fn application_for(
    context: &Context,
    peer: &PeerIdentity,
    caller: CallerAddress,
    application: &Application,
) -> Option<Box<Application>> {
    let state = &context.state;
    if !pods::networks::may_name_caller(&peer.spiffe, state.identity.load().spiffe()) {
        return None;
    }

    let netns = state.inbound.pod_networks.for_call(caller, application.address()?.ip()).await?;
    Some(Box::new(application.called_from(caller.ip, netns)))
}

/// Whether the stream was opened for protocol detection. It leaves no record until it is used.
fn is_speculative(head: &v1::StreamHeader) -> bool {
    head.speculative && !head.takes_over && head.protocol() == v1::Protocol::Tcp
}

#[cold]
fn reject_without_head(context: &Context, mut send: SendHalf, mut recv: RecvHalf, code: ErrorCode) {
    // The peer cancelled the stream, or its connection was lost. That is no protocol error.
    if code == ErrorCode::HopProtocol {
        context.state.telemetry.on_refused(code);
    }
    send.reset(code);
    recv.stop(code);
}

/// Holds new requests back while the node starts, and while it closes. At its end they are refused as not processed, and the
/// peers retry them. Returns the hold of a request that may begin.
async fn hold_back(context: &Context, peer: &PeerIdentity) -> Result<DrainHold, Refusal> {
    let is_own = peer.spiffe == *context.state.identity.load().spiffe();
    let mut drain = context.state.drain_for(!is_own).clone();

    let start_gate = &context.state.inbound.start_gate;
    if !start_gate.is_open() {
        let waited = select(Box::pin(start_gate.opened(is_own)), Box::pin(drain.closing())).await;
        if matches!(waited, Either::Left((false, _))) {
            let failure = Failure::new(ErrorCode::NotServedHere, super::StartGate::LOCK_REASON);
            return Err(Refusal { failure, held_back: None });
        }
    }

    // A call within the host belongs to a request that this node has accepted, and waits for.
    if !drain.is_closing() || (is_own && start_gate.is_open()) {
        return Ok(drain.hold());
    }

    let held_back = Some(context.held_back.token());
    drain.ended_or_retired().await;
    Err(Refusal { failure: stopping(), held_back })
}

/// The failure that sends a caller to the next process, or to another node.
pub(crate) fn stopping() -> Failure {
    Failure::new(ErrorCode::Draining, "this node stops")
}

/// A request that may be served.
struct AdmittedRequest {
    endpoint: Arc<LocalEndpoint>,
    permit: Permit,
    parent_call: Option<Arc<ParentCall>>,
    /// The denial that policies in audit mode would cause.
    audited: Option<Arc<str>>,
}

/// Checks the identity of the caller, finds the requested endpoint, and applies its policies.
fn admit(
    context: &Context,
    slot: &Slot,
    connection: &Connection,
    head: &v1::StreamHeader,
) -> Result<AdmittedRequest, Failure> {
    let peer = connection.peer();
    let invalid = |what: &str, error| Failure::new(ErrorCode::HopProtocol, format!("{what}: {error}"));
    let destination = context.service_names.parse(&head.destination).map_err(|e| invalid("destination", e))?;
    let source = match head.source.as_str() {
        "" => None,
        path => Some(context.service_names.parse(path).map_err(|e| invalid("source", e))?),
    };

    let state = &context.state;
    let identity = state.identity.load();
    // Checked for each stream, because another thread closes the connections of a revoked node only a moment later.
    identity.trust().check_revoked(peer).map_err(|refusal| Failure::new(ErrorCode::Revoked, refusal.to_string()))?;
    let permit = check_identity(&peer.services, identity.services(), source.as_ref(), &destination)
        .map_err(|denied| Failure::new(denied.code(), denied.to_string()))?;
    let endpoint = destination::find(state, &destination, head)?;

    state.pod_filter.check_inbound(|| {
        Some(InboundCall {
            peer,
            peer_ip: connection.remote_address().ip().to_canonical(),
            caller_pod: &head.caller_pod,
            source: source.as_ref(),
            service: &destination,
            target: endpoint.application.address()?,
            is_udp: head.protocol() == v1::Protocol::Udp,
            has_allow_policy: endpoint.policy.has_allow_policy(),
        })
    })?;

    let parent = match head.parent.as_str() {
        "" => None,
        path => {
            state.inbound.services.parents.find(&context.service_names.parse(path).map_err(|e| invalid("parent", e))?)
        }
    };
    let parent_call = parent.map(|parent| {
        let target = if head.parent_target.is_empty() { &head.target } else { &head.parent_target };
        let port = parent.port(&state.discovery.clusters.load(), head.parent_port.try_into().unwrap_or(0));
        Arc::new(ParentCall { port, target: target.clone(), parent })
    });

    let stream =
        authorization::Stream::new(peer, &permit, &endpoint, head).routed_from(parent_call.as_ref()).with_guests(state);
    let tolerated_hold = hold_status::tolerated_by(head);
    // Registered first, so that no change of the policies or the holds is missed.
    slot.on_admitted(stream.to_admitted(tolerated_hold));
    let audited = if !is_speculative(head) {
        stream.authorize(&state.telemetry)?
    } else if stream.is_denied() && !endpoint.policy.reads_requests() {
        return Err(stream.denial(&destination));
    } else {
        None
    };

    // A node that has lost its state holds its instances for a moment. Connections that it resumes were admitted before.
    let hold = endpoint.hold();
    if hold > tolerated_hold && (head.resumes == 0 || hold == Hold::Address) {
        endpoint.hold.on_call(head);
        return Err(homes::outside_home(&destination, &endpoint.instance));
    }

    let takes_requests = match endpoint.readiness {
        Readiness::Ready | Readiness::Starting | Readiness::Failing => true,
        Readiness::NotReady => false,
        // The program may get SIGTERM before callers know, so it takes requests only if no other endpoint is usable.
        Readiness::Terminating => {
            let clusters = state.discovery.clusters.load();
            let usable = |cluster: &Arc<Cluster>| match tolerated_hold {
                Hold::None => cluster.for_connections(Instant::now()).usable_endpoints(),
                _ => cluster.usable_endpoints(),
            };
            clusters.cluster(&destination).is_none_or(|cluster| usable(cluster) == 0)
        }
    };
    if !takes_requests && head.pinned.is_empty() && head.resumes == 0 {
        return Err(Failure::new(ErrorCode::NotServedHere, format!("this instance of {destination} is not ready")));
    }
    Ok(AdmittedRequest { endpoint, permit, parent_call, audited })
}

/// Passes a request to an application that speaks `protocol`, within its quota and its concurrency limit.
async fn serve_http(inbound: &InboundRequest, protocol: Protocol, mut send: SendHalf, mut recv: RecvHalf) {
    if send.is_abandoned() {
        return;
    }
    if inbound.head.relay != 0 && inbound.head.upgrade.is_empty() {
        (send, recv) = inbound.context.state.body_moves.adopt_served(&inbound.head, send, recv);
    }

    let mut observer = inbound.observe();
    let limit_permit = match quota::admit(inbound, &mut observer, || inbound.admit()).await {
        Ok(limit_permit) => limit_permit,
        Err(why) => return out_of_line(|| quota::respond(inbound, why, observer, send)).await,
    };

    let in_flight = inbound.endpoint.begin_request();
    inbound.endpoint.on_http_request();
    if let Some(import) = inbound.endpoint.application.import() {
        return out_of_line(|| import::serve_http(inbound, import, in_flight, send, recv, observer)).await;
    }

    let is_http2 = matches!(protocol, Protocol::Http2 | Protocol::Grpc);
    let is_fallback =
        is_http2 && !inbound.head.upgrade.is_empty() && out_of_line(|| http2::cannot_upgrade(inbound, &send)).await;
    let result = if is_http2 && !is_fallback {
        let exchange: BoxFuture<'_, _> = crate::pin_in_place(|| {
            http2::exchange(inbound, (limit_permit, &in_flight), &mut send, recv, &mut observer)
        });
        exchange.await
    } else {
        http1::exchange(inbound, (limit_permit, &in_flight), &mut send, recv, &mut observer).await
    };

    match result {
        Ok(ExchangeResult::Complete) => {
            drop(in_flight);
            wait_until_received(inbound, observer, &send).await;
        }
        Ok(ExchangeResult::SwitchedHttp1(exchange, recv)) => {
            out_of_line(|| {
                let (stream, unsent) = exchange.into_switched();
                tunnel::relay_switched(inbound, stream, Hop { unsent, ..Hop::new(send, recv) }, observer)
            })
            .await;
        }
        Ok(ExchangeResult::SwitchedHttp2(switched)) => {
            let (incoming, outgoing, recv, _lease) = *switched;
            out_of_line(|| tunnel::relay_http2(inbound, (incoming, outgoing), Hop::new(send, recv), observer)).await;
        }
        Err(failure) if is_fallback => {
            out_of_line(|| report_failure(inbound, http2::refused_upgrade(failure), observer, send)).await;
        }
        Err(failure) => out_of_line(|| report_failure(inbound, failure, observer, send)).await,
    }
}
