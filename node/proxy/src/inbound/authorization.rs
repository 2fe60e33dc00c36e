//! Authorization policies of the called service.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use starling_http::Failure;
use starling_identity::PeerIdentity;
use starling_policy::authorize::Permit;
use starling_policy::{Caller, Decision, Reason, Request};
use starling_proto::mesh::v1;
use starling_proto::path::comparable;
use starling_proto::{ErrorCode, Protocol};
use starling_telemetry::{AuthorizationResult, DecidedBy, Direction, Peer, RequestRecord, Telemetry};

use super::local_services::LocalInstance;

/// What a policy needs to know of an admitted stream, to check it again after a change.
#[derive(Debug, Clone)]
pub(super) struct AdmittedStream {
    pub(super) peer: Arc<PeerIdentity>,
    pub(super) permit: Permit,
    pub(super) instance: Arc<LocalInstance>,
    /// Empty for TCP and UDP.
    pub(super) method: Bytes,
    pub(super) target: Bytes,
}

/// The same, borrowed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stream<'s> {
    peer: &'s Arc<PeerIdentity>,
    permit: &'s Permit,
    instance: &'s Arc<LocalInstance>,
    method: &'s Bytes,
    target: &'s Bytes,
}

static NOTHING: Bytes = Bytes::new();

impl AdmittedStream {
    /// Decides on it; `None` if no policy concerns the service.
    pub(super) fn decide(&self) -> Option<Decision> {
        let Self { peer, permit, instance, method, target } = self;
        Stream { peer, permit, instance, method, target }.decide()
    }
}

impl<'s> Stream<'s> {
    pub(super) fn new(
        peer: &'s Arc<PeerIdentity>,
        permit: &'s Permit,
        instance: &'s Arc<LocalInstance>,
        head: &'s v1::StreamHeader,
    ) -> Self {
        // A stream of bytes contains any request, whatever its head says.
        let is_opaque = matches!(head.protocol(), v1::Protocol::Tcp | v1::Protocol::Udp);
        let (method, target) = if is_opaque { (&NOTHING, &NOTHING) } else { (&head.method, &head.target) };
        Self { peer, permit, instance, method, target }
    }

    pub(super) fn to_admitted(self) -> AdmittedStream {
        AdmittedStream {
            peer: Arc::clone(self.peer),
            permit: self.permit.clone(),
            instance: Arc::clone(self.instance),
            method: self.method.clone(),
            target: self.target.clone(),
        }
    }

    fn decide(&self) -> Option<Decision> {
        let policy = self.instance.policy();
        policy.as_ref().map(|policy| {
            let caller = self.permit.source().map_or(Caller::AnyOf(&self.peer.services), Caller::Service);
            let method = std::str::from_utf8(self.method).unwrap_or_default();
            // The target of CONNECT is no path.
            let path = if method == Method::CONNECT.as_str() { None } else { comparable(self.target) };
            let http = (!method.is_empty()).then_some((method, path));
            policy.decide(&Request { caller, http, port: self.instance.port })
        })
    }

    /// Checks a new stream, and records the decision.
    ///
    /// # Errors
    /// If a policy denies it. The caller learns no rule.
    pub(super) fn authorize(&self, telemetry: &Telemetry) -> Result<Option<Arc<str>>, Failure> {
        let decision = self.decide();
        self.instance.on_decision(decision.as_ref());
        let Some(decision) = decision else { return Ok(None) };
        telemetry.authorization().count(decided_by(&decision.reason), result(&decision));
        if decision.audited.is_some() {
            telemetry.on_audited(!decision.allowed, self.permit.source(), &self.instance.service);
        }
        if decision.allowed {
            return Ok(decision.audited.map(|reason| format!("would be denied: {reason}").into()));
        }
        self.log(telemetry, &decision);
        let service = &self.instance.service;
        Err(Failure::new(ErrorCode::Denied, format!("the policy of {service} does not allow this request")))
    }

    /// A denied request has no other record at this node.
    fn log(&self, telemetry: &Telemetry, decision: &Decision) {
        let protocol = if self.method.is_empty() { Protocol::Tcp } else { Protocol::Http };
        let record = RequestRecord {
            method: (!self.method.is_empty()).then(|| Method::from_bytes(self.method).unwrap_or_default()),
            target: self.target.clone(),
            peer: Peer::Node(self.peer.spiffe.clone()),
            status: if self.method.is_empty() { 0 } else { ErrorCode::Denied.status() },
            error: Some(ErrorCode::Denied),
            policy: Some(decision.reason.to_string().into()),
            ..RequestRecord::new(
                Direction::Inbound,
                protocol,
                self.permit.source().cloned(),
                self.instance.service.clone(),
            )
        };
        let policies = match &decision.reason {
            Reason::Rule(rule) => format!("AuthorizationPolicy {}", rule.document),
            Reason::NoRule(documents) => format!("AuthorizationPolicy {documents}"),
            Reason::Default => "the default policy of the mesh".to_owned(),
        };
        telemetry.on_denied(&record, &policies);
    }
}

fn decided_by(reason: &Reason) -> DecidedBy {
    match reason {
        Reason::Rule(rule) if rule.action == starling_policy::Action::Deny => DecidedBy::Deny,
        Reason::Rule(_) | Reason::NoRule(_) => DecidedBy::Allow,
        Reason::Default => DecidedBy::Default,
    }
}

fn result(decision: &Decision) -> AuthorizationResult {
    match (decision.allowed, &decision.audited) {
        (true, None) => AuthorizationResult::Allowed,
        (false, None) => AuthorizationResult::Denied,
        (true, Some(_)) => AuthorizationResult::WouldDeny,
        (false, Some(_)) => AuthorizationResult::WouldAllow,
    }
}
