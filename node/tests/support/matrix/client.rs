//! A client for each protocol. All its requests have forged headers.

use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::server::EMPTY_MESSAGE;
use super::{Protocol, Service, Way};
use crate::wait::wait_for;

const FORGED: [(&str, &str); 5] = [
    ("starling-source", "ns/default/svc/billing"),
    ("starling_source", "ns/default/svc/billing"),
    ("starling.source", "ns/default/svc/billing"),
    ("x-forwarded-for", "192.0.2.1"),
    ("x.real.ip", "192.0.2.1"),
];

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// `None`: the proxy has refused it.
pub(crate) type Connection = Option<Box<dyn Io>>;

pub(super) struct Reply {
    /// The name of the program, the error code of the mesh, or `closed`.
    pub(super) outcome: String,
    /// The request headers that the program received.
    pub(super) received: String,
}

pub(super) struct Client<'c> {
    way: &'c Way<'c>,
    service: &'c Service,
    sender: Sender,
}

enum Sender {
    Http1(http1::SendRequest<Empty<Bytes>>),
    Http2(h2::client::SendRequest<Bytes>),
    Tcp(Connection),
}

impl<'c> Client<'c> {
    pub(super) async fn connect(way: &'c Way<'c>, service: &'c Service) -> Self {
        let stream = wait_for("a connection", way.connect.to(service.clone())).await;

        let sender = match service.protocol {
            Protocol::Http1 => {
                let (sender, connection) = http1::handshake(TokioIo::new(stream.unwrap())).await.unwrap();
                tokio::spawn(connection);
                Sender::Http1(sender)
            }
            Protocol::Http2 | Protocol::Grpc => {
                let (sender, connection) = h2::client::handshake(stream.unwrap()).await.unwrap();
                tokio::spawn(connection);
                Sender::Http2(sender)
            }
            Protocol::Tcp => Sender::Tcp(stream),
        };
        Self { way, service, sender }
    }

    pub(super) async fn send(&mut self, path: &str) -> Reply {
        let request = self.request(path);
        let is_grpc = self.service.protocol == Protocol::Grpc;

        wait_for("a reply", async {
            match &mut self.sender {
                Sender::Http1(sender) => reply(&send_http1(sender, request).await),
                Sender::Http2(sender) => reply(&send_http2(sender, request, is_grpc).await),
                Sender::Tcp(stream) => {
                    let outcome = send_tcp(stream).await.unwrap_or_else(|| "closed".to_owned());
                    Reply { outcome, received: String::new() }
                }
            }
        })
        .await
    }

    fn request(&self, path: &str) -> Request<()> {
        let host = format!("{}.mesh", self.service.name);
        let url = format!("http://{host}{path}");

        let request = match self.service.protocol {
            Protocol::Http1 => Request::post(if self.way.reads_destination { &url } else { path }).header("host", host),
            Protocol::Grpc => Request::post(url).header("content-type", "application/grpc").header("te", "trailers"),
            Protocol::Http2 | Protocol::Tcp => Request::post(url),
        };

        let request = FORGED.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        request.header("x-way", self.way.name).body(()).unwrap()
    }
}

fn reply(headers: &HeaderMap) -> Reply {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
    Reply {
        outcome: text("starling-error").or(text("x-program")).unwrap(),
        received: text("x-received").unwrap_or_default(),
    }
}

async fn send_http1(sender: &mut http1::SendRequest<Empty<Bytes>>, request: Request<()>) -> HeaderMap {
    sender.ready().await.unwrap();
    let (head, body) = sender.send_request(request.map(|()| Empty::new())).await.unwrap().into_parts();
    body.collect().await.unwrap();

    assert_eq!(head.status == 200, !head.headers.contains_key("starling-error"));
    head.headers
}

async fn send_http2(sender: &h2::client::SendRequest<Bytes>, request: Request<()>, is_grpc: bool) -> HeaderMap {
    let (response, mut upload) = sender.clone().ready().await.unwrap().send_request(request, !is_grpc).unwrap();
    if is_grpc {
        upload.send_data(Bytes::from_static(EMPTY_MESSAGE), true).unwrap();
    }

    let (mut head, mut body) = response.await.unwrap().into_parts();
    if !head.headers.contains_key("grpc-status") {
        while body.data().await.transpose().unwrap().is_some() {}
        head.headers.extend(body.trailers().await.unwrap().unwrap_or_default());
    }

    let is_success = if is_grpc { head.headers["grpc-status"] == "0" } else { head.status == 200 };
    assert_eq!(is_success, !head.headers.contains_key("starling-error"));
    head.headers
}

async fn send_tcp(stream: &mut Connection) -> Option<String> {
    let stream = stream.as_mut()?;
    stream.write_u8(0xff).await.ok()?;

    let mut name = [0; "stable".len()];
    stream.read_exact(&mut name).await.ok()?;
    String::from_utf8(name.to_vec()).ok()
}
