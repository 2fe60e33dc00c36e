//! The service catalog: forged records, invalid ones that their owner signed, and the messages of anti-entropy.

use std::net::SocketAddr;

use bytes::Bytes;
use prost::Message;
use starling_gossip::catalog::wire::{self, ReplicaId};
use starling_gossip::catalog::{self, Catalog, MAX_NODE, MAX_RECORDS, MAX_WITHDRAWN, text};
use starling_gossip::raw;
use starling_proto::Generation;
use starling_proto::mesh::v1;

use crate::gossip::{GENERATION, HONEST_CATALOG, catalog, id, identity, key};
use crate::target::{Run, SEPARATOR, Target};

pub(crate) const RECORD: Target =
    Target { name: "record", max_memory: 256 << 10, max_messages: 512, seeds: record_seeds, start: record_runner };

fn record_seeds() -> Vec<Vec<u8>> {
    let mut owner = Catalog::new(id(1), Generation(GENERATION));
    let service = v1::ServiceRecord {
        service: "ns/default/svc/orders".to_owned(),
        port: 80,
        protocol: v1::Protocol::Http.into(),
        labels: [("a".to_owned(), "b".to_owned())].into(),
        ..Default::default()
    };
    let node = v1::NodeRecord { name: "n1".to_owned(), shards: 2, ..Default::default() };
    for (key_text, body) in [("node", node.encode_to_vec()), ("svc/default/orders/0", service.encode_to_vec())] {
        owner.set(key_text, body.into(), &key(1)).expect("it fits");
    }
    let values = owner.values().collect::<Vec<_>>();
    let offers = catalog(1);
    let seeds = values.iter().cloned().chain(offers.values()).map(|value| value.encode_to_vec());
    // The first byte says how it is signed.
    let mut seeds: Vec<_> = seeds.flat_map(|seed| [0, 1].map(|how| [&[how], &seed[..]].concat())).collect();

    seeds.push(seeds.join(SEPARATOR));
    seeds.extend([many_values(MAX_RECORDS + 1, false), many_values(MAX_WITHDRAWN + 1, true)]);
    seeds
}

fn many_values(count: usize, withdrawn: bool) -> Vec<u8> {
    let message = |version| {
        let key = format!("filler-{version:08}");
        let value = v1::SignedValue {
            generation: GENERATION,
            key,
            version,
            sequence: version,
            withdrawn,
            ..Default::default()
        };
        [&[1], &value.encode_to_vec()[..]].concat()
    };

    (1..=count as u64).map(message).collect::<Vec<_>>().join(SEPARATOR)
}

fn record_runner() -> Run {
    let mut reader = fresh(&HONEST_CATALOG);
    let owner = key(1);

    Box::new(move |input| {
        let Some((how, bytes)) = input.split_first() else { return false };
        let mut value = v1::SignedValue::decode(bytes).ok();
        let mut encoded = Bytes::copy_from_slice(bytes);
        if let Some(value) = value.as_mut().filter(|_| how % 2 == 1) {
            value.owner = id(1).to_bytes();
            raw::sign_value(value, &owner);
            encoded = value.encode_to_vec().into();
        }
        let key_text = value.as_ref().map_or_else(String::new, |value| value.key.clone());
        let opened = catalog::open(id(1), &key_text, &encoded, &owner.public_key()).map(|(value, _)| value);
        if let Ok(opened) = &opened {
            assert!(raw::is_signed_by(opened, &owner.public_key()));
        }
        let applied = reader.apply(id(1), &key_text, &encoded, &owner.public_key(), Generation(0));
        assert!(opened.is_ok() || applied.is_err() || applied == Ok(catalog::Change::Unchanged));
        check_catalog(&reader, &HONEST_CATALOG);
        applied.is_ok()
    })
}

fn fresh(honest: &Catalog) -> Catalog {
    let mut reader = Catalog::new(id(9), Generation(GENERATION));
    for value in honest.values() {
        let encoded = value.encode_to_vec().into();
        reader.apply(id(2), &value.key, &encoded, &key(2).public_key(), Generation(0)).expect("it is good");
    }
    reader
}

/// Whatever another node offers stays as it is; nobody has more than it may.
fn check_catalog(reader: &Catalog, honest: &Catalog) {
    assert_eq!(reader.hash_of(id(2)), honest.hash(), "another's values changed");
    let (mut count, mut bytes, mut withdrawn) = (0, 0, 0);
    for value in reader.values_of(id(1)) {
        if value.withdrawn {
            withdrawn += 1;
        } else {
            count += 1;
            bytes += value.encoded_len();
        }
    }
    assert!(count <= MAX_RECORDS && bytes <= MAX_NODE, "{count} values of {bytes} bytes");
    assert!(withdrawn <= MAX_WITHDRAWN, "{withdrawn} withdrawn");
}

