mod finished;

use serde_json::{Value, json};
use starling_balancing::Outcome;
use starling_proto::testing::endpoint;
use starling_proto::version::Deployment;

use super::*;
use crate::Route;
use crate::testing::{body, read, rng, service};

/// `orders` with one instance of each version, at a time that the test sets.
struct Mesh {
    clusters: Clusters,
    now: Instant,
}

impl Mesh {
    #[allow(clippy::disallowed_methods, reason = "the origin of the test's time")]
    fn new(versions: &[&str]) -> Self {
        let now = Instant::now();
        let mut mesh = Self { clusters: Clusters::new(now), now };
        mesh.set(versions);
        mesh
    }

    fn set(&mut self, versions: &[&str]) {
        let instances: Vec<_> = versions.iter().map(|version| (version.as_bytes()[1], *version)).collect();
        self.set_instances(&instances);
    }

    /// Each instance is the number of its node, and its version.
    fn set_instances(&mut self, instances: &[(u8, &str)]) {
        self.set_endpoints(instances.iter().map(|&(node, version)| instance(node, version)).collect());
    }

    fn set_endpoints(&mut self, endpoints: Vec<Endpoint>) {
        let services = [(service("orders"), endpoints.into())].into();
        self.clusters = self.clusters.rebuild(&services, self.now);
    }

    /// Fails requests to the only instance of this backend until its circuit breaker opens.
    fn eject(&self, choice: &Choice) {
        let pick = || choice.cluster.pick(&[], |_| false, &mut rng(), self.now).unwrap();
        assert!((0..10).any(|_| pick().finish(Outcome::Failure, self.now).is_some()));
    }

    fn try_choose(&self, route: &Route, change: impl FnOnce(&mut ChoiceOptions<'_>)) -> Result<Choice, ChoiceError> {
        let mut options = ChoiceOptions {
            is_transit: &|_| false,
            parent: &service("orders"),
            caller: None,
            clusters: &self.clusters,
            parent_cluster: self.clusters.cluster(&service("orders")),
            is_unreachable: &|_| false,
            key: None,
            version: None,
            is_safe: true,
            failed: None,
            now: self.now,
        };
        change(&mut options);
        route.rules[0].choose(&options, &mut rng())
    }

    fn of_user(&self, route: &Route, user: &str) -> Choice {
        let key = StickyKey::User(KeyHash::of(user.as_bytes()));
        self.try_choose(route, |options| options.key = Some(key)).unwrap()
    }

    /// The backends of 2,000 users.
    fn of_users(&self, route: &Route) -> Vec<usize> {
        (0..2_000).map(|user| self.of_user(route, &format!("user{user}")).index).collect()
    }
}

fn instance(node: u8, version: &str) -> Endpoint {
    Endpoint { labels: [("version", version)].into_iter().collect(), ..endpoint("orders", node) }
}

fn backends(weights: &[u32]) -> Vec<Value> {
    let backend =
        |(at, weight): (usize, &u32)| json!({ "name": format!("orders-v{}", at + 1), "port": 80, "weight": weight });
    weights.iter().enumerate().map(backend).collect()
}

fn split(weights: &[u32], annotations: &[(&str, &str)]) -> Route {
    read(&body(&json!([{ "backendRefs": backends(weights) }]), annotations)).unwrap()
}

fn count(chosen: &[usize], index: usize) -> usize {
    chosen.iter().filter(|chosen_index| **chosen_index == index).count()
}

fn deployment(label: Option<&str>) -> Deployment<'_> {
    Deployment { label, time_ms: 0 }
}

/// Nodes of all versions must agree on these.
#[test]
fn sticky_choice_is_that_of_the_specified_hash() {
    let mesh = Mesh::new(&["v1", "v2"]);
    for (user, weights, index) in [("alice", [75, 25], 0), ("alice", [50, 50], 1), ("user41", [95, 5], 1)] {
        assert_eq!(mesh.of_user(&split(&weights, &[]), user).index, index, "{user} {weights:?}");
    }
}

