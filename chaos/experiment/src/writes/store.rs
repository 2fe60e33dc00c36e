//! Reads the values of a store, once it is certain that the reads are current.
//!
//! A primary that a partition has deposed still returns the writes that it is about to discard. So each host first writes
//! a marker, and the reads count only if every host returns every acknowledged marker.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use starling_proto::{clock, duration};
use tokio::time::{Instant, sleep};

use super::log::WriteLog;
use super::report::{Read, WritesReport};
use crate::check::{Check, CheckResult};
use crate::scenario::Probe;
use crate::selection::HostFilter;
use crate::shell::{Capture, within};
use crate::virtual_hosts::VirtualHost;
use crate::workplace::Workplace;

/// A read of all values has at least this time, however short the timeout of a write is.
const MIN_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which reads wait for markers before new ones are written. It doubles each time, for replicas that lag.
const FIRST_MARKER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The store that a probe writes to.
pub(crate) struct Store<'s> {
    pub(crate) probe: &'s Probe,
    pub(crate) log: &'s WriteLog,
    pub(crate) workplace: &'s Workplace,
}

/// The hosts have not agreed in time.
struct Unsettled {
    cause: String,
    /// The last reads, if all hosts have responded.
    reads: Option<Vec<Read>>,
}

impl Store<'_> {
    /// Waits until a value that is written can be read on all hosts. The error is the cause.
    pub(crate) async fn wait_until_ready(&self) -> Result<(), String> {
        let deadline = Instant::now() + self.probe.settle_time();
        self.read_current(deadline).await.map_err(|unsettled| unsettled.cause)?;

        // A cluster that is still forming refuses writes. They would be the first in each list.
        self.log.forget_failures();
        Ok(())
    }

    /// Looks for lost writes. `steps`: the time of each step. `zero`: the start of the run.
    pub(crate) async fn check(&self, steps: &[Range<u64>], zero: u64) -> (Check, Option<WritesReport>) {
        let deadline = Instant::now() + self.probe.settle_time();
        let compare = |reads: &[Read]| {
            let readers = self.readers().into_iter().flatten().map(|host| host.name.clone());
            let unread = readers.filter(|name| reads.iter().all(|read| read.host.as_ref() != Some(name))).collect();
            WritesReport { unread, ..WritesReport::new(&self.probe.name, self.log.writes(), reads, zero) }
        };

        let (report, doubt) = loop {
            match self.read_current(deadline).await {
                Ok(reads) => {
                    // Some stores repair their replicas in the background.
                    let report = compare(&reads);
                    if !report.has_divergence() || Instant::now() + RETRY_INTERVAL >= deadline {
                        break (Some(report), None);
                    }
                    sleep(RETRY_INTERVAL).await;
                }
                Err(Unsettled { cause, reads }) => break (reads.as_deref().map(compare), Some(cause)),
            }
        };

        let inconclusive = |cause: String| Check::new(CheckResult::Inconclusive, clock::now_millis(), cause);
        let has_written = self
            .log
            .writes()
            .iter()
            .any(|write| write.failure.is_none() && steps.iter().any(|step| step.contains(&write.at)));
        let check = match (report.as_ref().map(WritesReport::check), doubt) {
            (Some(check), None) if check.result == CheckResult::Failed || has_written => check,
            (Some(check), Some(cause)) if check.result == CheckResult::Failed => {
                Check { detail: format!("{}; {cause}", check.detail), ..check }
            }
            (_, Some(cause)) => inconclusive(cause),
            (_, None) => inconclusive("no write was acknowledged during the steps, so nothing was tested".to_owned()),
        };
        (check, report)
    }

    /// Writes markers and reads all values, until each host returns all markers of a round.
    async fn read_current(&self, deadline: Instant) -> Result<Vec<Read>, Unsettled> {
        let mut marker_timeout = FIRST_MARKER_TIMEOUT;
        loop {
            let markers = self.write_markers().await;
            let round_end = deadline.min(Instant::now() + marker_timeout);

            let (cause, reads) = loop {
                let (cause, reads) = match (self.read_all().await, &markers) {
                    (Err(cause), Ok(_)) => (cause, None),
                    (reads, Err(cause)) => break (cause.clone(), reads.ok()),
                    (Ok(reads), Ok(markers)) => match stale(&reads, markers) {
                        Some(cause) => (cause, Some(reads)),
                        None => return Ok(reads),
                    },
                };
                if Instant::now() >= round_end {
                    marker_timeout *= 2;
                    break (cause, reads);
                }
                sleep(RETRY_INTERVAL).await;
            };

            if Instant::now() >= deadline {
                let cause = format!("after {}, {cause}", duration::format_compound(self.probe.settle_time()));
                return Err(Unsettled { cause, reads });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Writes a marker on each host, and returns the acknowledged values. One is enough, because replicas may refuse
    /// writes.
    async fn write_markers(&self) -> Result<Vec<u64>, String> {
        let writers = self.probe.senders(self.workplace.hosts.as_ref());
        let results = join_all(writers.into_iter().map(|host| self.log.write(self.probe, host, self.workplace))).await;

        let markers: Vec<_> = results.iter().flatten().copied().collect();
        match results.into_iter().find_map(Result::err) {
            Some(cause) if markers.is_empty() => Err(format!("no write succeeds: {cause}")),
            _ => Ok(markers),
        }
    }

    fn readers(&self) -> Vec<Option<&VirtualHost>> {
        match self.probe.read_hosts.as_deref() {
            Some(names) => self.workplace.targets(HostFilter { hosts: Some(names), except: None }),
            None => self.probe.senders(self.workplace.hosts.as_ref()),
        }
    }

    /// Reads on all hosts. Fails if no host responds, or if a host fails that `may_be_silent` does not excuse.
    async fn read_all(&self) -> Result<Vec<Read>, String> {
        let readers = self.readers();
        let results = join_all(readers.iter().map(|host| self.read(*host))).await;

        let has_any = results.iter().any(Result::is_ok);
        let is_needed = |(host, result): &(Option<&VirtualHost>, Result<Read, String>)| {
            result.is_ok() || !has_any || !self.may_be_silent(*host)
        };
        readers.into_iter().zip(results).filter(is_needed).map(|(_, result)| result).collect()
    }

    async fn read(&self, host: Option<&VirtualHost>) -> Result<Read, String> {
        let read = async {
            let capture = Capture::new()?;
            capture.run(self.workplace.shell(host, self.probe.read.as_deref().unwrap_or_default())).await?;
            capture.stdout()
        };

        let name = host.map(|host| host.name.clone());
        match within(self.probe.timeout().max(MIN_READ_TIMEOUT), read).await {
            Ok(output) => Ok(Read::parse(name, &output)),
            Err(cause) => Err(format!("the read{} fails: {cause}", on(name.as_deref()))),
        }
    }

    /// Whether a failed read on this host is acceptable: a step has halted a service there, and `readHosts` is not set.
    fn may_be_silent(&self, host: Option<&VirtualHost>) -> bool {
        if self.probe.read_hosts.is_some() {
            return false;
        }
        self.workplace.hosts.as_ref().zip(host).is_some_and(|(hosts, host)| hosts.has_halted_service(host))
    }
}

/// Names a read that lacks a marker.
fn stale(reads: &[Read], markers: &[u64]) -> Option<String> {
    reads.iter().find_map(|read| {
        let missing = markers.iter().find(|marker| !read.values.contains_key(marker))?;
        Some(format!(
            "the read{} does not return the value {missing}, which was just written",
            on(read.host.as_deref())
        ))
    })
}

fn on(host: Option<&str>) -> String {
    host.map(|host| format!(" on {host}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Writes three values to the file `stored`, runs `harm`, and checks with these commands.
    async fn check(harm: &str, write: &str, read: &str) -> Check {
        let directory = tempfile::tempdir().unwrap();
        let workplace = Workplace {
            directory: directory.path().to_owned(),
            hosts: None,
            selections: parking_lot::Mutex::default(),
        };
        let probe = |write: &str| -> Probe {
            serde_json::from_value(json!({"name": "w", "write": write, "read": read, "settle": "1s", "timeout": "1m"}))
                .unwrap()
        };

        let log = WriteLog::new();
        for _ in 0..3 {
            log.write(&probe(APPEND), None, &workplace).await.unwrap();
        }
        crate::shell::run_to_end(workplace.shell(None, harm)).await.unwrap();
        Store { probe: &probe(write), log: &log, workplace: &workplace }
            .check(std::slice::from_ref(&(0..u64::MAX)), 0)
            .await
            .0
    }

    const APPEND: &str = "echo $CHAOS_VALUE >>stored";

    #[tokio::test]
    async fn missing_value_fails_and_a_whole_store_passes() {
        assert_eq!(check("true", APPEND, "cat stored").await.detail, "0 of 4 acknowledged writes are missing");

        let lost = check("sed -i 2d stored", APPEND, "cat stored").await;
        assert!(lost.result == CheckResult::Failed && lost.detail.starts_with("1 of 4 acknowledged"), "{lost:?}");
    }

    #[tokio::test]
    async fn read_that_may_be_stale_never_passes() {
        let stale = check("cp stored old", APPEND, "cat old").await;
        assert!(stale.result == CheckResult::Failed && stale.detail.ends_with("which was just written"), "{stale:?}");

        for (write, read, cause) in [("false", "cat stored", "no write succeeds"), (APPEND, "false", "the read fails")]
        {
            let check = check("true", write, read).await;
            assert!(check.result == CheckResult::Inconclusive && check.detail.contains(cause), "{check:?}");
        }
    }
}
