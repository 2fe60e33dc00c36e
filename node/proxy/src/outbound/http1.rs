//! HTTP/1.1 server for local programs and ingress clients (RFC 9112). Ambiguous requests are refused and counted,
//! interim responses and trailers are forwarded, a client that half-closes its connection still gets its response, and
//! each failure gets an error response of the mesh (decision 15).

mod external;
mod writer;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode, Version};
use http_body::Body;
use http_body_util::BodyExt;
use starling_connection::drain::{DrainHold, DrainWatch};
use starling_host::dial::OutgoingConnection;
use starling_http::error_response::ErrorFormat;
use starling_http::headers::WEBSOCKET;
use starling_http::http1::{Head, is_protocol};
use starling_http::{Failure, RequestHead, Stream, Upgrade};
use starling_proto::{ErrorCode, Known, Rejected};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use self::external::{AfterExternal, ExternalRoute};
use self::writer::{AfterResponse, ResponseOptions, SendError, Writer};
use crate::MAX_REPLAY_BYTES;
use crate::non_http_clients::NonHttpBehavior;
use crate::outbound::detect::Undetected;
use crate::outbound::detect::guard::Guard;
use crate::outbound::http1_reader::{HeadError, Http1Body, Reader};
use crate::outbound::request_body::RequestBody;
use crate::outbound::response::{ClientResponse, InterimResponses, ProxyResponse};
use crate::outbound::tcp::Tunnel;
use crate::outbound::{Caller, Context, Destination, ListenerRoute, Stage, dispatch, http2, passthrough, response};
use crate::state::ProxyState;

/// Time that a stopping node waits for another request on an open connection. The next response announces the close; to
/// close at once could lose a request that is on its way.
const DRAIN_GRACE_PERIOD: Duration = Duration::from_millis(250);
/// The same for an outdated address whose pods keep running. It ends before their nodes stop serving them.
const OUTDATED_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Time that a stopping node waits for the first request of a new connection, since it was accepted. A client on a busy
/// host may be slow to send it.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A client that has sent nothing for this time waits for the service to send first.
const MIN_SILENT_CLIENT_WAIT: Duration = Duration::from_secs(3);

/// Maximum time that a client may go on sending after the last response (`lingering_time` in nginx). Many clients read
/// no response before they have sent the whole request.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum pause in its data meanwhile (`lingering_timeout` in nginx).
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for this when the node stops.
const LINGER_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Response to CONNECT.
const ESTABLISHED: &[u8] = b"HTTP/1.1 200 Connection established\r\n\r\n";

struct Connection {
    context: Arc<Context>,
    caller: Caller,
    route: ListenerRoute,
    stream: Arc<Stream>,
    reader: Reader,
}

/// What follows a request on its connection.
enum NextStep {
    /// The next request.
    Request,
    /// Close the connection after the client has received everything.
    Close,
    /// The connection is closed or broken.
    Gone,
    /// No HTTP/1 follows.
    Switch(Switch),
}

enum Switch {
    /// Relay another protocol.
    Tunnel(Box<Tunnel>),
    /// Serve a CONNECT tunnel that may carry HTTP.
    Connected(Box<Undetected>),
    /// Relay bytes to a host outside the mesh.
    External(OutgoingConnection),
    /// Serve HTTP/2: the connection begins with its preface.
    Http2,
}

