//! The denial of a call by the policies of a sibling. The called name has no Allow policy, so its owner needs the cause.

use std::fmt;

use starling_proto::ServiceName;

use crate::authorize::Reason;
use crate::conditions::{Caller, Request};
use crate::port_policy::PolicyIndex;
use crate::served_port::ServedPort;

/// The text has the cause and the remedy. Callers see it, so it names no rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InheritedDenial {
    service: ServiceName,
    sibling: ServiceName,
    remedy: Remedy,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    /// The sibling has an Allow policy already, so another rule refuses no other caller.
    AddRule(ServiceName),
    /// No Allow rule can name the caller.
    NameCaller,
    NarrowDenyRule,
}

impl InheritedDenial {
    pub(crate) fn new(service: &ServiceName, sibling: &ServiceName, caller: Caller<'_>, reason: &Reason) -> Self {
        let remedy = match (reason, caller) {
            (Reason::Rule(_), _) => Remedy::NarrowDenyRule,
            (_, Caller::Service(caller)) => Remedy::AddRule(caller.clone()),
            (_, Caller::AnyOf(_)) => Remedy::NameCaller,
        };
        Self { service: service.clone(), sibling: sibling.clone(), remedy }
    }
}

impl fmt::Display for InheritedDenial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { service, sibling, remedy } = self;
        write!(f, "{service} leads to the same port as {sibling}, whose policy does not allow this request; ")?;

        match remedy {
            // A name without a namespace would mean that of the policy.
            Remedy::AddRule(caller) => write!(
                f,
                "add the rule {{ from: [{{ service: {}.{} }}] }} to that policy",
                caller.name(),
                caller.namespace()
            ),
            Remedy::NameCaller => f.write_str("give the caller a service name, and add that name to the policy"),
            Remedy::NarrowDenyRule => f.write_str("exclude the caller from that policy's Deny rules"),
        }
    }
}

starling_proto::until_protocol!(6, "delete `PolicyIndex::denial_since_upgrade`");

impl PolicyIndex {
    /// Explains why a call that 0.5.0 has served is denied now. In 0.5.0, siblings have the same namespace.
    pub fn denial_since_upgrade(
        &self,
        port: &ServedPort,
        siblings: &[ServedPort],
        request: &Request<'_>,
    ) -> Option<InheritedDenial> {
        let elsewhere = siblings.iter().filter(|sibling| sibling.service.namespace() != port.service.namespace());
        let elsewhere: Vec<_> = elsewhere.cloned().collect();

        self.for_port(port, &elsewhere).inherited_denial(&port.service, request)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_proto::Protocol;

    use super::*;
    use crate::{AuthorizationPolicy, Policies};

    /// The explanation for a call of `job` to the second name, under a policy for `db`.
    fn explanation(spec: &Value, second_name: &str) -> Option<String> {
        let siblings = ["db", second_name].map(|service| ServedPort {
            service: service.parse().unwrap(),
            number: 80,
            protocol: Protocol::Tcp,
            further_name: None,
        });
        let index = PolicyIndex::new(Policies::default().with(AuthorizationPolicy::new("default", "db", "", spec)));
        let caller = "job".parse().unwrap();

        let request = Request::new(Caller::Service(&caller), b"", b"", 80);
        index.denial_since_upgrade(&siblings[1], &siblings, &request).map(|denial| denial.to_string())
    }

    fn policy(action: &str, caller: &str) -> Value {
        json!({"services": ["db"], "action": action, "rules": [{"from": [{"service": caller}]}]})
    }

    #[test]
    fn advised_rule_allows_the_call() {
        let text = explanation(&policy("Allow", "web"), "db.shop").unwrap();
        assert!(text.ends_with("add the rule { from: [{ service: job.default }] } to that policy"), "{text}");

        assert_eq!(explanation(&policy("Allow", "job.default"), "db.shop"), None);
    }

    #[test]
    fn denial_by_a_deny_rule_advises_no_allow_rule() {
        let text = explanation(&policy("Deny", "job"), "db.shop").unwrap();
        assert!(text.ends_with("exclude the caller from that policy's Deny rules"), "{text}");
    }

    #[test]
    fn upgrade_changes_nothing_within_a_namespace() {
        assert_eq!(explanation(&policy("Allow", "web"), "twin"), None);
    }
}
