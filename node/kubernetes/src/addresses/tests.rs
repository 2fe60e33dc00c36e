mod homes;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use starling_agent::{MeshSnapshot, Upstream};
use starling_host::state_file::DamagedFiles;
use starling_host::state_file::testing::Accident;
use starling_proto::departure::BACKEND_TTL;
use starling_proto::testing::{UNHEALTHY, endpoint};
use starling_proto::{Endpoint, POD_LABEL};

use super::resolver::{ANNOUNCEMENT_TIMEOUT, Resolver};
use super::table::{AddressTable, TableSources};
use crate::api::Objects;
use crate::objects::{IMPORT, INJECT, ROUTE_BACKEND_LABEL, from_manifest};

const REFUSED: Option<Vec<Upstream>> = Some(Vec::new());

/// The Service `orders` in a labelled namespace of cluster 1, as the agent of `node1` sees it. Pod N runs on node N.
struct Fixture {
    service: Value,
    is_labelled: bool,
    endpoints: Vec<Value>,
    mesh: MeshSnapshot,
    resolver: Resolver,
    now: Instant,
}

impl Fixture {
    fn new(listed: &[u8], offered: &[Endpoint]) -> Self {
        let service = json!({
            "metadata": {"namespace": "shop", "name": "orders"},
            "spec": {
                "selector": {"app": "orders"},
                "clusterIPs": ["fd00::5", "10.96.0.5"],
                "ports": [
                    {"name": "http", "port": 80, "protocol": "TCP"},
                    {"name": "dns", "port": 53, "protocol": "TCP"},
                    {"name": "stats", "port": 8125, "protocol": "UDP"},
                ],
            },
        });
        let endpoints = listed.iter().copied().map(ready).collect();

        let mut fixture = Self {
            service,
            is_labelled: true,
            endpoints,
            mesh: MeshSnapshot::default(),
            resolver: Resolver::default(),
            now: Instant::now(),
        };
        fixture.offer(offered);
        fixture
    }

    fn offer(&mut self, endpoints: &[Endpoint]) {
        let service = endpoints.first().map(|first| (first.key.service.clone(), Arc::from(endpoints)));
        self.mesh.services = Arc::new(service.into_iter().collect());
    }

    fn table(&self) -> AddressTable {
        let slice = json!({
            "metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "orders"}},
            "endpoints": self.endpoints,
            "ports": [{"name": "http", "port": 8080}],
        });
        let label = self.is_labelled.then_some("enabled");
        let mut namespaces = one("", "shop", &json!({"metadata": {"labels": {INJECT: label}}}));
        namespaces.extend(one("", "kube-system", &json!({"metadata": {"uid": "00000001-00000000"}})));

        AddressTable::new(TableSources {
            services: &one("shop", "orders", &self.service),
            slices: &one("shop", "orders-1", &slice),
            namespaces: &namespaces,
            node_name: "node1",
            zone: Some("a"),
            suffix: "mesh",
        })
    }

    fn upstreams(&mut self) -> Option<Vec<Upstream>> {
        let table = self.table();
        let (_, port) = self.resolver.resolve(&table, &self.mesh, self.now).pop_first()?;
        Some(port.upstreams.into_values().collect())
    }
}

fn one<T: DeserializeOwned>(namespace: &str, name: &str, object: &Value) -> Objects<T> {
    [((namespace.to_owned(), name.to_owned()), from_manifest(object).unwrap())].into()
}

fn address(pod: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 244, 0, pod), 8080)
}

fn ready(pod: u8) -> Value {
    json!({"addresses": [address(pod).ip()], "nodeName": format!("node{pod}"), "targetRef": {"name": format!("pod{pod}")}})
}

fn offered_as(service: &str, pod: u8) -> Endpoint {
    let spiffe = format!("spiffe://test.example/node/node{pod}.starling.pod").parse().unwrap();
    Endpoint { spiffe, target: Some(address(pod).into()), ..endpoint(service, pod) }
}

fn meshed(pod: u8) -> Endpoint {
    offered_as("orders.shop", pod)
}

fn service(name: &str) -> Upstream {
    Upstream::Service(name.parse().unwrap(), 80)
}

fn orders() -> Upstream {
    service("orders.shop")
}

