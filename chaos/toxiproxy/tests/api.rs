//! The API and its proxies over real sockets.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use socket2::SockRef;
use starling_toxiproxy::Server;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

const HOUR_MS: u64 = 3_600_000;
const TOXICS: &str = "/proxies/db/toxics";

/// Port 0 on a loopback address of its own, so that no other test takes a port that this one releases.
fn unused_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let process = std::process::id().to_le_bytes()[0];
    (Ipv4Addr::new(127, 84, process, NEXT.fetch_add(1, Ordering::Relaxed)), 0).into()
}

/// A server with the proxy `db`, and the upstream of that proxy.
struct Rig {
    api: SocketAddr,
    listen: SocketAddr,
    upstream: TcpListener,
    server: AbortOnDropHandle<()>,
}

impl Rig {
    async fn start() -> Self {
        let upstream = TcpListener::bind(unused_address()).await.unwrap();
        let server = Server::bind(unused_address()).await.unwrap();
        let config = json!([{ "name": "db", "listen": unused_address(), "upstream": upstream.local_addr().unwrap() }]);
        server.populate(config.to_string().as_bytes()).await.unwrap();
        let api = server.address();
        let mut rig = Self { api, listen: api, upstream, server: AbortOnDropHandle::new(tokio::spawn(server.run())) };
        rig.listen = rig.get("/proxies/db").await["listen"].as_str().unwrap().parse().unwrap();
        rig
    }

    async fn send(&self, method: &str, path: &str, headers: &str, body: &str) -> (u16, Value) {
        let mut stream = TcpStream::connect(self.api).await.unwrap();
        let length = body.len();
        let request = format!("{method} {path} HTTP/1.0\r\ncontent-length: {length}\r\n{headers}\r\n{body}");
        stream.write_all(request.as_bytes()).await.unwrap();
        let response = read_all(&mut stream).await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
    }

    async fn call(&self, method: &str, path: &str) -> (u16, Value) {
        self.send(method, path, "", "").await
    }

    async fn get(&self, path: &str) -> Value {
        let (status, body) = self.call("GET", path).await;
        assert_eq!(status, 200, "{body}");
        body
    }

    async fn post(&self, path: &str, body: Value) -> (u16, Value) {
        self.send("POST", path, "", &body.to_string()).await
    }

    async fn add(&self, toxic: Value) -> Value {
        let (status, body) = self.post(TOXICS, toxic).await;
        assert_eq!(status, 200, "{body}");
        body
    }

    /// Returns the client's and the server's end of a connection through `db`.
    async fn connect(&self) -> (TcpStream, TcpStream) {
        (TcpStream::connect(self.listen).await.unwrap(), self.upstream.accept().await.unwrap().0)
    }
}

