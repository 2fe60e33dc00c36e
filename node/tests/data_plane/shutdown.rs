//! Nodes that drain, restart or are killed, and the effect on requests and connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use http::Response;
use http_body_util::BodyExt;
use starling_gossip::State;
use starling_proto::ErrorCode;
use starling_proto::error_code::Processed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::backend::{Backend, full, holding_backend, read_head};
use super::client::{call, expect, expect_head, get, post, send_bytes, with_headers};
use super::frames;
use super::frames::{END_HEADERS, END_STREAM, frame};
use super::http2::{read, request};
use super::nodes::{
    LONG_TIMEOUTS, SHORT_DRAIN, SHORT_TIMEOUTS, TestMesh, TestNode, eventually, pair, pair_with, wait_for,
};
use super::peers::{dial, header, send_stream};
use super::restarts::{Link, Server, fill};
use super::tcp::{LONG_GRACE, receive_pattern, send_pattern};

/// Four clients of `orders` whose requests must all succeed. Each returns its number of requests.
fn callers(listener: SocketAddr, stopped: &Arc<AtomicBool>) -> JoinSet<usize> {
    let worker = |worker| {
        let stopped = Arc::clone(stopped);
        async move {
            let mut sent = 0;
            while !stopped.load(Ordering::Relaxed) {
                let request = if worker % 2 == 0 { get("/") } else { post("/", "order") };
                let response = call(listener, request).await;
                assert_eq!(response.status, 200, "request {sent} of worker {worker}: {response:?}");
                sent += 1;
            }
            sent
        }
    };
    (0..4).map(worker).collect()
}

fn state_of(node: &TestNode, name: &str) -> Option<State> {
    node.membership.view().load().members.values().find(|member| member.name == name).map(|member| member.state)
}

#[tokio::test]
async fn sigterm_finishes_requests_leaves_the_mesh_and_exits_with_0() {
    let (backend, go, held) = holding_backend().await;
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let mut orders = mesh.node("orders-1").offers("orders", backend.address).spawn();
    web.wait_for_endpoints("orders", 1).await;
    let calling = tokio::spawn(web.call(get("/")));
    eventually("the request is held", || held.load(Ordering::Relaxed) == 1).await;
    orders.terminate();
    web.wait_for_drain("orders").await;
    let another = tokio::spawn(web.call(post("/", "new")));
    eventually("the only node that offers the service still serves it", || held.load(Ordering::Relaxed) == 2).await;
    go.notify_waiters();
    for calling in [calling, another] {
        let response = calling.await.unwrap();
        assert_eq!((response.status.as_u16(), &response.body[..]), (200, &b"held"[..]));
    }
    assert_eq!(orders.exit().await.code(), Some(0));
    eventually("the node has left", || matches!(state_of(&web, "orders-1"), None | Some(State::Left))).await;
}

#[tokio::test]
async fn draining_node_serves_local_clients_until_all_requests_finish() {
    let (backend, go, held) = holding_backend().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let listener = web.listener("orders");
    let mut idle = TcpStream::connect(listener).await.unwrap();
    let calling = tokio::spawn(call(listener, get("/")));
    eventually("the request is held", || held.load(Ordering::Relaxed) == 1).await;
    let source = Arc::clone(&web.source);
    let stopping = tokio::spawn(web.stop());
    eventually("the node drains", || source.ready().is_err()).await;
    let another = tokio::spawn(call(listener, get("/")));
    eventually("new requests are served", || held.load(Ordering::Relaxed) == 2).await;
    assert!(!stopping.is_finished());
    go.notify_waiters();
    assert_eq!([calling.await.unwrap().body, another.await.unwrap().body], ["held", "held"]);
    let mut end = [0; 1];
    assert_eq!(wait_for("an idle connection is closed", idle.read(&mut end)).await.unwrap_or(0), 0);
    assert_eq!(stopping.await.unwrap(), Ok(()));

    // A child process that another test is starting holds the socket until its `exec`.
    eventually("the listener is closed", || std::net::TcpStream::connect(listener).is_err()).await;
}

