//! Faults in requests and links: `starling chaos`, `Fault` documents, and their end.

use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::Backend;
use super::client::{call, get, post, try_call, with_headers};
use super::grpc::buy;
use super::http2::{connect, request};
use super::nodes::{TestMesh, TestNode, eventually, pair, wait_for};
use super::routes::route;

fn hits(node: &TestNode) -> u64 {
    node.metric("starling_fault_hits_total", &[])
}

/// Repeats `call` until `command` has ended.
async fn while_calling<T, R>(command: impl Future<Output = T>, mut call: impl AsyncFnMut() -> R) -> T {
    let calls = async {
        loop {
            call().await;
        }
    };

    tokio::select! {
        ended = command => ended,
        never = calls => never,
    }
}

#[tokio::test]
async fn abort_hits_the_first_requests_and_is_not_retried() {
    let backend = Backend::fixed("served").await;
    let (mesh, orders, web) = pair(backend.address).await;
    mesh.signed(&orders, "chaos abort orders --status 429 --first 2 --for 5m --detach").await.succeeds();
    assert_eq!(web.call(get("/")).await.error(), (429, "fault"));
    assert_eq!(buy(&mut connect(web.listener("orders")).await, &[]).await.headers()["grpc-status"], "14");
    assert_eq!((web.call(get("/")).await.error(), backend.requests().len()), ((200, ""), 1));
    let listed = orders.starling("chaos list -o json").await.json();
    assert_eq!(
        json!([listed[0]["name"], listed[0]["hits"], listed[0]["effect"]]),
        json!(["default/abort-orders", 2, "abort 429, first 2"])
    );
    assert!(web.starling("check").await.stdout.contains("faults are injected: default/abort-orders"));
}

#[tokio::test]
async fn timeout_covers_a_delay_and_stop_releases_waiting_requests() {
    let (mesh, orders, web) = pair(Backend::fixed("served").await.address).await;
    for fault in ["delay orders --by 1h", "hang orders"] {
        mesh.signed(&orders, &format!("chaos {fault} --for 5m --detach --force")).await.succeeds();
        let response = web.call_when_connected(with_headers(get("/"), &[("starling-timeout", "50ms")])).await;
        assert_eq!(response.error(), (504, "deadline-exceeded"));
        let waiting = tokio::spawn(web.call(get("/")));
        eventually("the request waits", || {
            web.source.metrics(false).contains(&format!("{}-orders\"}} 2", &fault[..fault.find(' ').unwrap()]))
        })
        .await;
        mesh.signed(&orders, "chaos stop --all").await.succeeds();
        assert_eq!(waiting.await.unwrap().error(), (200, ""));
    }
}

#[tokio::test]
async fn delay_leaves_the_program_only_the_rest_of_the_timeout() {
    let (mesh, orders, web) = pair(Backend::hangs_after("").await.address).await;
    let rule = "{ timeouts: { request: 4s }, backendRefs: [{ name: orders, port: 80 }] }";
    mesh.apply_text(&orders, &route("orders", "", rule)).await.succeeds();
    mesh.signed(&orders, "chaos delay orders --by 3500ms --first 1 --for 5m --detach").await.succeeds();
    let delayed = tokio::spawn(web.call(post("/", "body")));
    eventually("the request waits", || hits(&web) == 1).await;
    let later = web.call(with_headers(get("/"), &[("starling-timeout", "6500ms")]));
    tokio::select! {
        response = delayed => assert_eq!(response.unwrap().error(), (504, "deadline-exceeded")),
        _ = later => panic!("the timeout began anew after the delay"),
    }
}

#[tokio::test]
async fn one_of_two_faults_ends_and_the_other_goes_on() {
    let (mesh, orders, web) = pair(Backend::fixed("served").await.address).await;
    for _ in 0..2 {
        mesh.signed(&orders, "chaos reset orders --for 5m --force --detach").await.succeeds();
    }
    assert!(try_call(web.listener("orders"), get("/")).await.is_err());
    mesh.signed(&orders, "chaos stop reset-orders").await.succeeds();
    let (response, _) = connect(web.listener("orders")).await.send_request(request("GET", "/"), true).unwrap();
    assert_eq!(response.await.unwrap_err().reason(), Some(h2::Reason::INTERNAL_ERROR));
    mesh.signed(&orders, "chaos stop default/reset-orders-2").await.succeeds();
    assert_eq!(web.call(get("/")).await.error(), (200, ""));
}

