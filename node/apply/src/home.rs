//! Checks the declaration of a home against the instances of its service.

use std::collections::BTreeSet;

use starling_admin::{EndpointReport, EndpointState};
use starling_documents::{Document, HOME_KIND, HomeDocument, Refusal, RefusalKind, Store};
use starling_proto::{
    CONTAINER_LABEL, HELD_TCP_LABEL, HELD_WITH_LABEL, Home, Place, REPLICATED_LABEL, VOLUMES_LABEL, clock, nearest,
    node_list,
};

/// Refuses a home that would fail calls.
///
/// `endpoints` are those of the home's service, and empty if the mesh does not know it.
pub fn check_home(home: &HomeDocument, endpoints: &[EndpointReport]) -> Result<(), Refusal> {
    let Home::Places(places) = &home.home else { return Ok(()) };
    let offered: BTreeSet<&Place> = endpoints.iter().map(|endpoint| &endpoint.place).collect();
    if let Some(empty) = places.iter().find(|place| !offered.iter().any(|other| place.matches(other))) {
        return Err(refuse_empty_place(home, empty, &offered));
    }

    if let Some(host) = places.iter().find(|place| has_separate_copies(place, endpoints)) {
        let message = format!("{} has copies with different data on {host}, which would share the calls", home.service);
        return Err(Refusal::new(RefusalKind::Denied, message, "stop or deregister all but one of them first"));
    }

    // A held instance is published as strict, whatever its health check.
    let strict = endpoints.iter().filter(|endpoint| endpoint.strict && !endpoint.is_held());
    let left_out: BTreeSet<&Place> =
        strict.map(|endpoint| &endpoint.place).filter(|place| !home.home.contains(place)).collect();
    if left_out.is_empty() {
        return Ok(());
    }

    let message =
        format!("{}: the home leaves out an instance with a strict check: {}", home.service, node_list(left_out));
    Err(Refusal::new(RefusalKind::Denied, message, "it would get no calls after a failover, so add it to the home"))
}

/// Whether a host has containers with separate volumes, or a container beside another program.
fn has_separate_copies(place: &Place, endpoints: &[EndpointReport]) -> bool {
    let may_have_own_data = |endpoint: &&EndpointReport| {
        let is_opaque = endpoint.all_ports().any(|port| port.protocol.may_be_opaque());
        let is_exempt = endpoint.strict || endpoint.labels.contains_key(REPLICATED_LABEL);
        is_opaque && !is_exempt && endpoint.state != EndpointState::Draining
    };

    let copies = endpoints.iter().filter(|endpoint| endpoint.place == *place).filter(may_have_own_data);
    let data: BTreeSet<_> =
        copies.map(|copy| (copy.labels.contains_key(CONTAINER_LABEL), copy.labels.get(VOLUMES_LABEL))).collect();
    data.len() > 1
}

fn refuse_empty_place(home: &HomeDocument, place: &Place, offered: &BTreeSet<&Place>) -> Refusal {
    let preposition = if matches!(place, Place::Host(_)) { "on" } else { "in" };
    let message = format!("{} has no instance {preposition} {place}", home.service);
    if offered.is_empty() {
        return Refusal::new(RefusalKind::NotFound, message, "it has none elsewhere either, so start one first");
    }

    // A misspelled Service is compared without the cluster ID, which people rarely write.
    let names: Vec<String> = offered.iter().map(|place| without_cluster(place).to_string()).collect();
    let written = without_cluster(place).to_string().to_ascii_lowercase();
    let similar = nearest(&written, names.iter().map(String::as_str));
    let meant = offered.iter().zip(&names).find(|(_, name)| Some(name.as_str()) == similar);

    let suggestion = meant.map_or_default(|(place, _)| format!(" (did you mean {place}?)"));
    Refusal::new(RefusalKind::NotFound, message, format!("places with an instance: {}{suggestion}", node_list(offered)))
}

fn without_cluster(place: &Place) -> Place {
    match place {
        Place::Host(_) => place.clone(),
        Place::Pods { service, .. } => Place::Pods { service: service.clone(), cluster: None },
    }
}

