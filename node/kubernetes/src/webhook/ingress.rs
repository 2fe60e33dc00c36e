//! Follows the cluster's network policies for the sidecars, and signs the rules of each.

use std::sync::Arc;
use std::time::Duration;

use starling_documents::{Hash, PublicKey, Signer};
use starling_host::task::spawn;
use starling_identity::SigningKey;
use tokio::sync::watch;

use crate::api::{self, Cluster, Mirror};
use crate::network_policy::NetworkPolicyMode;
use crate::network_policy::rules::Rules;
use crate::network_policy::sidecar::IngressRules;
use crate::network_policy::spec::NetworkPolicy;
use crate::objects::{Namespace, Pod, SIDECAR};
use crate::secret_seed;
use crate::sidecar::protocol::{MAX_WAIT, SignedRules};

/// The Secret with the seed of the signing key.
const SECRET: &str = "starling-webhook";
/// Each change wakes the queries of all sidecars.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct IngressSource {
    mode: NetworkPolicyMode,
    own_namespace: String,
    key: SigningKey,
    rules: watch::Receiver<Option<Arc<Rules>>>,
}

impl IngressSource {
    /// Returns once all objects are known.
    pub(super) async fn start(cluster: &Cluster, mode: NetworkPolicyMode) -> anyhow::Result<Self> {
        // The first attempt fails if another replica creates the Secret at the same time.
        let seed = match secret_seed::load(cluster, SECRET).await {
            Ok(seed) => seed,
            Err(_) => secret_seed::load(cluster, SECRET).await?,
        };

        let (sender, mut rules) = watch::channel(None);
        spawn(follow(cluster.clone(), sender));
        rules.wait_for(Option::is_some).await?;
        Ok(Self { mode, own_namespace: cluster.namespace().to_owned(), key: SigningKey::from_seed(&seed), rules })
    }

    pub(super) fn public_key(&self) -> PublicKey {
        self.key.public_key()
    }

    pub(super) fn enforced_rules(&self) -> Option<Arc<Rules>> {
        if self.mode == NetworkPolicyMode::Enforce { self.rules.borrow().clone() } else { None }
    }

    /// The rules of the sidecar with this node name, as soon as their hash differs from `known`.
    pub(super) async fn signed(&self, node: &str, uid: &str, nonce: Hash, known: Option<Hash>) -> Option<SignedRules> {
        let mut changes = self.rules.clone();
        let deadline = tokio::time::Instant::now() + MAX_WAIT;

        loop {
            let all = changes.borrow_and_update().clone()?;
            let own = IngressRules::new(&all, node, self.mode, &self.own_namespace);
            let text = own.and_then(|own| serde_json::to_string(&own).ok());

            let is_known = text.as_ref().map(|text| Hash::of(text.as_bytes())) == known;
            if !is_known || !matches!(tokio::time::timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return Some(SignedRules::new(text?, uid, nonce, &self.key));
            }
        }
    }
}

async fn follow(cluster: Cluster, sender: watch::Sender<Option<Arc<Rules>>>) {
    let mut policies = api::mirror(cluster.api(api::NETWORK_POLICY, None), "", "");
    let mut namespaces = api::mirror(cluster.api(api::NAMESPACE, None), "", "");
    let mut sidecars = api::mirror(cluster.api(api::POD, None), "", SIDECAR);

    loop {
        tokio::select! {
            Ok(()) = policies.changed() => {}
            Ok(()) = namespaces.changed() => {}
            Ok(()) = sidecars.changed() => {}
            else => return,
        }

        let current = current_rules(&policies.borrow(), &namespaces.borrow(), &sidecars.borrow());
        if let Some(rules) = current.filter(|rules| sender.borrow().as_deref() != Some(rules)) {
            sender.send_replace(Some(rules.into()));
            tokio::time::sleep(MIN_UPDATE_INTERVAL).await;
        }
    }
}

/// `None` until all objects are known.
fn current_rules(
    policies: &Mirror<NetworkPolicy>,
    namespaces: &Mirror<Namespace>,
    sidecars: &Mirror<Pod>,
) -> Option<Rules> {
    Some(Rules::new(policies.objects.as_ref()?, namespaces.objects.as_ref()?, sidecars.objects.as_ref()?))
}
