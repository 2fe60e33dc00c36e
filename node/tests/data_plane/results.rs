//! What became of each request, as `stat` and its breakdowns show it.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::backend::{Backend, holding_backend, status_backend};
use super::client::{expect, expect_head, get, read_rest, send_bytes};
use super::nodes::{TestMesh, TestNode, eventually, pair, pair_with_protocol};
use super::reports::poll;

/// The time for which an impatient client waits.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The only pair of services, once it meets a condition.
async fn only_call(node: &TestNode, is_complete: fn(&Value) -> bool) -> Value {
    poll("the call is counted", async || {
        Some(node.starling("stat --mesh --since 1h -o json").await.json()["calls"][0].clone()).filter(is_complete)
    })
    .await
}

#[tokio::test]
async fn client_that_leaves_ends_an_event_stream_but_abandons_a_stalled_download() {
    for (response, streams, abandoned) in [
        ("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\ndata: 1\n\n", 1, 0),
        ("HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\nhalf", 0, 1),
    ] {
        let backend = Backend::hangs_after(response).await;
        let (_mesh, _orders, web) = pair(backend.address).await;

        let mut client = send_bytes(web.listener("orders"), "GET / HTTP/1.1\r\nhost: orders\r\n\r\n").await;
        expect_head(&mut client, 200).await;
        tokio::time::timeout(CLIENT_TIMEOUT, read_rest(&mut client)).await.unwrap_err();
        drop(client);

        let call = only_call(&web, |call| call["requests"] == 1).await;
        assert_eq!([&call["streams"], &call["abandoned"]], [streams, abandoned], "{response}");
        assert_eq!(web.metric("starling_request_results_total", &["result=\"abandoned\""]), abandoned);
    }
}

#[tokio::test]
async fn cancelled_long_poll_is_a_success_without_a_latency() {
    let (backend, _release, arrived) = holding_backend().await;
    let (_mesh, _orders, web) = pair(backend.address).await;

    let client = send_bytes(web.listener("orders"), "GET /hold?wait=5m HTTP/1.1\r\nhost: orders\r\n\r\n").await;
    eventually("the request arrives", || arrived.load(std::sync::atomic::Ordering::SeqCst) == 1).await;
    drop(client);

    let call = only_call(&web, |call| call["requests"] == 1).await;
    assert_eq!([&call["success"], &call["p50"]], [&json!(1.0), &Value::Null]);
}

#[tokio::test]
async fn open_tcp_connection_has_response_times() {
    let backend = Backend::echo("").await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "tcp").await;

    let mut client = send_bytes(web.listener("orders"), "one").await;
    expect(&mut client, "one").await;
    client.write_all(b"two").await.unwrap();
    expect(&mut client, "two").await;

    // The response times may come from the called node, whose second can end before that of the caller.
    let call = only_call(&web, |call| call["p50"].is_number() && call["open"] == 1).await;
    assert_eq!(call["requests"], 0);
}

#[tokio::test]
async fn breakdowns_agree_with_the_responses_and_paths_stay_on_their_hosts() {
    let (good, _) = status_backend(200).await;
    let (bad, _) = status_backend(500).await;

    let mesh = TestMesh::new();
    let a = mesh.node("a").offers("orders", good.address).with("labels = { version = 'v1' }\n").start();
    let _b = mesh.node("b").offers("orders", bad.address).with("labels = { version = 'v2' }\n").start();
    let web = mesh.node("web").with_listener("orders").start();
    web.wait_for_endpoints("orders", 2).await;

    let mut served = 0;
    let mut failed = 0;
    while served == 0 || failed == 0 {
        let response = web.call(get(&format!("/items/{}?token=secret", served + failed))).await;
        *(if response.status == 200 { &mut served } else { &mut failed }) += 1;
    }
    let all = served + failed;

    for (node, by, expected) in [
        (&a, "status", json!([["500", failed, failed], ["200", served, 0]])),
        (&a, "instance", json!([["b", failed, failed], ["a", served, 0]])),
        (&a, "version", json!([["v2", failed, failed], ["v1", served, 0]])),
        (&web, "path", json!([["GET /items/*", all, failed]])),
        (&a, "path", json!([["GET /items/*", served, 0]])),
    ] {
        poll(&format!("the rows are {expected}"), async || {
            let output = node.starling(&format!("stat orders --by {by} --since 1h -o json")).await;
            let report: Value = serde_json::from_str(&output.stdout).ok()?;
            let rows =
                report["rows"].as_array()?.iter().map(|row| json!([row["name"], row["requests"], row["failed"]]));
            (rows.collect::<Value>() == expected).then_some(())
        })
        .await;
    }

    web.starling("stat --by status").await.fails(2, "exactly one service");
}
