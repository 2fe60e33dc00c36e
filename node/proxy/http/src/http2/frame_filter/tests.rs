use h2::Reason;
use http::request::Parts;
use http::{HeaderMap, HeaderName, Request};
use proptest::prelude::*;
use tokio::io::AsyncWriteExt;

use super::*;
use crate::http2::InvalidFields;
use crate::http2::hpack::{STATIC_TABLE, put_literal};

const MAX_HEADER_LIST_SIZE: u32 = 64 * 1024;
const SETTINGS: u8 = 4;
/// `GET /` over `http`, by static indexes.
const GET: &[u8] = &[0x82, 0x86, 0x84];
/// Refers to the newest entry of the dynamic table.
const NEWEST_ENTRY: &[u8] = &[0xbe];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut header = BytesMut::new();
    FrameHeader { length: payload.len(), kind, flags, stream }.put(&mut header);
    [&header, payload].concat()
}

/// A field that enters the dynamic table.
fn field(name: &[u8], value: &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    put_literal(&mut field, name, value);
    field[0] = 0x40;
    field
}

/// One GET request for each list of further fields.
fn requests(fields: &[&[u8]]) -> BytesMut {
    let mut frames = BytesMut::new();
    for (fields, stream) in fields.iter().zip((1..).step_by(2)) {
        let first_frame = FrameHeader { length: 0, kind: HEADERS, flags: END_STREAM, stream };
        put_block(&mut frames, first_frame, &[GET, fields].concat());
    }
    frames
}

/// The first `count` requests that `h2` reads from these frames, if they arrive in pieces of `step` bytes.
#[tokio::main(flavor = "current_thread")]
async fn accept(frames: &[u8], step: usize, count: usize) -> Result<Vec<Parts>, h2::Error> {
    let bytes = [HTTP2_PREFACE, &frame(SETTINGS, 0, 0, &[]), frames].concat();
    let (mut client, server) = tokio::io::duplex(step);
    let _keeps_client_open = tokio::spawn(async move { client.write_all(&bytes).await.map(|()| client) });

    let server = tokio::io::join(server, tokio::io::sink());
    let filter = FrameFilter::new(server, Peer::Client, MAX_HEADER_LIST_SIZE as usize);
    let mut builder = h2::server::Builder::new();
    let mut connection = builder.max_header_list_size(MAX_HEADER_LIST_SIZE).handshake::<_, &[u8]>(filter).await?;

    let mut requests = Vec::new();
    while requests.len() < count {
        requests.push(connection.accept().await.unwrap()?.0.into_parts().0);
    }
    Ok(requests)
}

#[test]
fn invalid_fields_fail_only_their_request() {
    let after_a_field = [field(b"x", b"1"), field(b":authority", b"a")].concat();
    let before_a_continuation = [field(b"connection", b"close"), field(b"x", &vec![b'a'; 20_000])].concat();
    for (fields, reason) in [
        (field(b"", b"a"), InvalidFields::Name),
        (field(b"X", b"a"), InvalidFields::Name),
        (field(b"x[1]", b"a"), InvalidFields::Name),
        (field(b"x", b"a\n"), InvalidFields::Value),
        (field(b"te", b"gzip"), InvalidFields::ConnectionSpecific),
        (before_a_continuation, InvalidFields::ConnectionSpecific),
        (field(b":unknown", b"a"), InvalidFields::PseudoHeader),
        (field(b":path", b"/again"), InvalidFields::PseudoHeader),
        (field(b":authority", b"caf\xe9"), InvalidFields::PseudoHeader),
        (after_a_field, InvalidFields::PseudoHeader),
        (field(b"x", &vec![b'a'; 900_000]), InvalidFields::TooLarge),
    ] {
        // The next request refers to a table entry that the invalid one has added.
        let fields = [fields, field(b"x-user", b"ann")].concat();
        let frames = requests(&[&field(b"x-user", b"bob"), &fields, NEWEST_ENTRY]);
        let accepted = accept(&frames, 4096, 3).unwrap();

        assert_eq!(accepted[0].headers["x-user"], "bob");
        assert_eq!(InvalidFields::check(&accepted[1].headers), Err(reason));
        assert_eq!(accepted[2].headers["x-user"], "ann");
    }
}

#[test]
fn thousands_of_empty_fields_are_not_stored() {
    let mut section = FieldSection::new(Peer::Client, 1 << 20);
    for _ in 0..4_200 {
        section.add(0, b"cookie", b"").unwrap();
    }
    assert!(!section.is_valid() && section.into_block(&[]).len() < 100);
}

#[test]
fn invalid_field_stays_invalid_in_the_table() {
    let accepted = accept(&requests(&[&field(b"x", b"\x7f"), NEWEST_ENTRY]), 4096, 2).unwrap();
    assert_eq!(InvalidFields::check(&accepted[1].headers), Err(InvalidFields::Value));
}

