//! Large transfers across a link, which use TCP connections beside their session.

use std::net::SocketAddr;

use futures_util::future::join_all;
use http::Response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::site::{EXPORTS, IMPORT, IMPORTS, LINK_PORT, Site, linked};
use crate::data_plane::backend::{Backend, full, read_head};
use crate::data_plane::client::{expect_head, get, post, send_bytes};
use crate::data_plane::nodes::{TestNode, eventually, wait_for};
use crate::data_plane::restarts::{Server, assert_reset, assert_works, count, restart};
use crate::data_plane::tcp::{handovers, receive_pattern, send_pattern, transfer};

const MIB: usize = 1 << 20;

/// A stream moves only if it is fast, so the tests that need a move take turns at the processor.
static TURN: Mutex<()> = Mutex::const_new(());

/// West and east, of which the exporting one dials if `west_dials`.
async fn sites(orders: SocketAddr, protocol: &str, west_dials: bool) -> (Site, Site) {
    if !west_dials {
        return linked(1, orders, protocol).await;
    }

    // Without TCP, no body moves between this host and its gateway.
    let west = Site::new(1, |host| host.offers_protocol("orders", orders, protocol).carrier("quic")).await;
    let east = Site::calling(1).await;
    east.link("west", &west, IMPORTS).await;
    west.link("east", &east, &format!("{EXPORTS}, {}", east.dial())).await;
    east.host.wait_for_endpoints(IMPORT, 1).await;
    (west, east)
}

/// The number of established TCP connections at the link ports of the sites.
fn bulk_connections(sites: [&Site; 2]) -> usize {
    let ports = sites.map(|site| match site.link_address(0) {
        SocketAddr::V4(address) => format!("{:08X}:{LINK_PORT:04X}", u32::from_ne_bytes(address.ip().octets())),
        SocketAddr::V6(_) => unreachable!("sites use IPv4"),
    });
    let is_bulk = |line: &&str| {
        let columns: Vec<_> = line.split_whitespace().collect();
        ports.iter().any(|port| port == columns[1]) && columns[3] == "01"
    };
    std::fs::read_to_string("/proc/net/tcp").unwrap().lines().filter(is_bulk).count()
}

/// Sends from `from` to `to` until `gateway` has moved one more stream.
async fn send_until_moved(from: &mut TcpStream, to: &mut TcpStream, gateway: &TestNode) {
    let before = handovers(gateway);
    let mut buffer = vec![0; MIB];

    wait_for("the move", async {
        let mut further_chunks = 2;
        while further_chunks > 0 {
            let sent = vec![further_chunks; MIB];
            tokio::try_join!(from.write_all(&sent), to.read_exact(&mut buffer)).unwrap();
            assert!(buffer == sent);
            further_chunks -= u8::from(handovers(gateway) > before);
        }
    })
    .await;
}

#[tokio::test]
async fn tunnel_keeps_all_bytes_in_both_directions_whichever_gateway_has_dialed() {
    let _turn = TURN.lock().await;
    for west_dials in [false, true] {
        let (backend, mut results) = Backend::reporting(|stream| transfer(stream, 40 * MIB)).await;
        let (west, east) = sites(backend.address, "tcp", west_dials).await;

        let stream = TcpStream::connect(east.host.listener(IMPORT)).await.unwrap();
        assert_eq!(wait_for("the download", transfer(stream, 40 * MIB)).await, 40 * MIB);
        assert_eq!(wait_for("the upload", results.recv()).await, Some(40 * MIB));
        eventually("both directions have moved", || [&west, &east].iter().all(|site| handovers(&site.gateways[0]) > 0))
            .await;
    }
}

