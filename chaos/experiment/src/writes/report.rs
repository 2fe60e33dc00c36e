//! Compares the writes of a probe with the values that the hosts have read.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Serialize;
use starling_config::without_secrets;

use super::log::Write;
use crate::check::{Check, CheckResult};

/// The values that one host has read.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) host: Option<String>,
    /// The number of occurrences of each value.
    pub(super) values: BTreeMap<u64, usize>,
}

impl Read {
    pub(super) fn new(host: Option<String>, listed: &[u64]) -> Self {
        let mut values = BTreeMap::new();
        for value in listed {
            *values.entry(*value).or_default() += 1;
        }
        Self { host, values }
    }
}

/// Takes each run of digits in the output of a command for a value.
pub(crate) fn values_in(output: &str) -> Vec<u64> {
    output.split(|character: char| !character.is_ascii_digit()).filter_map(|number| number.parse().ok()).collect()
}

/// The outcome of the writes of one probe.
#[derive(Debug, Clone, Serialize)]
pub struct WritesReport {
    /// Name of the probe.
    pub probe: String,
    /// Number of writes whose command has succeeded.
    pub acknowledged: usize,
    /// Acknowledged writes that a host does not return, oldest first.
    pub lost: Vec<WriteRecord>,
    /// Writes whose command has failed or timed out, oldest first. The store may have them or not.
    pub unknown: Vec<WriteRecord>,
    /// Writes whose value a host returns more than once, oldest first.
    pub duplicated: Vec<WriteRecord>,
    /// Hosts that could not be read, because a step has stopped or paused a service there.
    pub unread: Vec<String>,
}

/// A write that is lost or duplicated, or whose outcome its client could not know.
#[derive(Debug, Clone, Serialize)]
pub struct WriteRecord {
    /// The value of `$CHAOS_VALUE`.
    pub value: u64,
    /// The virtual host that wrote the value, if the probe names one.
    pub host: Option<String>,
    /// The time of its acknowledgement, or else of its start.
    pub time: Timestamp,
    /// [`Self::time`] in seconds since the start of the run.
    pub seconds: f64,
    /// Whether any host returns the value.
    pub stored: bool,
    /// The virtual hosts that do not return the value.
    pub missing_on: Vec<String>,
    /// The reason why the outcome is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

impl WriteRecord {
    /// [`Self::time`] in Unix milliseconds.
    pub(crate) fn at(&self) -> u64 {
        self.time.as_millisecond().cast_unsigned()
    }

    /// Describes on which hosts the value is stored.
    pub fn whereabouts(&self) -> String {
        match (self.stored, &self.missing_on[..]) {
            (false, _) => "not stored".to_owned(),
            (true, []) => "stored".to_owned(),
            (true, hosts) => format!("missing on {}", hosts.join(", ")),
        }
    }
}

impl WritesReport {
    /// `zero`: the start of the run.
    pub(super) fn new(probe: &str, mut writes: Vec<Write>, reads: &[Read], zero: u64) -> Self {
        let mut report = Self {
            probe: probe.to_owned(),
            acknowledged: 0,
            lost: Vec::new(),
            unknown: Vec::new(),
            duplicated: Vec::new(),
            unread: Vec::new(),
        };
        writes.sort_by_key(|write| write.at);

        for Write { value, host, at, failure } in writes {
            let missing: Vec<_> = reads.iter().filter(|read| !read.values.contains_key(&value)).collect();
            let record = WriteRecord {
                value,
                host,
                time: Timestamp::from_millisecond(at.cast_signed()).unwrap_or_default(),
                seconds: at.saturating_sub(zero) as f64 / 1e3,
                stored: missing.len() < reads.len(),
                missing_on: missing.iter().filter_map(|read| read.host.clone()).collect(),
                cause: failure.as_deref().map(without_secrets),
            };

            if reads.iter().any(|read| read.values.get(&value) > Some(&1)) {
                report.duplicated.push(record.clone());
            }

            if failure.is_some() {
                report.unknown.push(record);
            } else {
                report.acknowledged += 1;
                if !missing.is_empty() {
                    report.lost.push(record);
                }
            }
        }
        report
    }

