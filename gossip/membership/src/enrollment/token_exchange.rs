//! Enrollers tell each other which tokens were used, so that no other node joins with them at any enroller. Other nodes
//! read the uses there.
//!
//! An enroller is a member that issues certificates. A use records that a gossip key has joined with a join token, or
//! with the UID of a pod.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use starling_documents::PublicKey;
use starling_gossip::Input;
use starling_identity::IdentityStore;
use starling_identity::enrollment::{Proof, VerifiedEnrollment};
use starling_proto::mesh::v1::{self, TokenUse, control_request, control_response};
use starling_proto::{Generation, NodeId, clock};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::rules::{self, Admitted, PodGrant, Refused, UsedToken};
use super::token_uses::{TokenUses, catalog_key, from_catalog, id};
use crate::control_protocol::RequestError;
use crate::shared::Shared;

/// Interval of looking for enrollers that do not know all uses of tokens.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of uses of join tokens that this enroller registers in the catalog. The oldest is replaced.
///
/// The catalog informs the enrollers that are off now, because all other hosts keep it.
const MAX_USES_IN_CATALOG: usize = 32;
/// Timeout of an exchange. A host that joins waits for it.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps the uses of tokens equal on all enrollers.
pub(crate) struct TokenExchange {
    shared: Arc<Shared>,
    uses: Arc<TokenUses>,
    /// Enrollers that know all uses of this one, each with its generation at that time.
    informed: Mutex<BTreeMap<NodeId, Generation>>,
    /// The uses that this node has in the catalog, each with its slot, the oldest first.
    registered: Mutex<VecDeque<(usize, TokenUse)>>,
}

impl TokenExchange {
    pub(crate) fn new(shared: &Arc<Shared>, uses: Arc<TokenUses>) -> Arc<Self> {
        Arc::new(Self { shared: Arc::clone(shared), uses, informed: Mutex::default(), registered: Mutex::default() })
    }

    pub(crate) fn uses(&self) -> &TokenUses {
        &self.uses
    }

    /// Gossip keys that have used the token of a request, as far as this enroller knows, earliest first.
    pub(crate) async fn uses_of(
        &self,
        request: &VerifiedEnrollment,
        pod: &Result<PodGrant, Refused>,
        identity: &IdentityStore,
    ) -> Vec<PublicKey> {
        let (token, issued) = match (&request.proof, pod) {
            (Proof::Grant(grant), _) => (grant.id(), 0),
            (_, Ok(grant)) => (grant.pod.id, grant.pod.issued),
            _ => return Vec::new(),
        };

        let now = clock::now_secs();
        let registered = self.token_uses_in_catalog().await;
        self.uses.merge(registered.into_iter().filter(|token_use| token_use.expires > now));
        let identity = identity.load_full();
        // The periodic expiry decides about the uses of ephemeral nodes, which do not affect this request.
        self.uses.expire(now, |key| identity.trust().is_key_revoked(key), |_| true);

        // A later token of a pod replaces no key that is revoked or in use.
        let view = self.shared.view.load();
        let keys = self.keys_of(token, 0);
        let revoked = keys.iter().find(|key| identity.trust().is_key_revoked(key.id()));
        let is_in_use = |key: &&PublicKey| view.members.get(&key.id()).is_some_and(|member| member.state.is_up());
        if pod.is_ok()
            && let Some(key) = revoked.or_else(|| keys.iter().find(is_in_use))
        {
            return vec![*key];
        }

        self.keys_of(token, issued)
    }

    /// The keys that have used a token, without the uses by pod tokens from before `issued` (0 keeps all).
    ///
    /// When its node boots, a pod loses a key that it kept in memory, and gets a new token. It must be able to join again
    /// then.
    fn keys_of(&self, token: NodeId, issued: u64) -> Vec<PublicKey> {
        let uses = self.uses.of(token.as_bytes());
        uses.iter()
            .filter(|token_use| token_use.issued >= issued)
            .filter_map(|token_use| token_use.gossip_key[..].try_into().ok().map(PublicKey))
            .collect()
    }

