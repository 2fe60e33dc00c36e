//! Convergence and traffic of chitchat with many nodes. `gossip/engine/tests/chitchat.rs` checks its messages.
//!
//! Chitchat has its own clock and randomness, so it runs on tokio's paused time instead of in the simulator.

mod transport;

use std::net::SocketAddr;
use std::time::Duration;

use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat};
use transport::CountingTransport;

/// The interval that agents use.
const ROUND: Duration = Duration::from_secs(3);
/// Size of a signed service record in base64.
const VALUE_BYTES: usize = 400;

struct Mesh {
    nodes: Vec<ChitchatHandle>,
    transport: CountingTransport,
}

fn address(n: usize) -> SocketAddr {
    let [high, low] = u16::try_from(n + 1).unwrap().to_be_bytes();
    SocketAddr::from(([10, 0, high, low], 7_947))
}

impl Mesh {
    /// Starts nodes with two values each. Each knows only its predecessor.
    async fn new(size: usize) -> Self {
        let transport = CountingTransport::new(ROUND);
        let mut nodes = Vec::new();
        for n in 0..size {
            let config = ChitchatConfig {
                chitchat_id: ChitchatId::new(format!("{n:032x}"), 1, address(n)),
                cluster_id: "sim.example".to_owned(),
                gossip_interval: ROUND,
                listen_addr: address(n),
                seed_nodes: Vec::new(),
                // Failure detection is disabled, because agents use foca for it.
                failure_detector_config: FailureDetectorConfig {
                    phi_threshold: f64::MAX,
                    sampling_window_size: 64,
                    initial_interval: ROUND,
                    max_interval: ROUND * 4,
                    dead_node_grace_period: Duration::from_hours(24),
                },
                marked_for_deletion_grace_period: Duration::from_hours(24),
                catchup_callback: None,
                extra_liveness_predicate: None,
            };
            let values = ["node", "svc/default/orders/0"].map(|key| (key.to_owned(), "x".repeat(VALUE_BYTES)));
            nodes.push(spawn_chitchat(config, values.into(), &transport).await.unwrap());
        }
        for (n, node) in nodes[1..].iter().enumerate() {
            node.gossip(address(n)).unwrap();
        }
        Self { nodes, transport }
    }

    /// Number of nodes that have this value of the first node, and the state of all others.
    async fn converged(&self, value: &str) -> usize {
        let mut count = 0;
        for node in &self.nodes {
            let chitchat = node.chitchat();
            let chitchat = chitchat.lock().await;
            let states = chitchat.node_states();
            let whole = states.len() == self.nodes.len() && states.values().all(|state| state.num_key_values() == 2);
            let first = states.iter().find(|(id, _)| id.gossip_advertise_addr == address(0));
            count += usize::from(whole && first.is_some_and(|(_, state)| state.get("node") == Some(value)));
        }
        count
    }

    /// Number of rounds until all nodes have converged.
    async fn rounds_until(&self, value: &str) -> u32 {
        for round in 0..60 {
            if self.converged(value).await == self.nodes.len() {
                return round;
            }
            tokio::time::sleep(ROUND).await;
        }
        panic!("{} of {} have converged after 60 rounds", self.converged(value).await, self.nodes.len());
    }

    /// Mean bytes per second that a node sends during `rounds` rounds.
    async fn bytes(&self, rounds: u32) -> f64 {
        let before = self.transport.bytes();
        tokio::time::sleep(ROUND * rounds).await;
        (self.transport.bytes() - before) as f64 / self.nodes.len() as f64 / (ROUND * rounds).as_secs_f64()
    }

    async fn check_convergence(&self) {
        let joined = self.rounds_until(&"x".repeat(VALUE_BYTES)).await;
        let all = self.bytes(10).await;
        // Gossip now reports that no node is behind.
        self.transport.on_behind(false);
        let idle = self.bytes(40).await;
        self.transport.on_behind(true);
        self.nodes[0].with_chitchat(|chitchat| chitchat.self_node_state().set("node", "changed")).await;
        let changed = self.rounds_until("changed").await;
        let size = self.nodes.len();
        println!(
            "{size} nodes: all known after {joined} rounds, a change after {changed} (no push); idle {idle:.0} B/s a node, \
             {all:.0} if every round is taken"
        );
        assert!(idle < 2_000.0, "{idle} B/s");
        assert!(idle * 20.0 < all, "{idle} of {all} B/s: rounds are not skipped");
        assert!(changed <= 15, "{changed} rounds");
    }
}

#[tokio::test(start_paused = true)]
async fn forty_nodes_converge_after_start_and_after_change_without_push() {
    Mesh::new(40).await.check_convergence().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "takes minutes; prints figures for docs/benchmarks.md"]
async fn two_hundred_and_fifty_nodes_converge() {
    Mesh::new(250).await.check_convergence().await;
}
