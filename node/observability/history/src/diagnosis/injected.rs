//! The faults that `starling chaos` injects, as causes.

use super::Diagnosis;
use super::problem::{Cause, Evidence, Finding};
use crate::mesh::{Call, InjectedFault};
use crate::message::Pair;

impl Diagnosis<'_> {
    /// A fault that fails requests to the service.
    pub(super) fn injected_abort(&self, service: &str, since: u64) -> Option<Finding> {
        self.injected(service, since, |fault, pair, _| fault.aborts && hits(fault, pair))
    }

    /// A fault that delays requests to the service, or acts on their links.
    pub(super) fn injected_wait(&self, service: &str, since: u64) -> Option<Finding> {
        self.injected(service, since, |fault, pair, call| {
            let crosses = |caller: &String| call.servers.iter().any(|server| separates(fault, caller, server));
            if fault.sides.is_empty() { fault.delays && hits(fault, pair) } else { call.callers.iter().any(crosses) }
        })
    }

    /// Adds the fault of the link between two hosts, if there is one, to the finding that they do not reach each other. Its
    /// name comes first, because narrow screens cut the end.
    pub(super) fn or_injected(&self, mut finding: Finding, from: &str, to: &str) -> Finding {
        if let Some(fault) = self.mesh.catalog.faults.iter().find(|fault| separates(fault, from, to)) {
            finding.text = format!("the fault {} is injected, and {}", fault.name, finding.text);
        }
        finding
    }

    fn injected(
        &self,
        service: &str,
        since: u64,
        fits: impl Fn(&InjectedFault, &Pair, &Call) -> bool,
    ) -> Option<Finding> {
        let mut faults = self.mesh.catalog.faults.iter();
        let fault = faults.find(|fault| self.mesh.calls_to(service).any(|(pair, call)| fits(fault, pair, call)))?;
        Some(Finding::new(Cause::InjectedFault, since, describe(fault), Evidence::Service(service.to_owned())))
    }
}

fn hits(fault: &InjectedFault, pair: &Pair) -> bool {
    if !fault.services.contains(&pair.destination) {
        return false;
    }

    fault.callers.is_empty()
        || pair.source.parse().is_ok_and(|source| fault.callers.iter().any(|caller| caller.matches(&source)))
}

fn separates(fault: &InjectedFault, from: &str, to: &str) -> bool {
    fault.sides.get(from).zip(fault.sides.get(to)).is_some_and(|(from, to)| from != to)
}

fn describe(fault: &InjectedFault) -> String {
    format!("the fault {} is injected ({})", fault.name, fault.effect)
}