    /// The lists of writes, each with a phrase that says what became of them.
    pub fn lists(&self) -> [(&'static str, &[WriteRecord]); 3] {
        [
            ("are acknowledged and missing", &self.lost),
            ("have an unknown outcome", &self.unknown),
            ("are stored more than once", &self.duplicated),
        ]
    }

    /// Whether some hosts return an acknowledged write that others lack.
    pub(super) fn has_divergence(&self) -> bool {
        self.lost.iter().any(|write| write.stored)
    }

    pub(super) fn check(&self) -> Check {
        let Self { acknowledged, lost, .. } = self;
        let notes = self.notes();

        let Some((first, last)) = lost.first().zip(lost.last()) else {
            return Check::passed(format!("0 of {acknowledged} acknowledged writes are missing{notes}"));
        };
        let partly = match lost.iter().filter(|write| write.stored).count() {
            0 => String::new(),
            count => format!(" ({count} only on some hosts)"),
        };
        let detail = format!(
            "{} of {acknowledged} acknowledged writes are missing{partly}, from {:.1}s to {:.1}s{notes}",
            lost.len(),
            first.seconds,
            last.seconds
        );
        Check::new(CheckResult::Failed, first.at(), detail)
    }

    /// The findings that do not fail the check, each after a semicolon.
    fn notes(&self) -> String {
        let Self { unknown, duplicated, unread, .. } = self;
        let mut notes = vec![String::new()];

        if !unknown.is_empty() {
            let stored = unknown.iter().filter(|write| write.stored).count();
            notes.push(format!("{} more had an unknown outcome, of which {stored} are stored", unknown.len()));
        }
        if !duplicated.is_empty() {
            notes.push(format!("{} values are stored more than once", duplicated.len()));
        }
        if !unread.is_empty() {
            notes.push(format!("not read, because a step has halted a service there: {}", unread.join(", ")));
        }
        notes.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_that_one_host_returns_twice_is_reported_and_fails_nothing() {
        let writes = [7, 8].map(|value| Write { value, host: None, at: 0, failure: None });
        let reads = ["7 8", "7 8 7"].map(|output| Read::new(None, &values_in(output)));

        let check = WritesReport::new("writes", writes.into(), &reads, 0).check();
        assert_eq!(check.result, CheckResult::Passed);
        assert_eq!(check.detail, "0 of 2 acknowledged writes are missing; 1 values are stored more than once");
    }

    #[test]
    fn lost_writes_are_listed_apart_from_those_with_an_unknown_outcome() {
        let write = |number: u64, failure: Option<&str>| Write {
            value: 100_000_000 + number,
            host: Some("a-1".to_owned()),
            at: number * 1_000,
            failure: failure.map(str::to_owned),
        };
        let writes =
            vec![write(1, None), write(2, None), write(3, None), write(4, Some("timeout")), write(5, Some("refused"))];
        let reads = [
            Read::new(Some("a-1".to_owned()), &values_in("1) \"k100000001\"\r\n2) 100000003,100000004 1000000020")),
            Read::new(Some("b-1".to_owned()), &values_in("[100000001,100000004]")),
        ];
        let report = WritesReport::new("writes", writes, &reads, 0);

        let listed = |records: &[WriteRecord]| {
            records.iter().map(|record| format!("{} {}", record.value % 10, record.whereabouts())).collect::<Vec<_>>()
        };
        assert_eq!(listed(&report.lost), ["2 not stored", "3 missing on b-1"]);
        assert_eq!(listed(&report.unknown), ["4 stored", "5 not stored"]);
        assert_eq!(
            report.check().detail,
            "2 of 3 acknowledged writes are missing (1 only on some hosts), from 2.0s to 3.0s; \
             2 more had an unknown outcome, of which 1 are stored"
        );
    }
}
