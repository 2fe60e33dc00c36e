//! Header messages of requests and responses between nodes (`mesh/v1/hop.proto`): encoder and decoder. HTTP headers are
//! encoded directly from the HTTP library's data, with header compression.
//!
//! A *hop* is the part of a request's path between two nodes. The numbers that the encoders pass to `number`, `bytes` and
//! `put_headers` are the field numbers of `hop.proto`.

mod decoder;
mod fields;
mod header_compression;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

pub use self::decoder::{DecodeHeader, Head};
pub use self::header_compression::HeaderCompression;
use self::header_compression::HeaderEncoding;
use crate::CallerAddress;
use crate::mesh::v1;

/// Field number of the table index in [`v1::Header`].
const INDEX_TAG: u32 = 3;
/// The key of that field as a varint. An index is below 64, so it takes one byte too.
const INDEX_KEY: u8 = short_key(INDEX_TAG, WireType::Varint);
/// Field numbers of the acknowledged table entries in [`v1::StreamHeader`] and [`v1::ResponseHead`].
const REQUEST_ACK_TAG: u32 = 22;
const RESPONSE_ACK_TAG: u32 = 9;

/// A header message that can be encoded.
pub trait EncodeHeader {
    /// Appends the encoded message, without its length.
    fn encode_to(self, buffer: &mut BytesMut, compression: &mut HeaderCompression);
}

impl<M: Message> EncodeHeader for &M {
    fn encode_to(self, buffer: &mut BytesMut, _: &mut HeaderCompression) {
        self.encode(buffer).expect("a BytesMut grows");
    }
}

/// Encodes a [`v1::StreamHeader`] of an HTTP request; its fields are documented there.
#[derive(Debug, Clone)]
#[allow(missing_docs)]
#[allow(clippy::struct_excessive_bools, reason = "fields of the message")]
pub struct RequestHeaderFields<'a, F> {
    pub protocol: v1::Protocol,
    pub source: &'a str,
    pub destination: &'a str,
    pub destination_port: u16,
    pub instance: u32,
    pub method: &'a [u8],
    pub target: &'a [u8],
    pub authority: &'a [u8],
    /// Names and values.
    pub headers: F,
    pub deadline_ms: u32,
    pub own_deadline_ms: Option<u32>,
    pub attempt: u32,
    pub depth: u32,
    pub priority: u32,
    pub trace: &'a [u8],
    pub no_body: bool,
    pub content_length: Option<u64>,
    pub upgrade: &'a [u8],
    pub resumable: bool,
    pub takes_interim: bool,
    pub relay: u64,
    pub time_runs: bool,
    pub tells_taken: bool,
    pub client_connection: u64,
    pub mirrored: bool,
    pub charged: bool,
    pub parent: &'a str,
    pub parent_target: &'a [u8],
    pub pinned: &'a str,
    pub parent_port: u16,
    pub caller_address: Option<CallerAddress>,
    pub caller_pod: &'a [u8],
    pub closes: bool,
    pub names_instance: bool,
    pub link_loss: v1::LinkLoss,
}

impl<'a, F> RequestHeaderFields<'a, F> {
    /// Copies from `head` the fields that may cross a link to another mesh. The other fields stay empty, because they
    /// describe nodes, pods and routes of the caller's mesh.
    pub fn across_link(head: &'a v1::StreamHeader, destination: &'a str, destination_port: u16, headers: F) -> Self {
        Self {
            protocol: head.protocol(),
            source: &head.source,
            destination,
            destination_port,
            method: &head.method,
            target: &head.target,
            authority: &head.authority,
            headers,
            deadline_ms: head.deadline_ms,
            own_deadline_ms: head.own_deadline_ms,
            depth: head.depth,
            priority: head.priority,
            trace: &head.trace,
            no_body: head.no_body,
            content_length: head.has_content_length.then_some(head.content_length),
            upgrade: &head.upgrade,
            takes_interim: head.takes_interim,
            time_runs: head.time_runs,
            closes: head.closes,
            resumable: head.resumable,

            relay: 0,
            instance: 0,
            attempt: 0,
            names_instance: false,
            link_loss: v1::LinkLoss::Leave,
            tells_taken: false,
            client_connection: 0,
            mirrored: false,
            charged: false,
            parent: "",
            parent_target: &[],
            parent_port: 0,
            pinned: "",
            caller_address: None,
            caller_pod: &[],
        }
    }
}

