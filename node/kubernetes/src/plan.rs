//! The wanted state of a node: which of its pods are captured, and which services they offer. The node agent stores it,
//! so that it can start without the API server, and so that the CNI plugin knows which pods must wait for it.

mod listings;
mod migrate;
mod pod_ips;
mod protection;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_proto::{ClusterId, MeshName, Port, ServiceName};

pub(crate) use self::listings::{CustomSlices, ReplacedExports};
pub(crate) use self::migrate::MissingFacts;
use crate::api::{Objects, in_namespace};
use crate::objects::{
    DefaultPorts, INJECT, Listings, Namespace, NamespaceServices, Offer, Offers, Pod, SIDECAR, Service, cluster_id,
};

const FILE: &str = "pods.json";
const OPTIONS: Options = Options::new(
    Durability::WithSpare,
    "the node agent needs the API server, and pods lose the policies of Services that no longer select them",
);

/// The wanted state. Versions of the agent and of the plugin may differ, so fields are only ever added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Plan {
    /// The pods of the node that have not finished, and exported Services without pods, by UID.
    pub(crate) workloads: BTreeMap<String, Workload>,
    /// Namespaces whose new pods wait for the agent.
    pub(crate) waiting_namespaces: BTreeSet<String>,
    /// Zone of the node.
    pub(crate) zone: Option<String>,
    pub(crate) default_ports: DefaultPorts,
    /// Identifies the cluster, if calls to pod IPs go through the mesh.
    pub(crate) cluster: Option<u64>,
    /// The Services that lead to a service of the mesh.
    pub(crate) imports: BTreeMap<ServiceName, ServiceName>,
    /// The `ExternalName` Services with a mesh name, which the cluster's DNS server cannot resolve.
    pub(crate) external_names: BTreeMap<ServiceName, MeshName>,
    /// The Services that are offered for routes, even if their pods are outside the mesh.
    pub(crate) route_backends: BTreeSet<ServiceName>,
}

/// A pod of this node, or an exported Service without a selector.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub(crate) struct Workload {
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// Identifies the workload's cluster; 0 if that is unknown.
    pub(crate) cluster: u64,
    /// The pod has a volume claim. `None` in a stored plan of 0.4.0 or earlier, so read it with [`Self::has_storage_for`].
    pub(crate) has_storage: Option<bool>,
    /// The workload is an exported Service without a selector, which every node offers.
    pub(crate) is_cluster_ip: bool,
    /// The endpoints behind that cluster IP.
    pub(crate) endpoints: BTreeSet<IpAddr>,
    /// Meshed pods offer all those endpoints, so this workload has no instances.
    pub(crate) is_replaced: bool,
    /// Service account of a pod that is captured.
    pub(crate) account: Option<String>,
    /// Identifies the workload's instances on this node. Numbers are reused, because the catalog remembers each withdrawn
    /// one.
    pub(crate) number: u32,
    pub(crate) ip: Option<IpAddr>,
    /// The workload has a network namespace of its own.
    pub(crate) has_sandbox: bool,
    pub(crate) is_ready: bool,
    pub(crate) is_terminating: bool,
    pub(crate) version: Option<String>,
    pub(crate) traceparent: Option<String>,
    pub(crate) offers: Vec<Offer>,
    /// The Services without a selector that list the pod.
    pub(crate) listings: Listings,
    /// The services whose policies protect all ports of the pod; empty unless the mesh serves all its ports.
    pub(crate) names: Vec<String>,
    /// Offers that the pod has lost to a change of Services. Their policies still protect the pod.
    pub(crate) former_offers: Vec<Offer>,
    /// The entries of `names` whose Service no longer selects the pod.
    pub(crate) former_names: Vec<String>,
    /// The pod's labels, for network policies.
    pub(crate) labels: BTreeMap<String, String>,
    /// The ports that network policies can name.
    pub(crate) named_ports: BTreeMap<String, u16>,
    /// The pod is an import gateway. Meshed pods must not call with its identity.
    pub(crate) is_gateway: bool,
    pub(crate) open_ports: Vec<u16>,
    /// The headless Services of the pod's namespace. Their pods have DNS names below the Service's name.
    pub(crate) subdomains: Vec<String>,
    /// The reason why the workload is not in the mesh as its labels and annotations request.
    pub(crate) problem: Option<String>,
    /// Settings of the workload's Services that the mesh does not follow.
    pub(crate) warnings: Vec<String>,
    /// The pod is labelled for a sidecar, but has none.
    pub(crate) lacks_sidecar: bool,
}

