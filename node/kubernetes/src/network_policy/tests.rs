//! Calls between two node agents, a sidecar and a VM.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde_json::{Value, json};
use starling_agent::pod_filter::{Blocked, InboundCall, OutboundCall, PodFilter};
use starling_host::state_file::DamagedFiles;
use starling_host::state_file::testing::Accident;
use starling_identity::PeerIdentity;
use starling_policy::{AuthorizationPolicy, Policies};
use starling_proto::Endpoint;
use starling_proto::testing::endpoint;

use super::filter::{Filter, LocalPod};
use super::plugin_policy::PluginPolicy;
use super::rules::{Rules, SelectablePod};
use super::sidecar::{IngressRules, SidecarPolicies};
use super::{NetworkPolicies, NetworkPolicyMode, PluginPolicyMode, SavedPolicies};
use crate::objects::{INJECT, from_manifest};
use crate::plan::{Plan, Workload};
use crate::settings::Settings;

const INGRESS: Result<(), Blocked> = Err(Blocked::Ingress);
const EGRESS: Result<(), Blocked> = Err(Blocked::Egress);
const VM: [u8; 4] = [192, 0, 2, 7];
/// Namespace and name. Pod N has the address 10.244.0.N, the label `app: NAME`, and the port `sql`.
const PODS: [(&str, &str); 4] = [("shop", "db"), ("shop", "front"), ("team", "front"), ("shop", "sidecar")];
const DB: usize = 0;
const FRONT: usize = 1;
const STRANGER: usize = 2;
const SIDECAR: usize = 3;

fn ip(pod: usize) -> IpAddr {
    [10, 244, 0, u8::try_from(pod).unwrap()].into()
}

fn load(dir: &Path, mode: NetworkPolicyMode) -> NetworkPolicies {
    let settings = Settings { network_policies: mode, ..Settings::default() };
    NetworkPolicies::load(dir, settings, "starling".to_owned(), &DamagedFiles::default())
}

fn member(name: &str) -> PeerIdentity {
    let spiffe = format!("spiffe://test.example/node/{name}").parse().unwrap();
    PeerIdentity { spiffe, ..PeerIdentity::anonymous(&"test.example".parse().unwrap()) }
}

fn rules(policy: &Value, cluster: &str) -> Rules {
    let key = |namespace: &str, name: &str| (namespace.to_owned(), name.to_owned());
    let namespace = |name: &str| {
        let metadata = json!({"uid": cluster, "labels": {"name": name, INJECT: "enabled"}});
        (key("", name), from_manifest(&json!({"metadata": metadata})).unwrap())
    };
    let sidecar = json!({"metadata": {"labels": {"app": "sidecar"}}, "status": {"podIP": ip(SIDECAR)}});

    Rules::new(
        &[(key("shop", "rule"), from_manifest(&json!({"spec": policy})).unwrap())].into(),
        &["shop", "team", "kube-system"].map(namespace).into(),
        &[(key("shop", "sidecar"), from_manifest(&sidecar).unwrap())].into(),
    )
}

/// The agents of a cluster with one policy in `shop`. Each pod has a node of its own, which has restarted.
struct Cluster(NetworkPolicies, Policies);

impl Cluster {
    async fn new(policy: &Value) -> Self {
        Self::with(policy, "a1", NetworkPolicyMode::Enforce).await
    }

    async fn with(policy: &Value, id: &str, mode: NetworkPolicyMode) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut policies = load(dir.path(), mode);
        assert_eq!(policies.are_missing(), mode == NetworkPolicyMode::Enforce);

