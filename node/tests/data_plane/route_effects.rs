//! Commands print what requests get, and refuse changes that would not do what they say.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use starling_proto::testing::sample;

use super::backend::{Backend, closed_port};
use super::client::{get, with_headers};
use super::nodes::{CommandOutput, TestMesh, TestNode, eventually};
use super::routes::{fixed_versions, of_user, route, text};
use crate::seed::Seed;

const TO_V1: &str = "{ backendRefs: [{ name: orders-v1, port: 80 }] }";
const BY_USER: &str = "starling.mesh/split-by: 'header:x-user-id'";
/// Users of one measurement. Their hashes are fixed, so no result is random.
const USERS: u32 = 100;

fn named(name: &str, route: &str) -> String {
    route.replacen("name: orders", &format!("name: {name}"), 1)
}

#[tokio::test]
async fn rollback_that_a_trial_would_mask_fails() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let signed = mesh.path("rollback.signed").display().to_string();
    mesh.signed(&web, &format!("split orders v1=100 v2=0 --out {signed}")).await.succeeds();
    web.starling(&format!("apply -f {signed}")).await.succeeds();
    let file = web.starling("get HTTPRoute orders -o yaml").await.succeeds().stdout;
    mesh.signed(&web, "split orders v1=0 v2=100 --for 1h").await.succeeds();

    mesh.signed(&web, "split orders v1=100 v2=0").await.fails(5, "is on trial");
    mesh.apply_text(&web, &file).await.fails(5, "is on trial");

    mesh.signed(&web, "split orders v1=100 v2=0 --force").await.succeeds();
    assert_eq!(text(&web.call(get("/")).await), "v1");
}

#[tokio::test]
async fn quota_that_a_trial_would_mask_fails_also_as_a_signed_file() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let quota = |requests: u32| {
        mesh.file(&format!(
            "apiVersion: starling/v1\nkind: Quota\nmetadata: {{ name: orders }}\n\
             spec: {{ service: orders, limits: [{{ requests: {requests}, per: second }}] }}\n"
        ))
    };
    let signed = mesh.path("quota.signed").display().to_string();
    mesh.signed(&web, &format!("apply -f {} --out {signed}", quota(100))).await.succeeds();
    web.starling(&format!("apply -f {signed}")).await.succeeds();
    mesh.signed(&web, &format!("apply -f {} --for 1h", quota(1))).await.succeeds();

    web.starling(&format!("apply -f {signed}")).await.fails(5, "is on trial");
    mesh.signed(&web, &format!("apply -f {}", quota(100))).await.fails(5, "is on trial");
}

#[tokio::test]
async fn split_to_an_absent_version_fails_and_names_the_versions() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;

    let refused = mesh.signed(&web, "split orders v0=95 v2=5").await;
    refused.fails(5, "orders-v0 cannot take its 95%: it has no instance; the result would be orders-v2 100%");
    refused.fails(5, "the versions of orders are: v1, v2");

    let forced = mesh.signed(&web, "split orders v0=95 v2=5 --force").await.succeeds();
    assert!(
        forced.stderr.contains("effect: orders, all requests: orders-v0 95%, orders-v2 5%; for now orders-v2 100%"),
        "{forced:?}"
    );
    assert!(web.starling("why orders").await.succeeds().stdout.contains("orders-v2 100%"));
}

#[tokio::test]
async fn route_that_would_fail_a_working_service_is_refused() {
    let (mesh, [one, _two, web]) = fixed_versions("").await;
    for (rule, cause) in [
        ("{ timeouts: { request: 2s } }", "500 no-backend"),
        ("{ backendRefs: [{ name: orders-v1, port: 8080 }] }", "the port of orders is 80"),
    ] {
        let file = route("orders", "", rule);
        let plan = one.starling(&format!("plan -f {}", mesh.file(&file))).await.succeeds();
        assert!(plan.stderr.contains("`apply` needs --force"), "{plan:?}");
        mesh.apply_text(&web, &file).await.fails(5, cause);
    }

    let testers =
        "{ matches: [{ headers: [{ name: x-test, value: '1' }] }], backendRefs: [{ name: orders-v2, port: 80 }] }";
    let applied = mesh.apply_text(&web, &route("orders", "", testers)).await.succeeds();
    assert!(applied.stderr.contains("warning: requests that match no rule get 404 no-route"), "{applied:?}");
}

#[tokio::test]
async fn rollback_fails_while_a_second_route_leads_to_all_versions() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let api = "{ matches: [{ path: { value: /api } }], backendRefs: [{ name: orders, port: 80 }] }";
    mesh.signed(&web, "split orders v1=50 v2=50").await.succeeds();
    mesh.apply_text(&web, &named("api", &route("orders", "", api))).await.succeeds();

    let refused = mesh.signed(&web, "split orders v1=100 v2=0").await;
    refused.fails(5, "orders-v2 would get requests at weight 0: rule 1 of HTTPRoute default/api");
}

