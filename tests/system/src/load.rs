//! An open-loop load at a fixed rate, and its report. In an open loop, a stall shows as latency instead of fewer requests.

mod client;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::bail;
use http::{Request, Uri, header, request};
use http_body_util::Empty;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub(crate) use self::client::Client;
use crate::{Host, Process, Program, binary};
use starling_sim::percentile;

/// Limits memory: each request leaves a record of about 60 bytes.
const MAX_REQUESTS: u64 = 2_000_000;
/// Further requests count as failed.
const MAX_IN_FLIGHT: usize = 4096;
/// Time for a load process to start and to write its report.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Further failures are only counted.
const MAX_REPORTED_FAILURES: usize = 1000;

/// GET requests at a fixed rate, sent on schedule without waiting for responses.
#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct OpenLoop {
    /// Target: `http://host[:port]/path`.
    #[arg(long)]
    pub url: Uri,
    /// Requests per second.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    pub rate: u32,
    /// Duration of the load.
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    pub duration: Duration,
    /// Request timeout, in seconds.
    #[arg(long, default_value = "10", value_parser = seconds)]
    pub timeout: Duration,
    /// Reuse connections. Otherwise each request resolves the name and connects.
    #[arg(long)]
    pub keep_alive: bool,
}

/// Parses a duration in seconds.
pub(crate) fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| format!("'{text}' is not a number of seconds"))?;
    if (0.001..=86_400.0).contains(&seconds) {
        Ok(Duration::from_secs_f64(seconds))
    } else {
        Err("between 0.001 and 86400 seconds".to_owned())
    }
}

impl OpenLoop {
    /// A load with a new connection per request and a timeout of 10 s. Panics if the URL is invalid.
    #[track_caller]
    pub fn new(url: &str, rate: u32, duration: Duration) -> Self {
        let url = url.parse().unwrap_or_else(|error| panic!("'{url}' is not a URL: {error}"));
        Self { url, rate, duration, timeout: Duration::from_secs(10), keep_alive: false }
    }

    /// Reuses connections.
    #[must_use]
    pub fn keep_alive(self) -> Self {
        Self { keep_alive: true, ..self }
    }

    /// Starts the load as a process on a host.
    #[track_caller]
    pub fn start_on(&self, host: &Host) -> RunningLoad {
        let mut program = Program::new(binary::starling_testbed());
        program.args(["load", "--rate", &self.rate.to_string(), "--seconds", &self.duration.as_secs_f64().to_string()]);
        program.args(["--timeout", &self.timeout.as_secs_f64().to_string(), "--url", &self.url.to_string()]);
        if self.keep_alive {
            program.arg("--keep-alive");
        }
        program.args(["-o", "json"]);
        RunningLoad::start(host, &mut program, "load.json", self.duration + self.timeout * 2)
    }

    /// Runs the load in this process.
    pub async fn run(&self) -> Report {
        let client = Arc::new(Client::of(&self.url));
        let count = (u64::from(self.rate) * u64::try_from(self.duration.as_millis()).unwrap_or(u64::MAX) / 1000)
            .clamp(1, MAX_REQUESTS);
        let (started, start) = (SystemTime::now(), Instant::now());
        let (mut records, mut in_flight) = (Vec::new(), JoinSet::new());
        for number in 0..count {
            let scheduled = start + Duration::from_secs(number) / self.rate;
            tokio::time::sleep_until(scheduled).await;
            while let Some(record) = in_flight.try_join_next() {
                records.extend(record);
            }
            let at = scheduled - start;
            if in_flight.len() == MAX_IN_FLIGHT {
                records.push(Record {
                    at,
                    latency: Duration::ZERO,
                    outcome: Err("too many requests in flight".to_owned()),
                });
                continue;
            }
            let (client, load) = (Arc::clone(&client), self.clone());
            in_flight.spawn(async move {
                let outcome = match tokio::time::timeout_at(scheduled + load.timeout, load.request(&client)).await {
                    Ok(outcome) => outcome.map_err(|error| format!("{error:#}")),
                    Err(_) => Err("no response in time".to_owned()),
                };
                Record { at, latency: scheduled.elapsed(), outcome }
            });
        }
        records.extend(in_flight.join_all().await);
        Report::of(started, records)
    }

    /// Sends one request and reads the whole response. A status other than 2xx is an error.
    async fn request(&self, client: &Client) -> anyhow::Result<u16> {
        let mut request = get(&self.url);
        if !self.keep_alive {
            request = request.header(header::CONNECTION, "close");
        }
        let response = client.send(request.body(Empty::new())?, self.keep_alive).await?;
        let status = response.status();
        match response.headers().get("starling-error") {
            _ if status.is_success() => Ok(status.as_u16()),
            Some(code) => bail!("{} starling-error {}", status.as_u16(), String::from_utf8_lossy(code.as_bytes())),
            None => bail!("{status}"),
        }
    }
}

/// A load process on a host.
pub struct RunningLoad {
    process: Process,
    report: PathBuf,
    timeout: Duration,
}

impl RunningLoad {
    /// Starts a program that takes `--report FILE` and runs for about `timeout`.
    #[track_caller]
    pub(crate) fn start(host: &Host, program: &mut Program, file: &str, timeout: Duration) -> Self {
        let report = host.next_file(file);
        program.arg("--report").arg(&report);
        Self { process: host.spawn(program), report, timeout: timeout + EXIT_TIMEOUT }
    }

    /// Stops sending; requests in flight complete.
    pub(crate) fn end(&mut self) {
        self.process.terminate();
    }

    /// Waits for the exit and reads the report. Panics if there is none.
    #[track_caller]
    pub fn report(self) -> Report {
        self.read()
    }

