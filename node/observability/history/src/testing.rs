//! A mesh on virtual time for tests: real histories, fed with invented traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message as _;
use starling_proto::{ErrorCode, MeshName, Protocol};

use crate::counts::bucket;
use crate::mesh::{Catalog, Endpoint, Member, MemberState, Mesh, Missing, Response};
use crate::message::{Ejection, Event, EventKind, Instance, Pair, Query, Report, RouteId, SeriesQuery};
use crate::{Counts, EndpointId, History, Sample};

/// A multiple of 10.
pub(crate) const START: u64 = 1_800_000_000;

/// Successful requests with this latency.
pub fn requests(count: u64, millis: u64) -> Counts {
    let latency = Counts::pairs([(bucket(millis * 1_000_000) as u64, count)]);
    Counts { requests: count, latency, ..Counts::default() }
}

/// Requests that the mesh failed or refused at once.
pub fn errors(count: u64, code: ErrorCode) -> Counts {
    let errors = Counts::pairs([(code.number().into(), count)]);
    Counts { failed: if code.status() >= 500 { count } else { 0 }, errors, ..requests(count, 1) }
}

pub(crate) fn outbound(source: &str, destination: &str) -> RouteId {
    RouteId { pair: Pair::new(source, destination), inbound: false }
}

pub(crate) const fn sample(id: &RouteId, counts: Counts) -> Sample<'_> {
    let protocol = if counts.response_times.is_empty() { Protocol::Http } else { Protocol::Tcp };
    Sample { id, protocol, counts, overdue: Vec::new(), left_early: 0, open: 0, waiting: 0 }
}

/// A simulated mesh. The first node sends the queries.
pub struct Simulation {
    /// Unix seconds.
    pub now: u64,
    pub(crate) catalog: Catalog,
    pub(crate) histories: BTreeMap<String, History>,
    /// Nodes that do not respond to queries.
    pub(crate) silent: BTreeSet<String>,
    /// Nodes that respond without a report.
    pub(crate) refusing: BTreeSet<String>,
    /// Reason of all failing health checks.
    pub(crate) check_failure: &'static str,
    /// Concurrency limit of all instances; 0: none.
    pub(crate) limit: u32,
    /// The address of the external server of each egress.
    pub(crate) egresses: BTreeMap<String, String>,
    /// By the node that reports them.
    pub(crate) ejections: BTreeMap<String, Vec<Ejection>>,
    /// The overdue TCP connections of each route to a service.
    pub(crate) overdue: BTreeMap<String, Vec<u64>>,
    /// Counts and waiting requests of the current second.
    pending: BTreeMap<String, BTreeMap<RouteId, (Counts, u64)>>,
}

impl Simulation {
    /// Takes the name and the services of each node.
    pub fn new(nodes: &[(&str, &[&str])]) -> Self {
        let mut catalog =
            Catalog { mesh: "shop.example".to_owned(), node: nodes[0].0.to_owned(), ..Catalog::default() };
        let mut histories = BTreeMap::new();
        for (node, services) in nodes {
            let member = Member { state: MemberState::Alive, certificate: START + 1_000_000, ..Member::default() };
            catalog.members.insert((*node).to_owned(), member);
            histories.insert((*node).to_owned(), History::new(START, 32 << 20));
            for service in *services {
                let endpoints = &mut catalog.services.entry((*service).to_owned()).or_default().endpoints;
                endpoints.insert(EndpointId::of_node(node), Endpoint::Ready);
            }
        }

        Self {
            now: START,
            catalog,
            histories,
            silent: BTreeSet::new(),
            refusing: BTreeSet::new(),
            check_failure: "",
            limit: 24,
            egresses: BTreeMap::new(),
            ejections: BTreeMap::new(),
            overdue: BTreeMap::new(),
            pending: BTreeMap::new(),
        }
    }

    /// Runs for some seconds, with the traffic that `each_second` adds.
    pub fn run(&mut self, seconds: u64, mut each_second: impl FnMut(&mut Self)) {
        for _ in 0..seconds {
            self.now += 1;
            each_second(self);
            for (node, history) in &mut self.histories {
                let pending = self.pending.remove(node).unwrap_or_default();
                let samples = pending.iter().map(|(id, (counts, waiting))| Sample {
                    open: *waiting,
                    waiting: *waiting,
                    overdue: self.overdue.get(&id.pair.destination).cloned().unwrap_or_default(),
                    ..sample(id, counts.clone())
                });
                history.tick(self.now, samples);
            }
        }
    }

    /// Records calls on both nodes, `from` and `to`.
    pub fn call(&mut self, from: &str, source: &str, to: &str, destination: &str, counts: &Counts) {
        self.sent(from, source, destination, counts.clone());
        self.received(to, source, destination, counts.clone());
    }