#[test]
fn no_user_leaves_a_version_whose_weight_grows() {
    let mesh = Mesh::new(&["v1", "v2"]);
    let [five, ten] = [[95, 5], [90, 10]].map(|weights| mesh.of_users(&split(&weights, &[])));
    assert!((75..125).contains(&count(&five, 1)) && (165..235).contains(&count(&ten, 1)));
    assert!(five.iter().zip(&ten).all(|(before, after)| before <= after));
}

#[test]
fn users_of_a_dead_backend_get_their_second_choice_and_return_step_by_step() {
    let mut mesh = Mesh::new(&["v1", "v2", "v3"]);
    let route = split(&[60, 20, 20], &[]);
    let usual = mesh.of_users(&route);
    mesh.set(&["v1", "v2"]);
    let during = mesh.of_users(&route);
    assert!(usual.iter().zip(&during).all(|(before, now)| *now != 2 && (before == now || *before == 2)));
    mesh.now += Duration::from_mins(5);
    assert_eq!(mesh.of_users(&route), during);
    mesh.set(&["v1", "v2", "v3"]);
    mesh.now += Duration::from_secs(15);
    let half = count(&mesh.of_users(&route), 2) as f64 / count(&usual, 2) as f64;
    assert!((0.4..0.6).contains(&half), "{half}");
    mesh.now += Duration::from_secs(15);
    assert_eq!(mesh.of_users(&route), usual);
}

#[test]
fn main_backend_gets_its_share_back_at_once() {
    let mut mesh = Mesh::new(&["v2"]);
    let route = split(&[95, 5], &[]);
    for _ in 0..2 {
        assert_eq!(count(&mesh.of_users(&route), 1), 2_000);
        mesh.now += Duration::from_mins(1);
    }
    mesh.set(&["v1", "v2"]);
    assert!(count(&mesh.of_users(&route), 1) < 125);
}

#[test]
fn backend_with_open_circuit_breakers_gets_only_probes() {
    let mut mesh = Mesh::new(&["v1", "v2"]);
    let route = split(&[50, 50], &[]);
    let finish = |mesh: &Mesh, choice: &Choice, outcome| {
        choice.cluster.pick(&[], |_| false, &mut rng(), mesh.now).unwrap().finish(outcome, mesh.now);
    };
    let failures = (0..100).take_while(|_| {
        let choice = mesh.of_user(&route, "alice");
        finish(&mesh, &choice, if choice.index == 1 { Outcome::Failure } else { Outcome::Success });
        choice.index == 1
    });
    assert_eq!(failures.count(), 5);
    mesh.now += Duration::from_secs(2);
    let post = |options: &mut ChoiceOptions<'_>| {
        (options.key, options.is_safe) = (Some(StickyKey::User(KeyHash::of(b"alice"))), false);
    };
    assert_eq!(mesh.try_choose(&route, post).unwrap().index, 0, "a probe that fails could not be repeated");
    let probe = mesh.of_user(&route, "alice");
    assert_eq!((probe.index, probe.is_probe, mesh.of_user(&route, "alice").index), (1, true, 0));
    mesh.now += UNREPEATABLE_PROBE_INTERVAL;
    let probe = mesh.try_choose(&route, post).unwrap();
    assert!(probe.is_probe, "a service that gets only POST recovers, too");
    finish(&mesh, &probe, Outcome::Success);
    mesh.now += Duration::from_secs(30);
    assert_eq!(mesh.of_user(&route, "alice").index, 1);
}

#[test]
fn weight_zero_is_never_used() {
    let mesh = Mesh::new(&["v1"]);
    let pinned = |options: &mut ChoiceOptions<'_>| options.version = Some(b"v1");
    assert!(matches!(mesh.try_choose(&split(&[0, 1], &[]), pinned), Err(ChoiceError::NoInstance(1))));
    assert_eq!(mesh.try_choose(&split(&[0], &[("standby", "orders-v1")]), |_| {}).unwrap_err(), ChoiceError::NoBackend);
}

#[test]
fn without_failover_the_share_of_a_dead_backend_fails() {
    let mesh = Mesh::new(&["v1", "v3"]);
    let route = split(&[50, 50], &[("failover", "off"), ("standby", "orders-v3")]);
    let alice = mesh.try_choose(&route, |options| options.key = Some(StickyKey::User(KeyHash::of(b"alice"))));
    assert!(matches!(alice, Err(ChoiceError::NoInstance(1))), "{alice:?}");
}

