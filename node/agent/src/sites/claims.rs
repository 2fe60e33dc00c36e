//! Decides which service owns each public name.
//!
//! A service claims a name with a label on its instances. The ingress serves each name for one owner, and remembers that
//! owner while the service has no instances.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_admin::{CheckReport, CheckState};
use starling_config::Ingress;
use starling_proto::{Endpoint, PRIVATE_LABEL, PUBLIC_LABEL, PublicNames, ServiceName, Services};
use starling_proxy::Site;

use super::CHECK;
use crate::name_list::list;

/// Maximum number of sites of an ingress. Each site uses up certificates of the domain's weekly quota.
const MAX_SITES: usize = 100;
/// Days for which a service without instances keeps its names.
const RETENTION_DAYS: u64 = 30;

/// The owner of each host name.
pub(super) type Owners = BTreeMap<String, Owner>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) service: ServiceName,
    /// The last day on which the service claimed the name, in days since 1970.
    claimed_on: u64,
    /// The previous owner of the name. That service may only have been down, so it gets the name back if it returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    predecessor: Option<Box<Self>>,
}

pub(super) struct Claims<'c> {
    pub(super) ingress: &'c Ingress,
    pub(super) services: &'c Services,
    /// Whether an Allow rule of a service matches the clients of the ingress.
    pub(super) admits_clients: &'c (dyn Fn(&ServiceName) -> bool + Sync),
    /// Whether a service may be missing only because an agent restarts.
    pub(super) is_restarting: &'c (dyn Fn(&ServiceName) -> bool + Sync),
    pub(super) today: u64,
}

/// The result of the claims.
#[derive(Default)]
pub(super) struct Assignment {
    pub(super) owners: Owners,
    /// The served sites, by host name.
    pub(super) sites: BTreeMap<String, Site>,
    /// The claims that have no effect.
    pub(super) reports: Vec<CheckReport>,
    /// The names that their services may not claim.
    pub(super) refused: BTreeSet<(ServiceName, String)>,
}

