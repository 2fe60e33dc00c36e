//! Finds the called service that explains the trouble of its caller. It must fit in kind, in size and in time.
//!
//! `Harm` describes the affected requests of the caller, and `Trouble` what is wrong with its calls to one service. A `Run`
//! is a series of seconds with the same symptom.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::time::Duration;

use super::Diagnosis;
use super::endpoints::ServiceHealth;
use super::problem::{Cause, Dependency, Evidence, Finding, Symptom};
use super::symptoms::{ONSET_SECONDS, TcpDelay, tcp_delay};
use crate::mesh::{Call, Traffic};
use crate::message::{Pair, Run, UNKNOWN};
use crate::node_history::{MIN_SLOWDOWN, has_slow_median};
use crate::windows::RECENT;

/// A called service must account for at least `1 / MIN_PART` of the harm.
const MIN_PART: u32 = 4;
/// A called service that explains fewer of the failures, in percent, is not their main cause.
pub(super) const MAIN_CAUSE_PERCENT: u64 = 50;
/// From this percentage on, the remainder is not worth a mention.
const WHOLE_CAUSE_PERCENT: u64 = 80;
/// A smaller delay of a TCP server explains nothing.
const MIN_TCP_DELAY: Duration = Duration::from_millis(300);
/// A larger delay may explain anything: requests that queue for a worker wait much longer than the calls that block it.
pub(super) const SUFFICIENT_DELAY: Duration = Duration::from_secs(2);
/// Failures of a caller may outlast their cause by this many seconds.
const MAX_LAG: u64 = 3;

/// The trouble of a service in the last ten seconds.
pub(super) struct Harm {
    since: u64,
    /// Start of the first request that had any symptom.
    first_request: u64,
    /// Last second with failures; 0 if they are not the trouble.
    last_failure: u64,
    /// Number of the affected requests.
    requests: u64,
    /// Nearly all requests fail.
    is_total: bool,
    /// The total time that the requests have waited beyond the usual; `None` if they fail at once.
    delay: Option<Duration>,
}

impl Harm {
    pub(super) fn of_failures(traffic: &Traffic, since: u64) -> Self {
        let requests = traffic.recent.failures();
        let waiting = Self::of_waiting(traffic, since);
        let have_waited = waiting.requests.saturating_mul(2) >= requests;

        let last_failure = traffic.failing.map_or(0, |run| run.last);
        let is_total = requests.saturating_mul(100) >= traffic.recent.calls().saturating_mul(WHOLE_CAUSE_PERCENT);
        Self { last_failure, requests, is_total, delay: if have_waited { waiting.delay } else { None }, ..waiting }
    }

    pub(super) fn of_waiting(traffic: &Traffic, since: u64) -> Self {
        let recent = &traffic.recent;

        let runs = [traffic.slow, traffic.timeouts, traffic.failing].into_iter().flatten();
        let onset = runs.filter(|run| run.last + MAX_LAG >= since).map(|run| run.first).fold(since, u64::min);
        let first_request = onset.saturating_sub(recent.quantile(1.0).unwrap_or_default().as_secs());

        Self {
            since,
            first_request,
            last_failure: 0,
            requests: recent.slow.saturating_add(recent.cancelled),
            is_total: false,
            delay: Some(traffic.delay()),
        }
    }

    pub(super) fn of_hang(traffic: &Traffic, since: u64) -> Self {
        Self { delay: Some(Duration::MAX), ..Self::of_waiting(traffic, since) }
    }

    pub(super) const fn of_tcp_delay(delay: Duration, since: u64) -> Self {
        Self { since, first_request: since, last_failure: 0, requests: 0, is_total: false, delay: Some(delay) }
    }

    /// The start of `run`, if its `count` recent calls explain the harm.
    fn explained_by(&self, count: u64, run: Option<Run>, traffic: &Traffic) -> Option<u64> {
        let run = run.filter(|run| count > 0 && (run.is_active || run.last + MAX_LAG >= self.last_failure))?;

        (self.is_outage(count, run.first, traffic) || self.is_matched_by(count)).then_some(run.first)
    }

    /// Whether at least half of the recent calls are affected, since about the start of the harm.
    ///
    /// That explains the harm even if the calls are few: the caller may back off, or have lost its connection pool.
    const fn is_outage(&self, count: u64, since: u64, traffic: &Traffic) -> bool {
        count.saturating_mul(2) >= traffic.recent.calls() && since + ONSET_SECONDS >= self.since
    }

