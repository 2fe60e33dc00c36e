//! Derives the imports of a link from the offers of its sessions.

use std::sync::Arc;

use starling_proto::{LinkName, Offer, OfferedPort, Offers, ServiceName};
use starling_proxy::links::Terms;

/// A service of a linked mesh that this gateway offers in its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedService {
    /// The link.
    pub link: LinkName,
    /// The service's name in the other mesh.
    pub foreign: ServiceName,
    /// The service's name in this mesh.
    pub local: ServiceName,
    /// The service's ports, without their health.
    pub offer: Offer,
}

/// The offer of each imported service, from the `known` offers and the current ones of each session.
///
/// An import keeps its last offer while both meshes list it, so that its name outlives an outage. If the sessions
/// disagree, the known offer stays.
pub(crate) fn updated(known: &Offers, terms: &Terms, sessions: &[Arc<Offers>]) -> Offers {
    let is_exported =
        |service: &&ServiceName| terms.partner.as_ref().is_some_and(|partner| partner.exports.contains_key(service));
    let offer_of = |service: &ServiceName| {
        let current: Vec<_> = sessions.iter().filter_map(|offers| offers.get(service)).map(without_health).collect();
        let kept = known.get(service).filter(|known| current.is_empty() || current.contains(known));
        Some((service.clone(), kept.or(current.first())?.clone()))
    };
    terms.own.imports.keys().filter(is_exported).filter_map(offer_of).collect()
}

fn without_health(offer: &Offer) -> Offer {
    Offer { ports: offer.ports.iter().map(|port| OfferedPort { is_healthy: false, ..port.clone() }).collect() }
}
