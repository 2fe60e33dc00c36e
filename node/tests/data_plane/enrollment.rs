//! Enrollment of hosts without a certificate at a real enroller, and certificates that exceed the rights of an enroller.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message;
use starling_admin::DocumentsPart;
use starling_connection::{Alpn, Connection, Dialer, Expected, Limits, Tls};
use starling_documents::{Document, PublicKey, Revocation, Signer as _, Store};
use starling_identity::ca::{self, Administrator, EnrollerRequest};
use starling_identity::enrollment::{Binding, EnrollmentKeys, sign};
use starling_identity::{CertificateRequest, Enroller, Identity, JoinToken, NewIdentity, SigningKey, TokenRequest};
use starling_membership::{EnrollClient, EnrollError, JoinRequest, PodJoinRequest, known_addresses};
use starling_proto::mesh::v1::{self, enroll_request, enroll_response, enrollment_content};
use starling_proto::{Seed, TransportMode, frame};

use super::backend::Backend;
use super::client::{call, get};
use super::nodes::{NodeSetup, TestMesh, TestNode, eventually, wait_for};
use super::peers::header;
use super::reports::poll;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A node that offers `orders` at this address, and may issue certificates for `orders` and `web`.
fn enroller(orders: SocketAddr) -> (TestMesh, TestNode, Store) {
    let (mesh, [seed], store) = enrollers(orders, ["seed-1"]);
    (mesh, seed, store)
}

fn enrollers<const N: usize>(orders: SocketAddr, names: [&'static str; N]) -> (TestMesh, [TestNode; N], Store) {
    let mesh = TestMesh::new();
    let mut store = None;
    let setups = names.map(|name| {
        let (setup, _) = mesh.node(name).offers("orders", orders).write();
        let request = EnrollerRequest {
            dir: mesh.path("ca"),
            name: name.to_owned(),
            services: ["orders", "web"].map(|service| service.parse().unwrap()).into(),
            lifetime: Some(Duration::from_hours(24)),
            out: setup.dir.join("identity"),
            force: false,
        };
        store = Some(ca::enroller(&request, Vec::new()).unwrap().1.store);
        setup
    });
    (mesh, setups.map(|setup| TestMesh::restart(&setup)), store.unwrap())
}

/// A token for `uses` hosts with the names `web-*`.
fn token(mesh: &TestMesh, store: &Store, uses: u32) -> JoinToken {
    let expires = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 600;
    let (name, services) = ("web-*".to_owned(), vec!["web".parse().unwrap()]);
    let grant =
        TokenRequest { name, services, uses, expires, seeds: vec![mesh.seed().to_string()], forget_after: None };
    JoinToken::create(grant, store, &Administrator::open(&mesh.path("ca")).unwrap()).unwrap()
}

/// New keys of a host, and the content of its request.
fn enrollment(token: &JoinToken, name: &str) -> (EnrollmentKeys, v1::EnrollmentContent) {
    let keys = EnrollmentKeys {
        gossip: SigningKey::generate(),
        certificate: SigningKey::generate(),
        proof: Some(token.key()),
    };
    let content = v1::EnrollmentContent {
        name: name.to_owned(),
        gossip_key: Bytes::copy_from_slice(&keys.gossip.public_key().0),
        certificate_key: Bytes::copy_from_slice(&keys.certificate.public_key().0),
        proof: Some(enrollment_content::Proof::Grant(token.signed_grant())),
    };
    (keys, content)
}

/// A new host joins with a token. The error is the code of the refusal.
async fn join(to: &TestNode, store: &Store, token: &JoinToken, name: &str) -> Result<(), String> {
    let (keys, content) = enrollment(token, name);
    let (_dialer, connection) = connect(to).await;
    let node = to.membership.id();
    let enroller = store.mesh().unwrap().spec.enrollers().find(|(_, entry)| entry.gossip_key.id() == node);
    let binding = Binding { enroller: enroller.unwrap().1.gossip_key, challenge: challenge(&connection, store).await };
    match request(&connection, enroll_request::Kind::Enrollment(sign(&content, &keys, &binding))).await {
        enroll_response::Kind::Enrolled(_) => Ok(()),
        enroll_response::Kind::Error(error) => Err(error.code),
        other @ enroll_response::Kind::Mesh(_) => panic!("{other:?}"),
    }
}

/// Connects without a certificate.
async fn connect(to: &TestNode) -> (Dialer, Connection) {
    let tls = Tls::try_new(&Identity::temporary().unwrap()).unwrap();
    let dialer = Dialer::bind(to.setup().ip, &tls, &Limits::default()).unwrap();
    let connection = dialer.connect_anonymously(to.quic(), Expected::Anyone, CONNECT_TIMEOUT).await.unwrap();
    (dialer, connection)
}

async fn request(connection: &Connection, kind: enroll_request::Kind) -> enroll_response::Kind {
    let (mut send, mut recv) = connection.open().await.unwrap();
    send.send_head(&v1::EnrollRequest { kind: Some(kind), ..Default::default() }).await.unwrap();
    send.finish().unwrap();
    let response: v1::EnrollResponse = wait_for("a response", recv.recv_head(1 << 20)).await.unwrap();
    response.kind.unwrap()
}

/// The challenge that binds a request to this connection.
async fn challenge(connection: &Connection, store: &Store) -> [u8; 32] {
    let fingerprint = Bytes::copy_from_slice(&store.fingerprint().unwrap().0);
    let mesh = v1::MeshRequest { fingerprint, documents: Vec::new() };
    match request(connection, enroll_request::Kind::Mesh(mesh)).await {
        enroll_response::Kind::Mesh(response) => response.challenge[..].try_into().unwrap(),
        other => panic!("{other:?}"),
    }
}

/// Status of a request to `orders`; `None` if the connection is refused.
async fn status(connection: &Connection, source: &str) -> Option<u32> {
    let (mut send, mut recv) = connection.open().await.ok()?;
    send.send_head_and(&header(source, "ns/default/svc/orders"), Bytes::new(), true).await.ok()?;
    let response = wait_for("a response", recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD)).await;
    response.ok().map(|head| head.status)
}

