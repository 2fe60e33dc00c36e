//! Applies the cluster's network policies to calls through the mesh, which never cross a pod's network interface (decision 74).
//!
//! [`rules`] decides like a network plugin. [`filter`] splits that decision between the calling and the serving node.

mod denials;
mod filter;
pub(crate) mod foreign;
mod report;
pub(crate) mod rules;
pub(crate) mod sidecar;
pub(crate) mod spec;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use starling_proto::ServiceName;

use self::denials::Denials;
use self::filter::Filter;
pub(crate) use self::filter::LocalPod;
use self::rules::{Rules, SelectablePod};
use crate::plan::Workload;

const FILE: &str = "network-policies.json";

/// What happens to a call through the mesh that the network policies forbid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkPolicyMode {
    /// It is denied
    Enforce,
    /// It passes, and `starling check` reports it
    Audit,
    /// It passes; for a network plugin that enforces no policies
    Ignore,
}

impl NetworkPolicyMode {
    /// The guide of older versions recommends a policy that denies all ingress to meshed pods.
    pub(crate) const fn by_default(is_new_installation: bool) -> Self {
        if is_new_installation { Self::Enforce } else { Self::Audit }
    }
}

/// The last known rules of the cluster. They are stored, so that an agent restarts without the API server.
pub(crate) struct NetworkPolicies {
    mode: NetworkPolicyMode,
    /// `None` until the API server or the disk has provided them.
    rules: Option<Arc<Rules>>,
    own_namespace: String,
    denials: Arc<Denials>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    mode: NetworkPolicyMode,
    rules: Option<Arc<Rules>>,
}

impl Stored {
    fn load(dir: &Path) -> Option<Self> {
        crate::load_json(&dir.join(FILE))
    }
}

impl NetworkPolicies {
    /// Without a `mode`, that of the previous agent holds. Older agents enforced nothing.
    pub(crate) fn load(dir: &Path, mode: Option<NetworkPolicyMode>, own_namespace: String) -> Self {
        let stored = Stored::load(dir).unwrap_or(Stored { mode: NetworkPolicyMode::Audit, rules: None });
        let mode = mode.unwrap_or(stored.mode);

        let rules = stored.rules.filter(|_| mode != NetworkPolicyMode::Ignore);
        Self { mode, rules, own_namespace, denials: Arc::default() }
    }

    pub(crate) const fn mode(&self) -> NetworkPolicyMode {
        self.mode
    }

    /// While this holds, no further pod may be offered or captured.
    pub(crate) fn are_missing(&self) -> bool {
        self.mode == NetworkPolicyMode::Enforce && self.rules.is_none()
    }

    /// Returns whether they have changed. The next [`Self::filter`] has them.
    pub(crate) fn set_rules(&mut self, rules: Rules) -> bool {
        let has_changed = self.rules.as_deref() != Some(&rules);
        if has_changed {
            self.rules = Some(Arc::new(rules));
        }
        has_changed
    }

    pub(crate) async fn store(&self, dir: &Path) {
        let stored = Stored { mode: self.mode, rules: self.rules.clone() };
        if let Err(error) = crate::store_json(dir.join(FILE), stored).await {
            tracing::warn!(%error, "cannot store the NetworkPolicies: the next agent needs the API server");
        }
    }

    /// Whether they deny every call of a VM to this port of a pod.
    pub(crate) fn admit_only_pods(&self, pod: &Workload, port: u16) -> bool {
        let rules = self.rules.as_ref().filter(|_| self.mode == NetworkPolicyMode::Enforce && pod.has_sandbox);
        rules.is_some_and(|rules| {
            rules.policies.contains_key(&pod.namespace) && rules.admit_only_pods(&SelectablePod::from(pod), port)
        })
    }

    /// `imports`: see [`crate::plan::Plan::imports`].
    pub(crate) fn filter<'p>(
        &self,
        pods: impl Iterator<Item = LocalPod<'p>>,
        imports: &BTreeMap<ServiceName, ServiceName>,
    ) -> Filter {
        let rules = self.rules.clone().unwrap_or_default();
        let is_enforced = self.mode == NetworkPolicyMode::Enforce;

        let mut filter = Filter::new(rules, is_enforced, &self.own_namespace, Arc::clone(&self.denials));
        if self.rules.is_some() {
            filter.set_imported(imports.values().cloned().collect());
            pods.for_each(|pod| filter.add(&pod));
        }
        filter
    }
}
