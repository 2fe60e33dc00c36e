//! The expectations of a scenario.

use std::time::Duration;

use serde::Deserialize;
use starling_proto::ServiceName;

use crate::selection::HostFilter;
use crate::{percentage, read_duration};

/// Limits on the figures of a probe or a service.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Expectation {
    pub(crate) probe: Option<String>,
    pub(crate) service: Option<ServiceName>,
    /// For a probe with `hosts`: the hosts to which the expectation applies.
    hosts: Option<Vec<String>>,
    except: Option<Vec<String>>,
    #[serde(deserialize_with = "percentage")]
    pub(crate) success: Option<f64>,
    /// Minimum share of the calls that are not served.
    #[serde(deserialize_with = "percentage")]
    pub(crate) failure: Option<f64>,
    #[serde(deserialize_with = "read_duration")]
    pub(crate) p99: Option<Duration>,
    #[serde(deserialize_with = "read_duration")]
    pub(crate) recovery: Option<Duration>,
    /// Time at the start of the period that `success`, `failure` and `p99` leave out.
    #[serde(deserialize_with = "read_duration")]
    pub(crate) after: Option<Duration>,
}

impl Expectation {
    pub(crate) fn filter(&self) -> HostFilter<'_> {
        HostFilter { hosts: self.hosts.as_deref(), except: self.except.as_deref() }
    }

    pub(super) fn problem(&self) -> Option<&'static str> {
        if self.probe.is_some() == self.service.is_some() {
            Some("an expectation has either probe or service")
        } else if self.success.or(self.failure).is_none() && self.p99.or(self.recovery).is_none() {
            Some("an expectation has success, failure, p99 or recovery")
        } else if self.failure == Some(0.0) {
            Some("failure is a minimum, so 0% always holds: write success: 100%")
        } else if self.success.zip(self.failure).is_some_and(|(success, failure)| success + failure > 1.0 + 1e-9) {
            Some("success and failure are both minimums, and together exceed 100%")
        } else if self.filter().has_empty_list() {
            Some("a list of hosts is empty")
        } else {
            None
        }
    }
}
