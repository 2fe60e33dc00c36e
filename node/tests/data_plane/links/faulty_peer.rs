//! A gateway of the other mesh that ignores the rules.

use std::sync::Arc;

use bytes::Bytes;
use starling_connection::{Alpn, CloseReason, Connection, Dialer, Expected, Limits, RecvHalf, SendHalf, Tls};
use starling_documents::to_text;
use starling_identity::{Identity, IdentityStore, Trust};
use starling_proto::mesh::v1;
use starling_proto::mesh::v1::link_message::Kind;
use starling_proto::{ErrorCode, frame};
use tokio::sync::watch;

use super::site::{EXPORTS, IMPORT, IMPORTS, Site, connect, linked};
use crate::data_plane::backend::Backend;
use crate::data_plane::client::{expect, expect_reset, get};
use crate::data_plane::nodes::{DEADLINE, wait_for};
use crate::data_plane::peers::{dial, header, send_stream};
use crate::data_plane::quotas;
use crate::data_plane::restarts::{Server, confirm_pause, open_tunnel};

const WEB: &str = "ns/default/svc/web";
const ORDERS: &str = "ns/default/svc/orders";

struct Peer {
    connection: Connection,
    control: SendHalf,
    messages: RecvHalf,
    _dialer: Dialer,
}

fn dialer(identity: &Identity, to: &Site) -> Dialer {
    let trust = Trust::from_store(&to.host.membership.documents().load()).unwrap().unwrap();
    let tls = Tls::for_links(&IdentityStore::new(identity.clone()), watch::channel(Arc::from([trust])).1).unwrap();
    Dialer::bind([127, 0, 0, 1].into(), &tls, &Limits::default()).unwrap()
}

fn chain(identity: &Identity) -> Vec<Bytes> {
    identity.certified.cert.iter().map(|der| Bytes::copy_from_slice(der)).collect()
}

fn hello(claimed: &Identity, from: &Site, to: &Site) -> v1::LinkHello {
    v1::LinkHello {
        fingerprints: vec![from.fingerprint().0.to_vec().into()],
        wanted: to.fingerprint().0.to_vec().into(),
        certificates: chain(claimed),
        protocol: starling_proto::release::PROTOCOL,
        ..Default::default()
    }
}

impl Peer {
    /// Connects with the key of `identity`, and claims the mesh `from` and the certificate of `claimed`.
    async fn claiming(identity: &Identity, claimed: &Identity, from: &Site, to: &Site) -> Self {
        let dialer = dialer(identity, to);
        let connection = dialer.connect(to.link_address(0), None, Alpn::Link, DEADLINE).await.unwrap();
        let (mut control, messages) = connection.open().await.unwrap();

        control.send_head(&hello(claimed, from, to)).await.unwrap();

        let mut peer = Self { connection, control, messages, _dialer: dialer };
        let documents = to_text(from.host.membership.documents().load().documents());
        peer.send(Kind::Trust(v1::LinkTrust { documents, certificates: chain(claimed) })).await;
        peer
    }

    async fn connect(identity: &Identity, from: &Site, to: &Site) -> Self {
        Self::claiming(identity, identity, from, to).await
    }

    async fn send(&mut self, kind: Kind) {
        let _ = self.control.send_head(&v1::LinkMessage { kind: Some(kind) }).await;
    }

    async fn close_code(&self) -> Option<ErrorCode> {
        match wait_for("the close", self.connection.closed()).await {
            CloseReason::PeerClosed { code, .. } => code,
            _ => None,
        }
    }
}

/// Links a third mesh to west, with the same export.
async fn third_mesh(west: &Site) -> Site {
    let north = Site::calling(1).await;
    west.link("north", &north, EXPORTS).await;
    north.link("west", west, &format!("{IMPORTS}, {}", west.dial())).await;
    north.host.wait_for_endpoints(IMPORT, 1).await;
    north
}

#[tokio::test]
async fn stream_gets_no_further_than_the_export_allows() {
    let backend = Backend::fixed("west").await;
    let (west, east) = linked(1, backend.address, "http").await;
    let _billing = west.mesh.node("host-2").offers("billing", backend.address).start();
    west.gateways[0].wait_for_endpoints("billing", 1).await;
    east.link("west", &west, "imports: [orders, billing]").await;
    let peer = Peer::connect(&east.mesh.identity("gw-9", &["*/*"]), &east, &west).await;

    for (source, destination) in [(WEB, "ns/default/svc/billing"), ("ns/default/svc/admin", ORDERS), ("", ORDERS)] {
        let response = send_stream(&peer.connection, &header(source, destination)).await;
        assert!(response.error == "denied" && response.detail.is_empty(), "{response:?}");
    }

    let (mut send, mut recv) = peer.connection.open().await.unwrap();
    send.send_head(&v1::StreamHeader { protocol: v1::Protocol::Tcp.into(), ..header(WEB, ORDERS) }).await.unwrap();
    assert_eq!(recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await.unwrap().error, "");
    send.write_raw(format!("GET / HTTP/1.1\r\nstarling-source: {WEB}\r\n\r\n").into()).await.unwrap();
    assert!(wait_for("the reset", recv.read_raw(100)).await.is_err());
    assert!(backend.requests().is_empty());

    quotas::apply(&west.mesh, &[&west.host], &quotas::monthly(1)).await;
    let exempt = v1::StreamHeader { charged: true, mirrored: true, pinned: "none".to_owned(), ..header(WEB, ORDERS) };
    assert_eq!(send_stream(&peer.connection, &exempt).await.status, 200);
    assert_eq!(send_stream(&peer.connection, &exempt).await.status, 429);
}