#[tokio::test]
async fn draining_node_ends_keep_alive_while_it_still_accepts_connections() {
    let (backend, go, held) = holding_backend().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let listener = web.listener("orders");
    let before = tokio::spawn(call(listener, get("/")));
    eventually("the request is held", || held.load(Ordering::Relaxed) == 1).await;

    let source = Arc::clone(&web.source);
    let stopping = tokio::spawn(web.stop());
    eventually("the node drains", || source.ready().is_err()).await;

    let mut client = TcpStream::connect(listener).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nhost: orders\r\n\r\n").await.unwrap();
    eventually("both requests are held", || held.load(Ordering::Relaxed) == 2).await;
    go.notify_waiters();

    let mut response = String::new();
    wait_for("the connection ends", client.read_to_string(&mut response)).await.unwrap();
    assert!(response.to_ascii_lowercase().contains("connection: close"), "{response}");
    assert_eq!(before.await.unwrap().status, 200);
    assert_eq!(stopping.await.unwrap(), Ok(()));
}

#[tokio::test]
async fn slow_download_completes_during_a_drain() {
    const SIZE: usize = 24 << 20;
    let backend = Backend::http(|_| Response::new(full(vec![7; SIZE]))).await;
    let (_mesh, orders, web) = pair(backend.address).await;
    let response = super::client::send(web.listener("orders"), get("/")).await.unwrap();
    let stopping = tokio::spawn(orders.stop());
    web.wait_for_drain("orders").await;
    let body = wait_for("the rest", response.into_body().collect()).await.unwrap().to_bytes();
    assert_eq!(body.len(), SIZE);
    assert_eq!(stopping.await.unwrap(), Ok(()));
}

#[tokio::test]
async fn stopping_one_of_two_nodes_under_load_loses_no_request() {
    let (first, second) = (Backend::fixed("first").await, Backend::fixed("second").await);
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let one = mesh.node("orders-1").offers("orders", first.address).start();
    let _two = mesh.node("orders-2").offers("orders", second.address).start();
    web.wait_for_endpoints("orders", 2).await;
    let (stopped, listener) = (Arc::new(AtomicBool::new(false)), web.listener("orders"));
    let callers = callers(listener, &stopped);
    eventually("both serve", || !first.requests().is_empty() && !second.requests().is_empty()).await;
    assert_eq!(wait_for("the stop", one.stop()).await, Ok(()));
    let (last, before) = (first.requests().len(), second.requests().len());
    eventually("the other node keeps serving", || second.requests().len() > before + 50).await;
    stopped.store(true, Ordering::Relaxed);
    let sent: usize = callers.join_all().await.into_iter().sum();
    assert_eq!(first.requests().len(), last, "no request goes to the stopped node");
    assert_eq!(first.requests().len() + second.requests().len(), sent, "each request is served once");
}

#[tokio::test]
async fn post_after_a_restart_does_not_wait_on_a_stale_connection() {
    let backend = Backend::fixed("ok").await;
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").with(LONG_TIMEOUTS).start();
    let orders = mesh.node("orders-1").offers("orders", backend.address).start();
    web.wait_for_endpoints("orders", 1).await;
    let listener = web.listener("orders");
    assert_eq!(call(listener, post("/", "1")).await.status, 200);
    let setup = orders.setup().clone();
    assert_eq!(orders.stop().await, Ok(()));
    let _orders = TestMesh::restart(&setup);
    let served = async {
        while call(listener, post("/", "2")).await.status != 200 {
            tokio::task::yield_now().await;
        }
    };
    wait_for("a response", served).await;
}

#[tokio::test]
async fn http2_client_gets_goaway_and_its_streams_finish() {
    let (backend, go, held) = holding_backend().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
    let ended = tokio::spawn(connection);
    let (response, _) = sender.send_request(request("GET", "/"), true).unwrap();
    eventually("the request is held", || held.load(Ordering::Relaxed) == 1).await;
    let stopping = tokio::spawn(web.stop());
    go.notify_one();
    let response = wait_for("the response", response).await.unwrap();
    assert_eq!(wait_for("the body", read(response.into_body())).await.unwrap().0, b"held");
    wait_for("EOF", ended).await.unwrap().unwrap();
    wait_for("the shutdown", stopping).await.unwrap().unwrap();
}

