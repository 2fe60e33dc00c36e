//! The file of `starling chaos run`: steps, probes and expectations. `docs/reference/chaos.md` describes its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, Uri};
use serde::Deserialize;
use serde_json::Value;
use starling_documents::{DocumentName, Problem, shown};
use starling_proto::{ServiceName, duration};
use starling_routes::{FAULT_KIND, Fault, FaultBody};

use crate::series::Subject;
use crate::virtual_hosts::{ProcessChange, VirtualHosts};
use crate::{percentage, read_duration, unknown};

/// Maximum timeout of a run. Nodes keep the figures of one hour.
const MAX_RUN_TIME: Duration = Duration::from_hours(1);
const DEFAULT_RUN_TIMEOUT: Duration = Duration::from_mins(15);
/// Time that a step has by default, beyond the time that it states.
const DEFAULT_STEP_TIMEOUT: Duration = Duration::from_mins(1);
const DEFAULT_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_STEPS: usize = 200;
const MAX_PROBES: usize = 32;
/// Maximum number of expectations of a step, and of the whole run.
const MAX_EXPECTATIONS: usize = 32;
/// In requests a second.
const MAX_RATE: f64 = 1_000.0;

/// A valid scenario.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scenario {
    /// Title of the reports.
    pub name: String,
    #[serde(deserialize_with = "read_duration")]
    timeout: Option<Duration>,
    /// In the order of the file.
    pub probes: Vec<Probe>,
    /// In the order in which they run.
    pub steps: Vec<Step>,
    /// Expectations on the whole run.
    pub(crate) expect: Vec<Expectation>,
}

/// A repeatable test of the services: a request, a command, or figures of the mesh.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Probe {
    /// Unique among probes and steps.
    pub name: String,
    pub(crate) http: Option<HttpProbe>,
    pub(crate) run: Option<String>,
    pub(crate) mesh: Option<MeshProbe>,
    when: Option<When>,
    /// Steps in which a continuous probe runs; all if there is none.
    pub during: Vec<String>,
    /// The virtual host that sends it.
    pub host: Option<String>,
    rate: Option<f64>,
    #[serde(deserialize_with = "read_duration")]
    timeout: Option<Duration>,
}

/// The time at which a probe runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum When {
    /// Before the first step.
    Start,
    /// After the last step.
    End,
    /// Both.
    Edge,
    /// At a fixed rate, and once before the first step.
    Continuous,
    /// Only for a step that waits for it.
    Never,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map such as { url: http://web.mesh/ }")]
pub(crate) struct HttpProbe {
    pub(crate) url: String,
    pub(crate) method: Option<String>,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
    /// Empty: 200 to 299.
    pub(crate) status: Vec<u16>,
    pub(crate) contains: String,
}

/// Minimum values.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MeshProbe {
    pub(crate) members: Option<usize>,
    pub(crate) service: Option<ServiceName>,
    pub(crate) endpoints: Option<usize>,
    #[serde(deserialize_with = "percentage")]
    pub(crate) success: Option<f64>,
}

/// An action, with the expectations on its time.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Step {
    /// Unique among probes and steps.
    pub name: String,
    #[serde(deserialize_with = "read_duration")]
    wait: Option<Duration>,
    wait_for: Option<String>,
    fault: Option<Value>,
    background: bool,
    repeat: Option<u8>,
    run: Option<String>,
    hosts: Option<Vec<String>>,
    kill: Option<Processes>,
    stop: Option<Processes>,
    start: Option<Processes>,
    restart: Option<Processes>,
    pause: Option<Processes>,
    resume: Option<Processes>,
    #[serde(deserialize_with = "read_duration")]
    timeout: Option<Duration>,
    pub(crate) expect: Vec<Expectation>,
}

/// Processes of virtual hosts.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a map such as { hosts: [a-1], programs: [web] }")]
pub struct Processes {
    /// Names of hosts or zones.
    pub hosts: Vec<String>,
    /// Names of services, or `agent`. `None`: all.
    pub programs: Option<Vec<String>>,
}

