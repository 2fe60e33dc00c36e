//! Requests to the HTTP proxy for hosts outside the mesh, since `http_proxy` applies to all requests of a program. They
//! are passed through like captured connections (`capture.unknown`).

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use http::uri::{Authority, Uri};
use http::{Method, StatusCode, Version};
use http_body_util::BodyExt;
use starling_config::UnknownDestination;
use starling_host::capture;
use starling_host::dial::OutgoingConnection;
use starling_http::headers;
use starling_http::http1::{InvalidResponse, Payload, Piece, ResponseHead, put_header};
use starling_http::{Failure, RequestHead};
use starling_proto::header_list::KnownSet;
use starling_proto::{ErrorCode, Known};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};

use super::writer::{ResponseOptions, Writer};
use crate::outbound::destination::ProxyTarget;
use crate::outbound::http1_reader::Http1Body;
use crate::outbound::passthrough::PassthroughError;
use crate::outbound::{Caller, Context, Destination, destination, passthrough};

/// Maximum size of one read of a response, in bytes.
const READ_SIZE: usize = 64 << 10;

/// Destination of a request to the proxy.
pub(super) enum ExternalRoute {
    Mesh,
    /// A host outside the mesh.
    External(OutgoingConnection),
    Failed(Failure),
}

/// The step that follows the response of a host on the client's connection.
pub(super) enum AfterExternal {
    /// The protocol of an upgrade.
    Tunnel,
    Request,
    Close,
}

/// Finds the destination of a request to the proxy, and connects if it is outside the mesh.
///
/// The address and port of an endpoint stand for its service: the target is rewritten to name it.
pub(super) async fn route(context: &Context, caller: &Caller, parts: &mut RequestHead) -> ExternalRoute {
    let state = &context.state;
    let Some(authority) = parts.uri.authority() else { return ExternalRoute::Mesh };
    let is_local = caller.peer.is_some_and(|peer| capture::is_own_address(peer.ip()));
    let is_passthrough = state.settings.load().unknown == UnknownDestination::Pass && is_local;
    if !is_passthrough || Destination::from_authority(authority, &state.suffix).is_ok() {
        return ExternalRoute::Mesh;
    }

    // Requests that need TLS use CONNECT.
    let port = authority.port_u16().or_else(|| (parts.uri.scheme_str() == Some("http")).then_some(80));
    let Some(port) = port else { return ExternalRoute::Mesh };

    let host = authority.host().trim_matches(['[', ']']);
    match destination::resolve_host(context, host, port).await {
        Some(ProxyTarget::Service(to)) => {
            let to = if parts.method == Method::CONNECT { to } else { to.for_requests() };
            let service = format!("{}.{}", to.service.name(), to.service.namespace());
            let name = if to.pin.is_some() { to.name().to_string() } else { service };
            parts.uri = to_service(&parts.uri, &format!("{name}.{}:{}", state.suffix, to.port));
            ExternalRoute::Mesh
        }
        Some(ProxyTarget::External(addresses)) => {
            match passthrough::connect(context, &addresses, caller.netns.as_ref()).await {
                Ok(dialed) => ExternalRoute::External(dialed),
                Err(PassthroughError::Forbidden) => ExternalRoute::Mesh,
                Err(PassthroughError::Failed(error)) => {
                    ExternalRoute::Failed(unreachable(authority, &error.to_string()))
                }
            }
        }
        None => ExternalRoute::Failed(unreachable(authority, "there is no such host")),
    }
}

/// Forwards one response, and nothing that the host sends after it.
pub(super) async fn forward_response(
    mut writer: Writer<'_>,
    mut read: ReadHalf<'_>,
    is_upgrade: bool,
    options: ResponseOptions,
) -> io::Result<AfterExternal> {
    let mut received = BytesMut::new();

    // Forward heads until the final one.
    let (mut payload, keeps_alive) = loop {
        let unparsed = Bytes::copy_from_slice(&received);
        let Some(head) = ResponseHead::take(&mut received, options.is_head).map_err(io::Error::other)? else {
            if !read_more(&mut read, &mut received).await? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            continue;
        };
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            if !is_upgrade {
                return Err(io::Error::other(InvalidResponse::UnexpectedSwitch));
            }
            writer.send_raw(unparsed).await?;
            return Ok(AfterExternal::Tunnel);
        }

        let original = unparsed.slice(..unparsed.len() - received.len());
        if head.status.is_informational() {
            writer.send_raw(original).await?;
            continue;
        }
        let keeps_alive = options.keeps_alive && head.payload != Payload::UntilClose;
        writer.stream.set_incomplete(head.payload == Payload::UntilClose);
        writer.send_raw(response_head(&original, keeps_alive)).await?;
        break (head.payload, keeps_alive);
    };

    // Forward the body with its original framing. It is parsed only to find its end.
    loop {
        let unparsed = Bytes::copy_from_slice(&received);
        let is_complete = loop {
            match payload.take(&mut received).map_err(io::Error::other)? {
                Some(Piece::Data(_)) => {}
                end => break end.is_some(),
            }
        };
        let parsed = unparsed.slice(..unparsed.len() - received.len());
        if !parsed.is_empty() {
            writer.send_raw(parsed).await?;
        }
        if is_complete {
            return Ok(if keeps_alive { AfterExternal::Request } else { AfterExternal::Close });
        }
        if !read_more(&mut read, &mut received).await? {
            writer.stream.set_incomplete(false);
            return payload.on_close().map(|()| AfterExternal::Close).map_err(io::Error::other);
        }
    }
}