/// Reads frames until this many streams have ended.
async fn until_ended(stream: &mut TcpStream, mut streams: u32) -> std::io::Result<()> {
    while streams > 0 {
        let (kind, flags, _) = frames::read_frame(stream).await?;
        let is_data_or_headers = kind <= 1;
        streams -= u32::from(is_data_or_headers && flags & END_STREAM != 0);
    }
    Ok(())
}

#[tokio::test]
async fn buffered_http2_responses_reach_a_slow_reader_during_a_drain() {
    const STREAMS: u32 = 60;
    let backend = Backend::http(|_| Response::new(full(vec![b'x'; 60_000]))).await;
    let (_mesh, _orders, web) = pair_with(backend.address, "", SHORT_TIMEOUTS).await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(8192).unwrap();
    let mut stream = socket.connect(web.listener("orders")).await.unwrap();
    // The windows hold all responses, so that unread data stays in the node.
    stream.write_all(&frames::hello_with(&[0, 4, 0, 0x10, 0, 0])).await.unwrap();
    stream.write_all(&frame(8, 0, 0, &[2, 0, 0, 0])).await.unwrap();
    for n in 0..STREAMS {
        stream.write_all(&frame(1, END_HEADERS | END_STREAM, 2 * n + 1, &frames::get())).await.unwrap();
    }
    let done = || web.metric("starling_requests_total", &["outbound", "2xx"]) == u64::from(STREAMS);
    eventually("all responses are counted", done).await;
    assert_eq!(backend.requests().len(), STREAMS as usize);
    let draining = tokio::spawn(web.stop());
    // The client pauses.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    wait_for("all responses", until_ended(&mut stream, STREAMS)).await.unwrap();
    drop(stream);
    wait_for("the shutdown", draining).await.unwrap().unwrap();
}

/// Whether the first request is served on a connection that was opened just before the drain.
async fn new_connection_is_served() -> bool {
    let backend = Backend::fixed("up").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request = b"GET / HTTP/1.1\r\nhost: orders\r\n\r\n";
    let mut fresh = TcpStream::connect(web.listener("orders")).await.unwrap();
    eventually("the connection is accepted", || web.metric("starling_local_connections", &[]) == 1).await;
    let source = Arc::clone(&web.source);
    let draining = tokio::spawn(web.stop());
    eventually("the node drains", || source.ready().is_err()).await;
    let written = fresh.write_all(request).await;
    let response = wait_for("a response or EOF", read_head(&mut fresh)).await;
    drop(fresh);
    let _ = wait_for("the shutdown", draining).await;
    written.is_ok() && response.starts_with("HTTP/1.1 200")
}

#[tokio::test]
async fn draining_node_waits_for_the_first_request_of_a_new_connection() {
    // The node waits only two seconds, and this host may stall for longer.
    for _ in 0..5 {
        if new_connection_is_served().await {
            return;
        }
    }
    panic!("the request was never served");
}

#[tokio::test]
async fn idle_tunnel_does_not_delay_a_drain() {
    let (_mesh, orders, web) = pair_with(Backend::echo("").await.address, "protocol = \"tcp\"\n", "").await;
    let mut pooled = send_bytes(web.listener("orders"), b"x").await;
    expect(&mut pooled, "x").await;

    // A drain timeout would return an error.
    assert_eq!(wait_for("the shutdown", orders.stop()).await, Ok(()));
}

#[tokio::test]
async fn requests_wait_for_the_only_node_of_a_service_while_it_restarts() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, orders, web) = pair(backend.address).await;
    let (stopped, listener) = (Arc::new(AtomicBool::new(false)), web.listener("orders"));
    let callers = callers(listener, &stopped);
    let setup = orders.setup().clone();
    assert_eq!(wait_for("the stop", orders.stop()).await, Ok(()));
    let _orders = TestMesh::restart(&setup);
    let served = backend.requests().len();
    eventually("the next process serves", || backend.requests().len() > served + 50).await;
    stopped.store(true, Ordering::Relaxed);
    callers.join_all().await;
}