    /// The percentage of the caller's failures that `count` affected calls can explain at most; `None` if counts do not
    /// tell.
    fn part_explained_by(&self, count: u64, since: u64, traffic: &Traffic) -> Option<u64> {
        // A caller that still serves, and makes so many requests, does not back off. One connection may stand for any number of them.
        let keeps_calling = !self.is_total && traffic.recent.requests > 0 && self.is_matched_by(count);
        let is_countable = self.last_failure != 0 && (keeps_calling || !self.is_outage(count, since, traffic));
        if !is_countable {
            return None;
        }

        count.saturating_mul(100).checked_div(self.requests).map(|part| part.min(100))
    }

    fn is_explained_by_tcp(&self, tcp: &TcpDelay) -> bool {
        // Slightly slower queries add up to slow requests, but hardly to failed ones.
        let explained = if self.last_failure == 0 { tcp.total } else { tcp.severe };
        self.delay
            .is_some_and(|delay| tcp.severe >= SUFFICIENT_DELAY || explained >= (delay / MIN_PART).max(MIN_TCP_DELAY))
    }

    /// Whether responses were overdue before the harm, as those of blocking commands are, and the others are still fast.
    fn is_preceded_by_waits(&self, traffic: &Traffic, now: u64) -> bool {
        let Some(tcp) = traffic.tcp.as_ref().filter(|tcp| tcp.overdue_for > 0) else { return false };

        let times = traffic.recent.tcp_times();
        let slow = times.slower_than(Duration::from_micros(tcp.usual_p95) + MIN_SLOWDOWN);
        let is_widespread =
            times.samples() == 0 || (self.is_matched_by(slow) && slow.saturating_mul(5) >= times.samples());

        now.saturating_sub(tcp.overdue_for) + RECENT < self.first_request && !is_widespread
    }

    /// Whether `count` affected calls are enough to explain the affected requests.
    fn is_matched_by(&self, count: u64) -> bool {
        self.requests > 0 && count.saturating_mul(MIN_PART.into()) >= self.requests
    }
}

/// A problem with the calls to a service.
struct Trouble {
    symptom: Option<Symptom>,
    since: u64,
    text: Cow<'static, str>,
    /// See [`Dependency::explains`].
    explains: Option<u64>,
}

impl Trouble {
    const fn uncounted(symptom: Symptom, since: u64, text: &'static str) -> Self {
        Self { symptom: Some(symptom), since, text: Cow::Borrowed(text), explains: None }
    }
}

impl<'m> Diagnosis<'m> {
    /// The called service that best explains `harm`, if there is one.
    pub(super) fn dependency(&self, health: &ServiceHealth<'_>, harm: &Harm) -> Option<Finding> {
        let troubles = self.calls_of(health).filter_map(|(pair, call)| {
            Some((pair, self.failure(pair, call, harm).or_else(|| self.delay(pair, call, harm))?))
        });
        // Prefer a trouble of the same kind (waiting is explained by waiting), then the one that explains the most, then
        // the more serious symptom, then the closest start.
        let (pair, Trouble { symptom, since, text, explains }) = troubles.min_by_key(|(_, trouble)| {
            let is_unlike = harm.last_failure == 0 && trouble.symptom <= Some(Symptom::Failures);
            let part = trouble.explains.unwrap_or(WHOLE_CAUSE_PERCENT).min(WHOLE_CAUSE_PERCENT);
            (is_unlike, Reverse(part), trouble.symptom, trouble.since.abs_diff(harm.since))
        })?;

        let service = pair.destination.clone();
        let caller = if pair.source == UNKNOWN { "a program on its host" } else { "it" };
        let text = match explains {
            Some(part) if part < WHOLE_CAUSE_PERCENT => {
                format!("{caller} calls {service}, {text}; that explains at most {part} % of the failures")
            }
            _ => format!("{caller} calls {service}, {text}"),
        };

        let finding = Finding::new(Cause::Dependency, since, text, Evidence::Service(service.clone()));
        Some(Finding { dependency: Some(Dependency { service, symptom, since, explains }), ..finding })
    }

