//! Requests through the HTTP proxy, mainly to hosts outside the mesh.

use tokio::io::AsyncWriteExt;

use crate::backend::{Backend, read_head};
use crate::caller::{exchange, expect, expect_head, read_rest, send_bytes};
use crate::hosts::World;

const UPGRADE: &str = "connection: upgrade\r\nupgrade: tcp\r\n";

fn request(host: &Backend, headers: &str) -> String {
    format!("POST http://{0}/ HTTP/1.1\r\nhost: {0}\r\n{headers}\r\n", host.address)
}

#[tokio::test]
async fn each_request_of_a_connection_reaches_its_own_host() {
    let world = World::new();
    let web = world.node("web-1").passes().start();
    let second = Backend::says("second").await;
    // Interim and final response arrive together, and are followed by a response that nobody requested.
    let first = Backend::holds_after(
        "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n\
         2\r\nok\r\n0\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nforged",
    )
    .await;
    for headers in ["", UPGRADE] {
        let mut stream = send_bytes(web.proxy(), request(&first, headers)).await;
        expect_head(&mut stream, 103).await;
        assert!(!expect_head(&mut stream, 200).await.contains("close"));
        expect(&mut stream, "2\r\nok\r\n0\r\n\r\n").await;
        stream.write_all(request(&second, "connection: close\r\n").as_bytes()).await.unwrap();
        assert!(expect_head(&mut stream, 200).await.contains("connection: close"));
        assert_eq!(read_rest(&mut stream).await, "second");
    }
}

#[tokio::test]
async fn upgrade_with_a_body_becomes_a_tunnel() {
    let world = World::new();
    let web = world.node("web-1").passes().start();
    let host = Backend::raw(|mut stream| async move {
        assert!(read_head(&mut stream).await.contains(UPGRADE));
        expect(&mut stream, "{}").await;
        stream.write_all(format!("HTTP/1.1 101 Switching\r\n{UPGRADE}\r\n$ ").as_bytes()).await.unwrap();
        expect(&mut stream, "exit").await;
        stream.write_all(b"bye").await.unwrap();
    })
    .await;
    let mut stream = send_bytes(web.proxy(), request(&host, &format!("{UPGRADE}content-length: 2\r\n")) + "{}").await;
    expect_head(&mut stream, 101).await;
    expect(&mut stream, "$ ").await;
    stream.write_all(b"exit").await.unwrap();
    assert_eq!(read_rest(&mut stream).await, "bye");
}

#[tokio::test]
async fn proxy_adds_via_counts_forwards_and_keeps_its_credentials() {
    let (world, host) = (World::new(), Backend::says("ok").await);
    let web = world.node("web-1").passes().offers("orders", host.address).start();
    web.finds("orders", 1).await;
    let external = Backend::says("ok").await;
    for (authority, host) in [("orders.mesh".to_owned(), host), (external.address.to_string(), external)] {
        let options = |forwards: u8| {
            let headers = format!("max-forwards: {forwards}\r\nproxy-authorization: Basic YTpi\r\nconnection: close");
            exchange(
                web.proxy(),
                format!("OPTIONS http://{authority} HTTP/1.1\r\nhost: {authority}\r\n{headers}\r\n\r\n"),
            )
        };
        assert!(options(0).await.starts_with("HTTP/1.1 200 ") && host.seen().is_empty());
        assert!(options(3).await.ends_with("ok"));
        let seen = host.last();
        assert_eq!(seen.head.uri, "*");
        let headers = ["via", "max-forwards", "proxy-authorization"].map(|name| seen.field(name));
        assert_eq!(headers, [Some("1.1 starling"), Some("2"), None]);
    }
}
