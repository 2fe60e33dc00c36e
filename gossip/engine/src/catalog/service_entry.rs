//! The record of a service instance: its validation, and the endpoints that it describes.
//!
//! An instance has a default port, and may have further ports. Each port becomes one endpoint.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use starling_proto::mesh::v1;
use starling_proto::{
    CHECK_FAILS_LABEL, Drain, Endpoint, EndpointKey, EndpointStatus, InstanceName, LabelSet, MAX_FURTHER_PORTS,
    MAX_INSTANCE_NUMBER, NodeId, POD_LABEL, Pod, PodInfo, Port, Protocol, RouteSettings, ServiceName, SpiffeId,
};

use super::record::{RecordError, body, plain};

const MAX_WEIGHT: u32 = 10_000;
const DEFAULT_WEIGHT: u32 = 100;

/// A service instance as its owner registered it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceEntry {
    /// The service.
    pub service: ServiceName,
    /// Instance number on this node.
    pub instance: u32,
    /// Name of the instance. With `None`, the name of its pod or node is used.
    pub name: Option<InstanceName>,
    /// Zone; empty if unset.
    pub zone: Arc<str>,
    /// Whether the owner wants no new requests.
    pub drain: Drain,
    /// Relative capacity, 1 to 10,000; 100 is the default.
    pub weight: u32,
    /// Failover priority: lower tiers are used first.
    pub tier: u8,
    /// The port for calls that name no other.
    pub default_port: PortEntry,
    further_ports: Vec<PortEntry>,
    pod: Option<Box<PodInfo>>,
    home: v1::HomeRecord,
    deployed_ms: u64,
}

/// A port of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortEntry {
    /// The number that clients use.
    pub number: u16,
    /// The application protocol.
    pub protocol: Protocol,
    /// The health check passes.
    pub healthy: bool,
    closed: bool,
    name: Arc<str>,
    target: Option<SocketAddr>,
    strict: bool,
    check: u32,
    labels: LabelSet,
    route: Arc<RouteSettings>,
}

impl ServiceEntry {
    /// Validates a record. `Ok(None)` if the default port has a protocol of a later version: such a record is not used
    /// here, but is still forwarded.
    pub(super) fn read(
        service: ServiceName,
        instance: u32,
        record: v1::ServiceRecord,
    ) -> Result<Option<Self>, RecordError> {
        if record.service != service.path() || record.instance != instance {
            return Err(body("ServiceRecord", "its service or instance is not its key's"));
        }
        if record.weight > MAX_WEIGHT {
            return Err(body("ServiceRecord.weight", format!("is over {MAX_WEIGHT}")));
        }
        plain("ServiceRecord.zone", &record.zone)?;
        for (name, value) in &record.labels {
            plain("ServiceRecord.labels", name)?;
            plain("ServiceRecord.labels", value)?;
        }

        let tier = u8::try_from(record.tier).map_err(|_| body("ServiceRecord.tier", "is over 255"))?;
        let name = (!record.name.is_empty()).then(|| record.name.parse()).transpose();
        let name = name.map_err(|_| body("ServiceRecord.name", "is not a DNS label"))?;

        let labels: LabelSet = record.labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        let default_port = v1::PortRecord {
            name: record.port_name,
            port: record.port,
            protocol: record.protocol,
            target: record.target,
            healthy: record.healthy,
            closed: record.closed,
            strict: record.strict,
            check: record.check,
            check_fails: labels.contains_key(CHECK_FAILS_LABEL),
            route: record.route,
        };
        let Some(default_port) = PortEntry::read(default_port, &labels)? else { return Ok(None) };

        Ok(Some(Self {
            pod: record.pod.map(|pod| PodInfo::from_record(&pod, &service).into()),
            home: record.home.unwrap_or_default(),
            deployed_ms: record.deployed_ms,
            service,
            instance,
            name,
            zone: record.zone.into(),
            drain: Drain::of_record(record.drain),
            weight: if record.weight == 0 { DEFAULT_WEIGHT } else { record.weight },
            tier,
            further_ports: read_further_ports(record.ports, instance, &default_port)?,
            default_port,
        }))
    }

    /// The default endpoint, with the further ones. `spiffe` and `address` (QUIC) are those of the node `owner`.
    pub fn endpoint(&self, owner: NodeId, spiffe: &SpiffeId, address: SocketAddr) -> Endpoint {
        let default_name = || InstanceName::default_for(spiffe.node(), self.default_port.labels.get(POD_LABEL));
        let name = self.name.clone().unwrap_or_else(default_name);
        let endpoint = |port: &PortEntry, number| Endpoint {
            key: EndpointKey { node: owner, service: self.service.clone(), instance: number },
            spiffe: spiffe.clone(),
            address,
            instance: name.clone(),
            port: port.number,
            port_name: Arc::clone(&port.name),
            target: port.target,
            protocol: port.protocol,
            zone: Arc::clone(&self.zone),
            labels: port.labels.clone(),
            status: EndpointStatus::READY.with_health(port.healthy).with_strict(port.strict).with_drain(self.drain),
            closed: port.closed,
            check: port.check,
            weight: self.weight,
            tier: self.tier,
            route: Arc::clone(&port.route),
            home: self.home,
            deployed_ms: self.deployed_ms,
            further_ports: Arc::default(),
        };

        let further = self.further_ports.iter().map(|port| endpoint(port, port.key().endpoint_number(self.instance)));
        Endpoint { further_ports: further.collect(), ..endpoint(&self.default_port, self.instance) }
    }

