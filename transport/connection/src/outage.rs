//! The streams of a connection during an outage: requests fail, so that they can go elsewhere, while tunnels wait.
//!
//! ```text
//! working -- no packets --> silent -- peer is down --> suspended -- no tunnels, or grace period over --> closed
//!    ^------- packets -------/----------------------------/
//! ```

use std::task::Waker;
use std::time::{Duration, Instant};

use slab::Slab;

/// How a stream takes part in an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamRole {
    /// A request that has not waited for data yet.
    Request,
    /// A request with the key of its waker.
    Waiting(usize),
    /// A request that has failed because the connection was suspended.
    Abandoned,
    Tunnel,
}

#[derive(Debug, Default)]
pub(crate) struct OutageState {
    silent_since: Option<Instant>,
    is_suspended: bool,
    tunnels: usize,
    requests: Slab<Waker>,
}

impl OutageState {
    pub(crate) fn set_silent(&mut self, is_silent: bool, now: Instant) {
        self.silent_since = is_silent.then_some(now);
        self.is_suspended = false;
    }

    pub(crate) fn silent_for(&self, now: Instant) -> Duration {
        self.silent_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Fails the requests, if the connection is silent.
    pub(crate) fn suspend(&mut self) {
        if self.silent_since.is_some() && !self.is_suspended {
            self.is_suspended = true;
            for (_, request) in &self.requests {
                request.wake_by_ref();
            }
        }
    }

    pub(crate) const fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    pub(crate) const fn has_tunnels(&self) -> bool {
        self.tunnels > 0
    }

    /// Whether the connection is to be closed.
    pub(crate) fn is_over(&self, grace: Duration, now: Instant) -> bool {
        self.is_suspended && (!self.has_tunnels() || self.silent_for(now) >= grace)
    }

    /// A stream waits for data. Returns its new role.
    pub(crate) fn on_pending(&mut self, role: StreamRole, waker: &Waker) -> StreamRole {
        match role {
            StreamRole::Tunnel | StreamRole::Abandoned => role,
            _ if self.is_suspended => {
                self.remove(role);
                StreamRole::Abandoned
            }
            StreamRole::Request => StreamRole::Waiting(self.requests.insert(waker.clone())),
            StreamRole::Waiting(key) => {
                self.requests[key].clone_from(waker);
                role
            }
        }
    }

    /// A stream becomes a tunnel. Returns its new role.
    pub(crate) fn on_tunnel(&mut self, role: StreamRole) -> StreamRole {
        if role == StreamRole::Abandoned {
            return role;
        }

        self.remove(role);
        self.tunnels += 1;
        StreamRole::Tunnel
    }

    pub(crate) fn remove(&mut self, role: StreamRole) {
        match role {
            StreamRole::Waiting(key) => drop(self.requests.remove(key)),
            StreamRole::Tunnel => self.tunnels -= 1,
            StreamRole::Request | StreamRole::Abandoned => {}
        }
    }
}
