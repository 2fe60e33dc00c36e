//! The resource `Home`. The ID of each cluster is its number.

use serde_json::{Value, json};
use starling_admin::EndpointReport;
use starling_documents::{HOME_KIND, HomeDocument, Signer};
use starling_proto::{ClusterId, HELD_LABEL, Home, ServiceName};

use super::{Assessment, EAST, HomeFacts, Mesh, Reason, Resource, Services, WEST, owner, resource};

fn db() -> ServiceName {
    "db.shop".parse().unwrap()
}

fn home(places: &Value) -> Resource {
    resource(HOME_KIND, "db", &json!({"places": places}))
}

fn in_service(name: &str) -> Resource {
    home(&json!([{"service": name}]))
}

/// The service has instances on the host `vm`, and in the Services `db` and `db-rw` of three clusters.
fn facts(cluster: u8) -> HomeFacts {
    let endpoint = |place: String| -> EndpointReport {
        let endpoint = json!({"node": "n", "zone": "", "address": "127.0.0.1:7947", "state": "ready", "load": 0,
            "chosen": true, "why": "", "labels": {}, "place": place, "accusers": 0, "slow_start": 1.0, "tier": 0,
            "instance": "n", "port": 5432, "port_name": "", "protocol": "tcp", "strict": false, "standby": false,
            "further_ports": []});
        serde_json::from_value(endpoint).unwrap()
    };
    let pods = (1..=3).flat_map(|id| [format!("shop/db@{id}"), format!("shop/db-rw@{id}")]);
    let endpoints = pods.chain(["vm".to_owned()]).map(endpoint).collect();

    HomeFacts {
        cluster: Some(ClusterId(cluster.into())),
        endpoints: [(db(), endpoints)].into(),
        ..HomeFacts::default()
    }
}

impl Mesh {
    fn assess(&mut self, signer: u8, resource: &Resource, facts: &HomeFacts) -> Assessment {
        let rejected = self.reconcile_with(signer, &[resource], facts).rejected.pop_first();
        rejected.map_or_else(|| Assessment::new(Reason::Accepted, ""), |(_, assessment)| assessment)
    }

    fn declare(&mut self, cluster: u8, resource: &Resource) -> Reason {
        self.assess(cluster, resource, &facts(cluster)).reason
    }

    fn places(&self) -> Vec<String> {
        match HomeDocument::declared(&self.0).remove(&db()) {
            Some(Home::Places(places)) => places.iter().map(ToString::to_string).collect(),
            _ => Vec::new(),
        }
    }

    fn forced(&self, resource: Resource) -> Resource {
        Resource { replaces: Some(self.0.ordinary(&resource.name).revision), ..resource }
    }
}

#[test]
fn service_without_a_cluster_gets_that_of_the_controller_and_is_signed_once() {
    let mut mesh = Mesh::new();
    let resource = home(&json!([{"host": "vm"}, {"service": "db"}, {"service": "db", "cluster": "2"}]));

    for expected in [1, 0] {
        let changes = mesh.reconcile_with(EAST, &[&resource], &facts(EAST));
        assert_eq!(changes.signed.len(), expected, "{:?}", changes.rejected);
    }
    assert_eq!(mesh.places(), ["vm", "shop/db@1", "shop/db@2"]);

    let message = mesh.verdict(&resource, &Services::default(), &[]).accepted.message;
    assert!(message.contains("the home is vm, shop/db@1, shop/db@2"), "{message}");
}

#[test]
fn home_waits_for_the_id_of_the_cluster_even_if_it_is_forced() {
    let mut mesh = Mesh::new();
    let forced = mesh.forced(in_service("db"));

    assert_eq!(mesh.assess(EAST, &forced, &HomeFacts { cluster: None, ..facts(EAST) }).reason, Reason::Pending);
    assert_eq!(mesh.places(), [""; 0]);
}

#[test]
fn changed_home_waits_for_an_instance_unless_it_is_forced() {
    let mut mesh = Mesh::new();
    let mut without_instances = facts(EAST);
    without_instances.endpoints.clear();

    let waiting = mesh.assess(EAST, &in_service("db"), &without_instances);
    assert_eq!(waiting.reason, Reason::Pending);
    assert!(waiting.message.contains("shop/db@1") && waiting.message.contains("replace-revision=0"), "{waiting:?}");

    assert_eq!(mesh.declare(EAST, &in_service("db")), Reason::Accepted);
    assert_eq!(mesh.assess(EAST, &in_service("db"), &without_instances).reason, Reason::Accepted, "it is unchanged");

    assert_eq!(mesh.declare(EAST, &in_service("other")), Reason::Pending);
    assert_eq!(mesh.places(), ["shop/db@1"]);

    let forced = mesh.forced(in_service("other"));
    assert_eq!(mesh.declare(EAST, &forced), Reason::Accepted);
    assert_eq!(mesh.places(), ["shop/other@1"]);
}