#[test]
fn standby_is_used_only_while_all_others_are_dead() {
    let mut mesh = Mesh::new(&["v2", "v3"]);
    let route = split(&[50, 50], &[("standby", "orders-v3")]);
    assert_eq!(count(&mesh.of_users(&route), 1), 2_000);
    mesh.set(&["v3"]);
    assert_eq!(count(&mesh.of_users(&route), 2), 2_000);
}

#[test]
fn version_of_the_call_chain_is_used_if_it_can_serve() {
    let mut mesh = Mesh::new(&["v1", "v2"]);
    let route = split(&[999_999, 1], &[]);
    let pinned = |mesh: &Mesh, version: &'static [u8]| {
        mesh.try_choose(&route, |options| options.version = Some(version)).unwrap().index
    };
    assert_eq!((pinned(&mesh, b"v2"), pinned(&mesh, b"v9")), (1, 0));
    mesh.set(&["v1"]);
    assert_eq!(pinned(&mesh, b"v2"), 0);
}

#[test]
fn editor_sends_only_callers_of_the_own_namespace_to_another_one() {
    let route =
        read(&body(&json!([{ "backendRefs": [{ "name": "pay", "namespace": "bank", "port": 80 }] }]), &[])).unwrap();
    let backend = &route.rules[0].backends[0];
    assert_eq!(
        [Some("web"), Some("web.bank"), None].map(|caller| backend.is_for(caller.map(service).as_ref())),
        [true, false, false]
    );
    assert_eq!(Mesh::new(&[]).try_choose(&route, |_| {}).unwrap_err(), ChoiceError::Forbidden);
}

#[test]
fn effective_shares_are_those_that_requests_get() {
    let annotations = [&[][..], &[("failover", "off")], &[("standby", "orders-v3")]];
    for (annotations, running) in
        annotations.into_iter().flat_map(|annotation| (1..8).map(move |running| (annotation, running)))
    {
        let is_running = |index: usize| running & (1 << index) != 0;
        let versions: Vec<_> =
            (0..3).filter(|index| is_running(*index)).map(|index| ["v1", "v2", "v3"][index]).collect();
        let mesh = Mesh::new(&versions);
        let route = split(&[60, 30, 10], annotations);

        let choose = |user: usize| {
            let key = StickyKey::User(KeyHash::of(user.to_string().as_bytes()));
            match mesh.try_choose(&route, |options| options.key = Some(key)) {
                Ok(Choice { index, .. }) | Err(ChoiceError::NoInstance(index)) => index,
                Err(error) => panic!("{error:?}"),
            }
        };
        let chosen: Vec<_> = (0..2_000).map(choose).collect();

        for (index, share) in route.rules[0].effective_shares(None, is_running).into_iter().enumerate() {
            let measured = count(&chosen, index) as f64 / 2_000.0;
            assert!((measured - share).abs() < 0.04, "{annotations:?} {versions:?} {index}: {measured} {share}");
        }
    }
}

/// As `starling split` writes it.
fn promoted(weights: &[u32], annotations: &[(&str, &str)]) -> Route {
    let mut backends = backends(weights);
    backends.push(json!({ "group": "starling.mesh", "kind": "OtherVersions", "name": "other-versions", "weight": 0 }));
    read(&body(&json!([{ "backendRefs": backends }]), annotations)).unwrap()
}

fn versions_of(choice: &Choice) -> Vec<&str> {
    let mut versions: Vec<_> =
        choice.cluster.entries().iter().filter_map(|entry| entry.endpoint().labels.get("version")).collect();
    versions.sort_unstable();
    versions
}

#[test]
fn unnamed_versions_serve_only_while_no_weighted_one_runs() {
    let route = promoted(&[0, 100], &[]);
    assert_eq!(route.warnings, []);

    for (running, serving) in [(&["v1", "v2", "v3"][..], &["v2"][..]), (&["v1", "v3", "v4"], &["v3", "v4"])] {
        assert_eq!(versions_of(&Mesh::new(running).try_choose(&route, |_| {}).unwrap()), serving);
    }
}

