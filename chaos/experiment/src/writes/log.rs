//! Writes the values of a probe, and remembers what became of each.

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
    /// `None`: the store has acknowledged it.
    pub(super) failure: Option<String>,
}

/// The writes of one probe on all its hosts.
#[derive(Debug)]
pub(crate) struct WriteLog {
    first_value: u64,
    writes: Mutex<Vec<Write>>,
}

impl WriteLog {
    pub(crate) fn new() -> Self {
        Self { first_value: rand::random_range(FIRST_VALUES), writes: Mutex::default() }
    }

    /// Writes the next value, and returns it if the store acknowledges it.
    pub(crate) async fn write(
        &self,
        probe: &Probe,
        host: Option<&VirtualHost>,
        workplace: &Workplace,
    ) -> Result<u64, String> {
        let (index, value) = self.begin(host);
        let mut command = workplace.shell(host, probe.write.as_deref().unwrap_or_default());
        command.env(VALUE_VARIABLE, value.to_string());
        let result = within(probe.timeout(), run_to_end(command)).await;

        let write = &mut self.writes.lock()[index];
        write.failure = result.clone().err();
        if result.is_ok() {
            write.at = clock::now_millis();
        }
        result.map(|()| value)
    }

    pub(super) fn writes(&self) -> Vec<Write> {
        self.writes.lock().clone()
    }

    /// Until its command has ended, the outcome of a write is unknown.
    fn begin(&self, host: Option<&VirtualHost>) -> (usize, u64) {
        let mut writes = self.writes.lock();
        let index = writes.len();
        let value = self.first_value + index as u64;

        let host = host.map(|host| host.name.clone());
        writes.push(Write { value, host, at: clock::now_millis(), failure: Some("it was cancelled".to_owned()) });
        (index, value)
    }
}
