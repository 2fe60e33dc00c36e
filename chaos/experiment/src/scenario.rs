//! The file of `starling chaos run`: steps, probes and expectations. `docs/reference/chaos.md` describes its keys.

mod expectation;
mod probe;
mod step;
mod validation;

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use starling_proto::{Finding, ServiceName};

pub(crate) use self::expectation::Expectation;
pub(crate) use self::probe::{CLIENTS_PER_HOST, HttpProbe, MAX_OPERATIONS, MeshProbe, Model};
pub use self::probe::{Probe, When};
use self::step::DEFAULT_STEP_TIMEOUT;
pub(crate) use self::step::{FaultStep, StepAction, is_variable_name};
pub use self::step::{Step, namespace_of_fault};
pub(crate) use self::validation::MAX_RUN_TIME;
use crate::read_duration;
use crate::selection::Selections;

const DEFAULT_RUN_TIMEOUT: Duration = Duration::from_mins(15);
pub(crate) const MAX_STEPS: usize = 200;
const MAX_PROBES: usize = 32;

/// A valid scenario.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Scenario {
    /// Title of the reports.
    pub name: String,
    #[serde(deserialize_with = "read_duration")]
    timeout: Option<Duration>,
    /// The directory in which commands run, relative to that of the file.
    pub directory: PathBuf,
    /// In the order of the file.
    pub probes: Vec<Probe>,
    /// In the order in which they run.
    pub steps: Vec<Step>,
    /// Expectations on the whole run.
    pub(crate) expect: Vec<Expectation>,
    /// Programs of virtual hosts whose crash does not fail the run.
    pub(crate) may_crash: Vec<String>,
}

impl Scenario {
    /// Validates a file. `default_name` applies if it has no `name`.
    pub fn read(file: &Value, default_name: &str) -> Result<Self, Vec<Finding>> {
        if file.get("random").is_some() {
            let hint = "`starling chaos search SERVICES FILE` plays this file";
            return Err(vec![Finding::error_at("random", "a scenario has no random faults", hint)]);
        }

        let mut scenario: Self = crate::read_file(file)?;
        for (key, count, limit) in
            [("steps", scenario.steps.len(), MAX_STEPS), ("probes", scenario.probes.len(), MAX_PROBES)]
        {
            if count > limit {
                return Err(vec![Finding::error_at(key, format!("there are {count}, and the limit is {limit}"), "")]);
            }
        }

        if scenario.name.is_empty() {
            default_name.clone_into(&mut scenario.name);
        }
        for (index, step) in scenario.steps.iter_mut().enumerate() {
            step.complete(index + 1);
        }

        // A step that waits for the fault of another step gets the time of that fault by default.
        for index in 0..scenario.steps.len() {
            let step = &scenario.steps[index];
            let awaited = scenario.steps.iter().find(|other| step.wait_for.as_ref() == Some(&other.name));
            scenario.steps[index].timeout =
                step.timeout.or(awaited.map(|awaited| awaited.planned_time() + DEFAULT_STEP_TIMEOUT));
        }

        let problems = scenario.problems();
        if problems.is_empty() { Ok(scenario) } else { Err(problems) }
    }

    /// The scenario of a command with a single fault, and a time to watch after it.
    pub fn of_fault(name: String, spec: Value, watched_after: Duration) -> Self {
        let mut during = Step::named("during");
        during.fault = Some(spec);
        let mut after = Step::named("after");
        after.wait = Some(watched_after);

        let timeout = Some(during.timeout() + after.timeout());
        Self { name, timeout, steps: vec![during, after], ..Self::default() }
    }

    /// The specs of its faults, to check them before the first step. A list of `nodes` lacks the hosts that a step selects
    /// later, and so may be empty.
    pub fn faults(&self) -> impl Iterator<Item = PlannedFault> {
        self.steps.iter().filter_map(|step| {
            let spec = Selections::default().apply_to(step.fault.as_ref()?);
            Some(PlannedFault { spec, is_complete: !step.has_selected_nodes() })
        })
    }