impl Claims<'_> {
    pub(super) fn assign(&self, before: &Owners) -> Assignment {
        let mut reports = Vec::new();
        let mut refused = BTreeSet::new();
        let mut claims = self.claims();
        for (host, services) in &mut claims {
            for service in services.extract_if(.., |service| !self.may_own(host, service)) {
                let report = self.refusal(host, service);
                if report.state != CheckState::Ok {
                    refused.insert((service.clone(), host.clone()));
                }
                reports.push(report);
            }
        }
        claims.retain(|_, services| !services.is_empty());

        let claimants = |host: &str| claims.get(host).map_or(&[][..], Vec::as_slice);
        let next =
            |(host, owner): (&String, &Owner)| Some((host.clone(), self.next_owner(host, owner, claimants(host))?));
        let mut owners: Owners = before.iter().filter_map(next).collect();

        for (host, services) in &claims {
            match (owners.get(host), &services[..]) {
                (Some(owner), [only]) if owner.service == **only => {}
                (None, [only]) if owners.len() < MAX_SITES => {
                    owners.insert(host.clone(), self.new_owner(only, None));
                }
                (None, [_]) => {
                    let found = format!("{host} is not served: an ingress has at most {MAX_SITES} sites");
                    reports.push(CheckReport::warning(CHECK, found, "use certificate files and routes for more"));
                }
                (owner, rivals) => reports.push(self.conflict(host, owner, rivals)),
            }
        }
        reports.extend(owners.iter().filter_map(|(host, owner)| self.weakness(host, &owner.service)));

        let site = |(host, owner): (&String, &Owner)| {
            let others: Vec<_> = claimants(host).iter().filter(|service| ***service != owner.service).collect();
            let successor = if let [only] = others[..] { Some((*only).clone()) } else { None };
            (host.clone(), Site { owner: owner.service.clone(), successor })
        };
        Assignment { sites: owners.iter().map(site).collect(), owners, reports, refused }
    }

    /// Why a site that is served may fail.
    fn weakness(&self, host: &str, service: &ServiceName) -> Option<CheckReport> {
        let mut serving = self.services.get(service)?.iter().filter(|instance| !instance.is_draining());

        if serving.clone().any(|instance| instance.labels.contains_key(PRIVATE_LABEL))
            && !(self.admits_clients)(service)
        {
            let found = format!("{service} is private, so the clients of {host} get 403");
            return Some(CheckReport::warning(
                CHECK,
                found,
                "remove starling.private, or allow the ingress's source in a policy",
            ));
        }

        let without = serving.find(|instance| claimed_by(instance).all(|name| name != host))?;
        let found = format!(
            "{} of {service} does not claim {host}: the site ends if only such instances run",
            without.instance
        );
        Some(CheckReport::warning(CHECK, found, "give all instances the same public names"))
    }

    /// The services that claim each name, sorted.
    fn claims(&self) -> BTreeMap<String, Vec<&ServiceName>> {
        let mut claims: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (service, instances) in self.services {
            for host in instances.iter().flat_map(claimed_by).collect::<BTreeSet<_>>() {
                claims.entry(host).or_default().push(service);
            }
        }
        claims
    }

    fn new_owner(&self, service: &ServiceName, predecessor: Option<&Owner>) -> Owner {
        Owner { service: service.clone(), claimed_on: self.today, predecessor: predecessor.cloned().map(Box::new) }
    }

    /// Whether an owner that does not claim the name now may keep it. It must have no instances: a service that runs
    /// without the label is no longer public.
    fn may_return(&self, host: &str, owner: &Owner) -> bool {
        self.may_own(host, &owner.service)
            && !self.services.contains_key(&owner.service)
            && self.today < owner.claimed_on + RETENTION_DAYS
    }

    /// The next owner of a name that `owner` has had; `None` if the name becomes free. `claimants`: the services that claim
    /// the name now, and are allowed to.
    fn next_owner(&self, host: &str, owner: &Owner, claimants: &[&ServiceName]) -> Option<Owner> {
        let predecessor =
            owner.predecessor.as_deref().filter(|previous| self.today < previous.claimed_on + RETENTION_DAYS);
        if let Some(returned) = predecessor.filter(|previous| claimants.contains(&&previous.service)) {
            return Some(self.new_owner(&returned.service, None));
        }
        if claimants.contains(&&owner.service) {
            return Some(self.new_owner(&owner.service, predecessor));
        }

        if !self.may_return(host, owner) {
            return None;
        }

        match claimants {
            [only] if !(self.is_restarting)(&owner.service) => {
                Some(self.new_owner(only, Some(&Owner { predecessor: None, ..owner.clone() })))
            }
            _ => Some(owner.clone()),
        }
    }

    fn conflict(&self, host: &str, owner: Option<&Owner>, rivals: &[&ServiceName]) -> CheckReport {
        let rivals: Vec<_> = rivals.iter().map(ToString::to_string).collect();
        let result = owner
            .map_or("none is served".to_owned(), |owner| format!("it stays with {} while that runs", owner.service));
        let hint = format!(
            "remove a claim, or name the owner in {}: \"{host}\" = \"SERVICE.NAMESPACE\"",
            self.ingress.hosts_key()
        );
        CheckReport::warning(CHECK, format!("{host} is claimed by {}; {result}", list(&rivals)), hint)
    }

    fn is_routed(&self, host: &str) -> bool {
        self.ingress.routed_hosts().any(|routed| routed == host)
    }

    fn may_own(&self, host: &str, service: &ServiceName) -> bool {
        !self.is_routed(host) && self.ingress.claimant(host).is_some_and(|claimant| claimant.includes(service))
    }

    fn refusal(&self, host: &str, service: &ServiceName) -> CheckReport {
        if self.is_routed(host) {
            let found = format!("{service} claims {host}, but a route of the ingress has that host");
            return CheckReport::warning(CHECK, found, "remove the route or the claim");
        }

        let key = self.ingress.hosts_key();
        let found = format!("{service} claims {host}, which {key} does not allow it here");
        if self.ingress.claimant(host).is_some() {
            return CheckReport::warning(CHECK, found, "remove the claim: the name belongs to another service");
        }

        // Both the name and the service may belong to other ingresses.
        let is_ours = self.ingress.claimants().iter().any(|(_, claimant)| claimant.includes(service));
        let state = if is_ours { CheckState::Warning } else { CheckState::Ok };
        CheckReport::new(CHECK, state, found, format!("correct the name, or add \"{host}\" = \"{service}\" to {key}"))
    }
}

