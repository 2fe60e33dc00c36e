//! Forged identities: the holder of a certificate can bind it to any number of gossip keys.

use std::fs;
use std::path::Path;

use anyhow::Context;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use bytes::Bytes;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use starling_gossip::SigningKey;
use starling_identity::{certificate, credential, pem};
use starling_proto::{Generation, MemberIdentity, NodeId};

pub(crate) struct ForgedIdentity {
    pub(crate) node_id: NodeId,
    pub(crate) credential: Bytes,
    pub(crate) key: SigningKey,
}

impl ForgedIdentity {
    /// The forged identity at the attacker's address.
    pub(crate) fn identity(&self, maker: &MemberIdentity) -> MemberIdentity {
        MemberIdentity { node_id: self.node_id, generation: Generation(1), ..*maker }
    }
}

pub(crate) struct IdentityPool {
    all: Vec<ForgedIdentity>,
    next: usize,
}

impl IdentityPool {
    pub(crate) fn generate(identity: &Path, count: usize) -> anyhow::Result<Self> {
        let read = |file| fs::read_to_string(identity.join(file));
        let chain = pem::certificates(&read("node.crt")?)?;
        let own = any_supported_type(&pem::private_key(&read("node.key")?)?)?;
        let (issued, _) = certificate::validity(&chain[0]).context("a certificate")?;
        let forge = |_| {
            let seed: [u8; 32] = rand::random();
            let gossip = Ed25519KeyPair::from_seed_unchecked(&seed)?;
            let credential = credential::issue(&chain, &*own, &gossip, issued).context("a credential")?;
            let node_id = NodeId::from_public_key(gossip.public_key().as_ref());
            Ok(ForgedIdentity { node_id, credential, key: SigningKey::from_seed(seed).context("a minted key")? })
        };
        Ok(Self { all: (0..count).map(forge).collect::<anyhow::Result<_>>()?, next: 0 })
    }

    /// The next `count` identities; wraps around at the end.
    pub(crate) fn take(&mut self, count: usize) -> &[ForgedIdentity] {
        let start = if self.next < self.all.len() { self.next } else { 0 };
        self.next = (start + count).min(self.all.len());
        &self.all[start..self.next]
    }
}
