//! A new process takes over from a running one, which finishes its open calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use bytes::Bytes;
use http::Response;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;

use super::authorization::deny_all;
use super::backend::{Backend, read_head};
use super::client::{call, expect, expect_head, post, read_rest, send_bytes};
use super::grpc::buy;
use super::http2::{connect, h2_backend};
use super::nodes::{Process, SHORT_DRAIN, TestMesh, eventually, wait_for};
use super::udp;

const CHUNKED: &str = "transfer-encoding: chunked\r\n\r\n";

/// Responds to `/stream` with the chunks of the request, and to other requests with `ok`. Counts those.
pub(crate) async fn backend() -> (Backend, Arc<AtomicUsize>) {
    let runs = Arc::<AtomicUsize>::default();
    let counted = Arc::clone(&runs);
    let backend = Backend::raw(move |mut stream| {
        let runs = Arc::clone(&counted);
        async move {
            loop {
                let head = read_head(&mut stream).await;
                if head.is_empty() {
                    return;
                }
                if head.contains("/stream") {
                    let _ = stream.write_all(format!("HTTP/1.1 200 OK\r\n{CHUNKED}").as_bytes()).await;
                    let (mut from, mut to) = stream.split();
                    let _ = tokio::io::copy(&mut from, &mut to).await;
                    return;
                }
                runs.fetch_add(1, Relaxed);
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await;
            }
        }
    })
    .await;
    (backend, runs)
}

/// An upload and its response, both in progress.
pub(crate) struct Stream(TcpStream);

impl Stream {
    pub(crate) async fn open(listener: SocketAddr) -> Self {
        let head = format!("POST /stream HTTP/1.1\r\nhost: orders\r\n{CHUNKED}1\r\nx\r\n");
        let mut stream = send_bytes(listener, head).await;
        expect_head(&mut stream, 200).await;
        expect(&mut stream, "1\r\nx\r\n").await;
        Self(stream)
    }

    pub(crate) async fn assert_works(&mut self) {
        self.0.write_all(b"1\r\ny\r\n").await.unwrap();
        expect(&mut self.0, "1\r\ny\r\n").await;
    }

    async fn finish(&mut self) {
        self.0.write_all(b"0\r\n\r\n").await.unwrap();
        assert_eq!(read_rest(&mut (&mut self.0).take(5)).await, "0\r\n\r\n");
    }

    async fn assert_cut(mut self) {
        let read = wait_for("the end of the stream", self.0.read(&mut [0])).await;
        assert!(!matches!(read, Ok(1)), "{read:?}");
    }
}

/// Clients whose POSTs must all succeed.
pub(crate) struct Load(JoinSet<usize>, Arc<AtomicBool>);

impl Load {
    pub(crate) fn start(listener: SocketAddr) -> Self {
        let is_stopped = Arc::<AtomicBool>::default();
        let client = |_| {
            let is_stopped = Arc::clone(&is_stopped);
            async move {
                let mut sent = 0;
                let mut ticks = tokio::time::interval(std::time::Duration::from_millis(20));
                while !is_stopped.load(Relaxed) {
                    ticks.tick().await;
                    let response = call(listener, post("/", "")).await;
                    assert_eq!(response.status, 200, "{response:?}");
                    sent += 1;
                }
                sent
            }
        };
        Self((0..2).map(client).collect(), is_stopped)
    }

    /// Returns the number of requests.
    pub(crate) async fn stop(self) -> usize {
        self.1.store(true, Relaxed);
        self.0.join_all().await.into_iter().sum()
    }
}

impl Process {
    fn start_successor(&self) -> Self {
        self.start_next(&["--take-over"])
    }

    /// Starts the next process of the node.
    fn start_next(&self, options: &[&str]) -> Self {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let log = self.setup.dir.join(format!("successor-{}.log", STARTED.fetch_add(1, Relaxed)));

        let mut command = self.setup.node.agent_command(&[]);
        let agent = starling_launcher::Process::start(command.args(options), "the successor", &log).unwrap();
        Self { agent, setup: self.setup.clone() }
    }