    /// Records the use of a token before a certificate is issued for it: on disk, and at the other enrollers that
    /// respond.
    pub(crate) async fn record_use(
        self: &Arc<Self>,
        request: &VerifiedEnrollment,
        admitted: &Admitted,
        token: &UsedToken,
    ) -> Result<(), (&'static str, String)> {
        // A new key has no earlier certificate. Leaving its services out keeps the record of all uses small.
        let is_regrant = token.namespace.is_none()
            && (self.shared.view.load().members.contains_key(&request.gossip_key.id())
                || !self.uses.by(request.gossip_key).is_empty());
        let regrant = is_regrant.then(|| v1::Regrant {
            at: clock::now_millis(),
            services: admitted.services.iter().map(ToString::to_string).collect(),
        });

        let token_use = v1::TokenUse {
            token: token.id.to_bytes(),
            gossip_key: Bytes::copy_from_slice(&request.gossip_key.0),
            name: admitted.name.clone(),
            expires: token.expires,
            pod: token.namespace.is_some(),
            namespace: token.namespace.clone().unwrap_or_default(),
            signer: token.signer.map_or_default(|signer| Bytes::copy_from_slice(&signer.0)),
            order: 0,
            issued: token.issued,
            regrant,
            ephemeral: admitted.forget_after.is_some(),
            removed: false,
        };
        let (token_use, is_new) = self.uses.add(token_use, clock::now_millis());
        if let Err(error) = self.uses.save().await {
            if is_new {
                self.uses.remove(&token_use);
            }
            return Err(("internal", format!("the use of the token cannot be written to disk: {error}")));
        }

        self.spread(self.uses.of(&token_use.token), &token_use.token).await;
        // Check again: another host may have used the token at the same time, or at an enroller that this one had not met
        // yet.
        if let Err(first) = rules::check_uses(request, token.max_uses, &self.keys_of(token.id, token.issued)) {
            if is_new {
                self.uses.remove(&token_use);
                let token = token_use.token.clone();
                // `expires: 0` withdraws the use at the other enrollers.
                self.spread(vec![v1::TokenUse { expires: 0, ..token_use }], &token).await;
            }
            return Err(("spent", format!("the token was used already, by the node with the id {first}")));
        }

        if !token_use.pod {
            self.register(&token_use).await;
        }
        Ok(())
    }

    /// Extends the use of the pod that joined with this key, when its certificate is renewed. The UID must stay used,
    /// because the pod gets new tokens all the time.
    pub(crate) fn extend_use_of_pod(self: &Arc<Self>, key: PublicKey, lifetime: Duration) {
        let Some(known) = self.uses.by(key).into_iter().find(|token_use| token_use.pod) else { return };
        let this = Arc::clone(self);
        let token_use = v1::TokenUse { expires: clock::now_secs() + lifetime.as_secs(), ..known };
        self.shared.peers.spawn(|_| async move {
            this.uses.merge([token_use.clone()]);
            if let Err(error) = this.uses.save().await {
                tracing::warn!(%error, "another node may join with the token of a pod");
            }
            let token = token_use.token.clone();
            this.spread(vec![token_use], &token).await;
        });
    }

    /// Sends uses to all other enrollers at once, and merges the uses of this token that they know.
    async fn spread(self: &Arc<Self>, uses: Vec<v1::TokenUse>, token: &[u8]) {
        self.send_to_enrollers(v1::TokenUses { uses, token: Bytes::copy_from_slice(token), removed: Bytes::new() })
            .await;
    }

    /// Marks the uses of a node that an operator has removed, on all enrollers that respond. They tell the others.
    pub(crate) async fn record_removal(self: &Arc<Self>, node: NodeId) {
        self.uses.mark_removed(node);
        self.uses.save_or_warn().await;
        // No token has this id, so the responses are empty.
        self.send_to_enrollers(v1::TokenUses { uses: Vec::new(), token: node.to_bytes(), removed: node.to_bytes() })
            .await;
    }

    async fn send_to_enrollers(self: &Arc<Self>, request: v1::TokenUses) {
        let mut exchanges = JoinSet::new();
        for enroller in self.other_enrollers() {
            let this = Arc::clone(self);
            let request = request.clone();
            exchanges.spawn(async move { (enroller.0, this.exchange(enroller, request).await) });
        }

        let mut silent = Vec::new();
        while let Some(Ok((node, outcome))) = exchanges.join_next().await {
            match outcome {
                Ok(uses) => {
                    self.uses.merge(uses);
                }
                Err(error) => {
                    tracing::debug!(node = %node.short(), %error, "uses of tokens not exchanged");
                    silent.push(node);
                }
            }
        }
        self.informed.lock().retain(|node, _| !silent.contains(node));
    }

    /// Registers the use of a join token in the catalog.
    async fn register(&self, token_use: &v1::TokenUse) {
        let slot = take_slot(&mut self.registered.lock(), token_use);
        // The regrant is left out, because its services may exceed the size limit of a catalog record.
        let body = v1::TokenUse { regrant: None, ..token_use.clone() }.encode_to_vec().into();
        let input = Input::Register { key: catalog_key(slot), body };
        // Without the driver there is no catalog.
        let _ = self.shared.commands.apply(input).await;
    }

    /// Drops the expired uses from the disk and from the catalog.
    pub(crate) async fn expire_uses(&self) {
        let now = clock::now_secs();
        let revoked = self.shared.documents.load().revocations();
        let latest = std::cell::LazyCell::new(|| self.shared.certificates.latest());
        let has_certificate = move |node| latest.get(&node).is_some_and(|certificate| certificate.not_after > now);
        self.uses.expire(now, |node| revoked.has_key(node), has_certificate);
        self.uses.save_or_warn().await;

        let take_expired = || {
            let mut registered = self.registered.lock();
            let position = registered.iter().position(|(_, token_use)| !self.uses.contains(token_use))?;
            registered.remove(position)
        };
        while let Some((slot, _)) = take_expired() {
            let _ = self.shared.commands.apply(Input::Withdraw { key: catalog_key(slot) }).await;
        }
    }

