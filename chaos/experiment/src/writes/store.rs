//! Reads the values of a store, once it is certain that the reads are current.
//!
//! A primary that a partition has deposed still returns the writes that it is about to discard. So each host first writes
//! a marker, and the reads count only if every host returns every acknowledged marker.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use starling_proto::{clock, duration};
use tokio::time::{Instant, sleep};

use super::report::{Read, WritesReport};
use crate::check::{Check, CheckResult};
use crate::virtual_hosts::VirtualHost;
use crate::workload::Workload;

/// Time for which reads wait for markers before new ones are written. It doubles each time, for replicas that lag.
const FIRST_MARKER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The store that a probe writes to.
pub(crate) struct Store<'s>(pub(crate) &'s Workload);

impl Store<'_> {
    /// Waits until a value that is written can be read on all hosts. The error is the cause.
    pub(crate) async fn wait_until_ready(&self) -> Result<(), String> {
        self.read_current(Instant::now() + self.0.probe.settle_time()).await?;

        // A cluster that is still forming refuses writes. They would be the first in each list.
        self.0.writes.forget_failures();
        Ok(())
    }

    /// Looks for lost writes. `steps`: the time of each step in which the probe wrote. `zero`: the start of the run.
    pub(crate) async fn check(&self, steps: &[Range<u64>], zero: u64) -> (Check, Option<WritesReport>) {
        let Workload { probe, writes, .. } = self.0;
        let deadline = Instant::now() + probe.settle_time();
        let inconclusive = |cause: String| Check::new(CheckResult::Inconclusive, clock::now_millis(), cause);

        let report = loop {
            // A read that lacks a marker may be paged or outdated, so the other values that it lacks are not known to be lost.
            let reads = match self.read_current(deadline).await {
                Ok(reads) => reads,
                Err(cause) => return (inconclusive(cause), None),
            };
            let readers = self.0.readers().into_iter().flatten().map(|host| host.name.clone());
            let unread = readers.filter(|name| reads.iter().all(|read| read.host.as_ref() != Some(name))).collect();
            let report = WritesReport { unread, ..WritesReport::new(&probe.name, writes.writes(), &reads, zero) };

            // Some stores repair their replicas in the background.
            if !report.has_divergence() || Instant::now() + RETRY_INTERVAL >= deadline {
                break report;
            }
            sleep(RETRY_INTERVAL).await;
        };

        let has_written = writes
            .writes()
            .iter()
            .any(|write| write.failure.is_none() && steps.iter().any(|step| step.contains(&write.at)));
        let mut check = report.check();
        if check.result != CheckResult::Failed && !has_written {
            check = inconclusive("no write was acknowledged during the steps, so nothing was tested".to_owned());
        }
        (check, Some(report))
    }

    /// Writes markers and reads all values, until each host returns all markers of a round.
    async fn read_current(&self, deadline: Instant) -> Result<Vec<Read>, String> {
        let mut marker_timeout = FIRST_MARKER_TIMEOUT;
        loop {
            let round = match self.write_markers().await {
                Ok(markers) => {
                    let round_end = Instant::now() + marker_timeout;
                    marker_timeout *= 2;
                    self.read_with(&markers, round_end).await
                }
                Err(cause) => Err(cause),
            };

            match round {
                Ok(reads) => return Ok(reads),
                Err(cause) if Instant::now() >= deadline => {
                    return Err(format!("after {}, {cause}", duration::format_compound(self.0.probe.settle_time())));
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
            marker_timeout =
                marker_timeout.min(deadline.saturating_duration_since(Instant::now()).max(FIRST_MARKER_TIMEOUT));
        }
    }

    /// Reads on all hosts until each returns the markers.
    async fn read_with(&self, markers: &[u64], deadline: Instant) -> Result<Vec<Read>, String> {
        loop {
            let result = self.read_all().await.and_then(|reads| stale(&reads, markers).map_or(Ok(reads), Err));
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Writes a marker on each host, and returns the acknowledged values. One is enough, because replicas may refuse
    /// writes.
    async fn write_markers(&self) -> Result<Vec<u64>, String> {
        let results = join_all(self.0.writers().into_iter().map(|host| self.0.add(host, 0))).await;

        let markers: Vec<_> = results.iter().flatten().copied().collect();
        match results.into_iter().find_map(Result::err) {
            Some(cause) if markers.is_empty() => Err(format!("no write succeeds: {cause}")),
            _ => Ok(markers),
        }
    }

    /// Reads on all hosts. Fails if no host responds, or if a host fails that `may_be_silent` does not excuse.
    async fn read_all(&self) -> Result<Vec<Read>, String> {
        let readers = self.0.readers();
        let results = join_all(readers.iter().map(|host| self.read(*host))).await;

        let has_any = results.iter().any(Result::is_ok);
        let is_needed = |(host, result): &(Option<&VirtualHost>, Result<Read, String>)| {
            result.is_ok() || !has_any || !self.0.may_be_silent(*host)
        };
        readers.into_iter().zip(results).filter(is_needed).map(|(_, result)| result).collect()
    }

    async fn read(&self, host: Option<&VirtualHost>) -> Result<Read, String> {
        let name = host.map(|host| host.name.clone());
        match self.0.list(host).await {
            Ok(values) => Ok(Read::new(name, &values)),
            Err(cause) => Err(format!("the read{} fails: {cause}", on(name.as_deref()))),
        }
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
    host.map_or_default(|host| format!(" on {host}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    use crate::workplace::Workplace;

    /// Writes three values to the file `stored`, runs `harm`, and checks with the command `read`. A write fails while the
    /// file `full` exists.
    async fn check(harm: &str, read: &str) -> Check {
        let directory = tempfile::tempdir().unwrap();
        let workplace = std::sync::Arc::new(Workplace {
            directory: directory.path().to_owned(),
            hosts: None,
            selections: parking_lot::Mutex::default(),
        });
        let write = "test ! -e full; echo $CHAOS_VALUE >>stored";
        let probe = json!({"name": "w", "write": write, "read": read, "settle": "1s", "timeout": "1m"});
        let workload =
            Workload::new(&serde_json::from_value(probe).unwrap(), &workplace, &std::sync::Arc::default()).unwrap();

        for _ in 0..3 {
            workload.add(None, 0).await.unwrap();
        }
        crate::shell::run_to_end(workplace.shell(None, harm)).await.unwrap();
        Store(&workload).check(std::slice::from_ref(&(0..u64::MAX)), 0).await.0
    }

    #[tokio::test]
    async fn missing_value_fails_and_a_whole_store_passes() {
        assert_eq!(check("true", "cat stored").await.detail, "0 of 4 acknowledged writes are missing");

        let lost = check("sed -i 2d stored", "cat stored").await;
        assert!(lost.result == CheckResult::Failed && lost.detail.starts_with("1 of 4 acknowledged"), "{lost:?}");
    }

    #[tokio::test]
    async fn read_that_is_not_current_is_inconclusive() {
        for (harm, read, cause) in [
            ("cp stored old", "cat old", "which was just written"),
            ("true", "head -n 2 stored", "which was just written"),
            ("touch full", "cat stored", "no write succeeds"),
            ("true", "false", "the read fails"),
        ] {
            let check = check(harm, read).await;
            assert!(check.result == CheckResult::Inconclusive && check.detail.contains(cause), "{check:?}");
        }
    }
}