const CLUSTER: &str = "demo.example";
const MAGIC: [u8; 2] = 45_139_u16.to_le_bytes();

pub(crate) const CHITCHAT: Target = Target {
    name: "chitchat",
    // Deltas are decompressed up to 512 KiB, and decoded; a message has at most 66 KiB.
    max_memory: 4 << 20,
    max_messages: 1,
    seeds: chitchat_seeds,
    start: chitchat_runner,
};

fn replica(n: u8) -> ReplicaId {
    ReplicaId { node: id(n), generation: GENERATION.into(), address: identity(n).address.quic() }
}

fn put_text(text: &str, to: &mut Vec<u8>) {
    to.extend_from_slice(&u16::try_from(text.len()).unwrap_or(u16::MAX).to_le_bytes());
    to.extend_from_slice(text.as_bytes());
}

fn put_id(id: &ReplicaId, to: &mut Vec<u8>) {
    put_text(&id.node.to_string(), to);
    to.extend_from_slice(&id.generation.to_le_bytes());
    let SocketAddr::V4(address) = id.address else { return };
    to.push(4);
    to.extend_from_slice(&address.ip().octets());
    to.extend_from_slice(&address.port().to_le_bytes());
}

fn digest() -> Vec<u8> {
    let mut replicas = [replica(1), replica(2), replica(4)];
    replicas.sort();
    let mut bytes = 3_u16.to_le_bytes().to_vec();
    for replica in replicas {
        put_id(&replica, &mut bytes);
        for number in [4_u64, 0, 3] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
    }
    bytes
}

fn operations(n: u8) -> Vec<u8> {
    let mut bytes = vec![0];
    put_id(&replica(n), &mut bytes);
    bytes.extend_from_slice(&[0; 16]);
    let offers = catalog(n);
    let mut values: Vec<_> = offers.values().collect();
    values.sort_by_key(|value| value.version);
    for value in values {
        bytes.push(1);
        put_text(&value.key, &mut bytes);
        put_text(&text::encode(&value.encode_to_vec()), &mut bytes);
        bytes.extend_from_slice(&value.version.to_le_bytes());
        bytes.push(0);
    }
    bytes
}

fn ack(operations: &[u8], packed: bool) -> Vec<u8> {
    let mut message = [&MAGIC[..], &[0, 2]].concat();
    for block in operations.chunks(wire::MAX_BLOCK) {
        let compressed = zstd::bulk::compress(block, 1).ok().filter(|_| packed);
        message.push(if compressed.is_some() { 1 } else { 2 });
        let block = compressed.as_deref().unwrap_or(block);
        message.extend_from_slice(&u16::try_from(block.len()).unwrap_or(u16::MAX).to_le_bytes());
        message.extend_from_slice(block);
    }
    message.push(0);
    message
}

/// The first byte says what follows: 0 a message, 1 operations, 2 operations that travel compressed.
fn chitchat_seeds() -> Vec<Vec<u8>> {
    let mut syn = [&MAGIC[..], &[0, 0]].concat();
    syn.extend(digest());
    put_text(CLUSTER, &mut syn);
    let both = [operations(1), operations(2)].concat();
    let mut syn_ack = [&MAGIC[..], &[0, 1]].concat();
    syn_ack.extend(digest());
    syn_ack.extend_from_slice(&ack(&both, true)[4..]);
    let own = operations(9);
    let stranger = operations(4);
    let jump = [&operations(1)[..], &[2], &9_u64.to_le_bytes()].concat();
    // As many times what it was: a bomb.
    let bomb = vec![b'A'; 15_000];
    let great_bomb = vec![b'A'; 4 << 20];
    let plain = [both, own, stranger, jump, bomb];
    let mut seeds = vec![[&[0], &syn[..]].concat(), [&[0], &syn_ack[..]].concat()];
    for operations in plain {
        seeds.push([&[1], &operations[..]].concat());
        seeds.push([&[2], &operations[..]].concat());
        seeds.push([&[0], &ack(&operations, true)[..]].concat());
    }
    seeds.push([&[0], &ack(&great_bomb, true)[..]].concat());
    seeds
}

fn chitchat_runner() -> Run {
    Box::new(|input| {
        let Some((kind, bytes)) = input.split_first() else { return false };
        let message = match kind % 3 {
            0 => bytes.to_vec(),
            kind => ack(bytes, kind == 2),
        };
        let Ok(decoded) = wire::decode(&message, CLUSTER) else { return false };

        let values = decoded.deltas.iter().flat_map(|delta| &delta.values);
        assert!(values.count() <= wire::MAX_VALUES);
        assert!(decoded.deltas.iter().all(|delta| delta.values.is_sorted_by(|one, next| one.version < next.version)));

        let again = wire::decode(&wire::syn_ack(&decoded.digest), CLUSTER).expect("what was written is valid");
        assert_eq!(again.digest, decoded.digest);
        true
    })
}
