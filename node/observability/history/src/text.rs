//! Names and numbers in the sentences of the diagnosis.

use std::time::Duration;

use crate::Counts;

/// Maximum number of names in a sentence.
const MAX_NAMES: usize = 3;

/// `host a`, `hosts a, b, c and 2 more`; empty without names.
pub(crate) fn hosts(names: impl Iterator<Item = impl ToString>) -> String {
    let names: Vec<_> = names.map(|name| name.to_string()).collect();
    match names.len() {
        0 => String::new(),
        1 => format!("host {}", names[0]),
        _ => format!("hosts {}", starling_proto::short_list(&names, MAX_NAMES)),
    }
}

/// A share as a percentage, with one decimal below 10 %.
pub(crate) fn percent(share: f64) -> String {
    format!("{:.*} %", usize::from(share < 0.0995), share * 100.0)
}

pub(crate) fn latency(time: Duration) -> String {
    match time.as_secs_f64() {
        seconds if seconds >= 1.0 => format!("{seconds:.1} s"),
        seconds => format!("{:.*} ms", usize::from(seconds < 0.01), seconds * 1e3),
    }
}

pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        ..90 => format!("{seconds} s"),
        90..5_400 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3_600),
    }
}

pub(crate) const fn calls_noun(counts: &Counts) -> &'static str {
    if counts.connections > counts.requests { "connections" } else { "requests" }
}