#[test]
fn repeated_block_is_validated_again_after_its_table_has_changed() {
    for (changed, expected) in [
        (field(b"x", b"\x7f"), Err(InvalidFields::Value)),
        ([field(b"x", b" a"), field(b"x", b"b")].concat(), Ok("b")),
        (field(b"x", b"c"), Ok("c")),
    ] {
        let frames = requests(&[&field(b"x", b"first"), NEWEST_ENTRY, NEWEST_ENTRY, &changed, NEWEST_ENTRY]);
        let accepted = accept(&frames, 4096, 5).unwrap();
        let value = |at: usize| {
            InvalidFields::check(&accepted[at].headers).map(|()| accepted[at].headers["x"].to_str().unwrap())
        };

        assert_eq!(value(2), Ok("first"));
        assert_eq!(value(4), expected);
    }
}

#[test]
fn fields_before_a_corrected_one_may_refer_to_the_table() {
    let corrected = [NEWEST_ENTRY, &field(b"y", b"1"), &field(b"z", b" 2"), &[0xbf]].concat();
    let accepted = accept(&requests(&[&field(b"x", b"0"), &corrected]), 4096, 2).unwrap();

    let fields: Vec<_> =
        accepted[1].headers.iter().map(|(name, value)| (name.as_str(), value.to_str().unwrap())).collect();
    assert_eq!(fields, [("x", "0"), ("y", "1"), ("y", "1"), ("z", "2")]);
}

#[test]
fn fields_are_corrected_across_padding_frames_and_reads() {
    let block = [GET, &field(b":authority", b"http://etcd.mesh:2379"), &field(b"x", b"\ta b ")].concat();
    let padded = [&[3][..], &[0; PRIORITY_LENGTH], &block[..9], &[0; 3]].concat();
    let frames = [frame(HEADERS, PADDED | PRIORITY, 1, &padded), frame(CONTINUATION, END_HEADERS, 1, &block[9..])];

    for step in [1, 2, 7, 4096] {
        let accepted = accept(&frames.concat(), step, 1).unwrap();
        assert_eq!(accepted[0].uri, "http://etcd.mesh:2379/");
        assert_eq!(accepted[0].headers["x"], "a b");
    }
}

#[test]
fn corrupt_block_ends_the_connection() {
    let unfinished = frame(HEADERS, 0, 1, GET);
    for frames in [
        frame(HEADERS, END_HEADERS, 1, NEWEST_ENTRY),
        frame(HEADERS, END_HEADERS | PADDED, 1, &[9, 0x82]),
        frame(CONTINUATION, END_HEADERS, 1, GET),
        [&unfinished[..], &frame(CONTINUATION, END_HEADERS, 3, &[])].concat(),
        [&unfinished[..], &frame(DATA, 0, 1, b"x")].concat(),
    ] {
        assert_eq!(accept(&frames, 4096, 1).unwrap_err().reason(), Some(Reason::PROTOCOL_ERROR));
    }
}

/// The encoder of `h2` uses the static table, Huffman coding and evictions.
#[tokio::test]
async fn decompressed_headers_equal_those_that_h2_has_compressed() {
    let (client, server) = tokio::io::duplex(4096);
    let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
    tokio::spawn(connection);
    let mut filter = FrameFilter::new(server, Peer::Client, MAX_HEADER_LIST_SIZE as usize);
    filter.is_decompressing = true;
    let mut server = h2::server::handshake(filter).await.unwrap();

    let names = STATIC_TABLE.iter().filter_map(|(name, _)| name.parse::<HeaderName>().ok());
    for (round, name) in names.filter(|name| name != "transfer-encoding").enumerate() {
        let mut headers = HeaderMap::new();
        headers.insert(name, 0.into());
        for number in round..round + 8 {
            let name = HeaderName::try_from(format!("x-{number}")).unwrap();
            headers.insert(name, "aZ~".repeat(4 * number).parse().unwrap());
        }

        let mut request = Request::get("http://0/").body(()).unwrap();
        request.headers_mut().clone_from(&headers);
        let _stream = sender.send_request(request, true).unwrap();
        let mut received = server.accept().await.unwrap().unwrap().0.into_parts().0.headers;

        // `h2` may move `Host` into `:authority`.
        headers.remove("host");
        received.remove("host");
        assert_eq!(received, headers);
    }
}

proptest! {
    #[test]
    fn no_field_ends_the_connection(
        name in prop::collection::vec(prop_oneof![0x20..0x7f_u8, any::<u8>()], 0..3),
        value in prop::collection::vec(any::<u8>(), 0..4),
        step in 1..100_usize,
    ) {
        let accepted = accept(&requests(&[&field(&name, &value), &field(b"x", b"next")]), step, 2).unwrap();
        prop_assert_eq!(&accepted[1].headers["x"], "next");
    }
}
