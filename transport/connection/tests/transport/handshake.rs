use std::net::UdpSocket;
use std::time::{Duration, SystemTime};

use rcgen::string::Ia5String;
use rcgen::{CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, KeyUsagePurpose, SanType};
use starling_connection::{Alpn, ConnectError, Dialer, Incoming, Limits, Tls};
use starling_identity::{Identity, Refusal, ca};
use starling_proto::{ErrorCode, TransportMode};

use crate::both_protocols::over_each_carrier;
use crate::fixture::{CONNECT, DOMAIN, Mesh, Pair, ask, connect, listener, soon, start_node, until};
use crate::hostile::{self, Certificate, params, signed, uri};

over_each_carrier!(
    both_sides_are_authenticated,
    peer_may_offer_only_services_of_its_certificate,
    data_and_control_connections_are_separate,
    refused_node_gets_the_reason_when_it_connects,
    connection_to_the_wrong_peer_is_refused,
    paused_listener_neither_accepts_nor_refuses_clients,
    connections_are_limited_and_refusals_counted,
    one_peer_cannot_take_the_connections_of_others,
);

const NAME: &str = "spiffe://demo.example/node/mallory";

async fn both_sides_are_authenticated(over: TransportMode) {
    let pair = Pair::new(over).await;
    assert_eq!(pair.near.peer().spiffe, Mesh::spiffe("web-1"));
    assert_eq!(pair.far.peer().spiffe, Mesh::spiffe("web-2"));
    if over == TransportMode::Quic {
        assert_eq!(pair.far.remote_address(), pair.dialer.local_addr());
    }
    assert_eq!(pair.far.remote_address().ip(), pair.dialer.local_addr().ip());
    assert_eq!(pair.near.protocol(), pair.far.protocol());
    assert_eq!(pair.near.alpn(), Alpn::Data);
}

async fn peer_may_offer_only_services_of_its_certificate(over: TransportMode) {
    let pair = Pair::new(over).await;
    let may_run = |service: &str| pair.near.peer().may_run(&service.parse().unwrap());
    assert!(may_run("web"));
    assert!(may_run("orders.shop"));
    assert!(!may_run("orders"));
    assert!(!may_run("web.shop2"));
}

async fn data_and_control_connections_are_separate(over: TransportMode) {
    let mesh = Mesh::new();
    let mut listener = mesh.listener("web-1");
    let dialer = mesh.dialer_over("web-2", over);
    let address = listener.local_addr();
    let (near, far) = connect(&dialer, address, Alpn::Control, &mut listener).await;
    let Incoming::Control(far) = far else { panic!("no control connection") };
    let mut push = near.open_uni().await.unwrap();
    push.write_raw(bytes::Bytes::from_static(b"news")).await.unwrap();
    push.finish().unwrap();
    let mut got = soon("a push", far.accept_uni()).await.unwrap();
    assert_eq!(got.read_raw(100).await.unwrap().unwrap(), "news");
    // And the other way round: either side may push.
    let mut push = far.open_uni().await.unwrap();
    push.write_raw(bytes::Bytes::from_static(b"back")).await.unwrap();
    let mut got = soon("a push", near.accept_uni()).await.unwrap();
    assert_eq!(got.read_raw(100).await.unwrap().unwrap(), "back");
}

/// Asserts that both listener and dialer refuse a certificate modified by `spoil`, with this reason.
async fn refused(reason: Refusal, spoil: impl FnOnce(&mut CertificateParams)) {
    let mesh = Mesh::new();
    let mut params = params(NAME);
    spoil(&mut params);
    let certificate = || signed(&mesh.authority(), &params);
    refused_by_listener(&mesh, reason, || Some(certificate()), b"starling/1").await;
    refused_by_dialer(&mesh, reason, certificate).await;
}

