//! The fields of Kubernetes objects that the mesh reads, its labels and annotations, and the services that a pod offers.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use starling_proto::{Protocol, ServiceName, serde_error};

const PREFIX: &str = "starling.mesh/";
/// Label of pods and namespaces: `enabled` for the node agent, `sidecar` for the webhook. That of a pod comes first.
pub(crate) const INJECT: &str = "starling.mesh/inject";
/// Label of a pod that has a sidecar.
pub(crate) const SIDECAR: &str = "starling.mesh/sidecar";
/// Annotations of a pod that name its service, in place of the Services that select it.
pub(crate) const SERVICE: &str = "starling.mesh/service";
const PORT: &str = "starling.mesh/port";
const PROTOCOL: &str = "starling.mesh/protocol";
/// Annotation of a pod: ports that stay open for direct connections although a policy protects their service.
const OPEN_PORTS: &str = "starling.mesh/open-ports";
/// Annotation or label of a Service whose pods are outside the mesh.
const EXPORT: &str = "starling.mesh/export";
/// Annotation of a Service without a selector: the service of the mesh that it leads to.
pub(crate) const IMPORT: &str = "starling.mesh/import";

/// Ports of protocols in which the server speaks first, or that are not HTTP: SMTP, `MySQL`, `PostgreSQL`, Redis, Memcached.
const OPAQUE_PORTS: [u16; 6] = [25, 587, 3306, 5432, 6379, 11211];

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) uid: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// Only those of the mesh: others can be large.
    #[serde(deserialize_with = "own_annotations")]
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) deletion_timestamp: Option<String>,
}

impl Metadata {
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.get(key).map(|value| value.trim())
    }
}

/// Reads an object as users write it. Templates leave keys without a value, which the API server takes as absent.
pub(crate) fn from_manifest<T: DeserializeOwned>(manifest: &Value) -> Result<T, String> {
    fn remove_nulls(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.retain(|_, field| !field.is_null());
                fields.values_mut().for_each(remove_nulls);
            }
            Value::Array(entries) => entries.iter_mut().for_each(remove_nulls),
            _ => {}
        }
    }
    let mut manifest = manifest.clone();
    remove_nulls(&mut manifest);
    serde_json::from_value(manifest).map_err(|error| serde_error::describe(&error))
}

