//! Streams from other nodes. Their services are checked against both certificates, and malformed data affects only its own stream.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use starling_connection::{
    Alpn, ConnectError, Connection, Dialer, Frame, Incoming, Limits, Listener, RecvHalf, SendHalf, StreamError, Tls,
};
use starling_identity::IdentityStore;
use starling_launcher::{GOSSIP_PORT, QUIC_PORT, loopback_address};
use starling_membership::{Backoff, Membership, MembershipConfig, Timings};
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, NodeAddress, Seed, TransportMode, frame};
use tokio::io::AsyncReadExt;

use super::backend::{Backend, read_head};
use super::client::{get, post};
use super::nodes::{TestMesh, TestNode, eventually, wait_for};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects directly, so that a test can send any stream header.
pub(crate) async fn dial(tls: &Tls, to: SocketAddr) -> (Dialer, Result<Connection, ConnectError>) {
    let dialer = Dialer::bind("127.0.0.1".parse().unwrap(), tls, &Limits::default()).unwrap();
    let connection = dialer.connect(to, None, Alpn::Data, CONNECT_TIMEOUT).await;
    (dialer, connection)
}

/// A node that offers `orders` at this address, and a connection to it with a valid certificate for `web`.
pub(crate) async fn peer(orders: SocketAddr) -> (TestMesh, TestNode, Dialer, Connection) {
    let mesh = TestMesh::new();
    let orders = mesh.node("orders-1").offers("orders", orders).start();
    let (dialer, connection) = dial(&mesh.tls("web-1", &["web"]), orders.quic()).await;
    (mesh, orders, dialer, connection.unwrap())
}

/// The stream header of `GET /`.
pub(crate) fn header(source: &str, destination: &str) -> v1::StreamHeader {
    v1::StreamHeader {
        protocol: v1::Protocol::Http.into(),
        source: source.to_owned(),
        destination: destination.to_owned(),
        method: Bytes::from_static(b"GET"),
        target: Bytes::from_static(b"/"),
        authority: Bytes::from_static(b"orders.mesh"),
        no_body: true,
        ..Default::default()
    }
}

pub(crate) async fn send_stream(connection: &Connection, header: &v1::StreamHeader) -> v1::ResponseHead {
    let (mut send, mut recv) = connection.open().await.unwrap();
    send.send_head_and(header, Bytes::new(), true).await.unwrap();
    wait_for("a response", recv.recv_head(frame::MAX_HEAD)).await.unwrap()
}

#[tokio::test]
async fn stream_is_served_only_if_the_certificates_name_source_and_destination() {
    let backend = Backend::fixed("served").await;
    let (_mesh, orders, _dialer, connection) = peer(backend.address).await;
    for (kind, source, destination, status, error) in [
        ("its own service", "ns/default/svc/web", "ns/default/svc/orders", 200, ""),
        ("the node itself", "", "ns/default/svc/orders", 200, ""),
        ("service of another node", "ns/default/svc/orders", "ns/default/svc/orders", 403, "refused"),
        ("its service in another namespace", "ns/shop/svc/web", "ns/default/svc/orders", 403, "refused"),
        ("destination outside the certificate", "ns/default/svc/web", "ns/default/svc/stock", 403, "refused"),
        ("invalid source", "web", "ns/default/svc/orders", 502, "hop-protocol"),
        ("invalid destination", "ns/default/svc/web", "../orders", 502, "hop-protocol"),
        ("no destination", "ns/default/svc/web", "", 502, "hop-protocol"),
    ] {
        let response = send_stream(&connection, &header(source, destination)).await;
        assert_eq!((response.status, response.error.as_str()), (status, error), "{kind}: {response:?}");
    }
    assert_eq!(backend.requests().len(), 2);
    assert_eq!(orders.metric("starling_refused_total", &["\"refused\""]), 3);
    assert_eq!(orders.metric("starling_refused_total", &["\"hop-protocol\""]), 3);
}

#[tokio::test]
async fn stream_for_an_unknown_instance_is_not_served() {
    let backend = Backend::fixed("served").await;
    let (_mesh, _orders, _dialer, connection) = peer(backend.address).await;
    let mut other_instance = header("", "ns/default/svc/orders");
    other_instance.instance = 7;
    let response = send_stream(&connection, &other_instance).await;
    assert_eq!((response.status, response.error.as_str()), (503, "not-served-here"));
}

#[tokio::test]
async fn certificate_of_another_root_is_refused() {
    let backend = Backend::fixed("served").await;
    let (mesh, stranger) = (TestMesh::new(), TestMesh::new());
    let orders = mesh.node("orders-1").offers("orders", backend.address).start();
    let (_dialer, connection) = dial(&stranger.tls("web-1", &["web"]), orders.quic()).await;
    let refused = matches!(connection, Err(ConnectError::Untrusted(_) | ConnectError::CertificateRefused(_)));
    assert!(refused, "{connection:?}");
    let (_dialer, connection) = dial(&mesh.tls("web-1", &["web"]), orders.quic()).await;
    assert!(connection.is_ok(), "a valid certificate is still accepted: {connection:?}");
}

