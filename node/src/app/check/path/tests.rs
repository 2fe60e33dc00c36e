use starling_gossip::State;
use starling_proto::{Generation, MemberIdentity, NodeAddress, NodeId};

use super::*;
use starling_membership::ProbeError;

/// What of a look is not as it should be.
#[derive(Clone, Copy)]
struct Observation {
    gossip_received: bool,
    received_gossip: Option<bool>,
    ahead_ms: i64,
    epochs: [u32; 2],
    /// The first key of those is another than that of this node.
    other_key: bool,
    /// The generation and the port of this node, as it is known there.
    known: (u32, u16),
}

const HEALTHY: Observation = Observation {
    gossip_received: true,
    received_gossip: Some(true),
    ahead_ms: 0,
    epochs: [2, 1],
    other_key: false,
    known: (5, 7947),
};

/// This node.
pub(in crate::app::check) fn own(generation: u32, quic_port: u16) -> MemberIdentity {
    MemberIdentity {
        node_id: NodeId::from_bytes([9; 16]),
        address: NodeAddress { ip: [10, 0, 0, 1].into(), gossip_port: 7946, quic_port },
        generation: Generation(generation),
        rejoin: 0,
        cell: 0,
    }
}

fn key(epoch: u32, other: bool) -> HeldKey {
    HeldKey { epoch, fingerprint: Some(epoch + if other { 100 } else { 0 }) }
}

fn connectivity(observation: &[Observation]) -> ConnectivityReport {
    let member = |(n, observation): (usize, &Observation)| MemberProbe {
        id: NodeId::from_bytes([u8::try_from(n).unwrap(); 16]),
        name: format!("n{n}"),
        address: NodeAddress {
            ip: [10, 0, 0, u8::try_from(n + 10).unwrap()].into(),
            gossip_port: 7946,
            quic_port: 7947,
        },
        state: State::Alive,
        generation: Generation(1),
        restarts: false,
        gossip_received: observation.gossip_received,
        wrong_source: None,
        tcp_error: None,
        response: Ok(ProbeResponse {
            round_trip_time: Duration::from_millis(2),
            clock_skew: Some(ClockSkew { ahead_ms: observation.ahead_ms, max_error_ms: 2 }),
            keys: vec![key(observation.epochs[0], observation.other_key), key(observation.epochs[1], false)],
            received_gossip: observation.received_gossip,
            wrong_source: None,
            known_identity: Some(own(observation.known.0, observation.known.1)),
        }),
    };
    ConnectivityReport {
        own: own(5, 7947),
        keys: vec![key(2, false), key(1, false)],
        up: observation.len(),
        members: observation.iter().enumerate().map(member).collect(),
    }
}

/// The lines of a check, as `state: what was found`.
fn lines(check: &str, connectivity: &ConnectivityReport) -> Vec<String> {
    let reports = judge(connectivity, SocketAddr::from(([10, 0, 0, 1], 7946)), connectivity.up);
    let line = |report: &CheckReport| format!("{:?}: {}", report.state, report.found);
    reports.iter().filter(|report| report.check == check).map(line).collect()
}

#[test]
fn another_node_with_this_ones_key_is_told_of_and_no_port_is_blamed_for_it() {
    let other = Observation { gossip_received: false, received_gossip: Some(false), known: (6, 7957), ..HEALTHY };
    let told = duplicate_key(&connectivity(&[HEALTHY, other])).unwrap();
    assert!(told.contains("another node at 10.0.0.1:7957") && told.ends_with("say n1"), "{told}");
    assert_eq!(lines("gossip", &connectivity(&[HEALTHY, other])), [""; 0]);
    // It was not told yet of this boot; or this one will be told of its last one when they exchange states.
    for known in [(4, 7957), (6, 7947)] {
        assert_eq!(duplicate_key(&connectivity(&[HEALTHY, Observation { known, ..HEALTHY }])), None);
    }
}

