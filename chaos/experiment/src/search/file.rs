//! The file of `starling chaos search`: a scenario whose steps are optional, with the key `random`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use serde_saphyr::FlowMap;
use starling_proto::Finding;
use starling_proto::duration::format_compound;

use super::generator::generate;
use super::options::{RandomOptions, RandomSpec};
use super::schedule::Schedule;
use super::steps::StepList;
use crate::scenario::{MAX_RUN_TIME, MAX_STEPS};
use crate::{Layout, Scenario};

/// Maximum number of a user's steps and client probes together. The other steps of a scenario are left for faults.
const MAX_FIRST_STEPS: usize = MAX_STEPS / 2;

/// A valid search file.
#[derive(Debug)]
pub struct SearchFile {
    /// The file without `random`.
    keys: Map<String, Value>,
    /// The file as a scenario, with one more step.
    base: Scenario,
    options: RandomOptions,
}

/// A round's file. The fields are in the order in which a person would write them.
#[derive(Serialize)]
struct ScenarioText<'k> {
    #[serde(flatten)]
    other: &'k Map<String, Value>,
    probes: Vec<FlowMap<Entry>>,
    steps: Vec<FlowMap<Entry>>,
}

/// A probe or a step, with its name first.
#[derive(Serialize, Deserialize)]
struct Entry {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<Value>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl SearchFile {
    /// Validates a file for these hosts. `default_name` applies if it has no `name`.
    pub fn read(file: &Value, default_name: &str, layout: &Layout) -> Result<Self, Vec<Finding>> {
        #[derive(Deserialize)]
        struct WithRandom {
            random: Option<RandomSpec>,
        }

        let Some(mut keys) = file.as_object().cloned() else {
            return Err(vec![Finding::error("the file is a map with the keys probes, steps and random")]);
        };
        let WithRandom { random } = crate::read_file(&json!({ "random": keys.remove("random") }))?;
        let options = random.unwrap_or_default().resolve(layout).map_err(|problem| vec![problem])?;

        let validate = |step: Value| {
            let scenario = Scenario::read(&with_step(&keys, step), default_name)?;
            let problems = [scenario.unknown_hosts(Some(layout)), scenario.excess_operations(Some(layout))].concat();
            if problems.is_empty() { Ok(scenario) } else { Err(problems) }
        };
        let base = validate(json!({ "name": "(round)", "wait": "0s" }))?;

        for (name, role) in &options.roles {
            let mut step = role.clone();
            step.insert("name".to_owned(), json!("role_under_validation"));
            let in_role = |problem: Finding| {
                let rest = problem.place.split_once(']').map_or("", |(_, rest)| rest);
                Finding { place: format!("random.roles.{name}{rest}"), ..problem.clone() }
            };
            validate(Value::Object(step)).map_err(|problems| problems.into_iter().map(in_role).collect::<Vec<_>>())?;
        }

        let file = Self { keys, base, options };
        file.check_rounds(layout).map(|()| file)
    }

    /// The file without faults, for its name, its directory and its names of services.
    pub fn base(&self) -> &Scenario {
        &self.base
    }

    /// The schedule of a round, which depends only on the file, the hosts, the seed and the round's number.
    pub fn schedule(&self, seed: u64, round: u64) -> Schedule {
        generate(&self.options, seed, round, MAX_STEPS - MAX_FIRST_STEPS - 1)
    }

    /// The scenario file that plays a schedule. `directory`: the path from that file to the directory of its commands.
    pub fn scenario_text(&self, schedule: &Schedule, directory: &Path, comment: &str) -> anyhow::Result<String> {
        let mut other = self.scenario(schedule);
        other.insert("directory".to_owned(), serde_json::to_value(directory)?);

        let mut entries = |key: &str| -> serde_json::Result<Vec<_>> {
            let entries: Vec<Entry> = serde_json::from_value(other.remove(key).unwrap_or_default())?;
            Ok(entries.into_iter().map(FlowMap).collect())
        };
        let probes = entries("probes")?;
        let steps = entries("steps")?;

        let mut text = String::new();
        comment.lines().try_for_each(|line| writeln!(text, "# {line}"))?;
        Ok(text + &serde_saphyr::to_string(&ScenarioText { other: &other, probes, steps })?)
    }

