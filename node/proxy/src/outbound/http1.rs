//! HTTP/1.1 server for local programs and ingress clients (RFC 9112). Ambiguous requests are refused and counted,
//! interim responses and trailers are forwarded, a client that half-closes its connection still gets its response, and
//! each failure gets an error response of the mesh (decision 15).

mod external;
mod idle;
mod writer;

use std::future::poll_fn;
use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use http::{Method, StatusCode, Version};
use http_body::Body;
use http_body_util::{BodyExt, Collected};
use starling_connection::drain::DrainHold;
use starling_host::dial::OutgoingConnection;
use starling_http::error_response::ErrorFormat;
use starling_http::headers::WEBSOCKET;
use starling_http::http1::{Head, Payload, is_protocol};
use starling_http::{Failure, RequestHead, Stream, Upgrade};
use starling_proto::{ErrorCode, Known, Rejected};
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use self::external::{AfterExternal, ExternalRoute};
use self::idle::IdleWatch;
pub(super) use self::idle::first_request_timeout;
use self::writer::{AfterResponse, ResponseOptions, SendError, Writer};
use crate::non_http_clients::NonHttpBehavior;
use crate::outbound::detect::Undetected;
use crate::outbound::detect::guard::Guard;
use crate::outbound::http1_reader::{HeadError, Http1Body, Reader};
use crate::outbound::request_body::RequestBody;
use crate::outbound::response::{ClientResponse, InterimResponse, InterimResponses, ProxyResponse};
use crate::outbound::tcp::Tunnel;
use crate::outbound::{Caller, Context, Destination, ListenerRoute, Stage, dispatch, http2, passthrough, response};
use crate::{MAX_REPLAY_BYTES, out_of_line};

/// A client that leaves after this time without sending anything was probably waiting for the service to send first.
const MIN_SILENT_CLIENT_WAIT: Duration = Duration::from_secs(3);

/// Maximum time that a client may go on sending after the last response (`lingering_time` in nginx). Many clients read
/// no response before they have sent the whole request.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum pause in the client's data while lingering (`lingering_timeout` in nginx).
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lingering time when the node stops.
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

/// The step that follows a request on its connection.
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
    let connection = Connection::new(context, stream, buffered, route, caller);
    match connection.serve_requests().await {
        NextStep::Request | NextStep::Gone => connection.reader.cancel_body(),
        NextStep::Close => out_of_line(|| connection.close()).await,
        NextStep::Switch(switch) => return connection.switch(switch),
    }
    Stage::END
}

impl Connection {
    fn new(context: Arc<Context>, stream: Stream, buffered: Bytes, route: ListenerRoute, caller: Caller) -> Self {
        let stream = Arc::new(stream);
        let reader = Reader::new(Arc::clone(&stream), buffered, caller.netns.clone());
        Self { context, caller, route, stream, reader }
    }

    /// Serves one request after the other. Returns the first step other than `NextStep::Request`.
    async fn serve_requests(&self) -> NextStep {
        let state = &*self.context.state;
        let idle = IdleWatch::new(state, &self.route, &self.reader);
        let mut idle_end = idle.end();

        loop {
            self.caller.activity.silent();
            let head = poll_fn(|cx| match self.reader.poll_head(cx, &state.settings.load().limits) {
                Poll::Ready(head) => Poll::Ready(head),
                Poll::Pending => idle_end.poll_next_unpin(cx).map(|end| match end {
                    Some(Err(why)) => Err(HeadError::Rejected(why)),
                    Some(Ok(())) | None => Err(HeadError::Gone),
                }),
            })
            .await;
            self.caller.activity.busy();

            let (is_first, drain_hold) = idle.on_head();
            let next = match head {
                Ok(head) => {
                    if !is_first {
                        state.drain.on_reuse();
                    }
                    self.serve_request(head, &drain_hold).await
                }
                Err(error) => {
                    if is_first {
                        self.watch_protocol(&error, idle.accepted_at);
                    }
                    out_of_line(|| self.on_no_head(error, &drain_hold)).await
                }
            };
            if !matches!(next, NextStep::Request) {
                return next;
            }
        }
    }

    async fn on_no_head(&self, error: HeadError, drain_hold: &DrainHold) -> NextStep {
        match error {
            HeadError::Gone => {
                // Dropping a tunnel would reset it, and lose the rest of the last response.
                if matches!(*self.stream, Stream::Layered(_)) {
                    self.stream.shutdown_write();
                }
                NextStep::Gone
            }
            HeadError::Http2 => NextStep::Switch(Switch::Http2),
            HeadError::Rejected(why) => self.reject(why, drain_hold).await,
        }
    }