        policies.set_rules(rules(policy, id));
        policies.store().await;
        Self(load(dir.path(), mode), Policies::default())
    }

    fn agent_of(&self, pod: usize) -> Filter {
        let (namespace, name) = PODS[pod];
        let workload = Workload {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            has_sandbox: true,
            account: Some(name.to_owned()),
            labels: [("app".to_owned(), name.to_owned())].into(),
            named_ports: [("sql".to_owned(), 5432)].into(),
            ..Workload::default()
        };

        let local = LocalPod { workload: &workload, netns: Some(PathBuf::from("pod")), ips: &[ip(pod)] };
        let imports = [("old.shop".parse().unwrap(), "imported".parse().unwrap())].into();
        self.0.filter([local].into_iter(), &imports, self.1.clone())
    }

    fn send(&self, from: usize, node: &str, endpoint: &Endpoint) -> Result<Bytes, Blocked> {
        let peer = member(node);
        let endpoint = Endpoint { spiffe: peer.spiffe.clone(), ..endpoint.clone() };
        let call = OutboundCall { netns: Path::new("pod"), peer: &peer, endpoint: &endpoint, port: 80 };
        self.agent_of(from).check_outbound(&call)
    }

    fn receive(&self, node: &str, caller_pod: &[u8], target: SocketAddr) -> Result<(), Blocked> {
        let service = "db.shop".parse().unwrap();
        let call = InboundCall {
            peer: &member(node),
            peer_ip: VM.into(),
            caller_pod,
            source: None,
            service: &service,
            target,
            is_udp: false,
            has_allow_policy: self.1.has_allow_policy(&service),
        };
        let pod = (0..PODS.len()).find(|pod| ip(*pod) == target.ip());
        self.agent_of(pod.unwrap_or(DB)).check_inbound(&call)
    }

    fn call(&self, from: usize, to: usize, port: u16) -> Result<(), Blocked> {
        let target = SocketAddr::new(ip(to), port);
        let endpoint = Endpoint { target: Some(target), ..endpoint("db.shop", 1) };
        match (from, to) {
            (SIDECAR, _) => self.receive("sidecar.shop.pod", &[], target),
            (_, SIDECAR) => self.send(from, "sidecar.shop.pod", &endpoint).map(drop),
            _ => self.receive("a.starling.pod", &self.send(from, "b.starling.pod", &endpoint)?, target),
        }
    }

    fn call_vm(&self, from: usize, service: &str) -> Result<(), Blocked> {
        self.send(from, "vm1", &Endpoint { address: (VM, 7947).into(), ..endpoint(service, 1) }).map(drop)
    }
}

fn app(name: &str) -> Value {
    json!({"matchLabels": {"app": name}})
}

fn ingress(rules: &Value) -> Value {
    json!({"podSelector": app("db"), "policyTypes": ["Ingress"], "ingress": rules})
}

fn egress(pod: &str, rules: &Value) -> Value {
    json!({"podSelector": app(pod), "policyTypes": ["Egress"], "egress": rules})
}

#[tokio::test]
async fn link_gateway_cannot_describe_itself_as_another_pod() {
    let policy = ingress(&json!([{"from": [{"podSelector": app("front")}]}]));
    let mut cluster = Cluster::new(&policy).await;
    let mut rules = rules(&policy, "a1");
    rules.sidecars.insert("starling-link-1.starling.pod".to_owned(), SelectablePod::default());
    cluster.0.set_rules(rules);

    let front = cluster.send(FRONT, "b.starling.pod", &endpoint("db.shop", 1)).unwrap();
    let call_from = |node| cluster.receive(node, &front, SocketAddr::new(ip(DB), 80));
    assert_eq!(["a.starling.pod", "starling-link-1.starling.pod"].map(call_from), [Ok(()), INGRESS]);
}

#[tokio::test]
async fn ingress_peers_select_pods_namespaces_and_addresses() {
    let team = json!({"matchExpressions": [{"key": "name", "operator": "NotIn", "values": ["shop"]}]});
    let pods = json!({"cidr": "10.244.0.0/16", "except": [format!("{}/32", ip(FRONT))]});

    // Whether `front`, the stranger, the sidecar and a VM may call.
    for (peers, expected) in [
        (json!([]), [true, true, true, true]),
        (json!([{"podSelector": {}}]), [true, false, true, false]),
        (json!([{"podSelector": app("front")}]), [true, false, false, false]),
        (json!([{"namespaceSelector": {}}]), [true, true, true, false]),
        (json!([{"namespaceSelector": team, "podSelector": app("sidecar")}]), [false, false, false, false]),
        (json!([{"namespaceSelector": team}, {"podSelector": app("sidecar")}]), [false, true, true, false]),
        (json!([{"ipBlock": pods}]), [false, true, true, false]),
        (json!([{"ipBlock": {"cidr": "192.0.2.0/24"}}]), [false, false, false, true]),
        (json!([{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["not a block"]}}]), [false, false, false, false]),
    ] {
        let cluster = Cluster::new(&ingress(&json!([{"from": peers}]))).await;
        let [front, stranger, sidecar] = [FRONT, STRANGER, SIDECAR].map(|from| cluster.call(from, DB, 80));
        let vm = cluster.receive("vm1", &[], (ip(DB), 80).into());

        assert_eq!([front, stranger, sidecar, vm].map(|result| result.is_ok()), expected, "{peers}");
    }
}