#[tokio::test]
async fn tunnel_that_ends_during_its_move_loses_nothing() {
    let _turn = TURN.lock().await;
    let (backend, mut results) = Backend::reporting(|stream| transfer(stream, 1)).await;
    let (_west, east) = linked(1, backend.address, "tcp").await;
    let listener = east.host.listener(IMPORT);
    let lengths: Vec<_> = (0..4).map(|n| 16 * MIB + n * n * 100_000).collect();

    let upload = async |length: &usize| transfer(TcpStream::connect(listener).await.unwrap(), *length).await;
    wait_for("all connections", join_all(lengths.iter().map(upload))).await;

    let mut received = Vec::new();
    for _ in &lengths {
        received.extend(wait_for("a byte count", results.recv()).await);
    }
    received.sort_unstable();
    assert_eq!(received, lengths);
}

#[tokio::test]
async fn first_response_moves_while_it_runs() {
    let _turn = TURN.lock().await;
    let backend = Backend::raw(|mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", 40 * MIB).as_bytes()).await.unwrap();
        send_pattern(stream, 40 * MIB).await;
    })
    .await;
    let (west, east) = sites(backend.address, "http", true).await;

    let mut stream =
        send_bytes(east.host.listener(IMPORT), "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    expect_head(&mut stream, 200).await;
    assert_eq!(wait_for("the body", receive_pattern(stream)).await, 40 * MIB);
    eventually("the move is counted", || handovers(&west.gateways[0]) == 1).await;
}

#[tokio::test]
async fn large_bodies_get_a_bulk_connection_and_each_post_runs_once() {
    for west_dials in [false, true] {
        let backend = Backend::echo_body().await;
        let (west, east) = sites(backend.address, "http", west_dials).await;

        let body = vec![7; MIB];
        let mut posts = 0;
        let mut further_posts = 3;
        wait_for("a bulk connection", async {
            while further_posts > 0 {
                assert!(east.call(post("/", body.clone())).await.body == body);
                posts += 1;
                further_posts -= usize::from(bulk_connections([&west, &east]) > 0);
            }
        })
        .await;
        assert_eq!(backend.requests().len(), posts);
    }
}

#[tokio::test]
async fn first_large_response_prepares_a_connection_for_the_next() {
    let backend = Backend::http(|_| Response::new(full(vec![7; MIB]))).await;
    let (west, east) = linked(1, backend.address, "http").await;

    // Each directory is new, so no response is predicted.
    wait_for("a bulk connection", async {
        for directory in (0..).take_while(|_| bulk_connections([&west, &east]) == 0) {
            assert_eq!(east.call(get(&format!("/{directory}/file"))).await.body.len(), MIB);
        }
    })
    .await;
}

#[tokio::test]
async fn moved_tunnel_survives_a_restart_of_each_gateway() {
    let _turn = TURN.lock().await;
    let mut server = Server::start().await;
    let (mut west, mut east) = linked(1, server.0.address, "tcp").await;
    let mut pair = server.connect(east.host.listener(IMPORT)).await;

    for (site, is_download) in [(&mut west, true), (&mut east, false)] {
        let (client, program) = &mut pair;
        let (from, to) = if is_download { (program, client) } else { (client, program) };
        send_until_moved(from, to, &site.gateways[0]).await;

        let gateway = restart(site.gateways.remove(0)).await;
        eventually("the connection resumes", || count(&gateway, "resumed") == 1).await;
        site.gateways.push(gateway);
        assert_works(&mut pair).await;
    }
}

#[tokio::test]
async fn removed_export_ends_a_moved_tunnel_and_a_deleted_link_its_bulk_connections() {
    let _turn = TURN.lock().await;
    let mut server = Server::start().await;
    let (west, east) = linked(1, server.0.address, "tcp").await;
    let mut pair = server.connect(east.host.listener(IMPORT)).await;
    send_until_moved(&mut pair.1, &mut pair.0, &west.gateways[0]).await;
    assert!(bulk_connections([&west, &east]) > 0);

    west.link("east", &east, "exports: []").await;
    assert_reset(pair).await;

    west.signed("delete MeshLink east").await;
    eventually("the connections close", || bulk_connections([&west, &east]) == 0).await;
}
