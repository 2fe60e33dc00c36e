//! How long an endpoint is remembered after it has left the catalog. It may be back after a restart or an outage.
//!
//! The only other limit is `mesh.outage_grace`, for which calls wait for the endpoints of a node that is down.

use std::time::{Duration, Instant};

/// Calls wait for an unknown service or instance for this long after its departure, or after the start of their node.
pub const RETURN_TIMEOUT: Duration = Duration::from_secs(2);
/// A node serves a withdrawn instance for this long, and callers still reach it by its pod's address.
pub const INSTANCE_TTL: Duration = Duration::from_secs(10);
/// The protocols of a service are remembered for this long, so that its TCP clients get no HTTP error response.
pub const SERVICE_TTL: Duration = Duration::from_hours(24);

/// The address of a withdrawn pod stays captured for this long. The pod may return under another service.
pub const POD_IP_TTL: Duration = Duration::from_secs(3);
/// A withdrawn backend of a cluster IP counts as meshed for this long. Its node opens its ports meanwhile.
pub const BACKEND_TTL: Duration = Duration::from_secs(5);
/// Replaces [`POD_IP_TTL`] and [`BACKEND_TTL`] while the pod's node agent is away. Direct calls to the pod would be
/// plaintext, or be rejected.
const AGENT_AWAY_TTL: Duration = Duration::from_mins(5);

/// After a restart, the stored endpoints of a member are used for this long after the member is seen again.
pub const STORED_ENDPOINT_TTL: Duration = Duration::from_secs(2);
/// The stored endpoints of members that stay missing are used for this long after the first member is seen again.
pub const STORED_MEMBER_TTL: Duration = Duration::from_secs(10);

// Callers must switch to direct connections while the pod is still served.
const _: () = assert!(POD_IP_TTL.as_secs() < INSTANCE_TTL.as_secs() && BACKEND_TTL.as_secs() < INSTANCE_TTL.as_secs());

/// The time in which a pod that has left the catalog still counts as meshed.
#[derive(Debug, Clone, Copy)]
pub struct PodGrace {
    ttl: Duration,
    end: Instant,
}

impl PodGrace {
    /// `ttl` counts from the moment at which the pod's node agent is up without the pod.
    pub fn start(ttl: Duration, now: Instant) -> Self {
        Self { ttl, end: now + AGENT_AWAY_TTL }
    }

    /// Notes the state of the node agent. Returns whether the grace period still lasts.
    pub fn advance(&mut self, is_agent_up: bool, now: Instant) -> bool {
        if is_agent_up {
            self.end = self.end.min(now + self.ttl);
        }
        now < self.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_ends_although_the_agent_stays_away() {
        let now = Instant::now();
        let mut grace = PodGrace::start(POD_IP_TTL, now);

        assert!(grace.advance(false, now + AGENT_AWAY_TTL / 2));
        assert!(!grace.advance(false, now + AGENT_AWAY_TTL));
    }

    #[test]
    fn agent_that_leaves_again_does_not_extend_the_grace() {
        let now = Instant::now();
        let mut grace = PodGrace::start(POD_IP_TTL, now);

        assert!(grace.advance(true, now));
        assert!(!grace.advance(false, now + POD_IP_TTL));
    }
}
