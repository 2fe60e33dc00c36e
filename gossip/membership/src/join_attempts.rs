//! The latest results of attempts to join, and whether all responders refuse this node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_identity::{Refusal, RefusedCertificate};

use crate::refusal_code::RefusalCode;

/// Maximum number of results; the oldest is dropped.
const MAX_RESULTS: usize = 64;
/// Lifetime of a result. Failed seeds are retried within 30 s, others within 2 min.
const RESULT_TTL: Duration = Duration::from_mins(3);
/// Minimum time between two log lines about the same refusal.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The latest attempt to join through one seed or member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinAttempt {
    /// The seed as configured, or the address of a member that is not a seed.
    pub seed: String,
    /// `None` if the name did not resolve.
    pub address: Option<SocketAddr>,
    /// Result of the attempt.
    pub outcome: JoinOutcome,
    /// Time of the attempt.
    pub at: Instant,
}

/// Result of an attempt to join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinOutcome {
    /// The peer responded with its state.
    Admitted,
    /// The peer refuses this node.
    Refused {
        /// The cause, for decisions.
        code: RefusalCode,
        /// The cause, for people.
        detail: String,
    },
    /// This node refuses the certificate of the peer.
    Untrusted(RefusedCertificate),
    /// No response, or the name does not resolve.
    Unreachable(String),
}

impl JoinOutcome {
    /// The rejected certificate if it belongs to another mesh: one of the two nodes has a wrong identity.
    pub const fn certificate_of_other_mesh(&self) -> Option<&RefusedCertificate> {
        match self {
            Self::Untrusted(refused)
                if matches!(refused.reason, Refusal::UnknownIssuer | Refusal::WrongTrustDomain) =>
            {
                Some(refused)
            }
            _ => None,
        }
    }

    const fn is_logged(&self) -> bool {
        matches!(self, Self::Refused { .. } | Self::Untrusted(_))
    }
}

/// The latest result of each seed and address.
#[derive(Debug, Default)]
pub(crate) struct JoinAttempts {
    known: Mutex<BTreeMap<(String, Option<SocketAddr>), LatestResult>>,
}

impl JoinAttempts {
    /// Records a result. Returns true if it is a refusal that should be logged.
    pub(crate) fn on_result(
        &self,
        seed: String,
        address: Option<SocketAddr>,
        outcome: JoinOutcome,
        now: Instant,
    ) -> bool {
        let mut known = self.known.lock();
        // Keep the time of the last log line until a join succeeds. Comparing outcomes would not do: the reason may
        // differ each time, such as by the age of a certificate, and refusals may alternate with timeouts.
        let before = known.get(&(seed.clone(), address)).filter(|before| before.outcome != JoinOutcome::Admitted);
        let logged = before.and_then(|before| before.logged);
        let is_due =
            outcome.is_logged() && logged.is_none_or(|logged| now.saturating_duration_since(logged) >= LOG_INTERVAL);
        let logged = if is_due { Some(now) } else { logged };
        known.insert((seed, address), LatestResult { outcome, at: now, logged });
        if known.len() > MAX_RESULTS
            && let Some(oldest) = known.iter().min_by_key(|(_, known)| known.at).map(|(key, _)| key.clone())
        {
            known.remove(&oldest);
        }
        is_due
    }

    /// A member that is up accepts connections at this address: earlier results no longer matter.
    pub(crate) fn on_member_up(&self, address: SocketAddr) {
        let mut known = self.known.lock();
        known.retain(|(_, at), _| *at != Some(address));
    }

    /// The name of a seed has addresses again.
    pub(crate) fn on_resolved(&self, seed: String) {
        self.known.lock().remove(&(seed, None));
    }

    /// Drops failures of a seed that is no longer configured. A successful join still counts.
    pub(crate) fn on_seed_removed(&self, seed: &str) {
        let mut known = self.known.lock();
        known.retain(|(name, _), known| name != seed || known.outcome == JoinOutcome::Admitted);
    }

    /// Results that have not expired.
    pub(crate) fn current(&self, now: Instant) -> Vec<JoinAttempt> {
        let mut known = self.known.lock();
        known.retain(|_, known| now.saturating_duration_since(known.at) < RESULT_TTL);
        let attempt = |((seed, address), known): (&(String, Option<SocketAddr>), &LatestResult)| JoinAttempt {
            seed: seed.clone(),
            address: *address,
            outcome: known.outcome.clone(),
            at: known.at,
        };
        known.iter().map(attempt).collect()
    }

    /// Reason why this node cannot join, if every responder refuses it. A node that `has_members` is in its mesh: a
    /// peer of another mesh does not count then.
    pub(crate) fn refusal(&self, has_members: bool, now: Instant) -> Option<String> {
        let current = self.current(now);
        if current.iter().any(|attempt| attempt.outcome == JoinOutcome::Admitted) {
            return None;
        }
        current.into_iter().find_map(|JoinAttempt { seed, outcome, .. }| {
            match (outcome.certificate_of_other_mesh(), &outcome) {
                (_, JoinOutcome::Refused { detail, .. }) => Some(format!("{seed} refuses this node: {detail}")),
                (Some(refused), _) if !has_members => {
                    Some(format!("{seed} has the certificate of another mesh: {refused}"))
                }
                _ => None,
            }
        })
    }
}

