//! The controller's decisions, with real keys and a document store.

mod homes;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use starling_admin::DirectCallReport;
use starling_apply::managed::{administrator_name, check_unmanaged};
use starling_apply::{Instances, merge_checked};
use starling_documents::{Document, DocumentName, Draft, MAX_NAMES, Signer, Store};
use starling_identity::SigningKey;
use starling_routes::RouteTable;

use super::changes::{Changes, NamespaceEditor};
use super::homes::HomeFacts;
use super::keys::Keys;
use super::ownership::Ownership;
use super::resource::Resource;
use super::review::Review;
use super::services::{ServiceKind, Services};
use super::status::{self, Assessment, Reason, Verdict};

/// Two clusters that may sign for `shop` and `bank`, and one that may not.
const EAST: u8 = 1;
const WEST: u8 = 2;
const STRANGER: u8 = 3;

fn keys(cluster: u8) -> Keys {
    Keys::of_secret(&json!({"data": {"seed": BASE64_STANDARD.encode([cluster; 32])}})).unwrap()
}

fn owner() -> SigningKey {
    SigningKey::from_seed(&[9; 32])
}

struct Mesh(Store);

impl Mesh {
    fn new() -> Self {
        let rights = [(EAST, "shop"), (EAST, "bank"), (WEST, "shop"), (WEST, "bank")].map(|(cluster, namespace)| {
            let key = keys(cluster).public_key(namespace);
            json!({"name": administrator_name(namespace, key), "key": key, "role": "editor", "namespaces": [namespace]})
        });
        let key = owner().public_key();
        let spec = json!({"term": 1, "owner": key, "recovery": key, "authorities": [], "administrators": rights});

        let mut mesh = Self(Store::new("demo.example".parse().unwrap(), vec![key], None));
        mesh.sign(mesh.0.draft_mesh(&serde_json::from_value(spec).unwrap(), 0), &owner());
        mesh
    }

    fn sign(&mut self, draft: Draft, key: &SigningKey) {
        self.0 = merge_checked(&self.0, &[Document::sign(draft, self.0.domain(), key).unwrap()]).unwrap();
    }

    fn apply_as_owner(&mut self, resource: &Resource) {
        let body = self.body(resource).to_string().into_bytes();
        self.sign(self.0.draft(owner().public_key(), resource.name.clone(), Some(body), 0), &owner());
    }

    fn reconcile(&mut self, cluster: u8, resources: &[&Resource]) -> Changes {
        self.reconcile_with(cluster, resources, &HomeFacts::default())
    }

    fn reconcile_with(&mut self, cluster: u8, resources: &[&Resource], homes: &HomeFacts) -> Changes {
        let key = keys(cluster).signing_key("shop");
        let changes =
            NamespaceEditor { store: &self.0, instances: &Instances::default(), homes, key }.changes(resources);
        self.0 = merge_checked(&self.0, &changes.signed).unwrap();
        changes
    }

    fn reason(&mut self, cluster: u8, resource: &Resource) -> Reason {
        self.reconcile(cluster, &[resource])
            .rejected
            .pop_first()
            .map_or(Reason::Accepted, |(_, assessment)| assessment.reason)
    }

    fn delete(&mut self, cluster: u8, resource: &Resource) {
        let key = keys(cluster).signing_key("shop");
        let deletion = Ownership { store: &self.0, name: &resource.name, key: key.public_key() }.deletion();
        if let Some(draft) = deletion {
            self.sign(draft, &key);
        }
    }

    fn body(&self, resource: &Resource) -> Value {
        resource.manifest.as_ref().unwrap().body(&self.0)
    }

    fn has(&self, resource: &Resource) -> bool {
        self.0.ordinary(&resource.name).value() == Some(self.body(resource))
    }

    fn status(&self, resource: &Resource) -> Option<Value> {
        status::update(resource, Some(&self.verdict(resource, &Services::default(), &[])))
    }

    fn verdict(&self, resource: &Resource, services: &Services, direct_calls: &[&DirectCallReport]) -> Verdict {
        let manifest = resource.manifest.as_ref().unwrap();
        Review::new(&self.0, &Instances::default(), services, direct_calls)
            .verdict(manifest, keys(EAST).public_key("shop"))
    }
}

