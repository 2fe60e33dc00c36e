//! The gateway through which pods outside the mesh call imported services. It is a pod of the mesh that forwards TCP
//! connections, and keeps an `EndpointSlice` for each importing Service. Node agents need no right to write that way.
//!
//! All replicas compute the same ports and slices, so none has to lead.

mod listeners;
mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use anyhow::Context;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use starling_host::accept::next_connection;
use starling_host::capture::agent_name;
use starling_host::task::spawn;
use starling_proto::MeshName;

use self::listeners::Listeners;
pub(crate) use self::listeners::listen;
use crate::api::{self, Cluster, ENDPOINT_SLICE, Kind, Objects};
use crate::objects::{IMPORT, Service};

const CLUSTER_ROLE: Kind = ("rbac.authorization.k8s.io", "v1", "ClusterRole");
/// Name of the gateway's Service and of its `ClusterRole`.
const NAME: &str = "starling-gateway";
const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "gateway.starling.mesh";
/// Accepts connections once the gateway is ready.
const READY_PORT: u16 = 4191;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum time for open connections after SIGTERM.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Slice {
    address_type: String,
    endpoints: Option<Vec<Endpoint>>,
    ports: Option<Vec<SlicePort>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Endpoint {
    addresses: Vec<String>,
    conditions: BTreeMap<String, bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SlicePort {
    name: String,
    port: u16,
}

/// A port of an importing Service.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Import {
    /// Namespace and name of the Service.
    service: (String, String),
    port_name: String,
    /// Host name and port in the mesh.
    target: (String, u16),
}

/// Serves until `terminated`, and then until its connections have ended. `suffix`: domain of the mesh.
pub async fn run(suffix: &str, terminated: impl Future<Output = ()>) -> anyhow::Result<()> {
    let cluster = Cluster::connect()?;
    let mut services = api::mirror::<Service>(cluster.api(api::SERVICE, None), "", "");
    let own = cluster.api(ENDPOINT_SLICE, Some(cluster.namespace()));
    let mut replicas = api::mirror::<Slice>(own, "", &format!("{SERVICE_LABEL}={NAME}"));
    let mut written =
        api::mirror::<Slice>(cluster.api(ENDPOINT_SLICE, None), "", &format!("{MANAGER_LABEL}={MANAGER}"));

    let mut listeners = Listeners::new(listeners::connection_limit());
    let mut assigned = BTreeMap::new();
    let mut is_ready = false;
    let mut terminated = pin!(terminated);
    loop {
        let mut is_done = true;
        let imports = services.borrow().objects.as_ref().map(|services| imports(services, suffix));
        let slices = written.borrow().objects.clone();
        if let (Some(imports), Some(slices)) = (imports, slices) {
            assigned = ports::assign(imports, &slices, &assigned);
            is_done = listeners.update(&assigned).await;

            if !is_ready && tokio::net::lookup_host((agent_name(suffix), 0)).await.is_ok() {
                accept_probes().await?;
                is_ready = true;
            }

            let wanted = replicas.borrow().objects.as_ref().map(|replicas| wanted_slices(&assigned, replicas));
            if let Some(wanted) = wanted
                && let Err(error) = write_slices(&cluster, &wanted, &slices).await
            {
                tracing::warn!(%error, "cannot write an EndpointSlice");
                is_done = false;
            }
        }

        tokio::select! {
            () = &mut terminated => break,
            Ok(()) = services.changed() => {}
            Ok(()) = replicas.changed() => {}
            Ok(()) = written.changed() => {}
            () = tokio::time::sleep(RETRY_DELAY), if !is_done || !is_ready => {}
        }
    }

    let _ = tokio::time::timeout(DRAIN_TIMEOUT, listeners.drain()).await;
    Ok(())
}

async fn accept_probes() -> anyhow::Result<()> {
    let listener = listen(READY_PORT).await.with_context(|| format!("cannot listen on port {READY_PORT}"))?;
    spawn(async move {
        loop {
            next_connection(&listener, "the gateway").await;
        }
    });

    tracing::info!("ready");
    Ok(())
}

fn imports(services: &Objects<Service>, suffix: &str) -> Vec<Import> {
    let mut imports = Vec::new();
    for (key, service) in services {
        let Some(text) = service.metadata.annotation(IMPORT) else { continue };
        let name = text.strip_suffix(&format!(".{suffix}")).unwrap_or(text).parse::<MeshName>();
        let name = if service.spec.selector.is_empty() { name.ok() } else { None };
        let Some(name) = name else {
            tracing::warn!(namespace = key.0, service = key.1, "{IMPORT} needs a mesh name, and no selector");
            continue;
        };

        let host = if name.instance.is_some() {
            format!("{name}.{suffix}.")
        } else {
            format!("{}.{}.{suffix}.", name.service.name(), name.service.namespace())
        };

        for port in service.spec.ports.iter().filter(|port| port.protocol == "TCP") {
            imports.push(Import {
                service: key.clone(),
                port_name: port.name.clone(),
                target: (host.clone(), port.port),
            });
        }
    }
    imports
}

/// The slice of each importing Service, by the name of that Service.
fn wanted_slices(imports: &BTreeMap<u16, Import>, replicas: &Objects<Slice>) -> Objects<Slice> {
    let mut slices = Objects::new();
    let Some(address_type) = replicas.values().map(|slice| &slice.address_type).min() else { return slices };

    let of_family = replicas.values().filter(|slice| slice.address_type == *address_type);
    let endpoints: Vec<_> = of_family.flat_map(|slice| slice.endpoints.iter().flatten()).cloned().collect();
    let endpoints = Some(endpoints).filter(|endpoints| !endpoints.is_empty());

    for (port, import) in imports {
        let new = || Slice { address_type: address_type.clone(), endpoints: endpoints.clone(), ports: None };
        let ports = slices.entry(import.service.clone()).or_insert_with(new).ports.get_or_insert_default();
        ports.push(SlicePort { name: import.port_name.clone(), port: *port });
    }
    slices
}

/// Namespace and name of the slice of a Service.
fn slice_key((namespace, service): &(String, String)) -> (String, String) {
    (namespace.clone(), format!("{service}-starling"))
}

/// The gateway's `ClusterRole` owns the slices, so that they are removed with the chart. A failed write does not hold up
/// the other slices.
async fn write_slices(cluster: &Cluster, wanted: &Objects<Slice>, written: &Objects<Slice>) -> kube::Result<()> {
    let mut names = BTreeSet::new();
    let mut result = Ok(());
    for (name @ (namespace, service), slice) in wanted {
        let key = slice_key(name);
        if written.get(&key) != Some(slice) {
            let (group, version, kind) = CLUSTER_ROLE;
            let uid = cluster.api(CLUSTER_ROLE, None).get(NAME).await?.metadata.uid;

            let mut object: Value = json!(slice);
            object["apiVersion"] = "discovery.k8s.io/v1".into();
            object["kind"] = ENDPOINT_SLICE.2.into();
            object["metadata"] = json!({
                "name": key.1,
                "labels": {SERVICE_LABEL: service, MANAGER_LABEL: MANAGER},
                "ownerReferences": [{"apiVersion": format!("{group}/{version}"), "kind": kind, "name": NAME, "uid": uid}],
            });

            let api = cluster.api(ENDPOINT_SLICE, Some(namespace));
            let apply = PatchParams::apply(NAME).force();
            result = result.and(api.patch(&key.1, &apply, &Patch::Apply(object)).await.map(drop));
        }
        names.insert(key);
    }

    for (namespace, name) in written.keys().filter(|key| !names.contains(key)) {
        match cluster.api(ENDPOINT_SLICE, Some(namespace)).delete(name, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            deleted => result = result.and(deleted.map(drop)),
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::from_manifest;

    fn services(names: &[&str], selector: &Value) -> Objects<Service> {
        let ports =
            json!([{"name": "http", "port": 80, "protocol": "TCP"}, {"name": "dns", "port": 53, "protocol": "UDP"}]);
        let service =
            json!({"metadata": {"annotations": {IMPORT: "web.mesh"}}, "spec": {"ports": ports, "selector": selector}});
        names.iter().map(|name| (("old".to_owned(), (*name).to_owned()), from_manifest(&service).unwrap())).collect()
    }

    #[test]
    fn each_port_of_an_imported_instance_leads_to_that_port() {
        let ports =
            json!([{"name": "a", "port": 80, "protocol": "TCP"}, {"name": "b", "port": 5432, "protocol": "TCP"}]);
        let service = json!({"metadata": {"annotations": {IMPORT: "db-0.db.shop"}}, "spec": {"ports": ports}});
        let services = Objects::from([(("old".to_owned(), "db".to_owned()), from_manifest(&service).unwrap())]);

        let targets: BTreeSet<_> = imports(&services, "mesh").into_iter().map(|import| import.target).collect();
        assert_eq!(targets, BTreeSet::from([80, 5432].map(|port| ("db-0.db.shop.mesh.".to_owned(), port))));
    }

    #[test]
    fn only_tcp_ports_are_imported() {
        let imports = imports(&services(&["a"], &Value::Null), "mesh");
        assert_eq!(imports.len(), 1);
        assert_eq!(imports[0].target, ("web.default.mesh.".to_owned(), 80));
    }

    #[test]
    fn service_with_a_selector_is_not_imported() {
        assert_eq!(imports(&services(&["a"], &json!({"app": "a"})), "mesh"), []);
    }
}