    /// The keys of the scenario that plays a schedule.
    pub(super) fn scenario(&self, schedule: &Schedule) -> Map<String, Value> {
        let names =
            self.base.probes.iter().map(|probe| &probe.name).chain(self.base.steps.iter().map(|step| &step.name));
        let mut list = StepList::new(&self.options, names.cloned().collect::<BTreeSet<_>>());
        for probe in self.base.probes.iter().filter(|probe| probe.client.is_some()) {
            list.add(format!("ready_{}", probe.name), json!({ "waitFor": probe.name }));
        }

        let preparations = list.steps.len();
        list.add("calm_0".to_owned(), json!({ "wait": format_compound(schedule.lead_in) }));
        schedule.episodes.iter().for_each(|episode| list.add_episode(episode));
        let during: Vec<_> = list.steps[preparations..].iter().map(|step| step["name"].clone()).collect();

        // The user's steps may create what the probes write to. Without such steps, a probe with `write` is checked at the
        // start, which waits for the store.
        let mut probes = self.list("probes");
        let mut steps = self.list("steps");
        for (entry, probe) in probes.iter_mut().zip(&self.base.probes) {
            if probe.client.is_some() || (probe.writes() && !steps.is_empty()) {
                entry["during"] = json!(during);
            }
        }
        steps.extend(list.steps);

        let timeout = (self.base.timeout() + schedule.time()).min(MAX_RUN_TIME);
        let mut keys = self.keys.clone();
        keys.insert("name".to_owned(), json!(self.base.name));
        keys.insert("timeout".to_owned(), json!(format_compound(timeout)));
        keys.insert("probes".to_owned(), json!(probes));
        keys.insert("steps".to_owned(), json!(steps));
        keys
    }

    /// Refuses a file that is a valid scenario, but whose rounds would not be.
    fn check_rounds(&self, layout: &Layout) -> Result<(), Vec<Finding>> {
        if self.base.probes.is_empty() && self.base.expect.is_empty() {
            return Err(vec![Finding::error_at(
                "probes",
                "a search needs a probe or an expectation, or it checks nothing",
                "",
            )]);
        }
        if let Some(index) = self.base.probes.iter().position(|probe| probe.writes() && !probe.during.is_empty()) {
            let cause = "in a search, a probe that writes runs during the random faults";
            return Err(vec![Finding::error_at(format!("probes[{index}].during"), cause, "remove the key")]);
        }
        if self.list("steps").len() + self.base.probes.iter().filter(|probe| probe.client.is_some()).count()
            > MAX_FIRST_STEPS
        {
            return Err(vec![Finding::error_at(
                "steps",
                format!("a search has at most {MAX_FIRST_STEPS}, with one for each client"),
                "",
            )]);
        }

        // A round may exceed its time by one episode.
        let RandomOptions { round, fault_time, calm_time, .. } = self.options;
        let lead_in: Duration = round + fault_time.max + calm_time.max;
        let longest = Scenario::read(&Value::Object(self.scenario(&Schedule { lead_in, episodes: Vec::new() })), "")?;
        let problems = longest.excess_operations(Some(layout));
        if problems.is_empty() { Ok(()) } else { Err(problems) }
    }

    fn list(&self, key: &str) -> Vec<Value> {
        self.keys.get(key).and_then(Value::as_array).cloned().unwrap_or_default()
    }
}

/// A scenario with one more step. If `steps` is no list, it stays as it is, and validation refuses it.
fn with_step(keys: &Map<String, Value>, step: Value) -> Value {
    let mut scenario = Value::Object(keys.clone());
    match &mut scenario["steps"] {
        Value::Array(steps) => steps.push(step),
        none @ Value::Null => *none = json!([step]),
        _ => {}
    }
    scenario
}