/// Asserts that a listener refuses this client over QUIC and over TCP, and counts it once.
async fn refused_by_listener(mesh: &Mesh, reason: Refusal, certificate: impl Fn() -> Option<Certificate>, alpn: &[u8]) {
    for over in [TransportMode::Quic, TransportMode::Tcp] {
        let tls = mesh.tls("web-1");
        let mut listener = listener(&tls, &Limits::default());
        let address = listener.local_addr();
        let refusal = async {
            if over == TransportMode::Quic {
                hostile::thrown_out(&hostile::client(certificate(), alpn), address).await;
            } else {
                let by_alert = hostile::thrown_out_by_tcp(certificate(), alpn, address).await;
                // Hosts that enroll have no certificate: whether one is needed is known only after the handshake.
                assert!(by_alert || reason == Refusal::NoCertificate, "{reason}: it is told why");
            }
            until("the refusal is counted", || tls.refusals().get(reason) == 1).await;
        };
        tokio::select! {
            _ = listener.accept() => panic!("{reason}: let in"),
            () = refusal => {}
        }
        assert_eq!(tls.refusals().iter().map(|(_, count)| count).sum::<u64>(), 1, "counted once");
    }
}

/// Asserts that a dialer refuses this server over TCP and over QUIC.
async fn refused_by_dialer(mesh: &Mesh, reason: Refusal, certificate: impl Fn() -> Certificate) {
    let (tcp_address, serving) = hostile::tcp_server(certificate()).await;
    let server = hostile::server(certificate());
    let quic_address = server.local_addr().unwrap();
    let accepting = tokio::spawn(async move {
        while server.accept().await.map(|incoming| tokio::spawn(async { incoming.await.is_ok() })).is_some() {}
    });
    for (over, address) in [(TransportMode::Tcp, tcp_address), (TransportMode::Both, quic_address)] {
        match mesh.dialer_over("web-2", over).connect(address, None, Alpn::Data, CONNECT).await {
            Err(ConnectError::Untrusted(refused)) => assert_eq!(refused.reason, reason, "{refused}"),
            other => panic!("{reason}: {other:?}"),
        }
    }
    serving.await.unwrap();
    accepting.abort();
}

#[tokio::test]
async fn certificate_of_another_authority_is_refused() {
    let mesh = Mesh::new();
    let other = Mesh::new();
    let certificate = || signed(&other.authority(), &params(NAME));
    refused_by_listener(&mesh, Refusal::UnknownIssuer, || Some(certificate()), b"starling/1").await;
    refused_by_dialer(&mesh, Refusal::UnknownIssuer, certificate).await;
}

#[tokio::test]
async fn invalid_certificate_is_refused_with_its_reason() {
    let now = SystemTime::now();
    refused(Refusal::Expired, |params| params.not_after = (now - Duration::from_secs(5)).into()).await;
    refused(Refusal::NotYetValid, |params| params.not_before = (now + Duration::from_secs(50)).into()).await;
    let other = "spiffe://other.example/node/mallory";
    refused(Refusal::WrongTrustDomain, |params| params.subject_alt_names = vec![uri(other)]).await;
    // Two names, no URI, and the URI of something else than a node.
    refused(Refusal::BadName, |params| params.subject_alt_names.push(uri("spiffe://demo.example/node/web-1"))).await;
    let dns = SanType::DnsName(Ia5String::try_from("web-1.demo.example").unwrap());
    refused(Refusal::BadName, |params| params.subject_alt_names = vec![dns]).await;
    refused(Refusal::BadName, |params| params.subject_alt_names = vec![uri("spiffe://demo.example/user/a")]).await;
    for invalid_services in [vec![0x30, 1], vec![0x0c, 0], vec![0x30, 5, 0x0c, 3, b'A', b'B', b'C']] {
        let extension = CustomExtension::from_oid_content(hostile::SERVICES, invalid_services);
        refused(Refusal::BadServices, |params| params.custom_extensions = vec![extension]).await;
    }
    // For another purpose, and one that may sign others.
    let mail = vec![ExtendedKeyUsagePurpose::EmailProtection];
    refused(Refusal::BadCertificate, |params| params.extended_key_usages = mail).await;
    let authority = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    refused(Refusal::BadCertificate, |params| params.key_usages = authority).await;
}

