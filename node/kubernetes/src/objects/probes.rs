//! The probes of a pod, and which of them a sidecar can repeat as a health check.

use std::collections::{BTreeMap, BTreeSet};

use hyper::header::{HeaderName, HeaderValue};
use hyper::http::uri::Authority;
use serde::Deserialize;

use super::{Container, Pod, Port};

/// Headers that a health check sets itself.
const CONNECTION_HEADERS: [&str; 7] =
    ["connection", "content-length", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Probe {
    http_get: Option<Handler>,
    grpc: Option<Handler>,
    tcp_socket: Option<Handler>,
    timeout_seconds: u16,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Handler {
    host: String,
    port: Option<Port>,
    scheme: String,
    path: String,
    http_headers: Vec<Header>,
    service: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Header {
    name: String,
    value: String,
}

/// A readiness probe with values that the agent's configuration accepts.
#[derive(Debug)]
pub(crate) struct HealthProbe {
    pub(crate) port: u16,
    pub(crate) request: ProbeRequest,
    pub(crate) timeout_seconds: u16,
}

#[derive(Debug)]
pub(crate) enum ProbeRequest {
    Http { path: String, host: Option<String>, headers: BTreeMap<String, String> },
    Grpc { service: String },
    Tcp,
}

impl Pod {
    /// The readiness probes that a sidecar can repeat.
    pub(crate) fn health_probes(&self) -> Vec<HealthProbe> {
        self.containers().filter_map(|container| container.readiness_probe.as_ref()?.to_health_probe(self)).collect()
    }

    /// Whether a single health check shows the pod's readiness.
    pub(crate) fn has_simple_readiness(&self) -> bool {
        let has_probe =
            |container: &&Container| container.readiness_probe.is_some() || container.startup_probe.is_some();
        let probed = self.containers().filter(has_probe).count();
        self.spec.readiness_gates.is_empty() && probed <= 1 && self.health_probes().len() == probed
    }

    /// The ports that the pod's containers and their probes name.
    pub(crate) fn declared_ports(&self) -> BTreeSet<u16> {
        let probes = self
            .containers()
            .flat_map(|container| [&container.readiness_probe, &container.startup_probe, &container.liveness_probe]);
        let probed = probes.filter_map(|probe| self.resolve(probe.as_ref()?.handler()?.port.as_ref()?));
        self.ports().map(|port| port.container_port).chain(probed).collect()
    }

    fn containers(&self) -> impl Iterator<Item = &Container> {
        self.spec.containers.iter().chain(&self.spec.init_containers)
    }
}

impl Probe {
    /// `None` for a command.
    fn handler(&self) -> Option<&Handler> {
        self.http_get.as_ref().or(self.grpc.as_ref()).or(self.tcp_socket.as_ref())
    }

    fn to_health_probe(&self, pod: &Pod) -> Option<HealthProbe> {
        let handler = self.handler().filter(|handler| handler.host.is_empty() && handler.scheme != "HTTPS")?;
        let request = match self {
            Self { http_get: Some(_), .. } => handler.http_request()?,
            Self { grpc: Some(_), .. } => ProbeRequest::Grpc { service: handler.service.clone() },
            _ => ProbeRequest::Tcp,
        };
        Some(HealthProbe { port: pod.resolve(handler.port.as_ref()?)?, request, timeout_seconds: self.timeout_seconds })
    }
}

impl Handler {
    fn http_request(&self) -> Option<ProbeRequest> {
        let path = format!("/{}", self.path.strip_prefix('/').unwrap_or(&self.path));
        if !path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#') {
            return None;
        }

        let mut headers = BTreeMap::new();
        for Header { name, value } in &self.http_headers {
            let name = HeaderName::try_from(name).ok()?.to_string();
            let is_valid = !value.trim().is_empty() && HeaderValue::try_from(value).is_ok();
            if !is_valid || headers.insert(name, value.clone()).is_some() {
                return None;
            }
        }
        headers.retain(|name, _| !CONNECTION_HEADERS.contains(&name.as_str()));

        let host = headers.remove("host");
        if host.as_ref().is_some_and(|host| host.contains('@') || host.parse::<Authority>().is_err()) {
            return None;
        }
        Some(ProbeRequest::Http { path, host, headers })
    }
}
