//! Passes ACME challenges between the ingresses of a name.
//!
//! Only the nodes in `acme.peers` may send one, because a member that can publish a challenge can get a public certificate.

use std::sync::{Arc, Weak};
use std::time::Instant;

use async_trait::async_trait;
use futures_util::future::join_all;
use starling_connection::edge::ServerCertificate;
use starling_proto::is_public_name;
use starling_proto::mesh::v1::AcmeChallenge;

use crate::state::State;

/// The ingress of this node, with its `acme.peers`.
pub(super) struct PeeredIngress(pub(super) Arc<State>);

#[async_trait]
impl starling_acme::Ingress for PeeredIngress {
    async fn publish(&self, challenge: AcmeChallenge) -> Vec<String> {
        let Self(state) = self;
        if let Err(cause) = state.proxy.sites.add_challenge(challenge.clone(), Instant::now()) {
            return vec![cause.to_owned()];
        }

        let config = state.config.load_full();
        let view = state.membership.view().load_full();
        let share = async |name: &String| {
            let peer = view.members.values().find(|member| member.name == *name && member.state.is_up());
            let shared = match peer {
                Some(peer) => state.membership.share_challenge(peer.address.quic(), challenge.clone()).await,
                None => Err("no such member is up".to_owned()),
            };
            shared.err().map(|cause| format!("the peer {name} did not take the challenge: {cause}"))
        };

        let peers =
            config.public_ingress().and_then(|ingress| ingress.acme.as_ref()).map_or(&[][..], |acme| &acme.peers);
        let others: Vec<_> = peers.iter().filter(|name| **name != config.node.name).map(share).collect();
        join_all(others).await.into_iter().flatten().collect()
    }

    fn serve(&self, host: &str, certificate: &ServerCertificate) {
        self.0.proxy.sites.set_certificate(host, Some(certificate));
    }
}

pub(super) fn receive(state: &Weak<State>, sender: &str, challenge: AcmeChallenge) -> Result<(), &'static str> {
    let state = state.upgrade().ok_or("the node stops")?;
    let config = state.config.load();
    let with_acme = config.public_ingress().and_then(|ingress| Some((ingress, ingress.acme.as_ref()?)));
    let (ingress, acme) = with_acme.ok_or("it has no ingress with acme")?;

    if !acme.peers.iter().any(|peer| peer == sender) {
        return Err("its acme.peers lacks this node");
    }
    let host = &challenge.host;
    if !is_public_name(host)
        || (ingress.claimant(host).is_none() && ingress.routed_hosts().all(|routed| routed != host))
    {
        return Err("its acme.hosts lacks this name");
    }
    state.proxy.sites.add_challenge(challenge, Instant::now())
}
