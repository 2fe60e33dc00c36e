//! Programs whose accept queue is full.

use bytes::Bytes;
use http::Response;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::backend::read_head;
use super::client::{get, with_headers};
use super::nodes::{eventually, pair_with_protocol, wait_for};

/// A listener with an accept queue of 5, and the connections that fill it.
async fn full_listener() -> (TcpListener, Vec<TcpStream>) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(5).unwrap();

    let mut queued = Vec::new();
    for _ in 0..=5 {
        queued.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
    }
    (listener, queued)
}

async fn respond(mut stream: TcpStream, protocol: &str) {
    if protocol == "http2" {
        let Ok(mut connection) = h2::server::Builder::new().handshake::<_, Bytes>(stream).await else { return };
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            respond.send_response(Response::new(()), true).unwrap();
        }
    } else {
        read_head(&mut stream).await;
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").await;
    }
}

/// The program accepts nothing until a request to another full listener has waited for its whole deadline.
async fn burst_is_served(protocol: &'static str) {
    let (listener, _queued) = full_listener().await;
    let (_mesh, _orders, web) = pair_with_protocol(listener.local_addr().unwrap(), protocol).await;
    let (other_listener, _other_queued) = full_listener().await;
    let (_other_mesh, other_orders, impatient) = pair_with_protocol(other_listener.local_addr().unwrap(), "http").await;

    let burst: Vec<_> = (0..30).map(|_| tokio::spawn(web.call(get("/")))).collect();
    let late = impatient.call(with_headers(get("/"), &[("starling-timeout", "4s")])).await;
    assert_eq!(late.error(), (504, "deadline-exceeded"));
    assert_eq!(web.endpoint_state("orders").as_deref(), Some("ready"));

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond(stream, protocol));
        }
    });
    for response in burst {
        assert_eq!(wait_for("a response", response).await.unwrap().status, 200);
    }

    eventually("the request whose caller has left stops waiting", || {
        other_orders.metric("starling_requests_total", &["direction=\"inbound\""]) > 0
    })
    .await;
}

#[tokio::test]
async fn http1_requests_wait_for_a_full_accept_queue() {
    burst_is_served("http").await;
}

#[tokio::test]
async fn http2_requests_wait_for_a_full_accept_queue() {
    burst_is_served("http2").await;
}

#[tokio::test]
async fn tcp_connections_wait_for_a_full_accept_queue() {
    burst_is_served("tcp").await;
}