/// Serves one connection until it ends or, when the node stops, until its current request has its response. `buffered`:
/// bytes that were read from it before.
pub(super) async fn serve(
    context: Arc<Context>,
    stream: Stream,
    buffered: Bytes,
    route: ListenerRoute,
    caller: Caller,
) -> Stage {
    // Delays the stop of the node until the first request, which is about to arrive. Later, an idle connection delays
    // nothing.
    let mut first_request_hold = Some(context.state.drain.hold());
    let mut is_first = true;
    let connection = Connection::new(context, stream, buffered, route, caller);
    let interim_responses = InterimResponses::new();
    let period = connection.context.state.settings.load().limits.header_timeout;
    let accepted_at = Instant::now();
    let mut check_interval = tokio::time::interval_at(accepted_at + period, period);
    let mut first_request_deadline = accepted_at + first_request_timeout(&connection.context.state);
    // The interval is not polled while a request is served, however long that takes.
    check_interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        connection.caller.activity.silent();
        let head = connection.read_head(&mut check_interval, first_request_deadline, &mut first_request_hold).await;
        connection.caller.activity.busy();
        first_request_deadline = accepted_at;
        if std::mem::take(&mut is_first) {
            connection.watch_protocol(&head, accepted_at);
        } else if matches!(head, Ok(Some(_))) {
            connection.context.state.drain.on_reuse();
        }
        let drain_hold = first_request_hold.take().unwrap_or_else(|| connection.context.state.drain.hold());
        let next = match head {
            Ok(Some(head)) => connection.serve_request(head, &interim_responses, &drain_hold).await,
            Ok(None) | Err(HeadError::Gone) => {
                // Dropping a tunnel would reset it, and lose the rest of the last response.
                if matches!(*connection.stream, Stream::Layered(_)) {
                    connection.stream.shutdown_write();
                }
                NextStep::Gone
            }
            Err(HeadError::Http2) => NextStep::Switch(Switch::Http2),
            Err(HeadError::Rejected(why)) => connection.reject(why, &drain_hold).await,
        };
        drop(drain_hold);

        match next {
            NextStep::Request => {}
            NextStep::Close => {
                connection.close().await;
                return Stage::END;
            }
            NextStep::Gone => {
                connection.reader.cancel_body();
                return Stage::END;
            }
            NextStep::Switch(switch) => return connection.switch(switch),
        }
    }
}

impl Connection {
    fn new(context: Arc<Context>, stream: Stream, buffered: Bytes, route: ListenerRoute, caller: Caller) -> Self {
        let stream = Arc::new(stream);
        let reader = Reader::new(Arc::clone(&stream), buffered, caller.netns.clone());
        Self { context, caller, route, stream, reader }
    }

    /// Reads the next request head; `None` if there is none. A timer for each head would cost more than all other work
    /// on it. Timeouts are checked at an interval instead, so that they take effect after one to two times their value.
    async fn read_head(
        &self,
        check_interval: &mut Interval,
        first_request_deadline: Instant,
        first_request_hold: &mut Option<DrainHold>,
    ) -> Result<Option<Head>, HeadError> {
        let mut drain = self.context.state.drain.clone();
        let limits = &self.context.state.settings.load_full().limits;
        let (mut idle, mut slow, mut was_idle) = (Duration::ZERO, false, false);
        loop {
            tokio::select! {
                biased;
                head = self.reader.head(limits) => return head.map(Some),
                () = wait_for_drain(&mut drain, first_request_deadline, first_request_hold),
                    if !self.reader.has_partial_head() =>
                {
                    if !self.reader.has_partial_head() {
                        return Ok(None);
                    }
                }
                () = wait_for_outdated_address(&self.context.state, &self.route), if self.route.called_address().is_some() => {
                    if !self.reader.has_partial_head() {
                        return Ok(None);
                    }
                }
                _ = check_interval.tick() => {
                    if self.reader.has_partial_head() {
                        if std::mem::replace(&mut slow, true) {
                            return Err(HeadError::Rejected(Rejected::SlowHead));
                        }
                    } else if std::mem::replace(&mut was_idle, true) {
                        idle += check_interval.period();
                        if idle > limits.idle_timeout {
                            return Ok(None);
                        }
                    }
                }
            }
        }
    }

