//! Invalid input and invalid joins are refused and counted, and change nothing.

use starling_proto::ErrorCode;
use starling_proto::mesh::v1;

use super::fleet::{
    self, DEADLINE, Fleet, Node, address, alive, eventually, offers, refused, seed, take_over, wait_for_all_alive,
};

#[tokio::test]
async fn garbage_on_the_gossip_port_is_counted_and_changes_nothing() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![]);
    let outsider = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let before = a.membership.view().load_full();
    for len in [0, 1, 60, 600, 1_232, 1_233, 4_000] {
        outsider.send_to(&vec![0xa5; len], a.address.gossip()).await.unwrap();
    }
    let total = || a.membership.counts().refused.get("datagram").map_or(0, |reasons| reasons.values().sum::<u64>());
    eventually("all refused", || total() == 7).await;
    assert_eq!(a.membership.view().load_full().members.len(), before.members.len());
    assert_eq!(a.membership.counts().datagrams_received, 7);
}

#[tokio::test]
async fn packets_replayed_to_a_node_that_restarted_are_refused() {
    let (fleet, [a, b]) = Fleet::of(["a", "b"]);
    let (at_a, at_b) = (a.address, b.address);
    b.wait_for_view("both", |view| alive(view) == 2).await;
    // Capture packets of `b` at the address of `a`.
    a.kill();
    let spy = take_over(at_a.gossip()).await;
    let mut captured = Vec::new();
    let mut buffer = [0; 2_048];
    while captured.len() < 3 {
        let (len, from) = tokio::time::timeout(DEADLINE, spy.recv_from(&mut buffer)).await.unwrap().unwrap();
        assert_eq!(from, at_b.gossip());
        captured.push(buffer[..len].to_vec());
    }
    drop(spy);
    let a = fleet.start("a", at_a, vec![seed(at_b)]);
    a.wait_for_view("b again", |view| alive(view) == 2).await;
    b.kill();
    let thief = take_over(at_b.gossip()).await;
    for packet in &captured {
        thief.send_to(packet, at_a.gossip()).await.unwrap();
    }
    eventually("replays refused", || refused(&a.membership, "datagram", "replay") >= 3).await;
    // Replay to another node than the destination.
    let c = fleet.start("c", address(), vec![seed(at_a)]);
    c.wait_for_view("a", |view| alive(view) >= 2).await;
    thief.send_to(&captured[0], c.address.gossip()).await.unwrap();
    eventually("refused", || refused(&c.membership, "datagram", "wrong-destination") >= 1).await;
}

#[tokio::test]
async fn node_of_another_ca_is_refused() {
    let (ours, theirs) = (Fleet::new(), Fleet::new());
    let a = ours.start("a", address(), vec![]);
    let stranger = theirs.start("x", address(), vec![seed(a.address)]);
    eventually("the stranger counts the refusal", || refused(&stranger.membership, "seed", "untrusted") >= 1).await;
    assert_eq!(a.membership.view().load().members.len(), 1);
    assert_eq!(stranger.membership.view().load().members.len(), 1);
}

#[tokio::test]
async fn redial_backs_off_after_a_refused_certificate() {
    let (ours, theirs) = (Fleet::new(), Fleet::new());
    let a = ours.start("a", address(), vec![]);
    let stranger = theirs.start("x", address(), vec![]);
    let untrusted = || refused(&stranger.membership, "seed", "untrusted");
    // A new seed is dialed at once.
    let redial = async || {
        let before = untrusted();
        stranger.membership.replace_seeds(vec![]).await.unwrap();
        stranger.membership.replace_seeds(vec![seed(a.address)]).await.unwrap();
        eventually("an outcome", || untrusted() > before).await;
    };
    for _ in 0..50 {
        redial().await;
    }
    // The backoff allows eight further dials in a minute, the longest that the loop may take.
    let dials = || stranger.membership.counts().dials;
    assert!((1..=9).contains(&dials()), "{}", dials());
    let before = dials();
    stranger.membership.renew_credential(theirs.identity("x").credential()).await.unwrap();
    redial().await;
    assert!(dials() > before, "after a renewal it is dialed at once");
}

#[tokio::test]
async fn two_nodes_with_one_name_are_refused_with_a_reason() {
    let (fleet, [a, b]) = Fleet::of(["a", "b"]);
    b.wait_for_view("a", |view| alive(view) == 2).await;
    // The same name with other keys, issued into another directory.
    let identity = fleet.identity_in("b-again", "b");
    let config = fleet::config(identity, address(), vec![seed(a.address)], &fleet.path("b-again-data"));
    let double = Node::start(config).unwrap();
    eventually("refused", || refused(&double.membership, "seed", "refused") >= 1).await;
    assert!(refused(&a.membership, "join", "name-taken") >= 1);
    assert_eq!(alive(&a.membership.view().load()), 2);
}

