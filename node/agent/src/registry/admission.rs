//! Decides which instances the node offers, and under which numbers. The catalog would drop records beyond its limits.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use starling_config::Node;
use starling_gossip::catalog::{MAX_NODE, MAX_RECORDS, MAX_VALUE};
use starling_proto::{InstanceName, MAX_FURTHER_PORTS, MAX_INSTANCE_NUMBER, MeshName, ServiceName};
use starling_proxy::inbound::LocalEndpoint;

use super::instance::Instance;
use super::{InstanceSource, Update, record};

/// Maximum number of instances on a node. Each takes one catalog record, and one more record describes the node itself.
const MAX_INSTANCES: usize = MAX_RECORDS - 1;
/// Bytes for all service records. The rest is for the node's record, with its name, zone and version.
const MAX_SERVICE_BYTES: usize = MAX_NODE - 512;

/// An instance that the node does not offer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Source of the instance.
    pub source: InstanceSource,
    /// Position of the instance in the list of its source.
    pub index: usize,
    /// Service of the instance.
    pub service: ServiceName,
    /// Name of the instance.
    pub instance: InstanceName,
    /// The reason.
    pub cause: RefusalCause,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "instance '{}' of '{}': {}", self.instance, self.service, self.cause)
    }
}

/// Why the node does not offer an instance.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RefusalCause {
    #[error("the service already has an instance '{0}' on this node")]
    NameTaken(InstanceName),
    #[error("the instance number {0} is not available")]
    NumberTaken(u32),
    #[error("port {0} is declared twice")]
    DuplicatePort(u16),
    #[error("0 is not a port")]
    ZeroPort,
    #[error("{0} further ports; the limit is {MAX_FURTHER_PORTS}")]
    PortCount(usize),
    #[error("{0} instances on one node; the limit is {MAX_INSTANCES}")]
    Count(usize),
    #[error("the catalog record of '{0}' needs {1} bytes; the limit is {MAX_VALUE}")]
    RecordSize(ServiceName, usize),
    #[error("the catalog records of this node's services need {0} bytes; the limit is {MAX_SERVICE_BYTES}")]
    TotalSize(usize),
}

impl RefusalCause {
    /// The remedy.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::NameTaken(_) => "give it another instance name; the default is the name of the node",
            Self::NumberTaken(_) => "offer the service from only one source on this node",
            Self::DuplicatePort(_) | Self::ZeroPort => "give each port its own number from 1 to 65535",
            Self::PortCount(_) => "offer the rest as another service",
            Self::Count(_) => "move some services to another node",
            Self::RecordSize(..) => "use fewer or shorter labels, ports and route settings",
            Self::TotalSize(_) => "use fewer or shorter labels, or move some services to another node",
        }
    }
}

/// An instance that the node offers.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) source: InstanceSource,
    pub(super) instance: Instance,
    pub(super) number: u32,
    bytes: usize,
}

/// The offered and the refused instances of all sources.
#[derive(Debug, Default)]
pub(super) struct Admitted {
    pub(super) entries: BTreeMap<MeshName, Arc<Entry>>,
    pub(super) by_number: BTreeMap<(ServiceName, u32), Arc<Entry>>,
    pub(super) refusals: Vec<Refusal>,
    /// The instances that are not offered: those of `refusals`, and those with `only_protects`. Policies still protect
    /// their ports.
    refused: Vec<Arc<Entry>>,
    bytes: usize,
}

impl Admitted {
    /// The state after an update. `saved`: the numbers from before a restart.
    pub(super) fn updated(&self, update: &Update, saved: &BTreeMap<MeshName, u32>, node: &Node) -> Self {
        let mut next = Self::default();
        next.refusals.extend(self.refusals.iter().filter(|refusal| !update.contains_key(&refusal.source)).cloned());
        next.refused.extend(self.refused.iter().filter(|entry| !update.contains_key(&entry.source)).cloned());
        for entry in self.entries.values().filter(|entry| !update.contains_key(&entry.source)) {
            next.insert(Arc::clone(entry));
        }

        let mut candidates = Vec::new();
        for (source, instances) in update {
            candidates.extend(instances.iter().enumerate().map(|(index, instance)| (*source, index, instance)));
        }

        // Admit known instances first, so that a new one never takes their slot or number. The order is: unchanged,
        // changed, with a fixed or saved number, new.
        candidates.sort_by_cached_key(|(_, _, instance)| match self.entries.get(&instance.mesh_name()) {
            Some(entry) if entry.instance == **instance => 0,
            Some(_) => 1,
            None if instance.number.is_some() || saved.contains_key(&instance.mesh_name()) => 2,
            None => 3,
        });
        // Aliases and instances without ports go last, so a full node refuses them first.
        candidates.sort_by_key(|(_, _, instance)| instance.is_alias || !instance.has_ports());

        for (source, index, instance) in candidates {
            let name = instance.mesh_name();
            let previous = self.entries.get(&name).map(|entry| entry.number).or_else(|| saved.get(&name).copied());
            let is_free = |number: &u32| next.is_free(&instance.service, *number);
            let free = previous.into_iter().chain(0..=MAX_INSTANCE_NUMBER).find(is_free);
            let number = instance.number.or(free).unwrap_or(0);

            let entry =
                Entry { source, instance: instance.clone(), number, bytes: record::size(instance, number, node) };
            if instance.only_protects {
                next.refused.push(entry.into());
                continue;
            }

            match check_ports(instance).and_then(|()| next.check_room(&entry)) {
                Ok(()) => next.insert(entry.into()),
                Err(cause) => {
                    next.refused.push(entry.into());
                    next.refusals.push(Refusal {
                        source,
                        index,
                        service: name.service,
                        instance: instance.name.clone(),
                        cause,
                    });
                }
            }
        }
        next
    }