#[test]
fn a_gossip_port_that_is_blocked_is_named_with_its_side() {
    let not_received = Observation { gossip_received: false, ..HEALTHY };
    let not_receiving = Observation { received_gossip: Some(false), ..HEALTHY };
    let gossip = |observations: &[Observation]| lines("gossip", &connectivity(observations));
    assert_eq!(
        gossip(&[not_received, not_received]),
        ["Failed: nothing arrives at this node's gossip port, UDP 10.0.0.1:7946, though 2 members answer over QUIC"]
    );
    assert_eq!(
        gossip(&[HEALTHY, not_received]),
        ["Failed: the gossip of these members does not arrive here, though they answer over QUIC: n1 (10.0.0.11:7946)"]
    );
    assert_eq!(
        gossip(&[not_receiving, HEALTHY]),
        [
            "Failed: this node's gossip does not arrive at 1 of 2 members, though they answer over QUIC: n0 (10.0.0.10:7946)"
        ]
    );
    assert_eq!(gossip(&[Observation { gossip_received: false, ..not_receiving }]).len(), 2);
    assert!(gossip(&[Observation { received_gossip: None, ..not_received }])[0].starts_with("Ok: "));
}

#[test]
fn nat_that_changes_the_source_is_named_on_both_hosts_and_no_firewall_is_blamed() {
    let dropped = Observation { gossip_received: false, received_gossip: Some(false), ..HEALTHY };
    let source = Some(SocketAddr::from(([10, 0, 0, 99], 40_000)));
    let cause = "Failed: gossip is dropped because a NAT changes its source address or port";
    let mut outside = connectivity(&[dropped, HEALTHY]);
    outside.members[0].wrong_source = source;
    assert_eq!(lines("gossip", &outside), [format!("{cause}: n0 (10.0.0.10:7946) arrives here from 10.0.0.99:40000")]);
    let mut inside = connectivity(&[dropped]);
    inside.members[0].response.as_mut().unwrap().wrong_source = source;
    assert_eq!(
        lines("gossip", &inside),
        [format!("{cause}: this node (10.0.0.1:7946) arrives at n0 from 10.0.0.99:40000")]
    );
    // A stray datagram does not matter while the others arrive.
    let mut working = connectivity(&[HEALTHY]);
    working.members[0].wrong_source = source;
    assert!(lines("gossip", &working)[0].starts_with("Ok: "));
}

#[test]
fn a_key_that_one_side_lacks_is_named_and_not_taken_for_a_blocked_port() {
    let behind = Observation { epochs: [1, 0], gossip_received: false, received_gossip: Some(false), ..HEALTHY };
    assert_eq!(
        lines("keys", &connectivity(&[HEALTHY, behind])),
        ["Failed: n1 lacks key epoch 2, which this node seals with"]
    );
    assert!(lines("gossip", &connectivity(&[HEALTHY, behind]))[0].starts_with("Ok: "));
    let other = Observation { other_key: true, gossip_received: false, received_gossip: Some(false), ..HEALTHY };
    assert_eq!(
        lines("keys", &connectivity(&[HEALTHY, other])),
        ["Failed: n1 has another key of epoch 2 than this node"]
    );
    assert!(lines("gossip", &connectivity(&[HEALTHY, other]))[0].starts_with("Ok: "), "no port is blamed");
    let before = Observation { epochs: [3, 2], ..HEALTHY };
    assert_eq!(lines("keys", &connectivity(&[before])), ["Failed: this node lacks key epoch 3, which n0 seals with"]);
}

#[test]
fn the_clock_that_is_wrong_is_named_be_it_this_nodes() {
    let clock = |ahead: &[i64]| {
        let observations: Vec<_> =
            ahead.iter().map(|ahead_ms| Observation { ahead_ms: *ahead_ms, ..HEALTHY }).collect();
        lines("clock", &connectivity(&observations))
    };
    for (ahead, found) in [
        (&[400_000, 5, -3][..], "Failed: the clock of n0 is 400.0 s ahead of this node's"),
        (&[-5_000, -5_010, -4_990], "Warning: this node's clock is 5.0 s ahead of those of most members asked"),
        (&[-2_000], "Warning: the clock of n0 is 2.0 s behind this node's"),
        // One of three is wrong: each node names it.
        (&[200_000, 3], "Warning: the clock of n0 is 200.0 s ahead of this node's"),
        (&[3, -200_000], "Warning: the clock of n1 is 200.0 s behind this node's"),
        (&[-200_000, -200_003], "Warning: this node's clock is 200.0 s ahead of those of most members asked"),
    ] {
        assert_eq!(clock(ahead), [found]);
    }
    assert_eq!(
        clock(&[350_000, 350_010, 0]),
        [
            "Failed: this node's clock is 350.0 s behind those of most members asked",
            "Failed: the clock of n2 is 350.0 s behind those of most"
        ]
    );
    assert_eq!(clock(&[i64::MAX]).len(), 1);
    assert!(clock(&[900])[0].starts_with("Ok: within 902 ms"));
}

