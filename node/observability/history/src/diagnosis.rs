//! Finds what is wrong in the mesh, since when, and why.
//!
//! A *symptom* is what callers notice: failures, timeouts, slow responses. A *fault* is something wrong with an endpoint.
//! Each service has at most one current problem: its symptom, with the cause that fits it. A service that suffers from one
//! that it calls ranks below that one.
//!
//! The *recent* counts cover the last 10 s, and the *window* is the period of the query. A *run* is a series of seconds
//! with the same symptom that follow each other closely. Times are Unix seconds, except for the milliseconds of events.

mod causes;
mod dependencies;
mod ended;
mod endpoints;
mod exits;
mod injected;
mod links;
mod members;
pub(crate) mod problem;
mod ranking;
mod refusals;
mod services;
mod symptoms;
#[cfg(test)]
mod tests;
mod versions;

use std::cell::OnceCell;
use std::collections::BTreeMap;

use starling_proto::IndexMap;

use self::problem::{Finding, MeshProblem};
use crate::EndpointId;
use crate::mesh::{Call, Endpoint, Mesh};
use crate::message::{Event, EventKind, FailedAttempts, Pair};

/// Younger ejections are ignored. Breakers are reported at once, but the failed calls that explain them only after the next
/// tick.
const MIN_EJECTION_SECONDS: u64 = 2;

/// The mesh, with the indexes that the rules need.
pub struct Diagnosis<'m> {
    mesh: &'m Mesh,
    /// The calls of each service to others. Built on first use: pages do not need it.
    calls_from: OnceCell<IndexMap<&'m str, Vec<(&'m Pair, &'m Call)>>>,
    /// Failed attempts by service and node of the endpoint, with the calling node.
    attempts: BTreeMap<(&'m str, &'m str), Vec<(&'m str, &'m FailedAttempts)>>,
    /// The time at which a circuit breaker ejected an endpoint, by service and endpoint.
    ejections: BTreeMap<(&'m str, &'m str), u64>,
    /// Time of the last change of health, by event kind, service and endpoint.
    health_events: BTreeMap<(&'m str, String, EndpointId), u64>,
    /// Time of the last start of each agent.
    starts: BTreeMap<&'m str, u64>,
    /// The last exit of each container that has not returned, by service. Oldest first.
    exits: BTreeMap<&'m str, Vec<&'m Event>>,
    /// The cause of the outage of each member that is down.
    outages: BTreeMap<&'m str, Finding>,
}

impl<'m> Diagnosis<'m> {
    /// Indexes the failed attempts, ejections, events and outages.
    pub fn new(mesh: &'m Mesh) -> Self {
        let mut attempts = BTreeMap::<_, Vec<_>>::new();
        let mut ejections = BTreeMap::new();
        for (caller, state) in &mesh.nodes {
            for failed in &state.attempts {
                attempts.entry((&*failed.service, &*failed.node)).or_default().push((&**caller, failed));
            }

            for ejection in state.ejections.iter().filter(|ejection| ejection.seconds >= MIN_EJECTION_SECONDS) {
                let since = ejections.entry((&*ejection.service, &*ejection.endpoint)).or_insert(mesh.now);
                *since = mesh.now.saturating_sub(ejection.seconds).min(*since);
            }
        }

        let mut health_events = BTreeMap::new();
        let mut starts = BTreeMap::new();
        for event in &mesh.events {
            let is_health_change =
                [EventKind::Healthy, EventKind::Unhealthy, EventKind::Standby].into_iter().any(|kind| event.is(kind));
            if event.is(EventKind::Start) {
                starts.insert(&*event.node, event.at / 1_000);
            } else if is_health_change && let Some((service, id)) = event.endpoints().next() {
                health_events.insert((&*event.kind, service, id), event.at / 1_000);
            }
        }

        let mut diagnosis = Self {
            mesh,
            calls_from: OnceCell::new(),
            attempts,
            ejections,
            health_events,
            starts,
            exits: exits_by_service(mesh),
            outages: BTreeMap::new(),
        };
        diagnosis.outages = diagnosis.find_outages();
        diagnosis
    }

    fn calls_from(&self, service: &str) -> &[(&'m Pair, &'m Call)] {
        let index = self.calls_from.get_or_init(|| {
            let mut by_source = IndexMap::<_, Vec<_>>::default();
            for (pair, call) in &self.mesh.calls {
                by_source.entry(&*pair.source).or_default().push((pair, call));
            }
            by_source
        });
        index.get(service).map_or(&[], Vec::as_slice)
    }

    /// All problems of the mesh, worst first.
    pub(crate) fn problems(&self) -> Vec<MeshProblem> {
        let mut problems = self.of_services();
        problems.extend(self.refusals());
        problems.extend(self.of_members());
        problems.extend(self.of_links());
        problems.extend(self.ended_incidents());
        self.rank(problems)
    }
}

fn exits_by_service(mesh: &Mesh) -> BTreeMap<&str, Vec<&Event>> {
    let has_returned = |(service, id)| {
        let state = mesh.catalog.services.get::<String>(&service).and_then(|service| service.endpoints.get(&id));
        state.is_some_and(|state| *state != Endpoint::Starting)
    };

    let mut exits = BTreeMap::<_, Vec<_>>::new();
    for event in mesh.events.iter().filter(|event| event.is(EventKind::Exit) && !event.endpoints().any(has_returned)) {
        exits.entry(&*event.services).or_default().push(event);
    }
    exits
}
