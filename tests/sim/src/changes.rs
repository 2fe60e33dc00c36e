//! Registers services, and measures how long they take to reach the catalogs of all nodes.

use std::time::{Duration, Instant};

use prost::Message;
use starling_gossip::Input;
use starling_gossip::catalog::Key;
use starling_gossip::sim::World;
use starling_proto::mesh::v1;
use starling_proto::{NodeId, ServiceName};

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Changes(Vec<Change>);

#[derive(Debug)]
struct Change {
    owner: NodeId,
    key: String,
    at: Instant,
    /// The nodes that lack it.
    missing: Vec<usize>,
    /// Seconds until it had reached all nodes but one, and all. Infinite until then.
    delays: [f64; 2],
}

impl Changes {
    pub(super) fn register(&mut self, world: &mut World, node: usize) {
        let service = format!("ns/default/svc/s{}", self.0.len());
        let key = Key::service(&ServiceName::from_path(&service).expect("the name is valid"), 0).to_string();
        let target = Some(world.nodes[node].address.quic().into());
        let record = v1::ServiceRecord {
            service,
            port: 80,
            protocol: v1::Protocol::Http.into(),
            target,
            healthy: true,
            ..Default::default()
        };
        world.input(node, Input::Register { key: key.clone(), body: record.encode_to_vec().into() });

        let missing = (0..world.nodes.len()).collect();
        self.0.push(Change { owner: world.nodes[node].id, key, at: world.now, missing, delays: [f64::INFINITY; 2] });
    }

    pub(super) fn is_spreading(&self) -> bool {
        self.0.iter().any(|change| !change.missing.is_empty())
    }

    pub(super) fn sample(&mut self, world: &World) {
        for Change { owner, key, at, missing, delays } in &mut self.0 {
            missing.retain(|n| world.nodes[*n].up && world.nodes[*n].engine.catalog().sequence(*owner, key).is_none());

            for (delay, most_missing) in delays.iter_mut().zip([1, 0]) {
                if missing.len() <= most_missing {
                    *delay = delay.min((world.now - *at).as_secs_f64());
                }
            }
        }
    }

    /// For each change, the seconds until it had reached all nodes but one, and all.
    pub(super) fn delays(&self) -> impl Iterator<Item = [f64; 2]> {
        self.0.iter().map(|change| change.delays)
    }
}
