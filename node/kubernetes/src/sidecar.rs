//! Adds an agent to a pod, as a native sidecar that passes the Pod Security level `restricted`.
//!
//! Without privileges there are no redirects. The other containers get a `resolv.conf` that names the agent, which
//! listens on the virtual IP of each service that they look up.

mod containers;
mod ingress;
mod names;
mod own_pod;
pub(crate) mod protocol;
mod runtime;
mod services;

use serde_json::{Map, Value, json};
use starling_documents::PublicKey;
use starling_proto::Seed;

use self::containers::needs_readiness;
pub use self::runtime::SidecarOptions;
use self::services::{is_unselected, offers};
use crate::network_policy::rules::Rules;
use crate::objects::{INJECT, Offers, Pod, SIDECAR, Service, from_manifest};

const CONTAINER: &str = "starling";
const CAPTURE_CONTAINER: &str = "starling-capture";
const TOKEN_VOLUME: &str = "starling-token";
const DATA_VOLUME: &str = "starling-data";
/// A volume in manifests that 0.3.0 or earlier has injected.
const IDENTITY_VOLUME: &str = "starling-identity";
/// The Cluster Autoscaler keeps the node of a pod with an `emptyDir` on disk, unless this annotation lists the volume.
const EVICTABLE_VOLUMES: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
/// Annotation of a pod: `nftables` adds an init container with `NET_ADMIN` that redirects virtual IPs.
const CAPTURE: &str = "starling.mesh/capture";
const ADMIN_PORT: u16 = 4191;
/// A sysctl that Kubernetes counts as safe. The agent needs port 53, and those of services.
const UNPRIVILEGED_PORTS: &str = "net.ipv4.ip_unprivileged_port_start";

/// Settings of the sidecars.
#[derive(Debug, Clone)]
pub struct Sidecar {
    /// Container image.
    pub image: String,
    /// Nodes to join through.
    pub seeds: Vec<Seed>,
    /// Fingerprint of the mesh.
    pub fingerprint: String,
    /// Domain of the mesh.
    pub suffix: String,
    /// TOML that is added to the configuration.
    pub config: String,
    /// Full DNS name of the chart's webhook, which reports Services and readiness.
    pub webhook: Option<String>,
    /// Fields that are merged into the container.
    pub container: Map<String, Value>,
    /// Names of the Secrets that the pod needs to pull the image.
    pub image_pull_secrets: Vec<String>,
}

/// The known facts about the environment in which a pod will run. Only the webhook knows the pod's cluster.
#[derive(Default)]
pub(crate) struct Destination<'d> {
    pub(crate) namespace: &'d str,
    /// The pod's `StatefulSet` adds volume claims.
    pub(crate) has_claims: bool,
    /// Set if the namespace restricts users.
    pub(crate) user: Option<u32>,
    /// The key with which the webhook signs network policies.
    pub(crate) rules_key: Option<PublicKey>,
    pub(crate) enforced_rules: Option<&'d Rules>,
}

/// Result of [`Sidecar::inject_all`].
#[derive(Debug, Default)]
pub struct Injected {
    /// Number of pods and pod templates that have a sidecar now.
    pub pods: usize,
    /// Each warning begins with the kind and the name of its object.
    pub warnings: Vec<String>,
}

impl Sidecar {
    /// Adds the sidecar to all pods and pod templates in manifests. The Services among them give the ports.
    pub fn inject_all(&self, manifests: &mut [Value]) -> Result<Injected, String> {
        let mut objects = Vec::new();
        for manifest in manifests {
            if manifest["items"].is_array() {
                objects.extend(manifest["items"].as_array_mut().into_iter().flatten());
            } else {
                objects.push(manifest);
            }
        }

        let services = objects.iter().filter(|object| object["kind"] == "Service" && object["apiVersion"] == "v1");
        let services = services.map(|object| from_manifest(object).map_err(|error| describe(object, &error)));
        let services: Vec<Service> = services.collect::<Result<_, _>>()?;

        let mut injected = Injected::default();
        for object in objects {
            let header = json!({"kind": object["kind"], "metadata": object["metadata"]});
            let is_pod = object["kind"] == "Pod";
            let has_claims = object["spec"]["volumeClaimTemplates"].get(0).is_some();

            let paths = ["", "/spec/template", "/spec/jobTemplate/spec/template"];
            let paths = if is_pod { &paths[..] } else { &paths[1..] };
            let path = paths.iter().find(|path| object.pointer(&format!("{path}/spec/containers")).is_some());
            let Some(pod) = path.and_then(|path| object.pointer_mut(path)) else { continue };

            let namespace = header["metadata"]["namespace"].as_str().unwrap_or_default();
            let neighbours = services.iter().filter(|service| service.metadata.namespace == namespace);
            let warnings = self
                .inject(pod, &Destination { namespace, has_claims, ..Destination::default() }, neighbours)
                .map_err(|error| describe(&header, &error))?;

            injected.pods += usize::from(pod["metadata"]["labels"][SIDECAR].is_string());
            injected.warnings.extend(warnings.iter().map(|warning| describe(&header, warning)));
        }
        Ok(injected)
    }

