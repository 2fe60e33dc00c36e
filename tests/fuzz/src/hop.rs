//! Streams between nodes: frames, header messages and header compression. The messages share one connection.

use std::iter::once;

use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue};
use prost::Message;
use starling_connection::raw;
use starling_http::headers;
use starling_http::http1::{RequestEncoder, has_only_crlf_line_endings};
use starling_proto::Known;
use starling_proto::frame::{self, Kind, MAX_HEAD};
use starling_proto::hop_header::{DecodeHeader, EncodeHeader, Head, HeaderCompression, ResponseHeaderFields};
use starling_proto::mesh::v1;

use crate::target::{Run, SEPARATOR, Target, small_reads};

pub(crate) const TARGET: Target = Target { name: "hop", seeds, max_memory: 4 << 20, max_messages: 16, start };

/// The first byte says what follows: 0 a request head, 1 a response head, 2 a whole stream.
fn seeds() -> Vec<Vec<u8>> {
    let fields = [("accept", "*/*"), ("te", "trailers"), ("grpc-timeout", "1S"), ("starling-source", "a")];
    let headers = fields.map(|(name, value)| v1::Header { name: name.into(), value: value.into() }).to_vec();
    let request = v1::StreamHeader {
        destination: "ns/default/svc/orders".to_owned(),
        method: "POST".into(),
        target: "/a?b".into(),
        authority: "orders.mesh".into(),
        headers: headers.clone(),
        deadline_ms: 500,
        upgrade: "websocket".into(),
        ..Default::default()
    }
    .encode_to_vec();

    let responses: Vec<_> = send_repeatedly(&headers).iter().map(|head| [&[1], &head[..]].concat()).collect();

    let trailers = v1::Trailers { headers, load: None }.encode_to_vec();
    let mut stream = [&[2][..], &4_u32.to_be_bytes(), b"head"].concat();
    for (kind, payload) in [(Kind::Data, &b"body"[..]), (Kind::Unknown(9), b"?"), (Kind::Trailers, &trailers)] {
        stream.extend(frame::header(kind, payload.len()));
        stream.extend(payload);
    }

    vec![[&[0], &request[..]].concat(), responses[0].clone(), responses.join(SEPARATOR), stream]
}

fn start() -> Run {
    let mut compression = HeaderCompression::default();

    Box::new(move |input| {
        let Some((kind, bytes)) = input.split_first() else { return false };
        match kind % 3 {
            0 => check_request(bytes, &mut compression),
            1 => check_response(bytes, &mut compression),
            _ => check_stream(bytes),
        }
    })
}

fn check_request(bytes: &[u8], compression: &mut HeaderCompression) -> bool {
    let Ok(head) = Head::<v1::StreamHeader>::read(Bytes::copy_from_slice(bytes), MAX_HEAD, compression) else {
        return false;
    };

    let mut expected = v1::StreamHeader::decode(bytes).expect("prost reads the same messages");
    let fields = std::mem::take(&mut expected.headers);
    // prost knows neither table indexes nor pseudo-headers.
    if fields.iter().any(|field| matches!(field.name[..], [] | [b':', ..])) {
        let v1::StreamHeader { source, destination, authority, .. } = head.message.clone();
        expected = v1::StreamHeader { source, destination, authority, ..expected };
    } else {
        compare_headers(&head, &fields);
    }
    assert_eq!(head.message, expected);

    let encoder = RequestEncoder { head: &head, source: None, authority: None, traceparent: b"0" };
    if let Ok(encoded) = encoder.encode() {
        let text = String::from_utf8_lossy(&encoded).to_ascii_lowercase();
        let count = |name| text.matches(&format!("\r\n{name}:")).count();

        assert!(has_only_crlf_line_endings(&encoded), "{text:?}");
        assert_eq!(text.find("\r\n\r\n"), Some(text.len() - 4), "the head ends early: {text:?}");
        assert!(count("content-length") + count("transfer-encoding") <= 1, "ambiguous framing: {text:?}");
        assert!(count("host") <= 1, "ambiguous host: {text:?}");
        assert_eq!(count("starling-source"), 0, "a forged identity: {text:?}");
    }
    true
}

fn check_response(bytes: &[u8], compression: &mut HeaderCompression) -> bool {
    let Ok(mut head) = Head::<v1::ResponseHead>::read(Bytes::copy_from_slice(bytes), MAX_HEAD, compression) else {
        return false;
    };

    let mut expected = v1::ResponseHead::decode(bytes).expect("prost reads the same messages");
    let fields = std::mem::take(&mut expected.headers);
    if fields.iter().all(|field| !field.name.is_empty()) {
        compare_headers(&head, &fields);
    }
    // Nodes send the load once. prost merges repetitions, while our decoder takes the last one.
    expected.load = head.load;
    assert_eq!(head.encode_to_vec(), expected.encode_to_vec());

    headers::remove_framing(head.status, &mut head.headers);
    assert!(!head.headers.contains(Known::ContentLength) && !head.headers.contains("transfer-encoding"));
    if head.headers.len() <= 1_000 && head.headers.max_encoded_length() <= headers::MAX_HEADER_BYTES {
        send_repeatedly(&v1::ResponseHead::from(head).headers);
    }
    true
}

/// The list has the fields that the crate `http` accepts, and the head says if there were others.
fn compare_headers<M>(head: &Head<M>, fields: &[v1::Header]) {
    let is_valid =
        |(name, value): &(&[u8], &[u8])| HeaderName::from_bytes(name).is_ok() && HeaderValue::from_bytes(value).is_ok();
    let valid: Vec<_> = lines(fields).filter(is_valid).collect();

    assert_eq!(head.invalid_header.is_none(), valid.len() == fields.len());
    assert_eq!(head.headers.len(), valid.len());
    for (field, (name, value)) in head.headers.iter().zip(valid) {
        assert_eq!(field.line(), [&name.to_ascii_lowercase(), &b": "[..], value.trim_ascii(), b"\r\n"].concat());
    }
}

fn check_stream(bytes: &[u8]) -> bool {
    let stream = raw::decode_stream(once(bytes));
    assert_eq!(stream, raw::decode_stream(small_reads(bytes)));

    stream.is_ok_and(|stream| headers::trailers_from_wire(stream.trailers).is_ok())
}

fn lines(fields: &[v1::Header]) -> impl Iterator<Item = (&[u8], &[u8])> {
    fields.iter().map(|field| (&field.name[..], &field.value[..]))
}

/// Sends headers until they are compressed: in full, then with a table index, then as the index alone.
fn send_repeatedly(fields: &[v1::Header]) -> [Bytes; 3] {
    let mut sender = HeaderCompression::default();
    let mut receiver = HeaderCompression::default();

    std::array::from_fn(|_| {
        let encoded = send(fields, &mut sender, &mut receiver);
        // Carries the acknowledgement.
        send(&[], &mut receiver, &mut sender);
        encoded
    })
}

/// Checks that the headers arrive unchanged, and returns the encoded head.
fn send(fields: &[v1::Header], sender: &mut HeaderCompression, receiver: &mut HeaderCompression) -> Bytes {
    let mut buffer = BytesMut::new();
    let load = v1::Load::default();
    ResponseHeaderFields {
        status: 200,
        reason: Bytes::new(),
        headers: lines(fields),
        no_body: false,
        content_length: Some(4),
        load,
        tunnel: 0,
    }
    .encode_to(&mut buffer, sender);

    let encoded = buffer.freeze();
    let received = v1::ResponseHead::read(encoded.clone(), MAX_HEAD, receiver).expect("a valid head");
    assert_eq!(received.headers, fields);
    encoded
}