    /// Detects clients that do not use HTTP, by what they send instead of the first request.
    #[cold]
    fn watch_protocol(&self, error: &HeadError, accepted_at: Instant) {
        let state = &self.context.state;
        if let (ListenerRoute::Ingress(connection), HeadError::Rejected(Rejected::UnexpectedProxyProtocol)) =
            (&self.route, error)
        {
            connection.record_refused_header(&state.refused_proxy_header);
        }

        let ListenerRoute::Service { destination: Destination { service, .. }, .. } = &self.route else { return };
        match error {
            HeadError::Rejected(Rejected::BadHead | Rejected::UnexpectedProxyProtocol) => {
                state.non_http_clients.on_client(service, NonHttpBehavior::SentOtherProtocol);
            }
            HeadError::Rejected(Rejected::BareLineFeed) | HeadError::Gone if self.reader.lacks_request_line() => {
                state.non_http_clients.on_client(service, NonHttpBehavior::SentOtherProtocol);
            }
            HeadError::Gone if accepted_at.elapsed() >= MIN_SILENT_CLIENT_WAIT && !self.reader.has_partial_head() => {
                // If the service receives requests, this may be a spare connection of an HTTP client.
                let is_used = state
                    .discovery
                    .clusters
                    .load()
                    .cluster(service)
                    .is_some_and(|cluster| cluster.budget().is_used(std::time::Instant::now()));
                if !is_used {
                    state.non_http_clients.on_client(service, NonHttpBehavior::WaitedForServer);
                }
            }
            _ => {}
        }
    }

    /// Sends a request on its way, waits for the response, and writes that.
    async fn serve_request(&self, Head { mut request, payload }: Head, drain_hold: &DrainHold) -> NextStep {
        let is_closing = drain_hold.is_draining() || self.route.is_removed();
        // What follows a refused CONNECT may be data for its tunnel, which must not pass for a request (RFC 9931).
        let is_connect = request.method == Method::CONNECT;
        let mut options = ResponseOptions {
            is_head: request.method == Method::HEAD,
            version: request.version,
            keeps_alive: !request.is_last && !is_closing && !is_connect,
        };

        let state = &self.context.state;
        let timeout = || state.settings.load().limits.body_timeout;
        let mut body = if payload == Payload::Done { None } else { self.reader.body(timeout(), &state.telemetry) };
        let expects_continue = body.is_some() && request.headers.contains(Known::Expect);

        if matches!(self.route, ListenerRoute::Proxy) || request.headers.contains(Known::Upgrade) {
            let prepared = out_of_line(|| self.prepare(&mut request, &mut body, options)).await;
            if let Break(next) = prepared {
                return next;
            }
        }

        let body = body.map_or(RequestBody::None, RequestBody::Http1);
        let Some((response, got_continue)) = self.wait_for_response(&mut request, body).await else {
            return NextStep::Gone;
        };
        let ProxyResponse::Complete(response) = response else {
            return out_of_line(|| self.switch_or_reset(response, request)).await;
        };
        // Free the request's memory now, because a response may last for hours.
        drop(request);

        // After an error status, or if the client still waits for 100 (Continue), the rest of the body is not forwarded and
        // the connection closes. The client may never complete the body, and its next request would be read as a part of it
        // (RFC 9110, section 10.1.1).
        let may_withhold_body = expects_continue && !got_continue && self.reader.body_bytes_read() == 0;
        let may_discard_body = may_withhold_body || response.head.status.as_u16() >= 400;
        let forwards_body = !may_discard_body || self.reader.is_body_complete();
        options.keeps_alive &= forwards_body;
        self.send_response(response, options, forwards_body, drain_hold).await
    }

    /// Serves a request to the HTTP proxy for a host outside the mesh. Reads the body of a request that upgrades its connection.
    async fn prepare(
        &self,
        request: &mut RequestHead,
        body: &mut Option<Http1Body>,
        options: ResponseOptions,
    ) -> ControlFlow<NextStep> {
        if matches!(self.route, ListenerRoute::Proxy) {
            match external::route(&self.context, &self.caller, request).await {
                ExternalRoute::Mesh => {}
                ExternalRoute::External(dialed) => {
                    return Break(Box::pin(self.forward_external(request, body.take(), dialed, options)).await);
                }
                ExternalRoute::Failed(failure) => return Break(self.fail(&failure, options).await),
            }
        }

        let Some(protocol) = self.requested_protocol(request, body.as_ref()) else { return Continue(()) };
        let body = match OptionFuture::from(body.take().map(BodyExt::collect)).await.transpose() {
            Ok(collected) => collected.map_or_else(Bytes::new, Collected::to_bytes),
            Err(error) => return Break(self.fail(&Failure::new(error.code(), error.to_string()), options).await),
        };
        request.upgrade = Some(Box::new(Upgrade { protocol, body }));
        Continue(())
    }

