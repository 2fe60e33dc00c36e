//! The key `random` of a search file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};
use starling_documents::shown;
use starling_proto::{Finding, duration};

use super::schedule::FaultKind;
use crate::hosts_file::AGENT;
use crate::scenario::is_variable_name;
use crate::selection::HostFilter;
use crate::{Layout, read_duration, unknown};

/// Minimum time of a fault. Shrinking stops there too.
pub(super) const MIN_FAULT_TIME: Duration = Duration::from_secs(1);
const MAX_ROUND_TIME: Duration = Duration::from_mins(30);
/// Maximum of `for` and of `calm`.
const MAX_PHASE_TIME: Duration = Duration::from_mins(10);
/// The keys of a role, which are those of a `select` step.
const ROLE_KEYS: [&str; 5] = ["select", "count", "hosts", "except", "timeout"];
/// The targets that are no roles.
pub(super) const GROUPS: [&str; 4] = ["one", "minority", "majority", "all"];

/// As users write it.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RandomSpec {
    faults: Option<Vec<FaultKind>>,
    hosts: Option<Vec<String>>,
    programs: Option<Vec<String>>,
    roles: BTreeMap<String, Map<String, Value>>,
    targets: Option<Vec<String>>,
    r#for: TimeRangeSpec,
    calm: TimeRangeSpec,
    #[serde(deserialize_with = "read_duration")]
    round: Option<Duration>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map such as { min: 3s, max: 20s }")]
struct TimeRangeSpec {
    #[serde(deserialize_with = "read_duration")]
    min: Option<Duration>,
    #[serde(deserialize_with = "read_duration")]
    max: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct TimeRange {
    pub(super) min: Duration,
    pub(super) max: Duration,
}

/// Valid options, with all defaults.
#[derive(Debug)]
pub(super) struct RandomOptions {
    pub(super) faults: Vec<FaultKind>,
    /// All hosts, including those that are no target.
    pub(super) all_hosts: Vec<String>,
    /// The hosts that faults are aimed at.
    pub(super) hosts: Vec<String>,
    /// The programs that faults may halt, for each of `hosts` that has any.
    pub(super) programs: BTreeMap<String, Vec<String>>,
    pub(super) roles: BTreeMap<String, Map<String, Value>>,
    /// Names of roles and of [`GROUPS`].
    pub(super) targets: Vec<String>,
    pub(super) fault_time: TimeRange,
    pub(super) calm_time: TimeRange,
    pub(super) round: Duration,
}

impl RandomSpec {
    pub(super) fn resolve(self, layout: &Layout) -> Result<RandomOptions, Finding> {
        self.check_names(layout)?;

        let hosts = layout.select(HostFilter { hosts: self.hosts.as_deref(), except: None });
        let is_target =
            |program: &&String| self.programs.as_ref().map_or(*program != AGENT, |names| names.contains(program));
        let mut programs: BTreeMap<_, Vec<_>> = hosts
            .iter()
            .map(|host| (host.name.clone(), host.programs.iter().filter(is_target).cloned().collect()))
            .collect();
        programs.retain(|_, names| !names.is_empty());

        let default_targets = || self.roles.keys().cloned().chain(["one", "minority"].map(str::to_owned)).collect();
        let mut options = RandomOptions {
            faults: Vec::new(),
            all_hosts: layout.0.iter().map(|host| host.name.clone()).collect(),
            hosts: hosts.iter().map(|host| host.name.clone()).collect(),
            programs,
            targets: self.targets.clone().unwrap_or_else(default_targets),
            fault_time: self.r#for.resolve("for", [3, 20], MIN_FAULT_TIME)?,
            calm_time: self.calm.resolve("calm", [2, 10], Duration::ZERO)?,
            round: self.round.unwrap_or(Duration::from_mins(1)),
            roles: self.roles,
        };
        if !(MIN_FAULT_TIME..=MAX_ROUND_TIME).contains(&options.round) {
            return Err(error("round", format!("it is 1s to {}", duration::format_compound(MAX_ROUND_TIME))));
        }

        for kind in self.faults.as_deref().unwrap_or(FaultKind::ALL).iter().copied().collect::<BTreeSet<_>>() {
            match options.obstacle_to(kind) {
                None => options.faults.push(kind),
                Some(obstacle) if self.faults.is_some() => {
                    return Err(error("faults", format!("{kind} needs {obstacle}")));
                }
                Some(_) => {}
            }
        }
        if options.faults.is_empty() {
            return Err(error("faults", "no fault fits a single host without services"));
        }
        Ok(options)
    }

