//! Scenarios in a simulated mesh: what members must know and how fast, despite faults and attacks.

mod anti_entropy;
mod catalog;
mod ephemeral;
mod hostile_member;
mod identity;
mod key_rotation;
mod large_mesh;
mod lifeguard;
mod membership;
mod outdated;
mod rejected_packets;

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use foca::{Header, Member, Message};
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity};

use crate::sim::{GROUP_KEY, Plane, Rule, Step, World, credential, credential_for, key, peer, spiffe};
use crate::swim::{SwimIdentity, SwimPacket};
use crate::{Event, Input, Keyring, Seeds, SigningKey, State, envelope};

/// Numbers of network rules.
const CUT: usize = 0;
const LOSS: usize = 1;
const NO_QUIC: usize = 2;

const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

impl World {
    /// A mesh whose nodes all joined by the first, with equal catalogs.
    pub(crate) fn mesh(seed: u64, size: usize) -> Self {
        let mut world = Self::new(seed);
        world.add_mesh(size);
        world.level();
        world
    }

    /// A mesh of 500 nodes with equal catalogs. `prepare` is called for each node before it joins.
    pub(crate) fn large_mesh(prepare: impl Fn(&mut Self, usize)) -> Self {
        let mut world = Self::new(1);

        // Forming the mesh with pushes would take most of the test's time.
        world.settings.has_anti_entropy = false;
        for n in 0..500 {
            world.add(&format!("n{n}"));
            prepare(&mut world, n);
            if n > 0 {
                world.dial(n, 0);
            }
        }

        // Comparing all lists after each event would take longer than the events.
        while !world.all_alive() {
            assert!(world.now < world.start + secs(10), "the mesh has not formed");
            world.run_for(Duration::from_millis(500));
        }

        world.level();
        world.settings.has_anti_entropy = true;
        world.run_for(secs(1));
        world
    }

    /// Adds nodes which all join by the first.
    pub(crate) fn add_mesh(&mut self, size: usize) {
        for n in 0..size {
            self.add(&format!("n{n}"));
            if n > 0 {
                self.dial(n, 0);
            }
        }
        self.expect_within(secs(10), Self::all_alive);
    }

    /// Adds a node and starts it.
    pub(crate) fn add(&mut self, name: &str) -> usize {
        self.add_with(name, self.nodes.len(), 1_000)
    }

    /// Adds a node with a certain key, which another node may have as well.
    pub(crate) fn add_with(&mut self, name: &str, key: usize, generation: u32) -> usize {
        let n = self.add_stopped(name, key);
        self.start(n, Generation(generation), Seeds::default());
        n
    }

    /// Starts a node that was killed, and lets it join by a seed.
    pub(crate) fn restart(&mut self, n: usize, generation: u32, seed: usize) {
        self.start(n, Generation(generation), Seeds::default());
        self.dial(n, seed);
    }

    /// Registers a service of a node.
    pub(crate) fn offer(&mut self, n: usize, name: &str) {
        let (key, body) = catalog::service(name);
        self.input(n, Input::Register { key, body });
    }

