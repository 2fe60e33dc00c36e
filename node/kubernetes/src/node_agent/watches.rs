//! The objects that a node agent watches at the API server.

use starling_agent::Workloads;
use tokio::sync::watch;

use crate::addresses::AddressWatches;
use crate::api::{self, Cluster, Mirror};
use crate::objects::{Namespace, Pod, Service};
use crate::plan::{Plan, Sources};

const COMPONENT_LABEL: &str = "app.kubernetes.io/component";

pub(super) struct Watches {
    pods: watch::Receiver<Mirror<Pod>>,
    services: watch::Receiver<Mirror<Service>>,
    namespaces: watch::Receiver<Mirror<Namespace>>,
    serves_pod_ips: bool,
}

impl Watches {
    pub(super) fn start(cluster: &Cluster, node_name: &str) -> Self {
        Self {
            pods: api::mirror(cluster.api(api::POD, None), &format!("spec.nodeName={node_name}"), ""),
            services: api::mirror(cluster.api(api::SERVICE, None), "", ""),
            namespaces: api::mirror(cluster.api(api::NAMESPACE, None), "", ""),
            serves_pod_ips: false,
        }
    }

    /// Adds the watches for cluster IPs. Later plans serve pod IPs.
    pub(super) fn add_addresses(&mut self, cluster: &Cluster, node_name: String) -> AddressWatches {
        self.serves_pod_ips = true;
        AddressWatches::start(cluster, self.services.clone(), self.namespaces.clone(), node_name)
    }

    pub(super) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.pods.changed() => {}
            Ok(()) = self.services.changed() => {}
            Ok(()) = self.namespaces.changed() => {}
        }
    }

    /// `None` until all objects are known.
    pub(super) fn next_plan(&self, plan: &Plan, own_namespace: &str, workloads: &Workloads) -> Option<Plan> {
        let pods = self.pods.borrow();
        let services = self.services.borrow();
        let namespaces = self.namespaces.borrow();

        let sources = Sources {
            pods: pods.objects.as_ref()?,
            services: services.objects.as_ref()?,
            namespaces: namespaces.objects.as_ref()?,
            own_namespace,
            published_ports: &|service| workloads.default_ports_of_pods(service),
        };

        let mut next = plan.updated(sources);
        if self.serves_pod_ips {
            next.serve_pod_ips(sources);
        }
        Some(next)
    }

    /// True if this node has pods of the agent, and all are in their grace period. An open watch outlives its token.
    pub(super) fn agents_terminate(&self, own_namespace: &str) -> bool {
        let pods = self.pods.borrow();
        let mut agents = agents(&pods, own_namespace).peekable();
        agents.peek().is_some() && agents.all(|pod| pod.metadata.deletion_timestamp.is_some())
    }

    /// True if a pod of the agent on this node is in its grace period, and another one is not.
    pub(super) fn has_next_agent(&self, own_namespace: &str) -> bool {
        let pods = self.pods.borrow();
        let terminate: Vec<_> =
            agents(&pods, own_namespace).map(|pod| pod.metadata.deletion_timestamp.is_some()).collect();
        terminate.contains(&true) && terminate.contains(&false)
    }

    /// The name of the newest agent pod, while this node has several.
    pub(super) fn upgrading_agent(&self, own_namespace: &str) -> Option<String> {
        let pods = self.pods.borrow();
        let running: Vec<_> =
            agents(&pods, own_namespace).filter(|pod| pod.metadata.deletion_timestamp.is_none()).collect();

        let newest = running.iter().max_by_key(|pod| &pod.metadata.creation_timestamp)?;
        (running.len() > 1).then(|| newest.metadata.name.clone())
    }

    pub(super) fn error(&self) -> Option<String> {
        let error = self.pods.borrow().error.clone();
        error.or_else(|| self.services.borrow().error.clone()).or_else(|| self.namespaces.borrow().error.clone())
    }
}

fn agents<'p>(pods: &'p Mirror<Pod>, own_namespace: &'p str) -> impl Iterator<Item = &'p Pod> {
    let own = pods.objects.iter().flat_map(move |pods| api::in_namespace(pods, own_namespace));
    own.filter(|pod| pod.metadata.label(COMPONENT_LABEL) == Some("node"))
}
