//! Protocol detection for connections that may carry anything: tunnels, an ingress with one service, and services of protocol
//! `detect`. HTTP takes the request pipeline, and other bytes are relayed as TCP (decision 15).

mod first_line;
pub(super) mod guard;
mod speculation;

use std::future::{pending, poll_fn};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use starling_http::Stream;
use starling_proto::Protocol;
use tokio::time::{Instant, timeout_at};

use self::first_line::{Detected, MAX_REQUEST_LINE};
use self::guard::{Guard, OnRequestLine};
use self::speculation::{Greeting, Speculation};
use crate::ingress::proxy_protocol;
use crate::outbound::{Caller, Context, Destination, ListenerRoute, Stage, http1};
use crate::tcp_calls::Traffic;

/// Time for the rest of a first line that may belong to another protocol, whose client would wait for a response.
const FIRST_LINE_TIMEOUT: Duration = Duration::from_millis(50);

/// A connection whose caller and destination are known, but not its protocol.
pub(super) struct Undetected {
    pub(super) context: Arc<Context>,
    pub(super) caller: Caller,
    /// The route of its requests, if it is HTTP.
    pub(super) route: ListenerRoute,
    pub(super) to: Destination,
    /// The protocol of the service.
    pub(super) protocol: Protocol,
}

impl Undetected {
    /// A connection of a local program.
    pub(super) fn local(context: Arc<Context>, caller: Caller, to: Destination, protocol: Protocol) -> Self {
        let route = ListenerRoute::Service { destination: to.clone().for_requests(), protocol: None };
        Self { context, caller, route, to, protocol }
    }

    /// Serves the connection until it ends. `buffered`: bytes that were read from it before.
    pub(super) fn serve(self, stream: Stream, buffered: Bytes) -> Stage {
        Stage::new(self.choose_server(stream, buffered.into()))
    }

    async fn choose_server(self, stream: Stream, mut buffered: BytesMut) -> Stage {
        let mut speculation = Speculation::new(&self.context, &self.caller, &self.to);
        let Some(detected) = self.detect(&stream, &mut buffered, &mut speculation).await else {
            stream.shutdown_write();
            return Stage::END;
        };

        if detected == Detected::Http || self.refuses_proxy_header(&buffered) {
            drop(speculation);
            self.on_detected(Traffic::Http);
            return Stage::new(http1::serve(self.context, stream, buffered.freeze(), self.route, self.caller));
        }

        let client_data = speculation.client_data();
        let opened = tokio::select! {
            biased;
            never = client_data.watch(&stream, &buffered) => never,
            opened = speculation.into_tunnel() => opened,
        };

        match opened {
            Ok(tunnel) => {
                // A port probe sends nothing, whatever the protocol.
                if !buffered.is_empty() || !tunnel.stream.hop.unwritten.is_empty() {
                    self.on_detected(Traffic::Opaque);
                }

                let is_in_doubt = self.protocol.may_be_http() && !buffered.is_empty();
                let action = if self.is_strict() { OnRequestLine::Reset } else { OnRequestLine::Watch };
                let mut guard = if is_in_doubt { Guard::Undecided(Vec::new(), action) } else { Guard::Opaque };
                if guard.inspect(&buffered).is_ok() {
                    return tunnel.relay(stream, buffered.freeze(), guard);
                }
            }
            Err((mut observer, failure)) => observer.fail(failure.code, &failure),
        }

        // TCP has no other way to report an error.
        stream.abort();
        Stage::END
    }

    fn on_detected(&self, traffic: Traffic) {
        if self.protocol == Protocol::Detect && self.to.called_address.is_none() {
            self.context.state.discovery.tcp_calls.on_detected(&self.to, traffic, Instant::now().into_std());
        }
    }

    /// Detects the protocol from the first bytes of the client or the server, whichever sends first. `None` if the
    /// connection has ended.
    async fn detect(
        &self,
        stream: &Stream,
        buffered: &mut BytesMut,
        speculation: &mut Speculation<'_>,
    ) -> Option<Detected> {
        if !self.protocol.may_be_http() {
            return Some(Detected::Opaque);
        }

        if self.protocol.is_http() {
            self.caller.activity.silent();
        }
        let detected = tokio::select! {
            biased;
            detected = self.read_first_line(stream, buffered) => detected.ok(),
            greeting = speculation.greeting(self.protocol) => match greeting {
                Greeting::Http => Some(Detected::Http),
                Greeting::Opaque | Greeting::Failed => Some(Detected::Opaque),
                Greeting::Closed => None,
            },
            () = self.idle_timeout() => None,
        };
        self.caller.activity.busy();

        detected
    }

    /// Whether the HTTP server must reject a PROXY protocol header. An ingress without `proxy_protocol` relays it, because the
    /// program may expect it.
    fn refuses_proxy_header(&self, buffered: &[u8]) -> bool {
        matches!(&self.route, ListenerRoute::Ingress(connection) if connection.ingress().has_proxy_protocol)
            && proxy_protocol::is_header(buffered)
    }

    /// Whether slow and malformed HTTP must not be relayed as TCP, which would bypass the rules for requests.
    fn is_strict(&self) -> bool {
        self.protocol.is_http() || matches!(self.route, ListenerRoute::Ingress(_))
    }

    async fn read_first_line(&self, stream: &Stream, buffered: &mut BytesMut) -> io::Result<Detected> {
        let state = &self.context.state;
        if buffered.is_empty() && fill(stream, buffered).await? == 0 {
            // A load balancer's TCP check is no call to an HTTP service.
            return Ok(if self.protocol.is_http() { Detected::Http } else { Detected::Opaque });
        }

        let started = Instant::now();
        loop {
            let detected = if self.is_strict() {
                first_line::strict(buffered)
            } else {
                first_line::lenient(buffered, &state.suffix)
            };
            if detected != Detected::Incomplete || buffered.len() > MAX_REQUEST_LINE {
                return Ok(detected);
            }

            let is_slow_http = self.is_strict() && first_line::begins_request(buffered);
            let timeout = if is_slow_http { state.settings.load().limits.header_timeout } else { FIRST_LINE_TIMEOUT };
            match timeout_at(started + timeout, fill(stream, buffered)).await.ok().transpose()? {
                None if is_slow_http => return Ok(Detected::Http),
                None | Some(0) => return Ok(Detected::Incomplete),
                Some(_) => {}
            }
        }
    }

    /// Returns when a silent client of an HTTP service should be closed. At first, the wait delays the node's shutdown,
    /// because a request may be about to arrive.
    async fn idle_timeout(&self) {
        let state = &self.context.state;
        let drain_hold = state.drain.hold();
        tokio::time::sleep(http1::first_request_timeout(state)).await;
        drop(drain_hold);

        if !self.protocol.is_http() {
            return pending().await;
        }
        let timeout = state.settings.load().limits.idle_timeout;
        tokio::time::sleep(timeout).await;
    }
}

/// Appends the next bytes of the client; returns 0 at their end.
async fn fill(stream: &Stream, buffered: &mut BytesMut) -> io::Result<usize> {
    poll_fn(|cx| stream.poll_fill(cx, buffered)).await
}
