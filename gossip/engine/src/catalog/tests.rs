//! Merge rules, quotas and anti-entropy rounds of the catalog.

use std::collections::BTreeMap;

use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::sim::key;

const ORDERS: &str = "svc/shop/orders/2";
const MEMBERS: usize = 500;

/// A node with its own catalog and key.
struct Owner {
    key: SigningKey,
    id: NodeId,
    catalog: Catalog,
}

impl Owner {
    fn new(seed: u8, generation: u32) -> Self {
        let key = SigningKey::from_seed([seed; 32]).unwrap();
        let id = NodeId::from_public_key(&key.public_key());
        Self { id, catalog: Catalog::new(id, Generation(generation)), key }
    }

    fn set(&mut self, key: &str, body: impl Into<Bytes>) -> Bytes {
        self.catalog.set(key, body.into(), &self.key).unwrap()
    }

    fn withdraw(&mut self, key: &str) -> Bytes {
        self.catalog.withdraw(key, &self.key).unwrap()
    }

    fn give(&self, to: &mut Catalog, key: &str, value: &Bytes) -> Result<Change, RecordError> {
        to.apply(self.id, key, value, &self.key.public_key(), Generation(0))
    }
}

fn reader() -> Catalog {
    Catalog::new(NodeId::from_bytes([9; 16]), Generation(1))
}

fn orders() -> v1::ServiceRecord {
    v1::ServiceRecord {
        service: "ns/shop/svc/orders".into(),
        instance: 2,
        port: 80,
        protocol: v1::Protocol::Http.into(),
        zone: "a".into(),
        healthy: true,
        ..Default::default()
    }
}

fn body(record: &impl Message) -> Bytes {
    record.encode_to_vec().into()
}

#[test]
fn service_record_is_decoded() {
    let mut owner = Owner::new(1, 5);
    let mut reader = reader();
    let value = owner.set(ORDERS, body(&orders()));
    assert_eq!(owner.give(&mut reader, ORDERS, &value), Ok(Change::Changed));
    assert_eq!(owner.give(&mut reader, ORDERS, &value), Ok(Change::Unchanged));
    let entries: Vec<_> = reader.services().collect();
    let [(node, ref entry)] = entries[..] else { panic!("{entries:?}") };
    assert_eq!((node, entry.service.path(), entry.instance), (owner.id, "ns/shop/svc/orders", 2));
    assert_eq!(
        (entry.default_port.number, entry.weight, entry.default_port.healthy, entry.drain),
        (80, 100, true, starling_proto::Drain::No)
    );
    let spiffe: starling_proto::SpiffeId = "spiffe://demo.example/node/a".parse().unwrap();
    let endpoint = entry.endpoint(node, &spiffe, "10.0.0.1:7".parse().unwrap());
    assert_eq!((endpoint.spiffe, endpoint.address.port(), &*endpoint.zone), (spiffe, 7, "a"));
}

#[test]
fn node_record_is_decoded() {
    let mut owner = Owner::new(1, 5);
    let mut reader = reader();
    let record =
        v1::NodeRecord { name: "a".into(), zone: "z".into(), version: "1".into(), shards: 2, protocol_version: 1 };
    let value = owner.set(NODE_KEY, body(&record));
    owner.give(&mut reader, NODE_KEY, &value).unwrap();
    let read = reader.node_record(owner.id).unwrap();
    assert_eq!((&*read.name, &*read.zone, &*read.version, read.shards), ("a", "z", "1", 2));
    assert_eq!(reader.node_record(NodeId::from_bytes([3; 16])), None);
}

#[test]
fn unchanged_record_is_not_signed_again() {
    let mut owner = Owner::new(1, 5);
    let first = owner.set("k", "x");
    assert_eq!(owner.set("k", "x"), first);
    assert_ne!(owner.set("k", "y"), first);
}

#[test]
fn withdrawal_is_not_undone_by_an_older_record() {
    let mut owner = Owner::new(1, 5);
    let mut reader = reader();
    let offered = owner.set(ORDERS, body(&orders()));
    let withdrawn = owner.withdraw(ORDERS);
    assert_eq!(owner.withdraw(ORDERS), withdrawn);
    assert_eq!(owner.give(&mut reader, ORDERS, &withdrawn), Ok(Change::Changed));
    assert_eq!(owner.give(&mut reader, ORDERS, &offered), Ok(Change::Stale));
    assert_eq!(reader.services().count(), 0);
    let again = owner.set(ORDERS, body(&orders()));
    assert_eq!(owner.give(&mut reader, ORDERS, &again), Ok(Change::Changed));
    assert_eq!(reader.services().count(), 1);
    assert_eq!(owner.catalog.withdraw("none", &owner.key), Err(RecordError::Unknown));
}