#[tokio::test]
async fn replayed_join_gets_no_certificate_on_another_connection() {
    let (mesh, seed, store) = enroller(Backend::fixed("served").await.address);
    let token = token(&mesh, &store, 1);
    let (keys, content) = enrollment(&token, "web-1");
    let enroller = store.mesh().unwrap().spec.enrollers().next().unwrap().1.gossip_key;

    let ((_dialer, own), (_other_dialer, other)) = (connect(&seed).await, connect(&seed).await);
    let binding = Binding { enroller, challenge: challenge(&own, &store).await };
    let recorded = enroll_request::Kind::Enrollment(sign(&content, &keys, &binding));
    challenge(&other, &store).await;
    match request(&other, recorded.clone()).await {
        enroll_response::Kind::Error(error) => assert_eq!(error.code, "forged"),
        response => panic!("{response:?}"),
    }
    assert!(matches!(request(&own, recorded.clone()).await, enroll_response::Kind::Enrolled(_)), "the token is unused");
    assert!(matches!(request(&own, recorded).await, enroll_response::Kind::Error(_)), "the challenge is used");
}

#[tokio::test]
async fn host_joins_at_a_busy_enroller() {
    let (mesh, seed, store) = enroller(Backend::fixed("served").await.address);
    let token = token(&mesh, &store, 1);
    // More connections than an enroller serves at a time. Idle ones are evicted.
    let mut others = Vec::new();
    for _ in 0..300 {
        others.push(connect(&seed).await);
    }
    let client = EnrollClient::new(seed.setup().ip, TransportMode::Both).unwrap();
    let dir = mesh.path("web-1");
    let joined = client
        .join(&JoinRequest { token: &token, name: "web-1", host_name: None, dir: &dir, replace_revoked_key: false })
        .await;
    assert_eq!(joined.unwrap().peer.spiffe.node(), "web-1");
    assert!(Identity::load(&dir).is_ok());
}

#[tokio::test]
async fn older_mesh_document_is_accepted_unless_its_enroller_was_removed() {
    let (mesh, seed, mut store) = enroller(Backend::fixed("served").await.address);
    // Versions that have not reached the seed.
    let administrator = Administrator::open(&mesh.path("ca")).unwrap();
    let mut with_next_version = |has_enroller: bool| {
        let mut spec = store.mesh().unwrap().spec.clone();
        spec.authorities.retain(|authority| has_enroller || authority.enroller.is_none());
        let newer = Document::sign(store.draft_mesh(&spec, 0), store.domain(), &administrator).unwrap();
        assert!(store.merge(vec![newer], 0).refused.is_empty());
        store.clone()
    };
    let stores = [true, false].map(&mut with_next_version);
    drop(administrator);
    let client = EnrollClient::new(seed.setup().ip, TransportMode::Both).unwrap();
    let join = async |store: &Store, name: &str| {
        let (token, dir) = (token(&mesh, store, 1), mesh.path(name));
        client.join(&JoinRequest { token: &token, name, host_name: None, dir: &dir, replace_revoked_key: false }).await
    };
    assert!(join(&stores[0], "web-1").await.is_ok());
    let joined = join(&stores[1], "web-2").await;
    assert!(matches!(joined, Err(EnrollError::Outdated)), "{joined:?}");
}