#[tokio::test]
async fn rollback_to_a_version_that_cannot_serve_or_with_a_misspelled_name_fails() {
    let mesh = TestMesh::new();
    let old = "labels = { version = \"v1\" }\nhealth = { http = \"/\", interval = \"100ms\" }\n";
    let _old = mesh.node("orders-1").offers("orders", closed_port()).with(old).start();
    let new = mesh.node("orders-2").offers("orders", Backend::fixed("v2").await.address);
    let new = new.with("labels = { version = \"v2\" }\n").start();
    eventually("both instances", || new.endpoints("orders").len() == 2).await;
    new.wait_for_endpoints("orders", 1).await;
    mesh.signed(&new, "split orders v1=0 v2=100").await.succeeds();

    mesh.signed(&new, "split orders v1=100 v2=0").await.fails(5, "orders-v1 cannot take its 100%");
    mesh.signed(&new, "split orders v1=1 vv2=0").await.fails(5, "no version vv2, and orders-v2 would keep its weight");
}

#[tokio::test]
async fn split_takes_the_weight_from_each_entry_of_a_backend_and_apply_warns_of_lost_keys() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let twice = "{ backendRefs: [{ name: orders-v1, port: 80 }, { name: orders-v1, port: 80 }] }";
    mesh.apply_text(&web, &route("orders", BY_USER, twice)).await.succeeds();

    let split = mesh.signed(&web, "split orders v1=0 v2=1").await.succeeds();
    assert!(split.stderr.contains("all requests: orders-v2 100%"), "{split:?}");

    let applied = mesh.apply_text(&web, &route("orders", "", TO_V1)).await.succeeds();
    assert!(applied.stderr.contains("loses starling.mesh/split-by"), "{applied:?}");
}

#[tokio::test]
async fn deletion_that_leaves_requests_without_a_rule_fails() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let cart = "{ matches: [{ path: { value: /cart } }], backendRefs: [{ name: orders-v2, port: 80 }] }";
    mesh.apply_text(&web, &route("orders", "", TO_V1)).await.succeeds();
    mesh.apply_text(&web, &named("cart", &route("orders", "", cart))).await.succeeds();

    mesh.signed(&web, "delete HTTPRoute orders").await.fails(5, "404 no-route");
    mesh.signed(&web, "delete HTTPRoute cart").await.succeeds();
    mesh.signed(&web, "delete HTTPRoute orders").await.succeeds();
}

#[tokio::test]
async fn deletion_on_trial_prints_its_effect_when_it_is_repeated_or_confirmed() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    mesh.apply_text(&web, &route("orders", "", TO_V1)).await.succeeds();

    for _ in 0..2 {
        let deleted = mesh.signed(&web, "delete HTTPRoute orders --for 1h --on orders-1").await.succeeds();
        assert!(deleted.stderr.contains("effect on other hosts: orders, all requests: orders-v1 100%"), "{deleted:?}");
    }

    let confirmed = mesh.signed(&web, "confirm --force").await.succeeds();
    assert!(confirmed.stderr.contains("effect: orders, all requests: any instance"), "{confirmed:?}");
}

#[tokio::test]
async fn undo_reverts_a_split_once() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v1=100 v2=0").await.succeeds();

    for undo in ["undo", "undo HTTPRoute orders"] {
        mesh.signed(&web, "split orders v1=0 v2=100").await.succeeds();
        mesh.signed(&web, undo).await.succeeds();
        assert_eq!(text(&web.call(get("/")).await), "v1");
    }
    mesh.signed(&web, "undo").await.fails(4, "nothing is on trial");
}

#[tokio::test]
async fn route_for_the_name_of_another_port_is_refused() {
    let mesh = TestMesh::new();
    let main = Backend::fixed("main").await;
    let admin = Backend::fixed("admin").await;
    let node = mesh.node("orders-1").offers("orders", main.address).offers("orders-admin", admin.address).start();
    node.wait_for_endpoints("orders-admin", 1).await;

    let file = route("orders", "", "{ backendRefs: [{ name: orders, port: 80 }] }");
    let with_name = |name: &str| file.replace("kind: Service,", &format!("kind: Service, sectionName: {name},"));
    mesh.apply_text(&node, &with_name("admin")).await.fails(1, "name the parent orders-admin");
    mesh.apply_text(&node, &with_name("http")).await.succeeds();
}

#[tokio::test]
async fn first_of_header_names_that_differ_in_case_counts() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let testers = "{ matches: [{ headers: [{ name: X-Test, value: one }, { name: x-test, value: two }] }], \
                   backendRefs: [{ name: orders-v2, port: 80 }] }";
    mesh.apply_text(&web, &route("orders", "", &format!("{testers}, {TO_V1}"))).await.succeeds();

    assert_eq!(text(&web.call(with_headers(get("/"), &[("x-test", "one")])).await), "v2");
}

