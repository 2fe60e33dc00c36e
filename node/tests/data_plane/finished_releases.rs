//! A finished split on a running mesh: later deployments, returns to the loser, and restarts of the winner.

use std::collections::BTreeSet;
use std::time::Instant;

use starling_proto::departure::RETURN_TIMEOUT;

use super::backend::{Backend, closed_port};
use super::client::{expect, expect_head, get, post, send_bytes};
use super::nodes::{TestMesh, TestNode, eventually, wait_for};
use super::routes::{fixed_versions, text, versions};
use super::tcp::NO_GRACE;

/// Without load, this release ends as inconclusive.
const IDLE_RELEASE: &str = "split orders --canary v3 --steps 50 --step-time 10s --max-step-time 10s";

async fn deploy(mesh: &TestMesh, node: &'static str, version: &'static str) -> TestNode {
    let builder = mesh.node(node).offers("orders", Backend::fixed(version).await.address);
    builder.with(&format!("labels = {{ version = {version:?} }}\n")).start()
}

/// Sends requests until each expected version has served one. Fails if another version serves.
async fn expect_versions(web: &TestNode, expected: &[&str]) {
    let mut seen = BTreeSet::new();
    let mut requests = 0;

    wait_for("all versions serve", async {
        while requests < 20 || seen.len() < expected.len() {
            let version = text(&web.call(post("/", "order")).await).to_owned();
            assert!(expected.contains(&&*version), "{version} has served");
            seen.insert(version);
            requests += 1;
        }
    })
    .await;
}

async fn wait_for_step(node: &TestNode) {
    wait_for("the step", async { while !node.starling("events orders").await.stdout.contains("a trial") {} }).await;
}

async fn check(node: &TestNode) -> String {
    node.starling("check").await.stdout
}

#[tokio::test]
async fn plain_deployment_gets_its_share_and_counts_as_other_versions() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let finished = mesh.signed(&web, "split orders v2=100% --finish").await.succeeds();
    assert!(finished.stderr.contains("orders-v2 100% (HTTPRoute default/orders rule 1, finished)"), "{finished:?}");
    expect_versions(&web, &["v2"]).await;

    let _three = deploy(&mesh, "orders-3", "v3").await;
    web.wait_for_endpoints("orders", 3).await;
    expect_versions(&web, &["v2", "v3"]).await;

    let why = web.starling("why orders GET /").await.succeeds().stdout;
    assert!(why.contains("other-versions  50%") && why.contains("it is demoted"), "{why}");

    let requests = |backend| web.metric("starling_route_requests_total", &[backend]);
    eventually("both backends are counted", || {
        requests("backend=\"other-versions\"") > 0 && requests("backend=\"orders-v2\"") > 0
    })
    .await;
    assert_eq!(requests("backend=\"orders-v1\""), 0);
}

