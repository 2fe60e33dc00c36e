//! The certificates of other nodes: verification, lookup, expiry, and the services that they allow.
//!
//! A member whose certificate expired is treated as down. It may renew the certificate without a restart, so the current
//! one is requested before the expiry.
//!
//! The record of a service that its owner's certificate does not allow is not published, but kept, so that the catalogs
//! of all nodes stay equal. The owner may have a newer certificate, which is requested before a violation is reported.
//!
//! A credential is a certificate that is bound to a gossip key. A lookup asks a member, the reporter, for the credentials
//! of nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foca::State as SwimState;
use starling_proto::{MEMBER_LIMIT, NodeId};

use crate::admission::Proof;
use crate::context::Context;
use crate::rate_limit::{RateLimit, TokenBucket};
use crate::{
    CredentialVerifier, Event, Output, PublicKey, RefusedCredential, Rejection, VerifiedCredential, Violation,
};

/// Credential checks caused by datagrams, all together: a whole mesh may start at once.
const CHECK_RATE: RateLimit = RateLimit { burst: MEMBER_LIMIT, interval: Duration::from_millis(10) };
/// The renewed certificate of a member is requested from this time before the expiry on.
const RENEWAL_REQUEST_BEFORE: Duration = Duration::from_hours(1);
/// Minimum time between two such requests.
const MIN_RENEWAL_REQUEST_INTERVAL: Duration = Duration::from_secs(10);
/// Twice the time between two requests for an expired certificate, because `request_renewed` halves its argument.
const EXPIRED_REQUEST_INTERVAL: Duration = Duration::from_mins(4);
/// A credential that was issued this many seconds ahead of the clock dates from a time when clocks were wrong.
const MAX_CLOCK_SKEW_SECS: u64 = if cfg!(test) { 20 } else { 300 };
/// The value of `not_after` that marks a credential which is no longer accepted. The credential then counts as expired.
const REFUSED: u64 = 0;
/// Time for an owner to present a certificate that allows its services.
const AUTHORIZATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between certificate requests during [`AUTHORIZATION_TIMEOUT`].
const AUTHORIZATION_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two lookups of one node, unless another member takes over a repeated lookup.
pub(crate) const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
/// A response is accepted for this long.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Lookups in progress.
const MAX_LOOKUPS: usize = 4_096;
/// Lookups in progress per reporter, so that one member can not block the others.
const MAX_LOOKUPS_PER_REPORTER: usize = 512;

/// Verifies and requests the credentials of other nodes.
pub(crate) struct Certificates {
    verifier: Box<dyn CredentialVerifier>,
    checks: TokenBucket,
    lookups: CredentialLookups,
    /// Members with services that their certificates do not allow.
    unauthorized: BTreeMap<NodeId, CertificateRequest>,
}

/// A request for a newer certificate of a member.
#[derive(Debug)]
struct CertificateRequest {
    since: Instant,
    /// When to repeat it.
    next: Instant,
}

impl Certificates {
    pub(crate) fn new(verifier: Box<dyn CredentialVerifier>) -> Self {
        Self {
            verifier,
            checks: TokenBucket::default(),
            lookups: CredentialLookups::default(),
            unauthorized: BTreeMap::new(),
        }
    }

    /// Rate limit for checks that a datagram causes: each costs several signature checks.
    pub(crate) fn allow_check(&mut self, now: Instant) -> bool {
        self.checks.try_take(CHECK_RATE, now)
    }

    /// Wraps a gossip key, so that its signatures are checked by the verifier.
    pub(crate) fn key(&self, gossip_key: [u8; 32]) -> impl PublicKey {
        (&*self.verifier as &dyn CredentialVerifier, gossip_key)
    }

    /// The contents of a valid credential of any node.
    pub(crate) fn read(&self, credential: &[u8]) -> Option<VerifiedCredential> {
        self.verifier.verify(credential).ok()
    }

    /// Verifies the credential of a node, unless it is the known one.
    pub(crate) fn verify(&self, cx: &Context, node: NodeId, credential: &Bytes) -> Result<Proof, RefusedCredential> {
        if let Some(known) = cx.admission.get(node).filter(|peer| peer.credential == *credential) {
            if cx.has_expired(&known.verified) {
                // For a credential that was refused, not expired, return the verifier's own error.
                if known.verified.not_after == REFUSED {
                    self.verifier.verify(credential)?;
                }
                return Err(RefusedCredential { reason: "its certificate has ended".to_owned(), is_expired: true });
            }
            return Ok(Proof { credential: known.credential.clone(), verified: known.verified.clone() });
        }

        let verified = self.verifier.verify(credential)?;
        if verified.node_id != node || NodeId::from_public_key(&verified.gossip_key) != node {
            return Err("it is another node's".into());
        }
        // Copied, so that it does not keep the whole message alive.
        Ok(Proof { credential: Bytes::copy_from_slice(credential), verified })
    }

