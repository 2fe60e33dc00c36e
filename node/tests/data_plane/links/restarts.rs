//! TCP connections across a link while the agents on their path restart.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::site::{IMPORT, Site, linked};
use crate::data_plane::backend::read_head;
use crate::data_plane::client::{expect, expect_head, expect_reset, read_rest, send_bytes};
use crate::data_plane::nodes::{ParkedNode, TestMesh, TestNode, eventually, wait_for};
use crate::data_plane::restarts::{Server, assert_reset, assert_works, check_random_restarts, count, fill, restart};
use crate::data_plane::tcp::{CHUNK, pattern, receive_pattern, reset};

struct Path {
    server: Server,
    listener: SocketAddr,
    /// From the client's node to the server's.
    nodes: Vec<TestNode>,
    _meshes: [TestMesh; 2],
}

impl Path {
    async fn new(protocol: &str) -> Self {
        let server = Server::start().await;
        let (mut west, mut east) = linked(1, server.0.address, protocol).await;
        let listener = east.host.listener(IMPORT);
        let nodes = vec![east.host, east.gateways.remove(0), west.gateways.remove(0), west.host];
        Self { server, listener, nodes, _meshes: [west.mesh, east.mesh] }
    }

    /// Restarts one node, and waits until it has resumed this number of connections.
    async fn restart(&mut self, position: usize, connections: u64) {
        let node = restart(self.nodes.remove(position)).await;
        eventually("the connections resume", || count(&node, "resumed") == connections).await;
        self.nodes.insert(position, node);
    }
}

#[tokio::test]
async fn full_windows_and_a_half_close_survive_a_restart_of_each_node() {
    let mut path = Path::new("tcp").await;
    let mut idle = path.server.connect(path.listener).await;
    let (mut client, mut server) = path.server.connect(path.listener).await;
    let sent = tokio::join!(fill(&mut client), fill(&mut server));
    let mut half_closed = path.server.connect(path.listener).await;
    half_closed.0.shutdown().await.unwrap();
    assert_eq!(read_rest(&mut half_closed.1).await, "");

    for position in 0..4 {
        let node = restart(path.nodes.remove(position)).await;
        path.nodes.insert(position, node);
        assert_works(&mut idle).await;
        half_closed.1.write_all(b"more").await.unwrap();
        expect(&mut half_closed.0, "more").await;
    }

    let receiving = async { tokio::join!(receive_pattern(server), receive_pattern(client)) };
    assert_eq!(wait_for("all bytes", receiving).await, sent);
}

/// Sends the pattern until `node` no longer passes it on, and closes the connection. Returns the number of bytes.
async fn upload_into_buffer(mut client: TcpStream, node: &TestNode) -> usize {
    /// Well below the window of a stream.
    const STEP: usize = 4 * CHUNK;

    let relayed = || ["read", "write"].map(|what| node.metric(&format!("starling_tcp_{what}_bytes_total"), &[]));
    let before: u64 = relayed().iter().sum();
    let mut sent = 0;
    loop {
        for at in (sent..sent + STEP).step_by(CHUNK) {
            client.write_all(pattern(at, CHUNK)).await.unwrap();
        }
        sent += STEP;

        let passing = eventually("the bytes pass", || relayed().iter().sum::<u64>() >= before + sent as u64);
        if timeout(Duration::from_secs(1), passing).await.is_err() {
            return sent;
        }
    }
}

/// One upload ends in the buffer of each node after the client's. A slow machine could not move more within `MAX_PAUSE_TIME`.
async fn check_unread_uploads_of_finished_clients(position: usize) {
    let mut path = Path::new("tcp").await;
    let mut uploads = Vec::new();
    for last in 1..path.nodes.len() {
        let (mut client, mut server) = path.server.connect(path.listener).await;
        server.shutdown().await.unwrap();
        assert_eq!(read_rest(&mut client).await, "");
        uploads.push((upload_into_buffer(client, &path.nodes[last]).await, server));
    }
    let open_connections = || path.nodes[0].metric("starling_tcp_open_connections", &[]);
    eventually("the client's node has finished", || open_connections() == 0).await;

    let _restarted = restart(path.nodes.remove(position)).await;
    for (sent, server) in uploads {
        assert_eq!(wait_for("all bytes", receive_pattern(server)).await, sent);
    }
}

#[tokio::test]
async fn unread_upload_of_a_finished_client_survives_a_restart_of_the_importing_gateway() {
    check_unread_uploads_of_finished_clients(1).await;
}

#[tokio::test]
async fn unread_upload_of_a_finished_client_survives_a_restart_of_the_exporting_gateway() {
    check_unread_uploads_of_finished_clients(2).await;
}

#[tokio::test]
async fn each_byte_arrives_once_and_in_order_while_all_four_agents_restart_at_random() {
    let mut path = Path::new("tcp").await;
    check_random_restarts(&mut path.server, path.listener, path.nodes, 3).await;
}

#[tokio::test]
async fn websocket_survives_a_restart_of_each_node() {
    const UPGRADE: &str = "connection: upgrade\r\nupgrade: chat\r\n\r\n";
    let mut path = Path::new("http").await;
    let mut client = send_bytes(path.listener, format!("GET / HTTP/1.1\r\nhost: a\r\n{UPGRADE}")).await;
    let mut server = path.server.accept().await;
    read_head(&mut server).await;
    server.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}hi").as_bytes()).await.unwrap();
    expect_head(&mut client, 101).await;
    expect(&mut client, "hi").await;

    let mut ends = (client, server);
    for position in 0..4 {
        path.restart(position, 1).await;
        assert_works(&mut ends).await;
    }
}

#[tokio::test]
async fn detected_connection_survives_a_restart_of_both_gateways() {
    let mut path = Path::new("detect").await;
    let mut ends = path.server.connect(path.listener).await;
    for position in [1, 2] {
        path.restart(position, 1).await;
        assert_works(&mut ends).await;
    }
}

#[tokio::test]
async fn removed_export_ends_a_resumed_connection_and_a_paused_one() {
    for is_paused in [false, true] {
        let mut server = Server::start().await;
        let (west, east) = linked(1, server.0.address, "tcp").await;
        let mut ends = server.connect(east.host.listener(IMPORT)).await;
        let Site { host, gateways, mesh } = east;

        let mut east = Site { host: restart(host).await, gateways, mesh };
        assert_works(&mut ends).await;
        let parked = if is_paused { Some(east.gateways.remove(0).park().await) } else { None };
        west.link("east", &east, "exports: [{ service: orders, from: [cart] }]").await;
        let _gateway = parked.map(ParkedNode::resume);

        assert_reset(ends).await;
    }
}

#[tokio::test]
async fn bytes_before_a_reset_arrive_in_both_directions() {
    const ERROR: &str = "FATAL: too many clients";
    let mut path = Path::new("tcp").await;

    for round in 0..30 {
        let (client, server) = path.server.connect(path.listener).await;
        let (mut sender, mut receiver) = if round % 2 == 0 { (client, server) } else { (server, client) };

        sender.write_all(ERROR.as_bytes()).await.unwrap();
        reset(sender);
        expect(&mut receiver, ERROR).await;
        expect_reset(receiver).await;
    }
}
