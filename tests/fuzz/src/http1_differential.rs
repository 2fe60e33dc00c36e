//! Compares the HTTP/1.1 parsers with hyper. For each message that Starling accepts:
//!
//! - hyper must accept the forwarded bytes, and read the same message from them;
//! - hyper may reject the original bytes, but must not read a different message from them.
//!
//! The parsers, the header filters and the encoder of request heads are those of the proxy. The proxy writes response
//! heads and chunks straight to its sockets, so this file encodes them itself.

use std::iter::once;

use bytes::{BufMut, Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING, UPGRADE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, Method, StatusCode};
use starling_http::headers;
use starling_http::http1::{Payload, RequestEncoder, encode_target, put_header};
use starling_proto::Known;
use starling_proto::header_list::KnownSet;
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;

use crate::http1::{Content, ParsedRequest, ParsedResponse, Reader, seeds};
use crate::hyper_reader;
use crate::target::Target;

pub(crate) const TARGET: Target =
    Target { name: "http1_differential", seeds, max_memory: 8 << 20, max_messages: 1, start: || Box::new(check) };

/// Keeps messages below the size limits of hyper, which differ from ours. In bytes.
const MAX_INPUT: usize = 8 << 10;

fn check(input: &[u8]) -> bool {
    let input = &input[..input.len().min(MAX_INPUT)];

    let mut requests = Reader::new(once(input)).requests();
    let mut is_accepted = !requests.is_empty();
    if is_accepted {
        compare_original_requests(input, &requests);

        // The node answers CONNECT itself.
        requests.retain(|request| request.method != Method::CONNECT);
        compare_forwarded_requests(&requests);
    }

    for method in [Method::GET, Method::HEAD] {
        if let Some(response) = Reader::new(once(input)).response(&method) {
            compare_original_response(input, &method, &response);
            compare_forwarded_response(&method, &response);
            is_accepted = true;
        }
    }

    is_accepted
}

fn compare_original_requests(input: &[u8], requests: &[ParsedRequest]) {
    for (ours, mut theirs) in requests.iter().zip(hyper_reader::requests(input).0) {
        headers::remove_forbidden_trailers(&mut theirs.body_mut().trailers);

        assert_eq!(ours.method, theirs.method());
        assert!(ours.raw_target.is_some() || ours.uri == *theirs.uri(), "{ours:?} differs from {theirs:?}");
        assert_eq!(&ours.headers, theirs.headers());
        assert_eq!(&ours.content, theirs.body());
        assert!(!(ours.keeps_alive && lists(theirs.headers(), &CONNECTION, "close")), "close is ignored: {ours:?}");
    }
}

/// Forwards all requests over one connection, where wrong framing would change the next request.
fn compare_forwarded_requests(requests: &[ParsedRequest]) {
    let mut wire = BytesMut::new();
    let heads: Vec<_> = requests.iter().map(hop_head).collect();

    for (request, head) in requests.iter().zip(&heads) {
        let encoder = RequestEncoder { head, source: None, authority: None, traceparent: b"0" };
        wire.put(encoder.encode().unwrap_or_else(|error| panic!("{error}: {request:?}")));
        put_content(&mut wire, &request.content, !head.no_body && !head.has_content_length);
    }

    let (received, result) = hyper_reader::requests(&wire);
    assert!(result.is_ok() && received.len() == requests.len(), "{result:?} for {wire:?}");

    for ((ours, head), theirs) in requests.iter().zip(&heads).zip(&received) {
        assert_eq!(ours.method, theirs.method());
        assert_eq!(head.target, theirs.uri().to_string());
        assert_eq!(head.authority, theirs.headers()[HOST].as_bytes());
        assert_eq!(&ours.content, theirs.body());
        assert!(!theirs.headers().contains_key(headers::STARLING_SOURCE), "a forged identity: {wire:?}");

        let [expected, actual] = [&ours.headers, theirs.headers()].map(|all| {
            let mut kept = end_to_end(all);
            headers::remove(&mut kept, is_set_by_node);
            kept
        });
        assert_eq!(expected, actual);
    }
}

/// The head that the calling node sends to the serving node.
fn hop_head(request: &ParsedRequest) -> Head<v1::StreamHeader> {
    let path = request.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let target = match &request.raw_target {
        // Nodes forward characters such as `"` unchanged on purpose, although hyper rejects them.
        Some(target) => encode_target(target),
        None if path.starts_with('?') => format!("/{path}").into(),
        None => path.to_owned().into(),
    };

    let authority = match (request.uri.authority(), request.headers.get(HOST)) {
        (Some(authority), _) => authority.as_str().as_bytes(),
        (None, Some(host)) if !host.is_empty() => host.as_bytes(),
        _ => b"orders.mesh",
    };

    let all = headers::from_map(&request.headers);
    let fields = headers::for_hop(&all, KnownSet::of(&[Known::Host, Known::ContentLength]));
    let length = headers::single_number(all.get_all(Known::ContentLength));

    let message = v1::StreamHeader {
        method: request.method.to_string().into(),
        target,
        authority: Bytes::copy_from_slice(authority),
        no_body: request.framing == Payload::Done,
        content_length: length.unwrap_or(0),
        has_content_length: length.is_some(),
        ..Default::default()
    };
    Head::new(message, fields.collect())
}