async fn read_all(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

async fn passes(from: &mut TcpStream, to: &mut TcpStream) -> bool {
    from.write_u8(7).await.is_ok() && to.read_u8().await.is_ok()
}

/// Writes until the connection blocks, and returns the number of bytes.
async fn fill(stream: &mut TcpStream) -> usize {
    let data = vec![7; 1 << 20];
    let mut sent = 0;
    while let Ok(written) = timeout(Duration::from_millis(50), stream.write(&data)).await {
        sent += written.unwrap();
    }
    sent
}

async fn is_refused(address: SocketAddr) -> bool {
    TcpStream::connect(address).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

fn error(status: u16, message: &str) -> (u16, Value) {
    (status, json!({ "error": message, "status": status }))
}

#[tokio::test]
async fn proxy_is_created_listed_and_deleted() {
    let rig = Rig::start().await;
    let (status, proxy) = rig.post("/proxies", json!({ "Name": "a b", "upstream": ":1", "enabled": null })).await;
    let listen: SocketAddr = proxy["listen"].as_str().unwrap().parse().unwrap();
    assert!(listen.ip().is_loopback() && listen.port() != 0);
    assert_eq!(status, 201);
    assert_eq!(proxy, json!({ "name": "a b", "listen": listen, "upstream": ":1", "enabled": true, "toxics": [] }));
    assert_eq!(rig.get("/proxies").await["a b"], proxy);
    assert_eq!(rig.call("DELETE", "/proxies/a%20b").await, (204, Value::Null));
    assert_eq!(rig.call("GET", "/proxies/a%20b").await, error(404, "proxy not found"));
    assert!(rig.get("/version").await["version"].as_str().unwrap().starts_with("2."));
}

#[tokio::test]
async fn bad_requests_get_the_errors_of_toxiproxy() {
    let rig = Rig::start().await;
    rig.add(json!({ "type": "latency" })).await;
    let stream = "stream was invalid, can be either upstream or downstream";
    for (path, body, status, message) in [
        ("/proxies", json!({}), 400, "missing required field: name"),
        ("/proxies", json!({ "name": "a" }), 400, "missing required field: upstream"),
        ("/proxies", json!({ "name": "db", "upstream": ":1" }), 409, "proxy already exists"),
        ("/populate", json!([{ "name": "a", "upstream": ":1" }, {}]), 400, "missing required field: name at proxy 2"),
        ("/proxies/a/toxics", json!({ "type": "latency" }), 404, "proxy not found"),
        (TOXICS, json!({ "type": "latency" }), 409, "toxic already exists"),
        (TOXICS, json!({ "type": "lag" }), 400, "invalid toxic type"),
        (TOXICS, json!({ "type": "latency", "stream": "both" }), 400, stream),
        ("/proxies/db/toxics/a", json!({}), 404, "toxic not found"),
        ("/version", json!({}), 405, "method not allowed"),
        ("/toxics", json!({}), 404, "route not found"),
    ] {
        assert_eq!(rig.post(path, body).await, error(status, message));
    }
    for body in [
        "",
        &"[".repeat(10_000),
        r#"{"type": "timeout", "attributes": {"timeout": "1"}}"#,
        r#"{"type": "timeout", "attributes": {"timeout": 1e30}}"#,
        r#"{"type": "loss", "attributes": {"percent": 101}}"#,
        r#"{"type": "http", "attributes": {"status": 99}}"#,
    ] {
        let (status, refusal) = rig.send("POST", TOXICS, "", body).await;
        assert!(status == 400 && refusal["error"].as_str().unwrap().starts_with("bad request body: "), "{refusal}");
    }
}

#[tokio::test]
async fn toxic_has_defaults_and_update_keeps_absent_attributes() {
    let rig = Rig::start().await;
    let mut toxic = json!({
        "name": "latency_downstream", "type": "latency", "stream": "downstream", "toxicity": 1.0,
        "attributes": { "latency": 0, "jitter": 5 },
    });
    assert_eq!(rig.add(json!({ "type": "latency", "attributes": { "jitter": 5, "unknown": 1 } })).await, toxic);
    toxic["attributes"]["latency"] = json!(9);
    toxic["toxicity"] = json!(0.5);
    let path = "/proxies/db/toxics/latency_downstream";
    let update = r#"{"toxicity": 0.5, "attributes": {"latency": 9}}"#;
    assert_eq!(rig.send("PATCH", path, "", update).await, (200, toxic.clone()));
    assert_eq!(rig.get(path).await, toxic);
    assert_eq!(rig.get(TOXICS).await, json!([toxic]));
    assert_eq!(rig.call("DELETE", path).await.0, 204);
    assert_eq!(rig.get(TOXICS).await, json!([]));
}

#[tokio::test]
async fn populate_replaces_only_proxies_whose_addresses_differ() {
    let rig = Rig::start().await;
    rig.add(json!({ "type": "latency" })).await;
    let (mut client, mut server) = rig.connect().await;
    let mut proxy = rig.get("/proxies/db").await;
    assert_eq!(rig.post("/populate", json!([proxy])).await, (201, json!({ "proxies": [proxy] })));
    assert!(passes(&mut client, &mut server).await);

    proxy["upstream"] = json!(unused_address());
    let (_, replaced) = rig.post("/populate", json!([proxy])).await;
    proxy["toxics"] = json!([]);
    assert_eq!(replaced, json!({ "proxies": [proxy] }));
    assert_eq!(read_all(&mut client).await, "");
}

#[tokio::test]
async fn populate_keeps_a_proxy_whose_replacement_cannot_listen() {
    let rig = Rig::start().await;
    let mut proxy = rig.get("/proxies/db").await;

    let replacement = json!([{ "name": "db", "listen": rig.api, "upstream": proxy["upstream"] }]);
    assert_eq!(rig.post("/populate", replacement).await.0, 500);

    proxy["enabled"] = json!(false);
    assert_eq!(rig.get("/proxies/db").await, proxy);
}

#[tokio::test]
async fn noop_passes_data() {
    let rig = Rig::start().await;
    let toxic = rig.add(json!({ "type": "noop", "attributes": { "unknown": 1 } })).await;
    assert_eq!(toxic["attributes"], json!({}));

    let (mut client, mut server) = rig.connect().await;
    assert!(passes(&mut server, &mut client).await);
}

#[tokio::test]
async fn rate_of_zero_holds_a_request_until_the_toxic_is_removed() {
    let rig = Rig::start().await;
    let (mut client, mut server) = rig.connect().await;
    rig.add(json!({ "name": "cut", "type": "bandwidth", "stream": "upstream", "attributes": { "rate": 0 } })).await;

    client.write_all(b"request").await.unwrap();
    client.shutdown().await.unwrap();
    assert!(passes(&mut server, &mut client).await);
    assert!(timeout(Duration::from_millis(100), server.read_u8()).await.is_err());

    assert_eq!(rig.call("DELETE", "/proxies/db/toxics/cut").await.0, 204);
    assert_eq!(read_all(&mut server).await, "request");
}

#[tokio::test]
async fn reset_by_the_client_closes_a_server_whose_data_is_discarded() {
    let rig = Rig::start().await;
    rig.add(json!({ "type": "timeout" })).await;
    let (mut client, mut server) = rig.connect().await;
    assert!(passes(&mut client, &mut server).await);

    SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
    drop(client);

    let write_until_closed = async { while server.write_all(&[7; 1024]).await.is_ok() {} };
    timeout(Duration::from_secs(30), write_until_closed).await.expect("the connection stays open");
}

#[tokio::test]
async fn listen_name_matches_its_resolved_address() {
    let rig = Rig::start().await;
    let (_, proxy) = rig.post("/proxies/db", json!({ "listen": "localhost:0" })).await;
    let port = proxy["listen"].as_str().unwrap().strip_prefix("127.0.0.1:").unwrap();
    rig.add(json!({ "type": "latency" })).await;
    let same = json!([{ "name": "db", "listen": format!("localhost:{port}"), "upstream": proxy["upstream"] }]);
    assert_eq!(rig.post("/populate", same).await.1["proxies"][0]["toxics"][0]["type"], "latency");
    assert!(is_refused(rig.listen).await);
}

#[tokio::test]
async fn disabled_proxy_closes_connections_and_reset_restores_its_port() {
    let rig = Rig::start().await;
    let (mut client, mut server) = rig.connect().await;
    rig.add(json!({ "type": "timeout" })).await;
    assert_eq!(rig.post("/proxies/db", json!({ "enabled": false })).await.1["enabled"], false);
    assert!(is_refused(rig.listen).await);
    assert_eq!(read_all(&mut client).await + &read_all(&mut server).await, "");
    assert_eq!(rig.call("POST", "/reset").await.0, 204);
    let (mut client, mut server) = rig.connect().await;
    assert!(passes(&mut server, &mut client).await);
}

#[tokio::test]
async fn unreachable_upstream_closes_the_client() {
    let Rig { listen, upstream, server: _server, .. } = Rig::start().await;
    drop(upstream);
    assert_eq!(read_all(&mut TcpStream::connect(listen).await.unwrap()).await, "");
}

#[tokio::test]
async fn half_closed_client_gets_its_response() {
    let rig = Rig::start().await;
    let (mut client, mut server) = rig.connect().await;
    client.shutdown().await.unwrap();
    assert_eq!(read_all(&mut server).await, "");
    server.write_all(b"response").await.unwrap();
    drop(server);
    assert_eq!(read_all(&mut client).await, "response");
}

#[tokio::test]
async fn dead_client_does_not_block_a_writing_server() {
    let rig = Rig::start().await;
    let (mut client, mut server) = rig.connect().await;
    fill(&mut client).await;
    fill(&mut server).await;
    drop(client);
    let response = vec![7; 32 << 20];
    assert!(timeout(Duration::from_secs(30), server.write_all(&response)).await.is_ok());
}

#[tokio::test]
async fn reset_peer_resets_both_ends_of_an_open_connection() {
    let rig = Rig::start().await;
    let (mut client, mut server) = rig.connect().await;
    rig.add(json!({ "type": "reset_peer", "stream": "upstream" })).await;
    assert!(passes(&mut server, &mut client).await);
    client.write_u8(7).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(server.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn toxicity_selects_a_share_of_the_connections() {
    let rig = Rig::start().await;
    rig.add(json!({ "type": "limit_data" })).await;
    for (toxicity, expected) in [(0.0, 50..=50), (0.5, 1..=49), (1.0, 0..=0)] {
        rig.post("/proxies/db/toxics/limit_data_downstream", json!({ "toxicity": toxicity })).await;
        let mut passed = 0;
        for _ in 0..50 {
            let (mut client, mut server) = rig.connect().await;
            passed += u32::from(passes(&mut server, &mut client).await);
        }
        assert!(expected.contains(&passed), "{passed} at {toxicity}");
    }
}

#[tokio::test]
async fn http_with_first_responds_on_that_many_new_connections() {
    let rig = Rig::start().await;
    let (mut old_client, mut old_server) = rig.connect().await;
    rig.add(json!({ "type": "http", "first": 2, "attributes": { "status": 429 } })).await;
    assert!(passes(&mut old_client, &mut old_server).await);
    for _ in 0..2 {
        let (mut client, mut server) = rig.connect().await;
        let upload = format!("POST / HTTP/1.1\r\ncontent-length: 1000000\r\n\r\n{}", "a".repeat(1_000_000));
        client.write_all(upload.as_bytes()).await.unwrap();
        assert!(read_all(&mut client).await.starts_with("HTTP/1.1 429 Too Many Requests\r\n"));
        assert_eq!(read_all(&mut server).await, "");
    }
    let (mut client, mut server) = rig.connect().await;
    assert!(passes(&mut client, &mut server).await);
}

/// <https://github.com/Shopify/toxiproxy/issues/412>
#[tokio::test]
async fn toxic_is_removed_despite_dead_and_blocked_connections() {
    for (method, path) in [("DELETE", "/proxies/db/toxics/latency_downstream"), ("POST", "/reset")] {
        let rig = Rig::start().await;
        for _ in 0..3 {
            rig.add(json!({ "type": "latency", "attributes": { "latency": HOUR_MS } })).await;
            let mut pairs = [rig.connect().await, rig.connect().await, rig.connect().await];
            let mut sent = 0;
            for (_, server) in &mut pairs {
                sent = fill(server).await;
            }
            let [(dead, _dead_server), (_not_reading, _blocked_server), (mut half_closed, mut server)] = pairs;
            SockRef::from(&dead).set_linger(Some(Duration::ZERO)).unwrap();
            drop(dead);
            half_closed.shutdown().await.unwrap();
            server.shutdown().await.unwrap();

            // The connections stay blocked, so a removal that waits for them never ends.
            let removal = timeout(Duration::from_mins(1), rig.call(method, path)).await;
            assert_eq!(removal.expect("the removal hangs").0, 204);
            assert_eq!(read_all(&mut half_closed).await.len(), sent);
        }
    }
}

#[tokio::test]
async fn taken_port_names_its_process() {
    let rig = Rig::start().await;
    let owner = format!("(process {}) on {}", std::process::id(), rig.api);
    let refusal = Server::bind(rig.api).await.err().unwrap().to_string();
    assert!(refusal.contains(&owner), "{refusal}");
    let proxy = json!({ "name": "a", "listen": rig.api, "upstream": ":1" });
    assert_eq!(rig.post("/proxies", proxy).await, error(500, &refusal));
    assert_eq!(rig.call("GET", "/proxies/a").await.0, 404);
}

#[tokio::test]
async fn reset_continues_after_a_proxy_that_cannot_listen() {
    let rig = Rig::start().await;
    rig.post("/proxies", json!({ "name": "a", "listen": rig.api, "upstream": ":1", "enabled": false })).await;
    rig.add(json!({ "type": "timeout" })).await;
    assert_eq!(rig.call("POST", "/reset").await.0, 500);
    assert_eq!(rig.get(TOXICS).await, json!([]));
}

#[tokio::test]
async fn browsers_are_refused() {
    let rig = Rig::start().await;
    for header in ["origin: null\r\n", "user-agent: Mozilla/5.0 (X11)\r\n"] {
        assert_eq!(rig.send("DELETE", "/proxies/db", header, "").await.0, 403);
    }
    assert_eq!(rig.send("DELETE", "/proxies/db", "user-agent: curl/8\r\n", "").await.0, 204);
}

#[tokio::test]
async fn limits_are_named_in_the_refusal() {
    let rig = Rig::start().await;
    let too_large = error(413, "request body is larger than the limit of 1048576 bytes");
    assert_eq!(rig.send("POST", "/populate", "", &" ".repeat((1 << 20) + 1)).await, too_large);

    let proxies = (0..1024).map(|name| json!({ "name": name.to_string(), "upstream": ":1", "enabled": false }));
    let too_many = error(400, "the limit of 1024 proxies is reached: delete unused proxies");
    assert_eq!(rig.post("/populate", proxies.collect()).await, too_many);
    assert_eq!(rig.get("/proxies").await.as_object().unwrap().len(), 1024);

    for name in 0..64 {
        rig.add(json!({ "name": name.to_string(), "type": "latency" })).await;
    }
    let too_many = error(400, "the limit of 64 toxics per proxy is reached: delete unused toxics");
    assert_eq!(rig.post(TOXICS, json!({ "type": "latency" })).await, too_many);
}

#[tokio::test]
async fn dropped_server_closes_listeners_and_connections() {
    let rig = Rig::start().await;
    let mut idle = TcpStream::connect(rig.api).await.unwrap();
    rig.get("/version").await;
    let (mut client, mut server) = rig.connect().await;
    drop(rig.server);
    for stream in [&mut idle, &mut client, &mut server] {
        assert_eq!(read_all(stream).await, "");
    }
    assert!(is_refused(rig.api).await && is_refused(rig.listen).await);
}
