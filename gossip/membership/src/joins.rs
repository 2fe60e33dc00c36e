//! Joins the mesh through seeds and members.
//!
//! A join exchanges states (members and records) over a control connection. A hint is the address of a member that was
//! known before the start, and is dialed like a seed.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use starling_connection::ConnectError;
use starling_gossip::{Engine, Refusal as JoinRefusal, SeedOutcome, Seeds};
use starling_host::task::spawn;
use starling_identity::{Refusal, RefusedCertificate};
use starling_proto::mesh::v1::{self, control_request, control_response};
use starling_proto::{NodeId, Seed};
use tokio_util::task::TaskTracker;

use crate::command::Command;
use crate::config::MembershipConfig;
use crate::control_pool::DialPurpose;
use crate::control_protocol::{RequestError, connected, join_state};
use crate::counters::increment;
use crate::document_exchange::confirm_documents;
use crate::join_attempts::JoinOutcome;
use crate::refusal_code::RefusalCode;
use crate::seed_resolver::Resolver;
use crate::shared::Shared;

/// Maximum number of concurrent join attempts with members. The engine requests skipped ones again.
const MAX_JOINS: usize = 64;
/// Maximum number of concurrent join attempts while this node is short of CPU time.
const MAX_OVERLOADED_JOINS: usize = 8;
/// Maximum number of members that a node behind NAT joins at a time.
const TUNNEL_BATCH: usize = 16;
/// Delays before the attempts to open a closed tunnel again, in milliseconds. Later attempts are left to the sweep.
const REOPEN_DELAYS: [u32; 5] = [100, 200, 400, 800, 1_600];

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
        shared: &Arc<Shared>,
    ) -> Self {
        let own = Seed::Addr(config.advertise.quic());
        let seeds = config.seeds.iter().filter(|seed| **seed != own).cloned();
        let hints = hints.map(Seed::Addr).filter(|hint| *hint != own);
        let seeds = Seeds::new(seeds, hints, config.timings.seeds.clone(), Instant::now());
        let joiner = Arc::new(Joiner {
            shared: Arc::clone(shared),
            own_address: config.advertise.quic(),
            resolver: Resolver::new(config.bind),
            exchanges: TaskTracker::new(),
        });
        Self { seeds, own, joining: BTreeSet::new(), joiner }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.seeds.poll_timeout()
    }

    /// Dials the seeds that are due.
    pub(crate) fn join_seeds(&mut self, now: Instant) {
        // Hints wait while an exchange runs: one state names all members, and each further one may have megabytes.
        if !self.joiner.exchanges.is_empty() {
            self.seeds.postpone_hints(now);
        }

        for seed in self.seeds.poll_due(now) {
            let joiner = Arc::clone(&self.joiner);
            spawn(async move {
                let outcome = joiner.join_seed(&seed).await;
                joiner.shared.peers.report(Command::SeedFinished { seed, outcome }).await;
            });
        }
    }

    pub(crate) fn on_seed_finished(&mut self, seed: &Seed, outcome: SeedOutcome) {
        // The seed was removed in the meantime.
        if !self.seeds.contains(seed) {
            self.joiner.shared.join_attempts.on_seed_removed(&seed.to_string());
        }
        self.seeds.on_result(seed, outcome, rand::rng().random(), Instant::now());
    }

    pub(crate) fn replace_seeds(&mut self, seeds: Vec<Seed>) {
        let removed = self.seeds.replace(seeds.into_iter().filter(|seed| *seed != self.own), Instant::now());
        for seed in &removed {
            self.joiner.shared.join_attempts.on_seed_removed(&seed.to_string());
        }
    }

    /// Joins through a member, unless an attempt at this address is in progress.
    pub(crate) fn join_member(&mut self, node: Option<NodeId>, at: SocketAddr) {
        let limit = if self.joiner.shared.pool.is_overloaded() { MAX_OVERLOADED_JOINS } else { MAX_JOINS };
        if self.joining.len() >= limit {
            increment(&self.joiner.shared.counters.dials_dropped);
            return;
        }
        if !self.joining.insert(at) {
            return;
        }

        let joiner = Arc::clone(&self.joiner);
        spawn(async move {
            match joiner.join(at, node).await {
                Ok(()) => joiner.on_admitted(&at, at),
                Err(error) => {
                    tracing::debug!(%at, %error, "no admission");
                    joiner.on_member_join_failed(at, &error);
                }
            }
            joiner.shared.peers.report(Command::JoinFinished { at }).await;
        });
    }

    /// Joins the members that cannot dial this node. Call it once in each `interval`.
    pub(crate) fn open_tunnels(&self, size_factor: u32, interval: Duration) {
        let members = self.joiner.shared.pool.tunnels.members_to_join(TUNNEL_BATCH * size_factor as usize);
        // One batch per unit of the size factor, spread evenly over the interval.
        let delays =
            (0..size_factor).flat_map(|batch| std::iter::repeat_n(interval / size_factor * batch, TUNNEL_BATCH));

        for ((node, at), delay) in members.into_iter().zip(delays) {
            let joiner = Arc::clone(&self.joiner);
            spawn(async move {
                tokio::time::sleep(delay).await;
                if joiner.join(at, Some(node)).await.is_ok() {
                    joiner.shared.pool.tunnels.on_joined(node);
                }
            });
        }
    }

    /// Joins a member again whose process may have been replaced. The next one cannot reach this node by itself.
    pub(crate) fn reopen_tunnel(&self, node: NodeId, size_factor: u32) {
        let joiner = Arc::clone(&self.joiner);
        let stop = joiner.shared.commands.stop.clone();
        let reopen = async move {
            for delay in REOPEN_DELAYS {
                let longest = u64::from(delay * size_factor);
                tokio::time::sleep(Duration::from_millis(rand::random_range(longest / 2..=longest))).await;

                let member = joiner.shared.member_index.load().alive.iter().find(|(alive, _)| *alive == node).copied();
                let Some((_, at)) = member else { return };
                if joiner.join(at, Some(node)).await.is_ok() {
                    return;
                }
            }
        };
        spawn(stop.run_until_cancelled_owned(reopen));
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
            self.joiner.shared.join_attempts.on_seed_removed(&hint.to_string());
        }
    }
}

