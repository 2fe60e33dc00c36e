//! Reads HTTP/1.1 messages from memory with hyper, as the reference for the differential target.

use std::cell::RefCell;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::http1::Content;

/// More than Starling forwards.
const MAX_HEADERS: usize = 1_100;

/// The complete requests before the first error, and that error.
pub(crate) fn requests(input: &[u8]) -> (Vec<Request<Content>>, hyper::Result<()>) {
    let requests = RefCell::new(Vec::new());
    let service = service_fn(|request: Request<Incoming>| async {
        let (parts, body) = request.into_parts();
        let request = Request::from_parts(parts, content(body).await?);
        requests.borrow_mut().push(request);
        hyper::Result::Ok(Response::new(Empty::<Bytes>::new()))
    });

    let connection = server::conn::http1::Builder::new()
        .half_close(true)
        .auto_date_header(false)
        .header_read_timeout(None)
        .max_headers(MAX_HEADERS)
        .serve_connection(TokioIo::new(tokio::io::join(input, tokio::io::sink())), service);

    let result = block_on(connection);
    (requests.take(), result)
}

/// The final response to a request with this method. `is_lenient`: accept the obsolete syntax that a proxy must correct.
pub(crate) fn response(input: &[u8], method: &Method, is_lenient: bool) -> hyper::Result<Response<Content>> {
    block_on(async {
        let (client_side, mut server_side) = tokio::io::duplex(input.len() + 1_024);
        let (mut sender, connection) = client::conn::http1::Builder::new()
            .allow_spaces_after_header_name_in_responses(is_lenient)
            .allow_obsolete_multiline_headers_in_responses(is_lenient)
            .max_headers(MAX_HEADERS)
            .handshake(TokioIo::new(client_side))
            .await?;
        tokio::spawn(connection);

        let request = Request::builder().method(method).body(Empty::<Bytes>::new()).expect("a valid request");
        let response = sender.send_request(request);

        // hyper rejects a response that arrives before its request.
        server_side.read_u8().await.expect("hyper sends the request");
        server_side.write_all(input).await.expect("the pipe has space");
        server_side.shutdown().await.expect("the pipe is open");

        let (parts, body) = response.await?.into_parts();
        Ok(Response::from_parts(parts, content(body).await?))
    })
}

async fn content(body: Incoming) -> hyper::Result<Content> {
    let collected = body.collect().await?;
    let trailers = collected.trailers().cloned().unwrap_or_default();
    Ok(Content { body: collected.to_bytes(), trailers })
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime without I/O").block_on(future)
}
