//! Finds the kinds of [plugin policies](super::plugin_policy) that a cluster has, and watches their objects.
//!
//! Most clusters lack most kinds. API discovery finds them without any right, and costs less than a watch of all CRDs.

use std::time::Duration;

use futures_util::future::select_all;
use kube::api::{ApiResource, GroupVersionKind};
use serde::Deserialize;
use serde_json::Value;
use starling_host::task::spawn;
use tokio::sync::watch;
use tokio::time::Instant;

use super::plugin_policy::PluginPolicy;
use crate::api::{self, Cluster, Mirror};

/// The kinds of each API group.
const KINDS: [(&str, &[&str]); 4] = [
    ("cilium.io", &["CiliumNetworkPolicy", "CiliumClusterwideNetworkPolicy"]),
    ("crd.projectcalico.org", &["NetworkPolicy", "GlobalNetworkPolicy"]),
    ("networking.k8s.aws", &["ApplicationNetworkPolicy", "ClusterNetworkPolicy"]),
    ("policy.networking.k8s.io", &["AdminNetworkPolicy", "BaselineAdminNetworkPolicy", "ClusterNetworkPolicy"]),
];
/// Short, because a new node captures no pod before its first discovery.
const FIRST_DISCOVERY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The plugin policies of a cluster.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownPolicies {
    /// `None` until all kinds have been listed once.
    pub(crate) policies: Option<Vec<PluginPolicy>>,
    /// The error of the last request.
    pub(crate) error: Option<String>,
}

#[derive(PartialEq, Deserialize)]
#[serde(from = "Value")]
struct Object(Option<PluginPolicy>);

impl From<Value> for Object {
    fn from(object: Value) -> Self {
        Self(PluginPolicy::of_object(&object))
    }
}

struct KindWatch {
    resource: ApiResource,
    objects: watch::Receiver<Mirror<Object>>,
}

/// Reads the policies once.
pub(crate) async fn list(cluster: &Cluster) -> kube::Result<Vec<PluginPolicy>> {
    let mut policies = Vec::new();
    for resource in discover(cluster).await? {
        let objects = api::list::<Object>(kube::Api::all_with(cluster.client().clone(), &resource)).await?;
        policies.extend(objects.into_values().filter_map(|object| object.0));
    }
    Ok(policies)
}

/// Keeps the policies current until the receiver is dropped.
pub(crate) fn follow(cluster: Cluster) -> watch::Receiver<KnownPolicies> {
    let (sender, receiver) = watch::channel(KnownPolicies::default());
    spawn(async move {
        tokio::select! {
            () = Box::pin(keep_current(&cluster, &sender)) => {}
            () = sender.closed() => {}
        }
    });
    receiver
}

async fn keep_current(cluster: &Cluster, sender: &watch::Sender<KnownPolicies>) {
    let mut watches = loop {
        match discover(cluster).await {
            Ok(resources) => break updated(cluster, Vec::new(), resources),
            Err(error) => sender.send_modify(|known| known.error = Some(error.to_string())),
        }
        tokio::time::sleep(FIRST_DISCOVERY_RETRY_DELAY).await;
    };

    let interval = cluster.watch_duration().await;
    let mut next_discovery = Instant::now() + interval;
    loop {
        sender.send_if_modified(|known| known.update(&watches));

        if tokio::time::timeout_at(next_discovery, any_change(&mut watches)).await.is_err() {
            match discover(cluster).await {
                Ok(resources) => watches = updated(cluster, watches, resources),
                Err(error) => tracing::debug!(%error, "the known kinds of plugin policies stay in use"),
            }
            next_discovery = Instant::now() + interval;
        }
    }
}

impl KnownPolicies {
    /// Returns whether anything has changed. The last policies stay until a new kind is listed.
    fn update(&mut self, watches: &[KindWatch]) -> bool {
        let error = watches.iter().find_map(|watch| watch.objects.borrow().error.clone());
        let policies = all_policies(watches).or_else(|| self.policies.clone());

        let next = Self { policies, error };
        let has_changed = next != *self;
        *self = next;
        has_changed
    }
}

/// `None` until all kinds are listed.
fn all_policies(watches: &[KindWatch]) -> Option<Vec<PluginPolicy>> {
    let mut policies = Vec::new();
    for watch in watches {
        let mirror = watch.objects.borrow();
        policies.extend(mirror.objects.as_ref()?.values().filter_map(|object| object.0.clone()));
    }
    Some(policies)
}

async fn any_change(watches: &mut [KindWatch]) {
    if watches.is_empty() {
        return std::future::pending().await;
    }

    // A mirror ends only after its receiver.
    let _ = select_all(watches.iter_mut().map(|watch| Box::pin(watch.objects.changed()))).await;
}

/// Keeps the watches of known kinds, starts those of new kinds, and ends the others.
fn updated(cluster: &Cluster, mut running: Vec<KindWatch>, resources: Vec<ApiResource>) -> Vec<KindWatch> {
    let mut watches = Vec::new();
    for resource in resources {
        if let Some(index) = running.iter().position(|watch| watch.resource == resource) {
            watches.push(running.swap_remove(index));
        } else {
            tracing::debug!(kind = resource.kind, version = resource.api_version, "watching plugin policies");
            watches.push(KindWatch { objects: api::mirror_resource(cluster, resource.clone(), ""), resource });
        }
    }
    watches
}

/// The kinds that the API server serves, each in its most stable version.
async fn discover(cluster: &Cluster) -> kube::Result<Vec<ApiResource>> {
    let mut found: Vec<ApiResource> = Vec::new();
    for group in cluster.client().list_api_groups().await?.groups {
        let Some((_, kinds)) = KINDS.iter().find(|(name, _)| *name == group.name) else { continue };

        for version in &group.versions {
            let served = cluster.client().list_api_group_resources(&version.group_version).await?.resources;

            // A name with a slash is a subresource.
            for resource in served.iter().filter(|resource| !resource.name.contains('/')) {
                let is_known = found.iter().any(|known| known.group == group.name && known.kind == resource.kind);
                if kinds.contains(&resource.kind.as_str()) && !is_known {
                    let kind = GroupVersionKind::gvk(&group.name, &version.version, &resource.kind);
                    found.push(ApiResource::from_gvk_with_plural(&kind, &resource.name));
                }
            }
        }
    }
    Ok(found)
}
