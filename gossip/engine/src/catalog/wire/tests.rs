use std::net::SocketAddr;

use chitchat::{ChitchatMessage, Deserializable};
use proptest::prelude::*;
use starling_proto::NodeId;
use starling_proto::mesh::v1;

use super::super::MAX_VALUE;
use super::*;

const CLUSTER: &str = "demo.example";

fn id(n: u8) -> ReplicaId {
    ReplicaId { node: NodeId::from_bytes([n; 16]), generation: 5, address: SocketAddr::from(([10, 0, 0, n], 7947)) }
}

fn records(count: u64, body_len: usize) -> Vec<Record> {
    let value = |sequence| v1::SignedValue {
        key: format!("k{sequence}"),
        sequence,
        body: vec![7; body_len].into(),
        ..Default::default()
    };
    (1..=count).map(|sequence| Record::new(&value(sequence))).collect()
}

fn digest(entries: &[(ReplicaId, u64, u64, u64)]) -> Vec<u8> {
    let mut bytes = u16::try_from(entries.len()).unwrap().to_le_bytes().to_vec();
    for (id, heartbeat, collected, max) in entries {
        id.write(&mut bytes);
        for number in [heartbeat, collected, max] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
    }
    bytes
}

fn raw_syn(entries: &[(ReplicaId, u64, u64, u64)]) -> Vec<u8> {
    let mut message = header(0);
    message.extend(digest(entries));
    put_text(&mut message, CLUSTER);
    message
}

fn node(id: ReplicaId, collected: u64, from: u64) -> Vec<u8> {
    let mut bytes = vec![0];
    id.write(&mut bytes);
    bytes.extend_from_slice(&collected.to_le_bytes());
    bytes.extend_from_slice(&from.to_le_bytes());
    bytes
}

fn value(key: &str, text: &str, version: u64, status: u8) -> Vec<u8> {
    let mut bytes = vec![1];
    put_text(&mut bytes, key);
    put_text(&mut bytes, text);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.push(status);
    bytes
}

fn ack(operations: &[Vec<u8>]) -> Vec<u8> {
    let mut message = header(2);
    pack(&operations.concat(), &mut message);
    message
}

#[test]
fn digests_round_trip() {
    let digest = vec![(id(1), 9), (ReplicaId { address: "[2001:db8::1]:7947".parse().unwrap(), ..id(2) }, 0)];

    let expected = Message { digest: digest.clone(), ..Message::default() };
    assert_eq!(decode(&syn_ack(&digest), CLUSTER), Ok(expected.clone()));
    assert_eq!(decode(&syn(CLUSTER, &digest), CLUSTER), Ok(Message { is_syn: true, ..expected }));
}

#[test]
fn ack_leaves_out_the_records_of_its_receiver() {
    let records = records(2, 10);
    let mut ack = Ack::default();
    ack.add(&id(1), 0, &[&records[0]]);
    assert_eq!(ack.encode_for(id(1).node), None);

    ack.add(&id(2), 1, &[&records[1]]);
    let message = decode(&ack.encode_for(id(1).node).unwrap(), CLUSTER).unwrap();
    let values = vec![Value { key: "k2".to_owned(), version: 2, encoded: records[1].to_bytes() }];
    assert_eq!((message.deltas, message.is_full), (vec![Delta { id: id(2), after: 1, values }], false));
}

#[test]
fn full_ack_is_within_the_limits_and_its_receiver_knows_that_it_is_full() {
    for body_len in [0, 200, MAX_VALUE - 20] {
        let records = records(400, body_len);
        let mut ack = Ack::default();
        let added = ack.add(&id(1), 0, &records.iter().collect::<Vec<_>>());
        assert_eq!(ack.add(&id(2), 0, &[&records[0]]), 0);

        let message = decode(&ack.encode_for(id(9).node).unwrap(), CLUSTER).unwrap();
        assert!(message.is_full && added < records.len(), "{body_len}");
        assert_eq!(message.deltas[0].values.len(), added);
    }
}

/// Link gateways run this library.
#[test]
fn chitchat_reads_each_kind_of_message() {
    let digest = vec![(id(1), 9), (id(2), 0)];
    let records = records(20, 200);
    let mut ack = Ack::default();
    ack.add(&id(1), 0, &records.iter().collect::<Vec<_>>());
    ack.add(&id(2), 4, &[&records[4]]);

    let read = |message: Bytes| ChitchatMessage::deserialize(&mut &message[..]).unwrap();
    assert!(matches!(read(syn(CLUSTER, &digest)), ChitchatMessage::Syn { .. }));
    assert!(matches!(read(syn_ack(&digest)), ChitchatMessage::SynAck { .. }));
    assert!(matches!(read(ack.encode_for(id(9).node).unwrap()), ChitchatMessage::Ack { .. }));
}