/// The objects that a plan is made from.
#[derive(Clone, Copy)]
pub(crate) struct Sources<'s> {
    pub(crate) pods: &'s Objects<Pod>,
    pub(crate) services: &'s Objects<Service>,
    pub(crate) namespaces: &'s Objects<Namespace>,
    /// `None` while they cannot be watched. Pods then keep their listings.
    pub(crate) slices: Option<&'s CustomSlices<'s>>,
    /// Namespace of the agent.
    pub(crate) own_namespace: &'s str,
    /// Domain of the mesh.
    pub(crate) suffix: &'s str,
    /// The Services that are offered for routes, even if their pods are outside the mesh.
    pub(crate) route_backends: &'s BTreeSet<ServiceName>,
    /// The default ports that node agents publish for a service.
    pub(crate) published_ports: &'s dyn Fn(&ServiceName) -> Vec<Port>,
}

impl Plan {
    /// The stored plan, for the agent that serves the node. It is empty if there is none.
    pub(crate) fn open(dir: &Path, damaged: &DamagedFiles) -> (StateFile<Self>, Self) {
        let (file, stored) = StateFile::open(dir.join(FILE), OPTIONS, damaged);
        (file, Self::or_empty(stored))
    }

    /// The stored plan, for the CNI plugin and for an agent that has not taken over yet.
    pub(crate) fn peek(dir: &Path) -> Self {
        Self::or_empty(StateFile::peek(&dir.join(FILE)))
    }

    fn or_empty(stored: Stored<Self>) -> Self {
        match stored {
            Stored::Found(plan) => plan,
            // As on a new node, the agent then waits for the API server. Running pods keep their rules meanwhile.
            Stored::Missing | Stored::Damaged(_) => Self::default(),
        }
    }

    /// Each service that a workload offers, with the workload's UID.
    pub(crate) fn offered(&self) -> BTreeSet<(String, ServiceName)> {
        let mut offered = BTreeSet::new();
        for (uid, pod) in &self.workloads {
            let services = pod.offers.iter().flat_map(|offer| offer.services(&pod.namespace));
            offered.extend(services.map(|service| (uid.clone(), service)));
        }
        offered
    }

    /// Whether a pod must not start before the agent has captured it.
    pub(crate) fn must_wait(&self, uid: &str, namespace: &str) -> bool {
        self.waiting_namespaces.contains(namespace) && self.workloads.get(uid).is_none_or(|pod| pod.account.is_some())
    }

    /// The plan that follows this one. Workloads keep their numbers.
    pub(crate) fn updated(&self, sources: Sources<'_>) -> Self {
        let default_ports = self.default_ports.updated(sources.services.values(), sources.published_ports);

        let running = sources.pods.values().filter(|pod| !pod.has_finished());
        let pods = running.map(|pod| {
            let listings = listings::of_pod(pod, sources, self.workloads.get(&pod.metadata.uid));
            (pod.metadata.uid.clone(), Workload::of_pod(pod, listings, sources, &default_ports))
        });
        let external =
            sources.services.values().filter(|service| service.is_exported() && service.spec.selector.is_empty());
        let external = external.map(|service| {
            let before = self.workloads.get(&service.metadata.uid);
            (service.metadata.uid.clone(), Workload::of_service(service, before, sources, &default_ports))
        });
        let mut workloads: BTreeMap<_, _> = pods.chain(external).collect();

        // A freed number stays unused for one plan, so that no caller mistakes a new pod for the previous one.
        let taken: BTreeSet<u32> = self.workloads.values().map(|workload| workload.number).collect();
        let mut free = (1..=u32::MAX).filter(|number| !taken.contains(number));
        for (uid, workload) in &mut workloads {
            workload.number = self.workloads.get(uid).map(|known| known.number).or_else(|| free.next()).unwrap_or(0);
        }

        let labelled =
            sources.namespaces.values().filter(|namespace| namespace.metadata.label(INJECT) == Some("enabled"));
        let captured = workloads.values().filter(|pod| pod.account.is_some()).map(|pod| &pod.namespace);
        // After a power failure, the agent may need the pods of these two namespaces to start.
        let may_wait = |name: &&String| *name != "kube-system" && *name != sources.own_namespace;
        let waiting =
            labelled.map(|namespace| &namespace.metadata.name).chain(captured).filter(may_wait).cloned().collect();

        let import = |service: &Service| {
            let imported = service.import(sources.suffix).filter(|name| name.instance.is_none())?;
            Some((service.name()?, imported.service))
        };
        let external_name = |service: &Service| Some((service.name()?, service.external_name(sources.suffix)?));
        Self {
            workloads,
            waiting_namespaces: waiting,
            zone: self.zone.clone(),
            default_ports,
            cluster: None,
            imports: sources.services.values().filter_map(import).collect(),
            external_names: sources.services.values().filter_map(external_name).collect(),
            route_backends: sources.route_backends.clone(),
        }
    }
}

