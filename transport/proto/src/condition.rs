//! The state of an endpoint, as its own node announces it.
//!
//! Records carry that state in flags and labels. This file interprets them.
//! Circuit breakers and silent connections are not part of it: they are a caller's opinion.
//!
//! A *strict* health check makes the endpoint's node refuse calls while the check fails. A call is *pinned* if its client
//! has named one instance.

use crate::{Drain, Endpoint, HELD_LABEL};

/// Label of a service instance whose program responds, but reports in its health check that it is unhealthy.
pub const CHECK_FAILS_LABEL: &str = "starling.mesh/check-fails";
/// Label of an instance that is unhealthy only because it has not opened a port yet.
pub const STARTING_LABEL: &str = "starling.mesh/starting";
/// Label of a container whose own health check has not passed yet. It stays healthy, so that all callers can use it as the
/// last resort.
pub const UNCHECKED_LABEL: &str = "starling.mesh/unchecked";

/// Whether an endpoint can serve, and if not, why. If several variants apply, the first one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The endpoint is healthy. A health notice can arrive before the record that removes an outdated label.
    Ready,
    /// The instance is outside the home of its service. One that is held only for TCP has its ordinary condition.
    Held,
    /// The program has not opened a port yet.
    Starting,
    /// The program responds, but does not pass a strict health check, like a replica under the name of the primary.
    Standby,
    /// The program responds, but reports that it is unhealthy.
    CheckFails,
    /// The program does not respond, its platform says that it is not ready, or its node flaps.
    Down,
}

impl Endpoint {
    /// Whether the endpoint can serve, and if not, why.
    ///
    /// Code that reports the condition matches on it without a wildcard, so that a new variant cannot be overlooked.
    #[must_use]
    pub fn condition(&self) -> Condition {
        if self.is_healthy() {
            Condition::Ready
        } else if self.is_held() {
            Condition::Held
        } else if self.is_starting() {
            Condition::Starting
        } else if !self.responds() {
            Condition::Down
        } else if self.is_strict() {
            Condition::Standby
        } else {
            Condition::CheckFails
        }
    }

    /// Whether its condition is [`Condition::Ready`].
    #[must_use]
    pub const fn is_healthy(&self) -> bool {
        self.status.is_healthy
    }

    /// Whether its node refuses calls while it is unhealthy, unless they are pinned. That includes a held instance.
    #[must_use]
    pub const fn is_strict(&self) -> bool {
        self.status.is_strict
    }

    /// Whether it drains for any reason.
    #[must_use]
    pub const fn is_draining(&self) -> bool {
        !matches!(self.status.drain, Drain::No)
    }

    /// Whether it drains only because its agent restarts.
    #[must_use]
    pub const fn is_restarting(&self) -> bool {
        matches!(self.status.drain, Drain::Restarting)
    }

    /// Whether its record has [`HELD_LABEL`].
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.labels.contains_key(HELD_LABEL)
    }

    /// Whether its program has not opened a port yet. It may also be held.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        !self.is_healthy() && self.labels.contains_key(STARTING_LABEL)
    }

    /// Whether its record has [`UNCHECKED_LABEL`]. That does not affect its condition.
    #[must_use]
    pub fn is_unchecked(&self) -> bool {
        self.labels.contains_key(UNCHECKED_LABEL)
    }

    /// Whether its program responds while its node refuses calls. That is [`Condition::Standby`], but it may also be held.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.is_strict() && !self.is_healthy() && self.responds()
    }

    /// Whether its program responds. It may be unhealthy by its own report.
    #[must_use]
    pub fn responds(&self) -> bool {
        self.is_healthy() || self.labels.contains_key(CHECK_FAILS_LABEL)
    }

    /// Whether it is ready, and does not drain.
    #[must_use]
    pub const fn takes_calls(&self) -> bool {
        self.is_healthy() && !self.is_draining()
    }

    /// Whether its program responds, and it does not drain. Its health check may fail.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.responds() && !self.is_draining()
    }

    /// Whether it takes calls, or would if its agent did not restart.
    #[must_use]
    pub const fn keeps_callers(&self) -> bool {
        self.is_healthy() && !matches!(self.status.drain, Drain::Leaving)
    }

    /// Whether it may get calls when no other endpoint can: its program responds, and no strict check or hold forbids them.
    #[must_use]
    pub fn is_last_resort(&self) -> bool {
        self.is_healthy() || (!self.is_strict() && self.responds())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EndpointStatus;
    use crate::testing::endpoint;

    const HELD: &str = HELD_LABEL;
    const STARTING: &str = STARTING_LABEL;
    const CHECK_FAILS: &str = CHECK_FAILS_LABEL;

    fn with(status: EndpointStatus, labels: &[&str]) -> Endpoint {
        Endpoint { status, labels: labels.iter().map(|key| (*key, "true")).collect(), ..endpoint("db", 1) }
    }

    #[test]
    fn each_combination_of_flags_and_labels_has_one_condition() {
        use Condition::{CheckFails, Down, Held, Ready, Standby, Starting};

        // The labels, the condition while unhealthy, the same with a strict check, and whether the program responds.
        let table: [(&[&str], _, _, _); 8] = [
            (&[], Down, Down, false),
            (&[CHECK_FAILS], CheckFails, Standby, true),
            (&[STARTING], Starting, Starting, false),
            (&[STARTING, CHECK_FAILS], Starting, Starting, true),
            (&[HELD], Held, Held, false),
            (&[HELD, CHECK_FAILS], Held, Held, true),
            (&[HELD, STARTING], Held, Held, false),
            (&[HELD, STARTING, CHECK_FAILS], Held, Held, true),
        ];

        for (labels, ordinary, strict, responds) in table {
            for (is_strict, condition) in [(false, ordinary), (true, strict)] {
                let status = EndpointStatus::READY.with_strict(is_strict);

                let healthy = with(status, labels);
                assert_eq!(healthy.condition(), Ready, "{labels:?}");
                assert!(healthy.responds() && healthy.is_last_resort() && !healthy.is_starting(), "{labels:?}");

                let unhealthy = with(status.with_health(false), labels);
                assert_eq!(unhealthy.condition(), condition, "{labels:?}");
                assert_eq!(unhealthy.responds(), responds, "{labels:?}");
                assert_eq!(unhealthy.is_last_resort(), responds && !is_strict, "{labels:?}");
                assert_eq!(unhealthy.is_standby(), responds && is_strict, "{labels:?}");
                assert_eq!(unhealthy.is_starting(), labels.contains(&STARTING), "{labels:?}");
            }
        }
    }

    #[test]
    fn restarting_endpoint_keeps_its_callers_but_takes_no_calls() {
        for (is_healthy, drain, takes_calls, keeps_callers) in [
            (true, Drain::No, true, true),
            (true, Drain::Restarting, false, true),
            (true, Drain::Leaving, false, false),
            (false, Drain::No, false, false),
            (false, Drain::Restarting, false, false),
            (false, Drain::Leaving, false, false),
        ] {
            let endpoint = with(EndpointStatus::READY.with_health(is_healthy).with_drain(drain), &[CHECK_FAILS]);
            assert_eq!((endpoint.takes_calls(), endpoint.keeps_callers()), (takes_calls, keeps_callers), "{drain:?}");
            assert_eq!(endpoint.is_running(), drain == Drain::No, "{drain:?}");
        }
    }

    #[test]
    fn unknown_drain_counts_as_leaving() {
        assert_eq!([0, 1, 2, 3].map(Drain::of_record), [Drain::No, Drain::Leaving, Drain::Restarting, Drain::Leaving]);
    }
}
