use starling_proto::{OfferedPort, Protocol, RouteSettings};

use super::*;

fn offers(count: usize, is_healthy: bool) -> Offers {
    let port = OfferedPort {
        name: "n".repeat(63),
        number: 80,
        protocol: Protocol::Http,
        route: RouteSettings::default(),
        is_healthy,
    };
    (0..count)
        .map(|index| (format!("{index:s>63}.{count:n>55}").parse().unwrap(), Offer { ports: vec![port.clone()] }))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn peer_follows_the_largest_lists_and_their_withdrawal_without_waiting_for_a_round() {
    let (to_listener, from_dialer) = mpsc::channel(8);
    let (to_dialer, from_listener) = mpsc::channel(8);
    let own = watch::Sender::default();
    let (received, mut seen) = watch::channel(Offers::new());
    tokio::spawn(run(Side::Dialer, own.subscribe(), from_listener, to_listener, |offers| assert!(offers.is_empty())));
    tokio::spawn(run(Side::Listener, watch::channel(Offers::new()).1, from_dialer, to_dialer, move |offers| {
        drop(received.send(offers));
    }));

    for expected in
        [offers(MAX_OFFERS, true), offers(MAX_OFFERS, false), offers(200, true), offers(0, true), offers(1, true)]
    {
        own.send_replace(expected.clone());
        tokio::time::timeout(REPAIR_DELAY / 10, seen.wait_for(|offers| *offers == expected)).await.unwrap().unwrap();
    }
}

/// An Ack with one empty value of a node, and further operations.
fn ack(owner: &ChitchatId, key: &str, further: &[u8]) -> Vec<u8> {
    let node = [&[0], &owner.serialize_to_vec()[..], &[0; 16]].concat();
    let value = [&[1], &key.serialize_to_vec()[..], &[0, 0], &5_u64.to_le_bytes(), &[0]].concat();
    let operations = [&node[..], &value, further].concat();
    [&[0x53, 0xb0, 0, 2, 2], &u16::try_from(operations.len()).unwrap().to_le_bytes()[..], &operations, &[0]].concat()
}

#[test]
fn peer_can_write_only_its_own_positions() {
    let is_accepted = |bytes: &[u8]| check(bytes, Side::Dialer).is_some();
    let sender = Side::Dialer.id();
    assert!(is_accepted(&ack(&sender, "254", &[])));

    assert!(!is_accepted(&ack(&Side::Listener.id(), "0", &[])));
    for key in ["255", "00", "+1", "orders"] {
        assert!(!is_accepted(&ack(&sender, key, &[])), "{key}");
    }

    // A value followed by a lower maximum version makes chitchat panic.
    assert!(!is_accepted(&ack(&sender, "0", &[2, 1, 0, 0, 0, 0, 0, 0, 0])));

    let invented = ReplicaId { generation: 1, ..Side::Dialer.replica() };
    assert!(is_accepted(&wire::syn(CLUSTER, &vec![(Side::Dialer.replica(), 0)])));
    assert!(!is_accepted(&wire::syn(CLUSTER, &vec![(invented, 0)])));
}
