//! The routes and policies of a mesh, as they will be after a change.

use std::collections::BTreeSet;
use std::sync::Arc;

use starling_documents::{Refusal, RefusalKind, Store};
use starling_manifest::Manifest;
use starling_policy::Policies;
use starling_proto::clock;
use starling_routes::{Authorizer, Fault, OfferedPorts, Route, RouteTable, Rule};

/// The routes and faults of a store, without the faults that have expired by this machine's clock.
pub fn table_of(store: &Store) -> RouteTable {
    let periods = store.effective_of(starling_routes::FAULT_KIND).filter_map(|found| Fault::period(found.document));
    let running: BTreeSet<_> =
        periods.filter(|period| period.until > clock::now_millis()).map(|period| period.id).collect();
    RouteTable::default().updated(store, |id| running.contains(&id))
}

/// Builds an authorizer that decides as the mesh would after `manifests` are applied.
pub fn authorizer(store: Option<&Store>, manifests: &[Manifest], offered: OfferedPorts) -> Authorizer {
    let mut policies = store.map_or_default(Policies::of_store);
    for policy in manifests.iter().filter_map(Manifest::policy) {
        policies = policies.with(policy.clone());
    }

    let routes = store.map_or_else(RouteTable::default, |store| {
        table_of(store).with(manifests.iter().filter_map(|manifest| manifest.route(store, None)))
    });

    Authorizer::new(policies, routes, offered)
}

/// Refuses a new version of a route whose signer, unlike the present one, has no rights for a backend.
///
/// Without those rights, only callers of one namespace (`only_for`) are sent to the backend, so all other callers would lose
/// it.
pub fn check_rights(present: &Store, routes: &[(&Manifest, Arc<Route>)]) -> Result<(), Refusal> {
    let limited = routes.iter().flat_map(|(manifest, route)| {
        let backends = route.rules.iter().flat_map(Rule::destinations);
        backends.filter(|backend| backend.only_for.is_some()).map(move |backend| (manifest, route, backend))
    });

    let table = std::cell::LazyCell::new(|| table_of(present));
    for (manifest, route, backend) in limited {
        let present_rules = table.routes().filter(|known| known.name == route.name).flat_map(|known| &known.rules);
        let mut before = present_rules.flat_map(Rule::destinations);
        if before.any(|previous| previous.service == backend.service && previous.only_for.is_none()) {
            let cause = format!("callers of other namespaces would no longer reach {backend}");
            let hint =
                format!("sign with a key that has rights in {}, too; --force applies it", backend.service.namespace());
            return Err(Refusal::new(RefusalKind::Denied, manifest.describe(&backend.key, &cause, ""), hint));
        }
    }
    Ok(())
}
