//! QUIC connection ids and stateless resets of a listener, and their keys.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::hkdf::{HKDF_SHA256, Prk, Salt};
use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};
use quinn::{ConnectionId, ConnectionIdGenerator};
use quinn_proto::InvalidCid;
use starling_identity::refusal::{Refusal, Refusals};

const UNTAGGED_LEN: usize = 5;
const LEN: usize = 8;

/// Connection ids of one listening worker thread, eight bytes:
///
/// ```text
/// | thread | boot | nonce, 3 bytes | tag, 3 bytes |
/// ```
///
/// The kernel selects the thread by the first byte. The tag is an HMAC of the rest with a key that survives restarts:
/// packets without it are counted as unknown and ignored.
#[derive(Clone)]
pub(super) struct ShardIds {
    shard: u8,
    boot: u8,
    key: Key,
    refusals: Arc<Refusals>,
}

impl ShardIds {
    fn new(shard: u8, boot: u8, key: Key, refusals: Arc<Refusals>) -> Self {
        Self { shard, boot, key, refusals }
    }

    fn tag(&self, body: &[u8]) -> [u8; LEN - UNTAGGED_LEN] {
        let tag = hmac::sign(&self.key, body);
        let [a, b, c, ..] = tag.as_ref() else { unreachable!("HMAC-SHA256 has 32 bytes") };
        [*a, *b, *c]
    }

    /// May a packet with this unknown id be answered with a stateless reset? Yes for ids of earlier processes and of
    /// this thread. Never for ids of another running thread: a third party could use one thread to close connections of
    /// another (RFC 9000, section 21.11).
    fn may_reset(&self, id: &[u8]) -> bool {
        let Some((body, tag)) = id.split_at_checked(UNTAGGED_LEN) else { return false };
        if tag != self.tag(body) {
            self.refusals.count(Refusal::UnknownPacket);
            return false;
        }
        body[1] != self.boot || body[0] == self.shard
    }
}

impl ConnectionIdGenerator for ShardIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; LEN];
        id[0] = self.shard;
        id[1] = self.boot;
        aws_lc_rs::rand::fill(&mut id[2..UNTAGGED_LEN]).expect("the system's random source works");
        let tag = self.tag(&id[..UNTAGGED_LEN]);
        id[UNTAGGED_LEN..].copy_from_slice(&tag);
        ConnectionId::new(&id)
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        if self.may_reset(id) { Ok(()) } else { Err(InvalidCid) }
    }

    fn cid_len(&self) -> usize {
        LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Keys of a node's listening endpoints that survive restarts. They are derived from its gossip key, so that a
/// restarted node can reset old connections (docs/decisions/0003).
pub(super) struct Keys {
    /// For stateless reset tokens (RFC 9000, section 10.3.2).
    reset: Key,
    /// For the tags of connection ids.
    connection_id: Key,
    /// Distinguishes this process from earlier ones: tenths of a second since 1970, modulo 256.
    boot: u8,
}

impl Keys {
    pub(super) fn derive(gossip_seed: &[u8; 32]) -> Self {
        let secret = Salt::new(HKDF_SHA256, b"starling transport v1").extract(gossip_seed);
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let [.., boot] = (since.as_millis() / 100).to_be_bytes();
        Self { reset: derived(&secret, b"stateless reset"), connection_id: derived(&secret, b"connection id"), boot }
    }

    pub(super) fn reset_key(&self) -> Arc<Key> {
        Arc::new(self.reset.clone())
    }

    pub(super) fn shard_ids(&self, shard: u8, refusals: Arc<Refusals>) -> ShardIds {
        ShardIds::new(shard, self.boot, self.connection_id.clone(), refusals)
    }
}

fn derived(secret: &Prk, label: &[u8]) -> Key {
    let label = [label];
    let material = secret.expand(&label, HMAC_SHA256).expect("one block of HKDF output");
    Key::from(material)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(shard: u8, boot: u8, key: &[u8]) -> ShardIds {
        ShardIds::new(shard, boot, hmac::Key::new(hmac::HMAC_SHA256, key), Arc::default())
    }

    #[test]
    fn first_byte_names_the_worker_thread() {
        let mut ids = shard(7, 1, b"node");
        let (first, second) = (ids.generate_cid(), ids.generate_cid());
        assert_ne!(first, second);
        assert_eq!((first[0], first.len()), (7, ids.cid_len()));
    }

    #[test]
    fn only_own_and_earlier_ids_are_reset() {
        let this = shard(0, 5, b"node");
        let answers = |mut other: ShardIds| this.validate(&other.generate_cid()).is_ok();
        assert!(answers(shard(0, 5, b"node")), "our own, of a connection that is over");
        assert!(answers(shard(0, 4, b"node")), "our predecessor's");
        assert!(answers(shard(3, 4, b"node")), "a predecessor's of another shard: the node may have fewer now");
        assert!(!answers(shard(1, 5, b"node")), "a living sibling's: it may know the connection");
        assert_eq!(this.refusals.get(Refusal::UnknownPacket), 0);
        assert!(!answers(shard(0, 4, b"other")), "another node's");
        for len in [0, 4, 8, 20] {
            assert!(this.validate(&ConnectionId::new(&[0x41; 20][..len])).is_err(), "noise of {len} bytes");
        }
        assert_eq!(this.refusals.get(Refusal::UnknownPacket), 3, "only what has the length of an id is looked at");
    }
}
