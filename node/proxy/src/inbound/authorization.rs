//! Authorization policies of the serving service, and of the service whose route led to it.
//!
//! The parent is the service that the client called, and whose route chose the serving service.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use starling_http::Failure;
use starling_identity::PeerIdentity;
use starling_policy::authorize::Permit;
use starling_policy::{Caller, Decision, Reason, Request};
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, Hold, Protocol, ServiceName};
use starling_telemetry::{Direction, Peer, RequestRecord, Telemetry};

use super::guests;
use super::local_endpoint::LocalEndpoint;
use crate::protection::{self, Parent};
use crate::state::ProxyState;

/// A request as its client sent it, before a route led it to another service.
#[derive(Debug)]
pub(crate) struct ParentCall {
    pub(super) parent: Arc<Parent>,
    pub(super) target: Bytes,
    pub(super) port: u16,
}

/// The attributes of an admitted stream that are needed to check it again after a policy change.
#[derive(Debug, Clone)]
pub(super) struct AdmittedStream {
    pub(super) peer: Arc<PeerIdentity>,
    pub(super) permit: Permit,
    pub(super) endpoint: Arc<LocalEndpoint>,
    /// Empty for TCP and UDP.
    pub(super) method: Bytes,
    pub(super) target: Bytes,
    parent_call: Option<Arc<ParentCall>>,
    is_guest: bool,
    /// The stream ends if its endpoint gets a stronger hold.
    pub(super) tolerated_hold: Hold,
}

/// The borrowed form of [`AdmittedStream`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Stream<'s> {
    peer: &'s Arc<PeerIdentity>,
    permit: &'s Permit,
    endpoint: &'s Arc<LocalEndpoint>,
    method: &'s Bytes,
    target: &'s Bytes,
    parent_call: Option<&'s Arc<ParentCall>>,
    /// The endpoint admits the caller although it is private.
    is_guest: bool,
}

static NOTHING: Bytes = Bytes::new();

impl AdmittedStream {
    /// Evaluates the policies; `None` if none applies to the stream.
    pub(super) fn decide(&self) -> Option<Decision> {
        let Self { peer, permit, endpoint, method, target, parent_call, is_guest, .. } = self;
        Stream { peer, permit, endpoint, method, target, parent_call: parent_call.as_ref(), is_guest: *is_guest }
            .decide()
    }
}

impl<'s> Stream<'s> {
    pub(super) fn new(
        peer: &'s Arc<PeerIdentity>,
        permit: &'s Permit,
        endpoint: &'s Arc<LocalEndpoint>,
        head: &'s v1::StreamHeader,
    ) -> Self {
        // A TCP or UDP stream can carry any request, so policies ignore the method and target in its head.
        let is_opaque = matches!(head.protocol(), v1::Protocol::Tcp | v1::Protocol::Udp);
        let (method, target) = if is_opaque { (&NOTHING, &NOTHING) } else { (&head.method, &head.target) };
        Self { peer, permit, endpoint, method, target, parent_call: None, is_guest: false }
    }

    pub(super) const fn routed_from(self, parent_call: Option<&'s Arc<ParentCall>>) -> Self {
        Self { parent_call, ..self }
    }

    /// Lets a private endpoint serve the callers that its owner has admitted without a policy.
    pub(super) fn with_guests(self, state: &ProxyState) -> Self {
        Self { is_guest: guests::is_guest(state, self.peer, self.permit.source(), self.endpoint), ..self }
    }

    pub(super) fn to_admitted(self, tolerated_hold: Hold) -> AdmittedStream {
        AdmittedStream {
            peer: Arc::clone(self.peer),
            permit: self.permit.clone(),
            endpoint: Arc::clone(self.endpoint),
            method: self.method.clone(),
            target: self.target.clone(),
            parent_call: self.parent_call.cloned(),
            is_guest: self.is_guest,
            tolerated_hold,
        }
    }

    /// Evaluates the policies without recording the decision.
    pub(super) fn is_denied(&self) -> bool {
        self.decide().is_some_and(|decision| !decision.allowed)
    }

