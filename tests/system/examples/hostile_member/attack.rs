//! The list of attacks.

use std::net::{IpAddr, SocketAddr};

use rand::RngExt;
use rand::rngs::StdRng;

use crate::identities::IdentityPool;
use crate::member::Member;
use crate::{QUIC_PORT, datagrams, streams};

/// Forged identities that send a packet in one attack.
const IDENTITIES_PER_ATTACK: usize = 200;
/// Forged identities in one join state: slightly more than a node verifies.
const IDENTITIES_PER_STATE: usize = 20;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Attack {
    FalseStatus,
    DeclareDown,
    Accuse,
    Forge,
    Replay,
    Flood,
    FalseState,
    ForgedSenders,
    ForgedMembers,
    LargeRequests,
    Chitchat,
}

impl Attack {
    /// Attacks by datagram come first.
    pub(crate) const ALL: [Self; 11] = [
        Self::FalseStatus,
        Self::DeclareDown,
        Self::Accuse,
        Self::Forge,
        Self::Replay,
        Self::Flood,
        Self::ForgedSenders,
        Self::FalseState,
        Self::ForgedMembers,
        Self::LargeRequests,
        Self::Chitchat,
    ];

    /// A random attack and victim. Cheap attacks are more likely.
    pub(crate) fn random(rng: &mut StdRng, victims: &[IpAddr]) -> (Self, IpAddr) {
        let among = if rng.random_bool(0.7) { 0..5 } else { 5..Self::ALL.len() };
        (Self::ALL[rng.random_range(among)], victims[rng.random_range(0..victims.len())])
    }

    /// Returns the name of the attack and the number of packets, identities or messages sent, or of responses if there are any.
    /// `None` while the victim is unknown.
    pub(crate) async fn perform(
        self,
        member: &mut Member,
        victim: IpAddr,
        pool: &mut IdentityPool,
    ) -> Option<(&'static str, u64)> {
        let to = member.at(victim)?;
        let at = SocketAddr::new(victim, QUIC_PORT);
        Some(match self {
            Self::FalseStatus => ("false member states", datagrams::false_status(member, to).await),
            Self::DeclareDown => ("victim declared down", datagrams::declare_down(member, to).await),
            Self::Accuse => ("accusations", datagrams::accuse(member, to).await),
            Self::Forge => ("forged senders", datagrams::forge(member, to).await),
            Self::Replay => ("replays", datagrams::replay(member, to).await),
            Self::Flood => ("floods", datagrams::flood(member, to).await),
            Self::FalseState => ("false states", streams::false_state(member, at).await),
            Self::ForgedSenders => {
                ("forged identities", datagrams::forged_senders(member, to, pool.take(IDENTITIES_PER_ATTACK)).await)
            }
            Self::ForgedMembers => {
                ("forged identities named", streams::forged_members(member, at, pool.take(IDENTITIES_PER_STATE)).await)
            }
            Self::LargeRequests => ("large requests", streams::large_requests(member, at).await),
            Self::Chitchat => ("chitchat messages", streams::chitchat(member, to).await),
        })
    }
}