#[tokio::test]
async fn ports_match_by_number_range_name_and_protocol() {
    for (port, expected) in [
        (json!({"port": 5432}), [false, true, false]),
        (json!({"port": 80, "endPort": 5432}), [true, true, false]),
        (json!({"port": "sql"}), [false, true, false]),
        (json!({"protocol": "TCP"}), [true, true, true]),
        (json!({"protocol": "UDP", "port": 5432}), [false, false, false]),
    ] {
        let rules = json!([{"ports": [port]}]);
        for policy in [ingress(&rules), egress("front", &rules)] {
            let cluster = Cluster::new(&policy).await;
            assert_eq!([80, 5432, 9090].map(|port| cluster.call(FRONT, DB, port).is_ok()), expected, "{policy}");
        }
    }
}

#[tokio::test]
async fn policy_without_rules_closes_only_its_pods_in_its_direction() {
    let cluster = Cluster::new(&ingress(&Value::Null)).await;

    assert_eq!(cluster.call(FRONT, DB, 80), INGRESS);
    assert_eq!([cluster.call(DB, FRONT, 80), cluster.call(DB, DB, 80)], [Ok(()), Ok(())]);
}

#[tokio::test]
async fn egress_is_checked_for_pods_sidecars_and_vms() {
    let cluster = Cluster::new(&egress("front", &json!([{"to": [{"podSelector": app("db")}]}]))).await;
    assert_eq!(cluster.call(FRONT, DB, 80), Ok(()));
    assert_eq!([cluster.call(FRONT, STRANGER, 80), cluster.call(FRONT, SIDECAR, 80)], [EGRESS; 2]);
    assert_eq!([cluster.call_vm(FRONT, "web"), cluster.call_vm(DB, "web")], [EGRESS, Ok(())]);

    let to_vms = json!([{"to": [{"ipBlock": {"cidr": "192.0.2.0/24"}}], "ports": [{"port": 80}]}]);
    assert_eq!(Cluster::new(&egress("front", &to_vms)).await.call_vm(FRONT, "web"), Ok(()));
    assert_eq!(Cluster::new(&egress("sidecar", &to_vms)).await.call(SIDECAR, DB, 80), EGRESS);
}

#[tokio::test]
async fn caller_checks_the_ingress_of_a_sidecar() {
    let rules = json!([{"from": [{"podSelector": app("front")}]}]);
    let cluster = Cluster::new(&json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules})).await;

    assert_eq!([cluster.call(FRONT, SIDECAR, 80), cluster.call(DB, SIDECAR, 80)], [Ok(()), INGRESS]);
}

#[tokio::test]
async fn egress_to_the_gateway_covers_imported_services() {
    let gateway =
        json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app.kubernetes.io/name": "starling"}}});
    let mut cluster = Cluster::new(&Value::Null).await;
    let mut rules = rules(&egress("front", &json!([{"to": [gateway]}])), "a1");
    rules.namespaces.entry("starling".to_owned()).or_default();
    cluster.0.set_rules(rules);

    assert_eq!([cluster.call_vm(FRONT, "imported"), cluster.call_vm(FRONT, "web")], [Ok(()), EGRESS]);
}

#[tokio::test]
async fn only_node_agents_of_this_cluster_can_describe_a_pod() {
    let policy = ingress(&json!([{"from": [{"podSelector": app("front")}]}]));
    let cluster = Cluster::new(&policy).await;
    let other = Cluster::with(&policy, "b2", NetworkPolicyMode::Enforce).await;
    let target = (ip(DB), 80).into();
    let description = |cluster: &Cluster| cluster.send(FRONT, "vm1", &endpoint("web", 1)).unwrap();

    assert_eq!(cluster.receive("a.starling.pod", &description(&cluster), target), Ok(()));
    assert_eq!(cluster.receive("a.starling.pod", &description(&other), target), INGRESS);
    for forger in ["vm1", "sidecar.shop.pod", "other.team.pod"] {
        assert_eq!(cluster.receive(forger, &description(&cluster), target), INGRESS, "{forger}");
    }
}

