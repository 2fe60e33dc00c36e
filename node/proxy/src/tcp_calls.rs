//! Facts about this node's TCP connections to service names, from which the SYN filter decides on new ones (decision 6).

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;
use starling_proto::ServiceName;
use starling_proto::departure::SERVICE_TTL;
use tokio::sync::Notify;

use crate::destination::Destination;

/// Maximum number of ports whose protocol is remembered. Clients may dial any port number.
const MAX_DETECTED_PORTS: usize = 4096;

/// A service, and the port that a client has dialed.
type ServicePort = (ServiceName, u16);

/// The traffic of a connection to a port with `protocol = "detect"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    Http,
    Opaque,
}

#[derive(Debug, Clone, Copy)]
struct Detection {
    traffic: Traffic,
    at: Instant,
}

impl Detection {
    fn is_recent(self, now: Instant) -> bool {
        now.duration_since(self.at) < SERVICE_TTL
    }
}

/// The ports at which connections wait in an outage, and those at which they are not HTTP.
#[derive(Debug, Default)]
pub struct TcpCalls {
    /// The number of waiting connections, never 0.
    waiting: Mutex<BTreeMap<ServicePort, usize>>,
    outage_changed: Notify,
    detected: Mutex<BTreeMap<ServicePort, Detection>>,
}

/// Counts a connection as waiting until it is dropped.
pub(crate) struct OutageWait<'c> {
    calls: &'c TcpCalls,
    port: ServicePort,
}

impl TcpCalls {
    /// Whether a connection waits for a host or a link. It keeps trying, so this ends with the outage, or after
    /// `mesh.outage_grace`.
    pub fn is_in_outage(&self, service: &ServiceName, port: u16) -> bool {
        self.waiting.lock().contains_key(&(service.clone(), port))
    }

    /// Returns when [`Self::is_in_outage`] has changed for some port. Only one task may call it.
    pub async fn outage_changed(&self) {
        self.outage_changed.notified().await;
    }

    /// Whether the port has had connections within the last day, none of which was HTTP.
    pub fn is_opaque(&self, service: &ServiceName, port: u16, now: Instant) -> bool {
        let detection = self.detected.lock().get(&(service.clone(), port)).copied();
        detection.is_some_and(|detection| detection.traffic == Traffic::Opaque && detection.is_recent(now))
    }

    /// `None` for a connection to one instance, which says nothing about the others.
    pub(crate) fn wait_in_outage(&self, to: &Destination) -> Option<OutageWait<'_>> {
        if to.pin.is_some() {
            return None;
        }

        let port = (to.service.clone(), to.port);
        let mut waiting = self.waiting.lock();
        let count = waiting.entry(port.clone()).or_default();
        *count += 1;
        if *count == 1 {
            self.outage_changed.notify_one();
        }
        Some(OutageWait { calls: self, port })
    }

    pub(crate) fn on_detected(&self, to: &Destination, traffic: Traffic, now: Instant) {
        let port = (to.service.clone(), to.port);
        let mut detected = self.detected.lock();

        if let Some(last) = detected.get_mut(&port) {
            // HTTP clients need their error responses, even if other clients share the port.
            if traffic == Traffic::Http || last.traffic == Traffic::Opaque || !last.is_recent(now) {
                *last = Detection { traffic, at: now };
            }
            return;
        }

        if detected.len() >= MAX_DETECTED_PORTS {
            detected.retain(|_, detection| detection.is_recent(now));
        }
        if detected.len() < MAX_DETECTED_PORTS {
            detected.insert(port, Detection { traffic, at: now });
        }
    }
}

impl Drop for OutageWait<'_> {
    fn drop(&mut self) {
        let mut waiting = self.calls.waiting.lock();
        let Some(count) = waiting.get_mut(&self.port) else { return };

        *count -= 1;
        if *count == 0 {
            waiting.remove(&self.port);
            self.calls.outage_changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::MeshName;

    use super::*;

    fn destination(name: &str, port: u16) -> Destination {
        Destination::new(name.parse::<MeshName>().unwrap(), port)
    }

    #[test]
    fn outage_lasts_until_the_last_connection_to_the_service_stops_waiting() {
        let calls = TcpCalls::default();
        let to = destination("db", 5432);
        let _pinned = calls.wait_in_outage(&destination("pg-1.db.default", 5432));

        let first = calls.wait_in_outage(&to);
        let second = calls.wait_in_outage(&to);
        drop(first);
        assert!(calls.is_in_outage(&to.service, 5432) && !calls.is_in_outage(&to.service, 9187));

        drop(second);
        assert!(!calls.is_in_outage(&to.service, 5432));
    }

    #[test]
    fn port_is_opaque_only_without_http_for_a_day() {
        let calls = TcpCalls::default();
        let to = destination("db", 5432);
        let start = Instant::now();
        let is_opaque_after = |traffic, now| {
            calls.on_detected(&to, traffic, now);
            calls.is_opaque(&to.service, 5432, now)
        };

        assert!(!calls.is_opaque(&to.service, 5432, start));
        assert!(is_opaque_after(Traffic::Opaque, start));
        assert!(!is_opaque_after(Traffic::Http, start));
        assert!(!is_opaque_after(Traffic::Opaque, start + SERVICE_TTL / 2));
        assert!(is_opaque_after(Traffic::Opaque, start + SERVICE_TTL));
        assert!(!calls.is_opaque(&to.service, 5432, start + 2 * SERVICE_TTL));
    }
}
