//! Decides on the phase that a gateway announces for a session, and on the session's end.
//!
//! ```text
//! Open -- this side drains --> Retiring -- a successor exists --> Closing -- the peer is closing too, --> Idle
//!   \---- the peer retires, and a successor exists ---------------^          and no call is left
//! ```
//!
//! A *successor* is another open, usable session with the same peer. A session ends when both sides are idle, so no call can
//! cross its end.

use std::time::Duration;

use starling_proxy::links::{Phase, SILENCE_TIMEOUT};

use crate::error::LinkError;

/// The best successor of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Successor {
    None,
    SameProcess,
    /// The peer has restarted.
    OtherProcess,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    /// The phase that this node's drain or the connection's limits call for.
    pub(super) own: Phase,
    /// The phase that the peer has announced.
    pub(super) peer: Phase,
    pub(super) successor: Successor,
    pub(super) calls: usize,
    pub(super) silent_for: Duration,
    pub(super) outage_grace: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Announce(Phase),
    End(LinkError),
}

impl Facts {
    pub(super) fn step(self) -> Step {
        if self.silent_for > self.outage_grace.max(SILENCE_TIMEOUT) {
            return Step::End(LinkError::Silent);
        }
        // A restarted dialer has another port, so nothing resets its old connections.
        if self.silent_for >= SILENCE_TIMEOUT && self.successor == Successor::OtherProcess {
            return Step::End(LinkError::Closed);
        }

        if self.successor == Successor::None || self.own.max(self.peer) == Phase::Open {
            return Step::Announce(self.own);
        }
        match self.peer {
            Phase::Closing if self.calls == 0 => Step::Announce(Phase::Idle),
            Phase::Idle if self.calls == 0 => Step::End(LinkError::Closed),
            _ => Step::Announce(Phase::Closing),
        }
    }
}

#[cfg(test)]
mod tests {
    use Phase::{Closing, Idle, Open, Retiring};

    use super::*;

    const OPEN: Facts = Facts {
        own: Open,
        peer: Open,
        successor: Successor::SameProcess,
        calls: 0,
        silent_for: Duration::ZERO,
        outage_grace: Duration::from_secs(30),
    };

    #[test]
    fn session_ends_only_after_both_sides_have_a_successor_and_no_calls() {
        let step = |own, peer, calls| Facts { own, peer, calls, ..OPEN }.step();
        assert_eq!(step(Open, Open, 0), Step::Announce(Open));
        assert_eq!(step(Retiring, Open, 0), Step::Announce(Closing));
        assert_eq!(step(Open, Retiring, 0), Step::Announce(Closing));
        assert_eq!(step(Open, Closing, 0), Step::Announce(Idle));
        assert_eq!(step(Open, Idle, 1), Step::Announce(Closing));
        assert_eq!(step(Open, Idle, 0), Step::End(LinkError::Closed));

        let alone = Facts { own: Retiring, peer: Idle, successor: Successor::None, ..OPEN };
        assert_eq!(alone.step(), Step::Announce(Retiring));
    }

    #[test]
    fn silent_session_lasts_for_the_outage_grace_unless_its_peer_has_restarted() {
        let step = |seconds, successor| Facts { silent_for: Duration::from_secs(seconds), successor, ..OPEN }.step();
        assert_eq!(step(29, Successor::SameProcess), Step::Announce(Open));
        assert_eq!(step(31, Successor::None), Step::End(LinkError::Silent));
        assert_eq!(step(1, Successor::OtherProcess), Step::Announce(Open));
        assert_eq!(step(2, Successor::OtherProcess), Step::End(LinkError::Closed));
    }
}
