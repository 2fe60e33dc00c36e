//! The objects that a node agent watches at the API server.

use futures_util::future::OptionFuture;
use starling_agent::{CheckReport, Workloads};
use starling_proto::ServiceName;
use tokio::sync::watch;

use crate::addresses::AddressWatches;
use crate::addresses::slices::{CUSTOM_SLICES, EndpointSlice};
use crate::api::{self, Cluster, Mirror};
use crate::network_policy::NetworkPolicyMode;
use crate::network_policy::plugin_watch::{self, KnownPolicies};
use crate::network_policy::rules::Rules;
use crate::network_policy::spec::NetworkPolicy;
use crate::objects::{Namespace, Pod, SIDECAR, Service};
use crate::plan::{CustomSlices, Plan, Sources};
use crate::refused_resources::{self, RefusedResources};
use crate::route_backends::{self, RouteBackends};
use crate::settings::Settings;

const COMPONENT_LABEL: &str = "app.kubernetes.io/component";

pub(super) struct Watches {
    pods: watch::Receiver<Mirror<Pod>>,
    services: watch::Receiver<Mirror<Service>>,
    namespaces: watch::Receiver<Mirror<Namespace>>,
    /// Unlike the slices of selectors, these rarely change.
    custom_slices: watch::Receiver<Mirror<EndpointSlice>>,
    route_backends: watch::Receiver<Mirror<RouteBackends>>,
    refused_resources: watch::Receiver<Mirror<RefusedResources>>,
    /// `None` if network policies are ignored.
    network: Option<NetworkWatches>,
    serves_pod_ips: bool,
}

struct NetworkWatches {
    policies: watch::Receiver<Mirror<NetworkPolicy>>,
    namespaces: watch::Receiver<Mirror<Namespace>>,
    /// Each sidecar is a member of the mesh, so there are few.
    sidecars: watch::Receiver<Mirror<Pod>>,
    /// `None` if calls bypass them.
    plugin_policies: Option<watch::Receiver<KnownPolicies>>,
    has_changed: bool,
}

impl NetworkWatches {
    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.policies.changed() => {}
            Ok(()) = self.namespaces.changed() => {}
            Ok(()) = self.sidecars.changed() => {}
            Some(Ok(())) = OptionFuture::from(self.plugin_policies.as_mut().map(watch::Receiver::changed)) => {}
        }
        self.has_changed = true;
    }
}

impl Watches {
    pub(super) fn start(cluster: &Cluster, node_name: &str, settings: Settings) -> Self {
        let namespaces = api::mirror_with_backoff(cluster, api::NAMESPACE, "");
        let network = (settings.network_policies != NetworkPolicyMode::Ignore).then(|| NetworkWatches {
            policies: api::mirror_with_backoff(cluster, api::NETWORK_POLICY, ""),
            namespaces: namespaces.clone(),
            sidecars: api::mirror_with_backoff(cluster, api::POD, SIDECAR),
            plugin_policies: settings.watches_plugin_policies().then(|| plugin_watch::follow(cluster.clone())),
            has_changed: false,
        });

        Self {
            pods: api::mirror(cluster.api(api::POD, None), &format!("spec.nodeName={node_name}"), ""),
            services: api::mirror_with_backoff(cluster, api::SERVICE, ""),
            namespaces,
            custom_slices: api::mirror_with_backoff(cluster, api::ENDPOINT_SLICE, CUSTOM_SLICES),
            route_backends: route_backends::watch(cluster),
            refused_resources: refused_resources::watch(cluster),
            network,
            serves_pod_ips: false,
        }
    }

    /// Adds the watches for cluster IPs. Later plans serve pod IPs.
    pub(super) fn add_addresses(&mut self, cluster: &Cluster, node_name: String, plan: &Plan) -> AddressWatches {
        self.serves_pod_ips = true;
        AddressWatches::start(cluster, self.services.clone(), self.namespaces.clone(), node_name, plan)
    }

