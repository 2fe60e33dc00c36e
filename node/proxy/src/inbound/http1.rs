//! Requests to local applications that speak HTTP/1.1.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use futures_util::future::OptionFuture;
use http::StatusCode;
use starling_balancing::{ConcurrencyPermit, Outcome, is_safe};
use starling_connection::{RecvHalf, SendHalf, StreamError};
use starling_http::http1::{InvalidResponse, Piece, ReasonPhrase, RequestEncoder, ResponseHead};
use starling_http::{Failure, headers};
use starling_proto::hop_header::ResponseHeaderFields as HopHead;
use starling_proto::{ErrorCode, Known};
use starling_telemetry::{BodyKind, RequestObserver};

use crate::inbound::application::{ExchangeError, LocalError};
use crate::inbound::http1_client::{ConnectionUser, Exchange, RequestWriter, ResponseExpectation};
use crate::inbound::local_endpoint::InFlight;
use crate::inbound::request::{
    ExchangeFailure, ExchangeResult, InboundRequest, before_response, caller_has_left, cancelled,
    max_interim_responses, send_failure, too_many_interim_responses,
};
use crate::inbound::request_body::{BodyReadNotice, HTTP1_READ_THRESHOLD, append_body, receive_body};
use crate::{MAX_REPLAY_BYTES, out_of_line};

/// Sends the request to the application, and forwards its response.
pub(super) async fn exchange(
    inbound: &InboundRequest,
    (limit_permit, in_flight): (ConcurrencyPermit, &InFlight),
    send: &mut SendHalf,
    mut recv: RecvHalf,
    observer: &mut RequestObserver,
) -> Result<ExchangeResult, ExchangeFailure> {
    let head = &inbound.head;
    let has_short_body = head.has_content_length && head.content_length <= MAX_REPLAY_BYTES as u64;
    let allows_switch = !head.upgrade.is_empty() && (head.no_body || has_short_body);
    let expected = ResponseExpectation { is_head: head.method == "HEAD", allows_switch };
    let (mut head_bytes, closes) = encode_head(inbound, observer).map_err(ExchangeFailure::BeforeResponse)?;

    let notice = BodyReadNotice::new(head, HTTP1_READ_THRESHOLD);
    let (body, recv) = if head.no_body {
        (None, Some(recv))
    } else if allows_switch {
        out_of_line(|| append_body(&mut head_bytes, head.content_length, &mut recv))
            .await
            .map_err(ExchangeFailure::BeforeResponse)?;
        (None, Some(recv))
    } else {
        (Some(receive_body(head, recv, notice.clone(), observer)), None)
    };
    let writer = RequestWriter::new(head_bytes, body);
    let user = match head.client_connection {
        0 => ConnectionUser::Anybody,
        number => ConnectionUser::Client(number),
    };

    let context = &inbound.context;
    let is_repeatable = str::from_utf8(&head.method).is_ok_and(is_safe);
    let sending =
        context.http1_pool.send(inbound.application(), &context.resolver, user, is_repeatable, writer, expected);
    let mut exchange = match inbound.connected(send, pin!(sending)).await {
        Ok(exchange) => exchange,
        Err(failure) => return Err(before_response(limit_permit, failure)),
    };

    let head = match await_response(inbound, &mut exchange, notice, send).await {
        Ok(head) => head,
        Err(failure) => return Err(before_response(limit_permit, failure)),
    };
    if is_repeatable && exchange.may_precede_request(&head, inbound.started) {
        let detail = format!("{} closed an idle connection when the request arrived", inbound.endpoint.application);
        return Err(before_response(limit_permit, Failure::new(ErrorCode::UpstreamRefused, detail)));
    }

    let now = Instant::now();
    inbound.on_response(limit_permit, in_flight, Outcome::from_http_status(head.status.as_u16()), now);

    let content_type =
        || head.lines().find(|(name, _)| name.eq_ignore_ascii_case(b"content-type")).map(|(_, value)| value);
    observer.on_response(head.status, BodyKind::new(head.content_length, content_type), now);

    if head.status == StatusCode::SWITCHING_PROTOCOLS
        && let Some(recv) = recv
    {
        let sent = out_of_line(|| send.send_head(hop_head(inbound, &head, false))).await;
        sent.map_err(|error| ExchangeFailure::DuringResponse(cancelled(error)))?;
        return Ok(ExchangeResult::SwitchedHttp1(Box::new(exchange), recv));
    }

    forward_response(inbound, &head, &mut exchange, send, observer).await.map_err(ExchangeFailure::DuringResponse)?;

    // A faulty peer may not name the client's connection. A connection that such a request has authenticated is not
    // pooled, because any other client could get it.
    let authenticates_connection =
        || inbound.head.headers.get_all(Known::Authorization).any(headers::authenticates_connection);
    let timeout = context.state.settings.load().limits.body_timeout;
    if closes {
        out_of_line(|| exchange.close(timeout)).await;
    } else if user != ConnectionUser::Anybody || !authenticates_connection() {
        context.http1_pool.put_back(inbound.application(), user, exchange, timeout).await;
    }
    Ok(ExchangeResult::Complete)
}