#[test]
fn higher_generation_replaces_all_records() {
    let mut old = Owner::new(1, 5);
    let mut new = Owner::new(1, 7);
    let mut reader = reader();
    let first = old.set("one", "1");
    let second = old.set("two", "2");
    old.give(&mut reader, "one", &first).unwrap();
    old.give(&mut reader, "two", &second).unwrap();
    let third = new.set("three", "3");
    assert_eq!(new.give(&mut reader, "three", &third), Ok(Change::Changed));
    assert_eq!(reader.values().map(|value| value.key).collect::<Vec<_>>(), ["three"]);
    assert_eq!(old.give(&mut reader, "one", &first), Ok(Change::Stale));
    assert_eq!(reader.values().count(), 1);
}

#[test]
fn record_of_earlier_generation_is_stale() {
    let mut owner = Owner::new(1, 5);
    let value = owner.set("k", "v");
    let mut reader = reader();
    let mut apply = |since| reader.apply(owner.id, "k", &value, &owner.key.public_key(), Generation(since));
    assert_eq!([apply(6), apply(5)], [Ok(Change::Stale), Ok(Change::Changed)]);
}

#[test]
fn record_with_invalid_signature_is_refused() {
    let mut owner = Owner::new(1, 5);
    let value = owner.set("k", "x");
    let changed = |change: &dyn Fn(&mut v1::SignedValue)| {
        let mut forged = v1::SignedValue::decode(value.clone()).unwrap();
        change(&mut forged);
        Bytes::from(forged.encode_to_vec())
    };
    for (forged, error) in [
        (changed(&|v| v.body = "y".into()), RecordError::Signature),
        (changed(&|v| v.generation += 1), RecordError::Signature),
        (changed(&|v| v.sequence += 1), RecordError::Signature),
        (changed(&|v| v.version += 1), RecordError::Signature),
        (changed(&|v| v.withdrawn = true), RecordError::Signature),
        (changed(&|v| v.signature = Bytes::new()), RecordError::Signature),
        (changed(&|v| v.owner = Bytes::from_static(&[3; 16])), RecordError::WrongOwner),
        (changed(&|v| v.key = "other".into()), RecordError::WrongKey),
        (changed(&|v| v.version = 0), RecordError::Range("version")),
        (changed(&|v| v.sequence = u64::MAX), RecordError::Range("sequence")),
        (Bytes::from(vec![0; MAX_VALUE + 1]), RecordError::TooLarge(MAX_VALUE + 1)),
    ] {
        assert_eq!(owner.give(&mut reader(), "k", &forged), Err(error));
    }
    let other = Owner::new(2, 5);
    let stolen = reader().apply(owner.id, "k", &value, &other.key.public_key(), Generation(0));
    assert_eq!(stolen, Err(RecordError::Signature));
    let garbage = owner.give(&mut reader(), "k", &Bytes::from_static(&[0xff; 9]));
    assert!(matches!(garbage, Err(RecordError::Malformed(_))), "{garbage:?}");
}

#[test]
fn unknown_fields_are_dropped_outside_of_the_body() {
    let mut owner = Owner::new(1, 5);
    let value = owner.set("k", "x");
    // Field 15, one byte.
    let mut later = value.to_vec();
    later.extend_from_slice(&[0x7a, 1, 0]);
    let mut reader = reader();
    assert_eq!(owner.give(&mut reader, "k", &later.into()), Ok(Change::Changed));
    assert_eq!(reader.hash_of(owner.id), owner.catalog.hash_of(owner.id), "both agree on what they have");
    assert_eq!(owner.give(&mut reader, "k", &value), Ok(Change::Unchanged));
    // Unknown fields inside a record are signed, and kept for nodes that know them.
    let mut record = orders().encode_to_vec();
    record.extend_from_slice(&[0xfa, 0x3f, 1, 0]);
    let value = owner.set(ORDERS, Bytes::from(record.clone()));
    assert_eq!(owner.give(&mut reader, ORDERS, &value), Ok(Change::Changed));
    assert_eq!(reader.values_of(owner.id).find(|value| value.key == ORDERS).unwrap().body, record);
}