    /// Returns the next process once it is ready.
    pub(crate) async fn take_over(&self) -> Self {
        let next = self.start_successor();
        next.wait_for_log(" ready ").await;
        next
    }

    pub(crate) async fn wait_for_log(&self, text: &str) {
        eventually(&format!("'{text}' in the log"), || self.agent.log().contains(text)).await;
    }

    /// The number of open calls of each retired process.
    fn retired(&self) -> Vec<u64> {
        let status = self.setup.node.json(&["status"]);
        let retired = status["retired"].as_array().into_iter().flatten();
        retired.map(|process| &process["open_calls"]).filter_map(Value::as_u64).collect()
    }

    fn edit(&self, edit: impl FnOnce(String) -> String) {
        let path = self.setup.node.config();
        std::fs::write(path, edit(std::fs::read_to_string(path).unwrap())).unwrap();
    }
}

/// A process with the only instance of `orders`, and one that calls it.
async fn pair(mesh: &TestMesh, orders: &Backend, config: &str) -> [Process; 2] {
    let server = mesh.node("orders-1").offers_protocol("orders", orders.address, "http").with(config).spawn();
    let caller = mesh.node("web-1").with_listener("orders").with(config).spawn();
    caller.wait_for_endpoints("orders", 1).await;
    [server, caller]
}

async fn assert_echoes(connection: &mut TcpStream) {
    connection.write_all(b"ping").await.unwrap();
    expect(connection, "ping").await;
}

async fn check_all_traffic(carrier: &'static str) {
    let (orders, runs) = backend().await;
    let db = Backend::echo("").await;
    let events = h2_backend(|request, mut respond| async move {
        let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
        let mut stream = respond.send_response(head, false).unwrap();
        let mut ticks = tokio::time::interval(std::time::Duration::from_millis(100));
        while stream.send_data(Bytes::from_static(&[0; 5]), false).is_ok() {
            ticks.tick().await;
        }
        drop(request);
    })
    .await;

    let mesh = TestMesh::new();
    let server = mesh.node("orders-1").offers_protocol("orders", orders.address, "http");
    let server = server.offers_protocol("db", db.address, "tcp").offers_protocol("events", events.address, "grpc");
    let mut server = server.carrier(carrier).spawn();
    let caller = mesh.node("web-1").with_listener("orders").with_listener("db").with_listener("events");
    let mut caller = caller.carrier(carrier).spawn();
    for service in ["orders", "db", "events"] {
        caller.wait_for_endpoints(service, 1).await;
    }

    let mut stream = Stream::open(caller.listener("orders")).await;
    let mut connection = TcpStream::connect(caller.listener("db")).await.unwrap();
    assert_echoes(&mut connection).await;
    let mut sender = connect(caller.listener("events")).await;
    let mut messages = buy(&mut sender, &[]).await.into_body();
    let load = Load::start(caller.listener("orders"));

    let next_server = server.take_over().await;
    stream.assert_works().await;
    let next_caller = caller.take_over().await;
    eventually("only the two streams remain", || next_server.retired() == [2] && next_caller.retired() == [2]).await;

    stream.assert_works().await;
    while futures_util::FutureExt::now_or_never(messages.data()).is_some_and(|data| data.unwrap().is_ok()) {}
    wait_for("a further message", messages.data()).await.unwrap().unwrap();

    stream.finish().await;
    drop((stream, messages, sender));
    assert_eq!((server.exit().await.code(), caller.exit().await.code()), (Some(0), Some(0)));

    assert_echoes(&mut connection).await;
    assert_eq!(load.stop().await, runs.load(Relaxed));
    eventually("no process is listed", || next_server.retired().is_empty()).await;
}

#[tokio::test]
async fn all_traffic_continues_over_quic() {
    check_all_traffic("quic").await;
}

#[tokio::test]
async fn all_traffic_continues_over_tcp() {
    check_all_traffic("tcp").await;
}