fn resource(kind: &str, name: &str, spec: &Value) -> Resource {
    let version = if kind.ends_with("Route") { "gateway.networking.k8s.io/v1" } else { "starling.mesh/v1" };
    let metadata = json!({"name": name, "namespace": "shop", "generation": 4});
    json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}).into()
}

fn policy(name: &str, mut spec: Value) -> Resource {
    spec["services"] = json!(["orders"]);
    resource("AuthorizationPolicy", name, &spec)
}

fn allow(caller: &str) -> Resource {
    policy("orders", json!({"rules": [{"from": [{"service": caller}]}]}))
}

/// Has the defaults that the API server fills in.
fn route(backend_namespace: &str) -> Resource {
    let parents = [("Gateway", "edge"), ("Service", "orders")]
        .map(|(kind, name)| json!({"group": "gateway.networking.k8s.io", "kind": kind, "name": name}));
    let backend = json!({"group": "", "kind": "Service", "name": "next", "namespace": backend_namespace, "port": 80, "weight": 1});
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "backendRefs": [backend]});
    resource("HTTPRoute", "orders", &json!({"parentRefs": parents, "rules": [rule]}))
}

#[test]
fn unchanged_resources_are_signed_once() {
    let mut mesh = Mesh::new();
    let limits = json!({"service": "orders", "limits": [{"requests": 5, "per": "day"}]});

    for expected in [3, 0] {
        let changes = mesh.reconcile(EAST, &[&allow("front"), &route("shop"), &resource("Quota", "orders", &limits)]);
        assert_eq!(changes.signed.len(), expected, "{:?}", changes.rejected);
    }
}

#[test]
fn refused_edit_keeps_the_last_good_version() {
    let mut mesh = Mesh::new();
    mesh.reconcile(EAST, &[&allow("front")]);

    assert_eq!(mesh.reason(STRANGER, &allow("other")), Reason::NotAllowed);
    for (spec, reason) in [
        (json!({"rules": [{"form": [{"service": "front"}]}]}), Reason::Invalid),
        (json!({"rules": [{"to": [{"paths": vec!["/a".repeat(300); 30]}]}]}), Reason::Invalid),
        (json!({"tests": [{"from": "front", "expect": "allowed"}]}), Reason::TestFailed),
        (json!({"mode": "Audit"}), Reason::Conflict),
    ] {
        assert_eq!(mesh.reason(EAST, &policy("orders", spec)), reason);
    }
    assert!(mesh.has(&allow("front")));
}

#[test]
fn failed_test_does_not_hold_up_policies_that_need_each_other() {
    let tested = |caller: &str, expected: &str| {
        let tests = json!([{"from": expected, "expect": "allowed"}]);
        policy(caller, json!({"rules": [{"from": [{"service": caller}]}], "tests": tests}))
    };
    let bad = tested("bad", "nobody");

    let changes = Mesh::new().reconcile(EAST, &[&tested("a", "b"), &bad, &tested("b", "a")]);
    assert_eq!(changes.rejected.into_keys().collect::<Vec<_>>(), [bad.name]);
    assert_eq!(changes.signed.len(), 2);
}

#[test]
fn administrators_version_stays_until_the_resource_matches_or_names_it() {
    let mut mesh = Mesh::new();
    let front = allow("front");
    mesh.apply_as_owner(&allow("first"));
    assert_eq!(mesh.reason(EAST, &front), Reason::Conflict);

    let annotated = Resource { replaces: Some(1), ..allow("front") };
    assert_eq!(mesh.reason(EAST, &annotated), Reason::Accepted);

    let emergency = allow("emergency");
    mesh.apply_as_owner(&emergency);
    assert_eq!(mesh.reason(EAST, &annotated), Reason::Conflict);
    mesh.delete(EAST, &front);
    assert!(mesh.has(&emergency) && check_unmanaged(&mesh.0, &front.name).is_ok());

    assert_eq!(mesh.reason(EAST, &emergency), Reason::Accepted);
    assert!(check_unmanaged(&mesh.0, &front.name).is_err());

    mesh.sign(mesh.0.draft(owner().public_key(), front.name, None, 0), &owner());
    assert_eq!(mesh.reason(EAST, &emergency), Reason::Conflict);
}