#[test]
fn own_record_from_another_node_is_refused() {
    let mut owner = Owner::new(1, 5);
    let value = owner.set("k", "x");
    let mut restarted = Catalog::new(owner.id, Generation(6));
    assert_eq!(owner.give(&mut restarted, "k", &value), Err(RecordError::OwnRecord));
}

#[test]
fn body_that_contradicts_its_key_is_refused() {
    let mut owner = Owner::new(1, 5);
    let mut refused = |record: v1::ServiceRecord| owner.catalog.set(ORDERS, body(&record), &owner.key).unwrap_err();
    for record in [
        v1::ServiceRecord { service: "ns/shop/svc/other".into(), ..orders() },
        v1::ServiceRecord { instance: 3, ..orders() },
        v1::ServiceRecord { name: "a.b".into(), ..orders() },
        v1::ServiceRecord {
            ports: vec![v1::PortRecord { port: 80, protocol: v1::Protocol::Tcp.into(), ..Default::default() }],
            ..orders()
        },
        v1::ServiceRecord { port: 0, ..orders() },
        v1::ServiceRecord { port: 65_536, ..orders() },
        v1::ServiceRecord { weight: 10_001, ..orders() },
        v1::ServiceRecord { zone: "\u{1b}[2J".into(), ..orders() },
    ] {
        let error = refused(record);
        assert!(matches!(error, RecordError::Body { .. }), "{error:?}");
    }
    assert!(matches!(
        owner.catalog.set(ORDERS, Bytes::from_static(&[0xff]), &owner.key),
        Err(RecordError::Body { .. })
    ));
    assert!(matches!(owner.catalog.set("Bad", Bytes::new(), &owner.key), Err(RecordError::Key(_))));
}

#[test]
fn unknown_record_is_stored_and_forwarded() {
    let mut owner = Owner::new(1, 5);
    let mut reader = reader();
    let newer = owner.set(ORDERS, body(&v1::ServiceRecord { protocol: 1_000, ..orders() }));
    let other = owner.set("policy/head", "?");
    owner.give(&mut reader, ORDERS, &newer).unwrap();
    owner.give(&mut reader, "policy/head", &other).unwrap();
    assert_eq!((reader.services().count(), reader.values().count()), (0, 2));
}

#[test]
fn pod_without_a_declared_port_is_no_service_instance() {
    let mut owner = Owner::new(1, 5);
    let mut reader = reader();
    let record = v1::ServiceRecord { protocol: 0, pod: Some(v1::PodRecord::default()), ..orders() };
    let value = owner.set(ORDERS, body(&record));
    owner.give(&mut reader, ORDERS, &value).unwrap();

    assert_eq!(reader.services().count(), 0);
    assert_eq!(
        reader
            .owners()
            .flat_map(|node| reader.offered_by(node).map(Record::content))
            .filter(|content| matches!(content, Content::Pod(_)))
            .count(),
        1
    );
}

#[test]
fn record_above_a_quota_is_refused() {
    let mut owner = Owner::new(1, 5);
    let over = owner.catalog.set("k", vec![0; MAX_VALUE].into(), &owner.key).unwrap_err();
    assert!(matches!(over, RecordError::TooLarge(_)), "{over:?}");
    for n in 0..MAX_RECORDS {
        owner.set(&format!("k{n}"), "x");
    }
    assert_eq!(owner.catalog.set("one-more", "x".into(), &owner.key), Err(RecordError::TooMany));
    owner.set("k0", "y");

    let mut owner = Owner::new(1, 5);
    let big = vec![0; MAX_VALUE - 200];
    let fit =
        (0..MAX_RECORDS).take_while(|n| owner.catalog.set(&format!("k{n}"), big.clone().into(), &owner.key).is_ok());
    let fit = fit.count();
    assert!((16..=17).contains(&fit), "{fit}");
    assert_eq!(owner.catalog.set("one-more", big.clone().into(), &owner.key), Err(RecordError::NodeFull));
    owner.withdraw("k0");
    owner.set("one-more", big);
}

