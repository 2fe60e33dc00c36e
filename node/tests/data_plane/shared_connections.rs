//! A malformed or oversized message fails only its own request, although HTTP/2 connections are shared.

use bytes::Bytes;
use h2::RecvStream;
use h2::client::SendRequest;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::backend::Backend;
use super::client::{expect_head, send_bytes, with_headers};
use super::frames::{self, END_HEADERS, END_STREAM, frame, literal};
use super::http2::{connect, fetch, read, request};
use super::nodes::{Process, TestMesh, wait_for};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
/// `:status: 200`, by its index.
const OK: &[u8] = &[0x88];

/// A node that offers an HTTP/2 program as `orders`, and a node that calls it without retries.
async fn nodes(program: &Backend) -> (TestMesh, Process, Process) {
    let mesh = TestMesh::new();
    let orders = mesh.node("orders-1").offers_protocol("orders", program.address, "http2").spawn();
    let web = mesh.node("web-1").with_listener("orders").with("[[route]]\nservice = \"orders\"\nretries = 0\n").spawn();
    web.wait_for_endpoints("orders", 1).await;
    (mesh, orders, web)
}

/// The frames of a header block that ends its stream.
fn last_block(stream: u32, block: &[u8]) -> Vec<u8> {
    let mut frames = frame(HEADERS, END_STREAM, stream, &[]);
    for fragment in block.chunks(16 * 1024) {
        frames.extend(frame(CONTINUATION, 0, stream, fragment));
    }
    frames.extend(frame(CONTINUATION, END_HEADERS, stream, &[]));
    frames
}

/// Sends a gRPC call. Returns the error code of the mesh, from the headers or the trailers.
async fn error_of_call(client: &mut SendRequest<Bytes>) -> Option<HeaderValue> {
    let call = with_headers(request("POST", "/"), &[("content-type", "application/grpc")]);
    let (head, body) = fetch(client, call).await.into_parts();
    let (_, trailers) = wait_for("the end of the call", read(body)).await.unwrap();
    trailers.unwrap_or(head.headers).remove("starling-error")
}

/// The program sends these responses on the streams 3, 5 and so on, while the response on stream 1 is unfinished.
async fn assert_other_response_survives(responses: Vec<Vec<u8>>, expected_error: Option<&'static str>) {
    let count = responses.len();
    let program = Backend::raw(move |mut stream| {
        let responses = responses.clone();
        async move {
            if frames::until_request(&mut stream).await.is_err() {
                return;
            }
            stream.write_all(&frame(HEADERS, END_HEADERS, 1, OK)).await.unwrap();

            for response in responses {
                while frames::read_frame(&mut stream).await.unwrap().0 != HEADERS {}
                stream.write_all(&response).await.unwrap();
            }

            stream.write_all(&frame(DATA, END_STREAM, 1, b"complete")).await.unwrap();
            while frames::read_frame(&mut stream).await.is_ok() {}
        }
    });
    let (_mesh, _orders, web) = nodes(&program.await).await;
    let mut client = connect(web.listener("orders")).await;
    let other = fetch(&mut client, request("GET", "/")).await;

    for number in 0..count {
        assert_eq!(error_of_call(&mut client).await, expected_error.map(HeaderValue::from_static), "response {number}");
    }
    assert_eq!(wait_for("the other response", read(other.into_body())).await.unwrap().0, b"complete");
}

fn invalid_response_fields() -> impl Iterator<Item = (Vec<u8>, u32)> {
    let fields = [
        literal(b"x-details", &vec![b'a'; 120_000]),
        literal(b"x-details", &vec![b'a'; 2_000_000]),
        literal(b"x", b"1").repeat(1_100),
        literal(b"x-name", b"a\nb"),
        literal(b"X-Name", b"a"),
        literal(b"connection", b"close"),
        literal(b":status", b"ok"),
    ];
    fields.into_iter().zip((3..).step_by(2))
}

#[tokio::test]
async fn invalid_response_headers_fail_only_their_request() {
    let responses = invalid_response_fields().map(|(fields, stream)| last_block(stream, &[OK, &fields].concat()));
    assert_other_response_survives(responses.collect(), Some("upstream-protocol")).await;
}

#[tokio::test]
async fn invalid_response_trailers_fail_only_their_request() {
    let responses = invalid_response_fields()
        .map(|(fields, stream)| [frame(HEADERS, END_HEADERS, stream, OK), last_block(stream, &fields)].concat());
    assert_other_response_survives(responses.collect(), Some("upstream-protocol")).await;
}

#[tokio::test]
async fn empty_data_frames_fail_no_request() {
    let response =
        [frame(HEADERS, END_HEADERS, 3, OK), frame(DATA, 0, 3, &[]).repeat(200), frame(DATA, END_STREAM, 3, &[])];
    assert_other_response_survives(vec![response.concat()], None).await;
}

/// Ends the connection after fields with surrounding whitespace, over 8 KiB of fields, or a path that is not ASCII.
async fn strict_program(stream: TcpStream) {
    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
    let mut streams = JoinSet::new();
    loop {
        tokio::select! {
            accepted = connection.accept() => match accepted {
                Some(Ok((request, respond))) => drop(streams.spawn(serve_strictly(request, respond))),
                _ => return,
            },
            Some(is_accepted) = streams.join_next() => if !is_accepted.unwrap() {
                return;
            },
        }
    }
}

