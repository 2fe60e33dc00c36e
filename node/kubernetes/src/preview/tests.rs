use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::api::Objects;
use crate::network_policy::NetworkPolicyMode;
use crate::objects::{INJECT, from_manifest};

fn objects<T: DeserializeOwned>(all: &[Value]) -> Objects<T> {
    let text = |object: &Value, key: &str| object["metadata"][key].as_str().unwrap_or_default().to_owned();
    all.iter()
        .map(|manifest| ((text(manifest, "namespace"), text(manifest, "name")), from_manifest(manifest).unwrap()))
        .collect()
}

fn shop() -> ClusterState {
    let pod = |namespace: &str, name: &str, labels: Value| json!({"metadata": {"namespace": namespace, "name": name, "uid": name, "labels": labels}});
    let service = |namespace: &str, name: &str, kind: &str| {
        let ports = json!([{"name": "http", "port": 80, "protocol": "TCP"}, {"name": "stats", "port": 8125, "protocol": "UDP"}]);
        json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"type": kind, "selector": {"app": name}, "ports": ports}})
    };

    ClusterState {
        namespace: "shop".to_owned(),
        slices: objects(&[]),
        namespaces: objects(&[json!({"metadata": {"name": "shop", "labels": {INJECT: "enabled"}}})]),
        pods: objects(&[
            pod("shop", "web-1", json!({"app": "web"})),
            pod("shop", "db-1", json!({"app": "db"})),
            pod("shop", "db-2", json!({"app": "db", INJECT: "disabled"})),
            pod("bank", "pay-1", json!({"app": "pay", INJECT: "enabled"})),
            pod("bank", "old-1", json!({"app": "old"})),
        ]),
        services: objects(&[
            service("shop", "web", "NodePort"),
            service("shop", "db", "ClusterIP"),
            service("bank", "pay", "ClusterIP"),
            service("bank", "old", "ClusterIP"),
        ]),
        network_policies: Objects::new(),
        plugin_policies: Ok(Vec::new()),
        has_node_agents: true,
        captures_addresses: true,
        network_policy_mode: NetworkPolicyMode::Enforce,
        suffix: "mesh".to_owned(),
    }
}

const OPEN_MESH: MeshFacts<'static> =
    MeshFacts { is_protected: &|_| false, may_run: &|_| true, instances: &|_| Vec::new() };

fn findings(state: &ClusterState, mesh: MeshFacts<'_>) -> String {
    state.preview(mesh).attention.into_iter().map(|attention| attention.found + "\n").collect()
}

#[test]
fn each_port_gets_its_path_and_an_open_mesh_needs_no_attention() {
    let calls = shop().preview(OPEN_MESH).calls;
    let paths: Vec<_> =
        calls.iter().map(|call| format!("{}:{} {}", call.service, call.port, call.path.as_str())).collect();

    assert_eq!(
        paths,
        ["db.shop:80 mixed", "db.shop:8125 direct", "web.shop:80 mesh", "web.shop:8125 direct", "pay.bank:80 mesh"]
    );
    assert_eq!(findings(&shop(), OPEN_MESH), "");
}

#[test]
fn default_deny_names_the_traffic_that_it_will_refuse() {
    let found = findings(&shop(), MeshFacts { is_protected: &|_| true, ..OPEN_MESH });

    for part in [
        "Prometheus, at: db, web\n",
        "NodePort traffic of the Service web will be refused at the pod port: 80, 8125\n",
        "UDP traffic of the Service db will be refused at the pod port: 8125\n",
        "service accounts: pay.bank\n",
    ] {
        assert!(found.contains(part), "{found}");
    }
}

#[test]
fn audit_and_a_narrow_certificate_need_attention() {
    let policies = objects(&[json!({"metadata": {"namespace": "shop", "name": "deny-all"}})]);
    let state = ClusterState { network_policies: policies, network_policy_mode: NetworkPolicyMode::Audit, ..shop() };
    let found = findings(&state, MeshFacts { may_run: &|service| service.name() != "default", ..OPEN_MESH });

    assert!(found.contains("lacks these names: default.shop\n"), "{found}");
    assert!(found.contains("will bypass these NetworkPolicies: deny-all\n"), "{found}");
}

#[test]
fn service_that_other_hosts_offer_needs_attention() {
    let instances = &|service: &ServiceName| match service.name() {
        "db" => vec!["vm1".to_owned(), "db-2".to_owned()],
        _ => Vec::new(),
    };

    let mut state = shop();
    let found = findings(&state, MeshFacts { instances, ..OPEN_MESH });
    assert_eq!(found, "the pods of the Service db will share all calls with these instances of db.shop: vm1\n");

    for (port, annotations, expected) in [
        (5432, json!({}), "will keep only its own calls, if one of these instances of db.shop has storage: vm1"),
        (2181, json!({}), "will keep only its own calls and share only HTTP requests, if one of"),
        (5432, json!({"starling.mesh/replicated": "true"}), "will share all calls"),
    ] {
        let metadata = json!({"namespace": "shop", "name": "db", "annotations": annotations});
        let spec = json!({"selector": {"app": "db"}, "ports": [{"port": port}]});
        state.services = objects(&[json!({"metadata": metadata, "spec": spec})]);

        let found = findings(&state, MeshFacts { instances, ..OPEN_MESH });
        assert!(found.contains(expected), "{found}");
    }
}

#[test]
fn offered_services_include_second_names_in_other_namespaces() {
    let mut state = shop();
    let granting = json!({"metadata": {"name": "bank", "annotations": {"starling.mesh/served-from": "shop"}}});
    state.namespaces.extend(objects(&[granting]));

    let metadata =
        json!({"namespace": "shop", "name": "db", "annotations": {"starling.mesh/also-serves": "ledger.bank"}});
    let spec = json!({"selector": {"app": "db"}, "ports": [{"port": 5432}]});
    state.services = objects(&[json!({"metadata": metadata, "spec": spec})]);

    assert!(state.offered_services().contains(&"ledger.bank".parse().unwrap()));
}