    /// The calls of a service to others, including the TCP connections of unknown callers on its hosts. HTTP requests of
    /// unknown callers are left out: they may come from the service's own clients.
    pub(super) fn calls_of(&self, health: &ServiceHealth<'_>) -> impl Iterator<Item = (&'m Pair, &'m Call)> {
        let nodes = health.nodes();
        let of_hosts = self.calls_from(UNKNOWN).iter().filter(move |(_, call)| {
            call.is_tcp() && !call.is_ingress && call.callers.iter().any(|node| nodes.contains(node.as_str()))
        });

        self.calls_from(health.name).iter().chain(of_hosts).copied().filter(|(pair, _)| pair.destination != health.name)
    }

    /// Failures, refusals, timeouts or lost endpoints of a called service that explain `harm`.
    fn failure(&self, pair: &Pair, call: &Call, harm: &Harm) -> Option<Trouble> {
        let traffic = &call.traffic;
        let recent = &traffic.recent;
        let counted = [
            (recent.failures(), traffic.failing, Some(Symptom::Failures), "which fails"),
            (recent.refused(), traffic.refused, None, "and a policy refuses that"),
            (recent.over_quota(), traffic.over_quota, None, "and a quota refuses that"),
            (recent.timed_out, traffic.timeouts, Some(Symptom::Timeouts), "which responds too late"),
        ];

        for (count, run, symptom, text) in counted {
            if let Some(since) = harm.explained_by(count, run, traffic) {
                let explains = harm.part_explained_by(count, since, traffic);
                return Some(Trouble { symptom, since, text: text.into(), explains });
            }
        }

        if let Some(exit) = self.exit_of_dependency(&pair.destination, call, harm.since) {
            let text = format!("whose {}", exit.text).into();
            return Some(Trouble { symptom: None, since: exit.at / 1_000, text, explains: None });
        }

        let since = self.health(&pair.destination)?.out_since()?;
        let is_related = traffic.last + ONSET_SECONDS >= harm.since && since + ONSET_SECONDS >= harm.since;
        is_related.then_some(Trouble::uncounted(Symptom::NoEndpoint, since, "which has no endpoint left"))
    }

    /// Slowness or silence of a called service that explains the waiting in `harm`.
    fn delay(&self, pair: &Pair, call: &Call, harm: &Harm) -> Option<Trouble> {
        let needed = (harm.delay? / MIN_PART).min(SUFFICIENT_DELAY);
        let traffic = &call.traffic;
        let now = self.mesh.now;
        let silent = |since| Trouble::uncounted(Symptom::Silence, since, "which does not respond");
        let slow = |symptom, since| Trouble::uncounted(symptom, since, "which is slow");

        if traffic.open > 0
            && let Some(hang) = self.health(&pair.destination)?.fault(Cause::ProgramHangs)
        {
            return Some(silent(hang.at));
        }

        // If a request makes many calls and only one is slow, that is too rare for a run. So the count alone also suffices.
        let since = harm.explained_by(traffic.recent.slow, traffic.slow, traffic);
        if (since.is_some() || harm.is_matched_by(traffic.recent.slow)) && traffic.delay() >= needed {
            return Some(slow(Symptom::Slowness, since.unwrap_or(harm.since)));
        }

        if median_delay(traffic) >= Some(needed) {
            return Some(slow(Symptom::Slowness, harm.since));
        }

        if let Some(delay) = tcp_delay(traffic, harm.since, now)
            && harm.is_explained_by_tcp(&delay)
            && !harm.is_preceded_by_waits(traffic, now)
        {
            return Some(slow(Symptom::SlowTcp, delay.since));
        }

        // A request that a fault holds does not count as waiting yet.
        let is_waiting = traffic.waiting > 0 || self.injected_wait(&pair.destination, harm.since).is_some();
        let last = traffic.last_response;
        (is_waiting && last.abs_diff(harm.since) <= MAX_LAG && last + MAX_LAG < now).then(|| silent(last))
    }
}

/// The total delay of the recent requests beyond the usual median, if their median is slow. This finds slowness where rare
/// long requests, such as reports, make the usual p95 very high.
fn median_delay(traffic: &Traffic) -> Option<Duration> {
    let usual = Duration::from_micros(traffic.usual_p50);
    let is_slow = !usual.is_zero() && has_slow_median(&traffic.recent, usual);
    is_slow.then(|| traffic.recent.latencies().excess(usual))
}