fn own_annotations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    let mut annotations = BTreeMap::<String, String>::deserialize(deserializer)?;
    annotations.retain(|key, _| key.starts_with(PREFIX));
    Ok(annotations)
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Namespace {
    pub(crate) metadata: Metadata,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Pod {
    pub(crate) metadata: Metadata,
    pub(crate) spec: PodSpec,
    pub(crate) status: PodStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) host_network: bool,
    service_account_name: String,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    readiness_gates: Vec<ReadinessGate>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ReadinessGate {
    condition_type: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    ports: Vec<ContainerPort>,
    readiness_probe: Option<Probe>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    name: String,
    container_port: u16,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Probe {
    http_get: Option<HttpProbe>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct HttpProbe {
    path: String,
    port: Option<Port>,
    scheme: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct PodStatus {
    phase: String,
    #[serde(rename = "podIP")]
    pub(crate) ip: String,
    conditions: Vec<Condition>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged, expecting = "a port is a name, or a number up to 65535")]
enum Port {
    Number(u16),
    Name(String),
}

/// A port of a pod that is a service of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    /// Name of the service in the pod's namespace.
    pub(crate) name: String,
    /// Port that callers use.
    pub(crate) port: u16,
    /// Port of the pod.
    pub(crate) target: u16,
    pub(crate) protocol: Protocol,
    /// The Service also leads to pods that are not ready.
    pub(crate) ignores_readiness: bool,
}

impl Pod {
    pub(crate) fn account(&self) -> &str {
        Some(self.spec.service_account_name.as_str()).filter(|name| !name.is_empty()).unwrap_or("default")
    }

    pub(crate) fn has_finished(&self) -> bool {
        matches!(&*self.status.phase, "Succeeded" | "Failed")
    }

    /// The condition `Ready` is not used: the control plane clears it for all pods of a node that it cannot reach.
    pub(crate) fn is_ready(&self) -> bool {
        let is_true = |kind: &str| self.status.conditions.iter().any(|one| one.r#type == kind && one.status == "True");
        is_true("ContainersReady") && self.spec.readiness_gates.iter().all(|gate| is_true(&gate.condition_type))
    }

    pub(crate) fn version(&self) -> Option<&str> {
        self.metadata.label("version").or_else(|| self.metadata.label("app.kubernetes.io/version"))
    }

    fn ports(&self) -> impl Iterator<Item = &ContainerPort> {
        self.spec.containers.iter().chain(&self.spec.init_containers).flat_map(|container| &container.ports)
    }

    fn resolve(&self, port: &Port) -> Option<u16> {
        match port {
            Port::Number(number) => Some(*number),
            Port::Name(name) => self.ports().find(|port| port.name == *name).map(|port| port.container_port),
        }
    }

    /// Path of the readiness probe over HTTP at a port.
    pub(crate) fn probe_path(&self, port: u16) -> Option<&str> {
        let mut probes = self.spec.containers.iter().filter_map(|one| one.readiness_probe.as_ref()?.http_get.as_ref());
        let is_for_port = |probe: &&HttpProbe| probe.port.as_ref().and_then(|named| self.resolve(named)) == Some(port);
        let probe = probes.find(is_for_port).filter(|probe| probe.scheme != "HTTPS")?;
        Some(if probe.path.starts_with('/') { &probe.path } else { "/" })
    }

    /// The ports of [`OPEN_PORTS`]. Entries that are no port are ignored: that port stays shut.
    pub(crate) fn open_ports(&self) -> Vec<u16> {
        let list = self.metadata.annotation(OPEN_PORTS).unwrap_or_default();
        list.split(',').filter_map(|port| port.trim().parse().ok()).collect()
    }

    /// The service of its annotations, else the ports of the Services that select it.
    pub(crate) fn offers<'s>(&self, services: impl Iterator<Item = &'s Service>) -> Result<Vec<Offer>, String> {
        if [SERVICE, PORT].iter().any(|key| self.metadata.annotations.contains_key(*key)) {
            return self.annotated_offer().map(|offer| vec![offer]);
        }
        let mut offers: Vec<Offer> = services.flat_map(|service| service.offers_of(self)).collect();
        if let (Some(protocol), Some(first)) = (self.annotated_protocol()?, offers.first_mut()) {
            first.protocol = protocol;
        }
        Ok(offers)
    }

    /// The name defaults to the service account, and the port to the first one of the containers.
    pub(crate) fn annotated_offer(&self) -> Result<Offer, String> {
        let text = self.metadata.annotation(SERVICE).unwrap_or_else(|| self.account());
        // Manifests often get their namespace later.
        let is_own = |namespace: &str| self.metadata.namespace.is_empty() || self.metadata.namespace == namespace;
        let name = match text.split_once('.') {
            Some((name, namespace)) if is_own(namespace) => name,
            Some(_) => return Err(format!("{SERVICE}: '{text}' is not a service of the pod's namespace")),
            None => text,
        };
        ServiceName::try_new("default", name).map_err(|error| format!("{SERVICE}: {error}"))?;
        let (port, target) = if let Some(text) = self.metadata.annotation(PORT) {
            let (port, target) = text.split_once(':').unwrap_or((text, text));
            let number = |part: &str| part.parse().ok().or_else(|| self.resolve(&Port::Name(part.to_owned())));
            let ports = number(port).zip(number(target)).filter(|(port, target)| *port > 0 && *target > 0);
            ports.ok_or_else(|| format!("{PORT}: '{text}' is not a port; write \"8080\" or \"80:8080\""))?
        } else {
            let first = self.ports().next().map(|port| (port.container_port, port.container_port));
            first.ok_or_else(|| format!("no container declares a port; write the annotation {PORT}"))?
        };
        let port_name = self.ports().find(|port| port.container_port == target).map_or("", |port| &port.name);
        let protocol = self.annotated_protocol()?.unwrap_or_else(|| protocol_of(port_name, target));
        Ok(Offer { name: name.to_owned(), port, target, protocol, ignores_readiness: false })
    }

    fn annotated_protocol(&self) -> Result<Option<Protocol>, String> {
        let parsed = self.metadata.annotation(PROTOCOL).map(str::parse::<Protocol>).transpose();
        parsed.map_err(|error| format!("{PROTOCOL}: {error}"))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) metadata: Metadata,
    pub(crate) spec: ServiceSpec,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    pub(crate) selector: BTreeMap<String, String>,
    pub(crate) ports: Vec<ServicePort>,
    #[serde(rename = "clusterIP")]
    pub(crate) cluster_ip: String,
    publish_not_ready_addresses: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServicePort {
    pub(crate) name: String,
    pub(crate) port: u16,
    target_port: Option<Port>,
    pub(crate) protocol: String,
    app_protocol: Option<String>,
}

impl Service {
    /// The ports that it leads to at a pod; none unless it selects the pod.
    pub(crate) fn offers_of(&self, pod: &Pod) -> Vec<Offer> {
        let selector = &self.spec.selector;
        let selects = selector.iter().all(|(key, value)| pod.metadata.labels.get(key) == Some(value));
        if selects && !selector.is_empty() { self.offers(Some(pod)) } else { Vec::new() }
    }

    /// An imported Service leads into the mesh, so exporting it would be a loop.
    pub(crate) fn is_exported(&self) -> bool {
        let value = self.metadata.annotation(EXPORT).or_else(|| self.metadata.label(EXPORT));
        value == Some("enabled") && self.metadata.annotation(IMPORT).is_none()
    }

    /// A service of the mesh has one port: the first is `NAME`, each other one `NAME-PORTNAME`. Without `pod`, the
    /// target is the Service itself.
    pub(crate) fn offers(&self, pod: Option<&Pod>) -> Vec<Offer> {
        let offer = |(index, port): (usize, &ServicePort)| {
            let target = match (pod, &port.target_port) {
                (Some(pod), Some(target)) => pod.resolve(target)?,
                _ => port.port,
            };
            let protocol = match &*port.protocol {
                "UDP" => Protocol::Udp,
                "SCTP" => return None,
                _ => protocol_of(port.app_protocol.as_ref().unwrap_or(&port.name), port.port),
            };
            let name = &self.metadata.name;
            let name = if index == 0 { name.clone() } else { format!("{name}-{}", port.name) };
            let ignores_readiness = self.spec.publish_not_ready_addresses;
            Some(Offer { name, port: port.port, target, protocol, ignores_readiness })
        };
        self.spec.ports.iter().enumerate().filter_map(offer).collect()
    }
}

/// The protocol of an `appProtocol` or of a port name such as `grpc-api`, as Istio reads them.
fn protocol_of(name: &str, port: u16) -> Protocol {
    let name = name.trim_start_matches("kubernetes.io/").to_ascii_lowercase();
    match name.split('-').next().unwrap_or_default() {
        // gRPC-Web is HTTP/1.1.
        "grpc" if name.starts_with("grpc-web") => Protocol::Http,
        "http" | "ws" => Protocol::Http,
        "http2" | "h2c" => Protocol::Http2,
        "grpc" => Protocol::Grpc,
        "tcp" | "tls" | "https" | "wss" | "mongo" | "mysql" | "redis" | "postgres" | "postgresql" => Protocol::Tcp,
        _ if OPAQUE_PORTS.contains(&port) => Protocol::Tcp,
        _ => Protocol::Detect,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(annotations: &Value) -> Pod {
        let metadata = json!({"namespace": "shop", "labels": {"app": "orders"}, "annotations": annotations});
        let ports = json!([{"name": "web", "containerPort": 8080}, {"name": "grpc", "containerPort": 9000}]);
        from_manifest(&json!({"metadata": metadata, "spec": {"containers": [{"ports": ports}]}})).unwrap()
    }

    fn summary(offers: Result<Vec<Offer>, String>) -> Vec<String> {
        let line = |one: Offer| format!("{} {}:{} {}", one.name, one.port, one.target, one.protocol);
        offers.unwrap().into_iter().map(line).collect()
    }

    #[test]
    fn each_port_of_a_selecting_service_is_offered() {
        let service = |name: &str, selector: Value| -> Service {
            let ports = json!([
                {"name": "http", "port": 80, "targetPort": "web"},
                {"name": "api", "port": 90, "targetPort": 9000, "appProtocol": "kubernetes.io/h2c"},
                {"name": "db", "port": 5432},
                {"name": "logs", "port": 514, "protocol": "UDP"},
                {"name": "other", "port": 81, "targetPort": "of-another-version"},
            ]);
            from_manifest(&json!({"metadata": {"name": name}, "spec": {"selector": selector, "ports": ports}})).unwrap()
        };
        let services =
            [service("orders", json!({"app": "orders"})), service("a", json!({"app": "a"})), service("b", Value::Null)];
        assert_eq!(
            summary(pod(&Value::Null).offers(services.iter())),
            ["orders 80:8080 http", "orders-api 90:9000 http2", "orders-db 5432:5432 tcp", "orders-logs 514:514 udp"]
        );
    }

    #[test]
    fn annotations_name_a_service() {
        let offers = |annotations: Value| pod(&annotations).offers([].iter());
        assert_eq!(summary(offers(json!({SERVICE: "api"}))), ["api 8080:8080 detect"]);
        assert_eq!(summary(offers(json!({SERVICE: "api.shop", PORT: "80:grpc"}))), ["api 80:9000 grpc"]);
        assert_eq!(summary(offers(json!({PORT: "7", PROTOCOL: "tcp"}))), ["default 7:7 tcp"]);
        for wrong in [json!({PORT: "0"}), json!({PORT: "x"}), json!({SERVICE: "A\""}), json!({PROTOCOL: "ftp"})] {
            assert!(offers(wrong.clone()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn pod_cannot_offer_a_service_of_another_namespace() {
        let refused = pod(&json!({SERVICE: "payments.bank"})).offers([].iter()).unwrap_err();
        assert!(refused.contains("not a service of the pod's namespace"), "{refused}");
    }

    #[test]
    fn pod_of_an_unreachable_node_stays_ready() {
        let with = |conditions: Value, gates: Value| {
            let pod = json!({"spec": {"readinessGates": gates}, "status": {"conditions": conditions}});
            from_manifest::<Pod>(&pod).unwrap().is_ready()
        };
        let unreachable = json!([{"type": "Ready", "status": "False"}, {"type": "ContainersReady", "status": "True"}]);
        assert!(with(unreachable.clone(), Value::Null));
        assert!(!with(unreachable, json!([{"conditionType": "balancer"}])));
        assert!(!with(json!([{"type": "ContainersReady", "status": "False"}]), Value::Null));
    }
}
