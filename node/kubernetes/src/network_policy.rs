//! Applies the cluster's network policies to calls through the mesh, which never cross a pod's network interface (decision 74).
//!
//! [`rules`] decides like a network plugin. [`filter`] splits that decision between the calling and the serving node.
//! [`plugin_policy`] covers the policies that only the plugin can evaluate.

mod denials;
mod filter;
pub(crate) mod plugin_policy;
pub(crate) mod plugin_watch;
mod report;
pub(crate) mod rules;
pub(crate) mod sidecar;
pub(crate) mod spec;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use starling_agent::pod_filter::{Blocked, InboundCall, OutboundCall, PodFilter};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_policy::Policies;
use starling_proto::ServiceName;

use self::denials::Denials;
pub(crate) use self::filter::LocalPod;
use self::filter::{Filter, PluginGuard};
use self::plugin_policy::PluginPolicy;
use self::rules::{Rules, SelectablePod};
use crate::plan::Workload;
use crate::settings::Settings;

const FILE: &str = "network-policies.json";
const OPTIONS: Options =
    Options::new(Durability::WithSpare, "the NetworkPolicies are unknown until the API server responds");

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

/// What happens to a call through the mesh that a policy of the network plugin may forbid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum PluginPolicyMode {
    /// The call needs an Allow rule of the mesh
    Restrict,
    /// The call passes
    Bypass,
}

/// The last known rules of the cluster. They are stored, so that an agent restarts without the API server.
pub(crate) struct NetworkPolicies {
    settings: Settings,
    /// `None` until the API server or the disk has provided them.
    rules: Option<Arc<Rules>>,
    own_namespace: String,
    denials: Arc<Denials>,
    /// The calls that lacked the Allow rule which a plugin policy requires.
    plugin_refusals: Arc<Denials>,
    file: StateFile<SavedPolicies>,
    /// The stored rules were damaged, and have not been replaced yet.
    are_lost: bool,
}

starling_proto::until_protocol!(6, "delete `mode`, `plugin_mode` and `SavedPolicies::peek`, which only upgrades need");

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedPolicies {
    pub(crate) mode: NetworkPolicyMode,
    /// `None` if 0.5.0 has written the file.
    #[serde(default)]
    pub(crate) plugin_mode: Option<PluginPolicyMode>,
    pub(crate) rules: Option<Arc<Rules>>,
}

impl SavedPolicies {
    /// The state of the running agent.
    pub(crate) fn peek(dir: &Path) -> Option<Self> {
        match StateFile::peek(&dir.join(FILE)) {
            Stored::Found(saved) => Some(saved),
            Stored::Missing | Stored::Damaged(_) => None,
        }
    }
}

/// The filter of a node whose pods may have had policies that are now unknown.
pub(crate) struct RefuseAll;

impl PodFilter for RefuseAll {
    fn check_outbound(&self, _: &OutboundCall<'_>) -> Result<Bytes, Blocked> {
        Err(Blocked::Egress)
    }

    fn check_inbound(&self, _: &InboundCall<'_>) -> Result<(), Blocked> {
        Err(Blocked::RulesUnknown)
    }
}

impl NetworkPolicies {
    pub(crate) fn load(dir: &Path, settings: Settings, own_namespace: String, damaged: &DamagedFiles) -> Self {
        let (file, stored) = StateFile::<SavedPolicies>::open(dir.join(FILE), OPTIONS, damaged);
        let are_lost = matches!(stored, Stored::Damaged(_));
        let rules = match stored {
            Stored::Found(saved) if settings.network_policies != NetworkPolicyMode::Ignore => saved.rules,
            Stored::Found(_) | Stored::Missing | Stored::Damaged(_) => None,
        };

        Self {
            settings,
            rules,
            own_namespace,
            denials: Arc::default(),
            plugin_refusals: Arc::default(),
            file,
            are_lost,
        }
    }

    /// While this holds, [`RefuseAll`] takes the place of [`Self::filter`].
    pub(crate) fn must_refuse_all(&self) -> bool {
        self.are_lost && self.are_missing()
    }

    const fn mode(&self) -> NetworkPolicyMode {
        self.settings.network_policies
    }

    /// The plugin policies because of which calls need an Allow rule.
    pub(crate) fn restricting_plugin_policies(&self) -> &[PluginPolicy] {
        match &self.rules {
            Some(rules) if self.settings.restricts_by_plugin_policies() => &rules.plugin_policies,
            _ => &[],
        }
    }

    /// While this holds, no further pod may be offered or captured.
    pub(crate) fn are_missing(&self) -> bool {
        self.mode() == NetworkPolicyMode::Enforce && self.rules.is_none()
    }

    /// Returns whether the rules have changed. The next [`Self::filter`] uses the new rules.
    pub(crate) fn set_rules(&mut self, rules: Rules) -> bool {
        let has_changed = self.rules.as_deref() != Some(&rules);
        if has_changed {
            self.rules = Some(Arc::new(rules));
        }
        has_changed
    }

    pub(crate) async fn store(&mut self) {
        // A file without rules would let the next agent allow all calls.
        if !self.must_refuse_all() {
            let plugin_mode = Some(self.settings.plugin_policies);
            let saved = SavedPolicies { mode: self.mode(), plugin_mode, rules: self.rules.clone() };
            let _ = self.file.save(&saved).await;
        }
    }

    /// Repeats a failed write.
    pub(crate) async fn repair_file(&mut self) {
        if self.file.is_outdated() {
            self.store().await;
        }
    }

    /// Whether the policies deny every call of a VM to this port of a pod.
    pub(crate) fn admit_only_pods(&self, pod: &Workload, port: u16) -> bool {
        if self.mode() != NetworkPolicyMode::Enforce || !pod.has_sandbox {
            return false;
        }

        self.rules.as_ref().is_some_and(|rules| {
            rules.policies.contains_key(&pod.namespace) && rules.admit_only_pods(&SelectablePod::from(pod), port)
        })
    }

    /// Builds the filter for this node's pods. `imports` maps each importing Service to the mesh service that it leads to.
    pub(crate) fn filter<'p>(
        &self,
        pods: impl Iterator<Item = LocalPod<'p>>,
        imports: &BTreeMap<ServiceName, ServiceName>,
        mesh_policies: Policies,
    ) -> Filter {
        let rules = self.rules.clone().unwrap_or_default();
        let is_enforced = self.mode() == NetworkPolicyMode::Enforce;

        let mut filter = Filter::new(rules, is_enforced, &self.own_namespace, Arc::clone(&self.denials));
        if !self.restricting_plugin_policies().is_empty() {
            filter.set_plugin_guard(PluginGuard { mesh_policies, refusals: Arc::clone(&self.plugin_refusals) });
        }
        if self.rules.is_some() {
            filter.set_imported(imports.values().cloned().collect());
            pods.for_each(|pod| filter.add(&pod));
        }
        filter
    }
}