    /// Detects clients that do not use HTTP, by what they send instead of the first request.
    fn watch_protocol(&self, head: &Result<Option<Head>, HeadError>, accepted_at: Instant) {
        let ListenerRoute::Service { destination: Destination { service, .. }, .. } = &self.route else { return };
        let state = &self.context.state;
        match head {
            Err(HeadError::Rejected(Rejected::BadHead)) => {
                state.non_http_clients.on_client(service, NonHttpBehavior::SentOtherProtocol);
            }
            Ok(None) | Err(HeadError::Gone)
                if accepted_at.elapsed() >= MIN_SILENT_CLIENT_WAIT && !self.reader.has_partial_head() =>
            {
                // If the service receives requests, this may be a spare connection of an HTTP client.
                let is_used = state
                    .discovery
                    .clusters
                    .load()
                    .cluster(service)
                    .is_some_and(|it| it.budget().is_used(std::time::Instant::now()));
                if !is_used {
                    state.non_http_clients.on_client(service, NonHttpBehavior::WaitedForServer);
                }
            }
            _ => {}
        }
    }

    async fn serve_request(
        &self,
        head: Head,
        interim_responses: &InterimResponses,
        drain_hold: &DrainHold,
    ) -> NextStep {
        let mut request = head.request;
        let is_closing = drain_hold.is_draining() || self.route.is_removed();
        // What follows a refused CONNECT may be data for its tunnel, which must not pass for a request (RFC 9931).
        let is_connect = request.method == Method::CONNECT;
        let response_options = ResponseOptions {
            is_head: request.method == Method::HEAD,
            version: request.version,
            keeps_alive: !request.is_last && !is_closing && !is_connect,
        };
        let state = &self.context.state;
        let route = if matches!(self.route, ListenerRoute::Proxy) {
            Box::pin(external::route(&self.context, &self.caller, &mut request)).await
        } else {
            ExternalRoute::Mesh
        };
        let mut body = self.reader.body(state.settings.load().limits.body_timeout, &state.telemetry);
        match route {
            ExternalRoute::Mesh => {}
            ExternalRoute::External(dialed) => {
                return Box::pin(self.forward_external(&mut request, body, dialed, response_options)).await;
            }
            ExternalRoute::Failed(failure) => return self.fail(&failure, response_options).await,
        }
        let expects_continue = body.is_some() && request.headers.contains(Known::Expect);
        let requested_protocol = self.requested_protocol(&request, body.as_ref());
        if let Some(protocol) = &requested_protocol {
            let collected = match body.take() {
                Some(body) => match Box::pin(body.collect()).await {
                    Ok(body) => body.to_bytes(),
                    Err(error) => {
                        let failure = Failure::new(error.code(), error.to_string());
                        return self.fail(&failure, response_options).await;
                    }
                },
                None => Bytes::new(),
            };
            request.upgrade = Some(Box::new(Upgrade { protocol: protocol.clone(), body: collected }));
        }
        let body = body.map_or(RequestBody::None, RequestBody::Http1);
        let disabled = InterimResponses::disabled();
        let interim_responses =
            if response_options.version == Version::HTTP_11 { interim_responses } else { &disabled };
        let Some((response, got_continue)) = self.wait_for_response(request, body, interim_responses).await else {
            return NextStep::Gone;
        };
        match response {
            ProxyResponse::Complete(response) => {
                // The body is not forwarded. The client may never send or complete it, and what follows would be read
                // as a part of it (RFC 9110, section 10.1.1).
                let may_withhold_body = expects_continue && !got_continue && self.reader.body_bytes_read() == 0;
                let may_discard_body = may_withhold_body || response.head.status.as_u16() >= 400;
                let forwards_body = !may_discard_body || self.reader.is_body_complete();
                let response_options =
                    ResponseOptions { keeps_alive: response_options.keeps_alive && forwards_body, ..response_options };
                self.send_response(response, response_options, forwards_body, drain_hold).await
            }
            ProxyResponse::Tunnel(head, tunnel) => {
                let protocol = requested_protocol.unwrap_or_default();
                match self.writer().send_switch(&head, &protocol).await {
                    Ok(()) => NextStep::Switch(Switch::Tunnel(tunnel)),
                    Err(_) => NextStep::Gone,
                }
            }
            ProxyResponse::Connected(to, protocol) => {
                let tunnel = Undetected::local(Arc::clone(&self.context), self.caller.clone(), to, protocol);
                let tunnel = Box::new(tunnel);
                match self.writer().send_raw(Bytes::from_static(ESTABLISHED)).await {
                    Ok(()) => NextStep::Switch(Switch::Connected(tunnel)),
                    Err(_) => NextStep::Gone,
                }
            }
            ProxyResponse::Reset => {
                self.stream.abort();
                NextStep::Gone
            }
        }
    }

