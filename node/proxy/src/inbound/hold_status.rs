//! The hold of one local endpoint, and the facts about its calls that reports need (decision 97).

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_proto::Hold;
use starling_proto::mesh::v1;

/// Time for which a call to the address of a held instance is reported.
const LOCAL_CALL_TTL: Duration = Duration::from_mins(5);

/// The strongest hold under which a stream is still served.
pub(super) fn tolerated_by(head: &v1::StreamHeader) -> Hold {
    if head.pinned.is_empty() {
        return if head.protocol() == v1::Protocol::Tcp { Hold::None } else { Hold::Connections };
    }

    if head.names_instance { Hold::Address } else { Hold::Service }
}

#[derive(Debug, Default)]
pub(super) struct HoldStatus {
    pub(super) current: AtomicHold,
    /// The hold without any declaration.
    pub(super) first_seen: AtomicHold,
    has_connections: AtomicBool,
    last_local_call: Mutex<Option<Instant>>,
}

impl HoldStatus {
    pub(super) fn has_connections(&self) -> bool {
        self.has_connections.load(Relaxed)
    }

    /// `is_busy`: the endpoint has open calls, which may include the last one to its address.
    pub(super) fn has_local_callers(&self, is_busy: bool) -> bool {
        let is_current = |time: Instant| is_busy || time.elapsed() < LOCAL_CALL_TTL;
        self.current.load() != Hold::None && self.last_local_call.lock().is_some_and(is_current)
    }

    /// Notes a TCP connection that is in use.
    pub(super) fn on_connection(&self, head: &v1::StreamHeader) {
        self.has_connections.store(true, Relaxed);
        self.on_call(head);
    }

    /// Notes a call, whether it is served or refused.
    pub(super) fn on_call(&self, head: &v1::StreamHeader) {
        if self.current.load() != Hold::None && tolerated_by(head) == Hold::Service {
            *self.last_local_call.lock() = Some(Instant::now());
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct AtomicHold(AtomicU8);

impl AtomicHold {
    pub(super) fn load(&self) -> Hold {
        match self.0.load(Relaxed) {
            0 => Hold::None,
            1 => Hold::Connections,
            2 => Hold::Service,
            _ => Hold::Address,
        }
    }

    pub(super) fn store(&self, hold: Hold) {
        self.0.store(hold as u8, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_call_to_the_instance_name_tolerates_every_hold() {
        for (protocol, pinned, names_instance, expected) in [
            (v1::Protocol::Tcp, "", false, Hold::None),
            (v1::Protocol::Tcp, "", true, Hold::None),
            (v1::Protocol::Http, "", false, Hold::Connections),
            (v1::Protocol::Udp, "", false, Hold::Connections),
            (v1::Protocol::Tcp, "a", false, Hold::Service),
            (v1::Protocol::Tcp, "a", true, Hold::Address),
        ] {
            let head = v1::StreamHeader {
                protocol: protocol.into(),
                pinned: pinned.to_owned(),
                names_instance,
                ..Default::default()
            };
            assert_eq!(tolerated_by(&head), expected, "{head:?}");
        }
    }
}
