//! Quotas on hosts that are cut off, crash, or have a wrong clock.

use std::time::Duration;

use serde_json::{Value, json};
use starling_testbed::{MeshOfHosts, MeshPlan, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

fn status(mesh: &MeshOfHosts, host: usize) -> String {
    mesh.host(host).run("curl", ["-s", "-o", "/dev/null", "-w", "%{http_code}", "http://127.0.0.1:7001/"]).stdout
}

fn limit(mesh: &MeshOfHosts, host: usize) -> Value {
    mesh.json(host, &["usage", "orders"])["limits"][0].clone()
}

#[test]
fn amount_is_divided_in_a_partition_and_survives_a_crash_of_all_hosts() {
    let mut mesh = MeshPlan::new("quota", 3).prepare(|host, node| {
        // Requests stay on their host.
        node.set("node.zone", format!("zone-{host}"));
        node.listener("127.0.0.1:7001", "orders").service("orders", "127.0.0.1:9000").port(80);
    });
    let _servers: Vec<_> = (0..3).map(|host| mesh.host(host).web_server("127.0.0.1:9000", "served")).collect();
    mesh.set_clock(1, "+30");
    (0..3).for_each(|host| mesh.start_agent(host));
    wait_until(WAIT_TIMEOUT, "all hosts know all instances", || (0..3).all(|host| mesh.instances(host, "orders") == 3));
    let spec = json!({ "service": "orders", "partition": "Share", "limits": [{ "requests": 9, "per": "month" }] });
    let document =
        json!({ "apiVersion": "starling/v1", "kind": "Quota", "metadata": { "name": "orders" }, "spec": spec });
    let file = mesh.node(0).dir.join("quota.json");
    std::fs::write(&file, document.to_string()).unwrap();
    mesh.starling(0, &["apply", "-f", file.to_str().unwrap(), "--dir", &mesh.ca()]).expect_success("apply");
    assert_eq!([0, 1, 2].map(|host| status(&mesh, host)), ["200"; 3]);
    let metrics = |mesh: &MeshOfHosts, host| mesh.node(host).get("/metrics").unwrap_or_default();
    let knows = |mesh: &MeshOfHosts, host, ratio| metrics(mesh, host).contains(&format!("per month\"}} {ratio}"));
    wait_until(WAIT_TIMEOUT, "host 2 has all counts", || knows(&mesh, 2, "0.33"));

    let partition = mesh.net().partition(&[0, 1], &[2]);
    wait_until(WAIT_TIMEOUT, "host 2 is alone", || {
        mesh.starling(2, &["usage", "orders"]).stderr.contains("node-2 (33 %)")
    });
    assert_eq!([(); 4].map(|()| status(&mesh, 2)), ["200", "200", "429", "429"]);
    assert!(mesh.starling(2, &["check"]).stdout.contains("only a part applies of default/orders (9 per month)"));
    drop(partition);
    wait_until(WAIT_TIMEOUT, "host 0 has all counts", || knows(&mesh, 0, "0.55"));

    let file = mesh.node(0).dir.join("data/quotas");
    let holds_all = || std::fs::read(&file).is_ok_and(|bytes| saved_requests(&bytes) == 5);
    wait_until(WAIT_TIMEOUT, "host 0 has saved them", holds_all);
    (0..3).for_each(|host| mesh.agent(host).kill9());
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "host 0 is back", || !limit(&mesh, 0).is_null());
    assert_eq!(limit(&mesh, 0)["keys"][0]["used"], 5);
}

fn saved_requests(file: &[u8]) -> u64 {
    let saved: starling_proto::mesh::v1::SavedQuotas = prost::Message::decode(file).unwrap();
    saved
        .limits
        .iter()
        .flat_map(|limit| &limit.counters)
        .flat_map(|counter| &counter.counts)
        .map(|count| count.used)
        .sum()
}