/// A member that announces `orders` without a certificate for it.
struct Impostor {
    membership: Membership,
    streams: Arc<AtomicUsize>,
}

impl Impostor {
    async fn start(mesh: &TestMesh) -> Self {
        let identity = mesh.identity("impostor", &["web"]);
        let tls = Tls::try_new(&identity).unwrap();
        let at = NodeAddress { ip: loopback_address().unwrap().into(), gossip_port: GOSSIP_PORT, quic_port: QUIC_PORT };
        let mut listener = Listener::bind(at.quic(), &tls, &Limits::default()).unwrap();
        let config = MembershipConfig {
            tls,
            identity: IdentityStore::new(identity),
            advertise: at,
            bind: at.ip,
            seeds: vec![Seed::Addr(mesh.seed())],
            data_dir: mesh.path("impostor-data"),
            zone: String::new(),
            shards: 1,
            member_limit: starling_proto::MEMBER_LIMIT,
            carriers: TransportMode::Both,
            timings: Timings { seeds: Backoff::default(), ..Timings::default() },
        };
        let membership = Membership::start(config).await.unwrap();
        let streams = Arc::new(AtomicUsize::new(0));
        let (control, count) = (membership.clone(), Arc::clone(&streams));
        tokio::spawn(async move {
            while let Some(incoming) = listener.accept().await {
                match incoming {
                    Incoming::Enroll(_) => {}
                    Incoming::Control(connection) => control.serve_control(connection),
                    Incoming::Data(connection) => {
                        let count = Arc::clone(&count);
                        tokio::spawn(async move {
                            while let Some((_send, mut recv)) = connection.accept().await {
                                // The dialer opens a spare stream, so only streams with a header count.
                                if recv.recv_head::<v1::StreamHeader>(frame::MAX_HEAD).await.is_ok() {
                                    count.fetch_add(1, Ordering::Relaxed);
                                }
                            }
                        });
                    }
                }
            }
        });
        let record = v1::ServiceRecord {
            service: "ns/default/svc/orders".into(),
            port: 80,
            protocol: v1::Protocol::Http.into(),
            healthy: true,
            ..Default::default()
        };
        membership.register(record).await.unwrap();
        Self { membership, streams }
    }
}

#[tokio::test]
async fn node_without_a_certificate_for_the_service_gets_no_requests() {
    let backend = Backend::fixed("the real one").await;
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let impostor = Impostor::start(&mesh).await;
    // The offence is counted after the announcement has arrived and the time to show a new certificate has passed.
    eventually("the offence is counted", || web.metric("starling_gossip_offences_total", &[]) > 0).await;
    let response = web.call(post("/", "secret")).await;
    assert_eq!(response.error().1, "no-such-service", "{response:?}");

    let _orders = mesh.node("orders-1").offers("orders", backend.address).start();
    web.wait_for_endpoints("orders", 1).await;
    for n in 0..20 {
        let request = if n % 2 == 0 { get("/") } else { post("/", "secret") };
        assert_eq!(web.call(request).await.body, "the real one", "request {n}");
    }
    assert_eq!(impostor.streams.load(Ordering::Relaxed), 0);
    drop(impostor.membership);
}

async fn open(connection: &Connection, bytes: Vec<u8>) -> (SendHalf, RecvHalf) {
    let (mut send, recv) = connection.open().await.unwrap();
    // The node may reset the stream before all bytes are written.
    let _ = send.write_raw(Bytes::from(bytes)).await;
    let _ = send.finish();
    (send, recv)
}

fn protocol_errors(node: &TestNode) -> u64 {
    node.metric("starling_refused_total", &["\"hop-protocol\""])
}

#[tokio::test]
async fn malformed_head_resets_its_stream_and_is_counted() {
    let backend = Backend::fixed("still here").await;
    let (_mesh, orders, _dialer, connection) = peer(backend.address).await;
    let too_long = u32::try_from(frame::MAX_HEAD + 1).unwrap().to_be_bytes().to_vec();
    for (n, (kind, bytes)) in [
        ("nothing", vec![]),
        ("less than a length", vec![0, 0]),
        ("a head that ends early", [&8_u32.to_be_bytes()[..], b"abc"].concat()),
        ("garbage of the right length", [&6_u32.to_be_bytes()[..], b"\xff\xff\xff\xff\xff\xff"].concat()),
        ("a head over the limit", too_long),
        ("the maximum length", vec![0xff; 64]),
    ]
    .into_iter()
    .enumerate()
    {
        let (_send, mut recv) = open(&connection, bytes).await;
        let end = wait_for(kind, recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD)).await;
        assert_eq!(end, Err(StreamError::Reset(ErrorCode::HopProtocol)), "{kind}");
        assert_eq!(protocol_errors(&orders), n as u64 + 1, "{kind}");
        let response = send_stream(&connection, &header("", "ns/default/svc/orders")).await;
        assert_eq!(response.status, 200, "the connection stays usable after {kind}");
    }
}