    pub(super) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.pods.changed() => {}
            Ok(()) = self.services.changed() => {}
            Ok(()) = self.namespaces.changed() => {}
            Ok(()) = self.custom_slices.changed() => {}
            Ok(()) = self.route_backends.changed() => {}
            Some(()) = OptionFuture::from(self.network.as_mut().map(NetworkWatches::changed)) => {}
        }
    }

    /// `None` if nothing has changed, and until all objects are known.
    pub(super) fn next_rules(&mut self) -> Option<Rules> {
        let network = self.network.as_mut()?;
        if !std::mem::take(&mut network.has_changed) {
            return None;
        }

        let policies = network.policies.borrow();
        let namespaces = network.namespaces.borrow();
        let sidecars = network.sidecars.borrow();
        let plugin_policies = match &network.plugin_policies {
            Some(known) => known.borrow().policies.clone()?,
            None => Vec::new(),
        };

        let rules = Rules::new(policies.objects.as_ref()?, namespaces.objects.as_ref()?, sidecars.objects.as_ref()?);
        Some(rules.with_plugin_policies(plugin_policies))
    }

    /// The results of `starling check` for the resources that the controller has refused.
    pub(super) fn refused_resources(&self) -> Vec<CheckReport> {
        self.refused_resources.borrow().objects.as_ref().map_or_default(refused_resources::checks)
    }

    /// `None` until all objects are known.
    pub(super) fn next_plan(&self, plan: &Plan, own_namespace: &str, workloads: &Workloads) -> Option<Plan> {
        let pods = self.pods.borrow();
        let services = self.services.borrow();
        let namespaces = self.namespaces.borrow();
        let route_backends = self.route_backends.borrow().objects.as_ref().map(route_backends::services);
        let mirror = self.custom_slices.borrow();
        let slices = mirror.objects.as_ref().map(|slices| CustomSlices::new(slices, mirror.revision));

        let sources = Sources {
            pods: pods.objects.as_ref()?,
            services: services.objects.as_ref()?,
            namespaces: namespaces.objects.as_ref()?,
            slices: slices.as_ref(),
            own_namespace,
            suffix: &workloads.pod_rules().suffix,
            route_backends: route_backends.as_ref().unwrap_or(&plan.route_backends),
            published_ports: &|service| workloads.default_ports_of_pods(service),
        };

        let mut next = plan.updated(sources);
        // Such a Service would get the calls that routes send to the linked mesh.
        next.imports.retain(|service, _| !workloads.is_foreign(service));
        if self.serves_pod_ips {
            next.serve_pod_ips(sources);
        }
        next.keep_protection(plan, |service, port| workloads.lacks_policies() || workloads.is_protected(service, port));
        next.keep_port_policies(|name, offered| workloads.loses_policies(name, offered));
        Some(next)
    }

    /// Whether this node would see a failover in a Service without a selector.
    pub(super) fn sees_slices(&self) -> bool {
        let slices = self.custom_slices.borrow();
        slices.objects.is_some() && slices.error.is_none()
    }

    /// The UID of a Service, if it exists.
    pub(super) fn service_uid(&self, service: &ServiceName) -> Option<String> {
        let key = (service.namespace().to_owned(), service.name().to_owned());
        Some(self.services.borrow().objects.as_ref()?.get(&key)?.metadata.uid.clone())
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
        let of_policies = self.network.as_ref().and_then(|network| network.policies.borrow().error.clone());
        let plugin_policies = self.network.as_ref().and_then(|network| network.plugin_policies.as_ref());
        let errors = [
            self.pods.borrow().error.clone(),
            self.services.borrow().error.clone(),
            self.namespaces.borrow().error.clone(),
            self.custom_slices.borrow().error.clone(),
            of_policies,
            plugin_policies.and_then(|known| known.borrow().error.clone()),
        ];
        errors.into_iter().flatten().next()
    }
}

fn agents<'p>(pods: &'p Mirror<Pod>, own_namespace: &'p str) -> impl Iterator<Item = &'p Pod> {
    let own = pods.objects.iter().flat_map(move |pods| api::in_namespace(pods, own_namespace));
    own.filter(|pod| pod.metadata.label(COMPONENT_LABEL) == Some("node"))
}