/// The action of a [`Step`].
#[derive(Debug)]
pub enum StepAction<'s> {
    /// Lets time pass.
    Wait(Duration),
    /// Waits until the probe with this name passes, or until the fault of the step with this name ends.
    WaitFor(&'s str),
    /// Injects a fault.
    Fault(FaultStep<'s>),
    /// Runs a shell command, on each of these virtual hosts or zones if there are any.
    Run(&'s str, &'s [String]),
    /// Stops, starts or pauses processes.
    Change(ProcessChange, &'s Processes),
}

impl StepAction<'_> {
    /// The key in a step.
    fn key(&self) -> &'static str {
        match self {
            Self::Wait(_) => "wait",
            Self::WaitFor(_) => "waitFor",
            Self::Fault(_) => "fault",
            Self::Run(..) => "run",
            Self::Change(change, _) => change.key(),
        }
    }
}

/// A fault of a step.
#[derive(Debug)]
pub struct FaultStep<'s> {
    /// As in a `Fault` document.
    pub spec: &'s Value,
    /// The next step begins when the fault has begun.
    pub is_background: bool,
    /// Number of injections, one after another.
    pub repeat: u8,
}

/// Limits on the figures of a probe or a service.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Expectation {
    probe: Option<String>,
    service: Option<ServiceName>,
    #[serde(deserialize_with = "percentage")]
    pub(crate) success: Option<f64>,
    #[serde(deserialize_with = "read_duration")]
    pub(crate) p99: Option<Duration>,
    #[serde(deserialize_with = "read_duration")]
    pub(crate) recovery: Option<Duration>,
    /// Time at the start of the period that `success` and `p99` leave out.
    #[serde(deserialize_with = "read_duration")]
    pub(crate) after: Option<Duration>,
}

impl Scenario {
    /// Validates a file. `default_name` applies if it has no `name`.
    pub fn read(file: &Value, default_name: &str) -> Result<Self, Vec<Problem>> {
        let mut scenario: Self = crate::read_file(file)?;
        for (key, count, limit) in
            [("steps", scenario.steps.len(), MAX_STEPS), ("probes", scenario.probes.len(), MAX_PROBES)]
        {
            if count > limit {
                return Err(vec![Problem::new(key, format!("there are {count}, and the limit is {limit}"), "")]);
            }
        }
        if scenario.name.is_empty() {
            default_name.clone_into(&mut scenario.name);
        }
        for (index, step) in scenario.steps.iter_mut().enumerate() {
            if step.name.is_empty() {
                let key = step.actions().next().map_or("step", |action| action.key());
                step.name = format!("{key} {}", index + 1);
            }
            // As in expectations, a share may have the sign.
            for share in step
                .fault
                .iter_mut()
                .filter_map(Value::as_object_mut)
                .flatten()
                .filter(|(key, _)| *key == "percent" || *key == "loss")
            {
                let number = share.1.as_str().and_then(|text| text.strip_suffix('%')?.trim_end().parse::<f64>().ok());
                *share.1 = number.map_or_else(|| share.1.take(), Value::from);
            }
            if let Some(fault) = &mut step.fault {
                Fault::unquote(fault);
            }
        }
        for index in 0..scenario.steps.len() {
            let (steps, step) = (&scenario.steps, &scenario.steps[index]);
            let awaited = steps.iter().find(|one| step.wait_for.as_ref() == Some(&one.name));
            scenario.steps[index].timeout =
                step.timeout.or(awaited.map(|one| one.planned_time() + DEFAULT_STEP_TIMEOUT));
        }
        let problems = scenario.problems();
        if problems.is_empty() { Ok(scenario) } else { Err(problems) }
    }