#[tokio::test]
async fn peer_without_a_certificate_is_refused() {
    refused_by_listener(&Mesh::new(), Refusal::NoCertificate, || None, b"starling/1").await;
}

#[tokio::test]
async fn peer_with_another_protocol_is_refused() {
    let mesh = Mesh::new();
    let certificate = || Some(signed(&mesh.authority(), &params(NAME)));
    refused_by_listener(&mesh, Refusal::NoProtocol, certificate, b"h3").await;
}

#[tokio::test]
async fn peer_with_another_key_type_is_accepted() {
    let mesh = Mesh::new();
    let mut listener = mesh.listener("web-1");
    let client = hostile::client(Some(signed(&mesh.authority(), &params(NAME))), b"starling/1");
    let dial = client.connect(listener.local_addr(), "localhost").unwrap();
    let (_near, far) = soon("a connection", async { tokio::join!(dial, listener.accept()) }).await;
    let Some(Incoming::Data(far)) = far else { panic!("refused") };
    assert_eq!(far.peer().spiffe.to_string(), NAME);
    assert!(far.peer().services.is_empty());
}

async fn refused_node_gets_the_reason_when_it_connects(over: TransportMode) {
    let mesh = Mesh::new();
    let other = Mesh::new();
    // It trusts web-1, but web-1 does not trust it: its roots were replaced by web-1's.
    let request = other.request("stranger", &[]);
    ca::issue(&request).unwrap();
    let address = mesh.start_node("web-1");
    let tls = Tls::try_new(&Identity::load(&request.out).unwrap()).unwrap();
    let limits = Limits { mode: over, ..Limits::default() };
    let dialer = Dialer::bind("127.0.0.1".parse().unwrap(), &tls, &limits).unwrap();
    let error = dialer.connect(address, None, Alpn::Data, CONNECT).await.unwrap_err();
    assert!(matches!(&error, ConnectError::Untrusted(refused) if refused.reason == Refusal::UnknownIssuer), "{error}");
    assert_eq!(error.code(), ErrorCode::ConnectFailed);
}

async fn connection_to_the_wrong_peer_is_refused(over: TransportMode) {
    let mesh = Mesh::new();
    let address = mesh.start_node("web-1");
    let expected = Mesh::spiffe("web-3");
    let outcome = mesh.dialer_over("web-2", over).connect(address, Some(&expected), Alpn::Data, CONNECT).await;
    assert_eq!(outcome.unwrap_err(), ConnectError::WrongPeer { expected, found: Mesh::spiffe("web-1") });
}

#[tokio::test]
async fn dial_to_a_dead_address_times_out() {
    let mesh = Mesh::new();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let timeout = Duration::from_millis(100);
    let outcome = mesh.dialer("web-2").connect(socket.local_addr().unwrap(), None, Alpn::Data, timeout).await;
    let error = outcome.unwrap_err();
    assert_eq!(error, ConnectError::Timeout(timeout));
    assert_eq!(error.code(), ErrorCode::ConnectTimeout);
}

async fn paused_listener_neither_accepts_nor_refuses_clients(over: TransportMode) {
    let mesh = Mesh::new();
    let mut listener = mesh.listener("web-1");
    let address = listener.local_addr();
    listener.pause();
    let dialer = mesh.dialer_over("web-2", over);
    tokio::select! {
        outcome = dialer.connect(address, None, Alpn::Data, CONNECT) => panic!("{outcome:?}"),
        _ = listener.accept() => panic!("accepted"),
        () = tokio::time::sleep(Duration::from_millis(50)) => {}
    }
}

