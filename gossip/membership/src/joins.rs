//! Attempts to join the mesh through seeds and members: name resolution, their latest results, and whether all
//! responders refuse this node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_resolver::config::{LookupIpStrategy, ResolverOpts};
use parking_lot::Mutex;
use rand::RngExt;
use starling_connection::ConnectError;
use starling_gossip::{SeedOutcome, Seeds};
use starling_host::dns::HostResolver;
use starling_identity::{Refusal, RefusedCertificate};
use starling_proto::{NodeId, Seed};

use crate::command::Command;
use crate::config::MembershipConfig;
use crate::counters::{Counters, increment};
use crate::peers::{Peers, RequestError};

/// Maximum number of results; the oldest is dropped.
const MAX_RESULTS: usize = 64;
/// Lifetime of a result. Failed seeds are retried within 30 s, others within 2 min.
const RESULT_TTL: Duration = Duration::from_mins(3);
/// Minimum time between two log lines about the same refusal.
const LOG_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of concurrent join attempts with members. The engine requests skipped ones again.
const MAX_JOINS: usize = 64;
/// The same while this node is short of CPU time.
const MAX_OVERLOADED_JOINS: usize = 8;

/// Decides when to join through which seed or member.
pub(crate) struct Joins {
    seeds: Seeds<Seed>,
    own: Seed,
    /// Addresses of members with an attempt in progress.
    joining: BTreeSet<SocketAddr>,
    joiner: Arc<Joiner>,
}

impl Joins {
    /// `hints`: addresses of the members that were known before the start.
    pub(crate) fn new(
        config: &MembershipConfig,
        hints: impl Iterator<Item = SocketAddr>,
        peers: Arc<Peers>,
        attempts: Arc<JoinAttempts>,
        counters: Arc<Counters>,
    ) -> Self {
        let own = Seed::Addr(config.advertise.quic());
        let seeds = config.seeds.iter().filter(|seed| **seed != own).cloned();
        let hints = hints.map(Seed::Addr).filter(|hint| *hint != own);
        let seeds = Seeds::new(seeds, hints, config.timings.seeds.clone(), Instant::now());
        let joiner = Arc::new(Joiner { peers, resolver: Resolver::new(config.bind), attempts, counters });
        Self { seeds, own, joining: BTreeSet::new(), joiner }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.seeds.poll_timeout()
    }

    /// Dials the seeds that are due.
    pub(crate) fn join_seeds(&mut self, now: Instant) {
        // One state names all members. Each further one may have megabytes.
        if self.joiner.peers.is_joining() {
            self.seeds.postpone_hints(now);
        }

        for seed in self.seeds.poll_due(now) {
            let joiner = Arc::clone(&self.joiner);
            tokio::spawn(async move {
                let outcome = joiner.join_seed(&seed).await;
                joiner.peers.report(Command::SeedFinished { seed, outcome }).await;
            });
        }
    }

    pub(crate) fn on_seed_finished(&mut self, seed: &Seed, outcome: SeedOutcome) {
        // The seed was removed in the meantime.
        if !self.seeds.contains(seed) {
            self.joiner.attempts.on_seed_removed(&seed.to_string());
        }
        self.seeds.on_result(seed, outcome, rand::rng().random(), Instant::now());
    }

    pub(crate) fn replace_seeds(&mut self, seeds: Vec<Seed>) {
        let removed = self.seeds.replace(seeds.into_iter().filter(|seed| *seed != self.own), Instant::now());
        for seed in &removed {
            self.joiner.attempts.on_seed_removed(&seed.to_string());
        }
    }

    /// Joins through a member, unless an attempt at this address is in progress.
    pub(crate) fn join_member(&mut self, node: Option<NodeId>, at: SocketAddr) {
        let limit = if self.joiner.peers.is_overloaded() { MAX_OVERLOADED_JOINS } else { MAX_JOINS };
        if self.joining.len() >= limit {
            increment(&self.joiner.counters.dials_dropped);
            return;
        }
        if !self.joining.insert(at) {
            return;
        }
        let joiner = Arc::clone(&self.joiner);
        tokio::spawn(async move {
            match joiner.peers.join(at, node).await {
                Ok(()) => joiner.on_admitted(&at, at),
                Err(error) => {
                    tracing::debug!(%at, %error, "no admission");
                    joiner.on_member_join_failed(at, &error);
                }
            }
            joiner.peers.report(Command::JoinFinished { at }).await;
        });
    }

    pub(crate) fn on_member_finished(&mut self, at: SocketAddr) {
        self.joining.remove(&at);
    }

    /// A member went down or left: a seed may lead to it again.
    pub(crate) fn on_member_lost(&mut self) {
        self.seeds.recheck_soon(Instant::now());
    }