#[derive(Debug)]
struct LatestResult {
    outcome: JoinOutcome,
    at: Instant,
    logged: Option<Instant>,
}

#[cfg(test)]
mod tests {
    use JoinOutcome::{Admitted, Refused, Unreachable, Untrusted};
    use starling_identity::RefusedCertificate;

    use super::*;

    fn name_taken() -> JoinOutcome {
        Refused { code: RefusalCode::NameTaken, detail: "its name is taken".into() }
    }

    #[test]
    fn node_is_refused_while_every_responder_refuses_it() {
        let join_attempts = JoinAttempts::default();
        let start = Instant::now();
        let at = |port| Some(SocketAddr::from(([10, 0, 0, 1], port)));
        let on = |port, outcome, seconds| {
            join_attempts.on_result(format!("seed-{port}"), at(port), outcome, start + Duration::from_secs(seconds))
        };
        assert!(!on(1, Unreachable("no response".into()), 0));
        assert_eq!(join_attempts.refusal(false, start), None);
        assert!(on(2, name_taken(), 0), "the first refusal is logged");
        assert!(!on(2, name_taken(), 1));
        assert!(on(2, name_taken(), 61));
        assert_eq!(join_attempts.refusal(false, start).as_deref(), Some("seed-2 refuses this node: its name is taken"));
        on(1, Admitted, 62);
        assert_eq!(join_attempts.refusal(false, start), None);
        assert_eq!(join_attempts.current(start).len(), 2);
        join_attempts.on_member_up(at(2).unwrap());
        assert_eq!(join_attempts.current(start).len(), 1);
        assert_eq!(join_attempts.current(start + Duration::from_mins(5)), []);
    }

    #[test]
    fn failed_lookup_is_forgotten_when_the_name_resolves() {
        let join_attempts = JoinAttempts::default();
        let now = Instant::now();
        join_attempts.on_result("dns:seeds:7947".into(), None, Unreachable("no address".into()), now);

        join_attempts.on_resolved("dns:seeds:7947".into());
        assert_eq!(join_attempts.current(now), []);
    }

    #[test]
    fn failures_of_a_removed_seed_are_dropped() {
        let join_attempts = JoinAttempts::default();
        let start = Instant::now();
        let on = |seed: &str, address: Option<[u8; 4]>, outcome| {
            join_attempts.on_result(seed.to_owned(), address.map(|ip| SocketAddr::from((ip, 7947))), outcome, start)
        };
        on("dns:seeds:7947", None, Unreachable("the name has no usable address".into()));
        on("dns:seeds:7947", Some([10, 0, 0, 1]), name_taken());
        on("dns:seeds:7947", Some([10, 0, 0, 2]), Admitted);
        on("10.0.0.3:7947", Some([10, 0, 0, 3]), Unreachable("no response".into()));
        join_attempts.on_seed_removed("dns:seeds:7947");
        let left: Vec<_> = join_attempts.current(start).into_iter().map(|left| (left.seed, left.outcome)).collect();
        assert_eq!(
            left,
            [("10.0.0.3:7947".into(), Unreachable("no response".into())), ("dns:seeds:7947".into(), Admitted)]
        );
    }

    #[test]
    fn rejected_certificate_of_a_peer_is_no_refusal_of_this_node() {
        let start = Instant::now();
        let at = SocketAddr::from(([10, 0, 0, 1], 7947));
        let refusal = |reason, has_members| {
            let join_attempts = JoinAttempts::default();
            let refused = RefusedCertificate::new(reason, "it is so");
            join_attempts.on_result("b".to_owned(), Some(at), Untrusted(refused), start);
            join_attempts.refusal(has_members, start)
        };
        for reason in [Refusal::Expired, Refusal::NotYetValid, Refusal::BadName, Refusal::BadCertificate] {
            assert_eq!(refusal(reason, false), None);
        }
        let certificate_of_other_mesh = refusal(Refusal::UnknownIssuer, false);
        assert_eq!(
            certificate_of_other_mesh.as_deref(),
            Some("b has the certificate of another mesh: unknown-issuer: it is so")
        );
        assert_eq!(refusal(Refusal::UnknownIssuer, true), None, "this node is in its mesh");
    }

    #[test]
    fn refusal_with_changing_text_is_logged_once_a_minute() {
        let join_attempts = JoinAttempts::default();
        let start = Instant::now();
        let logged = |seconds: u64| {
            let refused = RefusedCertificate::new(Refusal::Expired, format!("{seconds} seconds ago"));
            let outcome = if seconds % 7 == 2 { Unreachable("no response".to_owned()) } else { Untrusted(refused) };
            join_attempts.on_result("b".to_owned(), None, outcome, start + Duration::from_secs(seconds))
        };
        assert_eq!((0..150).filter(|seconds| logged(*seconds)).collect::<Vec<_>>(), [0, 60, 120]);
    }

    #[test]
    fn number_of_results_is_limited() {
        let join_attempts = JoinAttempts::default();
        let start = Instant::now();
        (0..200).for_each(|port| {
            join_attempts.on_result(String::new(), Some(SocketAddr::from(([10, 0, 0, 1], port))), Admitted, start);
        });
        assert_eq!(join_attempts.current(start).len(), MAX_RESULTS);
    }
}