    /// Adds the sidecar to one pod or template, in place of an earlier one. Returns warnings.
    pub(crate) fn inject<'s>(
        &self,
        manifest: &mut Value,
        to: &Destination<'_>,
        services: impl Iterator<Item = &'s Service>,
    ) -> Result<Vec<String>, String> {
        let original: Pod = from_manifest(manifest)?;
        if original.metadata.label(INJECT) == Some("disabled") {
            return Ok(Vec::new());
        }
        if original.spec.host_network {
            return Ok(vec!["no sidecar: the pod has the network of its node".to_owned()]);
        }

        // `kubectl debug --copy-to` removes labels and annotations, so that the copy gets no calls.
        let has_label = original.metadata.label(SIDECAR).is_some();
        let has_volumes = [TOKEN_VOLUME, DATA_VOLUME].iter().all(|volume| has_entry(manifest, "volumes", volume));
        let is_copy = has_volumes && !has_label;
        let has_capture = match original.metadata.annotation(CAPTURE) {
            None => is_copy && has_entry(manifest, "initContainers", CAPTURE_CONTAINER),
            Some("nftables") => true,
            Some(other) => return Err(format!("{CAPTURE}: '{other}' is not valid; write \"nftables\"")),
        };
        remove_sidecar(manifest, has_label || is_copy)?;

        let mut pod: Pod = from_manifest(manifest)?;
        to.namespace.clone_into(&mut pod.metadata.namespace);
        let services: Vec<_> = services.collect();
        let mut offers = if is_copy { Offers::default() } else { offers(&pod, services.clone())? };
        if is_copy {
            offers.warnings.push(format!("it offers no service: it is a copy of a pod, without the label {SIDECAR}"));
        }
        if self.webhook.is_none() && !offers.services.is_empty() && is_unselected(&pod, &services) {
            offers.services.clear();
            offers.warnings.push(format!("it offers no service: the Service {} does not select it", pod.account()));
        }
        if self.webhook.is_none() && needs_readiness(&pod, &offers.services) {
            let warning =
                "it can get calls while it is not ready, because a sidecar cannot repeat its probes; add --webhook";
            offers.warnings.push(warning.to_owned());
        }

        let container = self.container(&pod, &offers.services, &services, to);
        let capture = has_capture.then(|| self.capture_container(&container));
        mark(field(manifest, "metadata")?)?;

        let spec = field(manifest, "spec")?;
        let resolver = json!({"name": "starling-run", "mountPath": "/etc/resolv.conf", "subPath": "resolv.conf", "readOnly": true});
        for key in ["initContainers", "containers"] {
            for container in list(spec, key)? {
                add_missing(list(container, "volumeMounts")?, "mountPath", resolver.clone());
            }
        }
        // The sidecar starts first, so that the other init containers reach the mesh.
        list(spec, "initContainers")?.splice(..0, [container].into_iter().chain(capture));
        let sysctls = list(field(spec, "securityContext")?, "sysctls")?;
        add_missing(sysctls, "name", json!({"name": UNPRIVILEGED_PORTS, "value": "0"}));
        for name in &self.image_pull_secrets {
            add_missing(list(spec, "imagePullSecrets")?, "name", json!({"name": name}));
        }

        let own = self.volumes();
        let volumes = list(spec, "volumes")?;
        volumes.retain(|volume| {
            volume["name"] != IDENTITY_VOLUME && own.iter().all(|added| added["name"] != volume["name"])
        });
        volumes.extend(own);
        Ok(offers.warnings)
    }
}

/// Whether a pod has a complete sidecar.
pub(crate) fn is_injected(manifest: &Value) -> bool {
    manifest["metadata"]["labels"][SIDECAR].is_string() && has_entry(manifest, "initContainers", CONTAINER)
}