#[tokio::test]
async fn only_the_peer_of_a_session_can_add_a_bulk_connection_to_it() {
    let backend = Backend::fixed("west").await;
    let (west, east) = linked(1, backend.address, "http").await;
    let north = third_mesh(&west).await;
    let mut peer = Peer::connect(&east.mesh.identity("gw-9", &["*/*"]), &east, &west).await;

    let _hello: v1::LinkHello = peer.messages.recv_head(usize::MAX).await.unwrap();
    let bulk_for = loop {
        let message: v1::LinkMessage = wait_for("a status", peer.messages.recv_head(usize::MAX)).await.unwrap();
        if let Some(Kind::Status(status)) = message.kind {
            break status.session;
        }
    };

    let renewed = east.mesh.identity("gw-9", &["*/*"]);
    // The next identity of that name gets another key.
    std::fs::remove_dir_all(east.mesh.path("gw-9")).unwrap();

    for (identity, from, is_admitted) in [
        (east.mesh.identity("gw-8", &["*/*"]), &east, false),
        (east.mesh.identity("gw-9", &["*/*"]), &east, false),
        (north.mesh.identity("gw-9", &["*/*"]), &north, false),
        (renewed, &east, true),
    ] {
        let dialer = dialer(&identity, &west);
        let connection = dialer.connect_tcp(west.link_address(0), None, Alpn::Link, DEADLINE).await.unwrap();
        let (mut send, mut recv) = connection.open().await.unwrap();
        send.send_head(&v1::LinkHello { bulk_for, ..hello(&identity, from, &west) }).await.unwrap();

        assert_eq!(wait_for("the hello", recv.recv_head::<v1::LinkHello>(usize::MAX)).await.is_ok(), is_admitted);
        if is_admitted {
            assert_eq!(send_stream(&connection, &header(WEB, ORDERS)).await.status, 200);
            assert_eq!(send_stream(&connection, &header("ns/default/svc/admin", ORDERS)).await.error, "denied");
        }
    }
}

/// Opens a tunnel that has carried no bytes, and pauses it. Returns its number.
async fn paused_tunnel(connection: &Connection) -> u64 {
    let (tunnel, (_send, mut recv)) = open_tunnel(connection).await;
    let _notice = confirm_pause(connection, tunnel).await;
    assert!(wait_for("the pause", recv.read_raw(1)).await.is_err());
    tunnel
}

async fn resume(connection: &Connection, tunnel: u64) -> (v1::ResponseHead, SendHalf, RecvHalf) {
    let (mut send, mut recv) = connection.open().await.unwrap();
    send.send_head(&v1::StreamHeader { resumes: tunnel, ..Default::default() }).await.unwrap();
    (wait_for("the response", recv.recv_head(frame::MAX_HEAD)).await.unwrap(), send, recv)
}

#[tokio::test]
async fn paused_tunnel_belongs_to_its_gateway_and_keeps_its_share_of_the_limit() {
    let server = Server::start().await;
    let west = Site::new(1, |host| host.offers_protocol("orders", server.0.address, "tcp").with("limit = 1\n")).await;
    let east = Site::calling(1).await;
    connect(&west, &east).await;
    let north = third_mesh(&west).await;

    let owner = Peer::connect(&east.mesh.identity("gw-9", &["*/*"]), &east, &west).await;
    let tunnel = paused_tunnel(&owner.connection).await;
    assert_eq!(open_tunnel(&owner.connection).await.0, 0, "the limit refuses a second one");

    // All meshes have the same name, so the namesakes have the owner's SPIFFE ID.
    let sibling = Peer::connect(&east.mesh.identity("gw-8", &["*/*"]), &east, &west).await;
    let namesake = Peer::connect(&north.mesh.identity("gw-9", &["*/*"]), &north, &west).await;
    let (_dialer, member) = dial(&west.mesh.tls("gw-9", &["web"]), west.gateways[0].quic()).await;
    for other in [&sibling.connection, &namesake.connection, &member.unwrap()] {
        assert_eq!(resume(other, tunnel).await.0.error, "not-served-here");
    }

    let (response, _send, _recv) = resume(&owner.connection, tunnel).await;
    assert_eq!(response.error, "");
    assert_eq!(resume(&owner.connection, tunnel).await.0.error, "not-served-here");
}

