//! Load that does not wait: an open loop, so that a stall shows as latency and not as fewer requests.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::bail;
use http::{Uri, header};
use http_body_util::Empty;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::binary;
use crate::client::{Client, get};
use crate::{Host, Process, Program};

mod report;

use report::Record;
pub use report::{Failure, Report};

/// A run of more requests is cut short: each leaves a record of some 60 bytes.
const MOST_REQUESTS: u64 = 2_000_000;

/// Requests under way at one time; one more is a failure of its own kind.
const MOST_UNDER_WAY: usize = 4096;

/// What a load may take beyond its own time.
const PATIENCE: Duration = Duration::from_secs(20);

/// GET requests at a fixed rate, each sent when its time has come, whatever became of those before.
#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct OpenLoop {
    /// Where to: `http://host[:port]/path`.
    #[arg(long)]
    pub url: Uri,
    /// Requests a second.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    pub rate: u32,
    /// For how long.
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    pub duration: Duration,
    /// When a request counts as failed, in seconds.
    #[arg(long, default_value = "10", value_parser = seconds)]
    pub timeout: Duration,
    /// Use connections again.
    // Otherwise the name is resolved and a connection made for each request, as `curl` does.
    #[arg(long)]
    pub keep_alive: bool,
}

/// A time as the command line has it, in seconds.
pub(crate) fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| format!("'{text}' is no number of seconds"))?;
    if (0.001..=86_400.0).contains(&seconds) {
        Ok(Duration::from_secs_f64(seconds))
    } else {
        Err("between 0.001 and 86400 seconds".to_owned())
    }
}

impl OpenLoop {
    /// Requests to this URL, each on a connection of its own, given up after 10 s. Panics on a text that is no URL.
    #[track_caller]
    pub fn new(url: &str, rate: u32, duration: Duration) -> Self {
        let url = url.parse().unwrap_or_else(|error| panic!("'{url}' is no URL: {error}"));
        Self { url, rate, duration, timeout: Duration::from_secs(10), keep_alive: false }
    }

    /// With connections that are kept and used again.
    #[must_use]
    pub fn keep_alive(self) -> Self {
        Self { keep_alive: true, ..self }
    }

    /// Starts it on a host, as a process of its own.
    #[track_caller]
    pub fn start_on(&self, host: &Host) -> RunningLoad {
        let mut program = Program::new(binary::starling_chaos());
        program.args(["load", "--rate", &self.rate.to_string(), "--seconds", &self.duration.as_secs_f64().to_string()]);
        program.args(["--timeout", &self.timeout.as_secs_f64().to_string(), "--url", &self.url.to_string()]);
        if self.keep_alive {
            program.arg("--keep-alive");
        }
        program.args(["-o", "json"]);
        RunningLoad::start(host, &mut program, "load.json", self.duration + self.timeout * 2)
    }

    /// Runs it here and now.
    pub async fn run(&self) -> Report {
        let client = Arc::new(Client::of(&self.url));
        let count = (u64::from(self.rate) * u64::try_from(self.duration.as_millis()).unwrap_or(u64::MAX) / 1000)
            .clamp(1, MOST_REQUESTS);
        let (started, start) = (SystemTime::now(), Instant::now());
        let (mut records, mut under_way) = (Vec::new(), JoinSet::new());
        for number in 0..count {
            let scheduled = start + Duration::from_secs(number) / self.rate;
            tokio::time::sleep_until(scheduled).await;
            while let Some(record) = under_way.try_join_next() {
                records.extend(record);
            }
            let at = scheduled - start;
            if under_way.len() == MOST_UNDER_WAY {
                records.push(Record { at, latency: Duration::ZERO, outcome: Err("too many under way".to_owned()) });
                continue;
            }
            let (client, load) = (Arc::clone(&client), self.clone());
            under_way.spawn(async move {
                let outcome = match tokio::time::timeout_at(scheduled + load.timeout, load.request(&client)).await {
                    Ok(outcome) => outcome.map_err(|error| format!("{error:#}")),
                    Err(_) => Err("no answer in time".to_owned()),
                };
                Record { at, latency: scheduled.elapsed(), outcome }
            });
        }
        records.extend(under_way.join_all().await);
        Report::of(started, records)
    }

    /// One request, to the last byte of its answer's body; the status if that is a good one.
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

/// A load on a host.
pub struct RunningLoad {
    process: Process,
    report: PathBuf,
    most: Duration,
}

impl RunningLoad {
    /// Starts a program that writes its report to the file behind `--report`, and takes about as long as `most`.
    #[track_caller]
    pub(crate) fn start(host: &Host, program: &mut Program, file: &str, most: Duration) -> Self {
        let report = host.next_file(file);
        program.arg("--report").arg(&report);
        Self { process: host.spawn(program), report, most: most + PATIENCE }
    }

    /// Has it send no more; what is under way goes on to its end.
    pub(crate) fn end(&mut self) {
        self.process.terminate();
    }

    /// Waits for its end and reads its report; panics with what it wrote if there is none.
    #[track_caller]
    pub fn report(self) -> Report {
        self.read()
    }

    /// As [`Self::report`], of a load whose report is of another type.
    #[track_caller]
    pub(crate) fn read<T: DeserializeOwned>(mut self) -> T {
        let status = self.process.wait(self.most);
        assert!(status.success(), "the load failed: {status}\n{}", self.process.log());
        let text = std::fs::read(&self.report).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_else(|error| panic!("no report: {error}\n{}", self.process.log()))
    }
}
