//! Containers that have ended. Jobs and old versions do that too, so an exit is no problem, but it may explain one.

use super::Diagnosis;
use super::endpoints::ServiceHealth;
use super::problem::{Cause, Evidence, Finding};
use super::symptoms::ONSET_SECONDS;
use crate::mesh::{Call, Endpoint};
use crate::message::Event;

/// A service that was not called for this many seconds before its exit was no longer in use.
const MAX_IDLE_SECONDS: u64 = 600;
/// An exit is recorded up to this many seconds after its first consequence.
const MAX_EVENT_DELAY: u64 = 3;

impl<'m> Diagnosis<'m> {
    /// The exit that explains why the mesh fails calls to a service since this time.
    pub(super) fn exit_of(&self, health: &ServiceHealth<'_>, since: u64) -> Option<Finding> {
        let exit = self.exits.get(health.name)?.last()?;
        let at = exit.at / 1_000;
        if self.has_ready_endpoint(health.name) && at.abs_diff(since) > ONSET_SECONDS {
            return None;
        }

        let evidence = Evidence::Logs { service: health.name.to_owned(), node: Some(exit.node.clone()) };
        Some(Finding::new(Cause::ProgramStopped, at, format!("its {}", exit.text), evidence))
    }

    /// The exit that explains the trouble of a caller since this time. Calls to the name of a stopped sibling fail before they
    /// reach the mesh, so nothing counts them.
    pub(super) fn exit_of_dependency(&self, service: &str, call: &Call, since: u64) -> Option<&'m Event> {
        let explains = |exit: &&Event| {
            let at = exit.at / 1_000;
            let was_in_use = call.traffic.last + MAX_IDLE_SECONDS >= at;
            // Callers on other hosts move to the instances that are left.
            let is_missed = !self.has_ready_endpoint(service)
                || (call.callers.contains(&exit.node)
                    && at + ONSET_SECONDS >= since
                    && !self.has_ready_endpoint_on(service, &exit.node));
            at <= since + MAX_EVENT_DELAY && was_in_use && is_missed
        };
        self.exits.get(service)?.iter().rev().copied().find(explains)
    }

    fn has_ready_endpoint(&self, service: &str) -> bool {
        self.nodes_with_ready_endpoint(service).next().is_some()
    }

    fn has_ready_endpoint_on(&self, service: &str, node: &str) -> bool {
        self.nodes_with_ready_endpoint(service).any(|ready| ready == node)
    }

    fn nodes_with_ready_endpoint(&self, service: &str) -> impl Iterator<Item = &'m str> + use<'m> {
        let endpoints = self.mesh.catalog.services.get(service).into_iter().flat_map(|service| &service.endpoints);
        endpoints.filter(|(_, state)| **state == Endpoint::Ready).map(|(id, _)| id.node.as_str())
    }
}