impl<'a, F: Iterator<Item = (&'a [u8], &'a [u8])>> EncodeHeader for RequestHeaderFields<'a, F> {
    fn encode_to(self, buffer: &mut BytesMut, compression: &mut HeaderCompression) {
        number(buffer, 1, self.protocol as u64);
        number(buffer, 4, self.destination_port.into());
        bytes(buffer, 5, self.method);
        bytes(buffer, 6, self.target);

        // These three fields are sent as pseudo-headers, so that header compression covers them.
        let source = self.source.as_bytes();
        let destination = self.destination.as_bytes();
        let pseudo_headers: [(&[u8], &[u8]); 3] =
            [(b":source", source), (b":destination", destination), (b":authority", self.authority)];
        put_headers(buffer, 8, pseudo_headers.into_iter().filter(|(_, value)| !value.is_empty()), compression);
        put_headers(buffer, 8, self.headers, compression);

        number(buffer, 9, self.deadline_ms.into());
        number(buffer, 10, self.attempt.into());
        number(buffer, 11, self.depth.into());
        number(buffer, 12, self.priority.into());
        bytes(buffer, 13, self.trace);
        number(buffer, 14, self.no_body.into());
        number(buffer, 15, self.content_length.unwrap_or(0));
        number(buffer, 16, self.content_length.is_some().into());
        number(buffer, 17, self.instance.into());
        bytes(buffer, 18, self.upgrade);
        number(buffer, 19, self.takes_interim.into());
        if self.relay != 0 {
            prost::encoding::fixed64::encode(20, &self.relay, buffer);
        }
        number(buffer, 23, self.time_runs.into());
        number(buffer, 25, self.tells_taken.into());
        number(buffer, 26, self.client_connection);
        number(buffer, 27, self.mirrored.into());
        bytes(buffer, 28, self.parent.as_bytes());
        bytes(buffer, 29, self.parent_target);
        bytes(buffer, 31, self.pinned.as_bytes());
        number(buffer, 32, self.parent_port.into());
        if let Some(CallerAddress { cluster, ip }) = self.caller_address {
            number(buffer, 33, ip.to_bits().into());
            number(buffer, 34, cluster);
        }
        number(buffer, 35, self.charged.into());
        if let Some(own) = self.own_deadline_ms {
            prost::encoding::uint32::encode(36, &own, buffer);
        }
        number(buffer, 37, self.resumable.into());
        bytes(buffer, 39, self.caller_pod);
        number(buffer, 40, self.closes.into());
        number(buffer, 41, self.names_instance.into());
        number(buffer, 42, self.link_loss as u64);
        put_acknowledged(buffer, REQUEST_ACK_TAG, compression);
    }
}

/// Encodes a [`v1::ResponseHead`] of an HTTP response; its fields are documented there.
#[derive(Debug, Clone)]
#[allow(missing_docs)]
pub struct ResponseHeaderFields<F> {
    pub status: u16,
    pub reason: Bytes,
    /// Names and values.
    pub headers: F,
    pub no_body: bool,
    pub content_length: Option<u64>,
    pub load: v1::Load,
    pub tunnel: u64,
}