    fn check_names(&self, layout: &Layout) -> Result<(), Finding> {
        let lists = [("hosts", &self.hosts), ("programs", &self.programs), ("targets", &self.targets)];
        if let Some((key, _)) = lists.iter().find(|(_, list)| list.as_ref().is_some_and(Vec::is_empty)) {
            return Err(error(key, "the list is empty"));
        }
        if self.faults.as_ref().is_some_and(Vec::is_empty) {
            return Err(error("faults", "the list is empty"));
        }

        for (name, role) in &self.roles {
            let key = format!("roles.{name}");
            if !is_variable_name(name) || GROUPS.contains(&name.as_str()) {
                let hint =
                    "use a lower-case letter, then letters, digits and _; one, minority, majority and all are taken";
                return Err(error(&key, format!("{} is no name for a role", shown(name))).with_hint(hint));
            }
            if !role.contains_key("select") {
                return Err(error(&key, "a role needs select, a command that prints its host"));
            }
            all_known(&key, "key", role.keys(), &ROLE_KEYS)?;
        }

        let hosts = layout.select(HostFilter { hosts: self.hosts.as_deref(), except: None });
        let programs: BTreeSet<_> = hosts.iter().flat_map(|host| &host.programs).map(String::as_str).collect();
        let targets: Vec<_> = self.roles.keys().map(String::as_str).chain(GROUPS).collect();
        all_known("hosts", "host or zone", self.hosts.iter().flatten(), &Vec::from_iter(layout.places()))?;
        all_known("programs", "program", self.programs.iter().flatten(), &Vec::from_iter(programs))?;
        all_known("targets", "role or group", self.targets.iter().flatten(), &targets)
    }
}

impl RandomOptions {
    /// The thing that a kind of fault needs and the hosts lack.
    fn obstacle_to(&self, kind: FaultKind) -> Option<&'static str> {
        match kind {
            FaultKind::Kill | FaultKind::Pause => self.programs.is_empty().then_some("a host with a service"),
            FaultKind::Bridge => (self.hosts.len() < 3).then_some("3 hosts"),
            // A ring has two steps for each host.
            FaultKind::Ring => (!(5..=30).contains(&self.hosts.len())).then_some("5 to 30 hosts"),
            FaultKind::Partition | FaultKind::OneWay | FaultKind::Latency | FaultKind::Loss => {
                (self.all_hosts.len() < 2).then_some("2 hosts")
            }
        }
    }
}

impl TimeRangeSpec {
    /// `defaults`: the minimum and the maximum in seconds. A default yields to the other limit.
    fn resolve(&self, key: &str, defaults: [u64; 2], lowest: Duration) -> Result<TimeRange, Finding> {
        let [default_min, default_max] = defaults.map(Duration::from_secs);
        let min = self.min.unwrap_or(default_min.min(self.max.unwrap_or(default_min)));
        let max = self.max.unwrap_or(default_max.max(min));

        if min > max {
            return Err(error(key, "min is above max"));
        }
        if min < lowest || max > MAX_PHASE_TIME {
            let [lowest, highest] = [lowest, MAX_PHASE_TIME].map(duration::format_compound);
            return Err(error(key, format!("it is {lowest} to {highest}")));
        }
        Ok(TimeRange { min, max })
    }
}

fn all_known<'n>(
    key: &str,
    what: &str,
    mut names: impl Iterator<Item = &'n String>,
    known: &[&str],
) -> Result<(), Finding> {
    names.find_map(|name| unknown(format!("random.{key}"), what, name, known.iter().copied())).map_or(Ok(()), Err)
}

fn error(key: &str, cause: impl Into<String>) -> Finding {
    Finding::error_at(format!("random.{key}"), cause.into(), "")
}
