//! Session affinity: requests of one session go to the same endpoint.

use starling_proto::Endpoint;

use crate::entry::cost_factor;

/// The session that binds a request to an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Session {
    /// The session began at one endpoint.
    Endpoint {
        /// The [tag](endpoint_tag) of that endpoint.
        tag: u64,
        /// The key that chooses a replacement if that endpoint is gone. A stable choice is needed, because the program
        /// there may adopt the session without setting its cookie again.
        key: Option<Vec<u8>>,
    },
    /// The value of one of its [`SplitKey`](starling_proto::SplitKey)s.
    Key(Vec<u8>),
}

impl Session {
    /// The endpoint of the session among these; `None` if it is not among them.
    pub(crate) fn choose<'c, T>(
        &self,
        usable: impl Iterator<Item = &'c T> + Clone,
        endpoint: impl Fn(&T) -> &Endpoint,
    ) -> Option<&'c T> {
        let key = match self {
            Self::Endpoint { tag, key } => {
                match usable.clone().find(|candidate| endpoint_tag(endpoint(candidate)) == *tag) {
                    Some(own) => return Some(own),
                    None => key.as_ref()?,
                }
            }
            Self::Key(key) => key,
        };

        let key = KeyHash::of(key);
        let distance = |candidate: &T| key.distance(name(endpoint(candidate))) * cost_factor(endpoint(candidate));
        // A container that has not passed its health check yet may be unable to serve, so it comes last.
        let ranked = usable.map(|candidate| (endpoint(candidate).is_unchecked(), distance(candidate), candidate));
        ranked.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))).map(|(_, _, candidate)| candidate)
    }
}

/// Identifies an endpoint by its host and instance, also after restarts. Clients can't tell the name of the host from it.
#[must_use]
pub fn endpoint_tag(endpoint: &Endpoint) -> u64 {
    KeyHash::of(&[]).with(name(endpoint))
}

fn name(endpoint: &Endpoint) -> impl Iterator<Item = u8> {
    endpoint.spiffe.node().bytes().chain(endpoint.key.instance.to_le_bytes())
}

/// The state of FNV-1a after a key and a zero byte. It decides all that the key does, so a cookie can store it instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyHash(pub u64);

impl KeyHash {
    /// Hashes a key. The result is the same on all machines.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        Self(fnv(0xcbf2_9ce4_8422_2325, key.iter().copied().chain([0])))
    }

    /// Weighted rendezvous hashing: the candidate with the smallest distance divided by its weight gets the key.
    pub fn distance(self, candidate: impl Iterator<Item = u8>) -> f64 {
        -libm::log(self.unit(candidate))
    }

    /// A hash above 0 and below 1.
    pub fn unit(self, name: impl Iterator<Item = u8>) -> f64 {
        ((self.with(name) >> 11) as f64 + 0.5) / (1_u64 << 53) as f64
    }

    /// Continues with a name, and mixes the result as in `MurmurHash3`.
    pub(crate) fn with(self, name: impl Iterator<Item = u8>) -> u64 {
        let mut hash = fnv(self.0, name);
        hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
        hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        hash ^ (hash >> 33)
    }
}

