//! Writes the values of a probe, and remembers the outcome of each write.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use starling_proto::clock;

use crate::scenario::Probe;
use crate::shell::{run_to_end, within};
use crate::virtual_hosts::VirtualHost;
use crate::workplace::Workplace;

/// Variable with the value that `write` stores.
const VALUE_VARIABLE: &str = "CHAOS_VALUE";
/// The first value of a probe is drawn from this range, so that the values of earlier runs hide no loss. Nine digits
/// differ from counts and timestamps in the output of `read`, and fit a 32-bit column.
const FIRST_VALUES: std::ops::Range<u64> = 100_000_000..990_000_000;

/// One run of the command `write`.
#[derive(Debug, Clone)]
pub(super) struct Write {
    pub(super) value: u64,
    pub(super) host: Option<String>,
    /// The time of its acknowledgement, or else of its start, in Unix milliseconds.
    pub(super) at: u64,
    /// `None` if the store has acknowledged the write.
    pub(super) failure: Option<String>,
}

/// The writes of one probe on all its hosts.
#[derive(Debug)]
pub(crate) struct WriteLog {
    next_value: AtomicU64,
    /// By value.
    writes: Mutex<BTreeMap<u64, Write>>,
}

impl WriteLog {
    pub(crate) fn new() -> Self {
        Self { next_value: rand::random_range(FIRST_VALUES).into(), writes: Mutex::default() }
    }

    /// Writes the next value, and returns it if the store acknowledges it.
    pub(crate) async fn write(
        &self,
        probe: &Probe,
        host: Option<&VirtualHost>,
        workplace: &Workplace,
    ) -> Result<u64, String> {
        let value = self.next_value.fetch_add(1, Ordering::Relaxed);
        let mut command = workplace.shell(host, probe.write.as_deref().unwrap_or_default());
        command.env(VALUE_VARIABLE, value.to_string());

        // Until its command has ended, the outcome of a write is unknown.
        let host = host.map(|host| host.name.clone());
        let begun = Write { value, host, at: clock::now_millis(), failure: Some("it was cancelled".to_owned()) };
        self.writes.lock().insert(value, begun.clone());

        let result = within(probe.timeout(), run_to_end(command)).await;
        let at = if result.is_ok() { clock::now_millis() } else { begun.at };
        self.writes.lock().insert(value, Write { at, failure: result.clone().err(), ..begun });
        result.map(|()| value)
    }

    pub(super) fn writes(&self) -> Vec<Write> {
        self.writes.lock().values().cloned().collect()
    }

    pub(super) fn forget_failures(&self) {
        self.writes.lock().retain(|_, write| write.failure.is_none());
    }
}