#[tokio::test]
async fn new_instance_of_the_previous_version_gets_its_share_until_the_split_is_finished_again() {
    let (mesh, [one, _two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v2=100% --finish").await.succeeds();
    let repeated = mesh.signed(&web, "split orders v2=100% --finish").await.succeeds();
    assert!(repeated.stderr.contains("unchanged"), "{repeated:?}");

    let _one = one.park().await.resume();
    let returned = Backend::fixed("returned").await.address;
    let _three = mesh.node("orders-3").offers("orders", returned).with("labels = { version = 'v1' }\n").start();
    web.wait_for_endpoints("orders", 3).await;
    expect_versions(&web, &["v2", "returned"]).await;

    mesh.signed(&web, "split orders v2=100% --finish").await.fails(5, "version v1 of orders serves now");
    mesh.signed(&web, "split orders v2=100% --finish --force").await.succeeds();
    expect_versions(&web, &["v2"]).await;
}

#[tokio::test]
async fn version_that_is_named_with_weight_0_is_demoted_before_it_has_an_instance() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    for weights in ["v2=100% v3=0%", "v2=100% --finish", "v2=100% --finish"] {
        mesh.signed(&web, &format!("split orders {weights}")).await.succeeds();
    }

    let _three = deploy(&mesh, "orders-3", "v3").await;
    web.wait_for_endpoints("orders", 3).await;
    expect_versions(&web, &["v2"]).await;
}

#[tokio::test]
async fn split_covers_the_ports_without_a_route() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").start();
    let mut nodes = Vec::new();
    for version in ["v1", "v2"] {
        let http = Backend::fixed(version).await.address;
        let tcp = Backend::echo(version).await.address;
        let only_v2 =
            if version == "v2" { format!("ports.new = {{ address = '{http}', port = 83 }}\n") } else { String::new() };
        let keys = format!(
            "labels = {{ version = '{version}' }}\nreplicated = true\nports.api = {{ address = '{http}', port = 81 }}\n\
             ports.events = {{ address = '{tcp}', port = 82, protocol = 'tcp' }}\n{only_v2}"
        );
        nodes.push(mesh.node(version).offers("orders", http).with(&keys).start());
    }
    web.wait_for_endpoints("orders", 2).await;

    let request = async |port: u16| {
        let head =
            format!("POST http://orders.mesh:{port}/ HTTP/1.1\r\nhost: orders.mesh\r\ncontent-length: 0\r\n\r\n");
        let mut stream = send_bytes(web.proxy(), head).await;
        expect_head(&mut stream, 200).await;
        stream
    };
    let connect = async || {
        let mut stream = send_bytes(web.proxy(), "CONNECT orders.mesh:82 HTTP/1.1\r\nhost: orders\r\n\r\n").await;
        expect_head(&mut stream, 200).await;
        stream
    };

    for (weights, version) in [("v1=100% v2=0%", "v1"), ("v2=100% --finish", "v2")] {
        mesh.signed(&web, &format!("split orders {weights}")).await.succeeds();
        for _ in 0..20 {
            expect(&mut request(81).await, version).await;
            expect(&mut connect().await, version).await;
        }
        expect(&mut request(83).await, "v2").await;
    }

    nodes.pop().unwrap().stop().await.unwrap();
    web.wait_for_endpoints("orders", 1).await;
    expect(&mut request(81).await, "v1").await;
    expect(&mut connect().await, "v1").await;
}