/// False at the end of the connection.
async fn read_more(read: &mut ReadHalf<'_>, received: &mut BytesMut) -> io::Result<bool> {
    received.reserve(READ_SIZE);
    Ok(read.read_buf(received).await? > 0)
}

/// The head of a host's response, in which `Connection` describes the client's connection instead of the host's.
fn response_head(original: &[u8], keeps_alive: bool) -> Bytes {
    let is_replaced = |line: &[u8]| {
        let name = line.split(|byte| *byte == b':').next().unwrap_or_default().trim_ascii();
        line.trim_ascii().is_empty()
            || [&b"connection"[..], b"keep-alive"].iter().any(|own| name.eq_ignore_ascii_case(own))
    };
    let mut head = BytesMut::with_capacity(original.len() + 32);
    original
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| !is_replaced(line))
        .for_each(|line| head.put_slice(line));
    put_header(&mut head, b"connection", if keeps_alive { b"keep-alive" } else { b"close" });
    head.put_slice(b"\r\n");
    head.freeze()
}

fn unreachable(authority: &Authority, why: &str) -> Failure {
    Failure::new(ErrorCode::ConnectFailed, format!("{authority} outside the mesh cannot be reached: {why}"))
}

/// The same target with the authority of a service.
fn to_service(target: &Uri, authority: &str) -> Uri {
    let mut parts = target.clone().into_parts();
    parts.authority = authority.parse().ok();
    Uri::from_parts(parts).unwrap_or_else(|_| target.clone())
}

/// The head for the host itself: its target has no authority (RFC 9112, section 3.2.1).
pub(super) fn request_head(parts: &RequestHead, is_upgrade: bool) -> Bytes {
    let mut head = BytesMut::with_capacity(1024);
    let target = parts.target();
    let version = if parts.version == Version::HTTP_10 { "1.0" } else { "1.1" };
    for part in [parts.method.as_str().as_bytes(), b" ", &target, b" HTTP/", version.as_bytes(), b"\r\n"] {
        head.put_slice(part);
    }

    let mut line = |name: &str, value: &[u8]| put_header(&mut head, name.as_bytes(), value);
    // The target takes precedence over `Host` (section 3.2.2).
    line("host", parts.uri.authority().map_or("", |authority| authority.as_str()).as_bytes());
    for field in headers::end_to_end(&parts.headers, KnownSet::of(&[Known::Host])) {
        line(field.name_text(), field.value());
    }
    // A proxy adds `Via` (RFC 9110, section 7.6.3). Services of the mesh get none, because nginx does not compress responses
    // to requests with that header.
    line("via", format!("{version} starling").as_bytes());
    if let Some(coding) = parts.headers.get(Known::TransferEncoding) {
        line("transfer-encoding", coding);
    }
    match parts.headers.get(Known::Upgrade) {
        Some(protocol) if is_upgrade => {
            line("connection", b"upgrade");
            line("upgrade", protocol);
        }
        _ => line("connection", b"close"),
    }
    head.put_slice(b"\r\n");
    head.freeze()
}

/// Sends a body with its original framing: a declared length, or chunks.
pub(super) async fn send_body(body: Option<Http1Body>, mut write: WriteHalf<'_>) -> io::Result<()> {
    let Some(mut body) = body else { return Ok(()) };
    let is_chunked = http_body::Body::size_hint(&body).exact().is_none();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| io::Error::other(error.to_string()))?;
        let Ok(data) = frame.into_data() else { continue };
        if is_chunked && !data.is_empty() {
            write.write_all(format!("{:x}\r\n", data.len()).as_bytes()).await?;
        }
        write.write_all(&data).await?;
        if is_chunked && !data.is_empty() {
            write.write_all(b"\r\n").await?;
        }
    }
    if is_chunked {
        write.write_all(b"0\r\n\r\n").await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn head_is_that_of_a_request_without_a_proxy() {
        let request = Request::get("http://api.example:3000/a?b=c")
            .header("host", "other.example")
            .header("proxy-connection", "keep-alive")
            .header("connection", "x-hop")
            .header("x-hop", "1")
            .header("accept", "*/*");
        let parts = RequestHead::from(request.body(()).unwrap().into_parts().0);
        assert_eq!(
            request_head(&parts, false),
            "GET /a?b=c HTTP/1.1\r\nhost: api.example:3000\r\naccept: */*\r\nvia: 1.1 starling\r\nconnection: close\r\n\r\n"
        );
        let (without_path, ()) = Request::get("http://api.example?b=c").body(()).unwrap().into_parts();
        assert!(request_head(&without_path.into(), false).starts_with(b"GET /?b=c HTTP/1.1\r\n"));
        let target = to_service(&parts.uri, "orders.default.mesh:80");
        assert_eq!(target, "http://orders.default.mesh:80/a?b=c");
    }
}