    /// The scenario of a command with a single fault, and a time to watch after it.
    pub fn of_fault(name: String, spec: Value, after: Duration) -> Self {
        let during = Step { name: "during".to_owned(), fault: Some(spec), ..Step::default() };
        let after = Step { name: "after".to_owned(), wait: Some(after), ..Step::default() };
        let timeout = Some(during.timeout() + after.timeout());
        Self { name, timeout, steps: vec![during, after], ..Self::default() }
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
    pub fn services(&self) -> impl Iterator<Item = (String, &ServiceName)> {
        let expected =
            self.expectations().filter_map(|(key, one)| Some((format!("{key}.service"), one.service.as_ref()?)));
        let probed = self.probes.iter().enumerate().filter_map(|(index, probe)| {
            Some((format!("probes[{index}].mesh.service"), probe.mesh.as_ref()?.service.as_ref()?))
        });
        expected.chain(probed)
    }

    /// Unknown services, hosts and programs. Without virtual hosts, each key that needs them is a problem.
    pub fn unknown_names(&self, services: &[String], hosts: Option<&VirtualHosts>) -> Vec<Problem> {
        let known = || services.iter().map(String::as_str);
        let mut problems: Vec<_> =
            self.services().filter_map(|(key, name)| unknown(key, "service", &name.to_string(), known())).collect();
        let needs_hosts = |key| Problem::new(key, "this needs virtual hosts", "`starling chaos up` starts them");
        for (index, name) in self.probes.iter().enumerate().filter_map(|(index, one)| Some((index, one.host.as_ref()?)))
        {
            let key = format!("probes[{index}].host");
            problems.extend(match hosts {
                Some(hosts) => unknown(key, "host", name, hosts.all().iter().map(|host| &*host.name)),
                None => Some(needs_hosts(key)),
            });
        }
        for (index, step) in self.steps.iter().enumerate() {
            let (key, names, programs) = match step.action() {
                StepAction::Run(_, names) if !names.is_empty() => ("hosts", names, &[][..]),
                StepAction::Change(change, these) => {
                    (change.key(), &these.hosts[..], these.programs.as_deref().unwrap_or_default())
                }
                _ => continue,
            };
            let key = format!("steps[{index}].{key}");
            match hosts {
                Some(hosts) => problems.extend(hosts.unknown_names(&key, names, programs)),
                None => problems.push(needs_hosts(key)),
            }
        }
        problems
    }

    fn expectations(&self) -> impl Iterator<Item = (String, &Expectation)> {
        let of_steps =
            self.steps.iter().enumerate().map(|(index, step)| (format!("steps[{index}].expect"), &step.expect));
        let lists = of_steps.chain([("expect".to_owned(), &self.expect)]);
        lists.flat_map(|(key, list)| list.iter().enumerate().map(move |(index, one)| (format!("{key}[{index}]"), one)))
    }

    fn problems(&self) -> Vec<Problem> {
        let (mut problems, mut names) = (Vec::new(), BTreeSet::new());
        if self.steps.is_empty() {
            problems.push(Problem::new("steps", "a scenario needs a step", ""));
        }
        let probe_names = self.probes.iter().enumerate().map(|(index, one)| (format!("probes[{index}]"), &one.name));
        let step_names = self.steps.iter().enumerate().map(|(index, one)| (format!("steps[{index}]"), &one.name));
        for (key, name) in probe_names.chain(step_names) {
            if name.is_empty() || !names.insert(name) {
                problems.push(Problem::new(key, "it needs a name that no other probe or step has", ""));
            }
        }
        for (index, probe) in self.probes.iter().enumerate() {
            let key = format!("probes[{index}]");
            problems.extend(probe.problem().map(|(at, cause)| Problem::new(format!("{key}{at}"), cause, "")));
            let steps = || self.steps.iter().map(|step| &*step.name);
            problems
                .extend(probe.during.iter().filter_map(|name| unknown(format!("{key}.during"), "step", name, steps())));
        }
        for (index, step) in self.steps.iter().enumerate() {
            let key = format!("steps[{index}]");
            problems.extend(step.problems().into_iter().map(|one| Problem { key: format!("{key}{}", one.key), ..one }));
            let earlier = self.steps[..index].iter().filter(|step| step.background).map(|step| &*step.name);
            let known = earlier.chain(self.probes.iter().map(|probe| &*probe.name));
            let what = "probe or earlier background step";
            problems
                .extend(step.wait_for.as_ref().and_then(|name| unknown(format!("{key}.waitFor"), what, name, known)));
        }
        if self.expect.len() > MAX_EXPECTATIONS || self.steps.iter().any(|step| step.expect.len() > MAX_EXPECTATIONS) {
            problems.push(Problem::new("expect", format!("a list has at most {MAX_EXPECTATIONS} expectations"), ""));
            return problems;
        }
        for (key, one) in self.expectations() {
            let continuous =
                self.probes.iter().filter(|probe| probe.when() == When::Continuous).map(|probe| &*probe.name);
            let probe = one.probe.as_ref();
            problems.extend(probe.and_then(|name| {
                unknown(format!("{key}.probe"), "probe with `when: continuous` called", name, continuous)
            }));
            if one.probe.is_some() == one.service.is_some() {
                problems.push(Problem::new(key, "an expectation has either probe or service", ""));
            } else if one.success.is_none() && one.p99.is_none() && one.recovery.is_none() {
                problems.push(Problem::new(key, "an expectation has success, p99 or recovery", ""));
            }
        }
        let planned = self.planned_time();
        if self.timeout() > MAX_RUN_TIME {
            problems.push(Problem::new(
                "timeout",
                format!("it is at most {}", duration::format_compound(MAX_RUN_TIME)),
                "",
            ));
        } else if planned >= self.timeout() {
            let [planned, timeout] = [planned, self.timeout()].map(duration::format_compound);
            problems.push(Problem::new(
                "timeout",
                format!("the steps take {planned}, and the timeout is {timeout}"),
                "",
            ));
        }
        problems
    }
}

impl Probe {
    /// By default, requests are continuous, and other probes run at the start and at the end.
    pub fn when(&self) -> When {
        self.when.unwrap_or(if self.http.is_some() { When::Continuous } else { When::Edge })
    }

