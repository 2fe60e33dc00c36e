//! The end of a deadline that the calls of a chain inherit.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::backend::read_head;
use super::nodes::{LONG_TIMEOUTS, TestMesh, TestNode, wait_for};

const TRACE: &str = "traceparent: 00-80f198ee56343ba864fe8b2a57d3eff7-e457b5a2e4d86bd1-01\r\n";
const SHORT_TIMEOUT: &str = "starling-timeout: 5s\r\n";

/// A service whose program the test plays.
struct Service {
    listener: SocketAddr,
    program: TcpListener,
}

/// Both ends of a request that has reached its program.
struct RunningCall {
    client: TcpStream,
    server: TcpStream,
    head: String,
}

impl Service {
    async fn call(&self, headers: &str) -> RunningCall {
        let mut client = TcpStream::connect(self.listener).await.unwrap();
        let request = format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n{headers}\r\n");
        client.write_all(request.as_bytes()).await.unwrap();

        loop {
            let (mut server, _) = wait_for("a connection", self.program.accept()).await.unwrap();
            let head = read_head(&mut server).await;
            // The agent also connects to see whether the program listens.
            if !head.is_empty() {
                return RunningCall { client, server, head };
            }
        }
    }
}

impl RunningCall {
    async fn succeeds(mut self) {
        self.server.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await.unwrap();

        let response = wait_for("a response", read_head(&mut self.client)).await;
        assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    }

    async fn times_out(mut self) {
        let response = wait_for("a timeout", read_head(&mut self.client)).await;
        assert!(response.starts_with("HTTP/1.1 504"), "{response}");

        assert_eq!(wait_for("the cancellation", self.server.read(&mut [0])).await.unwrap_or(0), 0);
    }
}

/// Three services, each with a listener on the node of the previous one.
async fn chain(mesh: &TestMesh) -> (Vec<TestNode>, Vec<Service>) {
    let mut nodes = vec![mesh.node("web").with_listener("orders").with(LONG_TIMEOUTS).start()];
    let mut services = Vec::new();

    for (name, next) in [("orders", "mail"), ("mail", "archive"), ("archive", "orders")] {
        let program = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = mesh.node(name).offers(name, program.local_addr().unwrap()).with_listener(next);
        let node = node.with(LONG_TIMEOUTS).start();

        let caller = nodes.last().unwrap();
        caller.wait_for_endpoints(name, 1).await;
        services.push(Service { listener: caller.listener(name), program });
        nodes.push(node);
    }
    (nodes, services)
}

#[tokio::test]
async fn running_calls_outlive_the_deadline_of_an_answered_parent() {
    let mesh = TestMesh::new();
    let (_nodes, services) = chain(&mesh).await;

    let parent = services[0].call(&format!("{TRACE}{SHORT_TIMEOUT}")).await;
    let child = services[1].call(&format!("{TRACE}grpc-timeout: 100S\r\n")).await;
    let grandchild = services[2].call(TRACE).await;
    parent.succeeds().await;

    // Once this request has timed out, the deadline of the parent has passed too.
    services[0].call(SHORT_TIMEOUT).await.times_out().await;

    grandchild.succeeds().await;
    services[2].call(TRACE).await.succeeds().await;

    let millis = child.head.lines().find_map(|line| line.strip_prefix("grpc-timeout: ")?.strip_suffix('m'));
    assert!(millis.unwrap().parse::<u32>().unwrap() > 5_000, "the program would give up: {}", child.head);
    child.succeeds().await;
}

#[tokio::test]
async fn all_calls_of_a_chain_end_when_the_first_one_times_out() {
    let mesh = TestMesh::new();
    let (_nodes, services) = chain(&mesh).await;

    let parent = services[0].call(&format!("{TRACE}{SHORT_TIMEOUT}")).await;
    let child = services[1].call(TRACE).await;
    let grandchild = services[2].call(TRACE).await;

    for call in [grandchild, child, parent] {
        call.times_out().await;
    }
}
