//! A running pod keeps the protection of a Service that no longer selects it, until the pod or the policy ends (decision 39).

use starling_proto::{Protocol, ServiceName};

use super::{Plan, Workload};
use crate::objects::Offer;

impl Plan {
    /// Keeps the protected offers and names that pods have lost since `before`. The second argument of `is_protected` is the
    /// protocol of a further port, or `None` for the default port.
    pub(crate) fn keep_protection(
        &mut self,
        before: &Self,
        is_protected: impl Fn(&ServiceName, Option<Protocol>) -> bool,
    ) {
        for (uid, pod) in self.workloads.iter_mut().filter(|(_, pod)| pod.account.is_some()) {
            let Some(before) = before.workloads.get(uid) else { continue };

            pod.keep_offers(before, |service| is_protected(service, None));

            let namespace = pod.namespace.clone();
            let is_protected = |name: &str, further_port| {
                ServiceName::try_new(&namespace, name).is_ok_and(|service| is_protected(&service, further_port))
            };
            pod.keep_names(before, is_protected);
        }
    }
}

impl Workload {
    /// The offers whose policies protect its ports.
    pub(crate) fn protecting_offers(&self) -> impl Iterator<Item = &Offer> {
        self.offers.iter().chain(&self.former_offers)
    }

    fn keep_offers(&mut self, before: &Self, is_protected: impl Fn(&ServiceName) -> bool) {
        let is_lost = |offer: &&Offer| self.offers.iter().all(|current| current.name != offer.name);
        let lost = before.protecting_offers().filter(is_lost);
        self.former_offers = lost
            .filter(|offer| offer.services(&self.namespace).any(|service| is_protected(&service)))
            .cloned()
            .collect();
    }

    fn keep_names(&mut self, before: &Self, is_protected: impl Fn(&str, Option<Protocol>) -> bool) {
        if self.names.is_empty() {
            return;
        }

        let lost = before.names.iter().filter(|name| !self.names.contains(name));
        self.former_names = lost.filter(|name| is_protected(name, Some(Protocol::Detect))).cloned().collect();
        self.names.extend_from_slice(&self.former_names);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A pod with the account `default` that these Services select.
    fn plan(services: &[&str]) -> Plan {
        let offer =
            |name| json!({"name": name, "port": 80, "target": 8080, "protocol": "http", "ignores_readiness": false});
        let names = if services.is_empty() { &["default"] } else { services };
        let offers: Vec<_> = services.iter().map(offer).collect();

        let pod = json!({"namespace": "shop", "account": "default", "names": names, "offers": offers});
        serde_json::from_value(json!({"workloads": {"blue": pod}})).unwrap()
    }

    fn after(before: &Plan, services: &[&str], protected: &str) -> Plan {
        let mut next = plan(services);
        next.keep_protection(before, |service, _| service.name() == protected);
        next
    }

    fn protecting(plan: &Plan) -> (Vec<&str>, Vec<&str>) {
        let pod = &plan.workloads["blue"];
        (pod.names.iter().map(String::as_str).collect(), pod.protecting_offers().map(|offer| &*offer.name).collect())
    }

    #[test]
    fn deselected_pod_stays_protected_until_the_policy_ends() {
        let switched = after(&plan(&["db"]), &[], "db");
        assert_eq!(protecting(&switched), (vec!["default", "db"], vec!["db"]));
        assert!(switched.workloads["blue"].offers.is_empty());

        let later = after(&switched, &[], "db");
        assert_eq!(later, switched);
        assert_eq!(after(&later, &[], "other"), plan(&[]));
        assert_eq!(after(&later, &["db"], "db"), plan(&["db"]));
    }

    #[test]
    fn remaining_service_keeps_its_protected_sibling() {
        let switched = after(&plan(&["db", "peers", "stats"]), &["peers"], "db");

        assert_eq!(protecting(&switched), (vec!["peers", "db"], vec!["peers", "db"]));
    }

    #[test]
    fn pod_that_leaves_the_mesh_keeps_nothing() {
        let mut next = plan(&[]);
        next.workloads.get_mut("blue").unwrap().account = None;
        let expected = next.clone();

        next.keep_protection(&plan(&["db"]), |_, _| true);
        assert_eq!(next, expected);
    }
}
