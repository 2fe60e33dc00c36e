//! Leader election with a Lease. Each replica measures the expiry on its own clock.

use std::time::Duration;

use jiff::Timestamp;
use kube::api::{DynamicObject, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::api::{Cluster, Kind};

const LEASE: Kind = ("coordination.k8s.io", "v1", "Lease");
const NAME: &str = "starling-controller";
const LEASE_DURATION: Duration = Duration::from_secs(30);
/// The leader stops this long after its last renewal, which is before another replica can start.
const RENEW_DEADLINE: Duration = Duration::from_secs(20);
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
const ACQUIRE_INTERVAL: Duration = Duration::from_secs(2);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Lease {
    api: kube::Api<DynamicObject>,
    identity: String,
    /// The latest `resourceVersion`.
    version: Option<String>,
    changed_at: Instant,
}

impl Lease {
    pub(super) fn new(cluster: &Cluster, identity: String) -> Self {
        Self { api: cluster.api(LEASE, Some(cluster.namespace())), identity, version: None, changed_at: Instant::now() }
    }

    pub(super) async fn acquire(&mut self) {
        let mut has_warned = false;
        loop {
            match self.claim().await {
                Ok(true) => return,
                Err(error) if !has_warned => {
                    tracing::warn!(%error, "cannot acquire the Lease");
                    has_warned = true;
                }
                _ => {}
            }
            sleep(ACQUIRE_INTERVAL).await;
        }
    }

    /// Renews the Lease, and returns when it is lost.
    pub(super) async fn hold(&mut self) {
        loop {
            let deadline = self.changed_at + RENEW_DEADLINE;
            let renewal = async {
                loop {
                    sleep(RENEW_INTERVAL).await;
                    if let Ok(is_held) = self.claim().await {
                        return is_held;
                    }
                }
            };
            if timeout_at(deadline, renewal).await != Ok(true) {
                return;
            }
        }
    }

    /// Lets the next replica start at once. After a failure, the Lease expires.
    pub(super) async fn release(&self) {
        let release = async {
            let lease = self.api.get(NAME).await?;
            if lease.data["spec"]["holderIdentity"] == self.identity {
                self.update(&lease, json!({"holderIdentity": null})).await?;
            }
            anyhow::Ok(())
        };
        let _ = timeout(RELEASE_TIMEOUT, release).await;
    }

    /// Returns false if another replica holds the Lease.
    async fn claim(&mut self) -> anyhow::Result<bool> {
        let started = Instant::now();
        let lease = if let Some(lease) = self.api.get_opt(NAME).await? {
            lease
        } else {
            let empty = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": NAME}});
            self.api.create(&PostParams::default(), &serde_json::from_value(empty)?).await?
        };

        if lease.metadata.resource_version != self.version {
            self.version.clone_from(&lease.metadata.resource_version);
            self.changed_at = Instant::now();
        }

        let holder = lease.data["spec"]["holderIdentity"].as_str();
        if holder.is_some_and(|holder| holder != self.identity) && self.changed_at.elapsed() < LEASE_DURATION {
            return Ok(false);
        }

        let spec = json!({
            "holderIdentity": self.identity,
            "leaseDurationSeconds": LEASE_DURATION.as_secs(),
            "renewTime": format!("{:.6}", Timestamp::now()),
        });
        self.version = self.update(&lease, spec).await?.metadata.resource_version;
        self.changed_at = started;
        Ok(true)
    }

    /// Fails if the Lease has changed since it was read.
    async fn update(&self, read: &DynamicObject, spec: Value) -> kube::Result<DynamicObject> {
        let patch = json!({"metadata": {"resourceVersion": read.metadata.resource_version}, "spec": spec});
        self.api.patch(NAME, &PatchParams::default(), &Patch::Merge(patch)).await
    }
}