#[tokio::test]
async fn fault_survives_a_restart_and_ends_without_any_other_node() {
    let mesh = TestMesh::new();
    let admin = mesh.node("admin-1").start();
    let web =
        mesh.node("web-1").offers("orders", Backend::fixed("served").await.address).with_listener("orders").start();
    admin.wait_for_endpoints("orders", 1).await;
    let started = mesh.signed(&admin, "chaos abort orders --for 8s --force --detach -o json").await.json();
    let until: jiff::Timestamp = started["until"].as_str().unwrap().parse().unwrap();
    let (setup, mut web) = (web.setup().clone(), Some(web));
    admin.stop().await.unwrap();
    for is_over in [false, true] {
        web.take().unwrap().stop().await.unwrap();
        let web = web.insert(TestMesh::restart(&setup));
        let is_hit = web.call(get("/")).await.error().1 == "fault";
        assert!(if is_over { !is_hit } else { is_hit || jiff::Timestamp::now() >= until });
        wait_for("the end", async { while web.call(get("/")).await.error().1 == "fault" {} }).await;
    }
}

#[tokio::test]
async fn command_fails_without_hits_and_ends_its_fault_on_ctrl_c() {
    let (mesh, orders, web) = pair(Backend::fixed("served").await.address).await;
    mesh.signed(&orders, "chaos delay order --by 1s --for 1s").await.fails(4, "did you mean orders?");
    mesh.signed(&orders, "chaos hang orders --from order --for 1s").await.fails(4, "did you mean orders?");
    mesh.signed(&orders, "chaos delay orders --by 1s --for 6m").await.fails(2, "at most 5m");
    mesh.signed(&orders, "chaos delay orders --by 1s --for 1s --after 1ms").await.fails(1, "the fault hit nothing");
    let ca = mesh.path("ca");
    let mut command = orders.setup().node.command(&[
        "chaos",
        "abort",
        "orders",
        "--for",
        "5m",
        "--force",
        "--dir",
        ca.to_str().unwrap(),
    ]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_for("a hit", async { while web.call(get("/")).await.status == 200 {} }).await;
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT).unwrap();
    let output = tokio::task::spawn_blocking(|| child.wait_with_output()).await.unwrap().unwrap();
    assert_eq!((output.status.code(), web.call(get("/")).await.error()), (Some(130), (200, "")), "{output:?}");
}

#[tokio::test]
async fn fault_without_services_acts_only_where_a_rule_refers_to_it() {
    let (mesh, _orders, web) = pair(Backend::fixed("served").await.address).await;
    let fault = "apiVersion: starling/v1\nkind: Fault\nmetadata: { name: teapot }\nspec: { abort: { status: 418 } }\n";
    let backends = "backendRefs: [{ name: orders, port: 80 }]";
    let filter = "{ type: ExtensionRef, extensionRef: { group: starling.mesh, kind: Fault, name: teapot } }";
    let rules =
        format!("{{ matches: [{{ path: {{ value: /tea }} }}], filters: [{filter}], {backends} }}, {{ {backends} }}");
    mesh.apply_text(&web, &format!("{fault}---\n{}", route("orders", "", &rules))).await.succeeds();
    assert_eq!(
        (web.call(get("/tea")).await.error(), web.call(get("/")).await.error(), hits(&web)),
        ((418, "fault"), (200, ""), 1)
    );
}

/// `orders` on a host of each zone, and a caller in zone `a`.
async fn two_zones(carrier: &'static str) -> (TestMesh, [TestNode; 2]) {
    let (mesh, [near, far]) = (TestMesh::new(), [Backend::fixed("near").await, Backend::echo_body().await]);
    let b = mesh.node("b-1").in_zone("b").carrier(carrier).offers("far", far.address).start();
    let a = mesh.node("a-1").in_zone("a").carrier(carrier).offers("orders", near.address).with_listener("far").start();
    a.wait_for_endpoints("far", 1).await;
    (mesh, [a, b])
}

fn state_at(node: &TestNode, member: &str) -> String {
    node.source.members().into_iter().find(|one| one.name == member).unwrap().state.to_string()
}

async fn reaches_far(node: &TestNode) -> bool {
    call(node.listener("far"), with_headers(get("/"), &[("starling-timeout", "500ms")])).await.status == 200
}

