//! A history in Jepsen's format, for other checkers.

use std::collections::HashMap;
use std::fmt;

use super::{Action, KeyHistory, Outcome};

impl KeyHistory {
    /// One EDN map on each line: the invocation and the completion of each operation, in the order of time. Times are
    /// nanoseconds.
    pub fn edn(&self) -> impl fmt::Display {
        fmt::from_fn(|f| {
            // In Jepsen, a process never continues after an unknown outcome, so its client gets a new number.
            let mut next_process = self.operations.iter().map(|operation| operation.client + 1).max().unwrap_or(0);
            let mut processes = HashMap::new();
            let mut events = Vec::new();
            for operation in &self.operations {
                let process = processes.entry(operation.client).or_insert(operation.client);
                events.push((operation.start, None, *process, operation.action));
                events.push((operation.end, Some(operation.outcome), *process, operation.action));
                if operation.outcome == Outcome::Unknown {
                    *process = next_process;
                    next_process += 1;
                }
            }
            events.sort_by_key(|(time, ..)| *time);

            for (index, (time, outcome, process, action)) in events.into_iter().enumerate() {
                let kind = match outcome {
                    None => "invoke",
                    Some(Outcome::Ok) => "ok",
                    Some(Outcome::Fail) => "fail",
                    Some(Outcome::Unknown) => "info",
                };
                let (function, value) = match action {
                    Action::Read(Some(value)) if outcome.is_some() => ("read", value.to_string()),
                    Action::Read(_) => ("read", "nil".to_owned()),
                    Action::Write(value) => ("write", value.to_string()),
                    Action::Cas { old, new } => ("cas", format!("[{old} {new}]")),
                };
                let time = time.as_nanos();
                writeln!(
                    f,
                    "{{:index {index}, :time {time}, :process {process}, :type :{kind}, :f :{function}, :value {value}}}"
                )?;
            }
            Ok(())
        })
    }
}
