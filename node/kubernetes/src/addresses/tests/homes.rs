//! The cluster IP of a Service whose mesh service has a home.

use std::sync::Arc;

use serde_json::json;
use starling_agent::Upstream;
use starling_proto::mesh::v1::HomeRecord;
use starling_proto::testing::{UNHEALTHY, endpoint};
use starling_proto::{Endpoint, HELD_TCP_LABEL, Home, InstancePin, Protocol, REPLICATED_LABEL};

use super::{ANNOUNCEMENT_TIMEOUT, Fixture, IMPORT, REFUSED, address, meshed, offered_as, orders, ready, service};

impl Fixture {
    fn declare(&mut self, service: &str, place: &str) {
        let home = Home::Places([place.parse().unwrap()].into());
        self.mesh.homes = Arc::new([(service.parse().unwrap(), home)].into());
    }

    fn route(&mut self) {
        self.mesh.routed_ports.insert(meshed(1).key.service, [None].into());
        self.mesh.diverted.insert(meshed(1).key.service);
    }
}

fn vm(protocol: Protocol) -> Endpoint {
    let home = HomeRecord { has_storage: true, ..HomeRecord::default() };
    Endpoint { protocol, home, ..endpoint("orders.shop", 9) }
}

fn in_cluster(cluster: u32, number: u8, protocol: Protocol) -> Endpoint {
    let home = HomeRecord { has_storage: true, cluster: Some(cluster), ..HomeRecord::default() };
    Endpoint { protocol, home, ..meshed(number) }
}

fn own(number: u8, protocol: Protocol) -> Endpoint {
    in_cluster(1, number, protocol)
}

fn held_tcp(endpoint: Endpoint) -> Endpoint {
    Endpoint { labels: [(HELD_TCP_LABEL, "true")].into_iter().collect(), ..endpoint }
}

/// HTTP requests are balanced, and other connections reach only this pod.
fn connections_to(pod: Option<u8>) -> Upstream {
    let pin = |pod: u8| InstancePin { instance: meshed(pod).instance, node: Some(meshed(pod).key.node) };
    Upstream::OwnConnections { service: meshed(1).key.service, port: 80, pod: pod.map(pin) }
}

#[test]
fn held_pods_keep_all_calls_to_their_cluster_ip() {
    let offered = [own(1, Protocol::Tcp).to_held(), vm(Protocol::Tcp)];

    assert_eq!(Fixture::new(&[1], &offered).upstreams(), Some(vec![Upstream::Pod(address(1))]));
    assert_eq!(Fixture::new(&[], &offered).upstreams(), REFUSED);
}

#[test]
fn pods_at_a_detect_port_keep_their_connections_and_share_requests() {
    let offered = [held_tcp(own(1, Protocol::Detect)), held_tcp(own(2, Protocol::Detect)), vm(Protocol::Detect)];

    assert_eq!(
        Fixture::new(&[1, 2], &offered).upstreams(),
        Some(vec![connections_to(Some(1)), connections_to(Some(2))])
    );
    assert_eq!(Fixture::new(&[], &offered).upstreams(), Some(vec![connections_to(None)]));
}

#[test]
fn held_pod_is_pinned_while_the_mesh_has_no_healthy_instance() {
    let starting = Endpoint { status: UNHEALTHY, ..held_tcp(own(1, Protocol::Detect)) };

    assert_eq!(Fixture::new(&[1], &[starting]).upstreams(), Some(vec![Upstream::Pod(address(1))]));
}

#[test]
fn service_without_pods_sends_no_connection_to_another_store() {
    for store in [vm(Protocol::Detect), in_cluster(2, 5, Protocol::Detect)] {
        assert_eq!(Fixture::new(&[], &[store]).upstreams(), Some(vec![connections_to(None)]));
    }
    assert_eq!(Fixture::new(&[], &[vm(Protocol::Tcp)]).upstreams(), REFUSED);
}

#[test]
fn service_without_pods_leads_to_instances_without_other_data() {
    let cache = Endpoint { protocol: Protocol::Tcp, ..endpoint("orders.shop", 9) };
    for other in [cache, vm(Protocol::Http)] {
        assert_eq!(Fixture::new(&[], &[other]).upstreams(), Some(vec![orders()]));
    }

    let mut replicated = Fixture::new(&[], &[vm(Protocol::Tcp)]);
    replicated.service["metadata"]["annotations"] = json!({REPLICATED_LABEL: "true"});
    assert_eq!(replicated.upstreams(), Some(vec![orders()]));
}

#[test]
fn unannounced_pod_is_called_directly_instead_of_the_other_store() {
    let mut fixture = Fixture::new(&[1], &[held_tcp(own(1, Protocol::Detect)), vm(Protocol::Detect)]);
    fixture.upstreams();

    fixture.endpoints[0]["conditions"] = json!({"ready": false});
    fixture.endpoints.push(ready(2));
    assert_eq!(fixture.upstreams(), Some(vec![Upstream::Direct(address(2))]));

    fixture.now += ANNOUNCEMENT_TIMEOUT;
    assert_eq!(fixture.upstreams(), Some(vec![Upstream::Direct(address(2))]));
}

#[test]
fn lost_pod_leads_no_connection_to_the_other_store() {
    let pod = held_tcp(own(1, Protocol::Detect));
    let mut fixture = Fixture::new(&[1], &[pod, vm(Protocol::Detect)]);
    fixture.upstreams();

    fixture.offer(&[vm(Protocol::Detect)]);
    assert_eq!(fixture.upstreams(), Some(vec![connections_to(Some(1))]));

    let home = HomeRecord { has_storage: true, has_connections: true, ..HomeRecord::default() };
    fixture.offer(&[Endpoint { home, ..vm(Protocol::Detect) }]);
    assert_eq!(fixture.upstreams(), None, "kube-proxy reaches the pod");
}