#[tokio::test]
async fn garbage_on_the_port_is_ignored() {
    let mesh = Mesh::new();
    let tls = mesh.tls("web-1");
    let address = start_node(&tls, &Limits::default());

    let noise = UdpSocket::bind("127.0.0.1:0").unwrap();
    noise.set_nonblocking(true).unwrap();
    for round in 0..200_u32 {
        let mut state = round.wrapping_mul(2_654_435_761);
        let byte = |state: &mut u32| {
            *state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            state.to_be_bytes()[0]
        };
        let bytes: Vec<u8> = (0..=round * 5).map(|_| byte(&mut state)).collect();
        let _ = noise.send_to(&bytes, address);
    }
    for text in ["GET / HTTP/1.1\r\nHost: web\r\n\r\n", "\u{16}\u{3}\u{1}\u{2}\u{0}\u{1}", ""] {
        noise.send_to(text.as_bytes(), address).unwrap();
    }
    // A handshake behind all of it: whatever the noise did is done by then.
    let connection = mesh.dialer("web-2").connect(address, None, Alpn::Data, CONNECT).await.unwrap();
    assert_eq!(ask(&connection).await.unwrap(), b"here");
    let answer = noise.recv(&mut [0; 2048]);
    assert_eq!(answer.unwrap_err().kind(), std::io::ErrorKind::WouldBlock, "noise got an answer");
    let counted: Vec<_> = tls.refusals().iter().filter(|(_, count)| *count > 0).collect();
    assert!(matches!(counted[..], [(Refusal::UnknownPacket, 150..=203)]), "{counted:?}");
}

async fn connections_are_limited_and_refusals_counted(over: TransportMode) {
    let mesh = Mesh::new();
    let tls = mesh.tls("web-1");
    let address = start_node(&tls, &Limits { connections: 2, ..Limits::default() });
    let dialer = mesh.dialer_over("web-2", over);
    let _first = dialer.connect(address, None, Alpn::Data, CONNECT).await.unwrap();
    let second = dialer.connect(address, None, Alpn::Data, CONNECT).await.unwrap();
    assert_eq!(dialer.connect(address, None, Alpn::Data, CONNECT).await.unwrap_err(), ConnectError::Busy);
    assert_eq!(tls.refusals().get(Refusal::TooMany), 1);
    assert_eq!(second.peer().spiffe.trust_domain().as_str(), DOMAIN);
}

async fn one_peer_cannot_take_the_connections_of_others(over: TransportMode) {
    let mesh = Mesh::new();
    let tls = mesh.tls("web-1");
    let address = start_node(&tls, &Limits { connections: 8, connections_each: 2, ..Limits::default() });
    let greedy = mesh.dialer_over("web-2", over);
    let mut held = Vec::new();
    for _ in 0..4 {
        held.extend(greedy.connect(address, None, Alpn::Data, CONNECT).await);
    }
    until("those beyond are closed", || tls.refusals().get(Refusal::TooMany) == 2).await;
    let other = mesh.dialer_over("web-3", over).connect(address, None, Alpn::Data, CONNECT).await.unwrap();
    assert_eq!(ask(&other).await.unwrap(), b"here");
    assert_eq!(ask(&held[0]).await.unwrap(), b"here");
}

#[tokio::test]
async fn concurrent_clients_prove_their_address() {
    let mesh = Mesh::new();
    let address = start_node(&mesh.tls("web-1"), &Limits { handshakes: 16, ..Limits::default() });
    // The TCP fallback would hide a broken Retry. On a busy machine it would also start further handshakes.
    let dialer = std::sync::Arc::new(mesh.dialer_over("web-2", TransportMode::Quic));
    let mut dials = tokio::task::JoinSet::new();
    for _ in 0..14 {
        let dialer = dialer.clone();
        dials.spawn(async move {
            let connection = dialer.connect(address, None, Alpn::Data, CONNECT).await.unwrap();
            ask(&connection).await.unwrap()
        });
    }
    let answers = soon("all peers", dials.join_all()).await;
    assert!(answers.iter().all(|answer| answer == b"here"));
}