#[tokio::test]
async fn next_request_after_a_long_response_keeps_the_retired_process_running() {
    let (orders, _) = backend().await;
    let mesh = TestMesh::new();
    let [_server, caller] = pair(&mesh, &orders, "").await;
    let mut stream = Stream::open(caller.listener("orders")).await;
    let mut idle = send_bytes(caller.listener("orders"), "GET / HTTP/1.1\r\nhost: orders\r\n\r\n").await;
    expect_head(&mut idle, 200).await;

    let next = caller.take_over().await;
    assert_eq!(read_rest(&mut idle).await, "ok", "the time for stragglers ends");
    stream.finish().await;
    eventually("no call is reported", || next.retired().iter().all(|calls| *calls == 0)).await;

    stream
        .0
        .write_all(format!("POST /stream HTTP/1.1\r\nhost: orders\r\n{CHUNKED}1\r\nx\r\n").as_bytes())
        .await
        .unwrap();
    assert!(expect_head(&mut stream.0, 200).await.contains("close"));
    eventually("the call is reported", || next.retired() == [1]).await;
    assert!(!caller.agent.log().contains("stopped"));
}

#[tokio::test]
async fn start_that_would_fail_leaves_the_running_process_alone() {
    let mesh = TestMesh::new();
    let first = mesh.node("web-1").spawn();
    first.wait_for_log(" ready ").await;
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = format!("admin.listen={}", taken.local_addr().unwrap());

    let config = first.setup.node.config().display();
    for setting in [&taken, &format!("admin.socket={config}/admin.sock")] {
        let second = first.setup.node.agent_command(&[]).args(["--take-over", "--set", setting]).output().unwrap();
        assert!(String::from_utf8_lossy(&second.stderr).contains("admin."), "{second:?}");
        assert!(first.setup.node.json(&["status"]).is_object(), "{setting}");
    }

    first.setup.starling(&format!("validate --restart -c {config} --set {taken}")).await.fails(1, "cannot listen");
}

#[tokio::test]
async fn process_without_a_successor_does_not_serve_with_outdated_policies_for_ever() {
    let (orders, _) = backend().await;
    let mesh = TestMesh::new();
    let [mut server, caller] = pair(&mesh, &orders, "").await;
    let _stream = Stream::open(caller.listener("orders")).await;

    server.take_over().await.kill();
    server.exit().await;
    assert!(server.agent.log().contains("the policies may be outdated"), "{}", server.agent.log());
}

#[tokio::test]
async fn strict_primary_takes_connections_throughout() {
    let db = Backend::echo("hello").await;
    let mesh = TestMesh::new();
    let strict = "health = { tcp = true, strict = true }\n";
    let mut server = mesh.node("db-1").offers_protocol("db", db.address, "tcp").with(strict).spawn();
    let caller = mesh.node("web-1").with_listener("db").start();
    caller.wait_for_endpoints("db", 1).await;

    let mut session = TcpStream::connect(caller.listener("db")).await.unwrap();
    expect(&mut session, "hello").await;

    let _next = server.start_successor();
    let mut calls = tokio::time::interval(std::time::Duration::from_millis(10));
    while server.agent.is_running() {
        calls.tick().await;
        assert_eq!(caller.endpoint_state("db").as_deref(), Some("ready"));
        expect(&mut TcpStream::connect(caller.listener("db")).await.unwrap(), "hello").await;
        assert_echoes(&mut session).await;
    }
    assert_echoes(&mut session).await;
}

#[tokio::test]
async fn udp_listener_and_a_changed_listener_serve_afterwards() {
    let mesh = TestMesh::new();
    let (orders, _) = backend().await;
    let _names = udp::names(&mesh, udp::echo().await);
    let web = udp::web(&mesh).offers("orders", orders.address).with_listener("orders").spawn();
    web.wait_for_endpoints("names", 1).await;

    let before = web.listener("orders");
    let after = SocketAddr::new(before.ip(), before.port() + 1);
    web.edit(|config| config.replace(&before.to_string(), &after.to_string()));
    let _next = web.take_over().await;

    assert_eq!(call(after, post("/", "")).await.status, 200);
    eventually("the old address is closed", || std::net::TcpStream::connect(before).is_err()).await;
    for _ in 0..8 {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect((web.setup.ip, udp::UDP_LISTENER)).await.unwrap();
        assert_eq!(udp::round_trip(&socket, b"name").await, b"name");
    }
}