#[test]
fn retired_version_and_plain_route_get_no_fallback() {
    for (route, running) in [
        (promoted(&[0, 100], &[]), "v1"),
        (split(&[0, 100], &[]), "v3"),
        (promoted(&[0, 100], &[("failover", "off")]), "v3"),
    ] {
        let error = Mesh::new(&[running]).try_choose(&route, |_| {}).unwrap_err();
        assert!(matches!(error, ChoiceError::NoInstance(1)), "{error:?}");
    }
}

#[test]
fn request_that_misses_the_last_promoted_instance_goes_to_the_next_version() {
    let route = promoted(&[0, 100], &[]);
    assert!(!Mesh::new(&["v1", "v2"]).try_choose(&route, |_| {}).unwrap().may_fail_over);

    let mesh = Mesh::new(&["v2", "v3"]);
    assert!(mesh.try_choose(&route, |_| {}).unwrap().may_fail_over);
    assert_eq!(versions_of(&mesh.try_choose(&route, |options| options.failed = Some(1)).unwrap()), ["v3"]);
}

/// The refusals of a stopping instance can open its circuit breaker before gossip reports the stop.
#[test]
fn request_that_misses_an_ejected_promoted_instance_goes_to_the_next_version() {
    let route = promoted(&[0, 100], &[]);
    let mesh = Mesh::new(&["v2", "v3"]);
    mesh.eject(&mesh.try_choose(&route, |_| {}).unwrap());

    let first = mesh.try_choose(&route, |_| {}).unwrap();
    assert_eq!(versions_of(&first), ["v2"]);
    assert!(first.is_last_resort && first.may_fail_over);

    let second = mesh.try_choose(&route, |options| options.failed = Some(first.index)).unwrap();
    assert_eq!(versions_of(&second), ["v3"]);
    assert!(!second.may_fail_over);
}

#[test]
fn next_version_does_not_inherit_the_circuit_breaker_of_the_instance_that_it_replaces() {
    let route = promoted(&[0, 100], &[]);
    let mut mesh = Mesh::new(&["v2"]);
    mesh.eject(&mesh.try_choose(&route, |_| {}).unwrap());

    mesh.set_instances(&[(b'2', "v3"), (b'9', "v2")]);

    assert_eq!(versions_of(&mesh.try_choose(&route, |options| options.failed = Some(1)).unwrap()), ["v3"]);
}

#[test]
fn split_supersedes_a_version_that_it_has_retired_or_that_has_a_weighted_rival() {
    for (route, running, expected) in [
        (promoted(&[95, 5], &[]), &["v1", "v2"][..], true),
        (split(&[95, 5], &[]), &["v1", "v2"], true),
        (promoted(&[0, 100], &[]), &["v1"], true),
        (promoted(&[100, 0], &[]), &["v1", "v2"], false),
        (promoted(&[95, 5], &[]), &["v1"], false),
    ] {
        let mesh = Mesh::new(running);
        let orders = mesh.clusters.cluster(&service("orders")).unwrap();
        assert_eq!(
            route.rules[0].supersedes(deployment(Some("v1")), orders, mesh.now),
            expected,
            "{running:?} {route:?}"
        );
    }

    // A rule for testers is no split.
    let mesh = Mesh::new(&["v1", "v2"]);
    let orders = mesh.clusters.cluster(&service("orders")).unwrap();
    assert!(!split(&[1], &[]).rules[0].supersedes(deployment(Some("v2")), orders, mesh.now));
}

#[test]
fn version_whose_containers_have_not_passed_their_check_is_the_last_resort() {
    let labels = [("version", "v1"), (starling_proto::UNCHECKED_LABEL, "true")].into_iter().collect();
    let unchecked = Endpoint { tier: 1, labels, ..instance(1, "v1") };
    let route = split(&[99, 1], &[]);

    for (endpoints, expected) in [(vec![unchecked.clone(), instance(2, "v2")], "v2"), (vec![unchecked], "v1")] {
        let mut mesh = Mesh::new(&[]);
        mesh.set_endpoints(endpoints);
        for _ in 0..20 {
            assert_eq!(versions_of(&mesh.try_choose(&route, |_| {}).unwrap()), [expected]);
        }
    }
}