    /// The refusals for the sources of an update.
    pub(super) fn refusals_of(&self, update: &Update) -> Vec<Refusal> {
        self.refusals.iter().filter(|refusal| update.contains_key(&refusal.source)).cloned().collect()
    }

    /// The endpoints that the refused instances would have.
    pub(super) fn refused_endpoints(&self) -> Vec<LocalEndpoint> {
        let instances = self.refused.iter().map(|entry| &entry.instance);
        instances.flat_map(|instance| instance.ports(0).map(|(number, port)| instance.endpoint(number, port))).collect()
    }

    /// Finds the entry that has the same name and number as `entry`, which is from an earlier or later state.
    pub(super) fn counterpart(&self, entry: &Entry) -> Option<&Arc<Entry>> {
        self.entries.get(&entry.instance.mesh_name()).filter(|own| own.number == entry.number)
    }

    pub(super) fn is_free(&self, service: &ServiceName, number: u32) -> bool {
        number <= MAX_INSTANCE_NUMBER && !self.by_number.contains_key(&(service.clone(), number))
    }

    fn check_room(&self, entry: &Entry) -> Result<(), RefusalCause> {
        let instance = &entry.instance;
        if self.entries.contains_key(&instance.mesh_name()) {
            Err(RefusalCause::NameTaken(instance.name.clone()))
        } else if !self.is_free(&instance.service, entry.number) {
            Err(RefusalCause::NumberTaken(entry.number))
        } else if self.entries.len() >= MAX_INSTANCES {
            Err(RefusalCause::Count(self.entries.len() + 1))
        } else if entry.bytes > MAX_VALUE {
            Err(RefusalCause::RecordSize(instance.service.clone(), entry.bytes))
        } else if self.bytes + entry.bytes > MAX_SERVICE_BYTES {
            Err(RefusalCause::TotalSize(self.bytes + entry.bytes))
        } else {
            Ok(())
        }
    }

    fn insert(&mut self, entry: Arc<Entry>) {
        self.bytes += entry.bytes;
        self.by_number.insert((entry.instance.service.clone(), entry.number), Arc::clone(&entry));
        self.entries.insert(entry.instance.mesh_name(), entry);
    }
}