#[tokio::test]
async fn second_node_on_one_data_directory_is_refused() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![]);
    let refused = Node::start(fleet.config("a", address(), vec![])).err().unwrap();
    assert!(refused.to_string().contains("in use by another node"), "{refused}");
    a.kill();
    fleet.start("a", address(), vec![]);
}

#[tokio::test]
async fn gossip_port_in_use_is_reported_with_its_key() {
    let fleet = Fleet::new();
    let at = address();
    let _holder = take_over(at.gossip()).await;
    let refused = Node::start(fleet.config("a", at, vec![])).err().unwrap().to_string();
    assert!(refused.contains("mesh.gossip_port") && refused.contains(&at.gossip().to_string()), "{refused}");
}

#[tokio::test]
async fn control_requests_are_served_only_for_members() {
    use v1::control_request::Kind as Request;
    use v1::control_response::Kind as Response;
    let (fleet, [a, b]) = Fleet::of(["a", "b"]);
    a.offer("web").await;
    b.wait_for_view("a and web", |view| alive(view) == 2 && offers(view, "web") == 1).await;
    a.wait_for_view("b", |view| alive(view) == 2).await;
    let send = async |tls, kind| fleet::send_control(tls, &a, kind).await;
    let owner = a.membership.id().to_bytes();
    let pull = || Some(Request::Pull(v1::Pull { owner: owner.clone() }));
    let Some(Response::Pulled(pulled)) = send(&b.tls, pull()).await else { panic!("no values") };
    let keys: Vec<_> = pulled.values.iter().map(|value| &*value.key).collect();
    assert_eq!(keys, ["node", "svc/default/web/0"]);
    let ids = vec![b.membership.id().to_bytes()];
    let resolve = Some(Request::Resolve(v1::Resolve { node_ids: ids }));
    let Some(Response::Resolved(resolved)) = send(&b.tls, resolve).await else { panic!("no members") };
    assert!(!resolved.members[0].credential.is_empty());
    let Some(Response::Pong(pong)) =
        send(&b.tls, Some(Request::Ping(v1::Ping { target: owner.clone(), ..v1::Ping::default() }))).await
    else {
        panic!("no pong")
    };
    assert_eq!(pong.identity.unwrap().node_id, owner);
    let outsider = starling_connection::Tls::try_new(&fleet.identity("outsider")).unwrap();
    for kind in [pull(), Some(Request::Ping(v1::Ping::default()))] {
        let Some(Response::Error(error)) = send(&outsider, kind).await else { panic!("expected an error") };
        assert_eq!(error.code, "not-admitted");
    }
    let Some(Response::Error(error)) = send(&b.tls, None).await else { panic!("expected an error") };
    assert_eq!(error.code, "unknown-request");
    let Some(Response::Error(error)) = send(&b.tls, Some(Request::Join(v1::JoinState::default()))).await else {
        panic!("expected an error")
    };
    assert_eq!(error.code, "version");
}

#[tokio::test]
async fn forged_control_messages_are_refused_and_counted() {
    let (fleet, [a, b]) = Fleet::of(["a", "b"]);
    wait_for_all_alive(&[&a, &b]).await;
    // An attacker with the certificate of `b`, and one with the certificate of a node that never joined.
    let push = async |tls, bytes: &'static [u8]| {
        let (_dialer, connection) = fleet::dial(tls, &a).await;
        let mut send = connection.open_uni().await.unwrap();
        let kind = v1::control_push::Kind::Chitchat(bytes.into());
        send.send_head(&v1::ControlPush { kind: Some(kind) }).await.unwrap();
        send.finish().unwrap();
        send.stopped().await.unwrap();
        let mut garbage = connection.open_uni().await.unwrap();
        garbage.write_raw(vec![0xff; 64].into()).await.unwrap();
        garbage.finish().unwrap();
        let stopped = garbage.stopped().await;
        assert!(stopped.is_ok() || stopped == Err(starling_connection::StreamError::Reset(ErrorCode::Cancelled)));
    };
    push(&b.tls, b"not chitchat").await;
    eventually("refused", || refused(&a.membership, "chitchat", "not-chitchat") == 1).await;
    let outsider = fleet.identity("outsider");
    push(&starling_connection::Tls::try_new(&outsider).unwrap(), b"anything").await;
    eventually("refused", || refused(&a.membership, "chitchat", "not-admitted") == 1).await;
    eventually("refused", || refused(&a.membership, "control", "malformed") == 2).await;
    assert_eq!(alive(&a.membership.view().load()), 2);
}