impl Workload {
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        (self.cluster != 0).then_some(ClusterId::of_pods(self.cluster))
    }

    fn of_pod(pod: &Pod, listings: Listings, sources: Sources<'_>, default_ports: &DefaultPorts) -> Self {
        let metadata = &pod.metadata;
        let namespace = sources.namespaces.get(&(String::new(), metadata.namespace.clone()));
        let mode = metadata.label(INJECT).or_else(|| namespace?.metadata.label(INJECT));
        let has_sidecar = metadata.label(SIDECAR).is_some();
        let has_sandbox = !pod.spec.host_network;
        let is_member = mode == Some("enabled") && !has_sidecar;

        let services =
            NamespaceServices::new(in_namespace(sources.services, &metadata.namespace).collect(), default_ports);
        let offers = match (is_member, has_sidecar) {
            (true, _) => services.offers_with_listings(pod, &listings),
            (false, true) => Ok(Offers::default()),
            (false, false) => Ok(services.exports_of(pod, sources.route_backends)),
        };
        let offers = offers.map(|mut offers| {
            if !is_member || pod.names_its_service() {
                listings::warn_of_second_names(&mut offers, pod, &listings, sources);
            }
            offers
        });

        let mut workload = Self {
            namespace: metadata.namespace.clone(),
            name: metadata.name.clone(),
            account: (is_member && has_sandbox).then(|| pod.account()),
            has_sandbox,
            has_storage: Some(pod.has_volume_claim()),
            labels: metadata.labels.clone(),
            named_ports: pod.named_ports(),
            lacks_sidecar: mode == Some("sidecar") && !has_sidecar && has_sandbox,
            ..Self::default()
        };
        match offers {
            // The status of a pod outside the mesh is left out, because each change would rewrite the stored plan.
            Ok(offers) if offers.services.is_empty() && !is_member => {
                return Self { warnings: offers.warnings, ..workload };
            }
            Ok(mut offers) => {
                offers.check_second_names(&metadata.namespace, sources.namespaces);
                workload.offers = offers.services;
                workload.warnings = offers.warnings;
            }
            Err(problem) => workload.problem = Some(problem),
        }

        Self {
            cluster: cluster_id(sources.namespaces),
            ip: pod.status.ip.parse().ok(),
            is_ready: pod.is_ready(),
            is_terminating: metadata.deletion_timestamp.is_some(),
            version: pod.version().map(str::to_owned),
            traceparent: pod.traceparent().map(|mode| mode.to_string()),
            open_ports: pod.open_ports(),
            listings,
            subdomains: in_namespace(sources.services, &metadata.namespace)
                .filter(|service| service.spec.cluster_ip == "None")
                .map(|service| service.metadata.name.clone())
                .collect(),
            ..workload
        }
    }

    /// Each node reaches a Service without a selector at its cluster IP.
    fn of_service(
        service: &Service,
        before: Option<&Self>,
        sources: Sources<'_>,
        default_ports: &DefaultPorts,
    ) -> Self {
        let neighbours = in_namespace(sources.services, &service.metadata.namespace).collect();
        let mut offers = NamespaceServices::new(neighbours, default_ports).offers_at_cluster_ip(service);
        offers.check_second_names(&service.metadata.namespace, sources.namespaces);

        let ip: Option<IpAddr> = service.spec.cluster_ip.parse().ok();
        let endpoints = match (sources.slices, before) {
            (Some(slices), _) => slices.addresses(service, ip),
            (None, Some(before)) => before.endpoints.clone(),
            (None, None) => BTreeSet::new(),
        };

        Self {
            namespace: service.metadata.namespace.clone(),
            name: service.metadata.name.clone(),
            cluster: cluster_id(sources.namespaces),
            ip,
            is_ready: true,
            is_cluster_ip: true,
            endpoints,
            is_replaced: before.is_some_and(|before| before.is_replaced),
            has_storage: Some(false),
            offers: offers.services,
            warnings: offers.warnings,
            problem: ip
                .is_none()
                .then(|| "an exported Service needs a selector, a cluster IP, or only meshed pods".to_owned()),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};
    use starling_host::state_file::testing::Accident;

    use super::*;
    use crate::objects::from_manifest;

    pub(super) fn objects<T: DeserializeOwned>(all: &[Value]) -> Objects<T> {
        let text = |object: &Value, key: &str| object["metadata"][key].as_str().unwrap_or_default().to_owned();
        let entry = |manifest: &Value| {
            ((text(manifest, "namespace"), text(manifest, "name")), from_manifest(manifest).unwrap())
        };
        all.iter().map(entry).collect()
    }

    fn pod(namespace: &str, name: &str, labels: &Value) -> Value {
        json!({"metadata": {"namespace": namespace, "name": name, "uid": name, "labels": labels}})
    }

    fn updated(plan: &Plan, pods: &[Value]) -> Plan {
        let namespace = |name: &str| json!({"metadata": {"name": name, "labels": {INJECT: "enabled"}}});
        let exported = json!({
            "metadata": {"namespace": "old", "name": "db", "annotations": {"starling.mesh/export": "enabled"}},
            "spec": {"selector": {"app": "db"}, "ports": [{"port": 5432}]},
        });
        let routed = json!({
            "metadata": {"namespace": "old", "name": "legacy"},
            "spec": {"selector": {"app": "legacy"}, "ports": [{"name": "http", "port": 80}, {"name": "x", "port": 81}]},
        });
        let namespaces = &objects(&[namespace("shop"), namespace("kube-system")]);
        plan.updated(Sources {
            pods: &objects(pods),
            services: &objects(&[exported, routed]),
            namespaces,
            slices: None,
            own_namespace: "own",
            suffix: "mesh",
            route_backends: &["legacy.old".parse().unwrap()].into(),
            published_ports: &|_| Vec::new(),
        })
    }

    #[tokio::test]
    async fn plan_of_0_2b_opens_and_its_fields_are_still_written() {
        let dir = tempfile::tempdir().unwrap();
        let offer = json!({"name": "db", "port": 5432, "target": 5432, "protocol": "tcp", "ignores_readiness": false});
        let stored =
            json!({"workloads": {"db-0": {"namespace": "old", "name": "db-0", "number": 7, "offers": [offer]}}});
        std::fs::write(dir.path().join(FILE), stored.to_string()).unwrap();

        let (mut file, loaded) = Plan::open(dir.path(), &DamagedFiles::default());
        let plan = updated(&loaded, &[pod("old", "db-0", &json!({"app": "db"}))]);
        assert_eq!(plan.workloads["db-0"].number, 7);
        assert_eq!(plan.workloads["db-0"].offers[0].default_port, loaded.workloads["db-0"].offers[0].default_port);

        file.save(&plan).await.unwrap();
        assert_eq!(Plan::peek(dir.path()), plan);
        for (key, value) in offer.as_object().unwrap() {
            assert_eq!(json!(plan)["workloads"]["db-0"]["offers"][0][key], *value, "a rollback needs {key}");
        }
    }

    #[test]
    fn only_a_volume_claim_is_storage() {
        for (volume, expected) in [(json!({"persistentVolumeClaim": {}}), true), (json!({"emptyDir": {}}), false)] {
            let mut db = pod("old", "db-0", &json!({"app": "db"}));
            db["spec"] = json!({"volumes": [volume]});

            assert_eq!(updated(&Plan::default(), &[db]).workloads["db-0"].has_storage, Some(expected));
        }
    }

    #[test]
    fn pod_outside_the_mesh_offers_nothing() {
        let pods = [pod("old", "db-0", &json!({"app": "db"})), pod("old", "other", &Value::Null)];

        assert_eq!(updated(&Plan::default(), &pods).offered(), [("db-0".to_owned(), "db.old".parse().unwrap())].into());
    }

    #[tokio::test]
    async fn plan_survives_an_accident_to_its_file() {
        for accident in Accident::ALL {
            let dir = tempfile::tempdir().unwrap();
            let damaged = DamagedFiles::default();
            let mut plan = updated(&Plan::default(), &[pod("old", "db-0", &json!({"app": "db"}))]);
            // The API server could not provide this again.
            plan.workloads.get_mut("db-0").unwrap().former_names.push("ledger".to_owned());
            Plan::open(dir.path(), &damaged).0.save(&plan).await.unwrap();

            accident.hit(&dir.path().join(FILE));

            assert_eq!(Plan::peek(dir.path()), plan, "{accident:?}");
            assert_eq!(Plan::open(dir.path(), &damaged).1, plan, "{accident:?}");
            assert_eq!(damaged.list().len(), 1);
        }
    }

    #[test]
    fn label_of_a_pod_overrides_that_of_its_namespace() {
        let pods = [
            pod("shop", "by-namespace", &Value::Null),
            pod("shop", "opted-out", &json!({INJECT: "disabled"})),
            pod("shop", "has-sidecar", &json!({SIDECAR: "injected"})),
            pod("bank", "by-label", &json!({INJECT: "enabled"})),
            pod("old", "exported", &json!({"app": "db"})),
        ];
        let plan = updated(&Plan::default(), &pods);
        let captured = plan.workloads.iter().filter(|(_, pod)| pod.account.is_some()).map(|(uid, _)| uid);
        assert_eq!(captured.collect::<Vec<_>>(), ["by-label", "by-namespace"]);
        assert_eq!(plan.workloads["exported"].offers[0].name, "db");
    }

    #[test]
    fn pod_outside_the_mesh_is_offered_without_aliases_while_a_route_names_its_service() {
        let plan = updated(&Plan::default(), &[pod("old", "legacy", &json!({"app": "legacy"}))]);

        let offers = plan.workloads["legacy"].offers.iter().map(|offer| (&*offer.name, offer.is_route_backend));
        assert_eq!(offers.collect::<Vec<_>>(), [("legacy", true)]);
    }

    #[test]
    fn only_pods_of_the_mesh_wait_for_the_agent() {
        let pods =
            [pod("shop", "out", &json!({INJECT: "disabled"})), pod("own", "gateway", &json!({INJECT: "enabled"}))];
        let plan = updated(&Plan::default(), &pods);
        assert!(plan.must_wait("new", "shop"));
        for (uid, namespace) in [("out", "shop"), ("new", "old"), ("dns", "kube-system"), ("gateway", "own")] {
            assert!(!plan.must_wait(uid, namespace), "{namespace}/{uid}");
        }
    }

    #[test]
    fn finished_pod_is_released_and_others_keep_their_numbers() {
        let [mut a, b, c, d] = ["a", "b", "c", "d"].map(|name| pod("shop", name, &Value::Null));
        let numbers = |plan: &Plan| plan.workloads.values().map(|pod| pod.number).collect::<Vec<_>>();
        let first = updated(&Plan::default(), &[a.clone(), b.clone()]);
        a["status"] = json!({"phase": "Succeeded", "podIP": "10.244.1.2"});
        let second = updated(&first, &[a, b.clone(), c.clone()]);
        assert_eq!(numbers(&second), [2, 3]);
        assert_eq!(numbers(&updated(&second, &[b, c, d])), [2, 3, 1]);
    }
}