#[test]
fn two_clusters_share_a_document_until_both_delete_it() {
    for (first, last) in [(EAST, WEST), (WEST, EAST)] {
        let mut mesh = Mesh::new();
        let old = allow("front");
        let new = allow("other");
        assert_eq!(mesh.reason(EAST, &old), Reason::Accepted);
        assert_eq!(mesh.reason(WEST, &new), Reason::Conflict);
        assert_eq!(mesh.reason(WEST, &old), Reason::Accepted);

        assert_eq!(mesh.reason(EAST, &new), Reason::Accepted);
        assert_eq!(mesh.reason(WEST, &old), Reason::Conflict);
        assert_eq!([WEST, EAST, WEST].map(|cluster| mesh.reconcile(cluster, &[&new]).signed.len()), [1, 0, 0]);

        mesh.delete(first, &new);
        assert!(mesh.has(&new));
        mesh.reconcile(last, &[&new]);
        assert_eq!(mesh.0.conflicts().count(), 0);

        mesh.delete(last, &new);
        assert_eq!(mesh.0.effective_all().count(), 0);
    }
}

#[test]
fn refused_policy_holds_back_only_deletions_that_open_a_service() {
    let mut mesh = Mesh::new();
    let deny = policy("deny", json!({"action": "Deny", "rules": [{"from": [{"service": "other"}]}]}));
    let deleted = [&allow("front"), &policy("last", json!({})), &deny];
    assert_eq!(mesh.reconcile(EAST, &deleted).signed.len(), 3);

    let key = keys(EAST).signing_key("shop");
    let deletions = deleted.map(|resource| {
        Document::sign(mesh.0.draft(key.public_key(), resource.name.clone(), None, 0), mesh.0.domain(), &key).unwrap()
    });

    let mut changes = mesh.reconcile(EAST, &[&policy("renamed", json!({"rulez": []}))]);
    changes.add_deletions(&mesh.0, deletions.to_vec());
    assert_eq!(changes.signed, deletions[..1]);
}

#[test]
fn full_namespace_refuses_new_names_but_edits_and_deletes() {
    let mut mesh = Mesh::new();
    let front = allow("front");
    let key = keys(EAST).signing_key("shop");
    let deletions = (1..MAX_NAMES).map(|number| {
        let name = DocumentName { name: format!("old-{number}"), ..front.name.clone() };
        Document::sign(mesh.0.draft(key.public_key(), name, None, 0), mesh.0.domain(), &key).unwrap()
    });
    mesh.0 = merge_checked(&mesh.0, &deletions.collect::<Vec<_>>()).unwrap();

    assert_eq!(mesh.reason(EAST, &front), Reason::Accepted);
    assert_eq!(mesh.reason(EAST, &route("shop")), Reason::LimitExceeded);
    assert_eq!(mesh.reason(EAST, &allow("other")), Reason::Accepted);

    mesh.delete(EAST, &front);
    assert_eq!(mesh.0.effective_all().count(), 0);
}

#[test]
fn route_is_accepted_with_a_missing_or_foreign_backend() {
    for (namespace, reason) in [("shop", "BackendNotFound"), ("bank", "RefNotPermitted")] {
        let mut mesh = Mesh::new();
        mesh.reconcile(EAST, &[&route(namespace)]);

        let status = mesh.status(&route(namespace)).unwrap();
        let conditions = &status["parents"][0]["conditions"];
        assert_eq!([&conditions[0]["reason"], &conditions[1]["reason"]], ["Accepted", reason]);
    }
}

#[test]
fn entries_of_other_controllers_are_kept_in_any_order() {
    let mut mesh = Mesh::new();
    let foreign = json!({"parents": [{"controllerName": "example.com/gateway", "parentRef": {"name": "edge"}}]});
    let mut route = Resource { status: foreign.clone(), ..route("shop") };
    mesh.reconcile(EAST, &[&route]);

    route.status = mesh.status(&route).unwrap();
    route.status["parents"].as_array_mut().unwrap().reverse();
    assert_eq!(mesh.status(&route), None);
    assert_eq!(status::update(&route, None), Some(foreign));
}

