//! Checks that the probes, steps and expectations of a scenario fit together, and that their names exist.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_documents::shown;
use starling_proto::{Finding, duration};

use super::{CLIENTS_PER_HOST, MAX_OPERATIONS, Scenario, Step, StepAction, When};
use crate::selection::{HostFilter, step_of};
use crate::{Layout, unknown};

/// Maximum timeout of a run. Nodes keep the figures of one hour.
pub(crate) const MAX_RUN_TIME: Duration = Duration::from_hours(1);
/// Maximum number of expectations of a step, and of the whole run.
const MAX_EXPECTATIONS: usize = 32;
/// Maximum number of probes, if one with `hosts` counts for each of them. Each needs a thread.
const MAX_PROBE_COPIES: usize = 256;

impl Scenario {
    pub(super) fn problems(&self) -> Vec<Finding> {
        let mut problems = Vec::new();
        if self.steps.is_empty() {
            problems.push(Finding::error_at("steps", "a scenario needs a step", ""));
        }

        let mut names = BTreeSet::new();
        let probe_names =
            self.probes.iter().enumerate().map(|(index, probe)| (format!("probes[{index}]"), &probe.name));
        let step_names = self.steps.iter().enumerate().map(|(index, step)| (format!("steps[{index}]"), &step.name));
        for (key, name) in probe_names.chain(step_names) {
            if name.is_empty() || !names.insert(name) {
                problems.push(Finding::error_at(key, "it needs a name that no other probe or step has", ""));
            }
        }

        for (index, probe) in self.probes.iter().enumerate() {
            let key = format!("probes[{index}]");
            problems.extend(probe.problem().map(|(at, cause)| Finding::error_at(format!("{key}{at}"), cause, "")));
            let steps = || self.steps.iter().map(|step| &*step.name);
            problems
                .extend(probe.during.iter().filter_map(|name| unknown(format!("{key}.during"), "step", name, steps())));
        }

        for (index, step) in self.steps.iter().enumerate() {
            let own = step.problems().into_iter().chain(self.problems_of_references(step, &self.steps[..index]));
            problems.extend(own.map(|error| Finding { place: format!("steps[{index}]{}", error.place), ..error }));
        }

        problems.extend(self.problems_of_expectations());
        problems.extend(self.problem_of_timeout());
        problems
    }

    /// Errors in the names of probes and `earlier` steps that a step refers to. The keys are relative to the step.
    fn problems_of_references(&self, step: &Step, earlier: &[Step]) -> Vec<Finding> {
        let probes = || self.probes.iter().map(|probe| &*probe.name);
        let background = || earlier.iter().filter(|step| step.background).map(|step| &*step.name);
        let mut problems = Vec::new();

        if let Some(name) = &step.wait_for {
            problems.extend(unknown(
                ".waitFor".to_owned(),
                "probe or earlier background step",
                name,
                background().chain(probes()),
            ));
        }
        if let Some(name) = &step.until {
            problems.extend(unknown(".until".to_owned(), "probe", name, probes()));
        }
        if let Some(name) = &step.heal {
            problems.extend(unknown(".heal".to_owned(), "earlier background step", name, background()));
        }
        if let Some(name) = step.wait_for.as_ref().or(step.until.as_ref()) {
            problems.extend(self.problem_of_filter("", step.filter(), Some(name)));
        }

        let nodes = step.fault_nodes();
        problems.extend(unknown_selections("", step.filter().entries().chain(&nodes), earlier));
        problems
    }

    fn problems_of_expectations(&self) -> Vec<Finding> {
        if self.expect.len() > MAX_EXPECTATIONS || self.steps.iter().any(|step| step.expect.len() > MAX_EXPECTATIONS) {
            return vec![Finding::error_at(
                "expect",
                format!("a list has at most {MAX_EXPECTATIONS} expectations"),
                "",
            )];
        }

        let mut problems = Vec::new();
        for (key, expectation) in self.expectations() {
            if let Some(name) = &expectation.probe {
                let continuous = self.probes.iter().filter(|probe| probe.when() == When::Continuous);
                let what = "probe with `when: continuous` called";
                problems.extend(unknown(format!("{key}.probe"), what, name, continuous.map(|probe| &*probe.name)));
            }
            problems.extend(expectation.problem().map(|cause| Finding::error_at(&key, cause, "")));
            problems.extend(self.problem_of_filter(&key, expectation.filter(), expectation.probe.as_ref()));
            problems.extend(unknown_selections(&key, expectation.filter().entries(), &self.steps));
        }
        problems
    }

    fn problem_of_filter(&self, key: &str, filter: HostFilter<'_>, probe: Option<&String>) -> Option<Finding> {
        let has_hosts = self.probes.iter().any(|other| Some(&other.name) == probe && other.hosts.is_some());
        (filter.is_given() && !has_hosts)
            .then(|| Finding::error_at(key, "hosts and except need a probe that has hosts", ""))
    }

    fn problem_of_timeout(&self) -> Option<Finding> {
        let cause = if self.timeout() > MAX_RUN_TIME {
            format!("it is at most {}", duration::format_compound(MAX_RUN_TIME))
        } else if self.planned_time() >= self.timeout() {
            let [planned, timeout] = [self.planned_time(), self.timeout()].map(duration::format_compound);
            format!("the steps take {planned}, and the timeout is {timeout}")
        } else {
            return None;
        };
        Some(Finding::error_at("timeout", cause, ""))
    }

    /// The services that the scenario names, and that are not among `services`.
    pub fn unknown_services(&self, services: &[String]) -> Vec<Finding> {
        let known = || services.iter().map(String::as_str);
        self.services().filter_map(|(key, name)| unknown(key, "service", &name.to_string(), known())).collect()
    }