    /// Exchanges all uses with each enroller that has started, or missed some.
    pub(crate) async fn keep_uses_equal(&self) {
        let mut tokens: Vec<_> = self.uses.all().into_iter().filter(|token_use| !token_use.pod).collect();
        tokens.retain(|token_use| token_use.expires > clock::now_secs());
        tokens.sort_by_key(|token_use| token_use.order);
        for token_use in &tokens[tokens.len().saturating_sub(MAX_USES_IN_CATALOG)..] {
            self.register(token_use).await;
        }

        let mut interval = tokio::time::interval(SYNC_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            for token_use in self.uses.take_removed().iter().filter(|token_use| !token_use.pod) {
                self.informed.lock().clear();
                self.register(token_use).await;
            }
            self.inform_enrollers().await;
        }
    }

    async fn inform_enrollers(&self) {
        let view = self.shared.view.load_full();
        if !self.shared.documents.is_enroller(view.this) {
            return;
        }
        for (node, at) in self.other_enrollers() {
            let Some(generation) = view.members.get(&node).map(|member| member.generation) else { continue };
            if self.informed.lock().get(&node) == Some(&generation) {
                continue;
            }
            let all = v1::TokenUses { uses: self.uses.all(), ..v1::TokenUses::default() };
            match self.exchange((node, at), all).await {
                Ok(uses) => {
                    self.informed.lock().insert(node, generation);
                    self.uses.merge_and_save(uses).await;
                }
                Err(error) => tracing::debug!(node = %node.short(), %error, "uses of tokens not exchanged"),
            }
        }
    }

    /// Other enrollers that are up, with their QUIC addresses.
    fn other_enrollers(&self) -> Vec<(NodeId, SocketAddr)> {
        let members = self.shared.member_index.load();
        members.alive.iter().filter(|(node, _)| self.shared.documents.is_enroller(*node)).copied().collect()
    }

    /// Sends uses to an enroller, and returns the uses that it knows.
    async fn exchange(
        &self,
        (node, at): (NodeId, SocketAddr),
        request: v1::TokenUses,
    ) -> Result<Vec<TokenUse>, RequestError> {
        let exchange = self.shared.peers.request(at, control_request::Kind::TokenUses(request));
        match tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await {
            Ok(Ok((peer, control_response::Kind::TokenUses(known))))
                if self.shared.peers.member_id(&peer) == Some(node) =>
            {
                Ok(known.uses)
            }
            Ok(Ok(_)) => Err(RequestError::UnexpectedResponse),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(RequestError::Timeout(EXCHANGE_TIMEOUT)),
        }
    }

    /// The latest uses, which enrollers have registered in the catalog.
    async fn token_uses_in_catalog(&self) -> Vec<TokenUse> {
        let store = self.shared.documents.load();
        let authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
        // The uses that a removed enroller has recorded still count.
        let enrollers: BTreeSet<_> =
            authorities.filter_map(|authority| Some(authority.enroller.as_ref()?.gossip_key.id())).collect();
        let read = self.shared.commands.read(move |engine| {
            let values = enrollers.iter().flat_map(|enroller| engine.catalog().values_of(*enroller));
            values.filter_map(|value| from_catalog(&value.key, &value.body)).collect()
        });
        // Without the driver there are no other enrollers.
        read.await.unwrap_or_default()
    }

    /// Uses that this node knows.
    pub(crate) async fn known_token_uses(&self) -> Vec<TokenUse> {
        let mut uses = self.uses.all();
        uses.extend(self.token_uses_in_catalog().await);
        uses
    }

    /// Uses that the enrollers know.
    pub(crate) async fn all_token_uses(self: &Arc<Self>) -> Vec<TokenUse> {
        let mut uses = self.known_token_uses().await;
        let mut exchanges = JoinSet::new();
        for enroller in self.other_enrollers() {
            let this = Arc::clone(self);
            exchanges.spawn(async move { this.exchange(enroller, v1::TokenUses::default()).await });
        }
        while let Some(Ok(known)) = exchanges.join_next().await {
            uses.extend(known.unwrap_or_default());
        }
        uses
    }
}

/// The slot of the catalog for a use: the one that it has already, a free one, or that of the oldest use.
fn take_slot(registered: &mut VecDeque<(usize, TokenUse)>, token_use: &TokenUse) -> usize {
    let own = registered.iter().position(|(_, other)| id(other) == id(token_use));
    let replaced = own.or((registered.len() >= MAX_USES_IN_CATALOG).then_some(0));
    let slot = match replaced.and_then(|position| registered.remove(position)) {
        Some((slot, _)) => slot,
        None => (0..MAX_USES_IN_CATALOG).find(|slot| registered.iter().all(|(used, _)| used != slot)).unwrap_or(0),
    };

    registered.push_back((slot, token_use.clone()));
    slot
}
