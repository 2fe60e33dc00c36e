//! Membership and gossip between nodes in one process, over real sockets on loopback. These tests do not check timing: the gossip
//! simulator and `starling-testbed reach` do.

mod agents;
mod desired_state;
mod ephemeral;
mod failed_start;
mod fleet;
mod homes;
mod hosts;
mod keys;
mod operation;
mod owner;
mod refusals;
mod removals;
mod theft;

use std::collections::BTreeSet;

use starling_gossip::State;
use starling_membership::MembershipError;
use starling_proto::mesh::v1::Drain;
use starling_proto::{NodeAddress, Seed};

use fleet::{
    DEADLINE, Fleet, Node, address, alive, eventually, offers, seed, state_of, wait_for_all_alive, wait_for_views,
};

#[tokio::test]
async fn two_nodes_join_by_address_and_exchange_their_services() {
    let (_fleet, [a, b]) = Fleet::of(["a", "b"]);
    a.offer("web").await;
    b.offer("orders").await;
    wait_for_views(&[&a, &b], "both alive, both services", |view| {
        alive(view) == 2 && offers(view, "web") == 1 && offers(view, "orders") == 1
    })
    .await;
    let view = a.membership.view().load_full();
    let orders = &view.services[&"orders".parse().unwrap()][0];
    assert_eq!((orders.address, orders.spiffe.node(), &*orders.zone), (b.address.quic(), "b", "here"));
    let names: BTreeSet<_> = view.members.values().map(|member| member.name.as_str()).collect();
    assert_eq!(names, BTreeSet::from(["a", "b"]));
}

#[tokio::test]
async fn seed_with_a_dns_name_is_resolved_and_joined() {
    let fleet = Fleet::new();
    // The only test on 127.0.0.1, the address of `localhost`. It uses free ports.
    let free = || {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = std::net::TcpListener::bind(socket.local_addr().unwrap()).ok()?;
        Some((socket, tcp))
    };
    let free = || std::iter::repeat_with(free).flatten().next().unwrap();
    let sockets = [free(), free(), free(), free()];
    let ports = sockets.each_ref().map(|(socket, _)| socket.local_addr().unwrap().port());
    drop(sockets);
    let at = |n: usize| NodeAddress { ip: [127, 0, 0, 1].into(), gossip_port: ports[n], quic_port: ports[n + 1] };
    let a = fleet.start("a", at(0), vec![]);
    let name = Seed::Dns { name: "localhost".into(), port: a.address.quic_port };
    let b = fleet.start("b", at(2), vec![name]);
    wait_for_all_alive(&[&b, &a]).await;
}

