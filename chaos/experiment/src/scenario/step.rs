//! The steps of a scenario.

use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use starling_documents::DocumentName;
use starling_proto::{Finding, ServiceName};
use starling_routes::{FAULT_KIND, Fault, FaultBody, Side};

use super::expectation::Expectation;
use crate::read_duration;
use crate::selection::{HostFilter, step_of};
use crate::virtual_hosts::ProcessChange;

/// Time that a step has by default, beyond the time that it states.
pub(super) const DEFAULT_STEP_TIMEOUT: Duration = Duration::from_mins(1);

/// An action, with the expectations on its time.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Step {
    /// Unique among probes and steps.
    pub name: String,
    #[serde(deserialize_with = "read_duration")]
    pub(super) wait: Option<Duration>,
    pub(super) wait_for: Option<String>,
    pub(super) fault: Option<Value>,
    pub(super) background: bool,
    repeat: Option<u8>,
    pub(super) until: Option<String>,
    pub(super) heal: Option<String>,
    run: Option<String>,
    pub(super) select: Option<String>,
    count: Option<usize>,
    hosts: Option<Vec<String>>,
    except: Option<Vec<String>>,
    kill: Option<Processes>,
    stop: Option<Processes>,
    start: Option<Processes>,
    restart: Option<Processes>,
    pause: Option<Processes>,
    resume: Option<Processes>,
    #[serde(deserialize_with = "read_duration")]
    pub(super) timeout: Option<Duration>,
    pub(crate) expect: Vec<Expectation>,
}

/// Processes of virtual hosts.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a map such as { hosts: [a-1], programs: [web] }")]
pub(crate) struct Processes {
    hosts: Vec<String>,
    except: Option<Vec<String>>,
    /// Names of services, or `agent`. `None`: all.
    pub(crate) programs: Option<Vec<String>>,
}