fn compare_original_response(input: &[u8], method: &Method, ours: &ParsedResponse) {
    let Ok(mut theirs) = hyper_reader::response(input, method, true) else { return };
    headers::remove_forbidden_trailers(&mut theirs.body_mut().trailers);

    assert_eq!(ours.status, theirs.status());
    assert_eq!(without_spaces(&comparable_headers(ours)), without_spaces(&end_to_end(theirs.headers())));
    assert!(!(ours.keeps_alive && lists(theirs.headers(), &CONNECTION, "close")), "close is ignored: {ours:?}");

    // Starling takes `identity` (RFC 2616, section 3.6) and an empty list for no coding. hyper reads until the connection closes.
    if !theirs.headers().contains_key(TRANSFER_ENCODING) || lists(theirs.headers(), &TRANSFER_ENCODING, "chunked") {
        assert_eq!(&ours.content, theirs.body());
    }
}

fn compare_forwarded_response(method: &Method, ours: &ParsedResponse) {
    let bodiless = [StatusCode::SWITCHING_PROTOCOLS, StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED];
    let is_chunked = ours.content_length.is_none() && method != Method::HEAD && !bodiless.contains(&ours.status);

    let mut wire = BytesMut::from(format!("HTTP/1.1 {} \r\n", ours.status.as_str()).as_str());
    if let Some(length) = ours.content_length {
        put_header(&mut wire, b"content-length", length.to_string().as_bytes());
    } else if is_chunked {
        put_header(&mut wire, b"transfer-encoding", b"chunked");
    }
    put_section(&mut wire, &headers::to_map(headers::from_map(&ours.headers).iter(), 0));
    put_content(&mut wire, &ours.content, is_chunked);

    let theirs = hyper_reader::response(&wire, method, false).unwrap_or_else(|error| panic!("{error:?} for {wire:?}"));
    assert_eq!(ours.status, theirs.status());
    assert_eq!(comparable_headers(ours), end_to_end(theirs.headers()));
    assert_eq!(&ours.content, theirs.body());
}

/// Status 426 keeps its `Upgrade` on purpose.
fn comparable_headers(response: &ParsedResponse) -> HeaderMap {
    let mut kept = response.headers.clone();
    if response.status == StatusCode::UPGRADE_REQUIRED {
        kept.remove(UPGRADE);
    }
    kept
}

fn put_content(wire: &mut BytesMut, content: &Content, is_chunked: bool) {
    if !is_chunked {
        return wire.put_slice(&content.body);
    }

    if !content.body.is_empty() {
        wire.put_slice(format!("{:x}\r\n", content.body.len()).as_bytes());
        wire.put_slice(&content.body);
        wire.put_slice(b"\r\n");
    }

    wire.put_slice(b"0\r\n");
    put_section(wire, &content.trailers);
}

fn put_section(wire: &mut BytesMut, fields: &HeaderMap) {
    for (name, value) in fields {
        put_header(wire, name.as_ref(), value.as_bytes());
    }
    wire.put_slice(b"\r\n");
}

/// Whether a list has this member. Independent of the proxy's own function, which is under test.
fn lists(fields: &HeaderMap, name: &HeaderName, member: &str) -> bool {
    let mut members = fields.get_all(name).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    members.any(|found| found.trim_ascii().eq_ignore_ascii_case(member.as_bytes()))
}

/// The headers without those of the connection and the framing (RFC 9110, section 7.6.1).
fn end_to_end(all: &HeaderMap) -> HeaderMap {
    let mut kept = all.clone();
    headers::remove(&mut kept, |name| {
        name == CONTENT_LENGTH
            || headers::is_hop_by_hop(name.as_ref())
            || (name != "close" && lists(all, &CONNECTION, name.as_str()))
    });
    kept
}

fn is_set_by_node(name: &HeaderName) -> bool {
    let letters: String = name.as_str().chars().filter(char::is_ascii_alphanumeric).collect();
    name == HOST || ["starling", "traceparent", "xforwarded"].iter().any(|prefix| letters.starts_with(prefix))
}

/// A parser may replace a folded line break with any number of spaces (RFC 9112, section 5.2).
fn without_spaces(fields: &HeaderMap) -> HeaderMap<Bytes> {
    let visible = |value: &[u8]| value.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect::<Bytes>();
    fields.iter().map(|(name, value)| (name.clone(), visible(value.as_bytes()))).collect()
}