#[tokio::test]
async fn single_use_token_admits_one_host_with_concurrent_enrollers() {
    let (mesh, [a, b], store) = enrollers(Backend::fixed("served").await.address, ["seed-1", "seed-2"]);
    for node in [&a, &b] {
        let both = |view: &starling_gossip::View| view.members.values().filter(|one| one.state.is_up()).count() == 2;
        let mut views = node.membership.subscribe();
        wait_for("both are members", views.wait_for(|view| both(view))).await.unwrap();
        let mut documents = node.membership.documents().subscribe();
        wait_for("both know both enrollers", documents.wait_for(|known| known.hash() == store.hash())).await.unwrap();
    }
    for round in 0..5 {
        let token = token(&mesh, &store, 1);
        let names = [0, 1].map(|host| format!("web-{round}-{host}"));
        let joined = tokio::join!(join(&a, &store, &token, &names[0]), join(&b, &store, &token, &names[1]));
        let spent = || Err("spent".to_owned());
        assert!([(Ok(()), spent()), (spent(), Ok(()))].contains(&joined), "{joined:?}");
        for node in [&a, &b] {
            assert_eq!(join(node, &store, &token, "web-later").await, spent());
            let uses = node.source.tokens().await;
            let of_token = uses.iter().filter(|one| one.token == token.grant().id()).count();
            assert_eq!(of_token, 1, "hosts that were refused are not listed");
        }
    }
}

#[tokio::test]
async fn restarted_enroller_learns_all_token_uses() {
    const EARLIER: u32 = 300;
    let (mesh, [a, b], store) = enrollers(Backend::fixed("served").await.address, ["seed-1", "seed-2"]);
    let setups = [&a, &b].map(|node| node.setup().clone());
    a.stop().await.unwrap();
    b.stop().await.unwrap();
    let expires = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 86_400;
    let pod = |number: u32| {
        let [token, gossip_key] = [16, 32].map(|len| Bytes::from(number.to_be_bytes().repeat(len / 4)));
        let one = v1::TokenUse { token, gossip_key, expires, pod: true, ..v1::TokenUse::default() };
        BASE64_STANDARD.encode(one.encode_to_vec()) + "\n"
    };
    fs::write(setups[0].dir.join("data/tokens"), (0..EARLIER).map(pod).collect::<String>()).unwrap();

    let (a, token) = (TestMesh::restart(&setups[0]), token(&mesh, &store, 1));
    assert_eq!(join(&a, &store, &token, "web-1").await, Ok(()));
    let b = TestMesh::restart(&setups[1]);
    let mut tick = tokio::time::interval(Duration::from_millis(20));
    wait_for("all token uses", async {
        while b.membership.known_token_uses().await.len() <= EARLIER as usize {
            tick.tick().await;
        }
    })
    .await;
    a.stop().await.unwrap();
    assert_eq!(join(&b, &store, &token, "web-2").await, Err("spent".to_owned()));
}

#[tokio::test]
async fn idle_connections_do_not_block_a_join() {
    let (mesh, seed, store) = enroller(Backend::fixed("served").await.address);
    let token = token(&mesh, &store, 2);
    let tls = Tls::try_new(&Identity::temporary().unwrap()).unwrap();
    let dialer = Dialer::bind(seed.setup().ip, &tls, &Limits::default()).unwrap();
    let mut silent = Vec::new();
    // More connections than the limit.
    for _ in 0..300 {
        let dialed = dialer.connect_anonymously(seed.quic(), Expected::Anyone, CONNECT_TIMEOUT).await.unwrap();
        silent.push(dialed);
    }
    assert_eq!(join(&seed, &store, &token, "web-1").await, Ok(()));
    let open = silent.iter().filter(|connection| connection.close_reason().is_none()).count();
    assert!(open < silent.len(), "the oldest connections are evicted");
}

