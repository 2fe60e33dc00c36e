//! The endpoints of one port of a service during an experiment.

use std::collections::{BTreeMap, BTreeSet};

use starling_admin::{EndpointReport, EndpointState};
use starling_proto::InstanceName;

#[derive(Debug, Default)]
pub(super) struct Pool {
    /// By host and instance.
    endpoints: BTreeMap<(String, InstanceName), Status>,
    /// The number of endpoints at the start. Vanished endpoints count as dead only while the pool is smaller than this,
    /// because a pod's replacement has a new name.
    initial_size: usize,
    /// An endpoint has served at some time. Standbys then count as alive, because the election that a fault causes is the
    /// point of the experiment.
    has_served: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Alive,
    Dead,
    Vanished,
}

/// The endpoints of a pool, counted by their state.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Loss {
    pub(super) all: usize,
    pub(super) dead: usize,
    /// Alive, but cut off.
    pub(super) apart: usize,
    /// Alive, behind a link that loses some packets.
    pub(super) lossy: usize,
    /// The endpoints that the faults of links take, with a fraction for each lossy one.
    taken: f64,
}

impl Loss {
    pub(super) fn share_left(self) -> f64 {
        1.0 - (self.dead as f64 + self.taken) / self.all.max(1) as f64
    }
}

impl Pool {
    /// Takes the status of each endpoint from `current`. A missing endpoint has vanished, unless a fault has `hidden` its
    /// host.
    pub(super) fn update(&mut self, current: &[&EndpointReport], hidden: &BTreeSet<String>) {
        let serves =
            |endpoint: &EndpointReport| !matches!(endpoint.state, EndpointState::Unhealthy | EndpointState::Starting);
        self.has_served |= current.iter().copied().any(serves);

        for (_, status) in self.endpoints.iter_mut().filter(|((host, _), _)| !hidden.contains(host)) {
            *status = Status::Vanished;
        }
        for endpoint in current {
            let is_alive = serves(endpoint) || (endpoint.standby && self.has_served);
            let status = if is_alive { Status::Alive } else { Status::Dead };
            self.endpoints.insert((endpoint.node.clone(), endpoint.instance.clone()), status);
        }

        if self.initial_size == 0 {
            self.initial_size = self.endpoints.len();
        }
    }

    /// Adds an endpoint that vanished before the start.
    pub(super) fn add_lost(&mut self, host: &str, instance: InstanceName) {
        self.endpoints.entry((host.to_owned(), instance)).or_insert(Status::Vanished);
        self.initial_size = self.endpoints.len();
    }

    pub(super) fn has_any_host(&self, hosts: &BTreeMap<&String, f64>) -> bool {
        self.endpoints.keys().any(|(host, _)| hosts.contains_key(host))
    }

    /// `cut`: hosts behind faults of links, each with the share of its round trips that still succeed.
    pub(super) fn loss(&self, cut: &BTreeMap<&String, f64>) -> Loss {
        let listed = self.endpoints.values().filter(|status| **status != Status::Vanished).count();
        let all = listed.max(self.initial_size);

        let alive = || self.endpoints.iter().filter(|(_, status)| **status == Status::Alive);
        let passing = || alive().filter_map(|((host, _), _)| cut.get(host));
        Loss {
            all,
            dead: all - alive().count(),
            apart: passing().filter(|share| **share <= 0.0).count(),
            lossy: passing().filter(|share| **share > 0.0).count(),
            taken: passing().map(|share| 1.0 - share).sum(),
        }
    }
}