fn has_entry(manifest: &Value, key: &str, name: &str) -> bool {
    manifest["spec"][key].as_array().is_some_and(|entries| entries.iter().any(|entry| entry["name"] == name))
}

fn remove_sidecar(manifest: &mut Value, was_injected: bool) -> Result<(), String> {
    for name in [CONTAINER, CAPTURE_CONTAINER] {
        if has_entry(manifest, "containers", name) || (!was_injected && has_entry(manifest, "initContainers", name)) {
            return Err(format!("the pod has another container called {name}"));
        }
        list(field(manifest, "spec")?, "initContainers")?.retain(|container| container["name"] != name);
    }
    Ok(())
}

fn mark(metadata: &mut Value) -> Result<(), String> {
    *field(field(metadata, "labels")?, SIDECAR)? = "injected".into();

    let annotation = field(field(metadata, "annotations")?, EVICTABLE_VOLUMES)?;
    let listed = annotation.as_str().unwrap_or_default().split(',');
    let volumes: Vec<_> = listed.filter(|name| !name.is_empty() && *name != DATA_VOLUME).chain([DATA_VOLUME]).collect();
    *annotation = volumes.join(",").into();
    Ok(())
}

fn describe(object: &Value, what: &impl std::fmt::Display) -> String {
    let text = |value: &Value| value.as_str().unwrap_or("?").to_owned();
    format!("{} {}: {what}", text(&object["kind"]), text(&object["metadata"]["name"]))
}

/// A field of an object, which is created if it is missing.
fn field<'v>(object: &'v mut Value, key: &str) -> Result<&'v mut Value, String> {
    if object.is_object() || object.is_null() {
        Ok(&mut object[key])
    } else {
        Err(format!("'{key}' is not in an object"))
    }
}

fn list<'v>(object: &'v mut Value, key: &str) -> Result<&'v mut Vec<Value>, String> {
    let value = field(object, key)?;
    if value.is_null() {
        *value = json!([]);
    }
    value.as_array_mut().ok_or_else(|| format!("'{key}' is not a list"))
}

