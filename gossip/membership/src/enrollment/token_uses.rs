//! Join tokens and pods that were used: at this enroller, and at the others as far as it knows.
//!
//! A use records that a gossip key has joined with a join token, or with the UID of a pod. Its `order` ranks it among the
//! uses of that token. A use is withdrawn if its node is refused after all; enrollers send such a use with `expires` set
//! to 0.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use starling_documents::PublicKey;
use starling_gossip::View;
use starling_proto::mesh::v1::{self, TokenUse};
use starling_proto::{NodeId, atomic_file};

use crate::counters::Counters;

/// Start of the keys in the catalog.
const KEY: &str = "token/";
/// Maximum number of uses. At the limit, the use of the pod whose certificate expires first is evicted: the node of a
/// running pod renews its certificate every day.
const MAX_USES: usize = 20_000;
/// Time for which the use of a join token is kept after its end, in seconds.
const REMEMBER_FOR: u64 = 365 * 86_400;
/// Maximum number of withdrawn uses that are remembered.
const MAX_WITHDRAWN: usize = 1_024;

/// Uses that count. Shared by the tasks that issue certificates and that serve other enrollers.
pub(crate) struct TokenUses {
    path: PathBuf,
    counters: Arc<Counters>,
    known: Mutex<Known>,
    /// Version of the uses on disk.
    written: tokio::sync::Mutex<u64>,
}

impl TokenUses {
    /// Reads the file. Damaged lines are left out.
    pub(crate) fn open(path: PathBuf, counters: &Arc<Counters>) -> Arc<Self> {
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let line = |line: &str| TokenUse::decode(Bytes::from(BASE64_STANDARD.decode(line.trim()).ok()?)).ok();
        let uses = text.lines().filter_map(line).map(|token_use| (id(&token_use), token_use)).collect();
        let known = Mutex::new(Known { uses, ..Known::default() });
        Arc::new(Self { path, counters: Arc::clone(counters), known, written: tokio::sync::Mutex::default() })
    }

    pub(super) fn all(&self) -> Vec<TokenUse> {
        self.known.lock().uses.values().cloned().collect()
    }

    /// Uses of one token, earliest first. For a pod, the uses with its latest token come first.
    pub(super) fn of(&self, token: &[u8]) -> Vec<TokenUse> {
        let mut uses: Vec<_> = self.known.lock().of(token).cloned().collect();
        uses.sort_by(|a, b| (b.issued, a.order, &a.gossip_key).cmp(&(a.issued, b.order, &b.gossip_key)));
        uses
    }

    /// The uses by one node.
    pub(crate) fn by(&self, key: PublicKey) -> Vec<TokenUse> {
        self.known.lock().uses.values().filter(|token_use| token_use.gossip_key == key.0[..]).cloned().collect()
    }

    /// Whether the pod that joined with this key has joined again with another one.
    pub(crate) fn is_replaced(&self, gossip_key: &[u8]) -> bool {
        let known = self.known.lock();
        let mut own = known.uses.values().filter(|token_use| token_use.gossip_key == gossip_key);
        own.any(|token_use| known.of(&token_use.token).any(|other| other.issued > token_use.issued))
    }

    /// Adds a use that happens now, or extends a known one. Returns the use, and whether it is new.
    pub(super) fn add(&self, token_use: TokenUse, unix_millis: u64) -> (TokenUse, bool) {
        let mut known = self.known.lock();
        let withdrawn = known.withdrawn.get(&id(&token_use)).copied();
        let last = known.of(&token_use.token).map(|token_use| token_use.order).chain(withdrawn).max().unwrap_or(0);
        let order = known.uses.get(&id(&token_use)).map(|known| known.order);

        let token_use = TokenUse { order: order.unwrap_or(unix_millis.max(last + 1)), ..token_use };
        known.insert(token_use.clone(), &self.counters);
        (token_use, order.is_none())
    }

    /// Adds the uses that another enroller knows. Returns whether anything changed.
    pub(super) fn merge(&self, uses: impl IntoIterator<Item = TokenUse>) -> bool {
        let mut known = self.known.lock();
        let before = known.version;
        uses.into_iter().for_each(|token_use| known.insert(token_use, &self.counters));
        known.version != before
    }

    pub(super) fn remove(&self, token_use: &TokenUse) {
        self.known.lock().remove(token_use);
    }