#[tokio::test]
async fn converted_route_of_linkerd_serves_requests() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let linkerd = route("orders", "", "{ timeouts: { request: 1m } }")
        .replace("gateway.networking.k8s.io/v1", "policy.linkerd.io/v1beta3")
        .replace("group: ''", "group: core, port: 80");
    let converted = web.starling(&format!("convert -f {}", mesh.file(&linkerd))).await.succeeds();
    assert_eq!(converted.stderr, "");

    mesh.apply_text(&web, &converted.stdout).await.succeeds();
    text(&web.call(get("/")).await);
}

/// A command, with the file that it applies.
#[derive(Debug, Clone)]
struct Step {
    command: String,
    file: Option<String>,
}

fn step() -> impl Strategy<Value = Step> {
    // No instance has the version v3.
    let weights =
        (prop::sample::select(&[0, 30, 100][..]), prop::sample::select(&[0, 70][..]), prop::bool::weighted(0.2));
    let options =
        prop::sample::select(&["", "", " --force", " --for 1h", " --for 1h --force", " --for 1h --on orders-1"][..]);
    let name = prop::sample::select(&["orders", "orders", "second"][..]);

    (0..8, weights, options, name).prop_map(|(kind, (v1, v2, has_v3), options, name)| {
        let v3 = if has_v3 { 50 } else { 0 };
        let backends = [("v1", v1), ("v2", v2), ("v3", v3)]
            .map(|(version, weight)| format!("{{ name: orders-{version}, port: 80, weight: {weight} }}"));
        let file = named(name, &route("orders", BY_USER, &format!("{{ backendRefs: [{}] }}", backends.join(", "))));

        let (command, file) = match kind {
            0..=2 => (format!("split orders v1={v1} v2={v2} v3={v3} --by header:x-user-id{options}"), None),
            3 | 4 => (format!("apply{options} -f"), Some(file)),
            5 => (format!("undo HTTPRoute {name}"), None),
            6 => (if has_v3 { "undo" } else { "confirm --force" }.to_owned(), None),
            _ => (format!("delete HTTPRoute {name}{options}"), None),
        };
        Step { command, file }
    })
}

/// Checks the line of the effect that concerns the caller.
async fn assert_distributed_as_printed(web: &TestNode, output: &CommandOutput, steps: &[Step]) {
    let effect = output.stderr.lines().rfind(|line| line.starts_with("effect")).expect("the effect is printed");
    let destination = effect.split_once("requests: ").unwrap().1;
    let printed = destination.rsplit("; for now ").next().unwrap().split(" (").next().unwrap();

    if printed.starts_with("no usable instance") || printed == "500 no-backend" {
        assert!(web.call(get("/")).await.status.is_server_error(), "{effect} after {steps:#?}");
        return;
    }

    let mut measured: BTreeMap<String, f64> = BTreeMap::new();
    for user in 0..USERS {
        let response = web.call(of_user(&format!("user{user}"))).await;
        *measured.entry(format!("orders-{}", text(&response))).or_default() += 100.0 / f64::from(USERS);
    }

    if printed == "any instance" {
        let why = web.starling("why orders GET / -o json").await.json();
        assert!(why["route"].is_null(), "{effect} after {steps:#?}");
        return;
    }

    let shares: BTreeMap<_, _> = printed.split(", ").map(|part| part.split_once(' ').unwrap()).collect();
    assert!(measured.keys().eq(shares.keys()), "{effect}, but {measured:?} after {steps:#?}");
    for (backend, share) in shares {
        let share: f64 = share.trim_end_matches('%').parse().unwrap();
        assert!((measured[backend] - share).abs() < 12.0, "{effect}, but {measured:?} after {steps:#?}");
    }
}

#[tokio::test]
async fn requests_are_distributed_as_each_successful_command_prints() {
    let seed = Seed::from_environment();
    let mut runner = match seed.value {
        Some(value) => TestRunner::new(Config { rng_seed: RngSeed::Fixed(value), ..Config::default() }),
        None => TestRunner::deterministic(),
    };

    for _ in sample(0..3) {
        let steps = prop::collection::vec(step(), 30).new_tree(&mut runner).unwrap().current();
        let (mesh, [_one, _two, web]) = fixed_versions("").await;
        let mut last_success = None;

        for (index, Step { command, file }) in steps.iter().enumerate() {
            let file = file.as_ref().map_or_default(|text| format!(" {}", mesh.file(text)));
            let output = mesh.signed(&web, &format!("{command}{file}")).await;
            if output.code == Some(0) {
                last_success = Some(output);
            }

            // A command that fails changes nothing.
            if let Some(output) = &last_success {
                assert_distributed_as_printed(&web, output, &steps[..=index]).await;
            }
        }
        assert!(last_success.is_some());
    }
}