#[tokio::test]
async fn retired_process_obeys_a_deny_policy() {
    let (orders, _) = backend().await;
    let mesh = TestMesh::new();
    let admin = mesh.node("admin-1").start();
    let [server, caller] = pair(&mesh, &orders, "").await;
    let mut stream = Stream::open(caller.listener("orders")).await;

    let _next = server.take_over().await;
    stream.assert_works().await;
    mesh.apply(&admin, "orders", Some(&deny_all("orders"))).await;
    stream.assert_cut().await;
}

#[tokio::test]
async fn retired_process_obeys_a_revocation() {
    let (orders, _) = backend().await;
    let mesh = TestMesh::new();
    let admin = mesh.node("admin-1").start();
    let [server, mut caller] = pair(&mesh, &orders, "[mesh]\noutage_grace = \"10m\"\n").await;
    let _stream = Stream::open(caller.listener("orders")).await;

    let next = server.take_over().await;
    eventually("the stream is reported", || next.retired() == [1]).await;
    // The revoked node cannot end the stream by itself.
    caller.agent.stop();
    let revoked = mesh.signed(&admin, "revoke web-1").await;
    eventually(&format!("the stream ends after {revoked:?}"), || next.retired().is_empty()).await;
}

#[tokio::test]
async fn streams_outlast_successors_that_fail_at_each_step() {
    let (orders, _) = backend().await;
    let mesh = TestMesh::new();
    let [server, caller] = pair(&mesh, &orders, "").await;
    let mut stream = Stream::open(caller.listener("orders")).await;

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listener = format!("\n[[listener]]\naddress = \"{}\"\nservice = \"orders\"\n", taken.local_addr().unwrap());
    server.edit(|config| config + &listener);
    assert!(!server.start_successor().exit().await.success());
    assert!(server.setup.node.json(&["status"]).is_object(), "the first process is unaffected");
    server.edit(|config| config.replace(&listener, ""));

    let mut after_release = server.start_successor();
    server.wait_for_log("the next process takes over").await;
    after_release.kill();
    stream.assert_works().await;

    server.take_over().await.kill();
    let last = server.take_over().await;
    stream.assert_works().await;
    assert_eq!(call(caller.listener("orders"), post("/", "")).await.status, 200);
    eventually("the first process is listed", || last.retired() == [1]).await;
}

#[tokio::test]
async fn fourth_retired_process_stops_the_oldest_and_a_stop_ends_all() {
    let (orders, _) = backend().await;
    let mesh = TestMesh::new();
    let [server, caller] = pair(&mesh, &orders, SHORT_DRAIN).await;

    let mut processes = vec![caller];
    let mut streams = Vec::new();
    for _ in 0..5 {
        let active = processes.last().unwrap();
        streams.push(Stream::open(active.listener("orders")).await);
        let next = active.take_over().await;
        processes.push(next);
    }

    for stream in streams.drain(..2) {
        stream.assert_cut().await;
    }
    eventually("three processes remain", || processes[5].retired() == [1; 3]).await;
    for stream in &mut streams {
        stream.assert_works().await;
    }

    processes[5].terminate();
    for process in processes.iter_mut().rev() {
        assert_eq!(process.exit().await.code(), Some(0), "{}", process.agent.log());
    }
    drop(server);
}

#[tokio::test]
async fn idle_retired_processes_do_not_displace_one_with_a_stream() {
    let (orders, _) = backend().await;
    let mesh = TestMesh::new();
    let [_server, caller] = pair(&mesh, &orders, SHORT_DRAIN).await;
    let mut stream = Stream::open(caller.listener("orders")).await;

    let mut processes = vec![caller];
    for _ in 0..4 {
        let next = processes.last().unwrap().take_over().await;
        processes.push(next);
    }

    for idle in &mut processes[1..4] {
        assert_eq!(idle.exit().await.code(), Some(0));
    }
    eventually("only the first process remains", || processes[4].retired() == [1]).await;
    stream.assert_works().await;
}