    /// The protocol that a request upgrades to. Its body, if it has one, must be short: all of it precedes the other
    /// protocol.
    fn requested_protocol(&self, request: &RequestHead, body: Option<&Http1Body>) -> Option<Bytes> {
        let is_requested =
            request.headers.contains(Known::Upgrade) && request.headers.has_member(Known::Connection, "upgrade");
        if !is_requested || request.version != Version::HTTP_11 || request.method == Method::CONNECT {
            return None;
        }

        // With these settings it is an upgrade to HTTP/2 (RFC 7540, section 3.2.1): more requests would follow, which no
        // route or policy sees. An ingress does not rely on its programs to ignore it without them.
        let is_http2 = request.headers.contains("http2-settings") || matches!(self.route, ListenerRoute::Ingress(_));
        let has_short_body = body.is_none_or(|body| {
            let length = body.size_hint().exact();
            length.is_some_and(|length| length <= MAX_REPLAY_BYTES as u64) && !request.headers.contains(Known::Expect)
        });
        if has_short_body { choose_protocol(request, !is_http2) } else { None }
    }

    /// Waits for the response, and forwards interim responses. Also returns whether 100 (Continue) was among them.
    /// `None` if the client disconnected.
    async fn wait_for_response(
        &self,
        mut request: RequestHead,
        body: RequestBody,
        interim_responses: &InterimResponses,
    ) -> Option<(ProxyResponse, bool)> {
        let mut got_continue = false;
        let mut pending_response = crate::pin_in_place(|| {
            dispatch::dispatch(&self.context, &self.caller, &self.route, &mut request, body, interim_responses)
        });
        // Drops late interim responses to the previous request.
        drop(interim_responses.take());
        loop {
            let response = tokio::select! {
                biased;
                response = &mut pending_response => Some(response),
                () = interim_responses.arrived() => None,
                () = self.reader.client_closed() => return None,
            };
            // Interim responses must precede the response.
            for interim in interim_responses.take() {
                got_continue |= interim.status == StatusCode::CONTINUE;
                self.writer().send_interim(&interim).await.ok()?;
            }
            if let Some(response) = response {
                return Some((response, got_continue));
            }
        }
    }

    /// Sends the response. If it precedes the end of the request body, the rest is still forwarded to the service if
    /// `forwards_body` is set.
    async fn send_response(
        &self,
        response: ClientResponse,
        response_options: ResponseOptions,
        forwards_body: bool,
        drain_hold: &DrainHold,
    ) -> NextStep {
        let timeout = self.context.state.settings.load().limits.body_timeout;
        match self.writer().send(response, response_options, &self.reader, drain_hold).await {
            Ok(AfterResponse::Request) if self.reader.finish_body(timeout).await => NextStep::Request,
            Ok(after) => {
                if forwards_body {
                    if after == AfterResponse::End {
                        self.stream.shutdown_write();
                    }
                    self.reader.body_released(timeout).await;
                }
                NextStep::Close
            }
            Err(SendError::Gone) => NextStep::Gone,
            Err(unsent) => {
                if matches!(unsent, SendError::Slow) {
                    self.context.state.telemetry.on_rejected(Rejected::SlowReader);
                }
                self.stream.abort();
                NextStep::Gone
            }
        }
    }

