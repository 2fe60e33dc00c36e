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

use bytes::Bytes;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use starling_agent::pod_filter::{Blocked, InboundCall, OutboundCall, PodFilter};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_proto::ServiceName;

use self::denials::Denials;
use self::filter::Filter;
pub(crate) use self::filter::LocalPod;
use self::rules::{Rules, SelectablePod};
use crate::plan::Workload;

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

impl NetworkPolicyMode {
    /// An upgraded installation only audits, because enforcing its policies could deny all calls through the mesh.
    /// The guide of 0.2b recommends a policy that denies all ingress to meshed pods.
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
    file: StateFile<SavedPolicies>,
    /// The stored rules were damaged, and have not been replaced yet.
    are_lost: bool,
}

#[derive(Serialize, Deserialize)]
struct SavedPolicies {
    mode: NetworkPolicyMode,
    rules: Option<Arc<Rules>>,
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
    /// Without a `mode`, that of the previous agent holds. Stored data of 0.2c or earlier has none, and gets `Audit`.
    pub(crate) fn load(
        dir: &Path,
        mode: Option<NetworkPolicyMode>,
        own_namespace: String,
        damaged: &DamagedFiles,
    ) -> Self {
        let (file, stored) = StateFile::open(dir.join(FILE), OPTIONS, damaged);
        let are_lost = matches!(stored, Stored::Damaged(_));
        let saved = match stored {
            Stored::Found(saved) => saved,
            // After damage, the agent has waited for the API server. So `mode` is missing only without the marker.
            Stored::Missing | Stored::Damaged(_) => SavedPolicies { mode: NetworkPolicyMode::Audit, rules: None },
        };

        let mode = mode.unwrap_or(saved.mode);
        let rules = if mode == NetworkPolicyMode::Ignore { None } else { saved.rules };
        Self { mode, rules, own_namespace, denials: Arc::default(), file, are_lost }
    }

    /// Whether the mode of the previous agent is unknown. A running agent is not affected.
    pub(crate) fn is_damaged(dir: &Path) -> bool {
        matches!(StateFile::<SavedPolicies>::peek(&dir.join(FILE)), Stored::Damaged(_))
    }

    /// While this holds, [`RefuseAll`] takes the place of [`Self::filter`].
    pub(crate) fn must_refuse_all(&self) -> bool {
        self.are_lost && self.are_missing()
    }

    pub(crate) const fn mode(&self) -> NetworkPolicyMode {
        self.mode
    }

    /// While this holds, no further pod may be offered or captured.
    pub(crate) fn are_missing(&self) -> bool {
        self.mode == NetworkPolicyMode::Enforce && self.rules.is_none()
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
            let _ = self.file.save(&SavedPolicies { mode: self.mode, rules: self.rules.clone() }).await;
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
        if self.mode != NetworkPolicyMode::Enforce || !pod.has_sandbox {
            return false;
        }

        self.rules.as_ref().is_some_and(|rules| {
            rules.policies.contains_key(&pod.namespace) && rules.admit_only_pods(&SelectablePod::from(pod), port)
        })
    }

    // Builds the filter for this node's pods. `imports` maps each importing Service to the mesh service that it leads to.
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
