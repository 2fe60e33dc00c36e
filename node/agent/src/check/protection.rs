//! Traffic that gets around policies, quotas or a program's own authentication.

use std::collections::BTreeSet;

use starling_admin::CheckReport;
use starling_config::{SOURCE_ADDRESS_HINT, appears_local};
use starling_gossip::{Member, View};
use starling_proto::ServiceName;
use starling_proxy::ProxyState;
use starling_routes::{Authorizer, Gap};

use super::rules::list;
use crate::quotas::{may_run, nodes_of};

pub(super) fn check(proxy: &ProxyState, view: &View) -> Vec<CheckReport> {
    let mut reports = routes(proxy, view);
    reports.extend(tunnels(proxy));
    reports.extend(local_sources(proxy));
    reports
}

fn routes(proxy: &ProxyState, view: &View) -> Vec<CheckReport> {
    let endpoints = view.services.values().filter_map(|endpoints| endpoints.first());
    let services = endpoints.map(|endpoint| (endpoint.key.service.clone(), (endpoint.port, endpoint.protocol)));
    let authorizer = Authorizer::new(proxy.local_services.policies(), proxy.routes.load().with([]), services.collect());

    let warning = |check, gap: Gap| CheckReport::warning(check, gap.cause, gap.hint);
    let mut reports: Vec<_> = authorizer.open_backends().into_iter().map(|gap| warning("policies", gap)).collect();

    let has_quota = |parent: &ServiceName| proxy.local_services.quotas().limited(parent).is_some();
    for (parent, backend) in authorizer.backends().filter(|(parent, _)| has_quota(parent)) {
        if let Some(nodes) = names(nodes_of(view, backend).filter(|node| !may_run(proxy, node, parent))) {
            reports.push(warning("quotas", Gap::uncounted(parent, backend, &nodes)));
        }
    }

    let is_protected = |parent: &ServiceName| has_quota(parent) || authorizer.policies().for_parent(parent).is_some();
    if let Some(older) = names(view.members.values().filter(|member| member.state.is_up() && !member.protects_routes()))
        && authorizer.backends().any(|(parent, _)| is_protected(parent))
    {
        let found = format!("policies and quotas do not follow routes to other services on {older}");
        reports.push(CheckReport::warning(
            "routes",
            found,
            "upgrade those nodes, or give each backend its own policy and quota",
        ));
    }
    reports
}

fn names<'m>(members: impl Iterator<Item = &'m Member>) -> Option<String> {
    let names: BTreeSet<_> = members.map(|member| member.name.clone()).collect();
    (!names.is_empty()).then(|| list(&Vec::from_iter(names)))
}

fn tunnels(proxy: &ProxyState) -> Option<CheckReport> {
    let mut services = Vec::new();
    for instance in proxy.local_services.all() {
        if let Some(tunnels) = instance.tunnels() {
            services.push(format!(
                "{} ({}, the last from {})",
                instance.service,
                tunnels.count,
                tunnels.last_from.node()
            ));
        }
    }

    let found = format!("TCP tunnels bypass the rules for requests to {}", list(&services));
    let hint =
        "upgrade the calling node, and declare the protocol of the service: \"http\", or \"tcp\" for TLS and others";
    (!services.is_empty()).then(|| CheckReport::warning("tunnels", found, hint))
}

fn local_sources(proxy: &ProxyState) -> Option<CheckReport> {
    let mut services = Vec::new();
    for instance in proxy.local_services.all() {
        let application = &instance.application;
        if let Some(address) = application.address()
            && application.is_local()
            && appears_local(instance.protocol, address, application.source())
        {
            services.push(instance.service.to_string());
        }
    }

    let found = format!("without source_address, all callers appear as localhost to {}", list(&services));
    (!services.is_empty()).then(|| CheckReport::warning("localhost", found, SOURCE_ADDRESS_HINT))
}