#[tokio::test]
async fn restricted_egress_does_not_reach_a_pod_of_another_cluster() {
    let caller = Cluster::new(&egress("front", &json!([{"to": [{"podSelector": app("db")}]}]))).await;
    let server = Cluster::with(&Value::Null, "b2", NetworkPolicyMode::Enforce).await;

    let description = caller.send(FRONT, "b.starling.pod", &endpoint("db.shop", 1)).unwrap();
    assert_eq!(server.receive("a.starling.pod", &description, (ip(DB), 80).into()), EGRESS);
}

#[tokio::test]
async fn call_to_a_deleted_pod_can_be_retried() {
    let cluster = Cluster::new(&ingress(&Value::Null)).await;

    assert_eq!(cluster.receive("vm1", &[], (ip(99), 80).into()), Err(Blocked::PodIsGone));
}

#[tokio::test]
async fn audit_passes_calls_and_names_them_with_the_policy_and_the_value() {
    let cluster = Cluster::with(&ingress(&Value::Null), "a1", NetworkPolicyMode::Audit).await;
    assert_eq!(cluster.call(FRONT, DB, 80), Ok(()));

    let checks = cluster.0.checks(&Plan::default(), &cluster.1);
    assert_eq!(checks[0].found, "calls through the mesh bypass shop/rule");
    assert!(checks[0].hint.contains("nodeAgent.networkPolicies=enforce"));
    assert!(checks[1].found.ends_with("shop/front -> shop/db port 80 (ingress)"), "{checks:?}");
}

fn admitting(peer: &Value) -> Value {
    json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"], "ingress": [{"from": [peer]}]})
}

fn call_of_vm(filter: &dyn PodFilter, node: &str, caller_pod: &[u8], target: IpAddr) -> Result<(), Blocked> {
    let service = "db".parse().unwrap();
    let target = (target, 5432).into();
    let peer = member(node);
    filter.check_inbound(&InboundCall {
        peer: &peer,
        peer_ip: VM.into(),
        caller_pod,
        source: None,
        service: &service,
        target,
        is_udp: false,
        has_allow_policy: false,
    })
}

#[tokio::test]
async fn policies_of_a_pod_cover_its_service_in_another_namespace() {
    let cluster = Cluster::new(&admitting(&json!({"podSelector": {}}))).await;
    assert_eq!(call_of_vm(&cluster.agent_of(DB), "vm1", &[], ip(DB)), INGRESS);
}

#[tokio::test]
async fn sidecar_applies_the_ingress_rules_of_its_pod() {
    let open = Cluster::new(&json!({"podSelector": {}})).await;
    let description = |pod| open.send(pod, "sidecar.shop.pod", &endpoint("db.shop", 1)).unwrap();

    let decisions = |peer: Value, mode| {
        let ingress = IngressRules::new(&rules(&admitting(&peer), "a1"), "sidecar.shop.pod", mode, "starling").unwrap();
        let ingress: IngressRules = serde_json::from_value(serde_json::to_value(ingress).unwrap()).unwrap();
        let filter = SidecarPolicies::default().filter(Some(&ingress));

        let callers =
            [("vm1", Bytes::new()), ("a.starling.pod", description(FRONT)), ("a.starling.pod", description(STRANGER))];
        (
            callers.map(|(node, pod)| call_of_vm(&*filter, node, &pod, [127, 0, 0, 1].into())),
            ingress.admit_only_pods(5432),
        )
    };

    let team = json!({"namespaceSelector": {"matchLabels": {"name": "team"}}});
    let hosts = json!({"ipBlock": {"cidr": "192.0.2.0/24"}});
    assert_eq!(decisions(json!({"podSelector": {}}), NetworkPolicyMode::Enforce), ([INGRESS, Ok(()), INGRESS], true));
    assert_eq!(decisions(team.clone(), NetworkPolicyMode::Enforce), ([INGRESS, INGRESS, Ok(())], true));
    assert_eq!(decisions(hosts, NetworkPolicyMode::Enforce), ([Ok(()), INGRESS, INGRESS], false));
    assert_eq!(decisions(team, NetworkPolicyMode::Audit), ([Ok(()), Ok(()), Ok(())], false));

    assert_eq!(
        call_of_vm(&*SidecarPolicies::default().filter(None), "vm1", &[], ip(SIDECAR)),
        Err(Blocked::RulesUnknown)
    );
}