    #[allow(clippy::needless_pass_by_value)]
    pub(crate) fn sent(&mut self, node: &str, source: &str, destination: &str, counts: Counts) {
        self.route(node, source, destination, false).0.add(&counts);
    }

    #[allow(clippy::needless_pass_by_value)]
    pub(crate) fn received(&mut self, node: &str, source: &str, destination: &str, counts: Counts) {
        self.route(node, source, destination, true).0.add(&counts);
    }

    pub(crate) fn route(&mut self, node: &str, source: &str, destination: &str, inbound: bool) -> &mut (Counts, u64) {
        let id = RouteId { inbound, ..outbound(source, destination) };
        self.pending.entry(node.to_owned()).or_default().entry(id).or_default()
    }

    #[cfg(test)]
    pub(crate) fn event(&mut self, recorder: &str, kind: EventKind, node: &str, services: &str) {
        let event = Event::new(self.now * 1_000, kind, node, services, kind.to_string());
        self.histories.get_mut(recorder).unwrap().add_event(event);
    }

    /// The container of a service ends, and its endpoint leaves the catalog.
    #[cfg(test)]
    pub(crate) fn exit(&mut self, service: &str, node: &str, code: i32) {
        let id = EndpointId::of_node(node);
        let text = format!("{} exited with code {code}", id.in_container(&format!("{service}-1")));
        let event = Event::of_endpoint(self.now * 1_000, EventKind::Exit, &service.parse().unwrap(), &id, text);

        self.histories.get_mut(node).unwrap().add_event(event);
        self.catalog.services.get_mut(service).unwrap().endpoints.remove(&id);
    }

    pub(crate) fn set_endpoint(&mut self, service: &str, node: &str, state: Endpoint) {
        self.catalog.services.get_mut(service).unwrap().endpoints.insert(EndpointId::of_node(node), state);
    }

    /// Gossip declares the node down, and the catalog loses its endpoints.
    pub fn set_down(&mut self, node: &str) {
        let mut lost = Vec::new();
        for (name, service) in &mut self.catalog.services {
            for id in service.endpoints.keys().filter(|id| id.node == node) {
                lost.push(MeshName { service: name.parse().unwrap(), instance: Some(id.instance.clone()) }.to_string());
            }
            service.endpoints.retain(|id, _| id.node != node);
        }

        let event = Event::new(self.now * 1_000, EventKind::MemberDown, node, "", String::new());
        self.histories.get_mut(&self.catalog.node).unwrap().add_event(Event { instances: lost.join(" "), ..event });

        let member = self.catalog.members.get_mut(node).unwrap();
        member.state = MemberState::Down;
        member.since = self.now;
        self.silent.insert(node.to_owned());
    }

    /// Brings a node back with these services.
    pub fn set_alive(&mut self, node: &str, services: &[&str]) {
        self.catalog.members.get_mut(node).unwrap().state = MemberState::Alive;
        self.silent.remove(node);
        for service in services {
            self.set_endpoint(service, node, Endpoint::Ready);
        }
    }

    /// The mesh as the first node sees it.
    pub fn merged(&self) -> Mesh {
        let missing = self.silent.iter().map(|node| Missing { node: node.clone(), reason: "silent".into() });
        Mesh::new(self.catalog.clone(), self.now, 30, self.ask(None), missing.collect())
    }

    /// The responses of all nodes that are not silent.
    pub fn ask(&self, series: Option<SeriesQuery>) -> Vec<Response> {
        let query = Query { now: self.now, window: 30, series, ..Query::default() };
        let responding = self.histories.iter().filter(|(node, _)| !self.silent.contains(*node));
        let respond = |(node, history): (&String, &History)| {
            let mut report = history.report(&query, *node == self.catalog.node);
            report.ejections = self.ejections.get(node).cloned().unwrap_or_default();
            for (name, service) in &self.catalog.services {
                report.instances.extend(service.endpoints.keys().filter(|id| id.node == *node).map(|id| Instance {
                    service: name.clone(),
                    name: id.instance.to_string(),
                    port: id.port.clone(),
                    is_external: self.egresses.contains_key(name),
                    address: self.egresses.get(name).cloned().unwrap_or_default(),
                    limit: self.limit,
                    check_failure: self.check_failure.to_owned(),
                    ..Instance::default()
                }));
            }

            if self.refusing.contains(node) {
                report = Report::refusal("no");
            }
            let report = Report::parse(report.encode_to_vec().into()).unwrap();
            Response { node: node.clone(), report, elapsed: Duration::from_millis(1) }
        };
        responding.map(respond).collect()
    }
}
