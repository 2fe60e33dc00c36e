//! HTTP/1 clients: hyper, or raw bytes where the exact syntax matters.

use std::net::SocketAddr;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::read_head;
use super::nodes::wait_for;

/// A response with its complete body.
#[derive(Debug)]
pub(crate) struct FullResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl FullResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// The status and the `starling-error` header.
    pub(crate) fn error(&self) -> (u16, &str) {
        (self.status.as_u16(), self.header("starling-error").unwrap_or(""))
    }

    /// The JSON body of an error of the mesh.
    pub(crate) fn explanation(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

/// Sends a request on a new connection.
pub(crate) async fn send<B>(to: SocketAddr, request: Request<B>) -> hyper::Result<Response<Incoming>>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let stream = TcpStream::connect(to).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http1::Builder::new().max_buf_size(512 * 1024).handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    sender.send_request(request).await
}

/// Sends a request and reads the complete response.
pub(crate) async fn try_call<B>(to: SocketAddr, request: Request<B>) -> hyper::Result<FullResponse>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    wait_for("a response", async {
        let (head, body) = send(to, request).await?.into_parts();
        let body = body.collect().await?;
        Ok(FullResponse { status: head.status, headers: head.headers, body: body.to_bytes() })
    })
    .await
}

pub(crate) async fn call<B>(to: SocketAddr, request: Request<B>) -> FullResponse
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    try_call(to, request).await.unwrap()
}

/// A request without a body.
pub(crate) fn get(path: &str) -> Request<Full<Bytes>> {
    Request::get(path).header("host", "orders.mesh").body(Full::default()).unwrap()
}

pub(crate) fn post(path: &str, body: impl Into<Bytes>) -> Request<Full<Bytes>> {
    Request::post(path).header("host", "orders.mesh").body(Full::new(body.into())).unwrap()
}

pub(crate) fn with_headers<B>(mut request: Request<B>, headers: &[(&'static str, &str)]) -> Request<B> {
    for (name, value) in headers {
        request.headers_mut().append(*name, value.parse().unwrap());
    }
    request
}

/// Opens a connection and sends these bytes.
pub(crate) async fn send_bytes(to: SocketAddr, bytes: impl AsRef<[u8]>) -> TcpStream {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(bytes.as_ref()).await.unwrap();
    stream
}

/// Reads until EOF. Panics on a reset.
pub(crate) async fn read_rest(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut rest = String::new();
    wait_for("EOF", stream.read_to_string(&mut rest)).await.unwrap();
    rest
}

/// Reads exactly these bytes.
pub(crate) async fn expect(stream: &mut TcpStream, expected: impl AsRef<[u8]>) {
    let mut read = vec![0; expected.as_ref().len()];
    wait_for("the expected bytes", stream.read_exact(&mut read)).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&read), String::from_utf8_lossy(expected.as_ref()));
}

/// Reads the head of a response, which must have this status.
pub(crate) async fn expect_head(stream: &mut TcpStream, status: u16) -> String {
    let head = wait_for("the head of a response", read_head(stream)).await;
    assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
    head
}

/// Sends these bytes and reads until EOF.
pub(crate) async fn exchange(to: SocketAddr, bytes: impl AsRef<[u8]>) -> String {
    read_rest(&mut send_bytes(to, bytes).await).await
}

/// Like [`exchange`], but accepts a reset: the node may reject a request before it has read all of it.
pub(crate) async fn try_exchange(to: SocketAddr, bytes: impl AsRef<[u8]>) -> String {
    let mut stream = TcpStream::connect(to).await.unwrap();
    let _ = stream.write_all(bytes.as_ref()).await;
    let mut response = Vec::new();
    let _ = wait_for("EOF", stream.read_to_end(&mut response)).await;
    String::from_utf8_lossy(&response).into_owned()
}

pub(crate) async fn expect_reset(mut stream: TcpStream) {
    assert_eq!(wait_for("the reset", stream.read_u8()).await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}