fn fnv(state: u64, bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(state, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use starling_proto::{EndpointKey, UNCHECKED_LABEL};

    use super::*;
    use crate::testing::{cluster, cluster_of, endpoint, epoch, node, tell};
    use crate::{Cluster, Outcome};

    fn keys() -> impl Iterator<Item = Session> {
        (0..1_000).map(|user: u32| Session::Key(user.to_string().into_bytes()))
    }

    fn places(cluster: &Cluster, exclude: &[EndpointKey]) -> Vec<EndpointKey> {
        let pick = |session| cluster.pick_for_session(&session, exclude, |_| false, |_| false, epoch()).unwrap();
        keys().map(|session| pick(session).endpoint().key.clone()).collect()
    }

    #[test]
    fn keys_stay_at_their_endpoint_and_spread_evenly() {
        let cluster = cluster(5, epoch());
        let before = places(&cluster, &[]);
        assert_eq!(before, places(&cluster, &[]));
        let mut counts = BTreeMap::new();
        for key in &before {
            *counts.entry(key).or_insert(0) += 1;
        }
        assert!(counts.len() == 5 && counts.values().all(|count| (150..250).contains(count)), "{counts:?}");
        let lost = before[0].clone();
        let after = places(&cluster, std::slice::from_ref(&lost));
        assert!(before.iter().zip(&after).all(|(before, after)| before == after || *before == lost));
    }

    #[test]
    fn unchecked_container_gets_keys_only_as_the_last_resort() {
        let checked = endpoint("orders", 1);
        let labels = [(UNCHECKED_LABEL, "true")].into_iter().collect();
        let unchecked = Endpoint { labels, ..endpoint("orders", 2) };
        let cluster = cluster_of(vec![checked.clone(), unchecked.clone()], epoch());

        assert!(places(&cluster, &[]).iter().all(|key| *key == checked.key));
        assert!(places(&cluster, &[checked.key]).iter().all(|key| *key == unchecked.key));

        let begun_there = Session::Endpoint { tag: endpoint_tag(&unchecked), key: None };
        assert_eq!(cluster.endpoint_of_session(&begun_there, &[]).unwrap().key, unchecked.key);
    }

    #[test]
    fn session_moves_after_a_second_trip_and_returns_with_a_probe() {
        let start = epoch();
        let cluster = cluster(3, start);
        let session = keys().next().unwrap();
        let send = |seconds, outcome| {
            let now = start + std::time::Duration::from_secs(seconds);
            let pick = cluster.pick_for_session(&session, &[], |_| false, |_| false, now).unwrap();
            let place = node(pick.endpoint());
            pick.finish(outcome, now);
            place
        };

        let own = send(0, Outcome::Success);
        assert!((0..10).all(|_| send(0, Outcome::Failure) == own));
        assert_eq!(send(2, Outcome::Failure), own);
        assert_ne!(send(3, Outcome::Success), own);
        assert_eq!([5, 5].map(|at| send(at, Outcome::Success)), [own; 2]);
    }

    #[test]
    fn session_waits_for_its_endpoint_but_moves_only_to_a_reachable_one() {
        let now = epoch();
        let cluster = cluster(9, now);
        let place = |session: &Session, exclude: &[EndpointKey]| {
            let pick = cluster.pick_for_session(session, exclude, |endpoint| node(endpoint) != 9, |_| false, now);
            pick.map(|pick| node(pick.endpoint()))
        };

        for (session, own) in keys().zip(places(&cluster, &[])) {
            let own_node = usize::from(own.node.as_bytes()[0]);
            assert_eq!(place(&session, &[]), Some(own_node));
            assert_eq!(place(&session, &[own]), (own_node != 9).then_some(9));

            let is_lost = |endpoint: &Endpoint| node(endpoint) != 9;
            assert_eq!(node(cluster.pick_for_session(&session, &[], is_lost, is_lost, now).unwrap().endpoint()), 9);
        }

        for dead in (1..9).cycle().take(8 * 5) {
            tell(&cluster, dead, Outcome::Failure, now);
        }
        assert!(cluster.is_in_panic_mode());
        assert!(keys().all(|session| place(&session, &[]) == Some(9)));
    }

    #[test]
    fn session_returns_to_the_endpoint_where_it_began() {
        let cluster = cluster(3, epoch());
        for entry in cluster.entries() {
            let session = Session::Endpoint { tag: endpoint_tag(entry.endpoint()), key: None };
            let pick = |exclude| cluster.pick_for_session(&session, exclude, |_| false, |_| false, epoch());
            let key = entry.endpoint().key.clone();
            assert_eq!(pick(&[][..]).unwrap().endpoint().key, key);
            assert!(pick(&[key][..]).is_none());
        }
    }
}