    /// Maximum time of the whole run.
    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_RUN_TIMEOUT)
    }

    /// The time that the steps state.
    pub fn planned_time(&self) -> Duration {
        self.steps.iter().filter(|step| !step.background).map(Step::planned_time).sum()
    }

    /// The services that expectations and probes name, each with its key.
    fn services(&self) -> impl Iterator<Item = (String, &ServiceName)> {
        let expected = self
            .expectations()
            .filter_map(|(key, expectation)| Some((format!("{key}.service"), expectation.service.as_ref()?)));
        let probed = self.probes.iter().enumerate().filter_map(|(index, probe)| {
            Some((format!("probes[{index}].mesh.service"), probe.mesh.as_ref()?.service.as_ref()?))
        });
        expected.chain(probed)
    }

    /// All expectations, each with its key.
    pub(crate) fn expectations(&self) -> impl Iterator<Item = (String, &Expectation)> {
        let of_steps =
            self.steps.iter().enumerate().map(|(index, step)| (format!("steps[{index}].expect"), &step.expect));
        let lists = of_steps.chain([("expect".to_owned(), &self.expect)]);
        lists.flat_map(|(key, list)| {
            list.iter().enumerate().map(move |(index, expectation)| (format!("{key}[{index}]"), expectation))
        })
    }
}

/// A fault of a scenario, as far as it is known before the run.
#[derive(Debug)]
pub struct PlannedFault {
    /// As in a `Fault` document.
    pub spec: Value,
    /// False if a step selects some of its hosts.
    pub is_complete: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn error(file: &Value) -> String {
        let Finding { place, message, hint, .. } = Scenario::read(file, "file").unwrap_err().swap_remove(0);
        format!("{place}: {message}; {hint}")
    }