    /// Like [`Self::report`], for another type of report.
    #[track_caller]
    pub(crate) fn read<T: DeserializeOwned>(mut self) -> T {
        let status = self.process.wait(self.timeout);
        assert!(status.success(), "the load failed: {status}\n{}", self.process.log());
        let text = std::fs::read(&self.report).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_else(|error| panic!("no report: {error}\n{}", self.process.log()))
    }
}

struct Record {
    at: Duration,
    latency: Duration,
    /// Status or error message.
    outcome: Result<u16, String>,
}

/// Results of a load. Latencies count from the scheduled time, and include failed requests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Start of the load, in milliseconds of Unix time.
    pub started_unix_ms: u64,
    /// Requests scheduled.
    pub sent: u64,
    /// Requests without a 2xx response.
    pub failed: u64,
    /// Failed requests with the status 429.
    #[serde(default)]
    pub over_limit: u64,
    /// Median latency, in ms.
    pub p50_ms: f64,
    /// 99th percentile, in ms.
    pub p99_ms: f64,
    /// Maximum latency, in ms.
    pub max_ms: f64,
    /// Scheduled time of the slowest request, in ms since the start.
    pub max_at_ms: f64,
    /// The first 1,000 failures, in scheduled order.
    pub failures: Vec<Failure>,
    /// All requests in scheduled order: time since the start in ms, latency in ms, and status (0 after a failure).
    pub requests: Vec<(f64, f64, u16)>,
}

/// A failed request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    /// Scheduled time, in ms since the start.
    pub at_ms: f64,
    /// Time until the failure, in ms.
    pub latency_ms: f64,
    /// Error message.
    pub error: String,
}

impl Report {
    fn of(started: SystemTime, mut records: Vec<Record>) -> Self {
        records.sort_by_key(|record| record.at);
        let mut latencies: Vec<f64> = records.iter().map(|record| ms(record.latency)).collect();
        latencies.sort_by(f64::total_cmp);
        let failures = records.iter().filter_map(|record| {
            let error = record.outcome.clone().err()?;
            Some(Failure { at_ms: ms(record.at), latency_ms: ms(record.latency), error })
        });
        let requests = records
            .iter()
            .map(|Record { at, latency, outcome }| (ms(*at), ms(*latency), *outcome.as_ref().unwrap_or(&0)));
        let longest = records.iter().max_by_key(|record| record.latency);
        let started = started.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            started_unix_ms: u64::try_from(started.as_millis()).unwrap_or(u64::MAX),
            sent: records.len() as u64,
            failed: failures.clone().count() as u64,
            over_limit: records
                .iter()
                .filter(|one| one.outcome.as_ref().is_err_and(|error| error.starts_with("429 ")))
                .count() as u64,
            p50_ms: percentile(&latencies, 50).unwrap_or(0.0),
            p99_ms: percentile(&latencies, 99).unwrap_or(0.0),
            max_ms: longest.map_or(0.0, |record| ms(record.latency)),
            max_at_ms: longest.map_or(0.0, |record| ms(record.at)),
            failures: failures.take(MAX_REPORTED_FAILURES).collect(),
            requests: requests.collect(),
        }
    }

    /// Converts milliseconds since the start to Unix time.
    pub fn unix_ms(&self, at_ms: f64) -> f64 {
        self.started_unix_ms as f64 + at_ms
    }

    /// Failed requests that were scheduled more than `grace` after `moment`.
    pub fn failures_after(&self, moment: SystemTime, grace: Duration) -> Vec<&Failure> {
        let from = ms((moment + grace).duration_since(UNIX_EPOCH).unwrap_or_default());
        self.failures.iter().filter(|failure| self.unix_ms(failure.at_ms) > from).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sent, failed, p50_ms, p99_ms, max_ms, max_at_ms, .. } = self;
        writeln!(f, "{sent} requests, {failed} failed; p50 {p50_ms:.1} ms, p99 {p99_ms:.1} ms")?;
        writeln!(f, "longest {max_ms:.1} ms, due at {:.2} s", max_at_ms / 1000.0)?;
        for Failure { at_ms, latency_ms, error } in self.failures.iter().take(20) {
            writeln!(f, "at {:.2} s, after {latency_ms:.1} ms: {error}", at_ms / 1000.0)?;
        }
        Ok(())
    }
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

pub(crate) fn get(url: &Uri) -> request::Builder {
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    Request::get(path).header(header::HOST, url.authority().map_or("", |authority| authority.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_summarizes_records() {
        let record = |at, latency, failed| Record {
            at: Duration::from_millis(at),
            latency: Duration::from_millis(latency),
            outcome: if failed { Err("gone".into()) } else { Ok(200) },
        };
        let mut records: Vec<Record> = (0..100).map(|n| record(n * 10, n + 1, false)).collect();
        records.push(record(1000, 500, true));
        records.reverse();
        let started = UNIX_EPOCH + Duration::from_secs(100);
        let report = Report::of(started, records);
        assert_eq!((report.sent, report.failed, report.started_unix_ms), (101, 1, 100_000));
        assert!((report.p50_ms - 51.0).abs() < 1e-9, "{}", report.p50_ms);
        assert!((report.p99_ms - 100.0).abs() < 1e-9, "{}", report.p99_ms);
        assert!((report.max_ms - 500.0).abs() < 1e-9 && (report.max_at_ms - 1000.0).abs() < 1e-9);
        assert_eq!(report.failures[0].error, "gone");
        assert_eq!(report.failures_after(started, Duration::from_millis(900)).len(), 1);
        assert_eq!(report.failures_after(started, Duration::from_millis(1001)).len(), 0);
        let json = serde_json::to_string(&report).unwrap();
        assert_eq!(serde_json::from_str::<Report>(&json).unwrap().sent, 101);
    }
}
