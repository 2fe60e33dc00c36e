//! The load generator. It is an open loop, so a stall shows as latency instead of fewer requests.

mod arrivals;
mod client;
mod report;

use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use http::{Uri, header};
use http_body_util::Empty;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::arrivals::Arrivals;
pub use self::arrivals::LoadPhase;
pub(crate) use self::client::{Client, get};
pub use self::report::{Failure, Record, Report};
use crate::{Host, Process, Program, binary};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Further requests count as failed.
const MAX_IN_FLIGHT: usize = 4096;
/// Time for a load process to start and to write its report.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// GET requests that are sent on schedule, without waiting for responses.
///
/// By default, each request resolves the name and connects, and has a timeout of 10 s.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(clippy::unsafe_derive_deserialize, reason = "the `unsafe` is that of `select!`")]
#[must_use]
pub struct OpenLoop {
    url: String,
    arrivals: Arrivals,
    timeout: Duration,
    keep_alive: bool,
    expects_echo: bool,
    has_users: bool,
    start: Option<SystemTime>,
}

impl OpenLoop {
    /// A load with even intervals, at `rate` requests per second.
    pub fn new(url: &str, rate: u32, lasts: Duration) -> Self {
        Self::with_arrivals(url, Arrivals::Even { rate, lasts })
    }

    /// A load with Poisson arrivals. Equal seeds give equal arrivals.
    pub(crate) fn poisson(url: &str, phases: &[LoadPhase], seed: u64) -> Self {
        Self::with_arrivals(url, Arrivals::Poisson { phases: phases.to_vec(), seed })
    }

    fn with_arrivals(url: &str, arrivals: Arrivals) -> Self {
        let url = url.to_owned();
        Self {
            url,
            arrivals,
            timeout: DEFAULT_TIMEOUT,
            keep_alive: false,
            expects_echo: false,
            has_users: false,
            start: None,
        }
    }

    /// Reuses connections.
    pub fn keep_alive(self) -> Self {
        Self { keep_alive: true, ..self }
    }

    /// Sends each request as another user, named in the header `x-user`.
    pub fn of_many_users(self) -> Self {
        Self { has_users: true, ..self }
    }

    /// The timeout counts from the scheduled time of a request.
    pub(crate) fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Appends a number to the path of each request, and expects the path as the body, as a [`crate::backend`] sends it.
    pub(crate) fn expect_echo(self) -> Self {
        Self { expects_echo: true, ..self }
    }

    /// Delays the start. A time in the past has no effect.
    pub(crate) fn not_before(self, start: SystemTime) -> Self {
        Self { start: Some(start), ..self }
    }

    /// Starts the load as a process on a host.
    #[track_caller]
    pub fn start_on(&self, host: &Host) -> RunningLoad {
        let report = host.next_file("load.json");
        let load = serde_json::to_string(self).expect("a load has a JSON form");
        let process = host.spawn(Program::new(binary::starling_testbed()).args(["load", &load]).arg(&report));

        RunningLoad { process, report, timeout: self.arrivals.duration() + self.timeout * 2 + EXIT_TIMEOUT }
    }

    /// The process of [`Self::start_on`]: runs until the load ends or SIGTERM arrives, and writes the report.
    pub fn run_process(self, report_file: &Path) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let report = runtime.block_on(async {
            let mut terminate = signal(SignalKind::terminate())?;
            self.run_until(terminate.recv()).await
        })?;

        print!("{report}");
        fs::write(report_file, serde_json::to_vec(&report)?).with_context(|| report_file.display().to_string())
    }

    /// Runs the whole load in this process. Fails if the URL is invalid.
    pub(crate) async fn run(self) -> anyhow::Result<Report> {
        self.run_until(std::future::pending::<()>()).await
    }

    async fn run_until(self, stop: impl Future) -> anyhow::Result<Report> {
        let url: Uri = self.url.parse().with_context(|| format!("'{}' is not a URL", self.url))?;
        let client = Arc::new(Client::of(&url));
        let schedule = self.arrivals.schedule();

        let now = SystemTime::now();
        let delay = self.start.and_then(|start| start.duration_since(now).ok()).unwrap_or_default();
        let start = Instant::now() + delay;

        let load = Arc::new(self);
        let mut stop = pin!(stop);
        let mut records = Vec::new();
        let mut in_flight = JoinSet::new();

        for (number, at) in schedule.into_iter().enumerate() {
            let scheduled = start + at;
            tokio::select! {
                biased;
                _ = &mut stop => break,
                () = tokio::time::sleep_until(scheduled) => {}
            }

            while let Some(record) = in_flight.try_join_next() {
                records.push(record?);
            }
            if in_flight.len() == MAX_IN_FLIGHT {
                let failure = Failure::Broken("too many requests in flight".to_owned());
                records.push(Record { at, latency: Duration::ZERO, failure: Some(failure) });
                continue;
            }

            let client = Arc::clone(&client);
            let load = Arc::clone(&load);
            in_flight.spawn(async move {
                let response = tokio::time::timeout_at(scheduled + load.timeout, load.request(&client, number)).await;
                let latency = scheduled.elapsed();

                let failure = match response {
                    Ok(Ok(())) if latency <= load.timeout => None,
                    Ok(Err(failure)) => Some(failure),
                    Ok(Ok(())) | Err(_) => Some(Failure::Late),
                };
                Record { at, latency, failure }
            });
        }

        records.extend(in_flight.join_all().await);
        Ok(Report::new(now + delay, records))
    }

    async fn request(&self, client: &Client, number: usize) -> Result<(), Failure> {
        let url = if self.expects_echo { format!("{}{number}", self.url) } else { self.url.clone() };
        let url: Uri = url.parse().map_err(Failure::broken)?;

        let mut request = get(&url);
        if self.has_users {
            request = request.header("x-user", number);
        }
        if !self.keep_alive {
            request = request.header(header::CONNECTION, "close");
        }
        let request = request.body(Empty::new()).map_err(Failure::broken)?;
        let response = client.send(request, self.keep_alive).await.map_err(Failure::broken)?;

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if !response.status().is_success() {
            let error_code = response.headers().get("starling-error").map(|code| text(code.as_bytes()));
            return Err(Failure::Status { status: response.status().as_u16(), error_code });
        }
        if self.expects_echo && response.body() != url.path() {
            return Err(Failure::Mismatched(text(response.body())));
        }
        Ok(())
    }
}

/// A load process on a host.
pub struct RunningLoad {
    process: Process,
    report: PathBuf,
    timeout: Duration,
}

impl RunningLoad {
    /// Stops sending; requests in flight complete.
    pub(crate) fn end(&mut self) {
        self.process.terminate();
    }

    /// Waits for the exit and reads the report. Panics if there is none.
    #[track_caller]
    pub fn report(mut self) -> Report {
        let status = self.process.wait(self.timeout);
        assert!(status.success(), "the load failed: {status}\n{}", self.process.log());

        let text = fs::read(&self.report).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_else(|error| panic!("no report: {error}\n{}", self.process.log()))
    }
}
