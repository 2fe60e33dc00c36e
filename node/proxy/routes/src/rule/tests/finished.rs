use starling_proto::testing::{DRAINING, UNHEALTHY};
use starling_proto::{CHECK_FAILS_LABEL, Drain, EndpointStatus, STARTING_LABEL, UNCHECKED_LABEL};

use super::*;

/// A split of v1 and v2 with these weights, and the mark of a release that v2 has won.
fn marked(weights: &[u32], annotations: &[(&str, &str)]) -> Route {
    let mark = finished_mark([("orders-v1", 0), ("orders-v2", 100)].into_iter());
    let mut backends = backends(weights);
    backends.push(json!({ "group": "starling.mesh", "kind": "OtherVersions", "name": mark, "weight": 0 }));
    read(&body(&json!([{ "backendRefs": backends }]), annotations)).unwrap()
}

fn finished() -> Route {
    marked(&[0, 100], &[])
}

/// Signed documents hold it.
#[test]
fn mark_is_a_hash_of_names_and_weights() {
    assert_eq!(finished_mark([("orders-v1", 0), ("orders-v2", 100)].into_iter()), "finished-2780bdb39fba00d4");
}

#[test]
fn all_versions_but_the_loser_share_the_requests() {
    let route = finished();
    assert_eq!(route.warnings, []);

    for (running, serving) in [
        (&["v1", "v2"][..], &["v2"][..]),
        (&["v1", "v2", "v3"], &["v2", "v3"]),
        (&["v2", "v3"], &["v2", "v3"]),
        (&["v1", "v3"], &["v3"]),
    ] {
        let choice = Mesh::new(running).try_choose(&route, |_| {}).unwrap();
        assert_eq!(versions_of(&choice), serving);
        assert!(!choice.is_last_resort);
        assert_eq!(choice.may_fail_over, running.contains(&"v1"));
    }
}

#[test]
fn loser_serves_only_while_no_other_instance_is_in_service() {
    let strict = UNHEALTHY.with_strict(true);
    let restarting = DRAINING.with_drain(Drain::Restarting);
    let route = finished();

    for (status, label, is_loser_chosen) in [
        (UNHEALTHY, CHECK_FAILS_LABEL, false),
        (restarting, "other", false),
        (UNHEALTHY, "other", true),
        (UNHEALTHY, STARTING_LABEL, true),
        (EndpointStatus::READY, UNCHECKED_LABEL, true),
        (strict, CHECK_FAILS_LABEL, true),
        (DRAINING, "other", true),
    ] {
        let labels = [("version", "v2"), (label, "true")].into_iter().collect();
        let mut mesh = Mesh::new(&[]);
        mesh.set_endpoints(vec![instance(1, "v1"), Endpoint { status, labels, ..instance(2, "v2") }]);

        let choice = mesh.try_choose(&route, |_| {}).unwrap();
        assert_eq!(route.rules[0].is_demoted(&choice), is_loser_chosen, "{status:?} {label}");
        assert_eq!(versions_of(&choice).contains(&"v1"), is_loser_chosen, "{status:?} {label}");
    }

    assert_eq!(versions_of(&Mesh::new(&["v1"]).try_choose(&route, |_| {}).unwrap()), ["v1"]);
}

#[test]
fn limited_demotion_covers_only_the_instances_until_its_time() {
    let mark = finished_mark([("orders-v1", 0), ("orders-v2", 100)].into_iter());
    let mut backends = backends(&[0, 100]);
    for name in [&*mark, "until-2000-1"] {
        backends.push(json!({ "group": "starling.mesh", "kind": "OtherVersions", "name": name, "weight": 0 }));
    }
    let limited = read(&body(&json!([{ "backendRefs": backends }]), &[])).unwrap();
    assert_eq!((&limited.warnings[..], limited.rules[0].backends.len()), (&[][..], 3));

    let mut mesh = Mesh::new(&[]);
    let deployed = |n, deployed_ms| Endpoint { deployed_ms, ..instance(n, "v1") };
    mesh.set_endpoints(vec![deployed(1, 0), deployed(2, 2_000), deployed(3, 2_001), instance(4, "v2")]);

    for (route, expected) in [(limited, &["n3", "n4"][..]), (finished(), &["n4"])] {
        let choice = mesh.try_choose(&route, |_| {}).unwrap();
        let mut nodes: Vec<_> = choice.cluster.entries().iter().map(|entry| entry.endpoint().spiffe.node()).collect();
        nodes.sort_unstable();
        assert_eq!(nodes, expected);
    }
}

#[test]
fn loser_gets_no_request_that_the_winner_has_failed() {
    let route = finished();
    let mesh = Mesh::new(&["v1", "v2"]);

    let cut_off =
        mesh.try_choose(&route, |options| options.is_unreachable = &|endpoint| endpoint.spiffe.node() != "n49");
    assert_eq!(versions_of(&cut_off.unwrap()), ["v2"]);

    mesh.eject(&mesh.try_choose(&route, |_| {}).unwrap());
    let second = mesh.try_choose(&route, |options| options.failed = Some(1)).unwrap();
    assert_eq!(versions_of(&second), ["v2"]);
    assert!(second.is_last_resort && !second.may_fail_over);
}

#[test]
fn refusals_count_from_the_first_one_until_they_pause() {
    let route = finished();
    let start = Mesh::new(&[]).now;
    let since = |seconds| route.rules[0].on_refusal(start + Duration::from_secs(seconds)).unwrap() - start;

    assert_eq!([0, 4, 8, 60, 61].map(|seconds| since(seconds).as_secs()), [0, 0, 0, 60, 60]);
}

#[test]
fn changed_split_is_an_ordinary_one_with_a_warning() {
    for route in [marked(&[0, 99], &[]), marked(&[0, 100, 0], &[]), marked(&[0, 100], &[("failover", "off")])] {
        assert_eq!(route.warnings.len(), 1);
        assert_eq!(Mesh::new(&["v1"]).try_choose(&route, |_| {}).unwrap_err(), ChoiceError::NoInstance(1));
        assert_eq!(route.rules[0].backends.last().unwrap().to_string(), "other-versions");
    }
}

#[test]
fn request_counts_for_the_version_that_has_served_it() {
    let route = finished();
    let counts = route.rules[0].counts_of(1);

    for (version, backend) in [("v1", "orders-v1"), ("V2", "orders-v2"), ("v3", "other-versions")] {
        assert_eq!(counts.of_endpoint(Some(&instance(1, version))).unwrap().backend, backend);
    }
}

#[test]
fn only_the_loser_is_superseded() {
    let mesh = Mesh::new(&["v1", "v2", "v3"]);
    let orders = mesh.clusters.cluster(&service("orders")).unwrap();

    let labels = [Some("v1"), Some("v2"), Some("v3"), None];
    assert_eq!(
        labels.map(|label| finished().rules[0].supersedes(deployment(label), orders, mesh.now)),
        [true, false, false, false]
    );
}