#[test]
fn administrators_home_is_not_flipped_back() {
    let mut mesh = Mesh::new();
    let forced_once = mesh.forced(in_service("db"));
    assert_eq!(mesh.declare(EAST, &forced_once), Reason::Accepted);

    mesh.apply_as_owner(&home(&json!([{"host": "vm"}])));
    for resource in [forced_once, in_service("db"), in_service("db-rw")] {
        assert_eq!(mesh.declare(EAST, &resource), Reason::Conflict);
    }
    assert_eq!(mesh.places(), ["vm"]);
}

#[test]
fn administrators_deletion_does_not_admit_a_waiting_resource() {
    let mut mesh = Mesh::new();
    let resource = in_service("db");
    mesh.apply_as_owner(&home(&json!([{"host": "vm"}])));
    mesh.sign(mesh.0.draft(owner().public_key(), resource.name.clone(), None, 0), &owner());

    assert_eq!(mesh.declare(EAST, &resource), Reason::Conflict);
}

#[test]
fn second_cluster_takes_the_home_only_with_the_annotation() {
    let mut mesh = Mesh::new();
    assert_eq!(mesh.declare(EAST, &in_service("db")), Reason::Accepted);
    assert_eq!(mesh.declare(WEST, &in_service("db")), Reason::Conflict);

    let forced = mesh.forced(in_service("db"));
    assert_eq!(mesh.declare(WEST, &forced), Reason::Accepted);

    // An edit of the shared manifest reaches both clusters.
    assert_eq!(mesh.declare(EAST, &in_service("db-rw")), Reason::Conflict);
    assert_eq!(mesh.declare(WEST, &in_service("db-rw")), Reason::Accepted);
    assert_eq!(mesh.places(), ["shop/db-rw@2"]);

    mesh.delete(WEST, &in_service("db-rw"));
    assert_eq!(mesh.declare(EAST, &in_service("db-rw")), Reason::Conflict);
    assert_eq!(mesh.places(), [""; 0]);
}

#[test]
fn clusters_share_a_home_that_names_its_cluster() {
    let mut mesh = Mesh::new();
    let resource = home(&json!([{"service": "db", "cluster": "1"}]));

    assert_eq!([EAST, WEST, EAST].map(|cluster| mesh.declare(cluster, &resource)), [Reason::Accepted; 3]);
}

#[test]
fn rebuilt_cluster_with_the_same_key_must_name_itself() {
    let mut mesh = Mesh::new();
    mesh.declare(EAST, &in_service("db"));

    let refused = mesh.assess(EAST, &in_service("db"), &facts(3));
    assert_eq!(refused.reason, Reason::Conflict);
    assert!(refused.message.contains("add `cluster: \"3\"`"), "{refused:?}");

    let explicit = home(&json!([{"service": "db", "cluster": "3"}]));
    assert_eq!(mesh.assess(EAST, &explicit, &facts(3)).reason, Reason::Accepted);
    assert_eq!(mesh.places(), ["shop/db@3"]);
}

#[test]
fn first_seen_home_moves_from_a_host_but_not_from_another_cluster() {
    for (place, expected) in [
        (Some("vm"), Reason::Accepted),
        (Some("shop/db-rw@1"), Reason::Accepted),
        (Some("shop/db@2"), Reason::Conflict),
        (None, Reason::Conflict),
    ] {
        let places = place.iter().map(|place| place.parse().unwrap()).collect();
        let facts = HomeFacts { first_seen: [(db(), places)].into(), ..facts(EAST) };

        assert_eq!(Mesh::new().assess(EAST, &in_service("db"), &facts).reason, expected, "{place:?}");
    }
}

#[test]
fn held_cluster_does_not_take_a_home_that_its_new_agent_has_not_reported() {
    let mut facts = facts(EAST);
    for endpoint in facts.endpoints.values_mut().flatten() {
        if endpoint.place != "shop/db@2".parse().unwrap() {
            endpoint.labels.insert(HELD_LABEL.to_owned(), "true".to_owned());
        }
    }

    assert_eq!(Mesh::new().assess(EAST, &in_service("db"), &facts).reason, Reason::Conflict);
}
