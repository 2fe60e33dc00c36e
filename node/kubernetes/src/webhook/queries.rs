//! Responds to the queries of sidecars, which have no rights at the API server.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use starling_connection::Admission;
use starling_host::accept::next_connection;
use starling_host::task::spawn;
use starling_identity::service_account;
use starling_proto::ServiceName;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::injection::Injector;
use crate::addresses::slices::{self, EndpointSlice, Locality};
use crate::api::{self, Mirror, Objects, in_namespace};
use crate::ignored_annotations;
use crate::objects::{DefaultPorts, NamespaceServices, Pod, SIDECAR, Service};
use crate::sidecar::protocol::{MAX_WAIT, PodEntry, Query, Selection, ServiceEntry, read_line, write_line};

/// A mesh has at most 500 sidecars, and each keeps two queries open.
const MAX_CONNECTIONS: usize = 4096;
/// In bytes.
const MAX_QUERY: u64 = 8192;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
const DNS_PORT: u16 = 53;

#[derive(Clone)]
pub(super) struct QueryServer {
    services: watch::Receiver<Mirror<Service>>,
    /// `None` if all Service names stay direct.
    slices: Option<watch::Receiver<Mirror<EndpointSlice>>>,
    /// Only the pods with a sidecar.
    pods: watch::Receiver<Mirror<Pod>>,
    injector: Arc<Injector>,
}

impl QueryServer {
    /// Returns once all objects are known.
    pub(super) async fn new(injector: Arc<Injector>, captures_addresses: bool) -> anyhow::Result<Self> {
        let cluster = &injector.cluster;
        let mut pods = api::mirror(cluster.api(api::POD, None), "", SIDECAR);
        let mut slices = captures_addresses
            .then(|| api::mirror(cluster.api(api::ENDPOINT_SLICE, None), "", "!service.kubernetes.io/headless"));

        pods.wait_for(|pods| pods.objects.is_some()).await?;
        if let Some(slices) = &mut slices {
            slices.wait_for(|slices| slices.objects.is_some()).await?;
        }
        Ok(Self { services: injector.services.clone(), slices, pods, injector })
    }

    pub(super) async fn run(self, listener: TcpListener) {
        spawn(ignored_annotations::report(self.injector.cluster.clone(), self.services.clone()));

        let admission = Admission::new(MAX_CONNECTIONS);
        loop {
            let stream = next_connection(&listener, "the webhook").await;
            let Some(slot) = stream.peer_addr().ok().and_then(|peer| admission.try_enter(peer.ip())) else { continue };

            let server = self.clone();
            spawn(async move {
                slot.run(tokio::time::timeout(CONNECTION_TIMEOUT, server.respond(stream))).await;
            });
        }
    }

    async fn respond(mut self, mut stream: TcpStream) -> io::Result<()> {
        let response = match read_line(&mut stream, MAX_QUERY).await? {
            Query::Service(name) => serde_json::to_vec(&self.service(&name))?,
            Query::Pod { namespace, uid, known, .. } => {
                let _ = tokio::time::timeout(MAX_WAIT, self.wait_for_change(&namespace, &uid, known)).await;
                serde_json::to_vec(&self.pod(&namespace, &uid))?
            }
            Query::Ingress { namespace, uid, nonce, known, .. } => {
                let rules = match self.node_name(&namespace, &uid) {
                    Some(node) => self.injector.ingress.signed(&node, &uid, nonce, known).await,
                    None => None,
                };
                serde_json::to_vec(&rules)?
            }
        };
        write_line(&mut stream, response).await
    }

    async fn wait_for_change(&mut self, namespace: &str, uid: &str, known: Option<PodEntry>) {
        while self.pod(namespace, uid) == known {
            tokio::select! {
                Ok(()) = self.pods.changed() => {}
                Ok(()) = self.services.changed() => {}
                else => return,
            }
        }
    }

    fn pod(&self, namespace: &str, uid: &str) -> Option<PodEntry> {
        let services = self.services.borrow();
        let pods = self.pods.borrow();

        let pod = in_namespace(pods.objects.as_ref()?, namespace).find(|pod| pod.metadata.uid == uid)?;
        let service = services.objects.as_ref()?.get(&(namespace.to_owned(), pod.account()));
        Some(PodEntry { is_ready: pod.is_ready(), selection: service.and_then(|service| selection(pod, service)) })
    }

    /// The name of a pod's sidecar in the mesh.
    fn node_name(&self, namespace: &str, uid: &str) -> Option<String> {
        let pods = self.pods.borrow();
        let pod = in_namespace(pods.objects.as_ref()?, namespace).find(|pod| pod.metadata.uid == uid)?;
        Some(service_account::node_name(&pod.metadata.name, namespace))
    }

