//! Chooses the operations of a register probe, and records them.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_proto::clock;

use super::check::find_anomaly;
use super::{Action, Anomaly, KeyHistory, Operation, Outcome};
use crate::check::{Check, CheckResult};
use crate::client::{Answer, Client};
use crate::writes::FIRST_VALUES;

/// Number of keys. Few keys make clients contend.
pub(crate) const KEYS: usize = 3;

/// The operations of one probe on all its hosts.
pub(crate) struct RegisterLog {
    /// Keys of earlier runs would have values that this run has not written.
    key_prefix: String,
    origin: Instant,
    /// [`Self::origin`] in Unix milliseconds.
    origin_millis: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    operations: [Vec<Operation>; KEYS],
    next_value: u64,
    /// Each value that a request has tried to write, with its key.
    issued: HashSet<(usize, u64)>,
    /// By host and key: the issued value that the host saw last.
    last_seen: HashMap<(Option<String>, usize), u64>,
    /// The ends of the last successful operations of the steps, in Unix milliseconds.
    last_read: Option<u64>,
    last_write: Option<u64>,
    /// The result of the final reads; `None` if the run ended before them.
    final_reads: Option<Result<(), String>>,
}

/// The result of the check for linearizability.
pub(crate) struct RegisterVerdict {
    pub(crate) check: Check,
    /// At most one for each key, the earliest first.
    pub(crate) anomalies: Vec<Anomaly>,
    pub(crate) histories: Vec<KeyHistory>,
}

impl RegisterLog {
    pub(crate) fn new() -> Self {
        let state = State { next_value: rand::random_range(FIRST_VALUES), ..State::default() };
        Self {
            key_prefix: format!("r{:08x}", rand::random::<u32>()),
            origin: Instant::now(),
            origin_millis: clock::now_millis(),
            state: Mutex::new(state),
        }
    }

    /// A write of a new value.
    pub(crate) fn next_write(&self) -> Action {
        Action::Write(self.next_value())
    }

    /// A random operation for a client that both reads and writes.
    pub(crate) fn next_action(&self, client: &Client, key: usize) -> Action {
        let last_seen = self.state.lock().last_seen.get(&(client.host_name(), key)).copied();
        match (rand::random_range(0..3), last_seen) {
            (0, _) => Action::Read(None),
            (1, Some(old)) => Action::Cas { old, new: self.next_value() },
            _ => self.next_write(),
        }
    }

    /// Sends an operation, and records it. Its outcome stays unknown if the future is dropped.
    pub(crate) async fn perform(&self, client: &Client, key: usize, action: Action) -> Answer {
        let name = self.key_name(key);
        let request = match action {
            Action::Read(_) => format!("read {name}"),
            Action::Write(value) => format!("write {name} {value}"),
            Action::Cas { old, new } => format!("cas {name} {old} {new}"),
        };

        let mut connection = client.connect().await;
        let position = {
            let mut state = self.state.lock();
            let start = self.origin.elapsed();
            state.issued.extend(action.written().map(|value| (key, value)));
            state.operations[key].push(Operation {
                client: client.index,
                action,
                outcome: Outcome::Unknown,
                start,
                end: start,
            });
            state.operations[key].len() - 1
        };

        let answer = connection.request(&request).await;
        let end = self.origin.elapsed();

        let (action, outcome) = match &answer {
            Answer::Ok(values) if action.is_read() => (Action::Read(values.first().copied()), Outcome::Ok),
            Answer::Ok(_) => (action, Outcome::Ok),
            Answer::Fail(_) => (action, Outcome::Fail),
            Answer::Unknown(_) => (action, Outcome::Unknown),
        };
        let mut state = self.state.lock();
        let operation = &mut state.operations[key][position];
        *operation = Operation { action, outcome, end, ..*operation };

        // Only issued values are compared, so that compare-and-sets cannot form a loop.
        if outcome == Outcome::Ok
            && let Some(value) = action.written().or(action.seen())
            && state.issued.contains(&(key, value))
        {
            state.last_seen.insert((client.host_name(), key), value);
        }
        answer
    }

    /// Notes a successful operation of the steps.
    pub(crate) fn note_success(&self, action: Action) {
        let mut state = self.state.lock();
        if action.is_read() {
            state.last_read = Some(clock::now_millis());
        } else {
            state.last_write = Some(clock::now_millis());
        }
    }

    /// Records that each host has read each key after the steps, or the reason why not.
    pub(crate) fn set_final_reads(&self, result: Result<(), String>) {
        self.state.lock().final_reads = Some(result);
    }

    /// Checks all that is recorded. `clients`: the name of each client. `zero`: the start of the run. `first_fault`: the
    /// time of the first fault or process step.
    pub(crate) fn judge(
        &self,
        probe: &str,
        clients: &[String],
        zero: u64,
        first_fault: Option<u64>,
    ) -> RegisterVerdict {
        let state = self.state.lock();
        let histories: Vec<_> = (0..KEYS)
            .map(|key| KeyHistory {
                probe: probe.to_owned(),
                key: self.key_name(key),
                operations: state.operations[key].clone(),
            })
            .collect();

        let offset = (self.origin_millis as f64 - zero as f64) / 1e3;
        let anomaly_of =
            |history: &KeyHistory| Some(Anomaly::new(history, &find_anomaly(&history.operations)?, clients, offset));
        let mut anomalies: Vec<_> = histories.iter().filter_map(anomaly_of).collect();
        anomalies.sort_by(|a, b| a.seconds().total_cmp(&b.seconds()));

        let check = match (anomalies.first(), state.doubt(first_fault)) {
            (Some(anomaly), _) => {
                let at =
                    zero + starling_proto::duration::whole_millis(Duration::from_secs_f64(anomaly.seconds().max(0.0)));
                Check::new(CheckResult::Failed, at, format!("{}: {}", anomaly.title(), anomaly.summary))
            }
            (None, Some(cause)) => Check::new(CheckResult::Inconclusive, clock::now_millis(), cause),
            (None, None) => {
                let all = || state.operations.iter().flatten();
                let unknown = all().filter(|operation| operation.outcome == Outcome::Unknown).count();
                Check::passed(format!("no anomaly in {} operations, {unknown} with an unknown outcome", all().count()))
            }
        };
        RegisterVerdict { check, anomalies, histories }
    }

    fn next_value(&self) -> u64 {
        let mut state = self.state.lock();
        state.next_value += 1;
        state.next_value
    }

    fn key_name(&self, key: usize) -> String {
        format!("{}-{}", self.key_prefix, key + 1)
    }
}

impl State {
    /// The reason why a history without an anomaly proves nothing.
    fn doubt(&self, first_fault: Option<u64>) -> Option<String> {
        match &self.final_reads {
            None => return Some("the run ended before the final reads".to_owned()),
            Some(Err(cause)) => return Some(cause.clone()),
            Some(Ok(())) => {}
        }

        let is_missing = |last: Option<u64>| last.is_none() || last < first_fault;
        let period = if first_fault.is_some() { "in the steps from the first fault on" } else { "during the steps" };
        if is_missing(self.last_write) {
            return Some(format!("no write was acknowledged {period}, so nothing was tested"));
        }
        is_missing(self.last_read).then(|| format!("no read succeeded {period}, so nothing was tested"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_before_the_first_fault_prove_nothing() {
        let state = State { last_read: Some(9), last_write: Some(5), final_reads: Some(Ok(())), ..State::default() };
        assert_eq!([state.doubt(None), state.doubt(Some(4))], [None, None]);
        assert!(
            state.doubt(Some(6)).unwrap().starts_with("no write was acknowledged in the steps from the first fault on")
        );
    }
}