/// Makes the attempts, and records their results for `starling check`, readiness and the log.
struct Joiner {
    shared: Arc<Shared>,
    own_address: SocketAddr,
    resolver: Resolver,
    /// Joins that have a connection, and are exchanging states.
    exchanges: TaskTracker,
}

impl Joiner {
    /// Exchanges states with the node at a QUIC address. The driver receives the peer's state. `node` is `None` for a seed.
    async fn join(&self, at: SocketAddr, node: Option<NodeId>) -> Result<(), RequestError> {
        if at == self.own_address {
            return Ok(());
        }

        // An outdated node would accept the join, and take this node for its member. It dials by itself once it is upgraded.
        let Shared { commands, peers, view, .. } = &*self.shared;
        if node.is_none()
            && let Some(outdated) = view.load().outdated_at(at)
        {
            return Err(refused_here(&JoinRefusal::Outdated { version: outdated.version.clone() }));
        }

        // The state of a large mesh is built only for a peer that can be reached.
        self.shared.pool.connection(at, DialPurpose::Join).await?;
        let _exchange = self.exchanges.token();

        let build =
            move |engine: &Engine| join_state(engine, node, node.is_some() && engine.joins_with_partial_state());
        let own_state = commands.read(build).await?;
        let (peer, response) = peers.request(at, control_request::Kind::Join(own_state)).await?;
        let control_response::Kind::Join(state) = response else { return Err(RequestError::UnexpectedResponse) };

        let peer = connected(&peer);
        let received = |reply| Command::PeerState { peer, state: Box::new(state), wants_state: false, reply };
        let outcome = commands.ask(received).await?;

        // The documents of an outdated node may be outdated too.
        if !matches!(outcome, Err(JoinRefusal::Outdated { .. })) {
            confirm_documents(&self.shared, at);
        }
        outcome.map(drop).map_err(|refusal| refused_here(&refusal))
    }

