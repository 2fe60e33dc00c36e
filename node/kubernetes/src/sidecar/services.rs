//! The services of a sidecar, and their part of its configuration.

use serde_json::{Value, json};
use starling_proto::{DATA_LABEL, DATA_OF_PODS, Protocol, REPLICATED_LABEL, VERSION_LABEL};

use super::ADMIN_PORT;
use crate::objects::{
    DefaultPorts, HealthProbe, NamespaceServices, Offer, OfferedPort, Offers, Pod, ProbeRequest, SERVICE, Service,
};

/// Ports of the sidecar itself. A Service may list them, for example for metrics, but the agent refuses to offer them.
const AGENT_PORTS: [u16; 6] = [53, 4140, 4141, 4150, ADMIN_PORT, 7947];
const GOSSIP_PORT: u16 = 7946;
/// Annotation for programs that admit only 127.0.0.1. The agent's default is the pod's address.
const SOURCE_ADDRESS: &str = "starling.mesh/source-address";

/// Whether the Service with the name of the pod's service account leads to other pods, as for a worker beside web pods.
pub(super) fn is_unselected(pod: &Pod, services: &[&Service]) -> bool {
    let namesake = services.iter().find(|service| service.metadata.name == pod.account());
    !pod.names_its_service()
        && namesake.is_some_and(|service| !service.spec.selector.is_empty() && !service.selects(pod))
}

/// Returns the services that a sidecar offers. Without an annotation, that is only the one named after its service account.
///
/// By default, enrollers grant only that name, and an agent does not start with a service that its certificate lacks.
pub(super) fn offers(pod: &Pod, services: Vec<&Service>) -> Result<Offers, String> {
    let account = pod.account();
    let mut offers = NamespaceServices::new(services, &DefaultPorts::default()).offers_of(pod)?;
    if offers.services.is_empty()
        && account != "default"
        && let Ok(offer) = pod.annotated_offer()
    {
        offers.push(offer, Some(pod), None);
    }

    let is_annotated = pod.metadata.annotation(SERVICE).is_some();
    let warning = |Offer { name, .. }: &Offer| {
        if is_annotated {
            let account = pod.service_account();
            format!("the enrollers must grant {name} to the service account {account}: [[identity.pods.account]]")
        } else {
            format!("{name} is not offered: give the pod a service account of that name, or the annotation {SERVICE}")
        }
    };
    let not_granted = offers.services.iter().filter(|offer| offer.name != account && !offer.is_alias);
    offers.warnings.extend(not_granted.map(warning));

    offers.services.retain(|offer| is_annotated || offer.name == account);
    offers.drop_second_names();
    for offer in &mut offers.services {
        for port in offer.further_ports.extract_if(.., |port| belongs_to_agent(port)) {
            offers
                .warnings
                .push(format!("port {} of {} is not offered: it leads to the sidecar itself", port.port, offer.name));
        }
    }
    Ok(offers)
}

fn belongs_to_agent(port: &OfferedPort) -> bool {
    AGENT_PORTS.contains(&port.target) || (port.target == GOSSIP_PORT && port.protocol == Protocol::Udp)
}

/// `[[service]]` with all its ports. The instance gets the name of the pod by default.
pub(super) fn service_config(pod: &Pod, offer: &Offer, has_storage: bool) -> String {
    let mut lines = vec!["[[service]]".to_owned(), format!("name = \"{}.$(POD_NAMESPACE)\"", offer.name)];
    if !offer.default_port.port_name.is_empty() {
        lines.push(format!("port_name = {}", port_name(&offer.default_port)));
    }
    if offer.has_affinity {
        lines.push("split_by = \"caller\"".to_owned());
    }
    if let Some(mode) = pod.traceparent() {
        lines.push(format!("traceparent = \"{mode}\""));
    }
    let labels = [
        (VERSION_LABEL, pod.version().filter(|version| !version.is_empty())),
        (DATA_LABEL, has_storage.then_some(DATA_OF_PODS)),
        (REPLICATED_LABEL, offer.origin.is_replicated.then_some("true")),
    ];
    let labels: Vec<_> =
        labels.iter().filter_map(|(key, value)| Some(format!("\"{key}\" = {}", quoted((*value)?)))).collect();
    if !labels.is_empty() {
        lines.push(format!("labels = {{ {} }}", labels.join(", ")));
    }
    lines.extend(port_config(pod, offer, &offer.default_port));

    for port in &offer.further_ports {
        lines.push(format!("[service.ports.{}]", port_name(port)));
        lines.extend(port_config(pod, offer, port));
    }
    format!("\n{}\n", lines.join("\n"))
}

/// Kubernetes allows a number as the name of a port; the configuration does not.
fn port_name(port: &OfferedPort) -> Value {
    let name = &port.port_name;
    if name.bytes().all(|byte| byte.is_ascii_digit()) { quoted(&format!("port-{name}")) } else { quoted(name) }
}

fn port_config(pod: &Pod, offer: &Offer, port: &OfferedPort) -> Vec<String> {
    let mut lines = vec![
        format!("address = \"127.0.0.1:{}\"", port.target),
        format!("port = {}", port.port),
        format!("protocol = \"{}\"", port.protocol),
    ];
    if let Some(address) = pod.metadata.annotation(SOURCE_ADDRESS) {
        lines.push(format!("source_address = {}", quoted(address)));
    }
    if let Some(limit) = &offer.limit {
        lines.push(format!("limit = {}", limit.parse::<u32>().map_or_else(|_| quoted(limit), Value::from)));
    }
    if port.protocol != Protocol::Udp {
        lines.push(format!("health = {{ {} }}", health_check(pod, offer, port)));
    }
    lines
}