impl<'a, F: Iterator<Item = (&'a [u8], &'a [u8])>> EncodeHeader for ResponseHeaderFields<F> {
    fn encode_to(self, buffer: &mut BytesMut, compression: &mut HeaderCompression) {
        number(buffer, 1, self.status.into());
        put_headers(buffer, 2, self.headers, compression);
        number(buffer, 5, self.no_body.into());
        number(buffer, 6, self.content_length.unwrap_or(0));
        number(buffer, 7, self.content_length.is_some().into());
        prost::encoding::message::encode(8, &self.load, buffer);
        bytes(buffer, 13, &self.reason);
        number(buffer, 14, self.tunnel);
        put_acknowledged(buffer, RESPONSE_ACK_TAG, compression);
    }
}

/// Appends a varint field, unless its value is 0. Default values are omitted, as in proto3.
#[inline]
fn number(buffer: &mut BytesMut, tag: u32, value: u64) {
    if value != 0 {
        put_pair(buffer, tag, WireType::Varint, value);
    }
}

#[inline]
fn bytes(buffer: &mut BytesMut, tag: u32, value: &[u8]) {
    if !value.is_empty() {
        put_bytes(buffer, tag, value);
    }
}

/// Appends a length-delimited field. Not inlined, so that the code that encodes a header message stays in the instruction
/// cache.
#[inline(never)]
fn put_bytes(buffer: &mut BytesMut, tag: u32, value: &[u8]) {
    put_pair(buffer, tag, WireType::LengthDelimited, value.len() as u64);
    buffer.extend_from_slice(value);
}

/// Appends a key, and the value or length after it.
#[inline(never)]
fn put_pair(buffer: &mut BytesMut, tag: u32, kind: WireType, number: u64) {
    encode_key(tag, kind, buffer);
    encode_varint(number, buffer);
}

/// Encodes each header as a [`v1::Header`].
fn put_headers<'a>(
    buffer: &mut BytesMut,
    tag: u32,
    headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    compression: &mut HeaderCompression,
) {
    let header_key = short_key(tag, WireType::LengthDelimited);
    for (name, value) in headers {
        put_header(buffer, header_key, name, value, compression);
    }
}

#[inline(never)]
fn put_header(buffer: &mut BytesMut, key: u8, name: &[u8], value: &[u8], compression: &mut HeaderCompression) {
    let index = match compression.encoder.encode(name, value) {
        // The `2` is the length of a `Header` that has only its index: one byte for the key, and one for the value.
        HeaderEncoding::Indexed(index) => return buffer.extend_from_slice(&[key, 2, INDEX_KEY, index]),
        HeaderEncoding::LiteralWithIndex(index) => Some(index),
        HeaderEncoding::Literal => None,
    };

    let len = |part: &[u8]| if part.is_empty() { 0 } else { 1 + encoded_len_varint(part.len() as u64) + part.len() };
    buffer.put_u8(key);
    encode_varint((len(name) + len(value) + index.map_or(0, |_| 2)) as u64, buffer);
    bytes(buffer, 1, name);
    bytes(buffer, 2, value);
    if let Some(index) = index {
        buffer.extend_from_slice(&[INDEX_KEY, index]);
    }
}

/// The key of a field whose tag is below 16.
#[inline]
#[allow(clippy::cast_possible_truncation, reason = "the assertion excludes it")]
const fn short_key(tag: u32, kind: WireType) -> u8 {
    assert!(tag < 16);
    (tag << 3 | kind as u32) as u8
}