    /// Unknown hosts and programs. Without virtual hosts, each key that needs them is a problem.
    pub fn unknown_hosts(&self, hosts: Option<&Layout>) -> Vec<Finding> {
        let mut problems = Vec::new();

        for HostUse { key, filter, programs } in self.uses_of_hosts() {
            let Some(hosts) = hosts else {
                problems.push(Finding::error_at(key, "this needs virtual hosts", "`starling chaos up` starts them"));
                continue;
            };

            let places = hosts.places();
            let named = filter.entries().filter(|entry| step_of(entry).is_none());
            problems
                .extend(named.filter_map(|name| unknown(key.clone(), "host or zone", name, places.iter().copied())));

            // A step may select any host.
            let is_open = filter.entries().any(|entry| step_of(entry).is_some());
            let candidates = hosts.select(if is_open { HostFilter::default() } else { filter });
            let present: BTreeSet<_> = candidates.into_iter().flat_map(|host| &host.programs).collect();
            let program =
                |name: &String| unknown(key.clone(), "program", name, present.iter().map(|name| name.as_str()));
            problems.extend(programs.iter().filter_map(program));
        }

        if let Some(hosts) = hosts {
            problems.extend(self.problems_of_probe_hosts(hosts));
            for (index, step) in self.steps.iter().enumerate() {
                let key = || format!("steps[{index}].fault.between");
                let named = step.fault_nodes().into_iter().filter(|entry| step_of(entry).is_none());
                problems.extend(
                    named.filter_map(|name| unknown(key(), "host", &name, hosts.0.iter().map(|host| &*host.name))),
                );
            }
        }
        problems
    }

    /// The `client` probes that would send too many requests.
    pub fn excess_operations(&self, hosts: Option<&Layout>) -> Vec<Finding> {
        let mut problems = Vec::new();
        for (index, probe) in self.probes.iter().enumerate().filter(|(_, probe)| probe.client.is_some()) {
            let senders = match hosts {
                Some(hosts) if probe.filter().is_given() => hosts.select(probe.filter()).len(),
                _ => 1,
            };
            let planned = self.planned_time().div_duration_f64(probe.interval()) * (senders * CLIENTS_PER_HOST) as f64;

            if planned > MAX_OPERATIONS as f64 {
                let cause = format!("its clients would send {planned:.0} requests, and the limit is {MAX_OPERATIONS}");
                problems.push(Finding::error_at(
                    format!("probes[{index}].rate"),
                    cause,
                    "lower the rate, or shorten the steps",
                ));
            }
        }
        problems
    }

    fn problems_of_probe_hosts(&self, hosts: &Layout) -> Vec<Finding> {
        let mut problems = Vec::new();
        let mut names = BTreeSet::new();

        for (index, probe) in self.probes.iter().enumerate() {
            if let Some(name) = probe.host.as_ref().filter(|name| hosts.places().contains(name.as_str())) {
                let all = hosts.0.iter().map(|host| &*host.name);
                problems.extend(unknown(format!("probes[{index}].host"), "host", name, all));
            }

            let senders = if probe.filter().is_given() {
                hosts.select(probe.filter()).into_iter().map(|host| Some(&*host.name)).collect()
            } else {
                vec![None]
            };
            for name in senders.into_iter().map(|host| probe.name_on(host)) {
                if let Some(name) = names.replace(name) {
                    problems.push(Finding::error_at(
                        format!("probes[{index}]"),
                        format!("two probes are called {}", shown(&name)),
                        "",
                    ));
                }
            }
        }

        if names.len() > MAX_PROBE_COPIES {
            let cause = format!("with their hosts there are {}, and the limit is {MAX_PROBE_COPIES}", names.len());
            problems.push(Finding::error_at("probes", cause, ""));
        }
        problems
    }

    fn uses_of_hosts(&self) -> Vec<HostUse<'_>> {
        let mut uses = Vec::new();
        let mut add = |key: String, filter, programs| uses.push(HostUse { key, filter, programs });

        for (index, probe) in self.probes.iter().enumerate() {
            let host = probe.host.as_ref().map(std::slice::from_ref);
            for (key, hosts) in
                [("host", host), ("hosts", probe.hosts.as_deref()), ("readHosts", probe.read_hosts.as_deref())]
            {
                add(format!("probes[{index}].{key}"), HostFilter { hosts, except: None }, &[][..]);
            }
        }
        for (index, step) in self.steps.iter().enumerate() {
            let (key, programs) = match step.action() {
                StepAction::Change(change, processes) => {
                    (change.key(), processes.programs.as_deref().unwrap_or_default())
                }
                _ => ("hosts", &[][..]),
            };
            add(format!("steps[{index}].{key}"), step.filter(), programs);
        }
        for (key, expectation) in self.expectations() {
            add(key, expectation.filter(), &[]);
        }
        add("mayCrash".to_owned(), HostFilter::default(), &self.may_crash);

        uses.retain(|host_use| host_use.filter.is_given() || !host_use.programs.is_empty());
        uses
    }
}

/// A key that names virtual hosts, or programs on them.
struct HostUse<'s> {
    key: String,
    filter: HostFilter<'s>,
    programs: &'s [String],
}

fn unknown_selections<'e>(key: &str, entries: impl Iterator<Item = &'e String>, steps: &[Step]) -> Vec<Finding> {
    let known = || steps.iter().filter(|step| step.select.is_some()).map(|step| &*step.name);
    let used = entries.filter_map(|entry| step_of(entry));
    used.filter_map(|name| unknown(key.to_owned(), "earlier select step", name, known())).collect()
}