/// Encodes the request head. Also returns whether the request is the last of its connection.
fn encode_head(inbound: &InboundRequest, observer: &mut RequestObserver) -> Result<(BytesMut, bool), Failure> {
    let head = &inbound.head;
    let traceparent = inbound.begin_span(observer);
    let is_local = inbound.endpoint.application.is_local();
    let encoder = RequestEncoder {
        head,
        source: if is_local { inbound.permit.source() } else { None },
        authority: inbound.endpoint.application.authority(),
        traceparent: traceparent.as_ref().map_or(&[], |text| text),
    };

    // The client is at fault, not this instance.
    let encoded = encoder.encode().map_err(|error| Failure::new(ErrorCode::BadRequest, error.to_string()))?;
    Ok((encoded, encoder.closes()))
}

/// Waits for the head of the response. It needs no timeout of its own: the client's node enforces the deadline, and
/// stops the stream when it passes. Forwards interim responses if the client accepts them.
async fn await_response(
    inbound: &InboundRequest,
    exchange: &mut Exchange,
    notice: Option<BodyReadNotice>,
    send: &mut SendHalf,
) -> Result<ResponseHead, Failure> {
    let mut first = None;
    if notice.is_none() && exchange.is_pooled() {
        let mut stopped = pin!(send.stopped());
        let head = poll_fn(|cx| match exchange.poll_head(cx) {
            Poll::Ready(head) => Poll::Ready(head.map_err(|error| exchange_failure(inbound, error))),
            Poll::Pending => stopped.as_mut().poll(cx).map(|_| Err(caller_has_left())),
        })
        .await?;

        if !head.status.is_informational() && !head.has_unsupported_coding {
            return Ok(head);
        }
        first = Some(head);
    }
    out_of_line(|| await_final_head(inbound, exchange, first, notice, send)).await
}

/// The slow path of [`await_response`], for a request that needs more than one wait. `next`: a head that was already read.
async fn await_final_head(
    inbound: &InboundRequest,
    exchange: &mut Exchange,
    mut next: Option<ResponseHead>,
    mut notice: Option<BodyReadNotice>,
    send: &mut SendHalf,
) -> Result<ResponseHead, Failure> {
    let mut interim_responses = 0;
    let application = inbound.application();
    let may_be_queued = !exchange.is_pooled() && application.is_local();
    let mut making_room =
        may_be_queued.then(|| Box::pin(inbound.context.state.inbound.http1_pools.make_room(application)));

    loop {
        let head = tokio::select! {
            biased;
            Some(head) = async { next.take() } => head,
            head = exchange.head() => head.map_err(|error| exchange_failure(inbound, error))?,
            () = BodyReadNotice::wait(notice.as_ref()), if notice.is_some() => {
                notice = None;
                let sent = exchange.while_sending(send.send_head(&BodyReadNotice::message())).await;
                sent.map_err(|error| exchange_failure(inbound, error))??;
                continue;
            }
            _ = send.stopped() => return Err(caller_has_left()),
            Some(never) = OptionFuture::from(making_room.as_mut()) => never,
        };

        if head.has_unsupported_coding {
            return Err(exchange_failure(inbound, InvalidResponse::TransferCoding.into()));
        }
        if !head.status.is_informational() || head.status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(head);
        }

        interim_responses += 1;
        if interim_responses > max_interim_responses(inbound.started.elapsed()) {
            return Err(too_many_interim_responses(inbound));
        }
        if inbound.head.takes_interim {
            let sent = exchange.while_sending(send.send_head(hop_head(inbound, &head, true))).await;
            sent.map_err(|error| exchange_failure(inbound, error))??;
        }
    }
}