#[tokio::test]
async fn pause_does_not_hide_a_forged_identity() {
    let mut server = Server::start().await;
    let (west, east) = linked(1, server.0.address, "detect").await;
    let peer = Peer::connect(&east.mesh.identity("gw-9", &["*/*"]), &east, &west).await;

    let (_, mut send, _recv) = resume(&peer.connection, paused_tunnel(&peer.connection).await).await;
    send.write_raw("GET x\r\n".into()).await.unwrap();
    let mut program = server.accept().await;
    expect(&mut program, "GET x\r\n").await;

    send.write_raw(format!("starling-source: {WEB}\r\n").into()).await.unwrap();
    expect_reset(program).await;
}

#[tokio::test]
async fn linked_mesh_can_neither_join_nor_read_other_documents() {
    let (west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    let _north = third_mesh(&west).await;
    let identity = east.mesh.identity("gw-9", &["*/*"]);
    let dialer = dialer(&identity, &west);

    for alpn in [Alpn::Control, Alpn::Data, Alpn::Reverse] {
        for address in [west.link_address(0), west.gateways[0].quic()] {
            assert!(dialer.connect(address, None, alpn, DEADLINE).await.is_err(), "{alpn:?} at {address}");
        }
    }

    let anonymous = dialer.connect_anonymously(west.link_address(0), Expected::Anyone, DEADLINE).await.unwrap();
    let (mut send, mut recv) = anonymous.open().await.unwrap();
    let request = v1::MeshRequest { fingerprint: west.fingerprint().0.to_vec().into(), documents: Vec::new() };
    send.send_head(&v1::EnrollRequest { kind: Some(v1::enroll_request::Kind::Mesh(request)), ..Default::default() })
        .await
        .unwrap();
    assert!(recv.read_raw(1).await.is_err());

    let mut peer = Peer::connect(&identity, &east, &west).await;
    peer.messages.recv_head::<v1::LinkHello>(frame::MAX_HEAD).await.unwrap();
    let message: v1::LinkMessage = peer.messages.recv_head(frame::MAX_HEAD).await.unwrap();
    let Some(Kind::Trust(trust)) = message.kind else { panic!("{message:?}") };
    let (documents, _) = starling_documents::parse(&trust.documents, identity.trust_domain());
    assert_eq!(
        documents.iter().map(|document| document.name().to_string()).collect::<Vec<_>>(),
        ["Mesh mesh", "MeshLink east"]
    );
}

#[tokio::test]
async fn only_a_gateway_of_the_claimed_mesh_is_admitted() {
    let (west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    let north = third_mesh(&west).await;
    let of_north = north.mesh.identity("gw-9", &["*/*"]);

    for identity in [east.mesh.identity("web-9", &["*/*"]), east.mesh.identity("gw-8", &["web"]), of_north.clone()] {
        assert_eq!(Peer::connect(&identity, &east, &west).await.close_code().await, Some(ErrorCode::Denied));
    }

    let borrowed = Peer::claiming(&of_north, &east.mesh.identity("gw-9", &["*/*"]), &east, &west).await;
    assert_eq!(borrowed.close_code().await, Some(ErrorCode::HopProtocol));
}

#[tokio::test]
async fn revocation_arrives_through_another_gateway_and_outlives_a_restart() {
    let (mut west, mut east) = linked(1, Backend::fixed("west").await.address, "http").await;
    let stolen = east.mesh.identity("gw-9", &["*/*"]);
    let peer = Peer::connect(&stolen, &east, &west).await;
    assert_eq!(send_stream(&peer.connection, &header(WEB, ORDERS)).await.status, 200);

    east.signed(&format!("revoke {}", stolen.node_id())).await;
    assert_eq!(peer.close_code().await, Some(ErrorCode::Denied));

    east.gateways.remove(0).stop().await.unwrap();
    west.gateways = vec![west.gateways.remove(0).park().await.resume()];
    let dialed = dialer(&stolen, &west).connect(west.link_address(0), None, Alpn::Link, DEADLINE).await;
    assert_eq!(dialed.unwrap_err().code(), ErrorCode::Revoked);
}

#[tokio::test]
async fn malformed_message_ends_only_its_own_connection() {
    let (west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    let north = third_mesh(&west).await;
    let identity = east.mesh.identity("gw-9", &["*/*"]);

    let mut peer = Peer::connect(&identity, &east, &west).await;
    peer.send(Kind::Chitchat("not a message".into())).await;
    assert_eq!(peer.close_code().await, Some(ErrorCode::HopProtocol));

    let mut peer = Peer::connect(&identity, &east, &west).await;
    peer.control.write_raw(vec![0xff; 64].into()).await.unwrap();
    assert_eq!(peer.close_code().await, Some(ErrorCode::HopProtocol));

    for site in [&east, &north] {
        assert_eq!(site.call(get("/")).await.body, "west");
    }
}