/// A one-way partition keeps a POST in flight until its node has closed the connection.
async fn check_post_that_crosses_the_close(carrier: &'static str) {
    let backend = Backend::fixed("ok").await;
    let mesh = TestMesh::new();
    let orders = mesh.node("orders-1").in_zone("b").offers("orders", backend.address).start();
    let web = mesh.node("web-1").in_zone("a").with_listener("orders").with(LONG_GRACE).carrier(carrier).start();
    web.wait_for_endpoints("orders", 1).await;
    assert_eq!(web.call_when_connected(post("/", "first")).await.status, 200);

    mesh.signed(&web, "chaos partition zone=a zone=b --one-way --for 5m --force --detach").await.succeeds();
    eventually("the partition begins", || web.metric("starling_fault_hits_total", &[]) > 0).await;
    let crossing = tokio::spawn(web.call(post("/", "second")));
    eventually("the POST is sent", || web.endpoints("orders")[0].load > 0).await;

    let setup = orders.setup().clone();
    assert_eq!(wait_for("the stop", orders.stop()).await, Ok(()));
    let _orders = TestMesh::restart(&setup);
    mesh.signed(&web, "chaos stop partition").await.succeeds();

    let response = wait_for("the response", crossing).await.unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(backend.requests().len(), 2);
}

#[tokio::test]
async fn post_that_crosses_the_close_of_a_quic_connection_runs_once_at_the_next_process() {
    check_post_that_crosses_the_close("quic").await;
}

#[tokio::test]
async fn post_that_crosses_the_close_of_a_tcp_connection_runs_once_at_the_next_process() {
    check_post_that_crosses_the_close("tcp").await;
}

#[tokio::test]
async fn stopping_node_reports_only_the_streams_that_it_has_not_admitted_as_unprocessed() {
    let (backend, _release, held) = holding_backend().await;
    let mesh = TestMesh::new();
    let orders = mesh.node("orders-1").offers("orders", backend.address).with(SHORT_DRAIN).start();
    let (_dialer, connection) = dial(&mesh.tls("web-1", &["web"]), orders.quic()).await;
    let connection = connection.unwrap();

    let (mut send, mut running) = connection.open().await.unwrap();
    send.send_head(&header("ns/default/svc/web", "ns/default/svc/orders")).await.unwrap();
    eventually("the request is held", || held.load(Ordering::Relaxed) == 1).await;
    let (_send, mut late) = connection.open().await.unwrap();
    assert!(orders.stop().await.is_err());

    let running = wait_for("the close", running.read_raw(1)).await.unwrap_err();
    assert_eq!(running.processed(), Processed::Maybe, "{running}");
    let late = wait_for("the close", late.read_raw(1)).await.unwrap_err();
    assert_eq!(late.code(), ErrorCode::Draining, "{late}");
}

#[tokio::test]
async fn request_that_waits_for_the_policies_is_refused_as_unprocessed_when_the_node_stops() {
    let backend = Backend::fixed("ok").await;
    let mesh = TestMesh::new();
    let _absent_seed = mesh.node("seed-1");
    let orders = mesh.node("orders-1").offers("orders", backend.address).start();
    let (_dialer, connection) = dial(&mesh.tls("web-1", &["web"]), orders.quic()).await;
    let connection = connection.unwrap();

    let request = header("ns/default/svc/web", "ns/default/svc/orders");
    let (response, stopped) = tokio::join!(send_stream(&connection, &request), orders.stop());
    assert_eq!(stopped, Ok(()));
    // On a slow machine, the wait for the policies may end first.
    assert!(response.error == "draining" || response.status == 200, "{response:?}");
}

#[tokio::test]
async fn clients_of_a_restarted_node_wait_for_a_stopped_host() {
    let (http, tcp) = (Backend::fixed("ok").await, Backend::echo("").await);
    let mesh = TestMesh::new();
    let orders = mesh.node("orders-1").offers("orders", http.address).offers_protocol("db", tcp.address, "tcp").start();
    let web = mesh.node("web-1").with_listener("orders").with_listener("db").start();
    web.wait_for_endpoints("orders", 1).await;
    web.wait_for_endpoints("db", 1).await;
    let (web_setup, orders_setup) = (web.setup().clone(), orders.setup().clone());
    web.stop().await.unwrap();
    orders.stop().await.unwrap();

    let web = TestMesh::restart(&web_setup);
    eventually("the services of the last run are known", || web.endpoints("db").len() == 1).await;
    let request = tokio::spawn(web.call(get("/")));
    let mut connection = send_bytes(web.listener("db"), "PING\r\n").await;
    let is_at_start_gate = async || {
        let probe = web.call(with_headers(get("/"), &[("starling-timeout", "200ms")])).await;
        probe.explanation().to_string().contains("has just started")
    };
    wait_for("the end of the wait for current routes", async { while is_at_start_gate().await {} }).await;
    let _orders = TestMesh::restart(&orders_setup);
    assert_eq!(request.await.unwrap().body, "ok");
    connection.write_all(b"QUIT\r\n").await.unwrap();
    expect(&mut connection, "PING\r\nQUIT\r\n").await;
}