    /// Sends an error response, and closes the connection.
    async fn fail(&self, failure: &Failure, response_options: ResponseOptions) -> NextStep {
        let response = response::error_response(failure, "", ErrorFormat::Http);
        Box::pin(self.send_last_response(response, response_options)).await
    }

    async fn send_last_response(&self, response: ClientResponse, options: ResponseOptions) -> NextStep {
        let drain_hold = self.context.state.drain.hold();
        self.send_response(response, ResponseOptions { keeps_alive: false, ..options }, false, &drain_hold).await
    }

    /// Forwards a request and its response. Each request has its own connection to the host, since the next one may be for
    /// another host.
    async fn forward_external(
        &self,
        request: &mut RequestHead,
        body: Option<Http1Body>,
        mut dialed: OutgoingConnection,
        options: ResponseOptions,
    ) -> NextStep {
        if request.method == Method::CONNECT {
            return if self.writer().send_raw(Bytes::from_static(ESTABLISHED)).await.is_ok() {
                NextStep::Switch(Switch::External(dialed))
            } else {
                NextStep::Gone
            };
        }
        if let Some(response) = dispatch::prepare_proxy_request(request) {
            return self.send_last_response(response, options).await;
        }
        let is_upgrade = self.requested_protocol(request, body.as_ref()).is_some();
        if dialed.stream.write_all(&external::request_head(request, is_upgrade)).await.is_err() {
            return self
                .fail(&Failure::new(ErrorCode::ConnectionLost, "the host closed the connection"), options)
                .await;
        }
        // The host may respond before it has read the whole body, whose rest would then pass for the next request.
        let keeps_alive = options.keeps_alive
            && options.version == Version::HTTP_11
            && body.is_none()
            && !request.headers.has_member(Known::ProxyConnection, "close");
        let options = ResponseOptions { keeps_alive, ..options };
        let (read, write) = dialed.stream.split();
        let mut sending = Box::pin(external::send_body(body, write));
        if is_upgrade {
            // The whole body precedes the other protocol.
            let _unsent = (&mut sending).await;
        }
        let sending = async move {
            if !is_upgrade {
                let _unsent = sending.await;
            }
            std::future::pending::<()>().await;
        };
        let after = tokio::select! {
            after = external::forward_response(self.writer(), read, is_upgrade, options) => after,
            () = self.reader.client_closed() => return NextStep::Gone,
            () = sending => return NextStep::Gone,
        };
        match after {
            Ok(AfterExternal::Tunnel) => NextStep::Switch(Switch::External(dialed)),
            Ok(AfterExternal::Request) => NextStep::Request,
            Ok(AfterExternal::Close) => NextStep::Close,
            Err(_) => {
                self.stream.abort();
                NextStep::Gone
            }
        }
    }

