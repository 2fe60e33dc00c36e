//! Stops an upgrade from 0.5.0 whose defaults would refuse calls that work now, while the previous agent still serves.
//!
//! The facts come from that agent's state files and metrics. Every remedy is valid in 0.5.0.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context, ensure};
use starling_documents::Store;
use starling_policy::{Caller, Policies, PolicyIndex, Request, ServedPort, Siblings};
use starling_proto::{ServiceName, ServicePatterns, clock, short_list};

use super::predecessor;
use super::rollout::PreviousAgents;
use crate::api::Cluster;
use crate::network_policy::plugin_policy::PluginPolicy;
use crate::network_policy::{NetworkPolicyMode, SavedPolicies, plugin_watch};
use crate::plan::{Plan, Workload};
use crate::settings::Settings;

starling_proto::until_protocol!(
    6,
    "delete this module, `PreviousAgents::arguments`, the chart's new-defaults.yaml, and test_upgrade_defaults.py"
);

/// Maximum number of causes, and of calls for each cause, in the error.
const MAX_NAMES: usize = 10;

/// Fails with the causes and their remedies.
pub(super) async fn check(
    cluster: &Cluster,
    state_dir: &Path,
    settings: Settings,
    previous: &PreviousAgents,
) -> anyhow::Result<()> {
    let Some(saved) = SavedPolicies::peek(state_dir).filter(|saved| saved.plugin_mode.is_none()) else {
        return Ok(());
    };
    let plan = Plan::peek(state_dir);

    let mut calls = BTreeSet::new();
    for port in &previous.admin_ports {
        let metrics = predecessor::metrics(*port).await.context("cannot read the calls of the running agent")?;
        calls.extend(metrics.lines().filter_map(Call::of_metric));
    }
    let plugin_policies = if settings.restricts_by_plugin_policies() {
        plugin_watch::list(cluster).await.context("cannot list the policies of the network plugin")?
    } else {
        Vec::new()
    };
    let index = PolicyIndex::new(stored_policies(state_dir)?);

    let mut causes = changed_settings(settings, &previous.arguments, &saved, &plan);
    causes.extend(inherited_denials(&plan, &index, &calls));
    causes.extend(plugin_denials(&plan, &index, &calls, &plugin_policies));

    ensure!(causes.is_empty(), "this release would refuse calls that work now: {}", numbered(&causes));
    Ok(())
}

fn numbered(causes: &[String]) -> String {
    let causes: Vec<_> = (1..).zip(causes).map(|(number, cause)| format!("({number}) {cause}")).collect();
    short_list(&causes, MAX_NAMES)
}

fn stored_policies(state_dir: &Path) -> anyhow::Result<Policies> {
    let path = state_dir.join("data/documents");
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read.with_context(|| path.display().to_string())?,
    };

    let Some(domain) = starling_documents::mesh_of(&text) else { return Ok(Policies::default()) };
    let (documents, _) = starling_documents::parse(&text, &domain);
    Ok(Policies::of_store(&Store::of_trusted(domain, documents, clock::now_secs())))
}

/// Without a flag, 0.5.0 turns a feature off in an installation that is older than the feature.
fn changed_settings(settings: Settings, arguments: &[String], saved: &SavedPolicies, plan: &Plan) -> Vec<String> {
    let was_automatic = |flag: &str| !arguments.iter().any(|argument| argument.starts_with(flag));
    let mut causes = Vec::new();

    let has_policies = saved.rules.as_ref().is_some_and(|rules| rules.has_policies());
    let starts_enforcing =
        saved.mode == NetworkPolicyMode::Audit && settings.network_policies == NetworkPolicyMode::Enforce;
    if starts_enforcing && has_policies && was_automatic("--network-policies") {
        causes.push(
            "NetworkPolicies are only audited, and would be enforced; set nodeAgent.networkPolicies=audit \
             (--network-policies=audit), and change it after the upgrade"
                .to_owned(),
        );
    }

    // A plan without pods may never have been computed.
    let starts_capturing = plan.cluster.is_none() && !plan.workloads.is_empty() && settings.capture_addresses;
    if starts_capturing && was_automatic("--capture-addresses") {
        causes.push(
            "calls to cluster IPs and pod IPs are direct, and would be captured; set nodeAgent.captureAddresses=false \
             (--capture-addresses=false), and change it after the upgrade"
                .to_owned(),
        );
    }
    causes
}

/// Successful requests, or TCP connections, since the previous agent has started.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Call {
    is_inbound: bool,
    source: Option<ServiceName>,
    service: ServiceName,
}

