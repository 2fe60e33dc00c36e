//! Turns an episode into the steps of an ordinary scenario.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use starling_proto::duration::format_compound;

use super::options::RandomOptions;
use super::schedule::{Episode, FaultKind, LinkFault, ProcessFault, Target, ring_cuts};

/// A `heal` step ends a fault in the background, so its own time must not be over before.
const BACKGROUND_MARGIN: Duration = Duration::from_mins(5);

/// A growing list of steps, whose names are unique.
pub(super) struct StepList<'o> {
    options: &'o RandomOptions,
    /// The names of all probes and steps.
    taken: BTreeSet<String>,
    pub(super) steps: Vec<Value>,
}

impl<'o> StepList<'o> {
    /// `taken`: the names in the user's file.
    pub(super) fn new(options: &'o RandomOptions, taken: BTreeSet<String>) -> Self {
        Self { options, taken, steps: Vec::new() }
    }

    /// Adds a step, and returns its name, which has more underscores at the end if `name` is taken.
    pub(super) fn add(&mut self, mut name: String, mut step: Value) -> String {
        while !self.taken.insert(name.clone()) {
            name.push('_');
        }
        step["name"] = json!(name);
        self.steps.push(step);
        name
    }

    pub(super) fn add_episode(&mut self, episode: &Episode) {
        let Episode { number, link_fault, process_fault, time, calm } = episode;

        // Roles are selected first, while the hosts are healthy.
        let mut cuts = link_fault.as_ref().map_or_default(|fault| self.cuts(fault, *number));
        let processes = process_fault.as_ref().map(|ProcessFault { kind, target, programs }| {
            let (halt, undo) = if *kind == FaultKind::Kill { ("kill", "start") } else { ("pause", "resume") };
            (halt, undo, json!({ "hosts": self.hosts_of(target, *number), "programs": programs }))
        });

        if let ([(name, spec)], None) = (&mut cuts[..], &processes) {
            spec["for"] = json!(format_compound(*time));
            self.add(name.clone(), json!({ "fault": spec }));
        } else {
            let mut started = Vec::new();
            for (name, mut spec) in cuts {
                spec["for"] = json!(format_compound(*time + BACKGROUND_MARGIN));
                started.push(self.add(name, json!({ "fault": spec, "background": true })));
            }
            if let Some((halt, _, value)) = &processes {
                self.add(format!("{halt}_{number}"), json!({ *halt: value }));
            }

            self.add(format!("wait_{number}"), json!({ "wait": format_compound(*time) }));

            // A program may need the network to start.
            for name in started {
                self.add(format!("heal_{name}"), json!({ "heal": name }));
            }
            if let Some((_, undo, value)) = &processes {
                self.add(format!("{undo}_{number}"), json!({ *undo: value }));
            }
        }

        self.add(format!("calm_{number}"), json!({ "wait": format_compound(*calm) }));
    }

    /// The name of each fault step, and its spec without a time.
    fn cuts(&mut self, fault: &LinkFault, number: usize) -> Vec<(String, Value)> {
        let name = format!("{}_{number}", fault.kind());
        let mut side = |target| json!({ "nodes": self.hosts_of(target, number) });

        let spec = match fault {
            LinkFault::Partition(target) => json!({ "between": [side(target)], "partition": true }),
            LinkFault::OneWay { target, is_outgoing: true } => {
                json!({ "between": [side(target)], "partition": true, "oneWay": true })
            }
            LinkFault::OneWay { target, is_outgoing: false } => {
                let receivers = side(target);
                let is_sender = |host: &&String| !matches!(target, Target::Hosts(hosts) if hosts.contains(host));
                let senders: Vec<_> = self.options.all_hosts.iter().filter(is_sender).collect();
                json!({ "between": [{ "nodes": senders }, receivers], "partition": true, "oneWay": true })
            }
            LinkFault::Latency(target, delay) => {
                json!({ "between": [side(target)], "latency": { "by": format_compound(*delay) } })
            }
            LinkFault::Loss(target, percent) => json!({ "between": [side(target)], "loss": format!("{percent}%") }),
            LinkFault::Bridge([first, second]) => {
                json!({ "between": [{ "nodes": first }, { "nodes": second }], "partition": true })
            }
            LinkFault::Ring(hosts) => {
                let cut = |(host, distant): (&String, Vec<&String>)| {
                    let spec = json!({ "between": [{ "nodes": [host] }, { "nodes": distant }], "partition": true });
                    (format!("{host}_{name}"), spec)
                };
                return ring_cuts(hosts).into_iter().map(cut).collect();
            }
        };
        vec![(name, spec)]
    }

    /// The entries of a list of hosts. A role gets a `select` step, so that a replay hits the host that has the role then.
    fn hosts_of(&mut self, target: &Target, number: usize) -> Vec<String> {
        match target {
            Target::Hosts(hosts) => hosts.clone(),
            Target::Role(role) => {
                let step = Value::Object(self.options.roles[role].clone());
                vec![format!("${}", self.add(format!("{role}_{number}"), step))]
            }
        }
    }
}
