//! Decides whether traffic shows a symptom.
//!
//! A `Run` is a series of seconds with the same symptom; it is active until the symptom stops. `recent` covers the last 10
//! s. A TCP response is overdue if the client still waits for it.

use std::time::Duration;

use starling_proto::ErrorCode;

use super::problem::DEGRADED_SHARE;
use crate::Counts;
use crate::mesh::Traffic;
use crate::message::Run;
use crate::node_history::{MIN_SLOWDOWN, TIMEOUTS_ONE_OF};
use crate::windows::RECENT;

/// A cause and its effect begin at most this many seconds apart.
pub(super) const ONSET_SECONDS: u64 = 30;

pub(super) fn active(run: Option<Run>) -> Option<Run> {
    run.filter(|run| run.is_active)
}

/// Whether at least 0.1 % of the recent calls fail. A single failure among successes does not count.
pub(super) fn is_failing(traffic: &Traffic) -> bool {
    let Traffic { recent, window, .. } = traffic;
    recent.share(recent.failures()) >= DEGRADED_SHARE && (window.failures() >= 2 || window.failures() >= window.calls())
}

/// The start of the period in which at least a fifth of the requests have been slow.
pub(super) fn slow_since(traffic: &Traffic) -> Option<u64> {
    let Counts { slow, requests, .. } = traffic.recent;
    let run = active(traffic.slow)?;
    (slow >= 3 && slow.saturating_mul(5) >= requests).then_some(run.first)
}

/// The start of the period in which clients keep timing out. A client that stops cancels all its long polls at once, which does not count.
pub(super) fn timeouts_since(traffic: &Traffic) -> Option<u64> {
    let Counts { timed_out, requests, .. } = traffic.recent;
    let is_common = timed_out > 0 && timed_out.saturating_mul(TIMEOUTS_ONE_OF) >= requests;
    active(traffic.timeouts).filter(|run| is_common && run.hits >= 3).map(|run| run.first)
}

/// The most frequent error of the mesh; `None` if the program itself fails more requests.
pub(super) fn main_error(counts: &Counts) -> Option<ErrorCode> {
    let (code, count) = counts.mesh_failures().max_by_key(|(_, count)| *count)?;
    (count >= counts.program_failures()).then_some(code)
}

/// The start of the period in which calls fail.
pub(super) fn failing_since(traffic: &Traffic) -> Option<u64> {
    let run = active(traffic.failing)?;
    is_failing(traffic).then_some(run.first)
}

/// The time that the clients of a TCP server have lost lately.
#[derive(Debug, Clone, Copy)]
pub(super) struct TcpDelay {
    pub(super) since: u64,
    /// Beyond the usual response time, of all connections together.
    pub(super) total: Duration,
    /// The part that remains if each response may take [`MIN_SLOWDOWN`] longer, as on a busy host.
    pub(super) severe: Duration,
}

/// Sums the time lost in slow and overdue responses; `None` if there are none.
///
/// Waits that began long before the symptom at `since` are left out: they belong to blocking commands or one-way protocols.
pub(super) fn tcp_delay(traffic: &Traffic, since: u64, now: u64) -> Option<TcpDelay> {
    let tcp = traffic.tcp.as_ref()?;

    let excess = |tolerance| traffic.recent.tcp_times().excess(Duration::from_micros(tcp.usual_p95) + tolerance);
    let run = tcp.slow.filter(|run| run.last + RECENT > now);
    let slow =
        run.map(|run| TcpDelay { since: run.first, total: excess(Duration::ZERO), severe: excess(MIN_SLOWDOWN) });

    let overdue = tcp.overdue.iter().map(|wait| {
        let total = Duration::from_secs(RECENT.min(*wait));
        TcpDelay { since: now.saturating_sub(*wait), total, severe: total }
    });

    overdue.filter(|delay| delay.since + ONSET_SECONDS >= since).chain(slow).reduce(|sum, delay| TcpDelay {
        since: sum.since.min(delay.since),
        total: sum.total.saturating_add(delay.total),
        severe: sum.severe.saturating_add(delay.severe),
    })
}
