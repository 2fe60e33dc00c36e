//! Finds the callers, services and ports of a policy that the mesh does not have.

use std::collections::{BTreeMap, BTreeSet};

use starling_documents::MeshLink;
use starling_proto::{Finding, ServiceName, ServicePattern, nearest};

use crate::manifest::Manifest;

/// The service names that the agent knows.
#[derive(Debug, Default)]
pub struct KnownNames {
    /// Services with the ports that callers use.
    pub offered: BTreeMap<ServiceName, BTreeSet<u16>>,
    /// Services in the certificates of the members.
    pub named: Vec<ServicePattern>,
    /// The links, which define imports and foreign callers.
    pub links: Vec<MeshLink>,
}

impl KnownNames {
    /// The keys of a policy with unknown values, each with cause and hint.
    pub fn unknown(&self, manifest: &Manifest) -> Vec<Finding> {
        let Some(policy) = manifest.policy() else { return Vec::new() };
        let services = policy.services().map(|(key, service)| (key, service.clone()));
        let mut found: Vec<_> =
            services.chain(policy.callers()).filter_map(|(key, name)| self.name(key, &name)).collect();

        let selected =
            self.offered.iter().filter(|(service, _)| policy.services().any(|(_, pattern)| pattern.matches(service)));
        let selected: Vec<_> = selected.collect();
        let unknown_ports =
            policy.ports().into_iter().filter(|(_, port)| selected.iter().all(|(_, known)| !known.contains(port)));
        if let Some((service, known)) = selected.first() {
            let known = known.iter().map(u16::to_string).collect::<Vec<_>>().join(" or ");
            found.extend(unknown_ports.map(|(key, port)| {
                let cause = format!("no selected service has port {port}");
                let hint = format!("callers reach {service} at port {known}, whatever the port of its program");
                Finding::warning_at(key, cause, hint)
            }));
        }
        found
    }

    /// Warns of a name or pattern that matches no known service.
    fn name(&self, key: String, name: &ServicePattern) -> Option<Finding> {
        let certified = self.named.iter().filter_map(ServicePattern::service);
        let services: Vec<ServiceName> = self.offered.keys().cloned().chain(certified).collect();
        if services.iter().any(|service| name.matches(service)) {
            return None;
        }

        if let Some(link) = self.links.iter().find(|link| link.name.pattern().covers(name)) {
            let foreign = link.name.foreign_name(&name.service()?)?;
            let is_listed = link.imports.contains_key(&foreign)
                || link.exports.keys().any(|service| link.admit(Some(&foreign), service).is_ok());
            let cause = format!("the link {} lists {foreign} neither as an import nor as a caller", link.name);
            return (!is_listed).then(|| Finding::warning_at(key, cause, ""));
        }

        // A certificate for `shop/*` names every service of `shop`, also a misspelled one.
        let is_certified = self.named.iter().any(|pattern| pattern.overlaps(name));
        let wanted = name.service();

        // Suggest a similar name in the same namespace, or else the same name in another namespace.
        let meant = wanted.as_ref().and_then(|wanted| {
            let neighbors =
                services.iter().filter(|known| known.namespace() == wanted.namespace()).map(ServiceName::name);
            let similar =
                nearest(wanted.name(), neighbors).and_then(|name| ServiceName::try_new(wanted.namespace(), name).ok());

            // Suggest another namespace only if the author may have forgotten it. Service accounts have the same names in
            // many namespaces, and those that offer no service are not listed, so a namesake alone proves no mistake.
            let may_lack_namespace = wanted.is_in_default_namespace() || !is_certified;
            if similar.is_some() || !may_lack_namespace {
                return similar;
            }
            services.iter().find(|known| known.name() == wanted.name()).cloned()
        });

        if meant.is_none() && is_certified {
            return None;
        }

        let shown = wanted.map_or_else(|| name.to_string(), |service| service.to_string());
        let cause = format!("no service or certificate of the mesh has the name {shown}");
        Some(Finding::warning_at(key, cause, meant.map_or_else(String::new, |meant| format!("did you mean {meant}?"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_account_is_not_taken_for_its_namesake_in_another_namespace() {
        let known = KnownNames {
            offered: [("client.bank".parse().unwrap(), BTreeSet::from([80]))].into(),
            named: ["*/*".parse().unwrap()].into_iter().collect(),
            links: Vec::new(),
        };

        assert!(known.name(String::new(), &"client.shop".parse().unwrap()).is_none());
    }

    #[test]
    fn unknown_names_get_the_nearest_known_one() {
        let known = |named: &[&str]| KnownNames {
            offered: [("cart.shop", 80), ("orders.shop", 80)]
                .map(|(name, port)| (name.parse().unwrap(), BTreeSet::from([port])))
                .into(),
            named: named.iter().map(|name| name.parse().unwrap()).collect(),
            links: Vec::new(),
        };
        let hint = |known: &KnownNames, name: &str| Some(known.name(String::new(), &name.parse().unwrap())?.hint);
        let exact = known(&["shop/cart", "shop/front"]);
        let glob = known(&["shop/*"]);
        for (name, of_exact, of_glob) in [
            ("cart.shop", None, None),
            ("front.shop", None, None),
            ("shop/*", None, None),
            ("fornt.shop", Some("did you mean front.shop?"), None),
            ("order.shop", Some("did you mean orders.shop?"), Some("did you mean orders.shop?")),
            ("cart", Some("did you mean cart.shop?"), Some("did you mean cart.shop?")),
            ("batch.jobs", Some(""), Some("")),
            ("jobs/*", Some(""), Some("")),
        ] {
            assert_eq!(hint(&exact, name).as_deref(), of_exact, "{name}");
            assert_eq!(hint(&glob, name).as_deref(), of_glob, "{name}");
        }
    }
}
