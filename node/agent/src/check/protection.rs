//! Traffic that gets around policies, quotas or a program's own authentication.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use starling_admin::CheckReport;
use starling_config::SourceAddress;
use starling_gossip::{Member, View};
use starling_policy::ServedPort;
use starling_proto::{Endpoint, ServiceName};
use starling_proxy::ProxyState;
use starling_routes::{Authorizer, Gap, OfferedEndpoint};

use crate::name_list::list;
use crate::quotas::{may_run, nodes_of};

pub(super) fn check(proxy: &ProxyState, view: &View) -> Vec<CheckReport> {
    let offered = instances(view).flat_map(Endpoint::all_ports).map(offered_endpoint).collect();
    let authorizer =
        Authorizer::new(proxy.inbound.services.policies(), proxy.discovery.routes.load().with([]), offered);

    let mut reports = routes(proxy, view, &authorizer);
    reports.extend(authorizer.open_siblings().into_iter().map(|gap| warning("policies", gap)));
    reports.extend(audited_ports(&authorizer));
    reports.extend(tunnels(proxy));
    reports.extend(source_addresses(proxy));
    reports
}

fn instances(view: &View) -> impl Iterator<Item = &Endpoint> {
    view.services.values().flat_map(|endpoints| endpoints.iter())
}

fn offered_endpoint(endpoint: &Endpoint) -> OfferedEndpoint {
    let port = ServedPort {
        service: endpoint.key.service.clone(),
        number: endpoint.port,
        protocol: endpoint.protocol,
        further_name: (!endpoint.is_default_port()).then(|| Arc::clone(&endpoint.port_name)),
    };
    OfferedEndpoint { port, node: endpoint.key.node.to_string(), instance: None, target: endpoint.target }
}

fn warning(check: &'static str, gap: Gap) -> CheckReport {
    CheckReport::warning(check, gap.cause, gap.hint)
}

fn audited_ports(authorizer: &Authorizer) -> Option<CheckReport> {
    let services: Vec<_> = authorizer.audited_ports().into_iter().map(ToString::to_string).collect();

    let found =
        format!("the further ports of {} stay open under other names and at the addresses of pods", list(&services));
    let hint = "review `starling plan --ports enforce`, then run `starling policy ports enforce`";
    (!services.is_empty()).then(|| CheckReport::warning("policies", found, hint))
}

fn routes(proxy: &ProxyState, view: &View, authorizer: &Authorizer) -> Vec<CheckReport> {
    let mut reports: Vec<_> = authorizer.unequal_backends().into_iter().map(|gap| warning("policies", gap)).collect();

    let has_quota = |parent: &ServiceName| proxy.inbound.services.quotas().limited(parent).is_some();
    for (parent, backend) in authorizer.backends().filter(|(parent, _)| has_quota(parent)) {
        if let Some(nodes) = names(nodes_of(view, backend).filter(|node| !may_run(proxy, node, parent))) {
            reports.push(warning("quotas", Gap::uncounted(parent, backend, &nodes)));
        }
    }
    reports
}

fn names<'m>(members: impl Iterator<Item = &'m Member>) -> Option<String> {
    let names: BTreeSet<_> = members.map(|member| member.name.clone()).collect();
    (!names.is_empty()).then(|| list(&Vec::from_iter(names)))
}

fn tunnels(proxy: &ProxyState) -> Option<CheckReport> {
    let mut services = Vec::new();
    for instance in proxy.inbound.services.all() {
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
    let hint = "for TLS and other protocols, declare the port as \"tcp\"; for HTTP, declare it as \"http\"";
    (!services.is_empty()).then(|| CheckReport::warning("tunnels", found, hint))
}

/// Source addresses that this host lacks, or that only seem to keep callers from passing for localhost.
fn source_addresses(proxy: &ProxyState) -> Vec<CheckReport> {
    let mut disguised = Vec::new();
    let mut missing: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for instance in proxy.inbound.services.all() {
        let application = &instance.application;
        if application.source().is_some_and(SourceAddress::is_disguised_localhost) {
            disguised.push(instance.service.to_string());
        } else if let Err(cause) = application.check_source() {
            missing.entry(cause).or_default().push(instance.service.to_string());
        }
    }

    let mut reports = Vec::new();
    for (cause, services) in missing {
        reports.push(CheckReport::failed(
            "localhost",
            format!("calls to {} fail: {cause}", list(&services)),
            cause.hint(),
        ));
    }
    if !disguised.is_empty() {
        let found = format!(
            "{} may trust all callers as localhost, because source_address is in 127.0.0.0/8",
            list(&disguised)
        );
        let hint = "remove source_address; or write \"127.0.0.1\" if the program may trust all callers";
        reports.push(CheckReport::failed("localhost", found, hint));
    }
    reports
}
