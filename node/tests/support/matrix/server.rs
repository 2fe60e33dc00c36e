//! A program for each protocol. It replies with its name, and with the request headers that it received.

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::Protocol;

/// A gRPC message without fields.
pub(super) const EMPTY_MESSAGE: &[u8] = &[0; 5];

/// Returns the address.
pub(super) fn start(listener: std::net::TcpListener, protocol: Protocol, name: &'static str) -> String {
    let address = listener.local_addr().unwrap();
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _ = stream.set_nodelay(true);
            tokio::spawn(serve(stream, protocol, name));
        }
    });
    address.to_string()
}

async fn serve(mut stream: TcpStream, protocol: Protocol, name: &'static str) {
    match protocol {
        Protocol::Http1 => {
            let respond = move |request: Request<Incoming>| async move {
                Ok::<_, !>(response(&request, name).map(|()| String::new()))
            };
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service_fn(respond))
                .await;
        }
        Protocol::Http2 | Protocol::Grpc => {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            while let Some(Ok((request, respond))) = connection.accept().await {
                tokio::spawn(serve_stream(request, respond, name));
            }
        }
        Protocol::Tcp => while stream.read_u8().await.is_ok() && stream.write_all(name.as_bytes()).await.is_ok() {},
    }
}

async fn serve_stream(
    mut request: Request<h2::RecvStream>,
    mut respond: h2::server::SendResponse<Bytes>,
    name: &'static str,
) {
    while let Some(Ok(_)) = request.body_mut().data().await {}

    let mut body = respond.send_response(response(&request, name), false).unwrap();
    body.send_data(Bytes::from_static(EMPTY_MESSAGE), false).unwrap();
    body.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())])).unwrap();
}

fn response<B>(request: &Request<B>, name: &str) -> Response<()> {
    let mut response =
        Response::builder().header("x-program", name).header("x-received", format!("{:?}", request.headers()));
    if let Some(content_type) = request.headers().get("content-type") {
        response = response.header("content-type", content_type);
    }
    response.body(()).unwrap()
}
