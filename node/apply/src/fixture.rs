//! A mesh for unit tests: signed documents, and instances of the service `orders`.

use serde_json::{Value, json};
use starling_admin::EndpointReport;
use starling_documents::{Author, ChangeOptions, ChangeOutcome, Document, Signer, Store};
use starling_identity::SigningKey;
use starling_manifest::Manifest;
use starling_policy::ServedPort;
use starling_proto::{Protocol, ServiceName, clock};
use starling_routes::{OfferedEndpoint, finished_mark};

use crate::instances::Instances;
use crate::publish::merge_checked;

pub(crate) const PORT: u16 = 8080;

pub(crate) fn orders() -> ServiceName {
    "orders".parse().unwrap()
}

fn owner() -> SigningKey {
    SigningKey::from_seed(&[1; 32])
}

pub(crate) fn store(documents: &[Value]) -> Store {
    let key = owner().public_key();
    let empty = Store::new("demo.example".parse().unwrap(), vec![key], None);
    let spec = json!({"term": 1, "owner": key, "recovery": key, "authorities": [], "administrators": []});
    let draft = empty.draft_mesh(&serde_json::from_value(spec).unwrap(), clock::now_secs().cast_signed());

    let founded = merge_checked(&empty, &[Document::sign(draft, empty.domain(), &owner()).unwrap()]).unwrap();
    documents.iter().fold(founded, |store, document| apply(&store, document, &ChangeOptions::default()))
}

pub(crate) fn apply(store: &Store, document: &Value, options: &ChangeOptions) -> Store {
    let manifest = Manifest::of_value(document).unwrap();
    let author =
        Author { signer: &owner(), present: store, store, now_ms: clock::now_millis(), change_id: 0, source: None };

    match author.change(&manifest.document_name(), Some(manifest.body(store)), options).unwrap() {
        ChangeOutcome::Signed(signed) => merge_checked(store, &signed).unwrap(),
        ChangeOutcome::Unchanged | ChangeOutcome::Blocked(_) => store.clone(),
    }
}

/// A ready instance on the node `a`.
pub(crate) fn ready_endpoint() -> EndpointReport {
    let report = json!({
        "node": "a", "zone": "", "address": "127.0.0.1:7947", "state": "ready", "load": 0, "chosen": true,
        "why": "checked", "accusers": 0, "slow_start": 1.0, "tier": 0, "labels": {}, "instance": "a", "port": PORT,
        "port_name": "", "protocol": "http", "strict": false, "standby": false, "place": "a", "further_ports": [],
    });
    serde_json::from_value(report).unwrap()
}

/// One ready instance of each version.
pub(crate) fn instances(versions: &[&str]) -> Instances {
    let endpoint = |version: &&str| EndpointReport {
        labels: [("version".to_owned(), (*version).to_owned())].into(),
        ..ready_endpoint()
    };
    let port = ServedPort { service: orders(), number: PORT, protocol: Protocol::Http, further_name: None };

    Instances {
        offered: [OfferedEndpoint::from(port)].into_iter().collect(),
        endpoints: [(orders(), versions.iter().map(endpoint).collect())].into(),
    }
}

pub(crate) fn route(rules: &[Value]) -> Value {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "HTTPRoute",
        "metadata": {"name": "orders", "namespace": orders().namespace()},
        "spec": {"parentRefs": [{"group": "", "kind": "Service", "name": "orders"}], "rules": rules},
    })
}

/// A rule for all requests, from text such as `orders-v1=95 orders-v2=5`.
pub(crate) fn rule(weights: &str) -> Value {
    let backend = |text: &str| {
        let (name, weight) = text.split_once('=').unwrap();
        json!({"name": name, "port": PORT, "weight": weight.parse::<u32>().unwrap()})
    };
    json!({"backendRefs": weights.split_whitespace().map(backend).collect::<Vec<_>>()})
}

/// Like [`rule`], with the fallback backend that `starling split` adds.
pub(crate) fn split_rule(weights: &str) -> Value {
    let fallback = json!({"group": "starling.mesh", "kind": "OtherVersions", "name": "other-versions", "weight": 0});

    let mut rule = rule(weights);
    rule["backendRefs"].as_array_mut().unwrap().push(fallback);
    rule
}

/// Like [`split_rule`], for a split that is finished.
pub(crate) fn finished_rule(weights: &str) -> Value {
    let backends = weights.split_whitespace().map(|text| text.split_once('=').unwrap());
    let mark = finished_mark(backends.map(|(name, weight)| (name, weight.parse().unwrap())));

    let mut rule = split_rule(weights);
    rule["backendRefs"].as_array_mut().unwrap().last_mut().unwrap()["name"] = mark.into();
    rule
}

pub(crate) fn rule_at(prefix: &str, weights: &str) -> Value {
    let mut rule = rule(weights);
    rule["matches"] = json!([{"path": {"type": "PathPrefix", "value": prefix}}]);
    rule
}

pub(crate) fn annotated(mut route: Value, annotations: Value) -> Value {
    route["metadata"]["annotations"] = annotations;
    route
}