    fn writer(&self) -> Writer<'_> {
        Writer::new(&self.stream, self.context.send_timeout())
    }

    /// Responds to an invalid request, and closes the connection.
    async fn reject(&self, why: Rejected, drain_hold: &DrainHold) -> NextStep {
        self.context.state.telemetry.on_rejected(why);
        tracing::debug!(reason = why.as_str(), peer = ?self.caller.peer, "a local client sent no valid HTTP/1.1");
        let failure = Failure::new(why.code(), why.detail());
        let response = response::error_response(&failure, "", ErrorFormat::Http);
        let response_options = ResponseOptions { is_head: false, version: Version::HTTP_11, keeps_alive: false };
        match self.writer().send(response, response_options, &self.reader, drain_hold).await {
            Ok(_) => NextStep::Close,
            Err(_) => NextStep::Gone,
        }
    }

    /// Passes the stream on, with the bytes that were read from it before.
    fn switch(self, switch: Switch) -> Stage {
        let Self { context, caller, route, stream, reader } = self;
        let buffered = reader.take_buffered();
        drop(reader);

        match (switch, Arc::into_inner(stream)) {
            (Switch::Tunnel(tunnel), Some(stream)) => tunnel.relay(stream, buffered, Guard::Opaque),
            (Switch::Connected(tunnel), Some(stream)) => tunnel.serve(stream, buffered),
            (Switch::External(dialed), Some(Stream::Plain(stream))) => {
                passthrough::relay(&context, stream, buffered, dialed)
            }
            (Switch::Http2, Some(stream)) => http2::serve_stream(context, stream, buffered, route, caller),
            // A task still reads the stream, or it is not plain TCP.
            _ => Stage::END,
        }
    }

    /// Lingering close: the client receives the last response, even if it is still sending.
    async fn close(self) {
        self.reader.cancel_body();
        self.stream.shutdown_write();
        if !self.reader.has_read_all() {
            self.caller.activity.silent();
            let _ = tokio::time::timeout(LINGER_TIMEOUT, self.linger()).await;
        }
    }

    /// Reads and drops data until the client closes the connection. Otherwise the kernel would respond with a reset,
    /// which can overtake the last response (RFC 9112, section 9.6).
    async fn linger(&self) {
        let mut drain = self.context.state.drain.clone();
        let mut stops = pin!(async {
            drain.closing().await;
            tokio::time::sleep(LINGER_DRAIN_TIMEOUT).await;
        });
        loop {
            tokio::select! {
                biased;
                () = &mut stops => return,
                discarded = tokio::time::timeout(LINGER_IDLE_TIMEOUT, self.reader.discard()) => {
                    if discarded != Ok(true) {
                        return;
                    }
                }
            }
        }
    }
}

/// Time for which a new connection without a request delays the stop of the node.
pub(super) fn first_request_timeout(state: &ProxyState) -> Duration {
    FIRST_REQUEST_TIMEOUT.min(state.settings.load().defaults.drain_timeout / 2)
}

/// Waits until the node stops, and then for the first request or for one that is on its way.
async fn wait_for_drain(
    drain: &mut DrainWatch,
    first_request_deadline: Instant,
    first_request_hold: &mut Option<DrainHold>,
) {
    if first_request_hold.is_some() {
        drain.started().await;
        tokio::time::sleep_until(first_request_deadline).await;
        *first_request_hold = None;
    }
    drain.closing().await;
    tokio::time::sleep(DRAIN_GRACE_PERIOD).await;
}

/// Returns when an idle connection to an address is to be closed. A busy one gets `Connection: close` before.
async fn wait_for_outdated_address(state: &ProxyState, route: &ListenerRoute) {
    Box::pin(route.removed()).await;

    let pod = route.called_address().and_then(|address| state.discovery.pods.find(address.pod.as_ref()?.info.ip));
    let is_terminating = pod.is_some_and(|known| known.pod.info.is_terminating);
    tokio::time::sleep(if is_terminating { DRAIN_GRACE_PERIOD } else { OUTDATED_GRACE_PERIOD }).await;
}

/// Chooses one of the protocols that `Upgrade` lists, since the hop carries only one: `WebSocket`, or else the client's
/// first choice (RFC 9110, section 7.8).
fn choose_protocol(request: &RequestHead, allows_h2c: bool) -> Option<Bytes> {
    let offers = || request.headers.members(Known::Upgrade);

    // The remote node recognizes this name in lower case only, to convert the handshake for HTTP/2.
    if offers().any(|offer| offer.eq_ignore_ascii_case(WEBSOCKET)) {
        return Some(Bytes::from_static(WEBSOCKET));
    }
    offers()
        .find(|offer| is_protocol(offer) && (allows_h2c || !offer.eq_ignore_ascii_case(b"h2c")))
        .map(Bytes::copy_from_slice)
}