#[tokio::test]
async fn enroller_whose_key_is_revoked_issues_nothing() {
    let (mesh, seed, store) = enroller(Backend::fixed("served").await.address);
    let token = token(&mesh, &store, 2);
    assert_eq!(join(&seed, &store, &token, "web-1").await, Ok(()));
    let administrator = Administrator::open(&mesh.path("ca")).unwrap();
    let revocation = Revocation { node: "seed-1".to_owned(), reason: String::new(), expires: u64::MAX };
    let body = Some(serde_json::to_vec(&revocation).unwrap());
    let draft = store.draft(PublicKey(administrator.public_key()), Revocation::name(seed.membership.id()), body, 0);
    let signed = Document::sign(draft, store.domain(), &administrator).unwrap();
    seed.source.add_documents(&starling_documents::to_text([&signed]), DocumentsPart::Spread).await.unwrap();
    assert_eq!(join(&seed, &store, &token, "web-2").await, Err("no-enroller".to_owned()));
}

#[tokio::test]
async fn pod_does_not_use_a_removed_enroller() {
    let (mesh, seed, store) = enroller(Backend::fixed("served").await.address);
    let fingerprint = store.fingerprint().unwrap();
    let removal = ca::RemoveRequest::of(store.mesh().unwrap().spec.enrollers().next().unwrap().0.id());
    ca::remove(&mesh.path("ca"), &removal, Vec::new()).unwrap();
    // This node knows of the removal; the removed enroller does not.
    let (setup, _) = mesh.node("seed-2").write();
    let file = setup.dir.join("starling.toml");
    let config = fs::read_to_string(&file).unwrap();
    fs::write(&file, config.replace(&seed.quic().to_string(), &format!("{}:7947", setup.ip))).unwrap();
    let newer = TestMesh::restart(&setup);
    let (seeds, dir) = ([&seed, &newer].map(|node| Seed::Addr(node.quic())), mesh.path("web-1"));
    let client = EnrollClient::new(setup.ip, TransportMode::Both).unwrap();
    let request =
        PodJoinRequest { token: "secret", fingerprint, seeds: &seeds, name: "web-1", dir: &dir, is_node_agent: false };
    let joined = client.join_as_pod(&request).await;
    assert!(matches!(joined, Err(EnrollError::NoEnroller)), "{joined:?}");
}

#[tokio::test]
async fn connection_without_a_certificate_can_only_enroll() {
    let backend = Backend::fixed("served").await;
    let (_mesh, seed, _store) = enroller(backend.address);
    let (dialer, connection) = connect(&seed).await;
    assert!(dialer.connect(seed.quic(), None, Alpn::Data, CONNECT_TIMEOUT).await.is_err());
    assert!(dialer.connect(seed.quic(), None, Alpn::Control, CONNECT_TIMEOUT).await.is_err());
    assert!(status(&connection, "ns/default/svc/web").await.is_none_or(|status| status == 0));
    assert_eq!(backend.requests().len(), 0);
}

#[tokio::test]
async fn service_outside_the_rights_of_the_enroller_is_refused() {
    let backend = Backend::fixed("served").await;
    let (mesh, seed, store) = enroller(backend.address);
    let enroller = Enroller::load(&seed.setup().dir.join("identity")).unwrap().unwrap();
    let spec = &store.mesh().unwrap().spec;
    let own = Identity::load(&seed.setup().dir.join("identity")).unwrap();
    let group_keys: Vec<v1::GroupKey> = own
        .group_keys()
        .into_iter()
        .map(|(epoch, key)| v1::GroupKey { epoch, key: Bytes::copy_from_slice(&key) })
        .collect();
    for (service, expected) in [("web", Some(200)), ("payments", Some(403))] {
        let (dir, gossip, key) = (mesh.path(service), SigningKey::generate(), SigningKey::generate());
        let certificate = enroller.issue(&CertificateRequest {
            spiffe: format!("spiffe://demo.example/node/{service}").parse().unwrap(),
            services: vec![service.parse().unwrap()],
            gossip_key: gossip.public_key(),
            key: key.public_key(),
            lifetime: Duration::from_hours(1),
            account: None,
            forget_after: None,
        });
        NewIdentity::write_gossip_key(&dir, &gossip).unwrap();
        NewIdentity {
            certificate: &certificate.unwrap(),
            key: &key,
            authorities: spec.authorities.iter().map(|authority| &authority.certificate[..]).collect(),
            group_keys: &group_keys,
            group_statement: None,
            owner: spec.owner,
            documents: store.mesh_documents().collect(),
            seeds: &[],
        }
        .files()
        .write(&dir)
        .unwrap();
        let tls = Tls::try_new(&Identity::load(&dir).unwrap()).unwrap();
        let dialer = Dialer::bind(seed.setup().ip, &tls, &Limits::default()).unwrap();
        let status = match dialer.connect(seed.quic(), None, Alpn::Data, CONNECT_TIMEOUT).await {
            Ok(connection) => status(&connection, &format!("ns/default/svc/{service}")).await,
            Err(_) => None,
        };
        assert_eq!(status, expected, "{service}");
    }
}