    /// Returns true if this address belongs to a live member or to this node.
    fn is_live_member_at(&self, at: SocketAddr) -> bool {
        at == self.own_address || self.shared.member_index.load().alive.iter().any(|(_, address)| *address == at)
    }

    /// Joins through every address of a seed that is not a connected member.
    ///
    /// All addresses are tried even if some are members: nodes behind one DNS name may be partitioned.
    async fn join_seed(self: &Arc<Self>, seed: &Seed) -> SeedOutcome {
        let mut dials = tokio::task::JoinSet::new();
        let addresses = self.resolver.addresses(seed).await;
        let mut best = if addresses.is_empty() { SeedOutcome::Unreachable } else { SeedOutcome::AlreadyMember };
        self.on_seed_resolved(seed, &addresses);

        for at in addresses.into_iter().filter(|at| !self.is_live_member_at(*at)) {
            let joiner = Arc::clone(self);
            dials.spawn(async move { (at, joiner.join(at, None).await) });
        }

        while let Some(Ok((at, outcome))) = dials.join_next().await {
            // The outcome that comes last in the order of `SeedOutcome` counts, so a failure outranks a success.
            best = best.max(match outcome {
                Ok(()) => {
                    self.on_admitted(seed, at);
                    SeedOutcome::Joined
                }
                // The seed is this node.
                Err(error) if is_refused_for(&error, &JoinRefusal::Ourselves) => {
                    self.shared.join_attempts.on_member_up(at);
                    SeedOutcome::AlreadyMember
                }
                Err(error) => {
                    self.on_seed_failed(seed, at, &error);
                    self.outcome_of_failure(at, &error)
                }
            });
        }
        best
    }

    /// The outcome of a failed attempt to join through the seed at this address.
    fn outcome_of_failure(&self, at: SocketAddr, error: &RequestError) -> SeedOutcome {
        if is_refused_for(error, &JoinRefusal::TooOften) {
            return SeedOutcome::Unreachable;
        }
        if matches!(error, RequestError::Response(_) | RequestError::RefusedHere(_)) {
            return SeedOutcome::Refused;
        }

        let is_member = self.shared.member_index.load().by_address.contains_key(&at);
        if is_member { SeedOutcome::MemberDown } else { SeedOutcome::Unreachable }
    }

    /// A seed was resolved. Addresses of live members and of this node are not dialed.
    fn on_seed_resolved(&self, seed: &Seed, addresses: &[SocketAddr]) {
        if addresses.is_empty() {
            let family = if self.resolver.family.is_ipv4() { "IPv4" } else { "IPv6" };
            let outcome = JoinOutcome::Unreachable(format!("the name has no {family} address"));
            self.shared.join_attempts.on_result(seed.to_string(), None, outcome, Instant::now());
        } else {
            self.shared.join_attempts.on_resolved(seed.to_string());
        }

        for at in addresses.iter().filter(|at| self.is_live_member_at(**at)) {
            self.shared.join_attempts.on_member_up(*at);
        }
    }

    /// A seed or member accepted this node.
    fn on_admitted(&self, by: &dyn Display, at: SocketAddr) {
        self.shared.join_attempts.on_result(by.to_string(), Some(at), JoinOutcome::Admitted, Instant::now());
    }

