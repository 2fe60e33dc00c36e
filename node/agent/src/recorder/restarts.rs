//! Notices that a program has restarted: other sockets listen at its address. Health checks miss a quick restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use starling_host::loopback::is_on_this_host;
use starling_host::sock_diag::Receiver;

/// Minimum time between two events of one program, in seconds, so that a crash loop leaves room for other events.
const EVENT_INTERVAL: u64 = 30;

/// The programs of this host, by the key of their endpoint.
pub(super) struct Restarts<K>(BTreeMap<K, Program>);

struct Program {
    address: SocketAddr,
    /// Whether a listener for all addresses of this network namespace can be its own.
    is_on_host: bool,
    /// The inodes of its last listeners.
    sockets: BTreeSet<u64>,
    restarts: u64,
    /// Number of restarts already reported in events.
    reported: u64,
    /// Earliest time of the next event, in Unix seconds.
    next_event: u64,
}

impl<K> Default for Restarts<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone> Restarts<K> {
    pub(super) fn count(&self, key: &K) -> u64 {
        self.0.get(key).map_or(0, |program| program.restarts)
    }

    /// Returns the programs that are due for an event, each with its restarts since the last one.
    pub(super) fn update(
        &mut self,
        programs: Vec<(K, SocketAddr)>,
        listeners: &[Receiver],
        second: u64,
    ) -> Vec<(K, u64)> {
        let mut before = std::mem::take(&mut self.0);
        let mut due = Vec::new();

        for (key, address) in programs {
            let known = before.remove(&key).filter(|program| program.address == address);
            let mut program = known.unwrap_or_else(|| Program::new(address));
            program.update(listeners);

            if program.restarts > program.reported && second >= program.next_event {
                due.push((key.clone(), program.restarts - program.reported));
                program.reported = program.restarts;
                program.next_event = second + EVENT_INTERVAL;
            }
            self.0.insert(key, program);
        }
        due
    }
}

impl Program {
    fn new(address: SocketAddr) -> Self {
        let is_on_host = is_on_this_host(address);
        Self { address, is_on_host, sockets: BTreeSet::new(), restarts: 0, reported: 0, next_event: 0 }
    }

    /// Counts a restart if all listening sockets of the program were replaced. Workers that share a port come and go, so
    /// the loss of only some does not count.
    fn update(&mut self, listeners: &[Receiver]) {
        let is_own = |listener: &&Receiver| {
            let ip = listener.address.ip().to_canonical();
            listener.address.port() == self.address.port()
                && (ip == self.address.ip() || (ip.is_unspecified() && self.is_on_host))
        };

        let sockets: BTreeSet<_> = listeners.iter().filter(is_own).map(|listener| listener.inode).collect();
        if !sockets.is_empty() {
            self.restarts += u64::from(!self.sockets.is_empty() && self.sockets.is_disjoint(&sockets));
            self.sockets = sockets;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The events of a program at `address`, while these sockets listen at 0.0.0.0:80, every 10 s.
    fn events(address: &str, inodes: &[&[u64]]) -> Vec<u64> {
        let mut restarts = Restarts::default();
        let listener = |inode: &u64| Receiver { address: "0.0.0.0:80".parse().unwrap(), inode: *inode };

        let tick = |(inodes, second): (&&[u64], u64)| {
            let listeners: Vec<_> = inodes.iter().map(listener).collect();
            restarts.update(vec![((), address.parse().unwrap())], &listeners, second)
        };
        inodes.iter().zip((0..).step_by(10)).flat_map(tick).map(|((), count)| count).collect()
    }

    #[test]
    fn crash_loop_is_summed_up() {
        assert_eq!(events("127.0.0.1:80", &[&[1], &[], &[2], &[3], &[4], &[4]]), [1, 2]);
    }

    #[test]
    fn first_start_and_replaced_workers_are_no_restart() {
        assert_eq!(events("127.0.0.1:80", &[&[], &[1, 2], &[2, 3], &[3, 4]]), [0; 0]);
    }

    #[test]
    fn listener_of_the_host_does_not_count_for_a_pod() {
        assert_eq!(events("192.0.2.7:80", &[&[1], &[2]]), [0; 0]);
    }
}