    /// Stops dialing the addresses of previous members, except for these.
    pub(crate) fn retain_hints(&mut self, addresses: impl Iterator<Item = SocketAddr>) {
        let needed: BTreeSet<Seed> = addresses.map(Seed::Addr).collect();
        for hint in self.seeds.retain_hints(|hint| needed.contains(hint)) {
            self.joiner.attempts.on_seed_removed(&hint.to_string());
        }
    }
}

/// Makes the attempts, and records their results for `starling check`, readiness and the log.
struct Joiner {
    peers: Arc<Peers>,
    resolver: Resolver,
    attempts: Arc<JoinAttempts>,
    counters: Arc<Counters>,
}

impl Joiner {
    /// Joins through every address of a seed that is not a connected member.
    ///
    /// All addresses are tried even if some are members: nodes behind one DNS name may be partitioned.
    async fn join_seed(&self, seed: &Seed) -> SeedOutcome {
        let mut dials = tokio::task::JoinSet::new();
        let addresses = self.resolver.addresses(seed).await;
        let mut best = if addresses.is_empty() { SeedOutcome::Unreachable } else { SeedOutcome::AlreadyMember };
        self.on_seed_resolved(seed, &addresses);
        for at in addresses.into_iter().filter(|at| !self.peers.is_live_member_at(*at)) {
            let peers = Arc::clone(&self.peers);
            dials.spawn(async move { (at, peers.join(at, None).await) });
        }
        while let Some(Ok((at, outcome))) = dials.join_next().await {
            best = best.max(match outcome {
                Ok(()) => {
                    self.on_admitted(seed, at);
                    SeedOutcome::Joined
                }
                // The seed is this node.
                Err(RequestError::Response(error)) if error.code == "self" => {
                    self.attempts.on_member_up(at);
                    SeedOutcome::AlreadyMember
                }
                Err(error) => {
                    self.on_seed_failed(seed, at, &error);
                    match error {
                        RequestError::Response(_) | RequestError::RefusedHere(_) => SeedOutcome::Refused,
                        _ if self.peers.is_member_at(at) => SeedOutcome::MemberDown,
                        _ => SeedOutcome::Unreachable,
                    }
                }
            });
        }
        best
    }

    /// A seed was resolved. Addresses of live members and of this node are not dialed.
    fn on_seed_resolved(&self, seed: &Seed, addresses: &[SocketAddr]) {
        if addresses.is_empty() {
            let family = if self.resolver.family.is_ipv4() { "IPv4" } else { "IPv6" };
            let outcome = JoinOutcome::Unreachable(format!("the name has no {family} address"));
            self.attempts.on_result(seed.to_string(), None, outcome, Instant::now());
        }
        for at in addresses.iter().filter(|at| self.peers.is_live_member_at(**at)) {
            self.attempts.on_member_up(*at);
        }
    }

    /// A seed or member accepted this node.
    fn on_admitted(&self, by: &dyn Display, at: SocketAddr) {
        self.attempts.on_result(by.to_string(), Some(at), JoinOutcome::Admitted, Instant::now());
    }

    /// An attempt to join through a seed failed.
    fn on_seed_failed(&self, seed: &Seed, at: SocketAddr, error: &RequestError) {
        if let RequestError::RefusedHere(_) = error {
            // This node refuses the peer, not the other way round. The log and `starling check` name it elsewhere.
            return tracing::debug!(%seed, %at, %error, "no admission by seed");
        }
        let refusal = refusal(error);
        if refusal.is_some() {
            self.counters.count_rejected(
                "seed",
                if matches!(error, RequestError::Response(_)) { "refused" } else { "untrusted" },
            );
        }
        let is_refused = matches!(refusal, Some(JoinOutcome::Refused(_)));
        let outcome = refusal.unwrap_or_else(|| JoinOutcome::Unreachable(error.to_string()));
        let log = self.attempts.on_result(seed.to_string(), Some(at), outcome, Instant::now());
        match (log, is_refused) {
            (true, true) => {
                tracing::error!(%seed, %at, reason = %error, "a seed refuses this node (logged once a minute)");
            }
            (true, false) => {
                tracing::warn!(%seed, %at, reason = reason(error), "this node refuses the certificate of a seed (logged once a minute)");
            }
            (false, _) => tracing::debug!(%seed, %at, %error, "no admission by seed"),
        }
    }

