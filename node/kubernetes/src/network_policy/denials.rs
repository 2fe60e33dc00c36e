//! The recent calls that network policies forbid, for `starling check`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::rules::Connection;
use super::spec::Direction;

const WINDOW: Duration = Duration::from_mins(10);
/// Maximum number of remembered calls. The oldest one makes room.
const MAX_CALLS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Denials(Mutex<BTreeMap<String, Instant>>);

impl Denials {
    pub(super) fn record(&self, direction: Direction, connection: &Connection<'_>) {
        let call = match direction {
            Direction::Ingress => format!("{connection} (ingress)"),
            Direction::Egress => format!("{connection} (egress)"),
        };
        self.record_call(call);
    }

    pub(super) fn record_call(&self, call: String) {
        let mut calls = self.0.lock();
        calls.insert(call, Instant::now());
        if calls.len() > MAX_CALLS {
            let oldest = calls.values().min().copied();
            calls.retain(|_, at| Some(*at) != oldest);
        }
    }

    pub(super) fn recent(&self) -> Vec<String> {
        let mut calls = self.0.lock();
        calls.retain(|_, at| at.elapsed() < WINDOW);
        calls.keys().cloned().collect()
    }
}