fn claimed_by(instance: &Endpoint) -> impl Iterator<Item = String> + use<> {
    instance.labels.get(PUBLIC_LABEL).and_then(|names| names.parse::<PublicNames>().ok()).into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use starling_config::Claimant;
    use starling_proto::testing::endpoint;

    use super::*;

    const HOST: &str = "shop.example.com";

    /// The owner of [`HOST`] and the warnings, if services with these labels run on that day.
    fn assign(owners: &mut Owners, running: &[(&str, &str)], today: u64) -> (Option<String>, usize) {
        assign_while(owners, running, today, &|_| false)
    }

    fn assign_while(
        owners: &mut Owners,
        running: &[(&str, &str)],
        today: u64,
        is_restarting: &(dyn Fn(&ServiceName) -> bool + Sync),
    ) -> (Option<String>, usize) {
        let ingress = Ingress {
            address: "0.0.0.0:80".parse().unwrap(),
            tls: Vec::new(),
            acme: None,
            hosts: vec![("*.example.com".parse().unwrap(), Claimant::Namespace("shop".to_owned()))],
            routes: Vec::new(),
            service: None,
            port: None,
            trusted: Vec::new(),
            trusted_headers: Vec::new(),
            proxy_protocol: false,
            health_path: None,
            traceparent: None,
            source: None,
        };
        let instance = |&(service, names): &(&str, &str)| {
            let labels = [(PUBLIC_LABEL, names)].into_iter().collect();
            (service.parse().unwrap(), [Endpoint { labels, ..endpoint(service, 1) }].into())
        };
        let services = running.iter().map(instance).collect();

        let claims =
            Claims { ingress: &ingress, services: &services, admits_clients: &|_| false, is_restarting, today };
        let assignment = claims.assign(owners);
        *owners = assignment.owners;
        let warnings = assignment.reports.iter().filter(|report| report.state == CheckState::Warning).count();
        (owners.get(HOST).map(|owner| owner.service.to_string()), warnings)
    }

    #[test]
    fn rival_takes_nothing_from_an_owner_that_runs_or_whose_agent_restarts() {
        let owners = &mut Owners::new();
        assert_eq!(assign(owners, &[("web.shop", HOST)], 0), (Some("web.shop".to_owned()), 0));
        assert_eq!(assign(owners, &[("web.shop", HOST), ("admin.shop", HOST)], 1), (Some("web.shop".to_owned()), 1));
        assert_eq!(assign_while(owners, &[("admin.shop", HOST)], 1, &|_| true), (Some("web.shop".to_owned()), 1));
    }

    #[test]
    fn only_claimant_takes_over_until_the_departed_owner_returns() {
        let both = [("web.shop", HOST), ("app.shop", HOST)];

        for (day, owner) in [(RETENTION_DAYS - 1, "web.shop"), (RETENTION_DAYS, "app.shop")] {
            let owners = &mut Owners::new();
            assign(owners, &[("web.shop", HOST)], 0);
            assert_eq!(assign(owners, &[("app.shop", HOST)], 0), (Some("app.shop".to_owned()), 0));
            assert_eq!(assign(owners, &both, day), (Some(owner.to_owned()), 1));
        }
    }

    #[test]
    fn name_without_claimants_is_kept_for_its_owner() {
        let owners = &mut Owners::new();
        assign(owners, &[("web.shop", HOST)], 0);
        assert_eq!(assign(owners, &[], RETENTION_DAYS - 1), (Some("web.shop".to_owned()), 0));
        assert_eq!(assign(owners, &[], RETENTION_DAYS), (None, 0));
    }

    #[test]
    fn rivals_without_an_owner_are_not_served() {
        assert_eq!(assign(&mut Owners::new(), &[("web.shop", HOST), ("admin.shop", HOST)], 0), (None, 1));
    }

    #[test]
    fn other_namespace_can_neither_take_nor_block_a_name() {
        assert_eq!(
            assign(&mut Owners::new(), &[("web.blog", HOST), ("web.shop", HOST)], 0),
            (Some("web.shop".to_owned()), 1)
        );
        assert_eq!(assign(&mut Owners::new(), &[("web.blog", "blog.example.org")], 0), (None, 0));
    }

    #[test]
    fn service_that_runs_without_its_label_is_no_longer_public() {
        let owners = &mut Owners::new();
        assign(owners, &[("web.shop", HOST)], 0);
        assert_eq!(assign(owners, &[("web.shop", "")], 0), (None, 0));
    }
}
