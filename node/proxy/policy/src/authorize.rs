//! Authorization of streams between nodes, and its result with the rule that gave it.

use std::fmt;
use std::sync::Arc;

use serde::Serialize;
use starling_proto::{ErrorCode, ServiceName, ServicePatterns};

/// Proof that a stream was authorized. Serving a stream requires one, so the check cannot be bypassed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "a stream is served with its permit"]
pub struct Permit {
    source: Option<ServiceName>,
    destination: ServiceName,
}

impl Permit {
    /// Calling service, verified by its node's certificate; `None`: the node itself.
    #[must_use]
    pub const fn source(&self) -> Option<&ServiceName> {
        self.source.as_ref()
    }

    /// Called service.
    #[must_use]
    pub const fn destination(&self) -> &ServiceName {
        &self.destination
    }

    /// Checks a stream that is being served again, after a change of either certificate.
    ///
    /// # Errors
    /// If [`check_identity`] would not admit it now.
    pub fn recheck(&self, peer_services: &ServicePatterns, own_services: &ServicePatterns) -> Result<(), Denied> {
        check(peer_services, own_services, self.source.as_ref(), &self.destination)
    }
}

/// Why a stream is denied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum Denied {
    #[error("the caller claims to be service '{source_service}', which its certificate does not name")]
    SourceNotNamed { source_service: ServiceName },
    #[error("service '{destination}' is not named by this node's certificate")]
    DestinationNotNamed { destination: ServiceName },
}

impl Denied {
    /// Error code for the caller.
    #[must_use]
    pub const fn code(&self) -> ErrorCode {
        ErrorCode::Refused
    }
}

/// Checks a stream against the certificates of both nodes: the caller's must name the source service (`peer_services`),
/// and this node's the destination (`own_services`).
///
/// A stream without a source comes from the peer's node itself.
///
/// # Errors
/// If either service is not named. The source is checked first, so that unauthorized callers learn nothing about this
/// node's services.
pub fn check_identity(
    peer_services: &ServicePatterns,
    own_services: &ServicePatterns,
    source: Option<&ServiceName>,
    destination: &ServiceName,
) -> Result<Permit, Denied> {
    check(peer_services, own_services, source, destination)?;
    Ok(Permit { source: source.cloned(), destination: destination.clone() })
}

fn check(
    peer_services: &ServicePatterns,
    own_services: &ServicePatterns,
    source: Option<&ServiceName>,
    destination: &ServiceName,
) -> Result<(), Denied> {
    if let Some(source) = source
        && !peer_services.matches(source)
    {
        return Err(Denied::SourceNotNamed { source_service: source.clone() });
    }
    if !own_services.matches(destination) {
        return Err(Denied::DestinationNotNamed { destination: destination.clone() });
    }
    Ok(())
}

/// Whether a request is served, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request is served.
    pub allowed: bool,
    /// The rule or default that decided.
    pub reason: Reason,
    /// The reason for the opposite result, if documents with the mode Audit, or the default Audit, would give that result.
    pub audited: Option<Reason>,
}

impl Decision {
    /// The decision on a request that no policy concerns.
    pub const UNRESTRICTED: Self = Self { allowed: true, reason: Reason::Default, audited: None };

    /// Combines the present result with the one that audited policies would give.
    pub(crate) fn new((allowed, reason): (bool, Reason), audited: Option<(bool, Reason)>) -> Self {
        Self { allowed, reason, audited: audited.filter(|(other, _)| *other != allowed).map(|(_, reason)| reason) }
    }

    /// The decision on a request that must pass `other` too.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let allowed = self.allowed && other.allowed;
        // `audited` is set only if the result with audited policies differs from `allowed`.
        let audited = match (self.with_audited(), other.with_audited()) {
            ((false, reason), _) | (_, (false, reason)) => allowed.then(|| reason.clone()),
            _ => self.audited.or(other.audited),
        };

        // The reason is the first denial, or else the first one that is not the default.
        let is_decisive = !self.allowed || (other.allowed && self.reason != Reason::Default);
        Self { allowed, reason: if is_decisive { self.reason } else { other.reason }, audited }
    }

    /// The decision at a private instance of `service`. A caller of another namespace needs an Allow rule.
    #[must_use]
    pub fn at_private(decision: Option<Self>, service: &ServiceName, caller: Option<&ServiceName>) -> Option<Self> {
        let is_neighbour = caller.is_some_and(|caller| caller.namespace() == service.namespace());
        let is_decided =
            decision.as_ref().is_some_and(|decision| !decision.allowed || decision.reason != Reason::Default);
        if is_neighbour || is_decided {
            return decision;
        }

        let audited = decision.and_then(|decision| match decision.with_audited() {
            (true, reason @ Reason::Rule(_)) => Some(reason.clone()),
            _ => None,
        });
        Some(Self { allowed: false, reason: Reason::Private, audited })
    }

    /// Whether the request would be allowed if the audited policies were enforced, and why.
    pub(crate) fn with_audited(&self) -> (bool, &Reason) {
        self.audited.as_ref().map_or((self.allowed, &self.reason), |reason| (!self.allowed, reason))
    }
}

/// The rule or default that decided on a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// This rule matches.
    Rule(Arc<RuleName>),
    /// Allow documents select the service, and none of their rules matches.
    NoRule(Arc<str>),
    /// No document decides: the default of the mesh.
    Default,
    /// No document decides, and the instance is private to its namespace.
    Private,
}

impl Reason {
    /// The documents that decided, without the rule.
    #[must_use]
    pub fn documents(&self) -> String {
        match self {
            Self::Rule(rule) => format!("AuthorizationPolicy {}", rule.document),
            Self::NoRule(documents) => format!("AuthorizationPolicy {documents}"),
            Self::Default => "the default policy of the mesh".to_owned(),
            Self::Private => "the restriction of a private container".to_owned(),
        }
    }
}

