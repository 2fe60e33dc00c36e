//! The services that a change of the policies opens or closes.

use std::collections::BTreeSet;

use starling_documents::DefaultAction;
use starling_proto::ServiceName;

use crate::authorization_policy::AuthorizationPolicy;
use crate::authorize::{Action, Mode};
use crate::conditions::Match;
use crate::service_policy::Policies;

/// The callers that a service admits, from nobody to everybody.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Nobody.
    Closed,
    /// The callers of its Allow rules.
    AllowList,
    /// Everybody, unless a Deny rule matches.
    DenyList,
    /// Everybody.
    Open,
}

impl Policies {
    /// The services that `after` closes, or opens to callers that no rule names. Considers the `offered` services and
    /// the services that a policy names.
    pub fn access_changes(
        &self,
        after: &Self,
        offered: impl IntoIterator<Item = ServiceName>,
    ) -> Vec<(ServiceName, Access)> {
        let named = self.iter().flat_map(AuthorizationPolicy::named_services);
        let services: BTreeSet<ServiceName> = offered.into_iter().chain(named).collect();

        let change = |service: ServiceName| {
            let old = self.access(&service);
            let new = after.access(&service);
            let is_opened = new > old && new >= Access::DenyList;
            let is_closed = new < old && new == Access::Closed;
            (is_opened || is_closed).then_some((service, new))
        };
        services.into_iter().filter_map(change).collect()
    }

    fn access(&self, service: &ServiceName) -> Access {
        let enforced =
            self.iter().filter(|policy| policy.mode == Mode::Enforce && policy.selects(service) != Match::No);
        let (allow, deny): (Vec<_>, Vec<_>) = enforced.partition(|policy| policy.action == Action::Allow);
        let has_rules = |policies: &[&AuthorizationPolicy]| policies.iter().any(|policy| !policy.rules.is_empty());

        if has_rules(&allow) {
            Access::AllowList
        } else if !allow.is_empty() || self.default_action() == DefaultAction::Deny {
            Access::Closed
        } else if has_rules(&deny) {
            Access::DenyList
        } else {
            Access::Open
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each item is an action and a service.
    fn policies(default: DefaultAction, items: &[(&str, &str)]) -> Policies {
        items.iter().enumerate().fold(Policies::default().with_default(default), |all, (index, (action, service))| {
            let spec = json!({"action": action, "services": [service], "rules": [{"from": [{"service": "web"}]}]});
            all.with(AuthorizationPolicy::new("default", &index.to_string(), "", &spec))
        })
    }

    #[test]
    fn service_is_named_when_it_loses_its_last_policy_of_an_action() {
        use DefaultAction::{Allow, Deny};

        let allow = ("Allow", "db");
        let deny = ("Deny", "db");
        for (default, before, after, expected) in [
            (Allow, &[allow][..], &[][..], Some(("db", Access::Open))),
            (Deny, &[allow, deny], &[deny], Some(("db", Access::Closed))),
            (Allow, &[allow, deny], &[deny], Some(("db", Access::DenyList))),
            (Allow, &[deny], &[], Some(("db", Access::Open))),
            (Allow, &[("Allow", "*")], &[], Some(("offered", Access::Open))),
            (Allow, &[allow, allow], &[allow], None),
            (Deny, &[], &[allow], None),
        ] {
            let changes =
                policies(default, before).access_changes(&policies(default, after), ["offered".parse().unwrap()]);
            assert_eq!(changes, Vec::from_iter(expected.map(|(name, access)| (name.parse().unwrap(), access))));
        }
    }
}