impl Call {
    fn of_metric(line: &str) -> Option<Self> {
        let (name, rest) = line.split_once('{')?;
        let (labels, count) = rest.split_once('}')?;
        let label = |key: &str| {
            let mut pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
            pairs.find(|(name, _)| *name == key).map(|(_, value)| value.trim_matches('"'))
        };

        let has_worked = match name {
            "starling_requests_total" => matches!(label("status_class")?, "1xx" | "2xx" | "3xx"),
            "starling_tcp_connections_total" => true,
            _ => false,
        };
        if !has_worked || count.trim() == "0" {
            return None;
        }

        Some(Self {
            is_inbound: label("direction")? == "inbound",
            source: label("src").filter(|source| *source != "unknown").and_then(|source| source.parse().ok()),
            service: label("dst").filter(|service| *service != "other")?.parse().ok()?,
        })
    }

    fn describe(&self) -> String {
        let source = self.source.as_ref().map_or_else(|| "unknown".to_owned(), ToString::to_string);
        format!("{source} -> {}", self.service)
    }
}

/// The ports at which a pod offers `service`, each with its siblings.
fn ports_of(pod: &Workload, service: &ServiceName) -> Vec<(ServedPort, Vec<ServedPort>)> {
    let mut sockets = Siblings::default();
    let mut own = Vec::new();
    for offer in &pod.offers {
        for (index, port) in std::iter::once(&offer.default_port).chain(&offer.further_ports).enumerate() {
            let target = Some(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port.target)));
            let further_name = (index > 0).then(|| port.port_name.as_str().into());

            for name in offer.services(&pod.namespace) {
                let further_name = Option::clone(&further_name);
                let served = ServedPort { service: name, number: port.port, protocol: port.protocol, further_name };
                if served.service == *service {
                    own.push((served.clone(), target));
                }
                sockets.insert(served, target);
            }
        }
    }

    let with_siblings = |(port, target): (ServedPort, _)| {
        let siblings = sockets.of(&port, target);
        (port, siblings)
    };
    own.into_iter().map(with_siblings).collect()
}

/// The calls that a sibling in another namespace denies. The metrics have no ports and paths, so a call counts as a
/// connection, and as denied if it is denied at all ports.
fn inherited_denials(plan: &Plan, index: &PolicyIndex, calls: &BTreeSet<Call>) -> BTreeSet<String> {
    let any_service: ServicePatterns = "*/*".parse().into_iter().collect();
    let mut causes = BTreeSet::new();

    for call in calls.iter().filter(|call| call.is_inbound) {
        let caller = call.source.as_ref().map_or(Caller::AnyOf(&any_service), Caller::Service);
        for pod in plan.workloads.values() {
            let denial = |(port, siblings): &(ServedPort, Vec<ServedPort>)| {
                index.denial_since_upgrade(port, siblings, &Request::new(caller, b"", b"", port.number))
            };
            let denials: Option<Vec<_>> = ports_of(pod, &call.service).iter().map(denial).collect();

            if let Some(denial) = denials.unwrap_or_default().first() {
                let own_policy = format!("or give {} an Allow policy for all its callers", call.service);
                causes.insert(format!("{}: {denial}, {own_policy}", call.describe()));
            }
        }
    }
    causes
}

