//! A gossip engine without an agent, for programs that play a member.

use std::net::IpAddr;
use std::time::{Instant, SystemTime};

use starling_gossip::{
    Config, CredentialVerifier, Engine, Keyring, Lifeguard, RefusedCredential, SigningKey, Timings, VerifiedCredential,
};
use starling_identity::{Identity, Trust};
use starling_launcher::{GOSSIP_PORT, QUIC_PORT};
use starling_proto::{Generation, MemberIdentity, NodeAddress};

/// An engine with a real identity, on the default ports of `ip`.
pub fn bare_engine(
    identity: &Identity,
    ip: IpAddr,
    generation: Generation,
    timings: Timings,
) -> anyhow::Result<Engine> {
    let address = NodeAddress { ip, gossip_port: GOSSIP_PORT, quic_port: QUIC_PORT };
    let config = Config {
        identity: MemberIdentity { node_id: identity.node_id(), address, generation, rejoin: 0, cell: 0 },
        spiffe: identity.spiffe().clone(),
        credential: identity.credential(),
        signing_key: SigningKey::from_seed(**identity.gossip_seed())?,
        keyring: Keyring::try_new(identity.group_keys())?,
        member_limit: starling_proto::MEMBER_LIMIT,
        zone: String::new(),
        version: "simulated".to_owned(),
        shards: 1,
        timings,
        lifeguard: Lifeguard::On,
    };
    Ok(Engine::new(config, Box::new(Roots(identity.trust().clone())), rand::random(), Instant::now()))
}

struct Roots(Trust);

impl CredentialVerifier for Roots {
    fn verify(&self, credential: &[u8]) -> Result<VerifiedCredential, RefusedCredential> {
        let checked = self.0.verify_credential(credential, SystemTime::now());
        let checked =
            checked.map_err(|error| RefusedCredential { reason: error.to_string(), is_expired: error.is_expired() })?;
        Ok(VerifiedCredential {
            spiffe: checked.spiffe,
            gossip_key: checked.gossip_key,
            node_id: checked.node_id,
            issued_at: checked.issued_at,
            not_after: u64::MAX,
            services: checked.services,
            issuer: "root".into(),
            authority: [0; 32],
            fingerprint: [0; 32],
            forget_after: None,
        })
    }
}