#[tokio::test]
async fn head_that_is_not_valid_http_is_a_bad_request() {
    let backend = Backend::fixed("served").await;
    let (_mesh, _orders, _dialer, connection) = peer(backend.address).await;
    let hop_header = |name: &'static str, value: &'static str| v1::Header { name: name.into(), value: value.into() };
    let good = || header("", "ns/default/svc/orders");
    for (kind, bad) in [
        ("method", v1::StreamHeader { method: "G T".into(), ..good() }),
        ("target", v1::StreamHeader { target: "/ HTTP/1.1\r\nx: y".into(), ..good() }),
        ("name", v1::StreamHeader { headers: vec![hop_header("x y", "1")], ..good() }),
        ("length", v1::StreamHeader { headers: vec![hop_header("content-length", "7")], ..good() }),
        ("coding", v1::StreamHeader { headers: vec![hop_header("transfer-encoding", "chunked")], ..good() }),
        (
            "a length without a body",
            v1::StreamHeader { no_body: true, has_content_length: true, content_length: 44, ..good() },
        ),
        ("protocol", v1::StreamHeader { upgrade: "a, b".into(), ..good() }),
        ("value", v1::StreamHeader { headers: vec![hop_header("x", "1\r\ny: 2")], ..good() }),
    ] {
        let response = send_stream(&connection, &bad).await;
        assert_eq!(response.error, "bad-request", "{kind}: {response:?}");
    }
    assert!(backend.requests().is_empty());
    let framing = v1::StreamHeader {
        headers: vec![
            hop_header("keep-alive", "5"),
            hop_header("connection", "x-private"),
            hop_header("host", "other"),
        ],
        ..good()
    };
    assert_eq!(send_stream(&connection, &framing).await.status, 200);
    let seen = backend.last();
    assert_eq!((seen.header("keep-alive"), seen.header("connection")), (None, None));
    assert_eq!(seen.head.headers.get_all("host").iter().count(), 1);
}

#[tokio::test]
async fn malformed_frame_aborts_the_request_at_the_program() {
    let (backend, mut results) = Backend::reporting(|mut stream| async move {
        read_head(&mut stream).await;
        let mut body = Vec::new();
        let _ = stream.read_to_end(&mut body).await;
        body
    })
    .await;
    let (_mesh, _orders, _dialer, connection) = peer(backend.address).await;
    let mut head = header("", "ns/default/svc/orders");
    (head.method, head.no_body) = ("POST".into(), false);
    for (kind, bytes) in [
        ("a frame that ends early", [&frame::header(frame::Kind::Data, 9)[..], b"half"].concat()),
        ("trailers over the limit", frame::header(frame::Kind::Trailers, frame::MAX_TRAILERS + 1).to_vec()),
        ("malformed trailers", [&frame::header(frame::Kind::Trailers, 3)[..], b"\xff\xff\xff"].concat()),
    ] {
        let (mut send, mut recv) = connection.open().await.unwrap();
        send.send_head_and(&head, Bytes::from_static(b"some"), false).await.unwrap();
        let _ = send.write_raw(Bytes::from(bytes)).await;
        let _ = send.finish();
        let response = wait_for(kind, recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD)).await.unwrap();
        assert!(response.status >= 400 && !response.error.is_empty(), "{kind}: {response:?}");
        let body = wait_for("the aborted request", results.recv()).await.unwrap();
        assert!(!body.ends_with(b"0\r\n\r\n"), "{kind}: a truncated body looks complete");
    }
}

#[tokio::test]
async fn frame_of_an_unknown_kind_is_skipped() {
    let backend = Backend::echo_body().await;
    let (_mesh, _orders, _dialer, connection) = peer(backend.address).await;
    let mut head = header("", "ns/default/svc/orders");
    (head.method, head.no_body) = ("POST".into(), false);
    let (mut send, mut recv) = connection.open().await.unwrap();
    send.send_head_and(&head, Bytes::from_static(b"be"), false).await.unwrap();
    let unknown = [&frame::header(frame::Kind::Unknown(200), 5)[..], b"spare"].concat();
    send.write_raw(Bytes::from(unknown)).await.unwrap();
    send.send_data(Bytes::from_static(b"fore")).await.unwrap();
    send.finish().unwrap();
    let response = wait_for("a response", recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD)).await.unwrap();
    assert_eq!(response.status, 200);
    assert_eq!(wait_for("the body", recv.recv_frame()).await.unwrap(), Frame::Data(Bytes::from_static(b"before")));
}
