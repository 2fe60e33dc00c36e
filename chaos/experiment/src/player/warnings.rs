//! The circumstances that limit the meaning of a verdict.

use std::collections::BTreeSet;
use std::{fs, thread};

use starling_proto::joined;

use super::Player;
use crate::virtual_hosts::VirtualHost;
use crate::{CheckResult, RunOutcome};

/// The machine is overloaded if this many processes for each core run or wait to run.
const MAX_LOAD_PER_CORE: f64 = 3.0;

impl<I> Player<'_, I> {
    /// Call it after the run is judged.
    pub(super) fn add_warnings(&self, outcome: &mut RunOutcome) {
        outcome.warnings.extend(self.workloads.iter().filter_map(|workload| workload.restart_warning()));

        // Load explains neither an anomaly nor a lost write.
        let is_inconsistent =
            !outcome.anomalies.is_empty() || outcome.writes.iter().any(|report| !report.lost.is_empty());
        let runs_commands = self.workplace.hosts.is_some() || !self.probers.is_empty();

        if outcome.verdict() == CheckResult::Passed {
            let untested = self.sides_without_writer(outcome);
            outcome.warnings.extend(untested);
        } else if runs_commands && !is_inconsistent {
            let cores = thread::available_parallelism().map_or(1, usize::from);
            outcome.warnings.extend(overload(&fs::read_to_string("/proc/loadavg").unwrap_or_default(), cores));
        }
    }

    /// A deposed leader loses only the writes that it still gets, and so needs a writer on its side of a partition.
    fn sides_without_writer(&self, outcome: &RunOutcome) -> BTreeSet<String> {
        let mut warnings = BTreeSet::new();
        let Some(hosts) = &self.workplace.hosts else { return warnings };
        let partitions =
            outcome.faults.iter().filter_map(|run| run.fault.links.as_ref()).filter(|links| links.is_partition());

        for links in partitions {
            let side_of = |host: &VirtualHost| links.side_of((&host.name, &host.zone));
            for workload in self.workloads.iter().filter(|workload| workload.probe.writes()) {
                let writers = workload.writers().into_iter().filter_map(|host| host.or(hosts.current()));
                let sides: Vec<_> = writers.map(side_of).collect();

                // A host outside both sides reaches all.
                let is_cut_off = |host: &&VirtualHost| {
                    side_of(host).is_some() && sides.iter().all(|side| side.is_some() && *side != side_of(host))
                };
                let servers = hosts.all().iter().filter(is_cut_off).filter(|host| !hosts.services_of(host).is_empty());
                let names: Vec<_> = servers.map(|host| &host.name).collect();
                if !names.is_empty() {
                    warnings.insert(format!(
                        "probe {} has no host on the side of {}, so the writes that this side would acknowledge were not tested",
                        workload.probe.name,
                        joined(names)
                    ));
                }
            }
        }
        warnings
    }
}

/// `load_averages`: the content of `/proc/loadavg`.
fn overload(load_averages: &str, cores: usize) -> Option<String> {
    let load: f64 = load_averages.split(' ').next()?.parse().ok()?;
    (load > MAX_LOAD_PER_CORE * cores as f64).then(|| {
        format!("this machine was overloaded, with a load average of {load:.0} on {cores} cores: timeouts, latencies and recovery times may be its fault")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_reported_only_if_it_far_exceeds_the_cores() {
        assert!(overload("41.20 9.00 3.00 44/900 7", 2).unwrap().contains("load average of 41 on 2 cores"));
        assert_eq!(overload("41.20 9.00 3.00 44/900 7", 32), None);
    }
}
