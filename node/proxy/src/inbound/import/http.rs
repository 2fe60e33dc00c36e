//! An HTTP request to an imported service.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use futures_util::future::maybe_done;
use http::StatusCode;
use starling_balancing::{Deadline, Outcome, is_safe};
use starling_connection::{RecvHalf, SendHalf};
use starling_http::bulk_prediction::{BulkPrediction, MIN_LARGE_BYTES, UnknownLength};
use starling_http::hop_body::{BodyObserver, HopBody, HopBodyError};
use starling_http::{Failure, headers};
use starling_proto::hop_header::{Head, RequestHeaderFields};
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, Known, frame};
use starling_telemetry::{BodyKind, RequestObserver, TraceContext};

use super::call::{ImportCall, caller_key, denied, failure, lost, remote_failure, stream_failure};
use crate::inbound::local_endpoint::InFlight;
use crate::inbound::request::{
    ExchangeFailure, InboundRequest, caller_has_left, cancelled, max_interim_responses, report_failure,
    too_many_interim_responses, wait_until_received,
};
use crate::inbound::request_body::{append_body, receive_body};
use crate::links::{CALLER_KEY, Import, Link, LinkStream, Session, body, errors};
use crate::relay::{Hop, MAX_REPLAY_BYTES};

/// Sends the request across the link, and forwards its response.
pub(in crate::inbound) async fn serve_http(
    inbound: &InboundRequest,
    import: &Import,
    in_flight: InFlight,
    send: SendHalf,
    recv: RecvHalf,
    observer: RequestObserver,
) {
    let method = str::from_utf8(&inbound.head.method).unwrap_or_default();
    let is_safe = import.is_repeatable || is_safe(method);
    let on_loss = if is_safe { inbound.head.link_loss() } else { v1::LinkLoss::Wait };
    let if_lost = errors::for_lost_request(method, import.is_repeatable);
    let size = inbound.context.state.bulk_predictor.predict_forwarded(&inbound.endpoint.service, &inbound.head);

    let mut exchange = Exchange { inbound, import, on_loss, if_lost, size, in_flight, send, observer };
    let result = exchange.run(recv).await;

    let Exchange { send, mut observer, .. } = exchange;
    match result {
        Ok(None) => wait_until_received(inbound, observer, &send).await,
        Ok(Some((call, recv))) => {
            let counts = Arc::default();
            observer.on_switched(&counts);
            Box::pin(call.relay(inbound, Hop::new(send, recv), &counts, observer)).await;
        }
        Err(failure) => report_failure(inbound, failure, observer, send).await,
    }
}

struct Exchange<'e> {
    inbound: &'e InboundRequest,
    import: &'e Import,
    on_loss: v1::LinkLoss,
    /// The code for the caller if the response is lost.
    if_lost: ErrorCode,
    size: BulkPrediction,
    in_flight: InFlight,
    /// The stream to the calling node.
    send: SendHalf,
    observer: RequestObserver,
}