#[test]
fn invalid_messages_are_refused_with_their_errors() {
    let long = "A".repeat(text::MAX_TEXT + 1);
    let max_version = [vec![2], 9_u64.to_le_bytes().to_vec()].concat();
    let about = |operations: &[Vec<u8>]| ack(&[&[node(id(1), 0, 0)], operations].concat());

    for (message, error) in [
        (raw_syn(&[(id(1), 3, 1, 9)]), WireError::Collected),
        (raw_syn(&[(id(2), 3, 0, 9), (id(1), 3, 0, 9)]), WireError::DigestOrder),
        (raw_syn(&[(id(1), 3, 0, 9), (id(1), 3, 0, 9)]), WireError::DigestOrder),
        (syn("other.example", &Digest::new()).to_vec(), WireError::Cluster),
        ([raw_syn(&[]), vec![0]].concat(), WireError::Trailing(1)),
        ([ack(&[]), vec![0, 0]].concat(), WireError::Trailing(2)),
        (vec![1, 2, 3, 4], WireError::Magic),
        ([&MAGIC.to_le_bytes()[..], &[1, 0]].concat(), WireError::Protocol(1)),
        (header(3), WireError::Kind(3)),
        (header(2), WireError::Short("a block")),
        (vec![0; MAX_MESSAGE + 1], WireError::TooLarge(MAX_MESSAGE + 1)),
        ([header(2), vec![3, 0, 0]].concat(), WireError::Block(3)),
        ([header(2), vec![1, 4, 0], b"zstd".to_vec(), vec![0]].concat(), WireError::Decompress),
        (ack(&[node(id(1), 1, 0)]), WireError::Collected),
        (ack(&[node(id(1), 0, 0), node(id(1), 0, 0)]), WireError::DuplicateNode),
        (ack(&[value("one", "AA", 1, 0)]), WireError::NoNode),
        (about(&[max_version]), WireError::MaxVersion),
        (about(&[vec![7]]), WireError::Operation(7)),
        (about(&[value("one", "AA", 1, 1)]), WireError::Tombstone),
        (about(&[value("one", "AA", 1, 2)]), WireError::Tombstone),
        (about(&[value("one", "AA", 0, 0)]), WireError::VersionOrder),
        (about(&[value("two", "AA", 2, 0), value("one", "AA", 1, 0)]), WireError::VersionOrder),
        (about(&[value("one", "AA", 1, 0), value("one", "AA", 2, 0)]), WireError::DuplicateKey),
        (about(&[value("one", "?", 1, 0)]), WireError::Text(TextError::Base64)),
        (about(&[value("one", &long, 1, 0)]), WireError::Text(TextError::TooLarge(long.len()))),
    ] {
        assert_eq!(decode(&message, CLUSTER), Err(error.clone()), "{error}");
    }
}

fn compressed_ack(operations: &[u8], block_len: usize) -> Vec<u8> {
    let mut message = header(KIND_ACK);
    for block in operations.chunks(block_len) {
        let packed = zstd::bulk::compress(block, 0).unwrap();
        message.push(BLOCK_ZSTD);
        message.extend_from_slice(&u16::try_from(packed.len()).unwrap().to_le_bytes());
        message.extend_from_slice(&packed);
    }
    message.push(BLOCK_END);
    message
}

#[test]
fn decompression_bomb_is_refused() {
    let bomb = compressed_ack(&vec![0; MAX_BLOCK + 1], MAX_BLOCK + 1);
    assert_eq!(decode(&bomb, CLUSTER), Err(WireError::Decompress));
}

#[test]
fn block_with_a_second_frame_is_refused() {
    let frames = [node(id(1), 0, 0), value("one", "AA", 1, 0)].map(|part| zstd::bulk::compress(&part, 0).unwrap());
    let block = frames.concat();
    let length = u16::try_from(block.len()).unwrap().to_le_bytes();

    let message = [&header(KIND_ACK)[..], &[BLOCK_ZSTD], &length, &block, &[BLOCK_END]].concat();
    assert_eq!(decode(&message, CLUSTER), Err(WireError::Decompress));
}

#[test]
fn long_delta_is_truncated_by_count_or_by_size() {
    for (text_len, expected) in [(4, MAX_VALUES), (4_000, 130)] {
        let values = (1..1_000).map(|version| value(&format!("k{version}"), &"A".repeat(text_len), version, 0));
        let operations: Vec<u8> = std::iter::once(node(id(1), 0, 0)).chain(values).flatten().collect();

        let message = decode(&compressed_ack(&operations, MAX_BLOCK), CLUSTER).unwrap();
        assert_eq!((message.is_full, message.deltas[0].values.len()), (true, expected));
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(kind in 0..4_u8, bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
        let start = [node(id(1), 0, 0), value("one", "AA", 1, 0)].concat();
        for message in [bytes.clone(), [header(kind), bytes.clone()].concat(), ack(&[start, bytes])] {
            let _ = decode(&message, CLUSTER);
        }
    }
}