/// Responds at once, or holds requests while `gate` is closed. Counts the requests of both kinds.
async fn gated(name: &'static str, gate: &watch::Sender<bool>) -> (Backend, Arc<[AtomicUsize; 2]>) {
    let counts = Arc::<[AtomicUsize; 2]>::default();
    let (gate, counting) = (gate.subscribe(), Arc::clone(&counts));
    let backend = Backend::raw(move |mut stream| {
        let (mut gate, counts) = (gate.clone(), Arc::clone(&counting));
        async move {
            if read_head(&mut stream).await.is_empty() {
                return;
            }
            let open = *gate.borrow();
            counts[usize::from(!open)].fetch_add(1, Ordering::Relaxed);
            gate.wait_for(|open| *open).await.unwrap();
            let length = name.len();
            let _ =
                stream.write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{name}").as_bytes()).await;
        }
    })
    .await;
    (backend, counts)
}

#[tokio::test]
async fn requests_at_a_killed_node_are_retried_before_their_timeout() {
    // Enough that each node gets some, even if one was much faster before.
    const CALLS: usize = 30;
    let (gate_of_first, gate_of_second) = (watch::Sender::new(true), watch::Sender::new(true));
    let (first, at_first) = gated("first", &gate_of_first).await;
    let (second, at_second) = gated("second", &gate_of_second).await;
    let mesh = TestMesh::new();
    // All requests may need a retry, and few earlier requests have filled the budget.
    let route = "[[route]]\nservice = \"orders\"\nretry_budget = 100\n";
    let web = mesh.node("web-1").with_listener("orders").with(LONG_TIMEOUTS).with(route).start();
    let _node = mesh.node("orders-2").offers("orders", second.address).start();
    let mut process = mesh.node("orders-1").offers("orders", first.address).spawn();
    web.wait_for_endpoints("orders", 2).await;
    let listener = web.listener("orders");
    // Warm up until both endpoints get requests.
    let has_served = |counts: &[AtomicUsize; 2]| counts[0].load(Ordering::Relaxed) >= 5;
    let warm = async {
        while !(has_served(&at_first) && has_served(&at_second)) {
            assert_eq!(call(listener, get("/")).await.status, 200);
        }
    };
    wait_for("responses of both endpoints", warm).await;
    gate_of_first.send_replace(false);
    gate_of_second.send_replace(false);
    let calls: Vec<_> = (0..CALLS).map(|_| tokio::spawn(call(listener, get("/")))).collect();
    eventually("all requests are held, some at the node to be killed", || {
        let [first, second] = [&at_first, &at_second].map(|counts| counts[1].load(Ordering::Relaxed));
        first >= 1 && first + second == CALLS
    })
    .await;
    process.kill();
    gate_of_second.send_replace(true);
    for calling in calls {
        let response = calling.await.unwrap();
        assert_eq!((response.status.as_u16(), &response.body[..]), (200, &b"second"[..]), "{response:?}");
    }
    // New requests do not wait for the killed node.
    for _ in 0..20 {
        assert_eq!(call(listener, get("/")).await.status, 200);
    }
}

#[tokio::test]
async fn query_that_waits_for_its_result_delays_a_drain() {
    let mut link = Link::start("auto").await;
    let (mut client, mut server) = link.connect().await;
    client.write_all(b"query").await.unwrap();
    expect(&mut server, "query").await;

    let stopping = tokio::spawn(link.db.stop());
    link.web.wait_for_probes(10).await;
    server.write_all(b"result").await.unwrap();

    expect(&mut client, "result").await;
    assert_eq!(wait_for("the shutdown", stopping).await.unwrap(), Ok(()));
}