    #[test]
    fn invalid_steps_are_refused_with_key_and_cause() {
        let hang = json!({"services": ["orders.shop"], "hang": true, "for": "1m"});
        for (step, expected) in [
            (json!({}), "steps[0]: a step has one of"),
            (json!({"wait": "1s", "run": "true"}), "steps[0]: a step has one of"),
            (json!({"wait": 5}), "steps[0].wait: write a number and a unit"),
            (json!({"wiat": "5s"}), "steps[0].wiat: unknown key 'wiat'; did you mean wait?"),
            (json!({"wait": "20m"}), "timeout: the steps take 20m, and the timeout is 15m"),
            (
                json!({"waitFor": "pge"}),
                "steps[0].waitFor: there is no probe or earlier background step 'pge'; did you mean page?",
            ),
            (
                json!({"fault": {"services": [], "hang": true, "for": "1m"}}),
                "steps[0].fault.services: the list is empty",
            ),
            (json!({"fault": {"hang": true}}), "steps[0]: a fault has services or between"),
            (json!({"fault": hang, "timeout": "30s"}), "steps[0]: the timeout is shorter"),
            (json!({"kill": {"hosts": []}}), "steps[0]: a list of hosts or programs is empty"),
            (json!({"run": "true", "hosts": []}), "steps[0]: a list of hosts or programs is empty"),
            (json!({"name": "page", "wait": "1s"}), "steps[0]: it needs a name that no other"),
            (json!({"wait": "1s", "expect": [{"probe": "page"}]}), "steps[0].expect[0]: an expectation has success"),
            (
                json!({"wait": "1s", "expect": [{"probe": "page", "success": 0.99}]}),
                "steps[0].expect[0].success: write a percentage",
            ),
            (
                json!({"wait": "1s", "expect": [{"probe": "page", "failure": "0%"}]}),
                "steps[0].expect[0]: failure is a minimum",
            ),
            (
                json!({"wait": "1s", "expect": [{"probe": "page", "hosts": ["a"], "failure": "1%"}]}),
                "steps[0].expect[0]: hosts and except need a probe that has hosts",
            ),
            (json!({"select": "echo a-1"}), "steps[0]: select needs a name"),
            (json!({"name": "PATH", "select": "echo a-1"}), "steps[0]: select needs a name"),
            (json!({"kill": {"hosts": ["$leader"]}}), "steps[0]: there is no earlier select step 'leader'"),
            (
                json!({"fault": {"between": [{"nodes": ["$leader"]}], "partition": true, "for": "1s"}}),
                "steps[0]: there is no earlier select step 'leader'",
            ),
            (json!({"fault": hang, "until": "pge"}), "steps[0].until: there is no probe 'pge'"),
            (json!({"wait": "1s", "until": "page"}), "steps[0]: until belongs to a fault"),
            (json!({"heal": "page"}), "steps[0].heal: there is no earlier background step 'page'"),
        ] {
            let error =
                error(&json!({"probes": [{"name": "page", "http": {"url": "http://web.mesh/"}}], "steps": [step]}));
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn invalid_probes_are_refused_with_key_and_cause() {
        for (probe, expected) in [
            (json!({"name": "p"}), "probes[0]: a probe has one of"),
            (
                json!({"name": "p", "http": {"url": "https://a/"}}),
                "probes[0].http: 'https://a/' is no URL with http://",
            ),
            (json!({"name": "p", "http": {"url": "http://a/"}, "rate": 0}), "probes[0].rate: it is 0.01 to 1000"),
            (json!({"name": "p", "run": "true", "rate": 2}), "probes[0]: rate and during need"),
            (json!({"name": "p", "mesh": {"endpoints": 2}}), "probes[0].mesh: it has members, or service"),
            (json!({"name": "p", "write": "true"}), "probes[0]: write and read belong together"),
            (json!({"name": "p", "write": "true", "read": " "}), "probes[0].read: the command is empty"),
            (json!({"name": "p", "write": "true", "read": "true", "when": "end"}), "probes[0]: write and show need"),
            (json!({"name": "p", "client": "true"}), "probes[0]: client and check belong together"),
            (json!({"name": "p", "client": "true", "check": "set", "when": "end"}), "probes[0]: client needs"),
            (json!({"name": "p", "run": "true", "hosts": []}), "probes[0]: a list of hosts is empty"),
            (json!({"name": "p", "run": "true", "host": "$leader"}), "probes[0]: a probe starts before any host"),
        ] {
            let error = error(&json!({"probes": [probe], "steps": [{"wait": "1s"}]}));
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn live_mesh_refuses_steps_of_virtual_hosts_and_unknown_services() {
        let step = json!({"kill": {"hosts": ["a"]}, "expect": [{"service": "order", "success": "99%"}]});
        let scenario = Scenario::read(&json!({"steps": [step]}), "file").unwrap();
        let problems = [scenario.unknown_services(&["orders".to_owned()]), scenario.unknown_hosts(None)].concat();
        assert_eq!(
            problems.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["steps[0].expect[0].service: there is no service 'order'", "steps[0].kill: this needs virtual hosts"]
        );
    }

    #[test]
    fn more_than_a_million_planned_operations_are_refused() {
        let excess = |rate: u32| {
            let probe = json!({"name": "p", "client": "true", "check": "register", "rate": rate});
            Scenario::read(&json!({"probes": [probe], "steps": [{"wait": "10m"}]}), "").unwrap().excess_operations(None)
        };
        assert!(excess(800).is_empty());
        assert_eq!(excess(1000)[0].message, "its clients would send 1200000 requests, and the limit is 1000000");
    }

    #[test]
    fn quoted_numbers_are_read() {
        let fault = json!({"services": ["orders"], "abort": {"status": "503"}, "percent": "50", "for": "1m 30s"});
        let scenario = Scenario::read(&json!({"steps": [{"fault": fault, "repeat": "2"}]}), "file").unwrap();

        let StepAction::Fault(step) = scenario.steps[0].action() else { panic!("{scenario:?}") };
        assert_eq!(step.repeat, 2);
        assert_eq!(step.spec["abort"]["status"], 503);
    }
}