    /// Marks the uses of a node that an operator has removed.
    pub(super) fn mark_removed(&self, node: NodeId) {
        let own = self.all().into_iter().filter(|token_use| NodeId::from_public_key(&token_use.gossip_key) == node);
        self.merge(own.map(|token_use| TokenUse { removed: true, ..token_use }));
    }

    /// The uses that were marked as removed since the last call.
    pub(super) fn take_removed(&self) -> Vec<TokenUse> {
        std::mem::take(&mut self.known.lock().newly_removed)
    }

    pub(super) fn contains(&self, token_use: &TokenUse) -> bool {
        self.known.lock().uses.contains_key(&id(token_use))
    }

    /// Forgets uses that have expired. The pod of a revoked key gets new tokens all the time, so its use stays. Uses of join
    /// tokens stay for a year: if the key of an administrator is stolen, they name the hosts that it admitted. That of an
    /// ephemeral node stays only while `has_certificate`, unless it narrows later renewals.
    pub(super) fn expire(
        &self,
        now: u64,
        is_revoked: impl Fn(NodeId) -> bool,
        has_certificate: impl Fn(NodeId) -> bool,
    ) {
        let stays = |token_use: &TokenUse| {
            let node = || NodeId::from_public_key(&token_use.gossip_key);
            if token_use.pod {
                token_use.expires > now || is_revoked(node())
            } else if token_use.ephemeral && token_use.regrant.is_none() {
                token_use.expires > now || has_certificate(node())
            } else {
                token_use.expires.saturating_add(REMEMBER_FOR) > now
            }
        };

        let mut known = self.known.lock();
        let before = known.uses.len();
        known.uses.retain(|_, token_use| stays(token_use));
        known.version += u64::from(known.uses.len() != before);
    }

    /// Writes all uses that are known now. They are on disk when this returns without an error.
    pub(super) async fn save(self: &Arc<Self>) -> io::Result<()> {
        let wanted = self.known.lock().version;
        // One write covers the uses of all tasks that wait here.
        let mut written = self.written.lock().await;
        if *written >= wanted {
            return Ok(());
        }

        let this = Arc::clone(self);
        let writing = tokio::task::spawn_blocking(move || {
            let version = this.known.lock().version;
            let uses = this.all();
            let text: String =
                uses.iter().map(|token_use| BASE64_STANDARD.encode(token_use.encode_to_vec()) + "\n").collect();
            atomic_file::replace(&this.path, text.as_bytes(), atomic_file::PUBLIC).map(|()| version)
        });
        *written = writing.await.map_err(io::Error::other)??;
        Ok(())
    }

    /// Responds to another node. Only the uses that an enroller sends count. Any member may report a removal, as it may run
    /// `force-leave`.
    pub(crate) async fn respond(
        self: &Arc<Self>,
        is_enroller: bool,
        request: v1::TokenUses,
        view: &View,
    ) -> v1::TokenUses {
        if let Ok(node) = NodeId::try_from(&request.removed[..]) {
            if !view.members.get(&node).is_some_and(|member| member.state.is_up()) {
                self.mark_removed(node);
                self.save_or_warn().await;
            }
            return v1::TokenUses::default();
        }

        if !request.uses.is_empty() {
            if is_enroller {
                self.merge_and_save(request.uses).await;
            } else {
                self.counters.count_rejected("control", "no-enroller");
            }
        }
        let uses = if request.token.is_empty() { self.all() } else { self.of(&request.token) };
        v1::TokenUses { uses, token: request.token, removed: Bytes::new() }
    }

    pub(super) async fn merge_and_save(self: &Arc<Self>, uses: Vec<TokenUse>) {
        if self.merge(uses) {
            self.save_or_warn().await;
        }
    }

    pub(super) async fn save_or_warn(self: &Arc<Self>) {
        if let Err(error) = self.save().await {
            tracing::warn!(%error, "uses of tokens cannot be written to node.data_dir");
        }
    }
}

#[derive(Default)]
struct Known {
    /// By token and gossip key.
    uses: BTreeMap<(Bytes, Bytes), TokenUse>,
    /// The `order` of each withdrawn use, by token and gossip key. An enroller that responds late may still report such a
    /// use, which must not be added again.
    withdrawn: BTreeMap<(Bytes, Bytes), u64>,
    /// Uses whose copies in the catalog and at other enrollers may still lack the mark `removed`.
    newly_removed: Vec<TokenUse>,
    /// Rises with each change.
    version: u64,
}