    /// The encoded record that a node has signed for a key.
    pub(crate) fn own_record(&self, n: usize, key: &str) -> Bytes {
        let record = self.nodes[n].engine.catalog().record(self.nodes[n].id, key).expect("it is registered");
        prost::Message::encode_to_vec(&record).into()
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) != Step::End {}
    }

    /// Runs until a condition holds, and returns how long that took.
    pub(crate) fn run_until(&mut self, timeout: Duration, holds: impl Fn(&Self) -> bool) -> Option<Duration> {
        let start = self.now;
        let end = self.now + timeout;
        loop {
            if holds(self) {
                return Some(self.now - start);
            }
            if self.step(end) == Step::End {
                return None;
            }
        }
    }

    /// Runs until a condition holds, and checks that this takes no longer than the limit.
    #[track_caller]
    pub(crate) fn expect_within(&mut self, limit: Duration, holds: impl Fn(&Self) -> bool) {
        // Runs on after the limit, so that the message tells the real time.
        let took = self.run_until(3 * limit, holds);
        assert!(took.is_some_and(|took| took <= limit), "{took:?} instead of {limit:?}{}", self.table());
    }

    /// Runs for a time, and returns the datagrams sent meanwhile: sender, receiver, content.
    pub(crate) fn capture(&mut self, time: Duration) -> Vec<(SocketAddr, SocketAddr, Bytes)> {
        self.tap = Some(Vec::new());
        self.run_for(time);
        self.tap.take().unwrap_or_default()
    }

    /// Number of a node's events of a kind.
    pub(crate) fn count(&self, n: usize, is_counted: impl Fn(&Event) -> bool) -> usize {
        self.nodes[n].events.iter().filter(|(_, event)| is_counted(event)).count()
    }

    /// Every node that is up lists every other that is up as alive.
    pub(crate) fn all_alive(&self) -> bool {
        let up = || (0..self.nodes.len()).filter(|n| self.nodes[*n].up);
        up().all(|a| up().all(|b| self.sees(a, b) == Some(State::Alive)))
    }

    /// All other nodes that are up list `b` in this state.
    pub(crate) fn all_see(&self, b: usize, state: State) -> bool {
        (0..self.nodes.len()).filter(|a| self.nodes[*a].up && *a != b).all(|a| self.sees(a, b) == Some(state))
    }

    pub(crate) fn gossip(&self, n: usize) -> SocketAddr {
        self.nodes[n].address.gossip()
    }

    /// The seed and the states that all nodes list, for the message of a failed test.
    pub(crate) fn table(&self) -> String {
        let row = |a: usize| -> String {
            let cell = |b| self.sees(a, b).map_or_else(|| "-".to_owned(), |state| state.to_string());
            let cells: Vec<String> = (0..self.nodes.len()).map(cell).collect();
            format!("\n{a}: {}", cells.join(" "))
        };
        format!("\nseed {}{}", self.seed, (0..self.nodes.len()).map(row).collect::<String>())
    }

    /// Gives every node the missing records of the members it lists, as anti-entropy does in the end.
    pub(crate) fn level(&mut self) {
        // The packets of new members have to tell the hashes of their catalogs first.
        self.run_for(secs(3));
        for n in 0..self.nodes.len() {
            for (owner, at) in self.nodes[n].engine.out_of_sync_members() {
                if let Some(index) = self.node_at(at).filter(|index| self.nodes[*index].up) {
                    let values = self.nodes[index].engine.records_of(owner);
                    self.on_records(n, owner, values);
                }
            }
        }
    }

    fn add_rule(&mut self, id: usize, from: Option<&[usize]>, to: Option<&[usize]>, plane: Plane, loss: f64) {
        let group = |group: &[usize]| (0..self.nodes.len()).map(|n| group.contains(&n)).collect();
        let from = from.map(group);
        let to = to.map(group);
        self.network.add(Rule { id, from, to, plane, loss, flip: None, since: self.now });
    }

    /// Cuts every path between two groups.
    pub(crate) fn cut(&mut self, group: &[usize], other: &[usize]) {
        self.add_rule(CUT, Some(group), Some(other), Plane::All, 1.0);
        self.add_rule(CUT, Some(other), Some(group), Plane::All, 1.0);
    }

    pub(crate) fn heal(&mut self) {
        self.network.remove(CUT);
    }

    /// Drops the datagrams of one group to another. QUIC works.
    pub(crate) fn drop_datagrams(&mut self, from: &[usize], to: &[usize]) {
        self.add_rule(CUT, Some(from), Some(to), Plane::Gossip, 1.0);
    }

    /// Sets the share of packets to these nodes that are lost, and no others.
    pub(crate) fn set_ingress_loss(&mut self, to: &[usize], loss: f64) {
        self.network.remove(LOSS);
        self.add_rule(LOSS, None, Some(to), Plane::All, loss);
    }

    pub(crate) fn block_quic(&mut self, blocked: bool) {
        self.network.remove(NO_QUIC);
        if blocked {
            self.add_rule(NO_QUIC, None, None, Plane::Quic, 1.0);
        }
    }

    /// Gives node `to` the packet as if it came from the address of node `from`.
    pub(crate) fn deliver(&mut self, from: usize, to: usize, forged: &Forged) {
        let from = self.gossip(from);
        self.input(to, Input::Datagram { from, bytes: forged.seal() });
    }
}

/// A packet built by hand.
pub(crate) struct Forged {
    pub(crate) packet: v1::Packet,
    pub(crate) key: SigningKey,
    pub(crate) keyring: Keyring,
}

impl Forged {
    /// A valid packet from one node to another, to be changed by the test.
    pub(crate) fn new(world: &World, from: usize, to: usize) -> Self {
        let identity = *world.nodes[from].engine.identity();
        // Above all counters used so far, and within the replay window.
        let sent = world.nodes[from].engine.join_state(None).counter_floor + 500;
        let received = world.nodes[to].engine.resolve(&[identity.node_id]).members;
        let packet = v1::Packet {
            version: 1,
            sender: identity.node_id.to_bytes(),
            destination: world.nodes[to].id.to_bytes(),
            generation: identity.generation.0,
            counter: received.first().map_or(sent, |member| sent.max(member.counter_floor + 1)),
            ..Default::default()
        };
        Self { packet, key: key(from), keyring: Keyring::try_new(vec![(1, GROUP_KEY)]).unwrap() }
    }

    /// Adds updates about other members.
    pub(crate) fn saying(mut self, world: &World, from: usize, to: usize, updates: Vec<Member<SwimIdentity>>) -> Self {
        let from = *world.nodes[from].engine.identity();
        let to = *world.nodes[to].engine.identity();
        self.packet.swim = gossip(from, to, updates);
        self
    }

    pub(crate) fn seal(&self) -> Bytes {
        envelope::seal(&self.packet, &self.key, &self.keyring, self.keyring.in_use(), [3; 12]).unwrap()
    }
}

pub(crate) fn gossip(from: MemberIdentity, to: MemberIdentity, updates: Vec<Member<SwimIdentity>>) -> Bytes {
    let header =
        Header { src: SwimIdentity(from), src_incarnation: 0, dst: SwimIdentity(to), message: Message::Gossip };
    SwimPacket { header, updates }.encode().unwrap()
}