#[tokio::test]
async fn five_nodes_started_together_know_each_other() {
    let fleet = Fleet::new();
    let names = ["a", "b", "c", "d", "e"];
    let addresses = names.map(|_| address());
    for name in names {
        fleet.identity(name);
    }
    let seeds: Vec<Seed> = addresses.iter().map(|address| seed(*address)).collect();
    let nodes: Vec<Node> =
        names.iter().zip(addresses).map(|(name, address)| fleet.start(name, address, seeds.clone())).collect();
    for (node, name) in nodes.iter().zip(names) {
        node.offer(&format!("svc-{name}")).await;
    }
    for node in &nodes {
        node.wait_for_view("all five and all services", |view| {
            alive(view) == 5 && names.iter().all(|name| offers(view, &format!("svc-{name}")) == 1)
        })
        .await;
    }
    let hashes = async {
        loop {
            let mut hashes = BTreeSet::new();
            for node in &nodes {
                hashes.insert(node.membership.status().await.unwrap().catalog_hash);
            }
            if hashes.len() == 1 {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    assert!(tokio::time::timeout(DEADLINE, hashes).await.is_ok(), "the catalogs do not agree");
    for node in &nodes {
        let counts = node.membership.counts();
        let refused: Vec<_> = counts.refused.values().flat_map(|reasons| reasons.keys()).collect();
        // A datagram that a state exchange overtakes is below the new replay floor, and counts as a replay.
        let early = ["not-admitted", "unknown-sender", "unknown-author", "unknown-generation", "replay"];
        assert!(refused.iter().all(|reason| early.contains(reason)), "{counts:?}");
        assert_eq!((counts.inputs_dropped, counts.unwritten), (0, 0));
    }
}

#[tokio::test]
async fn changed_or_withdrawn_record_reaches_all_nodes() {
    let (_fleet, [a, b, c]) = Fleet::of(["a", "b", "c"]);
    a.offer("web").await;
    wait_for_views(&[&b, &c], "all", |view| alive(view) == 3 && offers(view, "web") == 1).await;
    let draining = |view: &starling_gossip::View| {
        view.services.get(&"web".parse().unwrap()).is_some_and(|endpoints| endpoints[0].is_draining())
    };
    a.membership.go_away("test", Drain::Leaving).await.unwrap();
    wait_for_views(&[&b, &c], "web drains", draining).await;
    a.membership.withdraw(&"web".parse().unwrap(), 0).await.unwrap();
    wait_for_views(&[&b, &c], "web gone", |view| offers(view, "web") == 0).await;
}

#[tokio::test]
async fn record_too_large_for_gossip_travels_by_anti_entropy() {
    let (_fleet, [a, b, c]) = Fleet::of(["a", "b", "c"]);
    wait_for_all_alive(&[&a, &b, &c]).await;
    let label = "x".repeat(3_000);
    a.offer_with_label("web", &label).await;
    wait_for_views(&[&b, &c], "the label", |view| {
        let web = view.services.get(&"web".parse().unwrap());
        web.is_some_and(|endpoints| endpoints[0].labels.get("note") == Some(&*label))
    })
    .await;
}

#[tokio::test]
async fn node_that_leaves_is_listed_as_left_without_services() {
    let (_fleet, [a, b]) = Fleet::of(["a", "b"]);
    b.offer("web").await;
    a.wait_for_view("web", |view| offers(view, "web") == 1).await;
    b.membership.leave("test").await.unwrap();
    a.wait_for_view("b left", |view| state_of(view, "b") == Some(State::Left) && offers(view, "web") == 0).await;
    let again = tokio::time::timeout(DEADLINE, b.membership.leave("again")).await;
    assert!(matches!(again, Ok(Err(MembershipError::Stopped))));
}

#[tokio::test]
async fn killed_node_is_down_until_it_restarts() {
    let (fleet, [a, b, c]) = Fleet::of(["a", "b", "c"]);
    let b_address = b.address;
    b.offer("web").await;
    wait_for_views(&[&a, &c], "web", |view| alive(view) == 3 && offers(view, "web") == 1).await;
    let before = a.membership.view().load().members[&b.membership.id()].generation;
    b.kill();
    wait_for_views(&[&a, &c], "b down", |view| state_of(view, "b") == Some(State::Down) && offers(view, "web") == 0)
        .await;
    let b = fleet.start("b", b_address, vec![]);
    b.offer("web").await;
    wait_for_views(&[&a, &c], "b is back", |view| {
        let b = view.members.values().find(|member| member.name == "b").unwrap();
        b.state == State::Alive && b.generation > before && offers(view, "web") == 1
    })
    .await;
}

#[tokio::test]
async fn nodes_without_seeds_rejoin_from_stored_members() {
    let (fleet, [a, b]) = Fleet::of(["a", "b"]);
    let (at_a, at_b) = (a.address, b.address);
    wait_for_all_alive(&[&a, &b]).await;
    let names = |name: &str| std::fs::read_to_string(fleet.path(&format!("{name}-data/members"))).unwrap_or_default();
    eventually("both remember", || names("a").contains(" b .") && names("b").contains(" a .")).await;
    a.kill();
    b.kill();
    let a = fleet.start("a", at_a, vec![]);
    let b = fleet.start("b", at_b, vec![]);
    wait_for_all_alive(&[&a, &b]).await;
}

#[tokio::test]
async fn new_node_at_the_address_of_a_seed_is_joined() {
    let fleet = Fleet::new();
    let seed_at = address();
    let first = fleet.start("first", seed_at, vec![]);
    let member = fleet.start("member", address(), vec![seed(seed_at)]);
    member.wait_for_view("both", |view| alive(view) == 2).await;
    first.kill();
    member.wait_for_view("the seed is down", |view| state_of(view, "first") == Some(State::Down)).await;
    // A new machine without seeds gets the same address.
    let second = fleet.start("second", seed_at, vec![]);
    wait_for_all_alive(&[&member, &second]).await;
}

#[tokio::test]
async fn records_are_accepted_after_many_withdrawals() {
    let (_fleet, [a, b]) = Fleet::of(["a", "b"]);
    b.wait_for_view("both", |view| alive(view) == 2).await;
    let before = b.membership.view().load().members[&b.membership.view().load().this].generation;
    for n in 0..130 {
        let service = format!("passing-{n}");
        b.offer(&service).await;
        b.membership.withdraw(&service.parse().unwrap(), 0).await.unwrap();
    }
    b.offer_with_label("large", &"x".repeat(3_000)).await;
    a.wait_for_view("the current services", |view| {
        offers(view, "large") == 1
            && view.members.values().any(|member| member.name == "b" && member.generation > before)
    })
    .await;
    assert_eq!(fleet::refused(&a.membership, "chitchat", "version"), 0);
}

#[tokio::test]
async fn node_with_reset_clock_and_disk_starts_above_its_last_generation() {
    let fleet = Fleet::new();
    let (at_a, at_b) = (address(), address());
    let a = fleet.start("a", at_a, vec![]);
    // A generation from a clock that was far ahead.
    let disk = fleet.path("b-data");
    std::fs::create_dir_all(&disk).unwrap();
    std::fs::write(disk.join("generation"), "1 4000000000 0\n").unwrap();
    let b = fleet.start("b", at_b, vec![seed(at_a)]);
    b.offer("web").await;
    a.wait_for_view("web", |view| alive(view) == 2 && offers(view, "web") == 1).await;
    b.kill();
    std::fs::remove_dir_all(&disk).unwrap();
    let b = fleet.start("b", at_b, vec![seed(at_a)]);
    b.offer("orders").await;
    a.wait_for_view("b in a new generation", |view| {
        let b = view.members.values().find(|member| member.name == "b").unwrap();
        b.generation.0 > 4_000_000_001 && b.state == State::Alive
    })
    .await;
    // The new records count, also in deltas. Those of the old generation do not.
    b.offer_with_label("large", &"x".repeat(3_000)).await;
    a.wait_for_view("its services", |view| {
        offers(view, "orders") == 1 && offers(view, "large") == 1 && offers(view, "web") == 0
    })
    .await;
    let generation = std::fs::read_to_string(disk.join("generation")).unwrap();
    assert!(generation.starts_with("1 4000000002 "), "{generation}");
}

#[tokio::test]
async fn record_reaches_twelve_nodes_through_relays() {
    let fleet = Fleet::new();
    let addresses: Vec<_> = (0..12).map(|_| address()).collect();
    let seeds: Vec<Seed> = addresses[..3].iter().map(|address| seed(*address)).collect();
    let start = |(n, address): (usize, &NodeAddress)| fleet.start(&format!("n{n}"), *address, seeds.clone());
    let nodes: Vec<Node> = addresses.iter().enumerate().map(start).collect();
    for node in &nodes {
        node.wait_for_view("all", |view| alive(view) == 12).await;
    }
    nodes[7].offer_with_label("large", &"x".repeat(3_000)).await;
    for node in &nodes {
        node.wait_for_view("the record", |view| offers(view, "large") == 1).await;
    }
}