#[tokio::test]
async fn partition_cuts_gossip_and_requests_and_stop_crosses_it() {
    let (mesh, [a, b]) = two_zones("auto").await;
    wait_for("requests", async { while !reaches_far(&a).await {} }).await;
    mesh.signed(&a, "chaos partition zone=a zone=c --for 1m").await.fails(4, "no host is in the zone 'c'");
    mesh.signed(&a, "chaos partition nodes=a-1,b-1 --for 1m").await.fails(2, "no host is on the other side");
    mesh.signed(&a, "chaos partition zone=a zone=b --for 5m --force --detach").await.succeeds();
    eventually("each side declares the other down", || [state_at(&a, "b-1"), state_at(&b, "a-1")] == ["down", "down"])
        .await;
    assert!(!reaches_far(&a).await && hits(&a) > 0 && hits(&b) > 0);
    mesh.signed(&a, "chaos stop partition").await.succeeds();
    wait_for("requests", async { while !reaches_far(&a).await {} }).await;
}

#[tokio::test]
async fn stop_crosses_a_partition_that_no_member_has_noticed_yet() {
    let (mesh, [a, b]) = two_zones("auto").await;
    mesh.signed(&a, "chaos partition zone=a zone=b --for 5m --force --detach").await.succeeds();
    eventually("it begins", || hits(&a) > 0 && hits(&b) > 0).await;
    mesh.signed(&a, "chaos stop partition").await.succeeds();
    wait_for("requests", async { while !reaches_far(&a).await {} }).await;
}

#[tokio::test]
async fn fault_of_requests_and_partition_end_by_themselves_on_both_sides() {
    let (mesh, [a, b]) = two_zones("tcp").await;
    wait_for("requests", async { while !reaches_far(&a).await {} }).await;
    mesh.signed(&b, "chaos abort far --first 1 --for 6s --detach").await.succeeds();
    let partition = mesh.signed(&b, "chaos partition nodes=b-1 --one-way --for 4s --after 1s --force -o json");

    // The first call to fail may have begun before the partition, and is no evidence for it.
    let ended = while_calling(partition, async || reaches_far(&a).await).await.json();
    assert!(ended["inconclusive"] == false && hits(&b) > 0, "{ended}");

    wait_for("requests", async { while !reaches_far(&a).await {} }).await;
    assert!(!a.starling("check").await.stdout.contains("faults are injected"));
}

#[tokio::test]
async fn requests_survive_loss_and_limited_bandwidth() {
    let (mesh, [a, _b]) = two_zones("auto").await;
    for fault in ["loss zone=a --percent 10", "bandwidth zone=a --rate 1mbit"] {
        mesh.signed(&a, &format!("chaos {fault} --for 5m --detach --force")).await.succeeds();
        let name = format!("fault=\"{}\"", &fault[..fault.find(' ').unwrap()]);
        let sending = async {
            while a.metric("starling_fault_hits_total", &[&name]) < 5 {
                assert_eq!(call(a.listener("far"), post("/", vec![7; 50_000])).await.body.len(), 50_000);
            }
        };
        wait_for(fault, sending).await;
        mesh.signed(&a, "chaos stop --all").await.succeeds();
    }
}

#[tokio::test]
async fn latency_delays_both_directions_and_keeps_data_whole_on_each_carrier() {
    for carrier in ["quic", "tcp"] {
        let (mesh, [a, b]) = two_zones(carrier).await;
        wait_for("requests", async { while !reaches_far(&a).await {} }).await;
        let started = mesh.signed(&a, "chaos latency zone=a zone=b --by 40ms --jitter 10ms --for 5m --detach").await;
        assert!(started.stderr.contains("affects only traffic that passes through the agents"), "{}", started.stderr);
        eventually("it begins", || hits(&a) > 0 && hits(&b) > 0).await;

        let body: Vec<u8> = (0..500_000_u32).map(|index| index.to_le_bytes()[1]).collect();
        for body in [Vec::new(), body] {
            let began = Instant::now();
            assert!(call(a.listener("far"), post("/", body.clone())).await.body == body, "{carrier}");
            assert!(began.elapsed() >= Duration::from_millis(60), "{carrier}");
        }
        assert!(a.starling("chaos list -o json").await.json()[0]["program_hits"].as_u64() >= Some(2));
    }
}

#[tokio::test]
async fn partition_that_hits_only_gossip_is_inconclusive() {
    let (mesh, [a, _b]) = two_zones("auto").await;
    let ended = mesh.signed(&a, "chaos partition zone=a zone=b --for 3s --after 1ms --force -o json").await;

    let result: serde_json::Value = serde_json::from_str(&ended.stdout).unwrap();
    assert!(
        result["hits"].as_u64() > Some(0) && result["program_hits"] == 0 && result["inconclusive"] == true,
        "{result}"
    );
    ended.fails(1, "the run is inconclusive");
}