    /// An attempt to join through a member failed. Unreachable members are reported elsewhere.
    fn on_member_join_failed(&self, at: SocketAddr, error: &RequestError) {
        let Some(outcome) = refusal(error) else { return };
        let is_refused = matches!(outcome, JoinOutcome::Refused(_));
        let log = self.attempts.on_result(at.to_string(), Some(at), outcome, Instant::now());
        match (log, is_refused) {
            (true, true) => tracing::warn!(%at, reason = %error, "a member refuses this node (logged once a minute)"),
            (true, false) => {
                tracing::warn!(%at, reason = reason(error), "this node refuses the certificate of a member (logged once a minute)");
            }
            (false, _) => {}
        }
    }
}

/// The refusal, if one of the two nodes refuses the other. Temporary errors such as an overloaded peer are not
/// refusals.
fn refusal(error: &RequestError) -> Option<JoinOutcome> {
    match error {
        // "self": the peer has this node's key and started later. The peer is wrong, not this node.
        RequestError::Response(response) if matches!(&*response.code, "too-often" | "self") => None,
        RequestError::Response(response) => Some(JoinOutcome::Refused(response.detail.clone())),
        RequestError::Connect(ConnectError::Untrusted(refused)) => Some(JoinOutcome::Untrusted(refused.clone())),
        RequestError::Connect(
            ConnectError::Refused(_) | ConnectError::CertificateRefused(_) | ConnectError::Revoked,
        ) => Some(JoinOutcome::Refused(error.to_string())),
        _ => None,
    }
}

/// Without the age of a certificate, since the error may be some minutes old.
fn reason(error: &RequestError) -> String {
    match error {
        RequestError::Connect(ConnectError::Untrusted(refused)) => match refused.reason {
            Refusal::Expired => "it has ended".to_owned(),
            Refusal::NotYetValid => "it is not valid yet: is a clock wrong?".to_owned(),
            _ => refused.detail.clone(),
        },
        _ => error.to_string(),
    }
}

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
    /// The peer refuses this node, for this reason.
    Refused(String),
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
        matches!(self, Self::Refused(_) | Self::Untrusted(_))
    }
}

/// The latest result of each seed and address.
#[derive(Debug, Default)]
pub(crate) struct JoinAttempts {
    known: Mutex<BTreeMap<(String, Option<SocketAddr>), LatestResult>>,
}