    /// Requests the credentials and states of nodes from a member. Returns the nodes that the lookup limits allow.
    pub(crate) fn request(&mut self, cx: &mut Context, ask: NodeId, ids: Vec<NodeId>) -> Vec<NodeId> {
        let Some(at) = cx.quic_address(ask) else { return Vec::new() };

        let ids = self.lookups.start(ask, ids, cx.now);
        if !ids.is_empty() {
            cx.out.push(Output::Resolve { ask, at, ids: ids.clone() });
        }
        ids
    }

    /// The credential of a node has arrived, which makes room for another lookup.
    pub(crate) fn end_lookup(&mut self, node: NodeId) {
        self.lookups.remove(node);
    }

    /// The member that was asked about a node; `None` if there is no such request.
    pub(crate) fn asked_about(&self, node: NodeId) -> Option<NodeId> {
        self.lookups.reporter_of(node)
    }

    pub(crate) fn lookup_count(&self) -> usize {
        self.lookups.pending.len()
    }

    /// Handles a credential of a member. A newer one replaces the known one, so that changed service permissions take
    /// effect everywhere. Returns false if the credential is refused.
    ///
    /// A credential from the same second as the known one counts only if `is_from_owner`: only the owner knows which is
    /// current.
    pub(crate) fn update(&self, cx: &mut Context, node: NodeId, credential: &Bytes, is_from_owner: bool) -> bool {
        if !is_other_credential(cx, node, credential) {
            return true;
        }
        let Ok(proof) = self.verify(cx, node, credential) else {
            cx.count_refusal("credential");
            return false;
        };

        // A new name takes effect only by a join, which checks whether the name is free.
        if let Some(known) = cx.admission.get_mut(node)
            && (proof.verified.issued_at > known.verified.issued_at
                || (is_from_owner && proof.verified.issued_at == known.verified.issued_at))
            && proof.verified.spiffe == known.verified.spiffe
        {
            known.credential = proof.credential;
            known.verified = proof.verified;
            cx.publish.endpoints(node);
        }
        true
    }

    /// Takes a renewed credential from a signed packet, if it has one. Fails if the certificate of the sender is expired
    /// or refused.
    pub(crate) fn check_sender(
        &mut self,
        cx: &mut Context,
        sender: NodeId,
        credential: &Bytes,
    ) -> Result<(), Rejection> {
        if is_other_credential(cx, sender, credential) && self.allow_check(cx.now) {
            self.update(cx, sender, credential, true);
        }

        let Some(peer) = cx.admission.get(sender).filter(|peer| cx.has_expired(&peer.verified)) else { return Ok(()) };
        let rejection = if peer.verified.not_after == REFUSED { Rejection::Refused } else { Rejection::Expired };
        if peer.request_certificate_after <= cx.now {
            self.request_renewed(cx, sender, EXPIRED_REQUEST_INTERVAL);
        }
        Err(rejection)
    }

    /// Sets the time in Unix seconds, marks members with expired certificates as down, and requests certificates that
    /// expire soon.
    pub(crate) fn on_wall_clock(&mut self, cx: &mut Context, unix: u64) {
        cx.set_wall_clock(unix);
        for peer in
            cx.admission.peers_mut().filter(|peer| peer.verified.issued_at > unix.saturating_add(MAX_CLOCK_SKEW_SECS))
        {
            // The time of issue is in the future. Reset it, so that any valid credential can replace this one.
            peer.verified.issued_at = 0;
        }

        let up = cx.admission.iter().filter(|(_, peer)| peer.state.is_up());
        let expiring = up.filter_map(|(node, peer)| {
            let validity = cx.validity(&peer.verified);
            let is_due =
                validity.is_zero() || (validity <= RENEWAL_REQUEST_BEFORE && peer.request_certificate_after <= cx.now);
            is_due.then_some((node, validity))
        });
        for (node, validity) in expiring.collect::<Vec<_>>() {
            if validity.is_zero() {
                mark_down(cx, node, |name| Event::CertificateExpired { node, name });
            } else {
                self.request_renewed(cx, node, validity);
            }
        }
    }