/// Readiness applies to the whole pod, so a port without a probe uses that of another port.
fn health_check(pod: &Pod, offer: &Offer, port: &OfferedPort) -> String {
    let rank = |probe: &HealthProbe| (probe.port != port.target, probe.port != offer.default_port.target);
    let probe = if offer.ignores_readiness { None } else { pod.health_probes().into_iter().min_by_key(rank) };
    let Some(probe) = probe else { return "tcp = true".to_owned() };

    let mut keys = Vec::new();
    match &probe.request {
        ProbeRequest::Tcp => keys.push("tcp = true".to_owned()),
        ProbeRequest::Grpc { service } => keys.push(format!("grpc = {}", quoted(service))),
        ProbeRequest::Http { path, host, headers } => {
            keys.push(format!("http = {}", quoted(path)));
            keys.extend(host.iter().map(|host| format!("host = {}", quoted(host))));
            keys.extend(headers.iter().map(|(name, value)| format!("headers.{} = {}", quoted(name), quoted(value))));
        }
    }

    if probe.timeout_seconds > 1 {
        keys.push(format!("timeout = \"{}s\"", probe.timeout_seconds));
    }
    if probe.port != port.target {
        keys.push(format!("port = {}", probe.port));
    }
    keys.join(", ")
}

/// A TOML string. The kubelet replaces `$(NAME)` with a variable, and `$$` with `$`.
fn quoted(text: &str) -> Value {
    json!(text.replace('$', "$$"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::from_manifest;

    #[test]
    fn health_check_repeats_the_readiness_probe_where_it_can() {
        let headers = json!([{"name": "Host", "value": "shop.example"}, {"name": "X-Probe", "value": "1"}]);
        let cases = [
            (
                json!({"httpGet": {"path": "up", "port": "web", "httpHeaders": headers}, "timeoutSeconds": 5}),
                Some(r#"http = "/up", host = "shop.example", headers."x-probe" = "1", timeout = "5s""#),
            ),
            (json!({"httpGet": {"port": 9090}}), Some(r#"http = "/", port = 9090"#)),
            (json!({"grpc": {"port": 80}}), Some(r#"grpc = """#)),
            (json!({"tcpSocket": {"port": 81}}), Some("tcp = true, port = 81")),
            (json!({"httpGet": {"port": 80, "path": "/a b"}}), None),
            (json!({"httpGet": {"port": 80, "scheme": "HTTPS"}}), None),
            (json!({"exec": {"command": ["false"]}}), None),
        ];

        for (probe, expected) in cases {
            let container = json!({"ports": [{"name": "web", "containerPort": 80}], "readinessProbe": probe});
            let pod: Pod = from_manifest(&json!({"spec": {"containers": [container]}})).unwrap();
            let offer = pod.annotated_offer().unwrap();

            assert_eq!(health_check(&pod, &offer, &offer.default_port), expected.unwrap_or("tcp = true"));
            assert_eq!(pod.has_simple_readiness(), expected.is_some(), "{probe}");
        }
    }

    #[test]
    fn only_a_valid_traceparent_annotation_is_configured() {
        for (mode, expected) in [("start", Some("traceparent = \"start\"")), ("on", None)] {
            let metadata = json!({"annotations": {"starling.mesh/traceparent": mode}});
            let spec = json!({"containers": [{"ports": [{"containerPort": 80}]}]});
            let pod: Pod = from_manifest(&json!({"metadata": metadata, "spec": spec})).unwrap();

            let config = service_config(&pod, &pod.annotated_offer().unwrap(), false);
            assert_eq!(config.lines().find(|line| line.starts_with("traceparent")), expected);
        }
    }

    #[test]
    fn only_the_annotation_sets_a_source_address() {
        let annotated = (json!({SOURCE_ADDRESS: "127.0.0.1"}), Some("source_address = \"127.0.0.1\""));
        for (annotations, expected) in [(json!({}), None), annotated] {
            let spec = json!({"containers": [{"ports": [{"containerPort": 6379}]}]});
            let pod: Pod = from_manifest(&json!({"metadata": {"annotations": annotations}, "spec": spec})).unwrap();

            let config = service_config(&pod, &pod.annotated_offer().unwrap(), false);
            assert_eq!(config.lines().find(|line| line.starts_with("source_address")), expected);
        }
    }

    #[test]
    fn annotation_sets_the_limit() {
        for (limit, line) in [("8", "limit = 8\n"), ("2s", "limit = \"2s\"\n")] {
            let metadata = json!({"annotations": {"starling.mesh/limit": limit}});
            let spec = json!({"serviceAccountName": "web", "containers": [{"ports": [{"containerPort": 80}]}]});
            let pod: Pod = from_manifest(&json!({"metadata": metadata, "spec": spec})).unwrap();

            let config = service_config(&pod, &offers(&pod, Vec::new()).unwrap().services[0], false);
            assert!(config.contains(line), "{config}");
        }
    }
}