#[test]
fn lost_pod_stays_held_while_the_home_is_down() {
    let mut fixture = Fixture::new(&[1], &[own(1, Protocol::Tcp).to_held()]);
    fixture.upstreams();

    fixture.offer(&[]);
    assert_eq!(fixture.upstreams(), None);
}

#[test]
fn other_pods_take_the_connections_of_a_lost_one() {
    let offered = [held_tcp(own(1, Protocol::Detect)), held_tcp(own(2, Protocol::Detect)), vm(Protocol::Detect)];
    let mut fixture = Fixture::new(&[1, 2], &offered);
    fixture.upstreams();

    fixture.offer(&offered[1..]);
    assert_eq!(fixture.upstreams(), Some(vec![connections_to(Some(2))]));
}

#[test]
fn route_gets_the_requests_of_held_pods_but_not_their_connections() {
    let mut fixture = Fixture::new(&[1], &[held_tcp(own(1, Protocol::Detect)), vm(Protocol::Detect)]);
    fixture.route();
    assert_eq!(fixture.upstreams(), Some(vec![connections_to(Some(1))]));

    fixture.endpoints.clear();
    assert_eq!(fixture.upstreams(), Some(vec![connections_to(None)]));
}

#[test]
fn hold_elsewhere_leaves_the_balancing_of_the_home() {
    for other in [vm(Protocol::Tcp).to_held(), in_cluster(2, 5, Protocol::Tcp).to_held()] {
        assert_eq!(Fixture::new(&[1], &[own(1, Protocol::Tcp), other]).upstreams(), Some(vec![orders()]));
    }
}

#[test]
fn starting_pod_of_the_home_is_pinned_although_a_held_one_is_healthy() {
    let offered =
        [Endpoint { status: UNHEALTHY, ..own(1, Protocol::Detect) }, held_tcp(in_cluster(2, 5, Protocol::Detect))];

    assert_eq!(Fixture::new(&[1], &offered).upstreams(), Some(vec![Upstream::Pod(address(1))]));
}

#[test]
fn declared_home_elsewhere_gets_all_connections() {
    let offered = [own(1, Protocol::Tcp).to_held(), vm(Protocol::Tcp)];

    for home in ["n9", "shop/orders@2", "shop/orders-rw@1"] {
        for (listed, is_labelled) in [(&[1_u8, 2][..], false), (&[], false), (&[2], true)] {
            let mut fixture = Fixture { is_labelled, ..Fixture::new(listed, &offered) };
            fixture.service["spec"]["sessionAffinity"] = json!("ClientIP");
            fixture.declare("orders.shop", home);

            assert_eq!(fixture.upstreams(), Some(vec![orders()]), "{home} {listed:?}");
        }
    }
}

#[test]
fn declared_home_captures_a_service_without_meshed_pods_only_in_a_labelled_namespace() {
    let mut fixture = Fixture::new(&[1], &[vm(Protocol::Tcp)]);
    fixture.declare("orders.shop", "n9");
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));

    fixture.is_labelled = false;
    assert_eq!(fixture.upstreams(), None);
}

#[test]
fn service_without_pods_leads_to_the_declared_home_of_its_second_name() {
    for (pods, home, is_redirected) in [(&[][..], "n9", true), (&[1], "n9", false), (&[], "shop/orders", false)] {
        let mut fixture = Fixture::new(pods, &[]);
        fixture.service["metadata"]["annotations"] = json!({"starling.mesh/also-serves": "db"});
        fixture.declare("db", home);

        assert_eq!(fixture.upstreams() == Some(vec![service("db")]), is_redirected, "{pods:?} {home}");
    }
}

#[test]
fn import_keeps_its_target_under_a_declared_home() {
    let mut fixture = Fixture::new(&[], &[vm(Protocol::Tcp)]);
    fixture.service["spec"]["selector"].take();
    fixture.service["metadata"]["annotations"] = json!({IMPORT: "web.mesh"});
    fixture.declare("orders.shop", "n9");

    assert_eq!(fixture.upstreams(), Some(vec![service("web")]));
}

#[test]
fn service_in_a_declared_home_is_an_ordinary_one() {
    let mut fixture = Fixture::new(&[1, 2], &[own(1, Protocol::Tcp), vm(Protocol::Tcp).to_held()]);
    fixture.declare("orders.shop", "shop/orders@1");
    assert_eq!(fixture.upstreams(), Some(vec![orders(), Upstream::Direct(address(2))]));

    let mut without_pods = Fixture::new(&[], &[vm(Protocol::Tcp)]);
    without_pods.mesh.homes = Arc::new([(meshed(1).key.service, Home::Anywhere)].into());
    assert_eq!(without_pods.upstreams(), Some(vec![orders()]));
}

#[test]
fn other_name_of_an_excluded_port_is_refused_and_not_redirected() {
    let mut fixture = Fixture::new(&[1], &[own(1, Protocol::Detect).to_held(), vm(Protocol::Detect)]);
    let excluded = offered_as("db.shop", 1).to_held();
    Arc::make_mut(&mut fixture.mesh.services).insert(excluded.key.service.clone(), Arc::from([excluded]));
    fixture.declare("db.shop", "n9");
    assert_eq!(fixture.upstreams(), REFUSED);

    fixture.route();
    assert_eq!(fixture.upstreams(), REFUSED);
}