/// Adds the cluster to a Kubernetes Service that names none. Fails if several clusters are possible.
///
/// The clusters of the `declared` home count even without an instance. Otherwise, a command that is repeated while the home
/// is down would move the home to another cluster's copy.
pub fn with_cluster(place: &Place, endpoints: &[EndpointReport], declared: Option<&Home>) -> Result<Place, Refusal> {
    if !matches!(place, Place::Pods { cluster: None, .. }) {
        return Ok(place.clone());
    }

    let mut candidates: BTreeSet<&Place> = endpoints.iter().map(|endpoint| &endpoint.place).collect();
    if let Some(Home::Places(places)) = declared {
        candidates.extend(places);
    }
    candidates.retain(|candidate| *candidate != place && candidate.matches(place));

    if candidates.len() > 1 {
        let message = format!("{place} is ambiguous, because several clusters have that Service");
        return Err(Refusal::new(RefusalKind::Invalid, message, format!("write one of {}", node_list(candidates))));
    }
    Ok(candidates.pop_first().unwrap_or(place).clone())
}

/// The homes that change if `signed` is published. A version that another one replaces does not count.
pub fn changed_homes(present: &Store, signed: &[Document]) -> Vec<HomeDocument> {
    if signed.iter().all(|document| document.name().kind != HOME_KIND) {
        return Vec::new();
    }

    // A mesh without documents has no `Mesh` document yet that would admit the new ones.
    let documents = present.documents().chain(signed).cloned().collect();
    let after = Store::of_trusted(present.domain().clone(), documents, clock::now_secs());

    let before = HomeDocument::declared(present);
    let changed =
        HomeDocument::declared(&after).into_iter().filter(|(service, home)| before.get(service) != Some(home));
    changed.map(|(service, home)| HomeDocument { service, home }).collect()
}

/// The places that do not follow a home yet: an instance inside it is held, or one outside it is not.
pub fn unsettled_places<'e>(home: &Home, endpoints: &'e [EndpointReport]) -> BTreeSet<&'e Place> {
    let mut unsettled = BTreeSet::new();
    for endpoint in endpoints {
        let place = &endpoint.place;
        let is_served = !endpoint.is_held() && !endpoint.labels.contains_key(HELD_TCP_LABEL);
        let has_other_cause = endpoint.labels.contains_key(HELD_WITH_LABEL);
        let is_settled = if home.contains(place) { is_served || has_other_cause } else { endpoint.is_held() };
        if !is_settled {
            unsettled.insert(place);
        }
    }
    unsettled
}

#[cfg(test)]
mod tests {
    use starling_documents::ChangeOptions;
    use starling_manifest::to_manifest;
    use starling_proto::{HELD_LABEL, Protocol, joined};

    use super::*;
    use crate::fixture::{apply, orders, ready_endpoint, store};

    fn endpoint(place: &str) -> EndpointReport {
        EndpointReport { node: place.to_owned(), place: place.parse().unwrap(), ..ready_endpoint() }
    }

    fn labelled(place: &str, label: &str) -> EndpointReport {
        EndpointReport { labels: [(label.to_owned(), "true".to_owned())].into(), ..endpoint(place) }
    }

    fn home(places: &[&str]) -> HomeDocument {
        let places: BTreeSet<Place> = places.iter().map(|place| place.parse().unwrap()).collect();
        HomeDocument { service: orders(), home: if places.is_empty() { Home::Anywhere } else { Home::Places(places) } }
    }

    #[test]
    fn home_whose_places_have_instances_is_accepted() {
        let endpoints = [endpoint("a"), labelled("b", HELD_LABEL), endpoint("shop/db@1")];

        for places in [&["a"][..], &["b"], &["a", "shop/db"], &["shop/db@1"], &[]] {
            assert!(check_home(&home(places), &endpoints).is_ok(), "{places:?}");
        }
        assert!(check_home(&home(&[]), &[]).is_ok());
    }

    #[test]
    fn place_without_an_instance_is_refused_with_the_nearest_one() {
        let endpoints = [endpoint("store-1"), endpoint("shop/db-rw@3fa1c2d9")];

        for (place, message, suggestion) in [
            ("stroe-1", "orders has no instance on stroe-1", " (did you mean store-1?)"),
            ("shop/db-wr", "orders has no instance in shop/db-wr", " (did you mean shop/db-rw@3fa1c2d9?)"),
            ("shop/db-rw@1", "orders has no instance in shop/db-rw@1", " (did you mean shop/db-rw@3fa1c2d9?)"),
            ("STORE-1", "orders has no instance on STORE-1", " (did you mean store-1?)"),
            ("elsewhere", "orders has no instance on elsewhere", ""),
        ] {
            let refusal = check_home(&home(&["store-1", place]), &endpoints).unwrap_err();

            assert_eq!(refusal.message, message);
            assert_eq!(refusal.hint, format!("places with an instance: store-1, shop/db-rw@3fa1c2d9{suggestion}"));
        }
        assert_eq!(check_home(&home(&["a"]), &[]).unwrap_err().message, "orders has no instance on a");
    }

