//! Gets the network policies of a sidecar's pod from the webhook, and keeps the last ones while that is down.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use starling_agent::Workloads;
use starling_documents::{Hash, PublicKey};
use tokio::sync::watch;

use super::protocol::{MAX_WAIT, Query, SignedRules};
use crate::network_policy::sidecar::{IngressRules, SidecarPolicies};

const FILE: &str = "ingress-rules.json";
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which `starling check` learns of denied calls.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type SharedRules = Option<Arc<IngressRules>>;

pub(super) struct Ingress {
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) webhook: String,
    pub(super) key: PublicKey,
    /// A policy selected the pod at its injection, so it takes no calls before it has the rules.
    pub(super) awaits_rules: bool,
}

impl Ingress {
    /// Puts the stored rules into effect before it returns.
    pub(super) fn start(self, workloads: &Workloads) -> watch::Receiver<SharedRules> {
        let path = workloads.data_dir().join(FILE);
        let policies = SidecarPolicies::default();
        let stored: SharedRules = crate::load_json(&path);
        if stored.is_some() || self.awaits_rules {
            workloads.set_pod_filter(policies.filter(stored.as_deref()));
        }

        let (rules, receiver) = watch::channel(stored);
        tokio::spawn(self.follow(workloads.clone(), policies, rules, path));
        receiver
    }

    async fn follow(
        self,
        workloads: Workloads,
        policies: SidecarPolicies,
        rules: watch::Sender<SharedRules>,
        path: PathBuf,
    ) {
        let mut known = None;
        let mut problem: Option<String> = None;

        loop {
            let mut query = Box::pin(self.query(known));
            let result = loop {
                workloads.set_status(policies.checks(rules.borrow().as_deref(), problem.as_deref()), None);
                if let Ok(result) = tokio::time::timeout(REPORT_INTERVAL, &mut query).await {
                    break result;
                }
            };

            problem = result.as_ref().err().cloned();
            match result {
                Ok((hash, _)) if known == Some(hash) => {}
                Ok((hash, received)) => {
                    known = Some(hash);
                    workloads.set_pod_filter(policies.filter(Some(&received)));
                    rules.send_replace(Some(Arc::clone(&received)));

                    if let Err(error) = crate::store_json(path.clone(), received).await {
                        tracing::warn!(%error, "cannot store the NetworkPolicies: a restart needs the webhook");
                    }
                }
                Err(_) => {
                    known = None;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn query(&self, known: Option<Hash>) -> Result<(Hash, Arc<IngressRules>), String> {
        let nonce = Hash(rand::random());
        let query = Query::Ingress { namespace: self.namespace.clone(), uid: self.uid.clone(), nonce, known };
        let timeout = if known.is_some() { MAX_WAIT + RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };

        let signed: Option<SignedRules> =
            query.send(&self.webhook, timeout).await.map_err(|error| error.to_string())?;
        let signed = signed.ok_or("the webhook has no rules for this pod")?;
        let text =
            signed.verify(&self.uid, nonce, self.key).ok_or("the webhook has another key now; replace this pod")?;
        Ok((Hash::of(text.as_bytes()), serde_json::from_str(&text).map_err(|error| error.to_string())?))
    }
}