/// An enroller, and a host that has joined with a token but has never run. The host offers and calls `web`.
async fn enroller_and_new_host(backend: &Backend) -> (TestMesh, TestNode, NodeSetup) {
    let (mesh, seed, store) = enroller(backend.address);
    let (setup, _) = mesh.node("web-1").offers("web", backend.address).with_listener("web").write();

    let dir = setup.dir.join("identity");
    fs::remove_dir_all(&dir).unwrap();
    let token = token(&mesh, &store, 1);
    let client = EnrollClient::new(setup.ip, TransportMode::Both).unwrap();
    client
        .join(&JoinRequest { token: &token, name: "web-1", host_name: None, dir: &dir, replace_revoked_key: false })
        .await
        .unwrap();

    (mesh, seed, setup)
}

#[tokio::test]
async fn last_host_serves_after_a_restart_only_if_it_has_received_the_policies() {
    async fn status_after(change: impl FnOnce(&Path)) -> u16 {
        let backend = Backend::fixed("served").await;
        let (_mesh, seed, setup) = enroller_and_new_host(&backend).await;
        let data = setup.dir.join("data");
        let has_seen_seed = || fs::read_to_string(data.join("certificates")).is_ok_and(|text| text.lines().count() > 1);

        let web = TestMesh::restart(&setup);
        eventually("the policies arrive", || has_seen_seed() && !data.join("awaiting-documents").exists()).await;
        seed.stop().await.unwrap();
        // The only instance of a service announces its stop just once, and a member that has just joined may miss that.
        poll("the seed is removed", async || web.source.force_leave("seed-1", false).await.ok()).await;
        eventually("the seed is forgotten", || known_addresses(&data).is_empty()).await;
        web.stop().await.unwrap();

        change(&data);
        let web = TestMesh::restart(&setup);
        web.wait_for_endpoints("web", 1).await;
        call(web.listener("web"), get("/")).await.status.as_u16()
    }

    let as_released = |data: &Path| drop(fs::remove_file(data.join("received-documents")));
    let (recorded, released, still_waiting, other_mesh) = tokio::join!(
        status_after(|data| fs::remove_file(data.join("certificates")).unwrap()),
        status_after(as_released),
        status_after(|data| {
            as_released(data);
            fs::write(data.join("awaiting-documents"), "").unwrap();
        }),
        status_after(|data| fs::write(data.join("received-documents"), "ab".repeat(32)).unwrap()),
    );

    assert_eq!((recorded, released), (200, 200));
    assert!(still_waiting >= 500 && other_mesh >= 500, "{still_waiting} {other_mesh}");
}

#[tokio::test]
async fn enrolled_host_serves_nothing_until_it_has_the_policies() {
    let backend = Backend::fixed("served").await;
    let (_mesh, seed, setup) = enroller_and_new_host(&backend).await;

    let seed_setup = seed.setup().clone();
    seed.stop().await.unwrap();
    // An earlier run proves nothing.
    TestMesh::restart(&setup).stop().await.unwrap();
    let web = TestMesh::restart(&setup);
    web.wait_for_endpoints("web", 1).await;

    assert!(call(web.listener("web"), get("/")).await.error().0 >= 500);
    assert!(web.source.ready().is_err());
    assert_eq!(backend.requests().len(), 0);

    let _seed = TestMesh::restart(&seed_setup);
    eventually("the policies arrive", || web.source.ready().is_ok()).await;
    wait_for("a served call", async { while call(web.listener("web"), get("/")).await.status != 200 {} }).await;
}