#[tokio::test]
async fn loser_serves_once_it_runs_alone_and_no_request_fails() {
    let (mesh, [_one, two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v2=100% --finish").await.succeeds();
    assert!(check(&web).await.contains("`starling split orders v1=100% --finish`"));

    let until_v1_serves = async { while text(&web.call(post("/", "order")).await) == "v2" {} };
    let (stopped, ()) = tokio::join!(two.stop(), wait_for("v1 serves", until_v1_serves));
    stopped.unwrap();

    expect_versions(&web, &["v1"]).await;
    assert!(check(&web).await.contains("is demoted, but serves"));

    mesh.signed(&web, "split orders v1=100% --finish").await.succeeds();
    // The line with the mesh's headline is up to two seconds old.
    wait_for("no warning is left", async { while check(&web).await.contains("is demoted") {} }).await;
}

#[tokio::test]
async fn headline_names_a_serving_loser_and_does_not_blame_the_split_once_nothing_runs() {
    // The instances leave while their host stays. On a busy machine, a host that leaves may count as down.
    let mesh = TestMesh::new();
    let host = mesh.node("orders-1").may_run("orders").start();
    let web = mesh.node("web-1").with_listener("orders").start();
    for version in ["v1", "v2"] {
        let address = Backend::fixed(version).await.address;
        let register = format!("register orders --instance {version} --address {address} --port 80");
        host.starling(&format!("{register} --label version={version}")).await.succeeds();
    }
    web.wait_for_endpoints("orders", 2).await;
    mesh.signed(&web, "split orders v2=100% --finish").await.succeeds();

    let stat_after_request = async || {
        web.call(get("/")).await;
        web.starling("stat --mesh -o json").await.stdout
    };
    for (version, cause) in [("v2", "version v1 is demoted, but serves"), ("v1", "no host offers it")] {
        host.starling(&format!("deregister orders --instance {version}")).await.succeeds();
        wait_for(cause, async { while !stat_after_request().await.contains(cause) {} }).await;
    }
}

#[tokio::test]
async fn loser_serves_if_the_program_of_the_winner_refuses_connections() {
    let (mesh, [_one, _two, web]) = versions([Backend::fixed("v1").await.address, closed_port()], "").await;
    mesh.signed(&web, "split orders v2=100% --finish --force").await.succeeds();

    expect_versions(&web, &["v1"]).await;
}

#[tokio::test]
async fn loser_gets_no_request_while_the_agent_of_the_winner_restarts() {
    let (mesh, [_one, two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v2=100% --finish").await.succeeds();

    let parked = two.park().await;
    let waiting = tokio::spawn(web.call(post("/", "order")));
    let _two = parked.resume();

    assert_eq!(text(&waiting.await.unwrap()), "v2");
    expect_versions(&web, &["v2"]).await;
}

#[tokio::test]
async fn split_without_finish_bans_the_loser_again() {
    let (mesh, [_one, two, web]) = fixed_versions(NO_GRACE).await;
    mesh.signed(&web, "split orders v2=100% --finish").await.succeeds();
    mesh.signed(&web, "split orders v2=100%").await.succeeds();

    two.stop().await.unwrap();
    assert_eq!(web.call(get("/")).await.error().0, 503);

    mesh.signed(&web, "undo orders --force").await.succeeds();
    expect_versions(&web, &["v1"]).await;
}

#[tokio::test]
async fn release_that_loses_its_old_version_yields_to_the_next_deployment() {
    let (mesh, [_one, two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v2=100% v3=0% --finish").await.succeeds();
    let _three = deploy(&mesh, "orders-3", "v3").await;
    web.wait_for_endpoints("orders", 3).await;

    let stop_during_the_step = async {
        wait_for_step(&web).await;
        two.stop().await.unwrap();
    };
    let (release, ()) = tokio::join!(mesh.signed(&web, IDLE_RELEASE), stop_during_the_step);
    assert!(release.stdout.contains("inconclusive"), "{release:?}");
    expect_versions(&web, &["v1", "v3"]).await;

    let _four = deploy(&mesh, "orders-4", "v4").await;
    web.wait_for_endpoints("orders", 3).await;
    expect_versions(&web, &["v4"]).await;
}

#[tokio::test]
async fn earlier_loser_serves_if_all_other_versions_stop_during_a_release() {
    let (mesh, [_one, two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v2=100% v3=0% --finish").await.succeeds();
    let three = deploy(&mesh, "orders-3", "v3").await;
    web.wait_for_endpoints("orders", 3).await;

    let stop_during_the_step = async {
        wait_for_step(&web).await;
        let stopped = tokio::join!(two.stop(), three.stop());
        stopped.0.and(stopped.1).unwrap();
        expect_versions(&web, &["v1"]).await;
    };
    tokio::join!(mesh.signed(&web, IDLE_RELEASE), stop_during_the_step);
}

#[tokio::test]
async fn command_that_would_drop_a_deployed_version_changes_nothing() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v2=100% --finish").await.succeeds();
    let _three = deploy(&mesh, "orders-3", "v3").await;
    web.wait_for_endpoints("orders", 3).await;

    mesh.signed(&web, "split orders v1=100% --finish").await.fails(5, "version v3 of orders serves now");
    mesh.signed(&web, "split orders v1=50% v3=50% --finish").await.fails(2, "one version must have all the weight");
    expect_versions(&web, &["v2", "v3"]).await;

    let command = "split orders v1=100% v3=0% --finish";
    assert!(check(&web).await.contains(command));
    mesh.signed(&web, command).await.succeeds();
    expect_versions(&web, &["v1"]).await;
}

/// An agent's restart first drains its instances for a while, and then withdraws them for a moment.
#[tokio::test]
async fn wait_for_a_backend_counts_from_its_departure_and_not_from_its_first_failure() {
    let (mesh, [_one, two, web]) = versions([Backend::fixed("v1").await.address, closed_port()], NO_GRACE).await;
    mesh.signed(&web, "split orders v1=0 v2=100 --force").await.succeeds();

    let first_failure = Instant::now();
    while first_failure.elapsed() < 2 * RETURN_TIMEOUT {
        assert_ne!(web.call(get("/")).await.error().0, 200);
    }

    let before_departure = Instant::now();
    two.stop().await.unwrap();
    eventually("v2 has left", || web.endpoints("orders").len() == 1).await;

    assert_eq!(web.call(get("/")).await.error(), (503, "no-endpoint"));
    assert!(before_departure.elapsed() >= RETURN_TIMEOUT);
}