impl Exchange<'_> {
    /// Returns both streams if the response switches protocols.
    async fn run(&mut self, mut recv: RecvHalf) -> Result<Option<(ImportCall, RecvHalf)>, ExchangeFailure> {
        let call = self.send_request(&mut recv).await.map_err(ExchangeFailure::BeforeResponse)?;
        let inbound = self.inbound;
        let link = Arc::clone(&call.link);
        let _outstanding = call.stream.recv.connection().begin_call();

        tokio::select! {
            biased;
            result = self.complete(call, recv) => result,
            // The code becomes `Cancelled`, because `Denied` would tell the caller that the request was not processed.
            denial = denied(inbound, &link) => Err(ExchangeFailure::DuringResponse(Failure { code: ErrorCode::Cancelled, ..denial })),
        }
    }

    /// Sends the head, and the body of a request that may switch protocols.
    async fn send_request(&mut self, recv: &mut RecvHalf) -> Result<ImportCall, Failure> {
        let Self { inbound, import, .. } = *self;
        let head = &inbound.head;
        let span = self.observer.trace_from_node(&head.trace, &mut *inbound.context.rng()).context;
        if let Some(field) = head.invalid_header {
            return Err(Failure::new(ErrorCode::BadRequest, field.to_string()));
        }

        let mut body = BytesMut::new();
        if !head.upgrade.is_empty() && !head.no_body {
            append_body(&mut body, head.content_length.min(MAX_REPLAY_BYTES as u64), recv).await?;
        }
        let mut call = ImportCall::open(inbound, import, None, Some(self.size), &self.send).await?;

        let trace = span.to_bytes_with(TraceContext::ingress_mode(&head.trace));
        let key = caller_key(inbound);
        let lines =
            head.headers.iter().filter(|field| !field.is(CALLER_KEY)).map(|field| (field.name(), field.value()));
        let lines = lines.chain([(CALLER_KEY.as_bytes(), key.as_bytes())]);
        let time_left = |millis| Deadline::from_hop(millis, inbound.started).to_hop_millis(Instant::now());
        let fields = RequestHeaderFields {
            trace: &trace,
            deadline_ms: time_left(head.deadline_ms),
            own_deadline_ms: head.own_deadline_ms.map(time_left),
            ..RequestHeaderFields::across_link(head, import.service.path(), inbound.endpoint.port, lines)
        };

        // If this fails, reading the response returns the reason.
        let _unflushed = call.stream.send.send_head_and(fields, body.freeze(), head.no_body && head.upgrade.is_empty());
        Ok(call)
    }

    async fn complete(
        &mut self,
        mut call: ImportCall,
        recv: RecvHalf,
    ) -> Result<Option<(ImportCall, RecvHalf)>, ExchangeFailure> {
        let request = &self.inbound.head;
        if !request.upgrade.is_empty() {
            let LinkStream { send, recv: response, session, .. } = &mut call.stream;
            let reading = self.read_head(&call.link, session, response);
            let (mut head, tunnel) = beside(send.flush(), reading).await.map_err(ExchangeFailure::BeforeResponse)?;
            if head.status == 101 {
                call.tunnel = tunnel;
                head.tunnel = call.tunnel_for_caller(self.inbound);
                self.send.send_head(&head).await.map_err(|error| ExchangeFailure::DuringResponse(cancelled(error)))?;
                return Ok(Some((call, recv)));
            }

            let _ = send.finish();
            return self.respond(head, call.stream.recv).await.map(|()| None).map_err(ExchangeFailure::DuringResponse);
        }

        let LinkStream { mut send, recv: mut response, session } = call.stream;
        let request_body = (!request.no_body).then(|| receive_body(request, recv, None, &mut self.observer).0);
        // If the upload fails, `send` is dropped unfinished, which cancels the request.
        let mut upload = pin!(maybe_done(async move {
            if let (Ok(()), Some(request_body)) = (send.flush().await, request_body) {
                let _ = body::forward(request_body, &mut send).await;
            }
        }));

        let reading = self.read_head(&call.link, &session, &mut response);
        let (head, _) = beside(&mut upload, reading).await.map_err(ExchangeFailure::BeforeResponse)?;
        beside(&mut upload, self.respond(head, response)).await.map_err(ExchangeFailure::DuringResponse)?;

        // A program may respond first, and read the body afterwards.
        upload.await;
        Ok(None)
    }

    /// Forwards interim responses, and returns the final head for the caller, with the tunnel number of the other gateway.
    async fn read_head(
        &mut self,
        link: &Link,
        session: &Session,
        response: &mut RecvHalf,
    ) -> Result<(v1::ResponseHead, u64), Failure> {
        let Self { inbound, import, on_loss, if_lost, .. } = *self;
        let lost = || lost(import, link, if_lost);
        let connection = response.connection().clone();
        let mut interim_responses = 0;

        loop {
            let head: Head<v1::ResponseHead> = tokio::select! {
                biased;
                head = response.recv_head(frame::MAX_HEAD) => head.map_err(|error| stream_failure(import, link, &error, if_lost))?,
                _ = self.send.stopped() => return Err(caller_has_left()),
                () = link.stranded(session, &connection, &import.service, inbound.endpoint.port, on_loss) => return Err(lost()),
            };
            if !head.error.is_empty() {
                return Err(remote_failure(import, head.into(), if_lost));
            }

            let status = u16::try_from(head.status).ok().and_then(|status| StatusCode::from_u16(status).ok());
            let is_switch = status == Some(StatusCode::SWITCHING_PROTOCOLS);
            let Some(status) = status else { return Err(lost()) };
            if head.invalid_header.is_some() || (is_switch && inbound.head.upgrade.is_empty()) {
                return Err(lost());
            }
            if is_switch || !status.is_informational() {
                self.on_response(status, &head);
                // The next large response then finds its connection ready.
                if !head.no_body && head.content_length >= MIN_LARGE_BYTES && session.takes_bulk() {
                    session.bulk.prepare();
                }
                return Ok((self.for_caller(&head), head.tunnel));
            }

            interim_responses += 1;
            if interim_responses > max_interim_responses(inbound.started.elapsed()) {
                return Err(too_many_interim_responses(inbound));
            }
            if inbound.head.takes_interim {
                let head = self.for_caller(&head);
                self.send.send_head(&head).await.map_err(cancelled)?;
            }
        }
    }

    fn on_response(&mut self, status: StatusCode, head: &Head<v1::ResponseHead>) {
        let now = Instant::now();
        let grpc_status = headers::grpc_status(&head.headers);
        if Outcome::from_response(status.as_u16(), grpc_status) == Outcome::Success {
            self.in_flight.on_response(now - self.inbound.started, now);
        }

        let length = head.has_content_length.then_some(head.content_length);
        self.observer.on_response(status, BodyKind::new(length, || head.headers.get(Known::ContentType)), now);
        if let Some(status) = grpc_status {
            self.observer.on_grpc_status(status);
        }
        if head.over_quota {
            self.observer.fail(ErrorCode::Quota, &"a quota of the other mesh refuses it");
        }
    }

    /// Copies the fields that the other mesh may set. Callers balance over gateways, so they get the load of this one.
    fn for_caller(&self, head: &Head<v1::ResponseHead>) -> v1::ResponseHead {
        let lines = || head.headers.iter().map(|field| (field.name(), field.value()));
        let copy =
            |(name, value)| v1::Header { name: Bytes::copy_from_slice(name), value: Bytes::copy_from_slice(value) };
        let v1::Load { retry_permille, retry_tiers, .. } = head.load.unwrap_or_default();

        v1::ResponseHead {
            status: head.status,
            reason: head.reason.clone(),
            headers: lines().chain(self.inbound.rate_limit_headers.beside(lines)).map(copy).collect(),
            no_body: head.no_body,
            content_length: head.content_length,
            has_content_length: head.has_content_length,
            over_quota: head.over_quota,
            load: Some(v1::Load { retry_permille, retry_tiers, ..self.inbound.load() }),
            ..Default::default()
        }
    }

    /// Forwards the final head and the body to the calling node, which checks the body against its declared length.
    async fn respond(&mut self, head: v1::ResponseHead, response: RecvHalf) -> Result<(), Failure> {
        let _streaming = (!head.has_content_length).then(|| self.inbound.drain_hold.streaming());
        self.send.send_head_and(&head, Bytes::new(), head.no_body).await.map_err(cancelled)?;

        if !head.no_body {
            let predictor = &self.inbound.context.state.bulk_predictor;
            let unknown_length = if head.has_content_length {
                predictor.record(self.size, head.content_length);
                None
            } else {
                Some(UnknownLength::new(predictor, self.size, Instant::now()))
            };

            let recorder = Recorder { observer: &mut self.observer, unknown_length };
            let forwarded = body::forward(HopBody::new(response, None, recorder), &mut self.send).await;
            forwarded
                .map_err(|code| failure(self.import, errors::during_response(code), "the response is incomplete"))?;
        }
        self.observer.on_done();
        Ok(())
    }
}

/// Awaits `work`, and drives `background` meanwhile.
async fn beside<T>(background: impl Future, work: impl Future<Output = T>) -> T {
    let background = async {
        background.await;
        pending().await
    };
    tokio::select! {
        biased;
        never = background => never,
        result = work => result,
    }
}

struct Recorder<'r> {
    observer: &'r mut RequestObserver,
    unknown_length: Option<UnknownLength>,
}

impl BodyObserver for Recorder<'_> {
    fn on_data(&mut self, bytes: usize) {
        self.observer.on_response_data(bytes);
    }

    fn on_trailers(&mut self, fields: &mut [v1::Header]) {
        if let Some(status) = headers::grpc_status_on_wire(fields) {
            self.observer.on_grpc_status(status);
        }
    }

    fn on_end(&mut self) {
        if let Some(unknown_length) = self.unknown_length.take() {
            unknown_length.on_end(self.observer.response_bytes(), Instant::now());
        }
    }

    fn on_failure(&mut self, _: &HopBodyError) {}
}