impl Known {
    fn of(&self, token: &[u8]) -> impl Iterator<Item = &TokenUse> {
        let token = Bytes::copy_from_slice(token);
        let all = self.uses.range((token.clone(), Bytes::new())..);
        all.take_while(move |(id, _)| id.0 == token).map(|(_, token_use)| token_use)
    }

    fn insert(&mut self, token_use: TokenUse, counters: &Counters) {
        if token_use.expires == 0 {
            return self.withdraw(&token_use);
        }
        let regranted = |token_use: &TokenUse| token_use.regrant.as_ref().map(|regrant| regrant.at);
        let is_news = |known: &TokenUse| {
            known.expires < token_use.expires
                || known.issued < token_use.issued
                || regranted(known) < regranted(&token_use)
                || (token_use.removed && !known.removed)
        };

        match self.uses.get_mut(&id(&token_use)) {
            Some(known) if !is_news(known) => return,
            Some(known) => {
                known.expires = known.expires.max(token_use.expires);
                known.issued = known.issued.max(token_use.issued);
                if regranted(known) < regranted(&token_use) {
                    known.name = token_use.name;
                    known.regrant = token_use.regrant;
                }
                if token_use.removed && !known.removed {
                    known.removed = true;
                    self.newly_removed.push(known.clone());
                }
            }
            None if self.withdrawn.get(&id(&token_use)).is_some_and(|order| token_use.order <= *order) => return,
            None => {
                if self.uses.len() >= MAX_USES {
                    self.make_room(counters);
                }
                self.uses.insert(id(&token_use), token_use);
            }
        }
        self.version += 1;
    }

    /// Removes the use of a node that was refused, unless it is the first use of its token. The first node is never
    /// refused, so a token stays used.
    fn withdraw(&mut self, token_use: &TokenUse) {
        let order = |token_use: &TokenUse| (token_use.order, token_use.gossip_key.clone());
        if self.of(&token_use.token).any(|other| order(other) < order(token_use)) {
            self.remove(token_use);
        }
    }

    fn remove(&mut self, token_use: &TokenUse) {
        if self.withdrawn.len() >= MAX_WITHDRAWN {
            self.withdrawn.pop_first();
        }
        self.withdrawn.insert(id(token_use), token_use.order);
        self.version += u64::from(self.uses.remove(&id(token_use)).is_some());
    }

    fn make_room(&mut self, counters: &Counters) {
        let first =
            self.uses.iter().min_by_key(|(_, token_use)| (!token_use.pod, token_use.expires)).map(|(id, _)| id.clone());
        if let Some(dropped) = first.and_then(|id| self.uses.remove(&id)) {
            counters.on_rejected("enrollment", "too-many-uses", &format_args!("that of {} is forgotten", dropped.name));
        }
    }
}

pub(super) fn id(token_use: &TokenUse) -> (Bytes, Bytes) {
    // Copied, so that they do not keep a whole message alive.
    (Bytes::copy_from_slice(&token_use.token), Bytes::copy_from_slice(&token_use.gossip_key))
}

/// Key of one of the uses in the catalog.
pub(super) fn catalog_key(slot: usize) -> String {
    format!("{KEY}{slot}")
}