    fn service(&self, name: &ServiceName) -> Option<ServiceEntry> {
        let slices = self.slices.as_ref()?.borrow();
        let services = self.services.borrow();
        let pods = self.pods.borrow();

        let service = services.objects.as_ref()?.get(&(name.namespace().to_owned(), name.name().to_owned()))?;
        let suffix = &self.injector.sidecar.suffix;
        entry(service, slices.objects.as_ref()?, pods.objects.as_ref()?, suffix)
    }
}

fn selection(pod: &Pod, service: &Service) -> Option<Selection> {
    if pod.names_its_service() || service.spec.selector.is_empty() {
        return None;
    }

    let offers = NamespaceServices::new(vec![service], &DefaultPorts::default()).offers_of(pod).ok()?;
    let offer = offers.services.into_iter().find(|offer| !offer.is_alias);

    // A Service without ports says nothing about a pod that it selects.
    (offer.is_some() || !service.selects(pod)).then(|| Selection { service: service.metadata.name.clone(), offer })
}

/// Describes a Service for sidecars; `None` if its calls must stay direct. A DNS response covers all ports of a Service, so
/// the mesh must be able to carry each of them.
fn entry(
    service: &Service,
    slices: &Objects<EndpointSlice>,
    pods: &Objects<Pod>,
    suffix: &str,
) -> Option<ServiceEntry> {
    let Service { metadata, spec } = service;
    let has_only_tcp = spec.ports.iter().all(|port| port.protocol == "TCP" && port.port != DNS_PORT);
    let has_ipv4 = spec.cluster_ip.parse::<Ipv4Addr>().is_ok();
    if !has_only_tcp || !has_ipv4 || spec.internal_traffic_policy == "Local" {
        return None;
    }

    let ports = spec.ports.iter().map(|port| port.port).collect();
    if spec.selector.is_empty() {
        let target = service.import(suffix).filter(|name| name.instance.is_none())?.service;
        return Some(ServiceEntry {
            target,
            ports,
            ready_pods: BTreeSet::new(),
            other_pods: BTreeSet::new(),
            listed_pods: BTreeSet::new(),
            may_have_data: false,
        });
    }

    let is_own = |slice: &&EndpointSlice| slice.metadata.label("kubernetes.io/service-name") == Some(&metadata.name);
    let slices: Vec<_> = in_namespace(slices, &metadata.namespace).filter(is_own).collect();
    let backends: Vec<_> =
        spec.ports.iter().flat_map(|port| slices::backends(&slices, &port.name, Locality::Any)).collect();
    let others = in_namespace(pods, &metadata.namespace).filter(|pod| !service.selects(pod) && !pod.has_finished());

    Some(ServiceEntry {
        target: ServiceName::try_new(&metadata.namespace, &metadata.name).ok()?,
        ports,
        ready_pods: backends
            .iter()
            .filter(|backend| backend.is_active)
            .map(|backend| (*backend.address.ip()).into())
            .collect(),
        other_pods: others.filter_map(|pod| pod.status.ip.parse().ok()).collect(),
        listed_pods: backends.iter().map(|backend| (*backend.address.ip()).into()).collect(),
        may_have_data: service.may_have_data(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::from_manifest;

    #[test]
    fn selector_decides_unless_an_annotation_names_the_service() {
        let spec = json!({"selector": {"color": "blue"}, "ports": [{"port": 80, "targetPort": 8080}]});
        let service = from_manifest(&json!({"metadata": {"name": "app"}, "spec": spec})).unwrap();
        let port = |metadata: Value| {
            let pod = from_manifest(&json!({"metadata": metadata})).unwrap();
            selection(&pod, &service).map(|selection| selection.offer.map(|offer| offer.default_port.port))
        };

        assert_eq!(port(json!({"labels": {"color": "blue"}})), Some(Some(80)));
        assert_eq!(port(json!({"labels": {"color": "green"}})), Some(None));
        assert_eq!(port(json!({"annotations": {crate::objects::SERVICE: "app"}})), None);
    }

    #[test]
    fn service_that_a_virtual_ip_cannot_replace_stays_direct() {
        let with = |key: &str, value: Value| {
            let mut spec =
                json!({"clusterIP": "10.96.0.2", "selector": {"app": "a"}, "ports": [{"port": 80, "protocol": "TCP"}]});
            spec[key] = value;
            let service =
                from_manifest(&json!({"metadata": {"name": "a", "namespace": "shop"}, "spec": spec})).unwrap();
            entry(&service, &Objects::new(), &Objects::new(), "mesh")
        };

        assert_eq!(with("type", "NodePort".into()).unwrap().ports, [80]);
        assert_eq!(with("clusterIP", "None".into()), None);
        assert_eq!(with("selector", Value::Null), None);
        assert_eq!(with("internalTrafficPolicy", "Local".into()), None);
        assert_eq!(with("ports", json!([{"port": 80, "protocol": "TCP"}, {"port": 80, "protocol": "UDP"}])), None);
    }
}
