//! Gets the network policies of a sidecar's pod from the webhook, and keeps the last ones while that is down.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use starling_agent::Workloads;
use starling_documents::{Hash, PublicKey};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_host::task::spawn;
use starling_proto::release::PROTOCOL;
use tokio::sync::watch;

use super::protocol::{MAX_WAIT, Query, SignedRules};
use crate::network_policy::sidecar::{IngressRules, SidecarPolicies};

const FILE: &str = "ingress-rules.json";
const OPTIONS: Options =
    Options::new(Durability::WithSpare, "the pod's NetworkPolicies are unknown until the webhook responds");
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

/// The rules of the previous sidecar process.
struct SavedRules {
    file: StateFile<Arc<IngressRules>>,
    rules: SharedRules,
    /// The pod has had rules, even if they are lost. The pod then takes no calls without rules.
    have_existed: bool,
}

impl SavedRules {
    fn open(data_dir: &Path, damaged: &DamagedFiles) -> Self {
        let (file, stored) = StateFile::open(data_dir.join(FILE), OPTIONS, damaged);

        match stored {
            Stored::Found(rules) => Self { file, rules: Some(rules), have_existed: true },
            Stored::Missing => Self { file, rules: None, have_existed: false },
            Stored::Damaged(_) => Self { file, rules: None, have_existed: true },
        }
    }
}

impl Ingress {
    /// Puts the stored rules into effect before it returns.
    pub(super) fn start(self, workloads: &Workloads) -> watch::Receiver<SharedRules> {
        let saved = SavedRules::open(&workloads.data_dir(), workloads.damaged_files());
        let policies = SidecarPolicies::default();
        if saved.have_existed || self.awaits_rules {
            workloads.set_pod_filter(policies.filter(saved.rules.as_deref()));
        }

        let (rules, receiver) = watch::channel(saved.rules);
        spawn(self.follow(workloads.clone(), policies, rules, saved.file));
        receiver
    }

    async fn follow(
        self,
        workloads: Workloads,
        policies: SidecarPolicies,
        rules: watch::Sender<SharedRules>,
        mut file: StateFile<Arc<IngressRules>>,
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
                // Each response is a chance to repeat a failed write.
                Ok((hash, _)) if known == Some(hash) && !file.is_outdated() => {}
                Ok((hash, received)) => {
                    known = Some(hash);
                    workloads.set_pod_filter(policies.filter(Some(&received)));
                    rules.send_replace(Some(Arc::clone(&received)));
                    let _ = file.save(&received).await;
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
        let query = Query::Ingress {
            namespace: self.namespace.clone(),
            uid: self.uid.clone(),
            nonce,
            known,
            protocol: PROTOCOL,
        };
        let timeout = if known.is_some() { MAX_WAIT + RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };

        let signed: Option<SignedRules> =
            query.send(&self.webhook, timeout).await.map_err(|error| error.to_string())?;
        let signed = signed.ok_or("the webhook has no rules for this pod")?;
        let text =
            signed.verify(&self.uid, nonce, self.key).ok_or("the webhook has another key now; replace this pod")?;
        Ok((Hash::of(text.as_bytes()), serde_json::from_str(&text).map_err(|error| error.to_string())?))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_host::state_file::testing::Accident;
    use tempfile::TempDir;

    use super::*;

    async fn directory_with_rules() -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let mut saved = SavedRules::open(dir.path(), &DamagedFiles::default());
        assert!(!saved.have_existed);

        let rules = json!({"mode": "enforce", "own_namespace": "own", "pod": {}, "rules": {}});
        saved.file.save(&serde_json::from_value(rules).unwrap()).await.unwrap();
        dir
    }

    #[tokio::test]
    async fn rules_survive_an_accident_to_their_file() {
        for accident in Accident::ALL {
            let dir = directory_with_rules().await;
            accident.hit(&dir.path().join(FILE));

            let damaged = DamagedFiles::default();
            assert!(SavedRules::open(dir.path(), &damaged).rules.is_some(), "{accident:?}");
            assert_eq!(damaged.list().len(), 1);
        }
    }

    #[tokio::test]
    async fn damage_to_file_and_spare_makes_the_pod_wait_for_its_rules() {
        for accident in Accident::DAMAGING {
            let dir = directory_with_rules().await;
            accident.hit_with_spare(&dir.path().join(FILE));

            let saved = SavedRules::open(dir.path(), &DamagedFiles::default());
            assert!(saved.rules.is_none() && saved.have_existed, "{accident:?}");
        }
    }
}
