//! A connection during an outage. Its streams wait for the peer, as they would on a direct TCP connection. Suspension tells
//! their owners to move those that can go elsewhere.
//!
//! ```text
//! working -- no packets --> silent -- peer is down --> suspended -- no streams, or grace period over --> closed
//!    ^------- packets -------/----------------------------/
//! ```

use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(crate) struct OutageState {
    silent_since: Option<Instant>,
    is_suspended: bool,
}

impl OutageState {
    pub(crate) fn set_silent(&mut self, is_silent: bool, now: Instant) {
        self.silent_since = is_silent.then_some(now);
        self.is_suspended = false;
    }

    pub(crate) fn silent_for(&self, now: Instant) -> Duration {
        self.silent_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Has no effect unless the connection is silent.
    pub(crate) const fn suspend(&mut self) {
        self.is_suspended = self.silent_since.is_some();
    }

    pub(crate) const fn is_suspended(&self) -> bool {
        self.is_suspended
    }
}
