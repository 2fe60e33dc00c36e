//! The last bytes of a program that resets its connection, such as the error message of a database.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::Backend;
use super::client::{expect, expect_head, expect_reset, send_bytes};
use super::nodes::{TestMesh, pair_with_protocol, wait_for};
use super::restarts::Link;
use super::tcp::{CHUNK, pattern, reset};

const ERROR: &str = "FATAL: too many clients";
/// The loss was a race.
const ROUNDS: usize = 30;

/// Responds to the first bytes, and closes without reading the rest.
async fn refusing_server() -> Backend {
    Backend::raw(|mut stream| async move {
        if stream.read_u8().await.is_ok() {
            stream.write_all(ERROR.as_bytes()).await.unwrap();
            reset(stream);
        }
    })
    .await
}

async fn assert_upload_gets_its_error(mut client: TcpStream) {
    let (mut from, mut to) = client.split();
    let uploading = async { while to.write_all(pattern(0, CHUNK)).await.is_ok() {} };

    let mut response = [0; ERROR.len()];
    let ((), read) = wait_for("the reset", async { tokio::join!(uploading, from.read_exact(&mut response)) }).await;
    read.unwrap();
    assert_eq!(response, ERROR.as_bytes());
}

#[tokio::test]
async fn bytes_before_a_reset_arrive_in_both_directions() {
    for carrier in ["quic", "tcp"] {
        let mut link = Link::start(carrier).await;

        for round in 0..ROUNDS {
            let (client, server) = link.connect().await;
            let (mut sender, mut receiver) = if round % 2 == 0 { (client, server) } else { (server, client) };

            sender.write_all(ERROR.as_bytes()).await.unwrap();
            reset(sender);
            expect(&mut receiver, ERROR).await;
            expect_reset(receiver).await;
        }
    }
}

#[tokio::test]
async fn upload_gets_the_response_that_refuses_it() {
    let server = refusing_server().await;

    for protocol in ["tcp", "detect"] {
        let (_mesh, _orders, web) = pair_with_protocol(server.address, protocol).await;
        for _ in 0..ROUNDS {
            assert_upload_gets_its_error(send_bytes(web.listener("orders"), "\0").await).await;
        }
    }
}

#[tokio::test]
async fn upload_to_a_host_outside_the_mesh_gets_the_response_that_refuses_it() {
    let server = refusing_server().await;
    let mesh = TestMesh::new();
    let node = mesh.node("web-1").allow_external().start();
    let request = format!("CONNECT {0} HTTP/1.1\r\nhost: {0}\r\n\r\n", server.address);

    for _ in 0..ROUNDS {
        let mut client = send_bytes(node.proxy(), request.clone()).await;
        expect_head(&mut client, 200).await;
        assert_upload_gets_its_error(client).await;
    }
}

#[tokio::test]
async fn bytes_before_the_reset_of_a_parked_connection_arrive_afterwards() {
    let mut link = Link::start("auto").await;
    let (mut client, mut server) = link.connect().await;

    let parked = link.db.park().await;
    server.write_all(ERROR.as_bytes()).await.unwrap();
    reset(server);

    let _db = parked.resume();
    expect(&mut client, ERROR).await;
    expect_reset(client).await;
}