#[test]
fn pending_generation_is_not_observed() {
    for mut resource in [allow("front"), route("shop")] {
        for (reason, is_observed) in [(Reason::Pending, false), (Reason::Accepted, true)] {
            resource.status = status::update(&resource, Some(&Assessment::new(reason, "").into())).unwrap();
            assert_eq!(status::is_observed(&resource), is_observed);
        }
    }
}

#[test]
fn pending_route_is_not_programmed() {
    let status = status::update(&route("shop"), Some(&Assessment::new(Reason::Pending, "").into())).unwrap();

    let programmed = &status["parents"][0]["conditions"][1];
    assert_eq!([&programmed["type"], &programmed["status"]], ["Programmed", "Unknown"]);
    assert_eq!(programmed["observedGeneration"], 4);
}

fn route_to(namespace: &str) -> Resource {
    let parent = json!({"group": "", "kind": "Service", "name": "orders"});
    let backend = json!({"name": "legacy", "namespace": namespace, "port": 80});
    resource("HTTPRoute", "orders", &json!({"parentRefs": [parent], "rules": [{"backendRefs": [backend]}]}))
}

fn with_pods(service: &str) -> Services {
    Services([(service.parse().unwrap(), ServiceKind::Pods)].into())
}

#[test]
fn backend_is_not_found_only_if_its_service_is_missing() {
    let mut mesh = Mesh::new();
    let route = route_to("shop");
    mesh.reconcile(EAST, &[&route]);

    let reason = |services| mesh.verdict(&route, &services, &[]).references["spec.parentRefs[0]"].reason;
    assert_eq!(reason(Services::default()), Reason::BackendNotFound);
    assert_eq!(reason(with_pods("legacy.shop")), Reason::ResolvedRefs);
}

#[test]
fn route_exposes_no_service_of_a_namespace_without_rights() {
    for (namespace, is_offered) in [("shop", true), ("kube-system", false)] {
        let mut mesh = Mesh::new();
        assert_eq!(mesh.reason(EAST, &route_to(namespace)), Reason::Accepted);

        let table = RouteTable::default().updated(&mesh.0, |_| false);
        let backends = with_pods(&format!("legacy.{namespace}")).route_backends(table.routes().map(|route| &**route));
        assert_eq!(!backends.is_empty(), is_offered);
    }
}

#[test]
fn status_and_one_event_name_the_direct_callers_of_the_same_service() {
    let call = |service: &str, pod: &str| -> DirectCallReport {
        let guards = json!([{"service": service}]);
        let call = json!({"dst": service, "port": 80, "protocol": "tcp", "guards": guards, "pod": pod, "open": true,
            "result": "allowed", "last": "2026-01-01T00:00:00Z", "hint": "label it"});
        serde_json::from_value(call).unwrap()
    };
    let calls = [&call("orders.shop", "edge/traefik"), &call("cart.shop", "edge/other")];
    let quota =
        resource("Quota", "orders", &json!({"service": "orders", "limits": [{"requests": 5, "per": "minute"}]}));

    for (mut resource, effect) in [(allow("front"), "are refused"), (quota, "does not count")] {
        let mut mesh = Mesh::new();
        mesh.reconcile(EAST, &[&resource]);
        let verdict = mesh.verdict(&resource, &Services::default(), &calls);

        let message = &verdict.accepted.message;
        assert!(message.contains(effect) && message.contains("edge/traefik -> orders.shop (80/tcp) ("), "{message}");
        assert!(status::event(&resource, &verdict).is_some());

        resource.status = status::update(&resource, Some(&verdict)).unwrap();
        assert_eq!(status::event(&resource, &verdict), None);
    }
}

#[test]
fn refusal_fails_check_and_gets_one_event() {
    let mut route = route("shop");
    let invalid = Assessment::new(Reason::Invalid, "spec.rules: unknown key");
    assert_eq!(status::refusal_event(&route, &invalid).unwrap()["reason"], "Invalid");

    route.status = status::update(&route, Some(&invalid.clone().into())).unwrap();
    assert_eq!(status::refusal_event(&route, &invalid), None);

    let state = |reason| status::refusal_check(&route, &Assessment::new(reason, "")).map(|check| check.state);
    assert_eq!(state(Reason::Invalid), Some(starling_admin::CheckState::Failed));
    assert_eq!(state(Reason::Conflict), Some(starling_admin::CheckState::Warning));
    assert_eq!(state(Reason::Pending), None);
}