fn check_ports(instance: &Instance) -> Result<(), RefusalCause> {
    if instance.further_ports.len() > MAX_FURTHER_PORTS {
        return Err(RefusalCause::PortCount(instance.further_ports.len()));
    }

    let mut seen = BTreeSet::new();
    for (_, port) in instance.ports(0) {
        if port.number == 0 {
            return Err(RefusalCause::ZeroPort);
        }
        if !seen.insert(port.key()) {
            return Err(RefusalCause::DuplicatePort(port.number));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use starling_config::{Host, Sources};
    use starling_proto::{POD_LABEL, PodInfo, Protocol, VERSION_LABEL};

    use super::*;
    use crate::InstancePort;
    use crate::InstanceSource::{Configuration, Kubernetes};

    fn web(name: &str) -> Instance {
        let port = InstancePort::new(80, Protocol::Http, "127.0.0.1:1".parse().unwrap());
        Instance::new("web".parse().unwrap(), name.parse().unwrap(), port)
    }

    fn update(before: &Admitted, source: InstanceSource, instances: Vec<Instance>) -> Admitted {
        let set = vec!["node.name=a".to_owned(), "mesh.advertise=127.0.0.1".to_owned()];
        let loaded = starling_config::load(&Sources { set, ..Sources::default() }, &Host::detect()).unwrap();
        before.updated(&[(source, instances)].into(), &BTreeMap::new(), &loaded.config.node)
    }

    fn numbers(admitted: &Admitted) -> Vec<(&str, u32)> {
        admitted.entries.values().map(|entry| (entry.instance.name.as_str(), entry.number)).collect()
    }

    #[test]
    fn instance_keeps_its_number_while_others_come_and_go() {
        let first = update(&Admitted::default(), Configuration, vec![web("b")]);
        let second = update(&first, Configuration, vec![web("a"), web("b")]);
        assert_eq!(numbers(&second), [("a", 1), ("b", 0)]);

        assert_eq!(numbers(&update(&second, Configuration, vec![web("a")])), [("a", 1)]);
        assert_eq!(numbers(&update(&first, Configuration, vec![web("renamed")])), [("renamed", 0)]);
    }

    #[test]
    fn refusal_affects_no_other_instance_or_source() {
        let configured = update(&Admitted::default(), Configuration, vec![web("a")]);
        let same_number = Instance { number: Some(0), ..web("b") };
        let same_port = Instance { further_ports: vec![web("c").default_port], ..web("c") };
        let same_name = Instance { tier: 1, ..web("a") };
        let all = update(&configured, Kubernetes, vec![same_name, same_number, same_port, web("d")]);

        assert_eq!(numbers(&all), [("a", 0), ("d", 1)]);
        assert_eq!(all.refusals.iter().map(|refusal| refusal.index).collect::<Vec<_>>(), [0, 1, 2]);
        assert!(update(&all, Kubernetes, Vec::new()).refusals.is_empty());
    }

    #[test]
    fn alias_gives_its_place_to_a_newcomer_on_a_full_node() {
        let mut pods: Vec<_> = (0..MAX_INSTANCES).map(|index| web(&format!("p{index}"))).collect();
        pods[0].is_alias = true;
        let full = update(&Admitted::default(), Kubernetes, pods.clone());

        pods.push(web("new"));
        let next = update(&full, Kubernetes, pods);
        assert_eq!(next.refusals.iter().map(|refusal| refusal.instance.as_str()).collect::<Vec<_>>(), ["p0"]);
    }

    /// A pod with three named ports, whose namespace and service have names of this length.
    fn pod(number: u8, name_length: usize) -> Instance {
        let name = format!("{number:s>name_length$}");
        let service = ServiceName::try_new(&"n".repeat(name_length), &name).unwrap();
        let pod_name: String = format!("{name}-7d9f8b6c5d-x2x4z").chars().take(63).collect();
        let ip = std::net::Ipv4Addr::new(10, 244, 0, number);

        let port = |name: &str, number| InstancePort {
            name: name.to_owned(),
            ..InstancePort::new(number, Protocol::Http, (ip, number).into())
        };
        let labels = [(POD_LABEL, pod_name.as_str()), (VERSION_LABEL, "2026.12.29-4f9c2a1")];
        Instance {
            number: Some(MAX_INSTANCE_NUMBER - u32::from(number)),
            labels: labels.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            further_ports: vec![port("grpc-internal", 9090), port("http-metrics", 9091)],
            pod: Some(PodInfo { cluster: 1, ip, services: [service.clone()].into(), is_terminating: false }),
            ..Instance::new(service, InstanceName::from_lossy(&pod_name), port("http-public", 8080))
        }
    }

    fn with_pods(name_length: usize) -> Admitted {
        let set = ["node.name=worker-17.starling.pod", "node.zone=eu-central-1a", "mesh.advertise=127.0.0.1"];
        let sources = Sources { set: set.map(str::to_owned).into(), ..Sources::default() };
        let node = starling_config::load(&sources, &Host::detect()).unwrap().config.node;

        let pods = (0..110).map(|number| pod(number, name_length)).collect();
        Admitted::default().updated(&[(Kubernetes, pods)].into(), &BTreeMap::new(), &node)
    }

    #[test]
    fn a_hundred_and_ten_pods_with_three_ports_fit_and_the_limit_is_named() {
        assert_eq!(with_pods(40).refusals, []);

        let refusal = with_pods(63).refusals[0].to_string();
        assert!(refusal.ends_with(&format!("bytes; the limit is {MAX_SERVICE_BYTES}")), "{refusal}");
    }

    #[test]
    fn full_node_refuses_the_newcomer() {
        let mut pods: Vec<_> = (0..MAX_INSTANCES).map(|index| web(&format!("p{index}"))).collect();
        let full = update(&Admitted::default(), Kubernetes, pods.clone());

        pods.insert(0, web("new"));
        let next = update(&full, Kubernetes, pods);
        assert_eq!(numbers(&next), numbers(&full));
        assert_eq!(next.refusals[0].cause, RefusalCause::Count(256));
    }
}
