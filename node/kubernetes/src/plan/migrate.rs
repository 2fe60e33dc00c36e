//! Completes a stored plan of 0.4.0 or earlier, which lacks the storage of pods, and in 0.3.0 also their cluster.
//!
//! The stored plan takes effect before the agent's own watches respond. A wrong guess would have a lasting effect: storage
//! founds a home, and its absence can end a hold.

use std::time::Duration;

use tokio::sync::watch;

use super::{Plan, Workload};
use crate::api::{self, Cluster, Mirror, Objects};
use crate::objects::{Namespace, Offer, Pod, cluster_id, watch_cluster_id};

/// The objects that have the missing facts. They stay current while the agent waits for its turn.
pub(crate) struct MissingFacts {
    pods: watch::Receiver<Mirror<Pod>>,
    system_namespace: watch::Receiver<Mirror<Namespace>>,
}

impl MissingFacts {
    /// Waits for the API server until `timeout`. Returns `None` if the plan is complete.
    pub(crate) async fn watch(plan: &Plan, cluster: &Cluster, node_name: &str, timeout: Duration) -> Option<Self> {
        if plan.workloads.values().all(|pod| pod.has_storage.is_some()) {
            return None;
        }

        let mut pods = api::mirror(cluster.api(api::POD, None), &format!("spec.nodeName={node_name}"), "");
        let mut system_namespace = watch_cluster_id(cluster);
        let listed = async {
            let _ = pods.wait_for(|mirror| mirror.objects.is_some()).await;
            let _ = system_namespace.wait_for(|mirror| mirror.objects.is_some()).await;
        };
        let _ = tokio::time::timeout(timeout, listed).await;

        Some(Self { pods, system_namespace })
    }

    pub(crate) fn add_to(self, plan: &mut Plan) {
        let cluster = self.system_namespace.borrow().objects.as_ref().map(cluster_id);
        plan.complete(self.pods.borrow().objects.as_ref(), cluster);
    }
}

impl Plan {
    /// Each argument is `None` if the API server has not provided it.
    fn complete(&mut self, pods: Option<&Objects<Pod>>, cluster: Option<u64>) {
        let cluster = cluster.or(self.cluster).unwrap_or_default();

        for (uid, workload) in &mut self.workloads {
            if workload.cluster == 0 {
                workload.cluster = cluster;
            }

            if workload.has_storage.is_none()
                && let Some(pods) = pods
            {
                // A pod that is gone must not found a home.
                let pod = pods.values().find(|pod| pod.metadata.uid == *uid);
                workload.has_storage = Some(pod.is_some_and(Pod::has_volume_claim));
            }
        }
    }
}

impl Workload {
    /// Until the API server has provided the storage, the guess of 0.4.0 for each offer counts, so that none of its holds ends.
    pub(crate) fn has_storage_for(&self, offer: &Offer) -> bool {
        self.has_storage.unwrap_or(offer.origin.has_own_data)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::from_manifest;

    /// Version 0.4.0 has marked the cache for its port, and has exempted the database for its age.
    fn plan_of_0_4_0() -> Plan {
        let pod = |has_own_data: bool| {
            let origin = json!({"created": "2026-06-01T00:00:00Z", "has_own_data": has_own_data});
            let offer = json!({"name": "a", "port": 1, "target": 1, "protocol": "tcp", "ignores_readiness": false, "origin": origin});
            json!({"offers": [offer]})
        };
        let workloads = json!({"cache": pod(true), "db": pod(false), "gone": pod(true)});
        serde_json::from_value(json!({"workloads": workloads, "cluster": 7, "pooled_before": "2026-07-01T00:00:00Z"}))
            .unwrap()
    }

    fn facts(plan: &Plan) -> Vec<(Option<bool>, u64)> {
        plan.workloads.values().map(|pod| (pod.has_storage, pod.cluster)).collect()
    }

    #[test]
    fn api_server_replaces_the_guesses_of_0_4_0() {
        let pod = |uid: &str, volumes: Value| {
            let pod = from_manifest(&json!({"metadata": {"uid": uid}, "spec": {"volumes": volumes}})).unwrap();
            ((String::new(), uid.to_owned()), pod)
        };
        let pods: Objects<Pod> = [pod("cache", Value::Null), pod("db", json!([{"persistentVolumeClaim": {}}]))].into();

        let mut plan = plan_of_0_4_0();
        plan.complete(Some(&pods), Some(9));

        assert_eq!(facts(&plan), [(Some(false), 9), (Some(true), 9), (Some(false), 9)]);
    }

    #[test]
    fn storage_stays_unknown_without_the_api_server() {
        let mut plan = plan_of_0_4_0();
        plan.complete(None, None);

        assert_eq!(facts(&plan), [(None, 7); 3]);
    }

    #[test]
    fn guess_counts_only_while_the_storage_is_unknown_and_survives_a_save() {
        let storage = |plan: &Plan| -> Vec<_> {
            plan.workloads.values().map(|pod| pod.has_storage_for(&pod.offers[0])).collect()
        };

        let mut plan: Plan = serde_json::from_value(json!(plan_of_0_4_0())).unwrap();
        assert_eq!(storage(&plan), [true, false, true]);

        plan.complete(Some(&Objects::new()), None);
        assert_eq!(storage(&plan), [false; 3]);
    }
}