#[tokio::test]
async fn abort_with_a_client_error_counts_as_a_failure_of_the_service() {
    let (mesh, orders, web) = pair(Backend::fixed("served").await.address).await;
    let abort = mesh.signed(&orders, "chaos abort orders --status 429 --for 5s --after 1ms --force -o json");
    let ended = while_calling(abort, async || web.call(get("/")).await).await.json();

    let during = ended["figures"].as_array().unwrap().iter().find(|row| row["step"] == "during").unwrap();
    assert!(during["failed"].as_u64() > Some(0), "{ended}");
}

#[tokio::test]
async fn stop_all_fails_while_a_fault_runs_that_the_key_may_not_stop() {
    let (mesh, [a, _b]) = two_zones("auto").await;
    let key = mesh.path("oncall.key").display().to_string();
    a.starling(&format!("admin key {key}")).await.succeeds();
    mesh.signed(&a, &format!("admin add oncall {key}.pub --role editor --namespace default")).await.succeeds();
    mesh.signed(&a, "chaos latency zone=a --by 1ms --for 5m --detach").await.succeeds();

    a.starling(&format!("chaos stop --all --key {key}"))
        .await
        .fails(5, "this key may not stop latency, which still runs");
    assert_eq!(a.metric("starling_faults_running", &[]), 1);
}

#[tokio::test]
async fn why_names_the_host_of_a_service_behind_a_partition() {
    let mesh = TestMesh::new();
    let far = Backend::echo_body().await;
    let _b = mesh.node("b-1").offers("far", far.address).start();
    let a = mesh.node("a-1").start();
    a.wait_for_endpoints("far", 1).await;
    mesh.signed(&a, "chaos partition nodes=b-1 --for 5m --force --detach").await.succeeds();

    let names_host = async { while !a.starling("why far").await.stderr.contains("down or behind a partition: b-1") {} };
    wait_for("the host is named", names_host).await;
    a.starling("why fat").await.fails(4, "no node offers");
}

#[tokio::test]
async fn stop_all_ends_a_fault_that_only_the_other_side_had() {
    let (mesh, [a, b]) = two_zones("auto").await;
    mesh.signed(&a, "chaos partition zone=a zone=b --for 5m --force --detach").await.succeeds();
    eventually("each side declares the other down", || [state_at(&a, "b-1"), state_at(&b, "a-1")] == ["down", "down"])
        .await;
    mesh.signed(&b, "chaos abort far --for 5m --force --detach").await.succeeds();

    let stopped = mesh.signed(&a, "chaos stop --all -o json").await.json();
    assert_eq!(stopped["stopped"], json!(["partition", "default/abort-far"]));
    assert_eq!([&a, &b].map(|node| node.metric("starling_faults_running", &[])), [0, 0]);
}

#[tokio::test]
async fn delay_reaches_an_open_tcp_connection_and_shows_in_its_response_times() {
    let mesh = TestMesh::new();
    let echo = Backend::echo("").await;
    let node = mesh.node("db-1").offers_protocol("db", echo.address, "tcp").with_listener("db").start();
    node.wait_for_endpoints("db", 1).await;

    let mut stream = TcpStream::connect(node.listener("db")).await.unwrap();
    let mut round_trip = async || {
        stream.write_u8(0).await.unwrap();
        stream.read_u8().await.unwrap();
    };
    round_trip().await;

    let delay = mesh.signed(&node, "chaos delay db --by 300ms --for 5s --after 1ms -o json");
    let ended = while_calling(delay, round_trip).await.json();

    let during = ended["figures"].as_array().unwrap().iter().find(|row| row["step"] == "during").unwrap();
    assert!(during["p99"].as_f64() >= Some(0.3), "{ended}");
}

#[tokio::test]
async fn hits_survive_a_restart_of_the_caller() {
    let (mesh, _orders, web) = pair(Backend::fixed("ok").await.address).await;
    mesh.signed(&web, "chaos abort orders --status 418 --for 1h --detach --force").await.succeeds();
    for _ in 0..3 {
        assert_eq!(web.call(get("/")).await.status, 418);
    }

    let setup = web.setup().clone();
    web.stop().await.unwrap();
    let web = TestMesh::restart(&setup);

    assert_eq!(web.starling("chaos list -o json").await.json()[0]["hits"], 3);
}