/// Echoes the body. For `/early` the response begins at once. Returns false to end the connection.
async fn serve_strictly(request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> bool {
    let is_acceptable = |fields: &HeaderMap| {
        fields.values().all(|value| value.as_bytes().trim_ascii() == value.as_bytes())
            && fields.values().map(HeaderValue::len).sum::<usize>() < 8 * 1024
    };
    if !is_acceptable(request.headers()) || !request.uri().path().is_ascii() {
        return false;
    }

    let mut begin_response = || respond.send_response(Response::new(()), false).unwrap();
    let early = (request.uri().path() == "/early").then(&mut begin_response);
    let Ok((body, trailers)) = read(request.into_body()).await else { return true };
    if !is_acceptable(&trailers.unwrap_or_default()) {
        return false;
    }

    early.unwrap_or_else(begin_response).send_data(body.into(), true).unwrap();
    true
}

#[tokio::test]
async fn request_that_a_strict_program_refuses_ends_no_other_request() {
    let (_mesh, _orders, web) = nodes(&Backend::raw(strict_program).await).await;
    let mut client = connect(web.listener("orders")).await;
    let (other, mut other_body) = client.send_request(request("POST", "/early"), false).unwrap();
    let other = wait_for("the other response", other).await.unwrap();

    let post = |headers: &[(&'static str, &str)]| with_headers(request("POST", "/"), headers);
    let large = "a".repeat(9_000);
    let long_host = Request::post(format!("http://{large}/")).body(()).unwrap();
    for (case, request, trailer, status) in [
        ("a space after a header", post(&[("x-name", "Ann ")]), "", 200),
        ("a tab before a trailer", post(&[]), "\tAnn", 200),
        ("a large header", post(&[("x-name", &large)]), "", 502),
        ("a long host", long_host, "", 502),
        ("a path in UTF-8", request("POST", "/caf\u{e9}"), "", 502),
        ("a large trailer", post(&[]), &large[..], 431),
        ("a large announced trailer", post(&[("trailer", "x-name")]), &large[..], 502),
    ] {
        let (response, mut body) = client.send_request(request, false).unwrap();
        let mut trailers = HeaderMap::new();
        trailers.insert("x-name", trailer.parse().unwrap());
        body.send_trailers(trailers).unwrap();

        assert_eq!(wait_for(case, response).await.unwrap().status(), status, "{case}");
    }

    other_body.send_data("complete".into(), true).unwrap();
    assert_eq!(wait_for("the other body", read(other.into_body())).await.unwrap().0, b"complete");
}

async fn next_data(client: &mut TcpStream) -> String {
    loop {
        let (kind, _, payload) = wait_for("a frame", frames::read_frame(client)).await.unwrap();
        if kind == DATA && !payload.is_empty() {
            return String::from_utf8(payload).unwrap();
        }
    }
}

#[tokio::test]
async fn invalid_request_fields_end_no_other_request_of_the_client() {
    let (_mesh, _orders, web) = nodes(&Backend::raw(strict_program).await).await;
    let begin_post = |stream| frame(HEADERS, END_HEADERS, stream, &frames::post());
    let mut client = send_bytes(web.listener("orders"), [frames::hello(), begin_post(1)].concat()).await;

    let cases = [
        (literal(b"x[1]", b"a"), "not a lower-case token"),
        (literal(b"x-name", b"a\0"), "control character"),
        (literal(b"keep-alive", b"5"), "connection-specific"),
        (literal(b":method", b"G T"), "pseudo-header"),
        (literal(b"x-name", &vec![b'a'; 500_000]), "header-too-large"),
    ];
    for ((fields, expected), stream) in cases.into_iter().zip((3..).step_by(4)) {
        let in_headers = last_block(stream, &[&frames::post()[..], &fields].concat());
        let in_trailers = [begin_post(stream + 2), last_block(stream + 2, &fields)].concat();
        for request in [in_headers, in_trailers] {
            client.write_all(&request).await.unwrap();
            let error = next_data(&mut client).await;
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }

    client.write_all(&frame(DATA, END_STREAM, 1, b"complete")).await.unwrap();
    assert_eq!(next_data(&mut client).await, "complete");
}

#[tokio::test]
async fn error_response_to_head_has_no_body() {
    let (_mesh, _orders, web) = nodes(&Backend::raw(strict_program).await).await;
    let invalid = with_headers(request("HEAD", "/"), &[("starling-timeout", "soon")]);
    let response = fetch(&mut connect(web.listener("orders")).await, invalid).await;

    assert_eq!(response.status(), 400);
    assert!(response.body().is_end_stream());
}

#[tokio::test]
async fn body_of_a_request_that_offers_an_upgrade_ends_at_an_http2_program() {
    let (_mesh, _orders, web) = nodes(&Backend::raw(strict_program).await).await;
    let request = "POST / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: tcp\r\ncontent-length: 2\r\n\r\n{}";
    expect_head(&mut send_bytes(web.listener("orders"), request).await, 200).await;
}