/// The action of a [`Step`].
#[derive(Debug)]
pub(crate) enum StepAction<'s> {
    /// Lets time pass.
    Wait(Duration),
    /// Waits until the probe with this name passes, or until the fault of the step with this name ends.
    WaitFor(&'s str),
    /// Injects a fault.
    Fault(FaultStep<'s>),
    /// Ends the fault of the step with this name.
    Heal(&'s str),
    /// Runs a shell command.
    Run(&'s str),
    /// Runs a shell command until it prints this number of hosts.
    Select(&'s str, usize),
    /// Stops, starts or pauses processes.
    Change(ProcessChange, &'s Processes),
}

impl StepAction<'_> {
    /// The key in a step.
    pub(super) fn key(&self) -> &'static str {
        match self {
            Self::Wait(_) => "wait",
            Self::WaitFor(_) => "waitFor",
            Self::Fault(_) => "fault",
            Self::Heal(_) => "heal",
            Self::Run(_) => "run",
            Self::Select(..) => "select",
            Self::Change(change, _) => change.key(),
        }
    }
}

/// A fault of a step.
#[derive(Debug)]
pub(crate) struct FaultStep<'s> {
    /// As in a `Fault` document.
    pub(crate) spec: &'s Value,
    /// The next step begins when the fault has begun.
    pub(crate) is_background: bool,
    /// Number of injections, one after another.
    pub(crate) repeat: u8,
    /// The fault ends as soon as the probe with this name passes.
    pub(crate) until: Option<&'s str>,
}

impl Step {
    /// A step with a name and no action yet.
    pub(super) fn named(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Gives the step its default name, and its fault the form that nodes read.
    pub(super) fn complete(&mut self, number: usize) {
        if self.name.is_empty() {
            self.name = format!("{} {number}", self.actions().next().map_or("step", |action| action.key()));
        }
        let Some(fault) = &mut self.fault else { return };

        // As in expectations, a share may have the sign.
        for (_, share) in
            fault.as_object_mut().into_iter().flatten().filter(|(key, _)| *key == "percent" || *key == "loss")
        {
            let number = share.as_str().and_then(|text| text.strip_suffix('%')?.trim_end().parse::<f64>().ok());
            *share = number.map_or_else(|| share.take(), Value::from);
        }
        Fault::unquote(fault);
    }

    /// The action; a valid step has exactly one.
    pub(crate) fn action(&self) -> StepAction<'_> {
        self.actions().next().expect("a valid step has an action")
    }

    /// Maximum time of the step.
    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(self.planned_time() + DEFAULT_STEP_TIMEOUT)
    }

    /// The virtual hosts on which the step acts, or on which its probe must pass.
    pub(crate) fn filter(&self) -> HostFilter<'_> {
        match self.actions().next() {
            Some(StepAction::Change(_, processes)) => {
                HostFilter { hosts: Some(&processes.hosts), except: processes.except.as_deref() }
            }
            _ => HostFilter { hosts: self.hosts.as_deref(), except: self.except.as_deref() },
        }
    }

    /// The entries of the lists of `nodes` in its fault.
    pub(super) fn fault_nodes(&self) -> Vec<String> {
        let sides = self.read_fault().and_then(|fault| fault.ok()?.links).map(|links| links.sides);
        let nodes = |side| if let Side::Nodes(names) = side { names } else { Vec::new() };
        sides.into_iter().flatten().flat_map(nodes).collect()
    }

    /// Whether its fault refers to the hosts of a `select` step.
    pub(crate) fn has_selected_nodes(&self) -> bool {
        self.fault_nodes().iter().any(|entry| step_of(entry).is_some())
    }

    pub(crate) fn has_link_fault(&self) -> bool {
        self.fault.as_ref().is_some_and(|spec| spec.get("between").is_some())
    }

    fn actions(&self) -> impl Iterator<Item = StepAction<'_>> {
        let changes = [
            (ProcessChange::Kill, &self.kill),
            (ProcessChange::Stop, &self.stop),
            (ProcessChange::Start, &self.start),
            (ProcessChange::Restart, &self.restart),
            (ProcessChange::Pause, &self.pause),
            (ProcessChange::Resume, &self.resume),
        ];
        let others = [
            self.wait.map(StepAction::Wait),
            self.wait_for.as_deref().map(StepAction::WaitFor),
            self.fault_step().map(StepAction::Fault),
            self.heal.as_deref().map(StepAction::Heal),
            self.run.as_deref().map(StepAction::Run),
            self.select.as_deref().map(|command| StepAction::Select(command, self.count.unwrap_or(1))),
        ];
        let changes =
            changes.into_iter().map(|(change, processes)| Some(StepAction::Change(change, processes.as_ref()?)));
        others.into_iter().chain(changes).flatten()
    }

    fn fault_step(&self) -> Option<FaultStep<'_>> {
        Some(FaultStep {
            spec: self.fault.as_ref()?,
            is_background: self.background,
            repeat: self.repeat.unwrap_or(1),
            until: self.until.as_deref(),
        })
    }

    fn read_fault(&self) -> Option<Result<Fault, Vec<Finding>>> {
        let spec = self.fault.clone()?;
        let name =
            DocumentName { kind: FAULT_KIND.to_owned(), namespace: namespace_of_fault(&spec), name: String::new() };
        Some(Fault::read(&name, &FaultBody { api_version: String::new(), until: None, spec }))
    }

    pub(super) fn planned_time(&self) -> Duration {
        let fault = self.read_fault().and_then(|fault| fault.ok()?.duration);
        self.wait.or(fault).unwrap_or_default() * self.repeat.unwrap_or(1).into()
    }

    /// The errors in the step's definition. The keys are relative to the step.
    pub(super) fn problems(&self) -> Vec<Finding> {
        let error = |cause: &str| vec![Finding::error_at("", cause, "")];
        if self.actions().count() != 1 {
            return error(
                "a step has one of wait, waitFor, fault, heal, run, select, kill, stop, start, restart, pause and resume",
            );
        }

        match self.read_fault() {
            Some(Err(problems)) => {
                let in_step = |error: Finding| Finding { place: error.place.replacen("spec", ".fault", 1), ..error };
                problems.into_iter().map(in_step).collect()
            }
            Some(Ok(fault)) if fault.services.is_empty() && fault.links.is_none() => {
                error("a fault has services or between")
            }
            None if self.background || self.repeat.is_some() => error("background and repeat belong to a fault"),
            None if self.until.is_some() => error("until belongs to a fault"),
            Some(Ok(_)) | None => self.problem_of_options().map_or_default(error),
        }
    }

    /// The first key that does not fit the action or the other keys. The step must have exactly one action.
    fn problem_of_options(&self) -> Option<&'static str> {
        if self.background && self.until.is_some() {
            return Some("a fault in the background has no until: use waitFor and heal");
        }
        if self.repeat == Some(0) {
            return Some("repeat is at least 1");
        }
        if self.background && self.repeat.is_some() {
            return Some("a fault in the background cannot repeat");
        }
        if self.background && !self.expect.is_empty() {
            return Some("a step in the background takes no time: expect in a later one");
        }

        let planned_time = self.planned_time();
        if !planned_time.is_zero() && self.expect.iter().any(|expectation| expectation.after >= Some(planned_time)) {
            return Some("after leaves out the whole step");
        }

        if self.select.is_some() && !is_variable_name(&self.name) {
            return Some(
                "select needs a name for its variable, such as leader: a lower-case letter, then letters, digits and _",
            );
        }
        if self.select.is_none() && self.count.is_some() {
            return Some("count belongs to select");
        }
        if self.count == Some(0) {
            return Some("count is at least 1");
        }

        let takes_hosts = [&self.run, &self.select, &self.wait_for, &self.until].into_iter().any(Option::is_some);
        if (self.hosts.is_some() || self.except.is_some()) && !takes_hosts {
            return Some("hosts and except belong to run, select, waitFor and until");
        }

        let has_no_programs =
            matches!(self.action(), StepAction::Change(_, processes) if processes.programs == Some(Vec::new()));
        if self.filter().has_empty_list() || has_no_programs {
            return Some("a list of hosts or programs is empty");
        }

        if !self.background && self.timeout() <= planned_time {
            return Some("the timeout is shorter than the step");
        }
        None
    }
}

pub(crate) fn is_variable_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// The namespace of the document for the spec of a fault: that of its first service, or none for a fault of links.
pub fn namespace_of_fault(spec: &Value) -> String {
    if spec.get("between").is_some() {
        return String::new();
    }

    match spec["services"][0].as_str().and_then(|name| name.parse::<ServiceName>().ok()) {
        Some(service) => service.namespace().to_owned(),
        None => "default".to_owned(),
    }
}
