//! An open-loop load with Poisson arrivals, phases of different rates, and a deadline for each request.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use http::{Request, header};
use http_body_util::Empty;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::binary;
use crate::load::{Client, RunningLoad};
use crate::{Host, Program};

/// Further failures are recorded without a reason.
const MAX_REPORTED_FAILURES: usize = 5_000;

/// A released agent that stops closes all idle connections after 250 ms, and a request that crosses the close is lost
/// (RFC 9112, section 9.5). Its clients stay below that time, as with the keep-alive timeout of any server.
pub(crate) const RELEASED_KEEP_ALIVE: Duration = Duration::from_millis(125);

/// Options of `starling-testbed offer`.
#[derive(Debug, Clone, clap::Args)]
pub struct OfferOptions {
    /// Target: an address, whose connections are reused, or `NAME:PORT`, which is resolved and connected to for each request.
    #[arg(long)]
    pub to: String,
    /// Value of the Host header.
    #[arg(long, default_value = "orders.mesh")]
    pub host: String,
    /// Consecutive phases, each as `SECONDS:RATE`.
    #[arg(long = "stretches", value_delimiter = ',', required = true)]
    pub phases: Vec<LoadPhase>,
    /// Deadline from the scheduled time of a request, in milliseconds.
    #[arg(long, default_value_t = 1_000)]
    pub deadline_ms: u64,
    /// Reuse a connection only within this many milliseconds of its last request.
    #[arg(long)]
    pub keep_alive_ms: Option<u64>,
    /// Seed of the arrival times.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Start, in milliseconds of Unix time; a past time starts immediately.
    #[arg(long, default_value_t = 0)]
    pub begin_unix_ms: u64,
    /// Write the result of each request to this file, as JSON.
    #[arg(long)]
    pub report: PathBuf,
}

/// Result of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestResult {
    /// 2xx with the right nonce, within the deadline.
    Ok,
    /// No response within the deadline.
    Late,
    /// A status other than 2xx.
    Status(u16),
    /// The connection was refused, or closed before the response.
    Broken,
    /// The response belongs to another request.
    Foreign,
}

/// Scheduled time and latency of a request in microseconds, and its result.
pub type Record = (u64, u64, RequestResult);

/// Results of a load.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct OfferReport {
    /// All requests, in scheduled order.
    pub records: Vec<Record>,
    /// Scheduled time in microseconds and reason of the first failures.
    pub failures: Vec<(u64, String)>,
}

struct Sender {
    client: Client,
    is_name: bool,
    host: String,
    deadline: Duration,
}

/// Optional settings of [`start_offer`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Timing {
    /// Start of the load; by default at once.
    pub(crate) begin: Option<SystemTime>,
    /// See [`OfferOptions::keep_alive_ms`].
    pub(crate) keep_alive: Option<Duration>,
}

/// Starts `starling-testbed offer` on a host.
#[track_caller]
pub(crate) fn start_offer(
    host: &Host,
    to: &str,
    phases: &[LoadPhase],
    deadline: Duration,
    seed: u64,
    timing: Timing,
) -> RunningLoad {
    let phase_list: Vec<String> = phases.iter().map(ToString::to_string).collect();
    let mut program = Program::new(binary::starling_testbed());
    program.args(["offer", "--to", to, "--stretches", &phase_list.join(",")]);
    program.args(["--deadline-ms", &deadline.as_millis().to_string(), "--seed", &seed.to_string()]);
    if let Some(begin) = timing.begin {
        let begin = begin.duration_since(UNIX_EPOCH).unwrap_or_default();
        program.args(["--begin-unix-ms", &begin.as_millis().to_string()]);
    }
    if let Some(keep_alive) = timing.keep_alive {
        program.args(["--keep-alive-ms", &keep_alive.as_millis().to_string()]);
    }

    let lasts: Duration = phases.iter().map(|phase| phase.lasts).sum();
    RunningLoad::start(host, &mut program, "offered.json", lasts + deadline * 2)
}

/// Sends requests until the last phase ends or SIGTERM arrives, then writes the report.
pub fn offer(options: &OfferOptions) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let offered = runtime.block_on(send_all(options))?;
    std::fs::write(&options.report, serde_json::to_vec(&offered)?)
        .with_context(|| options.report.display().to_string())?;
    let mut kinds = BTreeMap::<&str, u64>::new();
    for (_, failure) in &offered.failures {
        *kinds.entry(failure).or_default() += 1;
    }
    for (kind, count) in kinds {
        println!("{count} {kind}");
    }
    Ok(())
}