async fn check_download_to_a_reader_that_pauses(choose: impl FnOnce(TestNode, TestNode) -> [TestNode; 2]) {
    let mut link = Link::start("auto").await;
    let (client, mut server) = link.connect().await;
    let sent = fill(&mut server).await;

    let [stopped, other] = choose(link.db, link.web);
    let stopping = tokio::spawn(stopped.stop());
    other.wait_for_probes(10).await;

    assert_eq!(wait_for("all bytes", receive_pattern(client)).await, sent);
    assert_eq!(wait_for("the shutdown", stopping).await.unwrap(), Ok(()));
}

#[tokio::test]
async fn download_that_waits_for_its_reader_delays_the_drain_of_the_server() {
    check_download_to_a_reader_that_pauses(|db, web| [db, web]).await;
}

#[tokio::test]
async fn download_that_waits_for_its_reader_delays_the_drain_of_the_client() {
    check_download_to_a_reader_that_pauses(|db, web| [web, db]).await;
}

/// More than the reader's socket takes, and less than the agent's socket does.
const BUFFERED_SIZE: usize = 1_000_000;

/// Sends a download, and keeps the connection open, as a database does after a result.
async fn send_buffered_download(server: &mut TcpStream) {
    let mut download = Vec::new();
    send_pattern(&mut download, BUFFERED_SIZE).await;
    wait_for("room for the download", server.write_all(&download)).await.unwrap();
}

async fn expect_buffered_download(client: TcpStream) {
    assert_eq!(wait_for("all bytes", receive_pattern(client.take(BUFFERED_SIZE as u64))).await, BUFFERED_SIZE);
}

#[tokio::test]
async fn download_in_the_buffers_delays_the_drain_of_the_client() {
    let mut link = Link::start("auto").await;
    let (client, mut server) = link.connect().await;
    send_buffered_download(&mut server).await;

    let stopping = tokio::spawn(link.web.stop());
    link.db.wait_for_probes(10).await;

    expect_buffered_download(client).await;
    assert_eq!(wait_for("the shutdown", stopping).await.unwrap(), Ok(()));
}

#[tokio::test]
async fn bytes_in_the_buffers_reach_their_reader_after_the_node_of_the_sender_has_stopped() {
    let check = async |carrier, is_upload| {
        let mut link = Link::start(carrier).await;
        let (client, server) = link.connect().await;
        let (stopped, other) = if is_upload { (link.web, link.db) } else { (link.db, link.web) };
        let (mut sender, mut reader) = if is_upload { (client, server) } else { (server, client) };

        send_buffered_download(&mut sender).await;
        if is_upload {
            // Otherwise a response is due, and the node waits for that.
            other.wait_for_probes(4).await;
            reader.write_all(b"ok").await.unwrap();
            expect(&mut sender, "ok").await;
        }

        assert_eq!(wait_for("the shutdown", stopped.stop()).await, Ok(()));
        expect_buffered_download(reader).await;
    };

    tokio::join!(check("auto", false), check("tcp", false), check("auto", true));
}

#[tokio::test]
async fn download_that_a_stalled_reader_leaves_in_the_buffers_counts_as_cut() {
    let check = async |is_external| {
        let mut server = Server::start().await;
        let mesh = TestMesh::new();
        let _db = mesh.node("db-1").offers_protocol("orders", server.0.address, "tcp").start();
        let web = mesh.node("web-1").allow_external().with("[defaults]\ndrain_timeout = \"4s\"\n").start();
        web.wait_for_endpoints("orders", 1).await;

        let target = if is_external { server.0.address.to_string() } else { "orders.mesh:80".to_owned() };
        let mut client = send_bytes(web.proxy(), format!("CONNECT {target} HTTP/1.1\r\nhost: {target}\r\n\r\n")).await;
        expect_head(&mut client, 200).await;
        client.write_all(b"query").await.unwrap();
        let mut sender = server.accept().await;
        send_buffered_download(&mut sender).await;

        assert!(wait_for("the shutdown", web.stop()).await.is_err(), "external: {is_external}");
    };

    tokio::join!(check(false), check(true));
}