/// A restarted cluster with a Cilium policy in `shop` that has rules for one direction, and no `NetworkPolicy` that selects a pod.
async fn with_cilium_policy(direction: &str, settings: Settings) -> Cluster {
    let metadata = json!({"namespace": "shop", "name": "lock"});
    let object = json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": metadata, "spec": {direction: [{}]},
    });

    let rules = rules(&json!({"podSelector": app("none")}), "a1");
    let dir = directory_with(rules.with_plugin_policies(vec![PluginPolicy::of_object(&object).unwrap()])).await;
    let policies = NetworkPolicies::load(dir.path(), settings, "starling".to_owned(), &DamagedFiles::default());
    Cluster(policies, Policies::default())
}

fn allowing(namespace: &str, service: &str, caller: &str) -> Policies {
    let spec = json!({"services": [service], "rules": [{"from": [{"service": caller}]}]});
    Policies::default().with(AuthorizationPolicy::new(namespace, service, "", &spec))
}

#[tokio::test]
async fn plugin_policy_for_ingress_closes_its_namespace_until_an_allow_policy_exists() {
    let mut cluster = with_cilium_policy("ingress", Settings::default()).await;

    let Err(Blocked::NoAllowRule(text)) = cluster.call(STRANGER, DB, 80) else { panic!("the call has passed") };
    let command = "kubectl --namespace shop annotate ciliumnetworkpolicy.cilium.io/lock starling.mesh/bypass=true";
    assert!(text.contains("CiliumNetworkPolicy shop/lock") && text.contains(command), "{text}");
    assert_eq!(cluster.call(FRONT, STRANGER, 80), Ok(()));

    cluster.1 = allowing("shop", "db", "front.team");
    assert_eq!(cluster.call(STRANGER, DB, 80), Ok(()));
}

#[tokio::test]
async fn plugin_policy_for_egress_needs_an_allow_rule_for_the_calling_pod() {
    let mut cluster = with_cilium_policy("egress", Settings::default()).await;
    assert!(matches!(cluster.call_vm(FRONT, "web"), Err(Blocked::NoAllowRule(_))));
    assert_eq!(cluster.call(STRANGER, DB, 80), Ok(()));

    cluster.1 = allowing("default", "web", "front.shop");
    assert_eq!(cluster.call_vm(FRONT, "web"), Ok(()));
    assert!(matches!(cluster.call_vm(DB, "web"), Err(Blocked::NoAllowRule(_))));
}

#[tokio::test]
async fn audit_and_bypass_let_calls_pass_a_plugin_policy() {
    let audit = Settings { network_policies: NetworkPolicyMode::Audit, ..Settings::default() };
    let bypass = Settings { plugin_policies: PluginPolicyMode::Bypass, ..Settings::default() };

    for settings in [audit, bypass] {
        assert_eq!(with_cilium_policy("ingress", settings).await.call(STRANGER, DB, 80), Ok(()));
    }
}

/// The state directory of an agent that has enforced these rules.
async fn directory_with(rules: Rules) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut policies = load(dir.path(), NetworkPolicyMode::Enforce);
    assert!(!policies.must_refuse_all(), "a new node has no pods to protect");

    policies.set_rules(rules);
    policies.store().await;
    dir
}

#[tokio::test]
async fn rules_survive_an_accident_to_their_file() {
    let deny_all = || rules(&json!({"podSelector": {}}), "a1");

    for accident in Accident::ALL {
        let dir = directory_with(deny_all()).await;
        accident.hit(&dir.path().join(super::FILE));

        let policies = load(dir.path(), NetworkPolicyMode::Enforce);

        assert_eq!(policies.rules.as_deref(), Some(&deny_all()), "{accident:?}");
    }
}

#[tokio::test]
async fn damage_to_file_and_spare_refuses_all_calls_until_the_rules_arrive() {
    let deny_all = || rules(&json!({"podSelector": {}}), "a1");

    for accident in Accident::DAMAGING {
        let dir = directory_with(deny_all()).await;
        accident.hit_with_spare(&dir.path().join(super::FILE));
        assert!(!load(dir.path(), NetworkPolicyMode::Audit).must_refuse_all());

        load(dir.path(), NetworkPolicyMode::Enforce).store().await;
        let mut restarted = load(dir.path(), NetworkPolicyMode::Enforce);
        assert!(restarted.must_refuse_all(), "{accident:?}");

        restarted.set_rules(deny_all());
        restarted.store().await;
        assert!(!restarted.must_refuse_all() && SavedPolicies::peek(dir.path()).is_some());
    }
}