/// Reads a value of the catalog; `None` if it is something else.
pub(super) fn from_catalog(key: &str, body: &Bytes) -> Option<TokenUse> {
    key.starts_with(KEY).then(|| TokenUse::decode(body.clone()).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token_use(token: u8, key: u8, expires: u64) -> TokenUse {
        let [token, gossip_key] = [token, key].map(|byte| Bytes::from(vec![byte; 16]));
        TokenUse { token, gossip_key, expires, ..TokenUse::default() }
    }

    fn open(dir: &tempfile::TempDir) -> Arc<TokenUses> {
        TokenUses::open(dir.path().join("tokens"), &Arc::default())
    }

    fn keys(uses: &TokenUses, token: u8) -> Vec<u8> {
        uses.of(&[token; 16]).iter().map(|entry| entry.gossip_key[0]).collect()
    }

    #[tokio::test]
    async fn uses_are_on_disk_once_they_are_saved() {
        let dir = tempfile::tempdir().unwrap();
        let uses = open(&dir);
        assert_eq!([uses.add(token_use(1, 1, 10), 5).1, uses.add(token_use(1, 1, 20), 6).1], [true, false]);
        uses.save().await.unwrap();
        uses.add(token_use(2, 1, 10), 7);
        assert_eq!(open(&dir).all(), [TokenUse { order: 5, ..token_use(1, 1, 20) }]);
        uses.remove(&token_use(1, 1, 0));
        uses.save().await.unwrap();
        assert_eq!(open(&dir).all(), [TokenUse { order: 7, ..token_use(2, 1, 10) }]);
    }

    #[tokio::test]
    async fn use_that_cannot_be_written_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let uses = TokenUses::open(dir.path().join("none/tokens"), &Arc::default());
        uses.save().await.unwrap();
        uses.add(token_use(1, 1, 10), 5);
        assert!(uses.save().await.is_err() && uses.save().await.is_err());
    }

    #[test]
    fn two_enrollers_agree_which_use_came_first() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [a, b] = [0, 1].map(|n| open(&dirs[n]));
        a.add(token_use(1, 9, 10), 1_000);
        b.merge(a.all());
        // The clock of this enroller is behind.
        b.add(token_use(1, 3, 10), 500);
        a.merge(b.all());
        assert_eq!((keys(&a, 1), keys(&b, 1)), (vec![9, 3], vec![9, 3]));
        // Only the second node can have been refused.
        a.merge(b.all().into_iter().map(|entry| TokenUse { expires: 0, ..entry }));
        assert_eq!(keys(&a, 1), [9]);
        // A late answer does not bring it back, but another attempt does.
        a.merge(b.all());
        assert_eq!(keys(&a, 1), [9]);
        a.add(token_use(1, 3, 10), 2_000);
        assert_eq!(keys(&a, 1), [9, 3]);
    }

    #[test]
    fn latest_regrant_survives_the_copy_of_an_older_enroller() {
        let dir = tempfile::tempdir().unwrap();
        let uses = open(&dir);
        let regranted =
            |at| TokenUse { regrant: Some(v1::Regrant { at, services: Vec::new() }), ..token_use(1, 1, 10) };

        uses.merge([token_use(1, 1, 10), regranted(2), token_use(1, 1, 10), regranted(1)]);
        assert_eq!(uses.all(), [regranted(2)]);
    }

    #[test]
    fn pod_of_a_revoked_key_stays_used() {
        let dir = tempfile::tempdir().unwrap();
        let pod = TokenUse { pod: true, ..token_use(1, 1, 10) };
        let uses = open(&dir);
        uses.merge([pod, token_use(2, 1, 10), token_use(3, 1, 30)]);
        uses.expire(20, |key| key == NodeId::from_public_key(&[1; 16]), |_| false);
        assert_eq!([1, 2, 3].map(|token| keys(&uses, token).len()), [1, 1, 1]);
        uses.expire(20 + REMEMBER_FOR, |_| false, |_| false);
        assert_eq!([1, 2, 3].map(|token| keys(&uses, token).len()), [0, 0, 1]);
    }

    #[test]
    fn use_of_an_ephemeral_node_ends_with_its_token_and_its_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let uses = open(&dir);
        uses.merge([1, 2].map(|key| TokenUse { ephemeral: true, ..token_use(1, key, 10) }));

        uses.expire(9, |_| false, |_| false);
        assert_eq!(keys(&uses, 1), [1, 2]);
        uses.expire(10, |_| false, |key| key == NodeId::from_public_key(&[2; 16]));
        assert_eq!(keys(&uses, 1), [2]);
    }

    #[test]
    fn removal_survives_the_copy_of_another_enroller() {
        let dir = tempfile::tempdir().unwrap();
        let uses = open(&dir);
        uses.merge([token_use(1, 1, 10)]);
        uses.mark_removed(NodeId::from_public_key(&[1; 16]));
        uses.merge([token_use(1, 1, 20)]);

        assert_eq!(uses.all(), [TokenUse { removed: true, ..token_use(1, 1, 20) }]);
        assert_eq!([uses.take_removed().len(), uses.take_removed().len()], [1, 0]);
    }

    #[test]
    fn pod_that_renews_no_more_makes_room_for_others() {
        let dir = tempfile::tempdir().unwrap();
        let uses = open(&dir);
        let number = |n: usize| Bytes::copy_from_slice(&n.to_be_bytes());
        let all = (0..MAX_USES).map(|n| TokenUse { token: number(n), pod: n > 5, expires: 99, ..token_use(0, 1, 0) });
        uses.merge(all);
        uses.merge([TokenUse { pod: true, ..token_use(1, 1, 98) }]);
        assert_eq!((uses.all().len(), keys(&uses, 1).len()), (MAX_USES, 1));
        uses.merge([token_use(2, 1, 1)]);
        assert_eq!([1, 2].map(|token| keys(&uses, token).len()), [0, 1]);
    }
}