    pub(crate) fn interval(&self) -> Duration {
        Duration::from_secs_f64(1.0 / self.rate.unwrap_or(if self.http.is_some() { 10.0 } else { 1.0 }))
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_PROBE_TIMEOUT)
    }

    /// The key and the cause.
    fn problem(&self) -> Option<(&'static str, String)> {
        let mesh_is_valid = |mesh: &MeshProbe| {
            let of_service = mesh.endpoints.is_some() || mesh.success.is_some();
            of_service == mesh.service.is_some() && (of_service || mesh.members.is_some())
        };
        let (key, cause) = if usize::from(self.http.is_some()) + self.run.iter().count() + self.mesh.iter().count() != 1
        {
            ("", "a probe has one of http, run and mesh")
        } else if self.rate.is_some_and(|rate| !(0.01..=MAX_RATE).contains(&rate)) {
            (".rate", "it is 0.01 to 1000 a second")
        } else if self.timeout().is_zero() {
            (".timeout", "it is above 0s")
        } else if self.when() != When::Continuous && (self.rate.is_some() || !self.during.is_empty()) {
            ("", "rate and during need `when: continuous`")
        } else if self.run.as_ref().is_some_and(|command| command.trim().is_empty()) {
            (".run", "the command is empty")
        } else if self.mesh.as_ref().is_some_and(|mesh| !mesh_is_valid(mesh)) {
            (".mesh", "it has members, or service with endpoints or success")
        } else {
            return self.http.as_ref()?.request().err().map(|cause| (".http", cause));
        };
        Some((key, cause.to_owned()))
    }
}

impl HttpProbe {
    /// The request without its body.
    pub(crate) fn request(&self) -> Result<http::Request<()>, String> {
        let url = self.url.parse::<Uri>().ok().filter(|url| url.scheme_str() == Some("http"));
        let url =
            url.ok_or_else(|| format!("{} is no URL with http://; for TLS, use run with curl", shown(&self.url)))?;
        let method = self.method.as_deref().unwrap_or("GET");
        let method = Method::try_from(method).map_err(|_| format!("{} is no method", shown(method)))?;
        let mut request = http::Request::builder().method(method).uri(url);
        for (name, value) in &self.headers {
            let header = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
            let (name, value) = header.ok_or_else(|| format!("the header {} is invalid", shown(name)))?;
            request = request.header(name, value);
        }
        request.body(()).map_err(|error| error.to_string())
    }
}