#[tokio::test]
async fn stored_table_leaves_out_dns_and_udp_and_notes_ipv6() {
    let dir = tempfile::tempdir().unwrap();
    let table = Fixture::new(&[1], &[]).table();
    assert_eq!(table.ports.keys().map(ToString::to_string).collect::<Vec<_>>(), ["10.96.0.5:80"]);
    assert_eq!(table.with_ipv6, [meshed(1).key.service]);

    let damaged = DamagedFiles::default();
    AddressTable::open(dir.path(), &damaged).0.save(&table).await.unwrap();
    assert_eq!(AddressTable::open(dir.path(), &damaged).1, Some(table));
}

#[tokio::test]
async fn accident_to_the_file_leaves_the_table_unknown_and_damage_is_reported() {
    for accident in Accident::ALL {
        let dir = tempfile::tempdir().unwrap();
        let damaged = DamagedFiles::default();
        let (mut file, _) = AddressTable::open(dir.path(), &damaged);
        file.save(&Fixture::new(&[1], &[]).table()).await.unwrap();

        accident.hit(file.path());

        assert_eq!(AddressTable::open(dir.path(), &damaged).1, None);
        assert_eq!(damaged.list().is_empty(), accident == Accident::Deleted);
    }
}

#[test]
fn service_without_meshed_pods_is_not_captured_although_a_vm_has_its_name() {
    assert_eq!(Fixture::new(&[1], &[endpoint("orders.shop", 9)]).upstreams(), None);
}

#[test]
fn new_endpoint_gets_a_direct_share_only_after_gossip_had_time() {
    let mut fixture = Fixture::new(&[1], &[meshed(1)]);
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));

    fixture.endpoints.push(ready(2));
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));
    assert!(fixture.resolver.has_timers());

    fixture.now += ANNOUNCEMENT_TIMEOUT;
    assert_eq!(fixture.upstreams(), Some(vec![orders(), Upstream::Direct(address(2))]));
    assert!(!fixture.resolver.has_timers());
}

#[test]
fn scaling_from_zero_is_never_direct_while_gossip_lags() {
    let mut fixture = Fixture::new(&[], &[]);
    assert_eq!(fixture.upstreams(), REFUSED);

    fixture.endpoints.push(ready(1));
    assert_eq!(fixture.upstreams(), REFUSED);

    fixture.offer(&[Endpoint { status: UNHEALTHY, ..meshed(1) }]);
    assert_eq!(fixture.upstreams(), Some(vec![Upstream::Pod(address(1))]));

    fixture.offer(&[meshed(1)]);
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));
}

#[test]
fn service_is_refused_only_if_neither_source_has_a_ready_pod() {
    let mut fixture = Fixture::new(&[1], &[meshed(1)]);
    fixture.endpoints[0]["conditions"] = json!({"ready": false});
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));

    fixture.offer(&[Endpoint { status: UNHEALTHY, ..meshed(1) }]);
    assert_eq!(fixture.upstreams(), REFUSED);
}

#[test]
fn endpoint_stays_meshed_until_its_agent_is_back_without_it() {
    let mut fixture = Fixture::new(&[1], &[meshed(1)]);
    fixture.upstreams();
    fixture.offer(&[]);
    for _ in 0..2 {
        fixture.now += Duration::from_mins(1);
        assert_eq!(fixture.upstreams(), Some(vec![orders()]));
    }

    fixture.mesh.up_nodes.insert(meshed(1).key.node);
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));

    fixture.now += BACKEND_TTL;
    assert_eq!(fixture.upstreams(), None);
}

#[test]
fn pods_of_sidecars_and_pods_reached_over_ipv6_are_meshed() {
    let loopback = Some((Ipv4Addr::LOCALHOST, 8080).into());
    let sidecar = Endpoint { address: (*address(1).ip(), 7947).into(), target: loopback, ..meshed(1) };
    let labels = [(POD_LABEL, "pod1")].into_iter().collect();
    let over_ipv6 = Endpoint { target: "[fd00::1]:8080".parse().ok(), labels, ..meshed(1) };

    for (offered, expected) in
        [(sidecar, orders()), (over_ipv6, orders()), (offered_as("account.shop", 1), Upstream::Pod(address(1)))]
    {
        assert_eq!(Fixture::new(&[1], &[offered]).upstreams(), Some(vec![expected]));
    }
}