#[cold]
fn exchange_failure(inbound: &InboundRequest, source: ExchangeError) -> Failure {
    LocalError::Exchange { application: inbound.endpoint.application.to_string(), source }.into()
}

fn hop_head<'h>(
    inbound: &'h InboundRequest,
    head: &'h ResponseHead,
    no_body: bool,
) -> HopHead<impl Iterator<Item = (&'h [u8], &'h [u8])>> {
    HopHead {
        status: head.status.as_u16(),
        reason: head.custom_reason().map_or_default(ReasonPhrase::into_bytes),
        headers: head.lines().chain(inbound.rate_limit_headers.beside(|| head.lines())),
        no_body,
        content_length: head.content_length,
        load: inbound.load(),
        tunnel: inbound.tunnel,
    }
}

async fn forward_response(
    inbound: &InboundRequest,
    head: &ResponseHead,
    exchange: &mut Exchange,
    send: &mut SendHalf,
    observer: &mut RequestObserver,
) -> Result<(), Failure> {
    let exchange_failure = |error| exchange_failure(inbound, error);
    // Data that arrived with the head is sent in the same packet.
    let mut next = exchange.buffered_piece().map_err(exchange_failure)?;
    let data = match next.take() {
        Some(Piece::Data(data)) => data,
        other => {
            next = other;
            Bytes::new()
        }
    };
    observer.on_response_data(data.len());

    let no_body = next == Some(Piece::End);
    let is_complete = no_body || (next.is_none() && exchange.is_complete());
    let _streaming = head.content_length.is_none().then(|| inbound.drain_hold.streaming());
    let head = hop_head(inbound, head, no_body);
    exchange
        .while_sending(send.send_head_and(head, data, is_complete))
        .await
        .map_err(exchange_failure)?
        .map_err(cancelled)?;

    if !is_complete {
        out_of_line(|| forward_body(inbound, next, exchange, send, observer)).await?;
    }
    observer.on_done();
    Ok(())
}

/// Forwards the rest of a response body, from the piece `next` on.
async fn forward_body(
    inbound: &InboundRequest,
    mut next: Option<Piece>,
    exchange: &mut Exchange,
    send: &mut SendHalf,
    observer: &mut RequestObserver,
) -> Result<(), Failure> {
    let exchange_failure = |error| exchange_failure(inbound, error);
    // The application may send nothing for a long time: a client that disconnects must be noticed without its next piece.
    let mut disconnected = pin!(send.stopped());

    loop {
        let piece = if let Some(piece) = next.take() {
            piece
        } else {
            tokio::select! {
                biased;
                piece = exchange.piece() => piece.map_err(exchange_failure)?,
                result = &mut disconnected => return Err(cancelled(result.err().unwrap_or(StreamError::Closed))),
            }
        };

        let is_last = !matches!(piece, Piece::Data(_));
        let sent = match piece {
            Piece::Data(data) => {
                observer.on_response_data(data.len());
                exchange.while_sending(send.send_paced(data)).await
            }
            Piece::Trailers(trailers) => exchange.while_sending(send.send_trailers(&trailers)).await,
            Piece::End => Ok(send.finish()),
        };
        sent.map_err(exchange_failure)?.map_err(send_failure)?;
        if is_last {
            return Ok(());
        }
    }
}
