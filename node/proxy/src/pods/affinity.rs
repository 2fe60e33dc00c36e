//! Keeps each client of a cluster IP with its endpoint, as kube-proxy does for `sessionAffinity: ClientIP`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddrV4};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A client's choice of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Affinity {
    /// A pod of this node.
    pub client: IpAddr,
    /// The cluster IP and its port.
    pub service: SocketAddrV4,
    /// The endpoint that gets its connections.
    pub endpoint: SocketAddrV4,
}

/// The choices of this node's pods. Its size is bounded by the node's pod addresses and the cluster's Services.
#[derive(Debug, Default)]
pub struct Affinities(Mutex<BTreeMap<(SocketAddrV4, IpAddr), LastUse>>);

#[derive(Debug, Clone, Copy)]
struct LastUse {
    endpoint: SocketAddrV4,
    at: Instant,
}

impl Affinities {
    /// All choices, for the next agent.
    pub fn all(&self) -> Vec<Affinity> {
        let choices = self.0.lock();
        choices.iter().map(|(&(service, client), last)| Affinity { client, service, endpoint: last.endpoint }).collect()
    }

    /// Records a connection, or a choice of the previous agent.
    pub fn record(&self, Affinity { client, service, endpoint }: Affinity, now: Instant) {
        self.0.lock().insert((service, client), LastUse { endpoint, at: now });
    }

    /// The endpoint of a client's last connection, unless that is older than `timeout`.
    pub(crate) fn endpoint(
        &self,
        client: IpAddr,
        service: SocketAddrV4,
        timeout: Duration,
        now: Instant,
    ) -> Option<SocketAddrV4> {
        let last = *self.0.lock().get(&(service, client))?;
        (now.saturating_duration_since(last.at) < timeout).then_some(last.endpoint)
    }

    pub(crate) fn retain_services(&self, keep: impl Fn(&SocketAddrV4) -> bool) {
        self.0.lock().retain(|(service, _), _| keep(service));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choice_expires_without_connections() {
        let affinities = Affinities::default();
        let choice = Affinity {
            client: [10, 244, 1, 2].into(),
            service: "10.96.0.5:80".parse().unwrap(),
            endpoint: "10.244.2.2:8080".parse().unwrap(),
        };
        let timeout = Duration::from_mins(1);
        let start = Instant::now();
        affinities.record(choice, start);

        let endpoint_after = |elapsed| affinities.endpoint(choice.client, choice.service, timeout, start + elapsed);
        assert_eq!(endpoint_after(timeout / 2), Some(choice.endpoint));
        assert_eq!(endpoint_after(timeout), None);
    }
}