    #[test]
    fn host_with_two_separate_copies_is_refused() {
        let copy = |protocol, labels: &[(&str, &str)]| EndpointReport {
            protocol,
            labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            ..endpoint("a")
        };
        let container = |volumes| copy(Protocol::Detect, &[(CONTAINER_LABEL, "db"), (VOLUMES_LABEL, volumes)]);

        for (other, is_refused) in [
            (copy(Protocol::Tcp, &[]), true),
            (container("second"), true),
            (container("first"), false),
            (copy(Protocol::Tcp, &[(REPLICATED_LABEL, "true")]), false),
            (copy(Protocol::Http, &[]), false),
        ] {
            let endpoints = [container("first"), other];
            assert_eq!(check_home(&home(&["a"]), &endpoints).is_err(), is_refused, "{endpoints:?}");
        }
    }

    #[test]
    fn instance_with_a_strict_check_may_be_left_out_only_if_it_is_held() {
        let standby = [endpoint("a"), EndpointReport { strict: true, ..endpoint("b") }];
        let held = [endpoint("a"), EndpointReport { strict: true, ..labelled("b", HELD_LABEL) }];

        let refusal = check_home(&home(&["a"]), &standby).unwrap_err();
        assert_eq!(refusal.message, "orders: the home leaves out an instance with a strict check: b");
        assert!(check_home(&home(&["a", "b"]), &standby).is_ok());
        assert!(check_home(&home(&["a"]), &held).is_ok());
    }

    #[test]
    fn service_gets_its_cluster_only_if_there_is_exactly_one() {
        for (written, offered, declared, expected) in [
            ("shop/db", &["shop/db@1", "shop/db@1", "shop/copy@2", "a"][..], &[][..], Ok("shop/db@1")),
            ("shop/db", &["shop/db"], &[], Ok("shop/db")),
            ("shop/db", &[], &["shop/db@1"], Ok("shop/db@1")),
            ("shop/db@2", &["shop/db@1", "shop/db@2"], &[], Ok("shop/db@2")),
            ("shop/db", &["shop/db@1", "shop/db@2"], &[], Err("write one of shop/db@1, shop/db@2")),
            ("shop/db", &["shop/db@2"], &["shop/db@1"], Err("write one of shop/db@1, shop/db@2")),
        ] {
            let endpoints: Vec<_> = offered.iter().copied().map(endpoint).collect();
            let place = with_cluster(&written.parse().unwrap(), &endpoints, Some(&home(declared).home));

            let found = place.map(|place| place.to_string()).map_err(|refusal| refusal.hint);
            assert_eq!(found.as_deref().map_err(String::as_str), expected, "{offered:?}");
        }
    }

    #[test]
    fn only_a_home_that_takes_effect_is_a_change() {
        let document = |place| to_manifest(&HomeDocument::name_for(&orders()), &home(&[place]).spec());
        let signed = |store: &Store| store.documents().cloned().collect::<Vec<_>>();
        let empty = store(&[]);
        let first = apply(&empty, &document("a"), &ChangeOptions::default());
        let second = apply(&first, &document("b"), &ChangeOptions::default());

        assert_eq!(changed_homes(&empty, &signed(&first)), [home(&["a"])]);
        assert_eq!(changed_homes(&first, &signed(&second)), [home(&["b"])]);
        assert!(changed_homes(&second, &signed(&second)).is_empty());
        assert!(changed_homes(&second, &signed(&first)).is_empty());
    }

    #[test]
    fn home_is_settled_when_exactly_its_instances_serve() {
        let endpoints = [endpoint("serves"), labelled("held", HELD_LABEL), labelled("held-tcp", HELD_TCP_LABEL)];
        let unsettled = |places: &[&str]| joined(unsettled_places(&home(places).home, &endpoints));

        assert_eq!(unsettled(&["serves"]), "held-tcp");
        assert_eq!(unsettled(&["held"]), "held, held-tcp, serves");
        assert_eq!(unsettled(&[]), "held, held-tcp");
    }
}