/// Appends the bit set of the table entries that this side has received, if an acknowledgement is due.
fn put_acknowledged(buffer: &mut BytesMut, tag: u32, compression: &mut HeaderCompression) {
    if let Some(entries) = compression.decoder.take_acknowledged() {
        encode_key(tag, WireType::SixtyFourBit, buffer);
        buffer.put_u64_le(entries);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::decode;
    use crate::frame::MAX_HEAD;
    use crate::header_list::{InvalidField, is_value};

    type Field = (Vec<u8>, Vec<u8>);

    fn some_bytes() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![Just(Vec::new()), prop::collection::vec(any::<u8>(), 1..300)]
    }

    /// Few distinct fields, so that they repeat.
    fn some_fields() -> impl Strategy<Value = Vec<Field>> {
        let field = ("[a-c]{1,2}", "|[a-c]{1,2}|[!-~é]{1,300}");
        prop::collection::vec(field.prop_map(|(name, value)| (name.into_bytes(), value.into_bytes())), 0..5)
    }

    fn headers(fields: &[Field]) -> Vec<v1::Header> {
        let header = |(name, value): &Field| v1::Header { name: name.clone().into(), value: value.clone().into() };
        fields.iter().map(header).collect()
    }

    fn borrowed(fields: &[Field]) -> impl Iterator<Item = (&[u8], &[u8])> {
        fields.iter().map(|(name, value)| (&name[..], &value[..]))
    }

    fn encoded(head: impl EncodeHeader, compression: &mut HeaderCompression) -> Bytes {
        let mut buffer = BytesMut::new();
        head.encode_to(&mut buffer, compression);
        buffer.freeze()
    }

    fn load() -> impl Strategy<Value = v1::Load> {
        any::<(u32, u32, u32, u32, u32, u32)>().prop_map(|numbers| {
            let (in_flight, latency_us, limit, epoch, retry_permille, retry_tiers) = numbers;
            v1::Load { in_flight, latency_us, limit, epoch, retry_permille, retry_tiers }
        })
    }

    prop_compose! {
        fn request()(
            (source, destination) in ("[a-z/]{0,20}", "[a-z/]{0,200}"),
            (destination_port, instance, deadline_ms, attempt) in any::<(u16, u32, u32, u32)>(),
            (depth, priority, own_deadline_ms) in any::<(u32, u32, Option<u32>)>(),
            (method, target, authority, trace) in (some_bytes(), some_bytes(), some_bytes(), some_bytes()),
            fields in some_fields(),
            (no_body, takes_interim, time_runs, tells_taken) in any::<(bool, bool, bool, bool)>(),
            (content_length, client_connection, mirrored, charged) in any::<(Option<u64>, u64, bool, bool)>(),
            (upgrade, parent, parent_target) in (some_bytes(), "[a-z/]{0,20}", some_bytes()),
            (pinned, parent_port, resumable) in ("[a-z]{0,9}", any::<u16>(), any::<bool>()),
            (caller_ip, caller_cluster, caller_pod) in (0x0a00_0000..0x0b00_0000_u32, any::<u64>(), some_bytes()),
        ) -> v1::StreamHeader {
            v1::StreamHeader {
                protocol: v1::Protocol::Http2.into(),
                source,
                destination,
                destination_port: destination_port.into(),
                method: method.into(),
                target: target.into(),
                authority: authority.into(),
                headers: headers(&fields),
                deadline_ms,
                own_deadline_ms,
                attempt,
                depth,
                priority,
                trace: trace.into(),
                no_body,
                content_length: content_length.unwrap_or(0),
                has_content_length: content_length.is_some(),
                instance,
                upgrade: upgrade.into(),
                takes_interim,
                relay: if mirrored { client_connection } else { 0 },
                takes_over: false,
                time_runs,
                tells_taken,
                client_connection,
                mirrored,
                parent,
                parent_target: parent_target.into(),
                speculative: false,
                pinned,
                parent_port: parent_port.into(),
                caller_ip,
                caller_cluster,
                caller_pod: caller_pod.into(),
                charged,
                resumable,
                resumes: 0,
                closes: !resumable,
                names_instance: charged,
                link_loss: if charged { v1::LinkLoss::Wait } else { v1::LinkLoss::Leave }.into(),
            }
        }
    }

    fn write_request(message: &v1::StreamHeader, compression: &mut HeaderCompression) -> Bytes {
        let head = RequestHeaderFields {
            protocol: message.protocol(),
            source: &message.source,
            destination: &message.destination,
            destination_port: u16::try_from(message.destination_port).unwrap(),
            instance: message.instance,
            method: &message.method,
            target: &message.target,
            authority: &message.authority,
            headers: message.headers.iter().map(|line| (&line.name[..], &line.value[..])),
            deadline_ms: message.deadline_ms,
            own_deadline_ms: message.own_deadline_ms,
            attempt: message.attempt,
            depth: message.depth,
            priority: message.priority,
            trace: &message.trace,
            no_body: message.no_body,
            content_length: message.has_content_length.then_some(message.content_length),
            upgrade: &message.upgrade,
            resumable: message.resumable,
            takes_interim: message.takes_interim,
            relay: message.relay,
            time_runs: message.time_runs,
            tells_taken: message.tells_taken,
            client_connection: message.client_connection,
            mirrored: message.mirrored,
            charged: message.charged,
            parent: &message.parent,
            parent_target: &message.parent_target,
            pinned: &message.pinned,
            parent_port: u16::try_from(message.parent_port).unwrap(),
            caller_address: CallerAddress::of_stream(message),
            caller_pod: &message.caller_pod,
            closes: message.closes,
            names_instance: message.names_instance,
            link_loss: message.link_loss(),
        };
        encoded(head, compression)
    }

    proptest! {
        /// Header messages of one connection, some of them lost or reordered.
        #[test]
        fn messages_round_trip_with_compression(
            requests in prop::collection::vec((request(), some_fields(), load(), 0_u8..4), 1..40),
        ) {
            let mut here = HeaderCompression::default();
            let mut there = HeaderCompression::default();
            let mut late = Vec::new();
            for (request, fields, load, fate) in requests {
                let written = write_request(&request, &mut here);
                match fate {
                    0 => continue,
                    1 => late.push((request, written)),
                    _ => prop_assert_eq!(v1::StreamHeader::read(written, MAX_HEAD, &mut there).unwrap(), request),
                }
                let answer = ResponseHeaderFields { status: 200, reason: Bytes::new(), headers: borrowed(&fields), no_body: false, content_length: None, load, tunnel: 0 };
                let read = v1::ResponseHead::read(encoded(answer, &mut there), MAX_HEAD, &mut here).unwrap();
                prop_assert_eq!((read.headers, read.load), (headers(&fields), Some(load)));
            }
            for (request, written) in late {
                prop_assert_eq!(v1::StreamHeader::read(written, MAX_HEAD, &mut there).unwrap(), request);
            }
        }

        #[test]
        fn decoder_agrees_with_prost_on_valid_messages(
            request in request(),
            status in any::<u32>(),
            fields in some_fields(),
            (error, detail) in ("[a-z]{0,9}", "[a-zé]{0,200}"),
            load in proptest::option::of(load()),
            (relay, takes_over) in any::<(u64, bool)>(),
        ) {
            let request = v1::StreamHeader { relay, takes_over, speculative: !takes_over, ..request };
            let compression = &mut HeaderCompression::default();
            prop_assert_eq!(&v1::StreamHeader::read(encoded(&request, compression), MAX_HEAD, compression).unwrap(), &request);
            let answer = v1::ResponseHead { status, headers: headers(&fields), error, detail, load, ..Default::default() };
            prop_assert_eq!(&v1::ResponseHead::read(encoded(&answer, compression), MAX_HEAD, compression).unwrap(), &answer);
        }

        /// Invalid values also enter the table, and must be reported each time.
        #[test]
        fn each_header_arrives_or_is_reported(
            values in prop::collection::vec(prop_oneof![prop::collection::vec(8_u8..12, 0..3), some_bytes()], 1..40),
        ) {
            let mut here = HeaderCompression::default();
            let mut there = HeaderCompression::default();

            for value in values.iter().cycle().take(4 * values.len()) {
                let request = v1::StreamHeader { headers: headers(&[(b"a".to_vec(), value.clone())]), ..Default::default() };
                let read = Head::<v1::StreamHeader>::read(write_request(&request, &mut here), MAX_HEAD, &mut there).unwrap();

                let expected = if is_value(value) { (Some(value.trim_ascii()), None) } else { (None, Some(InvalidField::Value)) };
                prop_assert_eq!((read.headers.get("a"), read.invalid_header), expected);

                // It acknowledges the new entries.
                let answer = ResponseHeaderFields { status: 200, reason: Bytes::new(), headers: borrowed(&[]), no_body: true, content_length: None, load: v1::Load::default(), tunnel: 0 };
                v1::ResponseHead::read(encoded(answer, &mut there), MAX_HEAD, &mut here).unwrap();
            }
        }

        /// Both accept the same messages without table entries; nothing panics.
        #[test]
        fn decoder_agrees_with_prost_on_any_bytes(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let bytes = Bytes::from(bytes);
            let compression = &mut HeaderCompression::default();
            let read = v1::StreamHeader::read(bytes.clone(), MAX_HEAD, compression);
            if decode::message::<v1::StreamHeader>("StreamHeader", bytes.clone(), MAX_HEAD).is_err() {
                prop_assert!(read.is_err() , "{:?}", read);
            }
            let _ = v1::ResponseHead::read(bytes, MAX_HEAD, compression);
        }
    }

    #[test]
    fn repeated_request_is_short() {
        let field = |name: &'static str, value: &'static str| v1::Header { name: name.into(), value: value.into() };
        let request = v1::StreamHeader {
            protocol: v1::Protocol::Http.into(),
            source: "ns/default/svc/web".into(),
            destination: "ns/default/svc/orders".into(),
            method: "GET".into(),
            target: "/".into(),
            authority: "orders.mesh".into(),
            headers: vec![
                field("user-agent", "Mozilla/5.0 (X11; Linux x86_64)"),
                field("accept", "text/html,*/*;q=0.8"),
            ],
            trace: vec![7; 25].into(),
            ..Default::default()
        };
        let mut here = HeaderCompression::default();
        let mut there = HeaderCompression::default();
        let mut sizes = Vec::new();
        for _ in 0..12 {
            let written = write_request(&request, &mut here);
            sizes.push(written.len());
            assert_eq!(v1::StreamHeader::read(written, MAX_HEAD, &mut there).unwrap(), request);
            let load = v1::Load::default();
            let answer = ResponseHeaderFields {
                status: 200,
                reason: Bytes::new(),
                headers: std::iter::empty(),
                no_body: true,
                content_length: None,
                load,
                tunnel: 0,
            };
            v1::ResponseHead::read(encoded(answer, &mut there), MAX_HEAD, &mut here).unwrap();
        }
        assert!(sizes[0] > 190 && sizes[11] < 60, "{sizes:?}");
    }

    #[test]
    fn invalid_header_is_reported_each_time_it_comes_from_the_table() {
        let mut compression = HeaderCompression::default();
        let header = v1::Header { name: "a".into(), value: "1\r\nb: 2".into() };

        for field in [[header.encode_to_vec(), vec![INDEX_KEY, 0]].concat(), vec![INDEX_KEY, 0]] {
            let mut buffer = BytesMut::new();
            bytes(&mut buffer, 8, &field);

            let head = Head::<v1::StreamHeader>::read(buffer.freeze(), MAX_HEAD, &mut compression).unwrap();
            assert_eq!((head.headers.len(), head.invalid_header), (0, Some(InvalidField::Value)));
        }
    }

    #[test]
    fn decompressed_size_is_limited() {
        let mut compression = HeaderCompression::default();
        let line = v1::Header { name: "a".into(), value: vec![b'b'; 900].into() };
        let mut buffer = BytesMut::new();
        // Field 8 with name, value and index; then many with the index alone.
        bytes(&mut buffer, 8, &[line.encode_to_vec(), vec![INDEX_KEY, 0]].concat());
        (0..1_000).for_each(|_| bytes(&mut buffer, 8, &[INDEX_KEY, 0]));
        let error = v1::StreamHeader::read(buffer.freeze(), MAX_HEAD, &mut compression).unwrap_err();
        assert!(matches!(error, decode::DecodeError::TooLarge { limit: MAX_HEAD, .. }), "{error}");
    }
}