impl JoinAttempts {
    /// Records a result. Returns true if it is a refusal that should be logged.
    fn on_result(&self, seed: String, address: Option<SocketAddr>, outcome: JoinOutcome, now: Instant) -> bool {
        let mut known = self.known.lock();
        // The reason may differ each time, such as by the age of a certificate, and refusals may alternate with
        // timeouts.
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

    /// Drops failures of a seed that is no longer configured. A successful join still counts.
    fn on_seed_removed(&self, seed: &str) {
        let mut known = self.known.lock();
        known.retain(|(name, _), known| name != seed || known.outcome == JoinOutcome::Admitted);
    }

    /// Results that have not expired.
    pub(crate) fn current(&self, now: Instant) -> Vec<JoinAttempt> {
        let mut known = self.known.lock();
        known.retain(|_, known| now.saturating_duration_since(known.at) < RESULT_TTL);
        let admission = |((seed, address), known): (&(String, Option<SocketAddr>), &LatestResult)| JoinAttempt {
            seed: seed.clone(),
            address: *address,
            outcome: known.outcome.clone(),
            at: known.at,
        };
        known.iter().map(admission).collect()
    }

    /// Reason why this node cannot join, if every responder refuses it. A node that `has_members` is in its mesh: a
    /// peer of another mesh does not count then.
    pub(crate) fn refusal(&self, has_members: bool, now: Instant) -> Option<String> {
        let current = self.current(now);
        if current.iter().any(|admission| admission.outcome == JoinOutcome::Admitted) {
            return None;
        }
        current.into_iter().find_map(|JoinAttempt { seed, outcome, .. }| {
            match (outcome.certificate_of_other_mesh(), &outcome) {
                (_, JoinOutcome::Refused(reason)) => Some(format!("{seed} refuses this node: {reason}")),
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

/// Maximum number of addresses per name.
const MAX_ADDRESSES: usize = 64;

pub(super) struct Resolver {
    dns: HostResolver,
    /// Any address of the family that this node can dial.
    family: IpAddr,
}

impl Resolver {
    /// `bind`: the local address, which determines the address family.
    pub(super) fn new(bind: IpAddr) -> Self {
        fn adjust(options: &mut ResolverOpts, strategy: LookupIpStrategy) {
            options.ip_strategy = strategy;
            // No cache: the seeds of a fleet change.
            options.cache_size = 0;
        }
        let dns = if bind.is_ipv4() {
            HostResolver::new(|options| adjust(options, LookupIpStrategy::Ipv4Only))
        } else {
            HostResolver::new(|options| adjust(options, LookupIpStrategy::Ipv6Only))
        };
        Self { dns, family: bind }
    }

    /// The addresses of a seed. Empty if the name does not resolve.
    pub(super) async fn addresses(&self, seed: &Seed) -> Vec<SocketAddr> {
        let (name, port) = match seed {
            Seed::Addr(address) => return vec![*address],
            Seed::Dns { name, port } => (name, *port),
        };
        match self.dns.lookup(name).await {
            Ok(found) => {
                let usable = found.into_iter().filter(|ip| ip.is_ipv4() == self.family.is_ipv4());
                usable.map(|ip| SocketAddr::new(ip, port)).take(MAX_ADDRESSES).collect()
            }
            Err(error) => {
                tracing::debug!(%seed, %error, "seed not resolved");
                Vec::new()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use JoinOutcome::{Admitted, Refused, Unreachable, Untrusted};
    use starling_identity::RefusedCertificate;

    use super::*;

    #[test]
    fn node_is_refused_while_every_responder_refuses_it() {
        let (join_attempts, start) = (JoinAttempts::default(), Instant::now());
        let at = |port| Some(SocketAddr::from(([10, 0, 0, 1], port)));
        let on = |port, outcome, seconds| {
            join_attempts.on_result(format!("seed-{port}"), at(port), outcome, start + Duration::from_secs(seconds))
        };
        assert!(!on(1, Unreachable("no response".into()), 0));
        assert_eq!(join_attempts.refusal(false, start), None);
        assert!(on(2, Refused("its name is taken".into()), 0), "the first refusal is logged");
        assert!(!on(2, Refused("its name is taken".into()), 1));
        assert!(on(2, Refused("its name is taken".into()), 61));
        assert_eq!(join_attempts.refusal(false, start).as_deref(), Some("seed-2 refuses this node: its name is taken"));
        on(1, Admitted, 62);
        assert_eq!(join_attempts.refusal(false, start), None);
        assert_eq!(join_attempts.current(start).len(), 2);
        join_attempts.on_member_up(at(2).unwrap());
        assert_eq!(join_attempts.current(start).len(), 1);
        assert_eq!(join_attempts.current(start + Duration::from_mins(5)), []);
    }

    #[test]
    fn failures_of_a_removed_seed_are_dropped() {
        let (join_attempts, start) = (JoinAttempts::default(), Instant::now());
        let on = |seed: &str, address: Option<[u8; 4]>, outcome| {
            join_attempts.on_result(seed.to_owned(), address.map(|ip| SocketAddr::from((ip, 7947))), outcome, start)
        };
        on("dns:seeds:7947", None, Unreachable("the name has no usable address".into()));
        on("dns:seeds:7947", Some([10, 0, 0, 1]), Refused("its name is taken".into()));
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
        let (start, at) = (Instant::now(), SocketAddr::from(([10, 0, 0, 1], 7947)));
        let refusal = |reason, has_members| {
            let join_attempts = JoinAttempts::default();
            let refused = RefusedCertificate { reason, detail: "it is so".to_owned() };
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
        let (join_attempts, start) = (JoinAttempts::default(), Instant::now());
        let logged = |seconds: u64| {
            let refused = RefusedCertificate { reason: Refusal::Expired, detail: format!("{seconds} seconds ago") };
            let outcome = if seconds % 7 == 2 { Unreachable("no response".to_owned()) } else { Untrusted(refused) };
            join_attempts.on_result("b".to_owned(), None, outcome, start + Duration::from_secs(seconds))
        };
        assert_eq!((0..150).filter(|seconds| logged(*seconds)).collect::<Vec<_>>(), [0, 60, 120]);
    }

    #[test]
    fn number_of_results_is_limited() {
        let (join_attempts, start) = (JoinAttempts::default(), Instant::now());
        (0..200).for_each(|port| {
            join_attempts.on_result(String::new(), Some(SocketAddr::from(([10, 0, 0, 1], port))), Admitted, start);
        });
        assert_eq!(join_attempts.current(start).len(), MAX_RESULTS);
    }

    #[test]
    fn untrusted_peer_is_told_apart_from_a_peer_that_refuses_this_node() {
        let refused = RefusedCertificate { reason: Refusal::Expired, detail: "it ended".to_owned() };
        let outcome = |error| refusal(&RequestError::Connect(error));
        let untrusted = outcome(ConnectError::Untrusted(refused.clone()));
        assert_eq!(untrusted, Some(JoinOutcome::Untrusted(refused)));
        let refused = outcome(ConnectError::CertificateRefused("CertificateExpired".to_owned()));
        assert!(matches!(refused, Some(JoinOutcome::Refused(reason)) if reason.contains("CertificateExpired")));
        assert_eq!(outcome(ConnectError::Busy), None);
    }
}