async fn send_all(options: &OfferOptions) -> anyhow::Result<OfferReport> {
    let mut end = signal(SignalKind::terminate())?;
    let due = arrivals(&options.phases, &mut StdRng::seed_from_u64(options.seed));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let start = Instant::now() + Duration::from_millis(options.begin_unix_ms).saturating_sub(now);
    let keep_alive = options.keep_alive_ms.map_or(Duration::MAX, Duration::from_millis);
    let caller = Arc::new(Sender {
        client: Client::new(options.to.clone()).reusing_within(keep_alive),
        is_name: options.to.parse::<SocketAddr>().is_err(),
        host: options.host.clone(),
        deadline: Duration::from_millis(options.deadline_ms),
    });
    let (mut results, mut in_flight) = (Vec::with_capacity(due.len()), JoinSet::new());
    for (nonce, at) in due.into_iter().enumerate() {
        let scheduled = start + at;
        tokio::select! {
            biased;
            _ = end.recv() => break,
            () = tokio::time::sleep_until(scheduled) => {}
        }
        while let Some(record) = in_flight.try_join_next() {
            results.extend(record);
        }
        let caller = Arc::clone(&caller);
        in_flight.spawn(async move {
            let (result, reason) = caller.request(nonce, scheduled).await;
            (micros(at), micros(scheduled.elapsed()), result, reason)
        });
    }
    results.extend(in_flight.join_all().await);
    results.sort_by_key(|(at, ..)| *at);
    let failures = results.iter().filter(|(_, _, result, _)| *result != RequestResult::Ok);
    let failures = failures.take(MAX_REPORTED_FAILURES).map(|(at, _, _, reason)| (*at, reason.clone())).collect();
    Ok(OfferReport { records: results.into_iter().map(|(at, took, result, _)| (at, took, result)).collect(), failures })
}

impl Sender {
    async fn request(&self, nonce: usize, scheduled: Instant) -> (RequestResult, String) {
        match tokio::time::timeout_at(scheduled + self.deadline, self.try_request(nonce)).await {
            Ok(Ok((RequestResult::Ok, _))) if scheduled.elapsed() > self.deadline => {
                (RequestResult::Late, "late".to_owned())
            }
            Ok(Ok(response)) => response,
            Ok(Err(error)) => (RequestResult::Broken, format!("{error:#}")),
            Err(_) => (RequestResult::Late, "no response in time".to_owned()),
        }
    }

    async fn try_request(&self, nonce: usize) -> anyhow::Result<(RequestResult, String)> {
        let path = format!("/{nonce}");
        let request = Request::get(&path).header(header::HOST, &self.host).body(Empty::new())?;
        let response = self.client.send(request, !self.is_name).await?;
        let (status, body) = (response.status(), response.body());
        Ok(match response.headers().get("starling-error") {
            _ if status.is_success() && body == path.as_bytes() => (RequestResult::Ok, String::new()),
            _ if status.is_success() => (RequestResult::Foreign, String::from_utf8_lossy(body).into_owned()),
            Some(code) => {
                let reason = format!("{} {}", status.as_u16(), String::from_utf8_lossy(code.as_bytes()));
                (RequestResult::Status(status.as_u16()), reason)
            }
            None => (RequestResult::Status(status.as_u16()), status.as_u16().to_string()),
        })
    }
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// A period with a constant mean rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LoadPhase {
    /// Duration of the phase.
    pub lasts: Duration,
    /// Requests per second.
    pub rate: f64,
}

impl fmt::Display for LoadPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.lasts.as_secs_f64(), self.rate)
    }
}

impl FromStr for LoadPhase {
    type Err = String;

    /// Parses `SECONDS:RATE`.
    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| text.parse().ok().filter(|number: &f64| (0.001..=100_000.0).contains(number));
        let both = text.split_once(':').and_then(|(lasts, rate)| Some((number(lasts)?, number(rate)?)));
        let (lasts, rate) = both.ok_or_else(|| format!("'{text}' is not SECONDS:RATE"))?;
        Ok(Self { lasts: Duration::from_secs_f64(lasts), rate })
    }
}

/// Poisson arrival times, since the start of the first phase.
pub fn arrivals(phases: &[LoadPhase], rng: &mut impl Rng) -> Vec<Duration> {
    let (mut due, mut from) = (Vec::new(), Duration::ZERO);
    for phase in phases {
        let until = from + phase.lasts;
        let mut at = from;
        loop {
            // 1 - u is never 0.
            at += Duration::from_secs_f64(-(1.0 - rng.random::<f64>()).ln() / phase.rate);
            if at >= until {
                break;
            }
            due.push(at);
        }
        from = until;
    }
    due
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn arrivals_have_the_rate_of_their_phase_and_are_reproducible() {
        let phases = ["10:600", "20:1500", "5:600"].map(|text| text.parse::<LoadPhase>().expect("a stretch"));
        assert_eq!(phases[1].to_string(), "20:1500");
        let due = arrivals(&phases, &mut StdRng::seed_from_u64(3));
        assert_eq!(due, arrivals(&phases, &mut StdRng::seed_from_u64(3)));
        assert!(due.is_sorted());
        let within = |from, until| {
            let (from, until) = (Duration::from_secs(from), Duration::from_secs(until));
            due.iter().filter(|at| (from..until).contains(*at)).count()
        };
        // Four standard deviations each.
        assert!(within(0, 10).abs_diff(6_000) < 310, "{}", within(0, 10));
        assert!(within(10, 30).abs_diff(30_000) < 700, "{}", within(10, 30));
        assert!(within(30, 35).abs_diff(3_000) < 220, "{}", within(30, 35));
    }

    #[test]
    fn invalid_phase_is_refused() {
        for text in ["", "10", "10:", ":5", "0:5", "10:-1", "a:b", "10:inf", "nan:1"] {
            assert!(text.parse::<LoadPhase>().is_err(), "{text}");
        }
    }
}