    /// Carries out a response after which no HTTP/1 follows.
    async fn switch_or_reset(&self, response: ProxyResponse, request: RequestHead) -> NextStep {
        let (sent, switch) = match response {
            ProxyResponse::Tunnel(head, tunnel) => {
                let protocol = request.upgrade.map_or_default(|upgrade| upgrade.protocol);
                (self.writer().send_switch(&head, &protocol).await, Switch::Tunnel(tunnel))
            }
            ProxyResponse::Connected(to, protocol) => {
                let tunnel = Box::new(Undetected::local(Arc::clone(&self.context), self.caller.clone(), to, protocol));
                (self.writer().send_raw(Bytes::from_static(ESTABLISHED)).await, Switch::Connected(tunnel))
            }
            ProxyResponse::Reset | ProxyResponse::Complete(_) => {
                self.stream.abort();
                return NextStep::Gone;
            }
        };
        if sent.is_ok() { NextStep::Switch(switch) } else { NextStep::Gone }
    }

    /// The protocol that a request upgrades to. Its body, if it has one, must be short: all of it precedes the other
    /// protocol.
    fn requested_protocol(&self, request: &RequestHead, body: Option<&Http1Body>) -> Option<Bytes> {
        let is_requested =
            request.headers.contains(Known::Upgrade) && request.headers.has_member(Known::Connection, "upgrade");
        if !is_requested || request.version != Version::HTTP_11 || request.method == Method::CONNECT {
            return None;
        }

        // With `HTTP2-Settings`, `h2c` is a real upgrade to HTTP/2 (RFC 7540, section 3.2.1): more requests would follow,
        // which no route or policy sees. So `h2c` is not forwarded. An ingress never forwards it, because a program might
        // accept it without that header.
        let is_http2 = request.headers.contains("http2-settings") || matches!(self.route, ListenerRoute::Ingress(_));
        let has_short_body = body.is_none_or(|body| {
            let length = body.size_hint().exact();
            length.is_some_and(|length| length <= MAX_REPLAY_BYTES as u64) && !request.headers.contains(Known::Expect)
        });
        if has_short_body { choose_protocol(request, !is_http2) } else { None }
    }

    /// Waits for the response, and forwards interim responses. Also returns whether 100 (Continue) was among them.
    /// `None` if the client disconnected.
    async fn wait_for_response(&self, request: &mut RequestHead, body: RequestBody) -> Option<(ProxyResponse, bool)> {
        let interim_responses = InterimResponses::new(request.version == Version::HTTP_11);
        // Boxed, so that an idle connection does not hold its memory.
        let mut pending_response = crate::pin_in_place(|| {
            dispatch::dispatch(&self.context, &self.caller, &self.route, request, body, &interim_responses)
        });
        let mut client_closed = pin!(self.reader.client_closed());

        let mut got_continue = false;
        loop {
            let response = poll_fn(|cx| match interim_responses.poll_with(pending_response.as_mut(), cx) {
                Poll::Ready(response) => Poll::Ready(Some(response)),
                Poll::Pending => client_closed.as_mut().poll(cx).map(|()| None),
            })
            .await?;

            // Interim responses must precede the response.
            if interim_responses.has_any() {
                got_continue |= out_of_line(|| self.send_interim(interim_responses.take())).await?;
            }
            if let Some(response) = response {
                return Some((response, got_continue));
            }
        }
    }

    /// Sends interim responses. Returns whether 100 (Continue) is among them; `None` if the client has disconnected.
    async fn send_interim(&self, responses: Vec<InterimResponse>) -> Option<bool> {
        for interim in &responses {
            self.writer().send_interim(interim).await.ok()?;
        }
        Some(responses.iter().any(|interim| interim.status == StatusCode::CONTINUE))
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
        match self.writer().send(response, response_options, &self.reader, drain_hold).await {
            Ok(AfterResponse::Request) if self.reader.is_body_complete() => NextStep::Request,
            sent => out_of_line(|| self.after_response(sent, forwards_body)).await,
        }
    }

    async fn after_response(&self, sent: Result<AfterResponse, SendError>, forwards_body: bool) -> NextStep {
        let timeout = self.context.state.settings.load().limits.body_timeout;
        match sent {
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
        Writer::new(&self.stream, &self.context)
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
