//! Decides whether `connect()` to one port of a service name succeeds, waits or fails. No I/O.
//!
//! A connection is never refused if it would wait for a restart, a switchover or the end of an outage.

use std::time::{Duration, Instant};

use starling_balancing::recovery::limits;
use starling_proto::Endpoint;

/// This node's knowledge of one TCP port of a service.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PortFacts<'e> {
    /// The endpoints in the catalog.
    pub(super) listed: &'e [&'e Endpoint],
    /// Endpoints may be missing only because their agent or this one restarts.
    pub(super) is_restarting: bool,
    /// The host of an endpoint was declared down within `mesh.outage_grace`.
    pub(super) has_down_host: bool,
    /// A connection waits for a host or a link.
    pub(super) is_in_outage: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortState {
    /// A program may take the connection, now or after a switchover.
    Open,
    /// The connection is accepted, and waits for an agent. That is faster than a repeated SYN.
    Restarting,
    /// All hosts are cut off, or the link is down.
    Unreachable,
    /// Like `Open`, just after an outage or a restart. The node may yet report that its program has not started.
    Returned { since: Instant, program_deadline: Instant },
    /// The ports of all programs are closed, but connections would still wait for a program after an outage or a restart.
    Starting { program_deadline: Instant },
    /// The ports of all programs are closed.
    Closed,
    /// The service has no instance.
    Missing,
}

impl PortState {
    pub(super) fn next(self, facts: PortFacts<'_>, outage_grace: Duration, now: Instant) -> Self {
        let PortFacts { listed, is_restarting, has_down_host, is_in_outage } = facts;
        if is_restarting {
            return Self::Restarting;
        }

        let usable = || listed.iter().filter(|endpoint| !endpoint.is_held_for_tcp());
        let awaits_host = is_in_outage || (has_down_host && !usable().any(|endpoint| endpoint.is_last_resort()));
        // A standby may be promoted at any moment, and a client repeats its SYN only after seconds.
        if awaits_host && !usable().any(|endpoint| endpoint.is_standby()) {
            return Self::Unreachable;
        }

        if listed.is_empty() {
            return Self::Missing;
        }

        // With a strict health check, each connection waits for the next primary.
        let is_open = listed.iter().any(|endpoint| endpoint.is_strict() || !endpoint.closed);
        let state = match self {
            Self::Unreachable => Self::Returned { since: now, program_deadline: now + outage_grace },
            Self::Restarting => Self::Returned { since: now, program_deadline: now + limits::RESTART },
            other => other,
        };

        match state {
            Self::Returned { since, .. } if is_open && now < since + limits::RESTART => state,
            Self::Returned { program_deadline, .. } | Self::Starting { program_deadline }
                if !is_open && now < program_deadline =>
            {
                Self::Starting { program_deadline }
            }
            _ if is_open => Self::Open,
            _ => Self::Closed,
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::EndpointStatus;
    use starling_proto::testing::endpoint;

    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    fn closed() -> Endpoint {
        Endpoint { closed: true, ..endpoint("db", 1) }
    }

    fn state(facts: PortFacts<'_>) -> PortState {
        PortState::Open.next(facts, GRACE, Instant::now())
    }

    fn of<'e>(listed: &'e [&'e Endpoint]) -> PortFacts<'e> {
        PortFacts { listed, ..PortFacts::default() }
    }

    #[test]
    fn port_is_closed_only_if_all_programs_are_down() {
        assert_eq!(state(of(&[&closed(), &endpoint("db", 2)])), PortState::Open);
        assert_eq!(state(of(&[&closed()])), PortState::Closed);
        assert_eq!(state(of(&[])), PortState::Missing);
    }

    #[test]
    fn port_is_unreachable_only_if_no_other_host_serves_it() {
        let running = endpoint("db", 1);
        assert_eq!(state(PortFacts { has_down_host: true, ..of(&[]) }), PortState::Unreachable);
        assert_eq!(state(PortFacts { has_down_host: true, ..of(&[&running]) }), PortState::Open);
        assert_eq!(state(PortFacts { is_in_outage: true, ..of(&[&running]) }), PortState::Unreachable);
    }

    #[test]
    fn restart_is_no_outage() {
        let facts = PortFacts { is_restarting: true, is_in_outage: true, ..of(&[]) };
        assert_eq!(state(facts), PortState::Restarting);
    }

    #[test]
    fn closed_primary_is_not_refused() {
        let primary = Endpoint { status: EndpointStatus::READY.with_strict(true), ..closed() };
        assert_eq!(state(of(&[&primary])), PortState::Open);
    }

    #[test]
    fn program_gets_time_to_start_after_an_outage_or_a_restart() {
        let program = closed();
        let listed = [&program];
        let now = Instant::now();

        for (before, wait) in [(PortState::Unreachable, GRACE), (PortState::Restarting, limits::RESTART)] {
            let starting = before.next(of(&listed), GRACE, now);
            assert_eq!(starting, PortState::Starting { program_deadline: now + wait });
            assert_eq!(starting.next(of(&listed), GRACE, now + wait / 2), starting);
            assert_eq!(starting.next(of(&listed), GRACE, now + wait), PortState::Closed);
        }
    }

    #[test]
    fn closed_port_may_be_reported_a_moment_after_its_host_has_returned() {
        let running = endpoint("db", 1);
        let now = Instant::now();
        let returned = PortState::Unreachable.next(of(&[&running]), GRACE, now);

        assert_eq!(returned.next(of(&[&closed()]), GRACE, now), PortState::Starting { program_deadline: now + GRACE });
        assert_eq!(returned.next(of(&[&running]), GRACE, now + limits::RESTART), PortState::Open);
    }
}
