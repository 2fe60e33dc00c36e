//! The objects and settings of a cluster that a preview reads.

use clap::ValueEnum;
use serde_json::Value;

use crate::addresses::slices::EndpointSlice;
use crate::api::{self, Cluster, Objects};
use crate::network_policy::plugin_policy::PluginPolicy;
use crate::network_policy::spec::NetworkPolicy;
use crate::network_policy::{NetworkPolicyMode, plugin_watch};
use crate::objects::{INJECT, Namespace, Pod, Service};

/// A cluster in which one more namespace has the label.
pub struct ClusterState {
    pub(super) namespace: String,
    pub(super) namespaces: Objects<Namespace>,
    pub(super) pods: Objects<Pod>,
    pub(super) services: Objects<Service>,
    /// The slices of the namespace. Empty if the user may not list them.
    pub(super) slices: Objects<EndpointSlice>,
    /// The network policies of the namespace.
    pub(super) network_policies: Objects<NetworkPolicy>,
    /// Empty if the node agents bypass them. The error says why they are unknown.
    pub(super) plugin_policies: Result<Vec<PluginPolicy>, String>,
    pub(super) has_node_agents: bool,
    pub(super) captures_addresses: bool,
    pub(super) network_policy_mode: NetworkPolicyMode,
    /// Domain of the mesh.
    pub(super) suffix: String,
}

impl ClusterState {
    /// `None` if there is no such namespace.
    pub(crate) async fn read(cluster: &Cluster, namespace: &str) -> kube::Result<Option<Self>> {
        let mut namespaces: Objects<Namespace> = api::list(cluster.api(api::NAMESPACE, None)).await?;
        let Some(labelled) = namespaces.get_mut(&(String::new(), namespace.to_owned())) else { return Ok(None) };
        labelled.metadata.labels.insert(INJECT.to_owned(), "enabled".to_owned());

        let agents = cluster.api(api::DAEMON_SET, Some(cluster.namespace())).get_opt(api::DAEMON_SET_NAME).await?;
        let agent =
            agents.as_ref().map_or(&Value::Null, |agents| &agents.data["spec"]["template"]["spec"]["containers"][0]);

        let mode =
            argument(agent, "--network-policies=").and_then(|value| NetworkPolicyMode::from_str(value, false).ok());
        let plugin_policies = match argument(agent, "--plugin-policies=") {
            Some("bypass") => Ok(Vec::new()),
            _ => plugin_watch::list(cluster).await.map_err(|error| error.to_string()),
        };

        Ok(Some(Self {
            namespace: namespace.to_owned(),
            namespaces,
            pods: api::list(cluster.api(api::POD, None)).await?,
            services: api::list(cluster.api(api::SERVICE, None)).await?,
            slices: api::list(cluster.api(api::ENDPOINT_SLICE, Some(namespace))).await.unwrap_or_default(),
            network_policies: api::list(cluster.api(api::NETWORK_POLICY, Some(namespace))).await?,
            plugin_policies,
            has_node_agents: agents.is_some(),
            captures_addresses: argument(agent, "--capture-addresses=") != Some("false"),
            network_policy_mode: mode.unwrap_or(NetworkPolicyMode::Enforce),
            suffix: variable(agent, "STARLING_DNS_SUFFIX").unwrap_or("mesh").to_owned(),
        }))
    }

    /// Without node agents, the label adds sidecars to new pods.
    pub const fn has_node_agents(&self) -> bool {
        self.has_node_agents
    }
}

fn argument<'c>(container: &'c Value, prefix: &str) -> Option<&'c str> {
    container["args"].as_array()?.iter().find_map(|argument| argument.as_str()?.strip_prefix(prefix))
}

fn variable<'c>(container: &'c Value, name: &str) -> Option<&'c str> {
    container["env"].as_array()?.iter().find(|variable| variable["name"] == name)?["value"].as_str()
}