    fn request_renewed(&mut self, cx: &mut Context, node: NodeId, validity: Duration) {
        let Some(peer) = cx.admission.get_mut(node) else { return };
        // A few requests in all, more often towards the expiry.
        peer.request_certificate_after = cx.now + (validity / 2).max(MIN_RENEWAL_REQUEST_INTERVAL);
        self.request(cx, node, vec![node]);
    }

    /// Verifies credentials again. A member whose credential is refused now counts as expired.
    pub(crate) fn recheck(&self, cx: &mut Context, members: &[NodeId]) {
        for &node in members {
            let Some(peer) = cx.admission.get_mut(node) else { continue };
            match self.verifier.verify(&peer.credential) {
                Ok(verified) => peer.verified = verified,
                Err(RefusedCredential { reason, .. }) => {
                    peer.verified.not_after = REFUSED;
                    if peer.state.is_up() {
                        mark_down(cx, node, |name| Event::CertificateRefused { node, name, reason });
                    }
                }
            }
        }
    }

    /// A record arrived: checks the service against the owner's certificate.
    pub(crate) fn check_service(&mut self, cx: &mut Context, owner: NodeId, key: &str) {
        let Some(entry) = cx.catalog.service(owner, key) else { return };
        // The services of an owner that is not admitted yet are checked at its admission.
        if cx.admission.get(owner).is_some_and(|peer| !peer.verified.may_run(&entry.service)) {
            self.await_authorization(cx, owner);
        }
    }

    /// A node was admitted: checks records that arrived earlier.
    pub(crate) fn check_all_services(&mut self, cx: &mut Context, owner: NodeId) {
        if !unauthorized_services(cx, owner).is_empty() {
            self.await_authorization(cx, owner);
        }
    }

    fn await_authorization(&mut self, cx: &mut Context, owner: NodeId) {
        self.unauthorized.entry(owner).or_insert(CertificateRequest { since: cx.now, next: cx.now });
        self.poll(cx);
    }

    /// When to call [`Self::poll`].
    pub(crate) fn next(&self) -> Option<Instant> {
        self.unauthorized.values().map(|request| request.next).min()
    }

    /// Requests the certificates of owners of unauthorized services, and reports the owners that have timed out.
    pub(crate) fn poll(&mut self, cx: &mut Context) {
        let due = self.unauthorized.iter().filter(|(_, request)| request.next <= cx.now);
        for (owner, since) in due.map(|(owner, request)| (*owner, request.since)).collect::<Vec<_>>() {
            let services = unauthorized_services(cx, owner);
            if services.is_empty() {
                self.unauthorized.remove(&owner);
            } else if since + AUTHORIZATION_TIMEOUT <= cx.now {
                self.unauthorized.remove(&owner);
                cx.report_violation(owner, Violation::UnauthorizedService);
                cx.reject_record(owner, format!("its certificate does not name {}", services.join(", ")));
            } else {
                let next = cx.now + AUTHORIZATION_REQUEST_INTERVAL;
                self.unauthorized.insert(owner, CertificateRequest { since, next });
                self.request(cx, owner, vec![owner]);
            }
        }
    }
}

fn is_other_credential(cx: &Context, node: NodeId, credential: &Bytes) -> bool {
    !credential.is_empty() && cx.admission.get(node).is_some_and(|peer| peer.credential != *credential)
}

/// Marks a member as down. `event` is called with the member's name.
fn mark_down(cx: &mut Context, node: NodeId, event: impl FnOnce(String) -> Event) {
    let Some(peer) = cx.admission.get(node) else { return };
    let identity = peer.identity;
    let incarnation = peer.incarnation;
    let name = peer.name();

    cx.emit(event(name));
    cx.apply(identity, incarnation, SwimState::Down);
}

fn unauthorized_services(cx: &Context, owner: NodeId) -> Vec<String> {
    let Some(peer) = cx.admission.get(owner) else { return Vec::new() };
    let unauthorized = cx.catalog.services_of(owner).filter(|entry| !peer.verified.may_run(&entry.service));
    unauthorized.map(|entry| entry.service.to_string()).collect()
}

/// Credentials that were requested for nodes which other members reported.
#[derive(Debug, Default)]
struct CredentialLookups {
    pending: BTreeMap<NodeId, Lookup>,
    /// Number of lookups per reporter.
    per_reporter: BTreeMap<NodeId, usize>,
}

#[derive(Debug)]
struct Lookup {
    reporter: NodeId,
    sent_at: Instant,
    /// The previous lookup of the node went to the same member.
    is_repeated: bool,
}