#[test]
fn replayed_records_do_not_block_newer_ones() {
    let mut owner = Owner::new(1, 5);
    let mut victim = reader();
    let big = vec![0; MAX_VALUE - 200];
    let mut past = Vec::new();
    for round in 0..3 {
        for n in 0..13 {
            let key = format!("k{round}.{n}");
            past.push((key.clone(), owner.set(&key, big.clone())));
        }
        for n in 0..13 {
            owner.withdraw(&format!("k{round}.{n}"));
        }
    }
    for (key, value) in &past {
        owner.give(&mut victim, key, value).unwrap();
    }
    let newest = owner.set("newest", big);
    assert_eq!(owner.give(&mut victim, "newest", &newest), Ok(Change::Changed));
    assert!(victim.values().any(|value| value.key == "newest"));
    let offered = victim.values().filter(|value| !value.withdrawn);
    assert!(offered.map(|value| value.encode_to_vec().len()).sum::<usize>() <= MAX_NODE);
}

#[test]
fn record_refused_by_quota_evicts_no_other() {
    let mut owner = Owner::new(1, 5);
    let mut reader = reader();
    let big = vec![0; MAX_VALUE - 200];
    let oldest = owner.set("oldest", "x");
    let past = owner.set("past", big.clone());
    owner.withdraw("past");
    let newer: Vec<_> =
        (0..16).map(|n| format!("k{n}")).map(|key| (key.clone(), owner.set(&key, big.clone()))).collect();
    owner.give(&mut reader, "oldest", &oldest).unwrap();
    for (key, value) in &newer {
        owner.give(&mut reader, key, value).unwrap();
    }
    let before = (reader.sizes(), reader.hash());
    assert_eq!(owner.give(&mut reader, "past", &past), Err(RecordError::NodeFull));
    assert_eq!((reader.sizes(), reader.hash()), before);
    assert!(reader.values().any(|value| value.key == "oldest"));
}

#[test]
fn withdrawn_records_have_their_own_quota() {
    let mut owner = Owner::new(1, 5);
    let mut reader = reader();
    let mut records = Vec::new();
    for n in 0..MAX_WITHDRAWN {
        // Keys of maximum length.
        let key = format!("{n:0>MAX_KEY$}");
        owner.set(&key, "x");
        assert!(!owner.catalog.is_full_of_withdrawn());
        records.push((key.clone(), owner.withdraw(&key)));
    }
    assert!(owner.catalog.is_full_of_withdrawn());
    assert!(owner.catalog.sizes().1 <= MAX_NODE_WITHDRAWN);
    for n in 1..MAX_RECORDS {
        records.push((format!("k{n}"), owner.set(&format!("k{n}"), "x")));
    }
    assert_eq!(owner.catalog.withdraw("k1", &owner.key), Err(RecordError::TooManyWithdrawn));
    for (key, value) in &records {
        assert_eq!(owner.give(&mut reader, key, value), Ok(Change::Changed));
    }
    assert_eq!((reader.hash(), reader.sizes().0), (owner.catalog.hash(), MAX_KEYS - 1));
    // A withdrawn record can be registered again.
    let again = owner.set(&records[0].0, "y");
    assert_eq!(owner.give(&mut reader, &records[0].0, &again), Ok(Change::Changed));
    assert!(!owner.catalog.is_full_of_withdrawn());
    assert_eq!(owner.catalog.set("one-more", "x".into(), &owner.key), Err(RecordError::TooMany));
    assert_eq!(reader.hash(), owner.catalog.hash());
}

#[test]
fn service_key_has_namespace_name_and_instance() {
    let service = "orders.shop".parse().unwrap();
    assert_eq!(Key::service(&service, 2).to_string(), ORDERS);
}

#[test]
fn forgetting_a_node_removes_its_records() {
    let mut owner = Owner::new(1, 5);
    let mut reader = reader();
    let value = owner.set("k", "x");
    owner.give(&mut reader, "k", &value).unwrap();
    assert_ne!(reader.hash(), 0);
    assert_eq!(reader.hash(), reader.hash_of(owner.id));
    assert_eq!(reader.values_of(owner.id).count(), 1);
    reader.forget(owner.id);
    assert_eq!((reader.hash(), reader.values().count()), (0, 0));
}