fn add_missing(list: &mut Vec<Value>, key: &str, entry: Value) {
    if list.iter().all(|other| other[key] != entry[key]) {
        list.push(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sidecar() -> Sidecar {
        let seeds = vec!["10.0.0.1:7947".parse().unwrap()];
        let image = "starling:1".to_owned();
        let suffix = "mesh".to_owned();
        Sidecar {
            image,
            seeds,
            fingerprint: "ab".repeat(32),
            suffix,
            config: String::new(),
            webhook: None,
            container: Map::new(),
            image_pull_secrets: Vec::new(),
        }
    }

    fn manifests(account: &str) -> Vec<Value> {
        let container = json!({"name": "app", "readinessProbe": {"httpGet": {"path": "/up?\"$(A)", "port": 8080}}});
        let spec =
            json!({"serviceAccountName": account, "containers": [container], "initContainers": [{"name": "init"}]});
        let template = json!({"metadata": {"labels": {"app": "orders"}}, "spec": spec});
        let service =
            json!({"selector": {"app": "orders"}, "ports": [{"name": "http", "port": 80, "targetPort": 8080}]});
        vec![
            json!({"kind": "Deployment", "metadata": {"name": "orders"}, "spec": {"template": template}}),
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "orders"}, "spec": service}),
        ]
    }

    #[test]
    fn sidecar_starts_first_and_offers_the_service_of_the_file() {
        let mut manifests = manifests("orders");
        assert_eq!(sidecar().inject_all(&mut manifests).unwrap().warnings, [""; 0]);
        let containers = &manifests[0]["spec"]["template"]["spec"]["initContainers"];
        let config = containers[0]["args"][2].as_str().unwrap();
        assert!(config.contains("address = \"127.0.0.1:8080\"\nport = 80\nprotocol = \"http\"\n"), "{config}");
        assert!(config.contains(r#"health = { http = "/up?\"$$(A)" }"#), "{config}");
        assert_eq!(containers[1]["volumeMounts"][0]["mountPath"], "/etc/resolv.conf");
    }

    #[test]
    fn sidecar_offers_all_ports_with_the_readiness_of_the_pod() {
        let mut manifests = manifests("orders");
        manifests[1]["spec"]["sessionAffinity"] = "ClientIP".into();
        manifests[1]["spec"]["ports"].as_array_mut().unwrap().push(json!({"name": "sql", "port": 5432}));
        assert_eq!(sidecar().inject_all(&mut manifests).unwrap().warnings, [""; 0]);

        let config = manifests[0]["spec"]["template"]["spec"]["initContainers"][0]["args"][2].as_str().unwrap();
        let (default, further) = config.split_once("[service.ports.\"sql\"]\n").unwrap();
        assert!(default.contains("port_name = \"http\"\nsplit_by = \"caller\"\n"), "{config}");
        assert!(further.starts_with("address = \"127.0.0.1:5432\"\nport = 5432\nprotocol = \"tcp\"\n"), "{config}");
        assert!(further.ends_with(", port = 8080 }\n"), "{config}");
    }

    #[test]
    fn ports_that_the_agent_would_refuse_are_renamed_or_left_out() {
        let mut manifests = manifests("orders");
        manifests[1]["spec"]["ports"] = json!([{"name": "80", "port": 80}, {"name": "mesh", "port": ADMIN_PORT}]);
        let warnings = sidecar().inject_all(&mut manifests).unwrap().warnings;

        let injected = manifests[0].to_string();
        assert!(injected.contains("port-80") && !injected.contains("service.ports"), "{injected}");
        assert!(warnings[0].contains("port 4191 of orders is not offered"), "{warnings:?}");
    }

    #[test]
    fn probe_with_a_command_needs_the_webhook() {
        let mut manifests = manifests("orders");
        manifests[0]["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = json!({"exec": {}});
        assert!(sidecar().inject_all(&mut manifests).unwrap().warnings[0].contains("--webhook"));

        let sidecar = Sidecar { webhook: Some("webhook.starling.svc.example".to_owned()), ..sidecar() };
        assert_eq!(sidecar.inject_all(&mut manifests).unwrap().warnings, [""; 0]);
        assert!(manifests[0].to_string().contains(r#""$(POD_UID)","--follow-readiness"]"#), "{}", manifests[0]);
    }

    #[test]
    fn debug_copy_gets_a_sidecar_that_offers_nothing() {
        let spec = json!({"serviceAccountName": "orders", "containers": [{"ports": [{"containerPort": 80}]}]});
        let mut pods = [json!({"kind": "Pod", "metadata": {"annotations": {CAPTURE: "nftables"}}, "spec": spec})];
        sidecar().inject_all(&mut pods).unwrap();
        assert!(pods[0].to_string().contains("[[service]]"));

        pods[0]["metadata"] = json!({"name": "debug"});
        sidecar().inject_all(&mut pods).unwrap();
        assert!(is_injected(&pods[0]) && !pods[0].to_string().contains("[[service]]"));
        assert_eq!(pods[0]["spec"]["initContainers"].as_array().unwrap().len(), 2);
    }

    #[test]
    fn proxies_are_on_unless_the_configuration_sets_them() {
        let proxies = |config: &str| {
            let variables = Sidecar { config: config.to_owned(), ..sidecar() }.environment().into_iter();
            variables.filter(|(name, _)| name.contains("PROXY")).map(|(_, address)| address).collect::<Vec<_>>()
        };

        assert_eq!(proxies(""), ["127.0.0.1:4140", "127.0.0.1:4141"]);
        assert_eq!(proxies("[proxy]\nsocks5 = 'off'"), ["127.0.0.1:4140"]);
    }

    #[test]
    fn volume_on_disk_does_not_block_the_autoscaler() {
        for (before, after) in [(Value::Null, "starling-data"), ("cache".into(), "cache,starling-data")] {
            let metadata = json!({"annotations": {EVICTABLE_VOLUMES: before}});
            let mut pods = [json!({"kind": "Pod", "metadata": metadata, "spec": {"containers": [{}]}})];
            sidecar().inject_all(&mut pods).unwrap();
            assert_eq!(pods[0]["metadata"]["annotations"][EVICTABLE_VOLUMES], after);
        }
    }

    #[test]
    fn second_injection_changes_nothing() {
        let mut once = manifests("orders");
        sidecar().inject_all(&mut once).unwrap();
        let mut twice = once.clone();
        assert_eq!(sidecar().inject_all(&mut twice).unwrap().pods, 1);
        assert_eq!(once, twice);
    }

    #[test]
    fn service_that_the_certificate_would_lack_is_left_out_with_a_warning() {
        let mut manifests = manifests("default");
        let warnings = sidecar().inject_all(&mut manifests).unwrap().warnings;
        assert!(warnings[0].starts_with("Deployment orders: orders is not offered"), "{warnings:?}");
        assert!(!manifests[0].to_string().contains("[[service]]"));
    }

    #[test]
    fn keys_without_a_value_count_as_absent() {
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "default", "namespace": null},
            "spec": {"selector": {"app": "a"}, "ports": [{"port": 80, "name": null, "targetPort": null}]}});
        let pod = json!({"kind": "Pod", "metadata": {"labels": {"app": "a"}, "annotations": null},
            "spec": {"serviceAccountName": null, "volumes": null, "containers": [{"ports": null, "volumeMounts": null}]}});
        let mut manifests = [service, pod];
        sidecar().inject_all(&mut manifests).unwrap();
        assert!(manifests[1].to_string().contains("127.0.0.1:80"), "{}", manifests[1]);
    }

    #[test]
    fn malformed_pod_is_an_error() {
        for spec in [
            json!({"containers": 1}),
            json!({"containers": [{}], "initContainers": [{"name": CONTAINER}]}),
            json!({"containers": [{}], "securityContext": 1}),
            json!({"containers": [{}], "volumes": {}}),
        ] {
            assert!(sidecar().inject_all(&mut [json!({"kind": "Pod", "spec": spec})]).is_err(), "{spec}");
        }
    }

    fn arguments(workload: &Value) -> String {
        workload["spec"]["template"]["spec"]["initContainers"][0]["args"].to_string()
    }

    #[test]
    fn worker_that_its_service_does_not_select_offers_nothing_but_reserves_its_port() {
        let mut manifests = manifests("orders");
        let worker = &mut manifests[0]["spec"]["template"];
        worker["metadata"]["labels"]["app"] = "worker".into();
        worker["spec"]["containers"][0]["ports"] = json!([{"containerPort": 9394}]);

        let warnings = sidecar().inject_all(&mut manifests).unwrap().warnings;
        assert_eq!(warnings, ["Deployment orders: it offers no service: the Service orders does not select it"]);
        assert!(!arguments(&manifests[0]).contains("[[service]]"));
        assert!(arguments(&manifests[0]).contains("--pod-ports=9394"));

        let with_webhook = Sidecar { webhook: Some("webhook.starling.svc.example".to_owned()), ..sidecar() };
        with_webhook.inject_all(&mut manifests).unwrap();
        assert!(arguments(&manifests[0]).contains("--unselected"));

        sidecar().inject_all(&mut manifests[..1]).unwrap();
        assert!(arguments(&manifests[0]).contains("127.0.0.1:9394"), "without the Service, the account names it");
    }

    #[test]
    fn claims_count_as_storage_at_any_port() {
        for (claims, port_name, has_data) in [
            (json!([{}]), "tcp", true),
            (json!([{}]), "client", true),
            (json!([{}]), "http", true),
            (Value::Null, "redis", false),
        ] {
            let mut manifests = manifests("orders");
            manifests[0]["spec"]["volumeClaimTemplates"] = claims;
            manifests[1]["spec"]["ports"][0]["name"] = port_name.into();

            sidecar().inject_all(&mut manifests).unwrap();
            assert_eq!(arguments(&manifests[0]).contains(starling_proto::DATA_LABEL), has_data);
        }
    }

    #[test]
    fn settings_are_merged_into_both_containers() {
        let changes = json!({
            "resources": {"requests": {"cpu": "50m"}, "limits": {"cpu": null}},
            "securityContext": {"runAsUser": 1234},
            "env": [{"name": "A", "value": "1"}],
        });
        let container = serde_json::from_value(changes).unwrap();
        let sidecar = Sidecar { container, image_pull_secrets: vec!["own".into(), "mesh".into()], ..sidecar() };

        let spec = json!({"containers": [{}], "imagePullSecrets": [{"name": "own"}]});
        let mut pods = [json!({"kind": "Pod", "metadata": {"annotations": {CAPTURE: "nftables"}}, "spec": spec})];
        sidecar.inject_all(&mut pods).unwrap();

        let spec = &pods[0]["spec"];
        let [agent, capture] = [0, 1].map(|index| &spec["initContainers"][index]);
        let resources = json!({"requests": {"cpu": "50m", "memory": "48Mi"}, "limits": {"memory": "256Mi"}});
        assert_eq!((&agent["resources"], &capture["resources"]), (&resources, &resources));
        assert_eq!(agent["env"].as_array().unwrap().len(), sidecar.environment().len() + 3);
        assert!(capture["args"].to_string().contains(r#""--agent-user","1234""#), "{capture}");
        assert_eq!(spec["imagePullSecrets"], json!([{"name": "own"}, {"name": "mesh"}]));
    }
}
