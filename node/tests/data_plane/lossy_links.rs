//! TCP connections over a long link that loses packets.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::Backend;
use super::client::send_bytes;
use super::nodes::{TestMesh, TestNode, eventually, wait_for};
use super::tcp::{CHUNK, LONG_GRACE, handovers};

const UPLOAD: u8 = b'u';
const DOWNLOAD: u8 = b'd';

/// Sends until the connection fails.
async fn send(mut stream: TcpStream) {
    while stream.write_all(&vec![0; CHUNK]).await.is_ok() {}
}

async fn receive(mut stream: TcpStream, received: Arc<AtomicU64>) {
    let mut buffer = vec![0; CHUNK];
    while let Ok(length @ 1..) = stream.read(&mut buffer).await {
        received.fetch_add(length as u64, Relaxed);
    }
}

/// Adds `delay` in each direction between a caller in zone `a` and a server in zone `b`.
pub(super) async fn slow_down(mesh: &TestMesh, caller: &TestNode, server: &TestNode, delay: &str) {
    mesh.signed(caller, &format!("chaos latency zone=a zone=b --by {delay} --for 5m --detach")).await.succeeds();
    let is_delayed = |node: &TestNode| node.metric("starling_fault_hits_total", &["latency"]) > 0;
    eventually("the link is slow", || is_delayed(server) && is_delayed(caller)).await;
}

/// A service and its caller, 200 ms apart. QUIC carries about 100 KB/s between them. The service counts its bytes in `uploaded`.
async fn distant_pair(carrier: &'static str, uploaded: Arc<AtomicU64>) -> (TestMesh, TestNode, TestNode) {
    let backend = Backend::raw(move |mut stream| {
        let uploaded = Arc::clone(&uploaded);
        async move {
            match stream.read_u8().await {
                Ok(DOWNLOAD) => send(stream).await,
                _ => receive(stream, uploaded).await,
            }
        }
    })
    .await;

    let mesh = TestMesh::new();
    let db = mesh.node("db-1").in_zone("b").offers_protocol("db", backend.address, "tcp").with(LONG_GRACE).start();
    let web = mesh.node("web-1").in_zone("a").with_listener("db").with(LONG_GRACE).carrier(carrier).start();
    web.wait_for_endpoints("db", 1).await;

    mesh.signed(&web, "chaos loss zone=a zone=b --percent 2 --for 5m --detach").await.succeeds();
    slow_down(&mesh, &web, &db, "100ms").await;
    (mesh, db, web)
}

#[tokio::test]
async fn transfer_that_loss_slows_down_moves_to_tcp_in_either_direction() {
    let (_mesh, _db, web) = distant_pair("auto", Arc::default()).await;
    tokio::spawn(send(send_bytes(web.listener("db"), [UPLOAD]).await));
    tokio::spawn(receive(send_bytes(web.listener("db"), [DOWNLOAD]).await, Arc::default()));

    eventually("both transfers move", || handovers(&web) == 2).await;
}

#[tokio::test]
async fn backlog_of_a_slow_upload_stays_with_its_program_and_the_upload_survives_a_restart() {
    let uploaded = Arc::<AtomicU64>::default();
    let (_mesh, db, web) = distant_pair("quic", Arc::clone(&uploaded)).await;
    tokio::spawn(send(send_bytes(web.listener("db"), [UPLOAD]).await));

    // The flow-control window would admit 1 MiB.
    let backlog = || web.metric("starling_tcp_read_bytes_total", &[]).saturating_sub(uploaded.load(Relaxed));
    eventually("the upload runs with a small backlog", || uploaded.load(Relaxed) > 200_000 && backlog() < 300_000)
        .await;

    let _db = wait_for("the pause", db.park()).await.resume();
    let paused = |result| web.metric("starling_paused_connections_total", &[result]);
    eventually("the pause ends", || paused("resumed") + paused("reset") > 0).await;
    assert_eq!(paused("reset"), 0);
}