impl Step {
    /// The action; a valid step has exactly one.
    pub fn action(&self) -> StepAction<'_> {
        self.actions().next().expect("a valid step has an action")
    }

    /// Maximum time of the step.
    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(self.planned_time() + DEFAULT_STEP_TIMEOUT)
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
            self.run.as_deref().map(|command| StepAction::Run(command, self.hosts.as_deref().unwrap_or_default())),
        ];
        let changes = changes.into_iter().map(|(change, these)| Some(StepAction::Change(change, these.as_ref()?)));
        others.into_iter().chain(changes).flatten()
    }

    fn fault_step(&self) -> Option<FaultStep<'_>> {
        Some(FaultStep { spec: self.fault.as_ref()?, is_background: self.background, repeat: self.repeat.unwrap_or(1) })
    }

    fn read_fault(&self) -> Option<Result<Fault, Vec<Problem>>> {
        let spec = self.fault.clone()?;
        let name =
            DocumentName { kind: FAULT_KIND.to_owned(), namespace: namespace_of_fault(&spec), name: String::new() };
        Some(Fault::read(&name, &FaultBody { api_version: String::new(), until: None, spec }))
    }

    fn planned_time(&self) -> Duration {
        let fault = self.read_fault().and_then(|fault| fault.ok()?.duration);
        self.wait.or(fault).unwrap_or_default() * self.repeat.unwrap_or(1).into()
    }

    /// The keys are relative to the step.
    fn problems(&self) -> Vec<Problem> {
        let is_empty = |names: Option<&Vec<String>>| names.is_some_and(Vec::is_empty);
        let has_empty_list = |action| match action {
            StepAction::Change(_, these) => these.hosts.is_empty() || is_empty(these.programs.as_ref()),
            _ => is_empty(self.hosts.as_ref()),
        };
        let cause = match self.read_fault() {
            _ if self.actions().count() != 1 => {
                "a step has one of wait, waitFor, fault, run, kill, stop, start, restart, pause and resume"
            }
            Some(Err(problems)) => {
                let in_step = |one: Problem| Problem { key: one.key.replacen("spec", ".fault", 1), ..one };
                return problems.into_iter().map(in_step).collect();
            }
            Some(Ok(fault)) if fault.services.is_empty() && fault.links.is_none() => "a fault has services or between",
            None if self.background || self.repeat.is_some() => "background and repeat belong to a fault",
            _ if self.repeat == Some(0) => "repeat is at least 1",
            _ if self.background && self.repeat.is_some() => "a fault in the background cannot repeat",
            _ if self.background && !self.expect.is_empty() => {
                "a step in the background takes no time: expect in a later one"
            }
            _ if self.expect.iter().any(|one| one.after >= Some(self.planned_time()))
                && !self.planned_time().is_zero() =>
            {
                "after leaves out the whole step"
            }
            _ if self.hosts.is_some() && self.run.is_none() => "hosts belongs to run",
            // An unset variable of a script must not select everything.
            _ if has_empty_list(self.action()) => "a list of hosts or programs is empty",
            _ if !self.background && self.timeout() <= self.planned_time() => "the timeout is shorter than the step",
            _ => return Vec::new(),
        };
        vec![Problem::new("", cause, "")]
    }
}

/// The namespace of the document for the spec of a fault: that of its first service, or none for a fault of links.
pub fn namespace_of_fault(spec: &Value) -> String {
    match spec["services"][0].as_str().and_then(|name| name.parse::<ServiceName>().ok()) {
        _ if spec.get("between").is_some() => String::new(),
        Some(service) => service.namespace().to_owned(),
        None => "default".to_owned(),
    }
}

impl Expectation {
    pub(crate) fn subject(&self) -> Subject {
        let service = || Subject::Service(self.service.as_ref().map(ToString::to_string).unwrap_or_default());
        self.probe.clone().map_or_else(service, Subject::Probe)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn error(file: &Value) -> String {
        let Problem { key, cause, hint } = Scenario::read(file, "file").unwrap_err().swap_remove(0);
        format!("{key}: {cause}; {hint}")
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
        ] {
            let error = error(&json!({"probes": [probe], "steps": [{"wait": "1s"}]}));
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn live_mesh_refuses_steps_of_virtual_hosts_and_unknown_services() {
        let step = json!({"kill": {"hosts": ["a"]}, "expect": [{"service": "order", "success": "99%"}]});
        let problems =
            Scenario::read(&json!({"steps": [step]}), "file").unwrap().unknown_names(&["orders".to_owned()], None);
        assert_eq!(
            problems.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["steps[0].expect[0].service: there is no service 'order'", "steps[0].kill: this needs virtual hosts"]
        );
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