/// The calls that would lack the Allow rule which a plugin policy requires.
fn plugin_denials(plan: &Plan, index: &PolicyIndex, calls: &BTreeSet<Call>, policies: &[PluginPolicy]) -> Vec<String> {
    // A working call to a service with an Allow policy has a rule.
    let is_open = |pod: &Workload, service: &ServiceName| {
        let ports = ports_of(pod, service);
        if !ports.is_empty() {
            return ports.iter().any(|(port, siblings)| !index.for_port(port, siblings).has_allow_policy());
        }

        let names: BTreeSet<_> =
            pod.names.iter().filter_map(|name| ServiceName::try_new(&pod.namespace, name).ok()).collect();
        names.contains(service) && !index.for_pod(&names, &[]).has_allow_policy()
    };
    let is_refused = |policy: &PluginPolicy, call: &Call| {
        if call.is_inbound {
            let mut pods = plan.workloads.values().filter(|pod| pod.has_sandbox);
            return pods.any(|pod| policy.restricts_ingress(&pod.namespace) && is_open(pod, &call.service));
        }

        call.source.as_ref().is_some_and(|source| policy.restricts_egress(source.namespace()))
            && !index.policies().has_allow_policy(&call.service)
    };

    let mut causes = Vec::new();
    for policy in policies {
        let refused: BTreeSet<_> = calls.iter().filter(|call| is_refused(policy, call)).map(Call::describe).collect();
        if !refused.is_empty() {
            let refused = short_list(&Vec::from_iter(refused), MAX_NAMES);
            let value = "nodeAgent.pluginPolicies=bypass does so for all such policies";
            causes.push(format!("{refused}: {}; {}; {value}", policy.effect(), policy.hint()));
        }
    }
    causes
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_policy::AuthorizationPolicy;

    use super::*;

    /// A node with one pod, whose Service `db` in `shop` also serves `db` of the namespace `default`.
    fn plan() -> Plan {
        let offer = json!({"name": "db", "port": 5432, "target": 5432, "protocol": "tcp", "ignores_readiness": false});
        let mut pod: Workload =
            serde_json::from_value(json!({"namespace": "shop", "has_sandbox": true, "offers": [offer]})).unwrap();
        pod.offers[0].origin.also_serves = "db".parse().ok();

        Plan { workloads: [("1".to_owned(), pod)].into(), ..Plan::default() }
    }

    fn allowing(namespace: &str, service: &str, caller: &str) -> PolicyIndex {
        let spec = json!({"services": [service], "rules": [{"from": [{"service": caller}]}]});
        PolicyIndex::new(Policies::default().with(AuthorizationPolicy::new(namespace, service, "", &spec)))
    }

    fn connections(direction: &str, source: &str, service: &str) -> BTreeSet<Call> {
        let line =
            format!(r#"starling_tcp_connections_total{{direction="{direction}",src="{source}",dst="{service}"}} 3"#);
        [Call::of_metric(&line).unwrap()].into()
    }

    #[test]
    fn only_successful_requests_count_as_calls() {
        for (class, count, is_call) in [("2xx", 5, true), ("2xx", 0, false), ("4xx", 5, false)] {
            let labels = format!(r#"direction="inbound",src="web",dst="db",method="GET",status_class="{class}""#);
            assert_eq!(Call::of_metric(&format!("starling_requests_total{{{labels}}} {count}")).is_some(), is_call);
        }
    }

    #[test]
    fn setting_that_was_off_by_age_must_be_kept_explicitly() {
        let rules = json!({"policies": {"shop": {"deny-all": {}}}});
        let saved: SavedPolicies = serde_json::from_value(json!({"mode": "audit", "rules": rules})).unwrap();
        let causes = |settings, arguments: &[&str]| {
            let arguments: Vec<_> = arguments.iter().map(ToString::to_string).collect();
            changed_settings(settings, &arguments, &saved, &plan())
        };

        let automatic = causes(Settings::default(), &[]);
        assert!(automatic[0].contains("networkPolicies=audit") && automatic[1].contains("captureAddresses=false"));

        let kept =
            Settings { capture_addresses: false, network_policies: NetworkPolicyMode::Audit, ..Settings::default() };
        assert_eq!(causes(kept, &[]), [""; 0]);
        assert_eq!(causes(Settings::default(), &["--network-policies=audit", "--capture-addresses=false"]), [""; 0]);
    }

    #[test]
    fn caller_of_a_second_name_is_listed_until_the_policy_admits_it() {
        let calls = connections("inbound", "job.staging", "db.shop");

        let causes = inherited_denials(&plan(), &allowing("default", "db", "web"), &calls);
        assert!(causes.first().unwrap().contains("{ from: [{ service: job.staging }] }"), "{causes:?}");

        assert!(inherited_denials(&plan(), &allowing("default", "db", "job.staging"), &calls).is_empty());
    }

    #[test]
    fn call_under_a_plugin_policy_is_listed_until_it_has_an_allow_rule() {
        let policy = |spec: Value| {
            let metadata = json!({"namespace": "shop", "name": "lock"});
            PluginPolicy::of_object(&json!({"kind": "CiliumNetworkPolicy", "metadata": metadata, "spec": spec}))
                .unwrap()
        };
        let ingress = [policy(json!({"ingress": [{}]}))];
        let egress = [policy(json!({"egress": [{}]}))];
        let open = PolicyIndex::new(Policies::default());

        let inbound = connections("inbound", "web", "db.shop");
        assert!(plugin_denials(&plan(), &open, &inbound, &ingress)[0].starts_with("web -> db.shop: "));
        assert!(plugin_denials(&plan(), &open, &inbound, &egress).is_empty());
        assert!(plugin_denials(&plan(), &allowing("shop", "db", "web.default"), &inbound, &ingress).is_empty());

        let outbound = connections("outbound", "db.shop", "backup");
        assert!(plugin_denials(&plan(), &open, &outbound, &egress)[0].starts_with("db.shop -> backup: "));
        assert!(plugin_denials(&plan(), &allowing("default", "backup", "db.shop"), &outbound, &egress).is_empty());
    }
}