#[test]
fn a_tcp_port_that_is_closed_is_named() {
    let mut connectivity = connectivity(&[HEALTHY, HEALTHY]);
    assert_eq!(lines("carrier", &connectivity), [""; 0]);
    connectivity.members[1].tcp_error = Some("no answer within 3000 ms".to_owned());
    assert_eq!(
        lines("carrier", &connectivity),
        [
            "Warning: TCP does not reach 1 of 2 members, which QUIC does: n1 at 10.0.0.11:7947 (no answer within 3000 ms)"
        ]
    );
}

#[test]
fn a_check_that_asked_nobody_says_so_and_fails_while_others_are_up() {
    let nobody = connectivity(&[]);
    assert_eq!(lines("quic", &nobody), [format!("Ok: {ALONE}")]);
    assert_eq!(lines("gossip", &nobody), [format!("Ok: {ALONE}")]);
    let reports = judge(&nobody, SocketAddr::from(([10, 0, 0, 1], 7946)), 2);
    let state = |check: &str| reports.iter().find(|report| report.check == check).map(|report| report.state);
    assert_eq!(state("quic"), Some(CheckState::Failed), "--wait goes on");
    for check in ["keys", "gossip", "clock"] {
        assert_eq!(state(check), Some(CheckState::Warning), "{check}");
    }
}

#[test]
fn a_member_that_gossips_and_does_not_answer_over_quic_is_named() {
    let mut connectivity = connectivity(&[HEALTHY, HEALTHY]);
    let silent = |kind, text: &str| Err(ProbeError { kind, text: text.to_owned() });
    connectivity.members[1].response = silent(ProbeErrorKind::Unreachable, "no answer within 1000 ms");
    assert_eq!(
        lines("quic", &connectivity),
        ["Failed: 1 of 2 members that gossip do not answer over QUIC: n1 at 10.0.0.11:7947 (no answer within 1000 ms)"]
    );
    connectivity.members[0].response = silent(ProbeErrorKind::Expired, "expired: 3 days ago");
    let reports = judge(&connectivity, SocketAddr::from(([10, 0, 0, 1], 7946)), 2);
    let quic: Vec<_> = reports.iter().filter(|report| report.check == "quic").collect();
    assert!(quic[0].found.contains("n0") && quic[0].hint.starts_with("renew"), "{quic:?}");
    assert!(quic[1].found.contains("n1") && quic[1].hint.starts_with("allow UDP"), "{quic:?}");
    connectivity.members[0].response = self::connectivity(&[HEALTHY]).members[0].response.clone();
    connectivity.members[1].state = State::Down;
    assert_eq!(lines("quic", &connectivity), ["Ok: 1 of 2 other members were asked, and answered"]);
}

#[test]
fn a_member_that_restarts_is_named_without_a_failure_and_no_port_is_blamed() {
    let silent = |kind| Err(ProbeError { kind, text: "no answer within 3000 ms".to_owned() });
    for kind in [ProbeErrorKind::Unreachable, ProbeErrorKind::NotAdmitted] {
        let mut connectivity = connectivity(&[HEALTHY, HEALTHY]);
        connectivity.members[1].response = silent(kind);
        assert!(lines("quic", &connectivity)[0].starts_with("Failed: 1 of 2 members"), "{kind:?}");
        connectivity.members[1].restarts = true;
        assert_eq!(lines("quic", &connectivity), ["Warning: 1 of 2 members are restarting, or have just stopped: n1"]);
    }
    let mut connectivity =
        connectivity(&[HEALTHY, Observation { gossip_received: false, received_gossip: Some(false), ..HEALTHY }]);
    connectivity.members[1].tcp_error = Some("connection refused".to_owned());
    assert_eq!((lines("gossip", &connectivity).len(), lines("carrier", &connectivity).len()), (2, 1));
    connectivity.members[1].restarts = true;
    assert!(lines("gossip", &connectivity)[0].starts_with("Ok: ") && lines("carrier", &connectivity).is_empty());
    // Another fault of it is not due to the restart.
    connectivity.members[1].response = silent(ProbeErrorKind::Untrusted);
    assert!(lines("quic", &connectivity)[0].starts_with("Failed: 1 of 2 members"));
}