    /// An attempt to join through a seed failed.
    fn on_seed_failed(&self, seed: &Seed, at: SocketAddr, error: &RequestError) {
        if let RequestError::RefusedHere(_) = error {
            // This node refuses the peer, not the other way round. The log and `starling check` name it elsewhere.
            return tracing::debug!(%seed, %at, %error, "no admission by seed");
        }

        let refusal = refusal(error);
        if refusal.is_some() {
            self.shared.counters.count_rejected(
                "seed",
                if matches!(error, RequestError::Response(_)) { "refused" } else { "untrusted" },
            );
        }
        let is_refused = matches!(refusal, Some(JoinOutcome::Refused { .. }));
        let outcome = refusal.unwrap_or_else(|| JoinOutcome::Unreachable(error.to_string()));
        let should_log = self.shared.join_attempts.on_result(seed.to_string(), Some(at), outcome, Instant::now());
        match (should_log, is_refused) {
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
        let is_refused = matches!(outcome, JoinOutcome::Refused { .. });
        let should_log = self.shared.join_attempts.on_result(at.to_string(), Some(at), outcome, Instant::now());
        match (should_log, is_refused) {
            (true, true) => tracing::warn!(%at, reason = %error, "a member refuses this node (logged once a minute)"),
            (true, false) => {
                tracing::warn!(%at, reason = reason(error), "this node refuses the certificate of a member (logged once a minute)");
            }
            (false, _) => {}
        }
    }
}

fn is_refused_for(error: &RequestError, reason: &JoinRefusal) -> bool {
    matches!(error, RequestError::Response(response) if response.code == reason.code())
}

/// The refusal, if one of the two nodes refuses the other. Temporary errors such as an overloaded peer are not
/// refusals.
fn refusal(error: &RequestError) -> Option<JoinOutcome> {
    // With `Ourselves`, the peer has this node's key and started later. The peer is wrong, not this node.
    if is_refused_for(error, &JoinRefusal::TooOften) || is_refused_for(error, &JoinRefusal::Ourselves) {
        return None;
    }

    match error {
        RequestError::Response(v1::ControlError { code, detail }) => {
            Some(JoinOutcome::Refused { code: RefusalCode::of_response(code, detail), detail: detail.clone() })
        }
        RequestError::Connect(ConnectError::Untrusted(refused)) => Some(JoinOutcome::Untrusted(refused.clone())),
        RequestError::Connect(ConnectError::Revoked) => {
            Some(JoinOutcome::Refused { code: RefusalCode::Revoked, detail: error.to_string() })
        }
        RequestError::Connect(ConnectError::Refused(text) | ConnectError::CertificateRefused(text)) => {
            Some(JoinOutcome::Refused { code: RefusalCode::of_text(text), detail: error.to_string() })
        }
        _ => None,
    }
}

/// The reason of a failure for the log. Leaves out the age of a certificate, since the error may be some minutes old.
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

/// The error for a join in which the peer accepted this node, but this node refuses the state of the peer.
fn refused_here(refusal: &JoinRefusal) -> RequestError {
    let detail = refusal.to_string();
    let JoinRefusal::Credential(credential) = refusal else {
        return RequestError::RefusedHere(v1::ControlError { code: refusal.code().to_owned(), detail });
    };

    // The certificate expired after the connection was made.
    let reason = if credential.is_expired { Refusal::Expired } else { Refusal::BadCertificate };
    RequestError::Connect(ConnectError::Untrusted(RefusedCertificate::new(reason, detail)))
}

#[cfg(test)]
mod tests {
    use starling_gossip::RefusedCredential;

    use super::*;

    #[test]
    fn certificate_that_expired_on_an_open_connection_is_an_error_of_the_peer() {
        let expired = RefusedCredential { reason: "its certificate has ended".to_owned(), is_expired: true };
        let expired = JoinRefusal::Credential(expired);
        let RequestError::Connect(ConnectError::Untrusted(refused)) = refused_here(&expired) else { panic!() };
        assert_eq!(refused.reason, Refusal::Expired);
        assert!(matches!(refused_here(&JoinRefusal::OtherKey), RequestError::RefusedHere(_)));
    }

    #[test]
    fn untrusted_peer_is_told_apart_from_a_peer_that_refuses_this_node() {
        let refused = RefusedCertificate::new(Refusal::Expired, "it ended");
        let outcome = |error| refusal(&RequestError::Connect(error));
        let untrusted = outcome(ConnectError::Untrusted(refused.clone()));
        assert_eq!(untrusted, Some(JoinOutcome::Untrusted(refused)));
        let refused = outcome(ConnectError::CertificateRefused("CertificateExpired".to_owned()));
        let Some(JoinOutcome::Refused { code, detail }) = refused else { panic!("{refused:?}") };
        assert!(detail.contains("CertificateExpired"));
        assert_eq!(code, RefusalCode::CertificateExpired);
        let revoked = outcome(ConnectError::Revoked);
        assert!(matches!(revoked, Some(JoinOutcome::Refused { code: RefusalCode::Revoked, .. })));
        assert_eq!(outcome(ConnectError::Busy), None);
    }
}