#[test]
fn local_traffic_policy_and_manual_endpoints_reach_only_their_pods() {
    let mut local = Fixture::new(&[1, 2], &[meshed(1), meshed(2)]);
    local.service["spec"]["internalTrafficPolicy"] = json!("Local");
    local.endpoints[0]["conditions"] = json!({"ready": false, "serving": true, "terminating": true});
    assert_eq!(local.upstreams(), Some(vec![Upstream::Pod(address(1))]));

    let mut manual = Fixture::new(&[2], &[meshed(1), meshed(2)]);
    manual.service["spec"]["selector"] = Value::Null;
    assert_eq!(manual.upstreams(), Some(vec![Upstream::Pod(address(2))]));
}

#[test]
fn service_without_selector_is_captured_for_a_route_at_its_port_or_an_import() {
    let mut fixture = Fixture::new(&[], &[]);
    fixture.service["spec"]["selector"] = Value::Null;
    fixture.mesh.routed_ports.insert(meshed(1).key.service, [Some(81)].into());
    assert_eq!(fixture.upstreams(), None);

    fixture.mesh.routed_ports.insert(meshed(1).key.service, [None].into());
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));

    fixture.service["metadata"]["annotations"] = json!({IMPORT: "web.mesh"});
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));

    fixture.mesh.routed_ports.clear();
    assert_eq!(fixture.upstreams(), Some(vec![service("web")]));
}

#[test]
fn sidecar_that_the_selector_has_dropped_gets_no_calls_to_the_cluster_ip() {
    let sidecar = |pod| Endpoint {
        address: (*address(pod).ip(), 7947).into(),
        target: "127.0.0.1:8080".parse().ok(),
        ..meshed(pod)
    };
    let mut fixture = Fixture::new(&[1, 2], &[sidecar(1), sidecar(2)]);
    assert_eq!(fixture.upstreams(), Some(vec![orders(), orders()]));

    fixture.endpoints.remove(0);
    assert_eq!(fixture.upstreams(), Some(vec![Upstream::Pod(address(2))]));

    fixture.offer(&[Endpoint { port: 8080, ..sidecar(1) }, sidecar(2)]);
    assert_eq!(fixture.upstreams(), Some(vec![Upstream::Pod(address(2))]), "it was never selected");
}

#[test]
fn affinity_pins_calls_unless_a_route_or_a_vm_needs_the_mesh_service() {
    let mut fixture = Fixture::new(&[1], &[meshed(1)]);
    fixture.service["spec"]["sessionAffinity"] = json!("ClientIP");
    assert_eq!(fixture.upstreams(), Some(vec![Upstream::Pod(address(1))]));

    fixture.offer(&[meshed(1), endpoint("orders.shop", 9)]);
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));

    fixture.offer(&[meshed(1)]);
    fixture.mesh.routed_ports.insert(meshed(1).key.service, [None].into());
    assert_eq!(fixture.upstreams(), Some(vec![orders()]));
}

#[test]
fn hints_count_as_in_kube_proxy() {
    let hinted = |hints: [Value; 2]| {
        let mut fixture = Fixture::new(&[1, 2], &[meshed(1)]);
        for (endpoint, hints) in fixture.endpoints.iter_mut().zip(hints) {
            endpoint["hints"] = hints;
        }
        fixture.upstreams().unwrap()
    };
    let node = |name| json!({"forNodes": [{"name": name}]});
    let zone = |name| json!({"forZones": [{"name": name}]});
    let all = [orders(), Upstream::Direct(address(2))];

    assert_eq!(hinted([node("node1"), node("node2")]), [Upstream::Pod(address(1))]);
    assert_eq!(hinted([zone("a"), zone("b")]), [orders()]);
    assert_eq!(hinted([node("node3"), node("node2")]), all, "no hint is for this node");
    assert_eq!(hinted([zone("a"), Value::Null]), all, "an endpoint has no hint");
}

#[test]
fn calls_to_a_pod_that_is_only_offered_for_routes_stay_direct() {
    let backend = Endpoint { labels: [(ROUTE_BACKEND_LABEL, "true")].into_iter().collect(), ..meshed(1) };

    assert_eq!(Fixture::new(&[1], &[backend]).upstreams(), None);
}