/// Sets a key to a body, or withdraws it.
fn step() -> impl Strategy<Value = (u8, u8, Option<u8>)> {
    (0..2_u8, 0..4_u8, proptest::option::of(0..3_u8))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn merge_does_not_depend_on_order(
        steps in proptest::collection::vec(step(), 1..24),
        order in any::<prop::sample::Index>(),
        seed in any::<u64>(),
    ) {
        let mut owners = [Owner::new(1, 5), Owner::new(2, 5)];
        let mut values = Vec::new();
        for (owner_index, key, body) in steps {
            let owner = &mut owners[usize::from(owner_index)];
            let key = format!("k{key}");
            let value = match body {
                Some(body) => Some(owner.set(&key, vec![body])),
                None => owner.catalog.withdraw(&key, &owner.key).ok(),
            };
            if let Some(value) = value {
            values.push((owner_index, key, value));
            }
        }
        let mut shuffled = values.clone();
        for n in (1..shuffled.len()).rev() {
            let at = usize::try_from(seed.rotate_left(u32::try_from(n).unwrap()) % (n as u64 + 1)).unwrap();
            shuffled.swap(n, at);
        }
        let again = if values.is_empty() { vec![] } else { vec![values[order.index(values.len())].clone()] };
        let mut in_order = reader();
        let mut reordered = reader();
        for (owner_index, key, value) in &values {
            owners[usize::from(*owner_index)].give(&mut in_order, key, value).unwrap();
        }
        for (owner_index, key, value) in shuffled.iter().chain(&again) {
            owners[usize::from(*owner_index)].give(&mut reordered, key, value).unwrap();
        }
        prop_assert_eq!(in_order.hash(), reordered.hash());
        let all = |catalog: &Catalog| catalog.values().collect::<Vec<_>>();
        prop_assert_eq!(all(&in_order), all(&reordered));
        for owner in &owners {
            prop_assert_eq!(in_order.hash_of(owner.id), owner.catalog.hash());
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let owner = Owner::new(1, 5);
        prop_assert!(owner.give(&mut reader(), "k", &bytes.into()).is_err());
    }
}

/// Records of maximum size until the quota is exhausted.
fn fill(owner: NodeId, signer: &SigningKey) -> Vec<(String, Bytes)> {
    let mut catalog = Catalog::new(owner, Generation(1));
    // The largest body that fits into a record.
    let empty = catalog.set("k00", Bytes::new(), signer).unwrap().len();
    let body = Bytes::from(vec![0x5a; MAX_VALUE - empty - 3]);
    let mut values = Vec::new();
    for n in 0..MAX_RECORDS {
        let key = format!("k{n:02}");
        match catalog.set(&key, body.clone(), signer) {
            Ok(value) => values.push((key, value)),
            Err(error) => {
                assert_eq!(error, RecordError::NodeFull);
                break;
            }
        }
    }
    values
}

#[test]
fn five_hundred_members_with_full_quotas_fit() {
    let mut reader = Catalog::new(NodeId::from_bytes([9; 16]), Generation(1));
    let mut bytes = BTreeMap::new();
    for n in 0..MEMBERS {
        let signer = key(n);
        let owner = signer.node_id();
        let public = signer.public_key();
        for (name, value) in fill(owner, &signer) {
            assert!((MAX_VALUE - 2..=MAX_VALUE).contains(&value.len()), "{}", value.len());
            assert_eq!(reader.apply(owner, &name, &value, &public, Generation(0)), Ok(Change::Changed));
            *bytes.entry(owner).or_insert(0) += value.len();
        }
    }
    assert_eq!(bytes.len(), MEMBERS);
    assert!(bytes.values().all(|bytes| (MAX_NODE - 64..=MAX_NODE).contains(bytes)), "sixteen values fill a share");
    let (count, total) = reader.sizes();
    assert_eq!((count, total), (16 * MEMBERS, bytes.values().sum::<usize>()));
    assert!(total <= MEMBERS * MAX_NODE);
    // The hash is updated incrementally, so a merge costs only as much as its own node has.
    let before = reader.hash();
    let signer = key(0);
    let mut owner = Catalog::new(signer.node_id(), Generation(2));
    let value = owner.set("k", Bytes::from_static(b"x"), &signer).unwrap();
    reader.apply(signer.node_id(), "k", &value, &signer.public_key(), Generation(0)).unwrap();
    assert_ne!(reader.hash(), before);
    assert_eq!(reader.sizes().0, count - 15);
    for owner in bytes.keys() {
        reader.forget(*owner);
    }
    assert_eq!((reader.sizes(), reader.hash()), ((0, 0), 0));
}