    /// The pod that the record announces. `default` is the record's [endpoint](Self::endpoint).
    pub(crate) fn pod(&self, default: &Endpoint) -> Option<Pod> {
        let info = self.pod.as_deref()?.clone();
        let endpoint = Endpoint {
            key: EndpointKey { instance: Port::undeclared(self.instance), ..default.key.clone() },
            port: 0,
            port_name: Arc::default(),
            protocol: Protocol::Detect,
            status: default.status.with_health(true),
            closed: false,
            further_ports: Arc::default(),
            ..default.clone()
        };
        Some(Pod { info, endpoint })
    }

    /// Shares the allocations of equal fields with another instance of the service.
    pub(crate) fn share_with(&mut self, other: &Endpoint) {
        fn share<T: Clone + PartialEq>(own: &mut T, other: &T) {
            if own == other {
                own.clone_from(other);
            }
        }

        share(&mut self.service, &other.key.service);
        share(&mut self.zone, &other.zone);
        for service in self.pod.iter_mut().flat_map(|pod| &mut pod.services) {
            share(service, &other.key.service);
        }

        let ports = std::iter::once(&mut self.default_port).chain(&mut self.further_ports);
        for (own, other) in ports.zip(other.all_ports()) {
            share(&mut own.name, &other.port_name);
            share(&mut own.route, &other.route);
        }
    }

    /// Whether one of its endpoints has this number.
    pub(crate) fn has_endpoint(&self, number: u32) -> bool {
        number == self.instance
            || self.further_ports.iter().any(|port| port.key().endpoint_number(self.instance) == number)
    }
}

fn read_further_ports(
    records: Vec<v1::PortRecord>,
    instance: u32,
    default: &PortEntry,
) -> Result<Vec<PortEntry>, RecordError> {
    if records.len() > MAX_FURTHER_PORTS {
        return Err(body("ServiceRecord.ports", format!("has more than {MAX_FURTHER_PORTS}")));
    }
    if !records.is_empty() && instance > MAX_INSTANCE_NUMBER {
        return Err(body("ServiceRecord.instance", format!("is over {MAX_INSTANCE_NUMBER}")));
    }

    let known = records.into_iter().filter_map(|record| PortEntry::read(record, &default.labels).transpose());
    let ports = known.collect::<Result<Vec<_>, _>>()?;

    let mut seen = BTreeSet::from([default.key()]);
    if !ports.iter().all(|port| seen.insert(port.key())) {
        return Err(body("ServiceRecord.ports", "has a port twice"));
    }
    Ok(ports)
}

impl PortEntry {
    /// Validates a port. `Ok(None)` if the port has a protocol of a later version.
    fn read(record: v1::PortRecord, labels: &LabelSet) -> Result<Option<Self>, RecordError> {
        let number = u16::try_from(record.port).ok().filter(|port| *port != 0);
        let number = number.ok_or_else(|| body("ServiceRecord.port", "is not 1 to 65535"))?;
        let route = record.route.as_ref().map_or_else(|| Ok(RouteSettings::default()), RouteSettings::try_from);
        let route = route.map_err(|error| body("ServiceRecord.route", error.to_string()))?;
        plain("ServiceRecord.port_name", &record.name)?;
        let Ok(protocol) = Protocol::try_from(record.protocol()) else { return Ok(None) };

        // A port inherits the labels of the instance, except that `CHECK_FAILS_LABEL` follows its own flag.
        let labels = match (record.check_fails, labels.contains_key(CHECK_FAILS_LABEL)) {
            (true, false) => labels.iter().chain([(CHECK_FAILS_LABEL, "true")]).collect(),
            (false, true) => labels.iter().filter(|(key, _)| *key != CHECK_FAILS_LABEL).collect(),
            _ => labels.clone(),
        };

        Ok(Some(Self {
            number,
            protocol,
            healthy: record.healthy,
            closed: record.closed,
            name: record.name.into(),
            target: record.target.and_then(|target| target.address()),
            strict: record.strict,
            check: record.check,
            labels,
            route: Arc::new(route),
        }))
    }

    const fn key(&self) -> Port {
        Port::new(self.number, self.protocol)
    }
}