/// Names a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleName {
    /// Namespace and name of the document.
    pub document: String,
    /// Number of the rule, from 1.
    pub rule: usize,
    /// Effect of the rule.
    pub action: Action,
    /// Public key of the document's signer.
    pub signer: String,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rule(name) => {
                let RuleName { document, rule, action, signer } = &**name;
                write!(f, "{action:?} rule {rule} of {document}")?;
                if signer.is_empty() { Ok(()) } else { write!(f, ", signed by {signer}") }
            }
            Self::NoRule(documents) => write!(f, "no Allow rule of {documents} matches"),
            Self::Default => f.write_str("the default of the mesh"),
            Self::Private => f.write_str("the container is private to its namespace and to the containers in its networks; the label starling.private: \"false\" admits all callers"),
        }
    }
}

/// Effect of a matching rule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub enum Action {
    /// The request is served, unless a Deny rule matches.
    #[default]
    Allow,
    /// The request is refused.
    Deny,
}

/// Whether a document is enforced or only audited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub enum Mode {
    /// The document is enforced.
    #[default]
    Enforce,
    /// The document is not enforced. Decisions that it would change are counted and logged.
    Audit,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(all: &[&str]) -> ServicePatterns {
        all.iter().map(|pattern| pattern.parse().unwrap()).collect()
    }

    fn check(peer: &[&str], own: &[&str], source: Option<&str>, destination: &str) -> Result<Permit, Denied> {
        let source: Option<ServiceName> = source.map(|name| name.parse().unwrap());
        check_identity(&patterns(peer), &patterns(own), source.as_ref(), &destination.parse().unwrap())
    }

    #[test]
    fn private_instance_admits_other_namespaces_only_by_an_allow_rule() {
        let [db, neighbour, stranger] = ["db.shop", "web.shop", "web.blog"].map(|name| name.parse().unwrap());
        let rule = RuleName { document: "db".to_owned(), rule: 1, action: Action::Allow, signer: String::new() };
        let by_rule = Decision { reason: Reason::Rule(rule.into()), ..Decision::UNRESTRICTED };
        let is_allowed =
            |decision, caller| Decision::at_private(decision, &db, caller).is_none_or(|result| result.allowed);

        assert!(is_allowed(None, Some(&neighbour)) && is_allowed(Some(by_rule), Some(&stranger)));
        for caller in [None, Some(&stranger)] {
            assert!(!is_allowed(None, caller) && !is_allowed(Some(Decision::UNRESTRICTED), caller));
        }
    }

    #[test]
    fn stream_is_served_if_both_certificates_name_its_services() {
        for (name, peer, own, source, destination) in [
            ("both by name", &["web"][..], &["orders"][..], Some("web"), "orders"),
            ("one of several", &["api", "web"], &["stock", "orders"], Some("web"), "orders"),
            ("by glob", &["shop/*"], &["shop/or*"], Some("web.shop"), "orders.shop"),
            ("the node itself", &[], &["orders"], None, "orders"),
            ("a service calls itself", &["orders"], &["orders"], Some("orders"), "orders"),
        ] {
            let permit = check(peer, own, source, destination).expect(name);
            let got = (permit.source().map(ToString::to_string), permit.destination().to_string());
            assert_eq!(got, (source.map(str::to_owned), destination.to_owned()), "{name}");
        }
    }

    #[test]
    fn stream_in_the_name_of_another_service_is_denied() {
        let source_of = |name: &str| Denied::SourceNotNamed { source_service: name.parse().unwrap() };
        let destination = |name: &str| Denied::DestinationNotNamed { destination: name.parse().unwrap() };
        for (name, peer, own, source, target, denied) in [
            ("source not named", &["web"][..], &["orders"][..], Some("admin"), "orders", source_of("admin")),
            ("source of another namespace", &["web"], &["orders"], Some("web.shop"), "orders", source_of("web.shop")),
            ("a certificate that names nothing", &[], &["orders"], Some("web"), "orders", source_of("web")),
            ("destination not named", &["web"], &["orders"], Some("web"), "stock", destination("stock")),
            ("destination of another namespace", &["web"], &["shop/*"], Some("web"), "orders", destination("orders")),
            ("a node that may serve nothing", &["web"], &[], Some("web"), "orders", destination("orders")),
            ("the node itself, not named here", &[], &[], None, "orders", destination("orders")),
            ("both wrong: the source is named", &["web"], &["orders"], Some("admin"), "stock", source_of("admin")),
        ] {
            let error = check(peer, own, source, target).expect_err(name);
            assert_eq!(error, denied, "{name}");
            assert_eq!(error.code(), ErrorCode::Refused, "{name}");
        }
    }

    #[test]
    fn permit_is_denied_again_when_a_certificate_loses_a_service() {
        let permit = check(&["web"], &["orders"], Some("web"), "orders").unwrap();
        assert_eq!(permit.recheck(&patterns(&["web", "api"]), &patterns(&["orders"])), Ok(()));
        assert!(permit.recheck(&patterns(&["api"]), &patterns(&["orders"])).is_err());
        assert!(permit.recheck(&patterns(&["web"]), &patterns(&["stock"])).is_err());
    }

    #[test]
    fn denial_has_a_readable_reason() {
        let caller = check(&["web"], &["orders"], Some("admin.shop"), "orders").unwrap_err();
        assert_eq!(
            caller.to_string(),
            "the caller claims to be service 'admin.shop', which its certificate does not name"
        );
        let here = check(&["web"], &["orders"], Some("web"), "stock").unwrap_err();
        assert_eq!(here.to_string(), "service 'stock' is not named by this node's certificate");
    }
}