    fn decide(&self) -> Option<Decision> {
        self.parent_decision().into_iter().chain(self.own_decision()).reduce(Decision::and)
    }

    fn own_decision(&self) -> Option<Decision> {
        let decision = self.endpoint.policy.decide(|| self.request(self.target, self.endpoint.port));
        if self.endpoint.is_private && !self.is_guest {
            return Decision::at_private(decision, &self.endpoint.service, self.permit.source());
        }
        decision
    }

    fn parent_decision(&self) -> Option<Decision> {
        let call = self.parent_call?;
        call.parent.policy.decide(|| self.request(&call.target, call.port))
    }

    fn request(&self, target: &'s [u8], port: u16) -> Request<'s> {
        let caller = self.permit.source().map_or(Caller::AnyOf(&self.peer.services), Caller::Service);
        Request::new(caller, self.method, target, port)
    }

    /// Checks a new stream, and records the decision. Returns `Some` with the reason if the stream is allowed, but a policy
    /// in audit mode would deny it.
    pub(super) fn authorize(&self, telemetry: &Telemetry) -> Result<Option<Arc<str>>, Failure> {
        let mut service = &self.endpoint.service;
        let mut decision = self.own_decision();
        self.endpoint.policy.count_for_trials(decision.as_ref());

        if let Some(call) = self.parent_call {
            let parent_decision = self.parent_decision();
            call.parent.policy.count_for_trials(parent_decision.as_ref());
            if call.parent.backends.contains(service) {
                let dst = call.parent.service.clone();
                telemetry.on_parent_call(&RequestRecord {
                    dst,
                    port: call.port,
                    target: call.target.clone(),
                    ..self.record()
                });
            }

            if parent_decision.as_ref().is_some_and(|decision| !decision.allowed) {
                service = &call.parent.service;
            }
            decision = parent_decision.into_iter().chain(decision).reduce(Decision::and);
        }

        let Some(decision) = decision else { return Ok(None) };
        protection::count(telemetry, &decision, self.permit.source(), &self.endpoint.service);
        if decision.allowed {
            return Ok(decision.audited.map(|reason| format!("would be denied: {reason}").into()));
        }

        self.log(telemetry, &decision);
        if decision.reason == Reason::Private {
            let hint = "to admit all callers, give its containers the label starling.private: \"false\"";
            return Err(Failure::new(ErrorCode::Denied, format!("{service} is private to its namespace: {hint}")));
        }
        Err(self.denial(service))
    }

    /// The error for a denied stream. `service` is the called service, or the parent if its policies deny the stream.
    pub(super) fn denial(&self, service: &ServiceName) -> Failure {
        if *service == self.endpoint.service
            && let Some(denial) =
                self.endpoint.policy.inherited_denial(service, &self.request(self.target, self.endpoint.port))
        {
            return Failure::new(ErrorCode::Denied, denial.to_string());
        }
        protection::denial(service)
    }

    /// Records a denied request, which has no other record at this node.
    fn log(&self, telemetry: &Telemetry, decision: &Decision) {
        let record = RequestRecord {
            peer: Peer::Node(self.peer.spiffe.clone()),
            status: if self.method.is_empty() { 0 } else { ErrorCode::Denied.status() },
            error: Some(ErrorCode::Denied),
            policy: Some(decision.reason.to_string().into()),
            ..self.record()
        };
        telemetry.on_denied(&record, &decision.reason.documents());
    }

    fn record(&self) -> RequestRecord {
        let protocol = if self.method.is_empty() { Protocol::Tcp } else { Protocol::Http };
        RequestRecord {
            method: (!self.method.is_empty()).then(|| Method::from_bytes(self.method).unwrap_or_default()),
            target: self.target.clone(),
            port: self.endpoint.port,
            ..RequestRecord::new(
                Direction::Inbound,
                protocol,
                self.permit.source().cloned(),
                self.endpoint.service.clone(),
            )
        }
    }
}