impl Lookup {
    /// Whether this lookup prevents a new one at `reporter`. Once a member has been asked twice, others may be asked
    /// instead. Otherwise that member could hide a node by never responding.
    fn blocks(&self, reporter: NodeId, now: Instant) -> bool {
        self.sent_at + LOOKUP_INTERVAL > now && (!self.is_repeated || self.reporter == reporter)
    }
}

impl CredentialLookups {
    /// Starts lookups for nodes that `reporter` named. Returns the nodes whose credentials are to be requested now.
    fn start(&mut self, reporter: NodeId, ids: Vec<NodeId>, now: Instant) -> Vec<NodeId> {
        let expired: Vec<_> = self
            .pending
            .iter()
            .filter(|(_, lookup)| lookup.sent_at + LOOKUP_TIMEOUT <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            self.remove(id);
        }
        ids.into_iter().filter(|id| self.start_one(reporter, *id, now)).collect()
    }

    fn start_one(&mut self, reporter: NodeId, id: NodeId, now: Instant) -> bool {
        let is_repeated = self.reporter_of(id) == Some(reporter);
        match self.pending.get(&id) {
            Some(lookup) if lookup.blocks(reporter, now) => return false,
            // Reported again, possibly by another member.
            Some(_) => self.remove(id),
            None => {}
        }

        let per_reporter = self.per_reporter.get(&reporter).copied().unwrap_or(0);
        if self.pending.len() >= MAX_LOOKUPS || per_reporter >= MAX_LOOKUPS_PER_REPORTER {
            return false;
        }
        self.per_reporter.insert(reporter, per_reporter + 1);
        self.pending.insert(id, Lookup { reporter, sent_at: now, is_repeated });
        true
    }

    /// The member that reported a node; `None` if the node's credential was not requested.
    fn reporter_of(&self, id: NodeId) -> Option<NodeId> {
        self.pending.get(&id).map(|lookup| lookup.reporter)
    }

    fn remove(&mut self, id: NodeId) {
        let Some(lookup) = self.pending.remove(&id) else { return };
        if let Some(per_reporter) = self.per_reporter.get_mut(&lookup.reporter) {
            *per_reporter -= 1;
            if *per_reporter == 0 {
                self.per_reporter.remove(&lookup.reporter);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;

    fn node(n: u32) -> NodeId {
        NodeId::from_public_key(&n.to_be_bytes())
    }

    #[test]
    fn credential_lookup_is_rate_limited_and_expires() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut lookups = CredentialLookups::default();
        assert_eq!(lookups.reporter_of(node(9)), None);
        assert_eq!(lookups.start(node(1), vec![node(9)], start), [node(9)]);
        assert_eq!(lookups.start(node(2), vec![node(9)], after(1)), []);
        assert_eq!(lookups.reporter_of(node(9)), Some(node(1)));
        assert_eq!(lookups.start(node(2), vec![node(9)], after(3)), [node(9)]);
        assert_eq!(lookups.reporter_of(node(9)), Some(node(2)));
        lookups.start(node(2), vec![], after(9));
        assert_eq!(lookups.reporter_of(node(9)), None);
        assert!(lookups.per_reporter.is_empty());
    }

    #[test]
    fn repeated_lookup_does_not_block_another_reporter() {
        let start = Instant::now();
        let later = start + LOOKUP_INTERVAL;
        let mut lookups = CredentialLookups::default();
        lookups.start(node(1), vec![node(9)], start);
        assert_eq!(lookups.start(node(1), vec![node(9)], later), [node(9)]);
        assert_eq!(lookups.start(node(1), vec![node(9)], later), []);

        assert_eq!(lookups.start(node(2), vec![node(9)], later), [node(9)]);
        assert_eq!(lookups.start(node(1), vec![node(9)], later), []);
        assert_eq!(lookups.reporter_of(node(9)), Some(node(2)));
    }

    #[test]
    fn lookups_are_limited_per_reporter() {
        let now = Instant::now();
        let mut lookups = CredentialLookups::default();
        let flood = |n: u32| (n * 10_000..n * 10_000 + 5_000).map(node).collect();
        assert_eq!(lookups.start(node(1), flood(1), now).len(), MAX_LOOKUPS_PER_REPORTER);
        assert_eq!(lookups.start(node(2), vec![node(7)], now), [node(7)]);
        for n in 3..20 {
            lookups.start(node(n), flood(n), now);
        }
        assert_eq!(lookups.pending.len(), MAX_LOOKUPS);
        assert_eq!(lookups.start(node(1), flood(1), now + LOOKUP_TIMEOUT).len(), MAX_LOOKUPS_PER_REPORTER);
        assert_eq!(lookups.pending.len(), MAX_LOOKUPS_PER_REPORTER);
    }
}