#[tokio::test]
async fn stream_ends_after_the_grace() {
    let (orders, _) = backend().await;
    let mesh = TestMesh::new();
    let [mut server, caller] = pair(&mesh, &orders, "[node]\nupgrade_grace = \"1s\"\n").await;
    let stream = Stream::open(caller.listener("orders")).await;

    let _next = server.take_over().await;
    stream.assert_cut().await;
    assert_eq!(server.exit().await.code(), Some(0));
}

#[tokio::test]
async fn changed_number_of_threads_restarts_with_the_open_connections() {
    let db = Backend::echo("").await;
    let mesh = TestMesh::new();
    let _server = mesh.node("db-1").offers_protocol("db", db.address, "tcp").start();
    let mut caller = mesh.node("web-1").with_listener("db").with("[node]\nshards = 3\n").spawn();
    caller.wait_for_endpoints("db", 1).await;
    let mut connection = TcpStream::connect(caller.listener("db")).await.unwrap();
    assert_echoes(&mut connection).await;

    caller.edit(|config| config.replace("shards = 3", "shards = 2"));
    let next = caller.take_over().await;

    assert!(next.agent.log().contains("node.shards has changed"), "{}", next.agent.log());
    assert_eq!(caller.exit().await.code(), Some(0));
    assert_echoes(&mut connection).await;
}

#[tokio::test]
async fn second_agent_without_the_option_leaves_the_first_alone() {
    let mesh = TestMesh::new();
    let first = mesh.node("web-1").spawn();
    first.wait_for_log(" ready ").await;

    let second = first.setup.node.agent_command(&[]).output().unwrap();
    assert!(String::from_utf8_lossy(&second.stderr).contains("is in use"), "{second:?}");
    assert!(first.setup.node.json(&["status"]).is_object());
}

#[tokio::test]
async fn agent_without_the_option_succeeds_a_killed_one_beside_a_retired_process() {
    let (orders, _) = backend().await;
    let mesh = TestMesh::new();
    let [server, caller] = pair(&mesh, &orders, "").await;
    let mut stream = Stream::open(caller.listener("orders")).await;
    server.take_over().await.kill();

    let last = server.start_next(&[]);
    last.wait_for_log(" ready ").await;
    stream.assert_works().await;
    assert_eq!(call(caller.listener("orders"), post("/", "")).await.status, 200);
}

/// A program that answers each request after it has called `orders` through this listener.
async fn middle_tier(orders: SocketAddr) -> Backend {
    Backend::raw(move |mut stream| async move {
        while !read_head(&mut stream).await.is_empty() {
            tokio::time::sleep(std::time::Duration::from_millis(300)).await;
            let status = call(orders, post("/", "")).await.status.as_u16();
            let _ = stream.write_all(format!("HTTP/1.1 {status} \r\ncontent-length: 0\r\n\r\n").as_bytes()).await;
        }
    })
    .await
}

#[tokio::test]
async fn requests_that_call_another_service_survive_a_takeover_and_a_restart() {
    let (orders, runs) = backend().await;
    let mesh = TestMesh::new();
    let front = mesh.node("front-1").offers("orders", orders.address).with_listener("web").start();
    let listener = SocketAddr::new(front.setup().ip, 9100);
    let web = middle_tier(listener).await;

    let calls =
        format!("[[listener]]\naddress = \"{listener}\"\nservice = \"orders\"\n[defaults]\ndrain_timeout = \"4s\"\n");
    let mut first = mesh.node("web-1").offers("web", web.address).with(&calls).spawn();
    first.wait_for_endpoints("orders", 1).await;
    front.wait_for_endpoints("web", 1).await;
    let loads = [(); 2].map(|()| Load::start(front.listener("web")));

    let mut second = first.take_over().await;
    first.exit().await;

    second.edit(|config| config.replace("shards = 1", "shards = 2"));
    let _third = second.take_over().await;
    second.exit().await;
    assert!(second.agent.log().contains("whole=true") && !second.agent.log().contains("retired:"));

    let sent: usize = futures_util::future::join_all(loads.map(Load::stop)).await.into_iter().sum();
    assert_eq!(sent, runs.load(Relaxed));
}
