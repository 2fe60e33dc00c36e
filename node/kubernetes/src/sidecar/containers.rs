//! The containers and volumes that a pod gets.

use serde_json::{Value, json};

use super::services::{is_unselected, service_config};
use super::{ADMIN_PORT, CAPTURE_CONTAINER, CONTAINER, DATA_VOLUME, Destination, Sidecar, TOKEN_VOLUME};
use crate::objects::{Offer, Pod, Service};

/// User of the image.
const USER: u32 = 65532;
/// Keys of `[proxy]`, and their addresses. A container of `kubectl debug` cannot resolve mesh names, so it needs a proxy.
const PROXIES: [(&str, &str); 2] = [("http", "127.0.0.1:4140"), ("socks5", "127.0.0.1:4141")];

impl Sidecar {
    fn arguments(&self, pod: &Pod, offers: &[Offer], services: &[&Service], to: &Destination<'_>) -> Vec<String> {
        let has_storage = to.has_claims || pod.has_volume_claim();
        let config =
            offers.iter().fold(self.config.clone(), |config, offer| config + &service_config(pod, offer, has_storage));
        let mut arguments = vec!["agent".to_owned(), "--config-text".to_owned(), config];
        arguments.extend(self.webhook.iter().map(|webhook| format!("--webhook={webhook}")));

        let mut ports = pod.declared_ports();
        ports.extend(services.iter().flat_map(|service| service.target_ports(pod)));
        arguments.extend(ports.iter().map(|port| format!("--pod-ports={port}")));

        if offers.is_empty() || self.webhook.is_none() {
            return arguments;
        }

        arguments.extend(["--pod", "$(POD_NAMESPACE)", "$(POD_UID)"].map(str::to_owned));
        if needs_readiness(pod, offers) {
            arguments.push("--follow-readiness".to_owned());
        }
        if !services.iter().any(|service| service.metadata.name == pod.account() && service.selects(pod)) {
            arguments.push("--follow-ports".to_owned());
        }
        if is_unselected(pod, services) {
            arguments.push("--unselected".to_owned());
        }
        if let Some(key) = to.rules_key {
            arguments.push(format!("--rules-key={}", String::from(key)));
        }
        if to.enforced_rules.is_some_and(|rules| rules.restrict_ingress(to.namespace, &pod.metadata.labels)) {
            arguments.push("--await-rules".to_owned());
        }
        arguments
    }

    /// The variables that configure each sidecar.
    pub fn environment(&self) -> Vec<(String, String)> {
        let seeds = self.seeds.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let admin = format!("0.0.0.0:{ADMIN_PORT}");
        let variables = [
            ("MESH_SEEDS", &*seeds),
            ("IDENTITY_FINGERPRINT", &self.fingerprint),
            ("IDENTITY_TOKEN_FILE", "/var/run/secrets/starling/token"),
            ("ADMIN_LISTEN", &admin),
            ("DNS_LISTEN", "127.0.0.1:53"),
            ("DNS_RESOLV_CONF", "/run/starling/resolv.conf"),
            ("DNS_SUFFIX", &self.suffix),
            ("NODE_SHARDS", "1"),
        ];
        let mut variables = variables.map(|(key, value)| (format!("STARLING_{key}"), value.to_owned())).to_vec();

        // A variable would override the user's configuration.
        let config: toml::Table = self.config.parse().unwrap_or_default();
        for (key, address) in PROXIES {
            if config.get("proxy").and_then(|proxy| proxy.get(key)).is_none() {
                variables.push((format!("STARLING_PROXY_{}", key.to_ascii_uppercase()), address.to_owned()));
            }
        }
        variables
    }

    pub(super) fn container(&self, pod: &Pod, offers: &[Offer], services: &[&Service], to: &Destination<'_>) -> Value {
        let fields = [("POD_NAMESPACE", "metadata.namespace"), ("POD_UID", "metadata.uid")];
        let mut env =
            fields.map(|(name, path)| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}})).to_vec();
        env.extend(self.environment().into_iter().map(|(name, value)| json!({"name": name, "value": value})));

        let user = to.user.unwrap_or(USER);
        let mut container = json!({
            "name": CONTAINER,
            "image": self.image,
            "restartPolicy": "Always",
            "args": self.arguments(pod, offers, services, to),
            "env": env,
            "startupProbe": {"httpGet": {"path": "/ready", "port": ADMIN_PORT}, "periodSeconds": 1, "failureThreshold": 120},
            "livenessProbe": {"httpGet": {"path": "/live", "port": ADMIN_PORT}, "failureThreshold": 6},
            // A sidecar gets SIGTERM only after the other containers have ended. Callers must leave before that.
            "lifecycle": {"preStop": {"exec": {"command": ["starling", "drain"]}}},
            // A quota may demand limits.
            "resources": {"requests": {"cpu": "10m", "memory": "48Mi"}, "limits": {"cpu": "1", "memory": "256Mi"}},
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": user,
                "runAsGroup": user,
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": {"drop": ["ALL"]},
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "volumeMounts": [
                {"name": TOKEN_VOLUME, "mountPath": "/var/run/secrets/starling", "readOnly": true},
                // On disk, so that the pod starts after a reboot while no enroller responds.
                {"name": DATA_VOLUME, "mountPath": "/etc/starling/identity", "subPath": "identity"},
                {"name": "starling-run", "mountPath": "/run/starling"},
                {"name": DATA_VOLUME, "mountPath": "/var/lib/starling"},
            ],
        });

        merge(&mut container, &Value::Object(self.container.clone()));
        container
    }

    /// `sidecar`: the result of [`Self::container`].
    pub(super) fn capture_container(&self, sidecar: &Value) -> Value {
        let user = sidecar["securityContext"]["runAsUser"].as_u64().unwrap_or(USER.into());
        json!({
            "name": CAPTURE_CONTAINER,
            "image": sidecar["image"],
            "args": ["capture", "install", "--no-resolver", "--agent-user", user.to_string(), "--config-text", self.config],
            "env": [{"name": "STARLING_DNS_SUFFIX", "value": self.suffix}],
            "resources": sidecar["resources"],
            "securityContext": {"runAsNonRoot": false, "runAsUser": 0, "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN"]}},
        })
    }

    pub(super) fn volumes(&self) -> [Value; 3] {
        let token = json!({"audience": format!("starling:{}", self.fingerprint), "path": "token"});
        [
            json!({"name": TOKEN_VOLUME, "projected": {"sources": [{"serviceAccountToken": token}]}}),
            json!({"name": "starling-run", "emptyDir": {"medium": "Memory"}}),
            json!({"name": DATA_VOLUME, "emptyDir": {}}),
        ]
    }
}

/// Whether only Kubernetes knows when the pod may get calls.
pub(super) fn needs_readiness(pod: &Pod, offers: &[Offer]) -> bool {
    !pod.has_simple_readiness() && offers.iter().any(|offer| !offer.ignores_readiness)
}

/// Merges objects key by key, and appends lists. `null` removes a key.
fn merge(target: &mut Value, changes: &Value) {
    match (target, changes) {
        (Value::Object(fields), Value::Object(changes)) => {
            for (key, change) in changes {
                merge(fields.entry(key).or_insert(Value::Null), change);
            }
            fields.retain(|_, field| !field.is_null());
        }
        (Value::Array(entries), Value::Array(added)) => entries.extend_from_slice(added),
        (target, changes) => target.clone_from(changes),
    }
}
