//! Links that are down, and imports that the other mesh does not serve.

use super::Diagnosis;
use super::problem::{Cause, Evidence, Finding, MeshProblem};
use crate::{EndpointId, Event, EventKind, LinkReport, LinkState};

impl Diagnosis<'_> {
    /// The reason why an endpoint is unhealthy; `None` unless the endpoint is an import.
    pub(super) fn of_import(&self, service: &str, id: &EndpointId) -> Option<Finding> {
        let LinkReport { name, state, gateways, .. } = self.mesh.catalog.link_of(service)?;
        let gateway = gateways.iter().find(|gateway| gateway.node == id.node)?;

        let (kind, text) = match (state, &gateway.state) {
            (LinkState::Down, _) => (Cause::Partition, format!("the link {name} is down")),
            (_, LinkState::Down) => (Cause::Partition, format!("host {} has lost the link {name}", id.node)),
            _ => (Cause::HealthCheck, format!("the link {name} leads to no healthy instance")),
        };
        let seconds = self.mesh.program(service, id).map_or(0, |program| program.instance.unhealthy_for);
        Some(Finding::new(kind, self.mesh.now.saturating_sub(seconds), text, Evidence::Service(service.to_owned())))
    }

    /// Links that are down and have no import whose problem would name them.
    pub(super) fn of_links(&self) -> impl Iterator<Item = MeshProblem> {
        let catalog = &self.mesh.catalog;
        let has_import = |link: &LinkReport| {
            let offered = catalog.services.iter().filter(|(_, service)| !service.endpoints.is_empty());
            offered.filter_map(|(name, _)| catalog.link_of(name)).any(|other| other.name == link.name)
        };

        catalog.links.iter().filter(move |link| link.state == LinkState::Down && !has_import(link)).filter_map(|link| {
            let subject = format!("link {}", link.name);
            // Only the text of an event names the link. Events are stored, so that text must not change.
            let is_loss = |event: &&Event| event.is(EventKind::LinkDown) && event.text.ends_with(&subject);
            let since =
                self.mesh.events.iter().rfind(is_loss).map_or(self.start_of_history(), |event| event.at / 1_000);

            let evidence =
                link.gateways.first().map_or(Evidence::Policy, |gateway| Evidence::Member(gateway.node.clone()));
            let fault = Finding::new(Cause::Partition, since, link.problem.clone()?.cause, evidence);
            Some(MeshProblem::without_service(subject, "is down", fault))
        })
    }
}
