//! The limit on the faults of a live mesh: together with dead endpoints, they take at most half of the endpoints of
//! each service, and fail at most half of its calls.
//!
//! `own` faults are those of this command, and `running` faults are all that are in effect. A fault of links acts on the
//! network between two groups of hosts, its sides. A fault of requests acts on the calls to a service.

mod pool;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use starling_admin::{Client, ClientError, EndpointReport, MemberReport, MemberState};
use starling_history::{Counts, EndpointId, EventKind, EventReport, HOUR};
use starling_proto::{MeshName, Port, ServiceName, node_list};
use starling_routes::Fault;

use self::pool::{Loss, Pool};

/// The share that must remain, less a margin for rounding.
const HALF: f64 = 0.5 - 1e-9;
/// The event of an outage can be read at most this long after gossip has reported it.
const MAX_EVENT_DELAY: Duration = Duration::from_secs(10);
const EVENT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The calls of this many seconds show which hosts call a service.
const RECENT_SECONDS: u64 = 60;

/// The endpoints of all services, as they were before the faults hid some of them.
#[derive(Debug, Default)]
pub struct BlastRadius {
    /// Name and zone of each member that has not left.
    hosts: BTreeMap<String, String>,
    /// Name of the host that runs the command.
    this: String,
    /// The endpoints of each service by port; `None` for the default ports.
    services: BTreeMap<ServiceName, BTreeMap<Option<Port>, Pool>>,
    /// The number of recent calls to each service, by the host of the caller.
    calls: BTreeMap<ServiceName, BTreeMap<String, u64>>,
    /// Hosts that a fault has separated from this one. Their endpoints vanish from its view even if they are healthy.
    hidden: BTreeSet<String>,
}

/// Hosts that are on the same side of each fault of links, and so reach the same hosts.
struct Viewpoint<'r> {
    hosts: BTreeSet<&'r String>,
    /// The hosts behind the faults, each with the share of the round trips to it that still succeed.
    cut: BTreeMap<&'r String, f64>,
}

impl BlastRadius {
    /// Reads members and endpoints. The endpoints of members that went down in the last hour count as dead.
    pub async fn read(client: &Client) -> Result<Self, ClientError> {
        let members = client.members().await?;
        let mut radius = Self::default();
        for member in members.iter().filter(|member| member.state != MemberState::Left) {
            radius.hosts.insert(member.name.clone(), member.zone.clone());
        }
        radius.this = members.iter().find(|member| member.this).map_or_default(|member| member.name.clone());
        let down: Vec<_> = members.iter().filter(|member| member.state == MemberState::Down).collect();

        for service in client.services().await? {
            radius.read_service(client, service.name).await?;
        }

        for (node, timeline) in client.mesh_timeline(RECENT_SECONDS, &[], &[]).await?.nodes {
            for (service, seconds) in
                timeline.services.iter().filter_map(|(name, seconds)| Some((name.parse().ok()?, seconds)))
            {
                radius
                    .calls
                    .entry(service)
                    .or_default()
                    .insert(node.clone(), seconds.values().map(Counts::calls).sum());
            }
        }

        if !down.is_empty() {
            for event in outages(client, &down).await?.values() {
                radius.add_outage(event);
            }
        }
        Ok(radius)
    }

    /// Reads again the endpoints of the services that `own` faults affect. `running`: all faults in effect.
    pub async fn update(&mut self, client: &Client, own: &[&Fault], running: &[&Fault]) -> Result<(), ClientError> {
        let this = (&*self.this, self.hosts.get(&self.this).map_or("", String::as_str));
        for links in running.iter().filter_map(|fault| fault.links.as_ref()) {
            let is_apart = |host| links.effect(this, host).or(links.effect(host, this)).is_some();
            let separated = self.hosts.iter().filter(|(name, zone)| is_apart((name, zone)));
            self.hidden.extend(separated.map(|(name, _)| name.clone()));
        }

        for service in self.concerned(own) {
            self.read_service(client, service).await?;
        }
        Ok(())
    }

    /// Describes the first service that `own` faults affect and that loses more than half of its capacity or calls. Dead endpoints
    /// and all `running` faults count. `None` if the limit holds.
    pub fn excess(&self, own: &[&Fault], running: &[&Fault]) -> Option<String> {
        for links in own.iter().filter_map(|fault| fault.links.as_ref()) {
            if let Some(import) = self.services.keys().find(|service| links.cuts_import(service)) {
                return Some(format!("{import} loses all its endpoints"));
            }
        }

        let viewpoints = self.viewpoints(running);
        self.concerned(own).into_iter().find_map(|service| {
            let of_requests = running.iter().filter(|fault| fault.services.contains(&service));
            let passing: f64 = of_requests.map(|fault| 1.0 - fault.failing_share()).product();
            let request_failures =
                (passing < 1.0).then(|| format!("{:.0}% of the requests failing", (1.0 - passing) * 100.0));

            // A service is judged by its worst port.
            let ports = self.services.get(&service).into_iter().flatten();
            let losses = ports.map(|(port, pool)| (*port, self.typical_loss(pool, &viewpoints)));
            let (port, loss) =
                losses.min_by(|(_, a), (_, b)| a.share_left().total_cmp(&b.share_left())).unwrap_or_default();

            if passing * loss.share_left() >= HALF {
                let (share, hosts) = self.stranded_calls(&service, &viewpoints);
                let cause = format!(
                    "{:.0}% of its recent calls come from {}, which would reach no endpoint",
                    share * 100.0,
                    node_list(hosts)
                );
                let causes: Vec<_> = [cause].into_iter().chain(request_failures).collect();
                return (passing * (1.0 - share) < HALF)
                    .then(|| format!("{service} loses more than half: {}", causes.join(", ")));
            }

            let Loss { all, dead, apart, lossy, .. } = loss;
            let port = port.map_or_default(|port| format!(":{}", port.number));
            let causes = [
                (apart > 0).then(|| format!("{apart} of {all} endpoints cut off")),
                (lossy > 0).then(|| format!("{lossy} of {all} endpoints losing packets")),
                (dead > 0).then(|| format!("{dead} of {all} endpoints dead")),
                request_failures,
            ];
            let causes = causes.into_iter().flatten().collect::<Vec<_>>().join(", ");
            Some(format!("{service}{port} loses more than half: {causes}"))
        })
    }

    /// The smallest loss that at least half of the hosts do not exceed.
    fn typical_loss(&self, pool: &Pool, viewpoints: &[Viewpoint<'_>]) -> Loss {
        let mut losses: Vec<_> =
            viewpoints.iter().map(|viewpoint| (pool.loss(&viewpoint.cut), viewpoint.hosts.len())).collect();
        losses.sort_by(|(a, _), (b, _)| b.share_left().total_cmp(&a.share_left()));

        let mut counted = 0;
        let typical = losses.into_iter().find(|(_, hosts)| {
            counted += hosts;
            counted * 2 >= self.hosts.len()
        });
        typical.map_or_default(|(loss, _)| loss)
    }

    /// The share of the recent calls to a service whose hosts would reach none of its endpoints, and these hosts.
    fn stranded_calls<'r>(&'r self, service: &ServiceName, viewpoints: &[Viewpoint<'r>]) -> (f64, Vec<&'r String>) {
        let pool = self.services.get(service).and_then(|ports| ports.get(&None));
        let Some((calls, pool)) = self.calls.get(service).zip(pool) else { return (0.0, Vec::new()) };

        let stranded = viewpoints.iter().filter(|viewpoint| pool.loss(&viewpoint.cut).share_left() <= 0.0);
        let hosts: Vec<_> =
            stranded.flat_map(|viewpoint| &viewpoint.hosts).copied().filter(|host| calls.contains_key(*host)).collect();
        let lost: u64 = hosts.iter().map(|host| calls[*host]).sum();
        (lost as f64 / calls.values().sum::<u64>().max(1) as f64, hosts)
    }

    /// The services that lose requests through these faults, or endpoints for their callers or for the largest group of hosts.
    /// A delay or a latency causes no loss.
    fn concerned(&self, faults: &[&Fault]) -> BTreeSet<ServiceName> {
        let viewpoints = self.viewpoints(faults);
        let largest = viewpoints.iter().map(|viewpoint| viewpoint.hosts.len()).max();
        let loses_endpoints = |service: &ServiceName, pool: &Pool| {
            let callers = || self.calls.get(service).into_iter().flat_map(BTreeMap::keys);
            let matters = |viewpoint: &&Viewpoint<'_>| {
                Some(viewpoint.hosts.len()) == largest || callers().any(|host| viewpoint.hosts.contains(host))
            };
            viewpoints.iter().filter(matters).any(|viewpoint| pool.has_any_host(&viewpoint.cut))
        };

        let of_links =
            self.services.iter().filter(|(service, ports)| ports.values().any(|pool| loses_endpoints(service, pool)));
        let of_requests = faults.iter().filter(|fault| fault.failing_share() > 0.0).flat_map(|fault| &fault.services);
        of_links.map(|(service, _)| service).chain(of_requests).cloned().collect()
    }

    /// Groups the hosts by their sides of the faults that lose packets.
    fn viewpoints(&self, faults: &[&Fault]) -> Vec<Viewpoint<'_>> {
        let all_links: Vec<_> = faults
            .iter()
            .filter_map(|fault| fault.links.as_ref())
            .filter(|links| links.failing_share() > 0.0)
            .collect();
        let mut groups: BTreeMap<Vec<Option<usize>>, BTreeSet<&String>> = BTreeMap::new();
        for (name, zone) in &self.hosts {
            groups.entry(all_links.iter().map(|links| links.side_of((name, zone))).collect()).or_default().insert(name);
        }

        let mut viewpoints = Vec::new();
        for (own_sides, hosts) in &groups {
            let mut cut = BTreeMap::new();
            for (other_sides, others) in &groups {
                let sides = all_links.iter().zip(own_sides.iter().zip(other_sides));
                let between = sides.filter(|(_, (own, other))| own.is_some() && other.is_some() && own != other);
                let passing: f64 = between.map(|(links, _)| 1.0 - links.failing_share()).product();
                if passing < 1.0 {
                    cut.extend(others.iter().map(|host| (*host, passing)));
                }
            }
            viewpoints.push(Viewpoint { hosts: hosts.clone(), cut });
        }
        viewpoints
    }

    async fn read_service(&mut self, client: &Client, service: ServiceName) -> Result<(), ClientError> {
        let endpoints = match client.endpoints(&service).await {
            Err(ClientError::NotFound(_)) => Vec::new(),
            other => other?,
        };
        self.set_endpoints(service, &endpoints);
        Ok(())
    }

    fn set_endpoints(&mut self, service: ServiceName, instances: &[EndpointReport]) {
        let pools = self.services.entry(service).or_default();

        let mut by_port: BTreeMap<_, Vec<_>> = pools.keys().map(|port| (*port, Vec::new())).collect();
        by_port.insert(None, instances.iter().collect());
        for further in instances.iter().flat_map(|instance| &instance.further_ports) {
            let port = Port::new(further.port, further.protocol);
            by_port.entry(Some(port)).or_default().push(further);
        }

        for (port, endpoints) in by_port {
            pools.entry(port).or_default().update(&endpoints, &self.hidden);
        }
    }

    /// Adds the instances of a member that is down. A stored event may name only its services.
    fn add_outage(&mut self, event: &EventReport) {
        let names = if event.instances.is_empty() { &event.services } else { &event.instances };
        for MeshName { service, instance } in names.iter().filter_map(|name| name.parse().ok()) {
            let instance = instance.unwrap_or_else(|| EndpointId::of_node(&event.node).instance);
            self.services.entry(service).or_default().entry(None).or_default().add_lost(&event.node, instance);
        }
    }
}

/// The latest outage of each of these members. Waits for the event of one that has only just gone down.
async fn outages(client: &Client, down: &[&MemberReport]) -> Result<BTreeMap<String, EventReport>, ClientError> {
    let is_outage = |event: &EventReport| {
        event.kind == EventKind::MemberDown.as_str() && down.iter().any(|member| member.name == event.node)
    };

    loop {
        let now = Timestamp::now();
        let events = client.mesh_events(HOUR).await?.events;
        let latest: BTreeMap<_, _> =
            events.into_iter().filter(is_outage).map(|event| (event.node.clone(), event)).collect();

        let is_pending = |member: &&MemberReport| {
            !latest.contains_key(&member.name) && now.duration_since(member.since).unsigned_abs() < MAX_EVENT_DELAY
        };
        if !down.iter().any(is_pending) {
            return Ok(latest);
        }
        tokio::time::sleep(EVENT_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_documents::DocumentName;
    use starling_routes::FaultBody;

    use super::*;

    fn fault(mut spec: Value) -> Fault {
        let namespace = if spec["between"].is_null() { "default" } else { "" }.to_owned();
        spec["for"] = json!("1m");
        let name = DocumentName { kind: "Fault".to_owned(), namespace, name: "test".to_owned() };
        Fault::read(&name, &FaultBody { api_version: String::new(), until: None, spec }).unwrap()
    }

    fn cut(nodes: &[&str]) -> Fault {
        fault(json!({"between": [{"nodes": nodes}], "partition": true}))
    }

    fn pod(node: &str, name: &str, state: &str) -> EndpointReport {
        let standby = state == "standby";
        let report = json!({
            "node": node, "zone": "", "address": "10.0.0.1:7947", "load": 0, "chosen": false, "why": "",
            "state": if standby { "unhealthy" } else { state }, "standby": standby, "labels": { "pod": name },
            "instance": starling_proto::InstanceName::default_for(node, Some(name)), "port": 80, "port_name": "",
            "protocol": "tcp", "accusers": 0, "slow_start": 1.0, "tier": 0, "strict": false, "place": "a",
            "further_ports": [],
        });
        serde_json::from_value(report).unwrap()
    }

    const NODE: &str = "f.starling.pod";

    /// Six hosts, with these endpoints of `orders`.
    fn mesh_of(endpoints: &[EndpointReport]) -> BlastRadius {
        let hosts = ["a", "b", "c", "d", "e", NODE].map(|host| (host.to_owned(), String::new())).into();
        let mut radius = BlastRadius { hosts, ..BlastRadius::default() };
        radius.set_endpoints("orders".parse().unwrap(), endpoints);
        radius
    }

    fn mesh(dead: &[&str]) -> BlastRadius {
        mesh_of(
            &["a", "b", "c", "d"].map(|host| pod(host, "", if dead.contains(&host) { "unhealthy" } else { "ready" })),
        )
    }

    fn excess_without(radius: &BlastRadius, node: &str) -> String {
        let fault = cut(&[node]);
        radius.excess(&[&fault], &[&fault]).unwrap_or_default()
    }

    #[test]
    fn each_pod_of_a_node_counts() {
        let pods = [(NODE, "v"), (NODE, "w"), (NODE, "x"), (NODE, "y"), ("a", "z")];
        let radius = mesh_of(&pods.map(|(node, name)| pod(node, name, "ready")));

        assert_eq!(excess_without(&radius, NODE), "orders loses more than half: 4 of 5 endpoints cut off");
        assert_eq!(excess_without(&radius, "a"), "");
    }

    #[test]
    fn each_instance_of_a_down_host_is_dead() {
        let mut radius = mesh(&[]);
        let instances = "x.orders.default y.orders.default z.orders.default".to_owned();
        let event = starling_history::Event { node: NODE.to_owned(), instances, ..Default::default() };
        radius.add_outage(&EventReport::from(&event));

        assert!(excess_without(&radius, "a").ends_with("3 of 7 endpoints dead"));
    }

    #[test]
    fn vanished_pod_is_dead_until_it_is_replaced() {
        let mut radius = mesh_of(&[pod("a", "", "ready"), pod(NODE, "old", "ready")]);

        radius.set_endpoints("orders".parse().unwrap(), &[pod("a", "", "ready")]);
        assert!(excess_without(&radius, "a").ends_with("1 of 2 endpoints dead"));

        radius.set_endpoints("orders".parse().unwrap(), &[pod("a", "", "ready"), pod(NODE, "new", "ready")]);
        assert_eq!(excess_without(&radius, "a"), "");
    }

    #[test]
    fn further_port_has_its_own_limit() {
        let further_ports = vec![EndpointReport { port: 9090, ..pod("a", "", "ready") }];
        let radius = mesh_of(&[EndpointReport { further_ports, ..pod("a", "", "ready") }, pod("b", "", "ready")]);

        assert_eq!(excess_without(&radius, "a"), "orders:9090 loses more than half: 1 of 1 endpoints cut off");
    }

    #[test]
    fn standbys_are_alive_also_during_an_election_but_not_without_a_primary_at_the_start() {
        let mut radius = mesh_of(&[pod("a", "", "ready"), pod("b", "", "standby"), pod("c", "", "standby")]);
        assert_eq!(excess_without(&radius, "a"), "");

        let election = ["a", "b", "c"].map(|host| pod(host, "", "standby"));
        radius.set_endpoints("orders".parse().unwrap(), &election);
        assert_eq!(excess_without(&radius, "a"), "");
        assert!(excess_without(&mesh_of(&election), "a").ends_with("3 of 3 endpoints dead"));
    }

    #[test]
    fn dead_endpoints_and_all_running_faults_count_together() {
        let half = cut(&["a", "b"]);
        let quarter = cut(&["c"]);
        assert_eq!(mesh(&[]).excess(&[&half], &[&half]), None);
        assert_eq!(mesh(&["a"]).excess(&[&half], &[&half]), None);
        let message = "orders loses more than half: 2 of 4 endpoints cut off, 1 of 4 endpoints dead";
        assert_eq!(mesh(&["d"]).excess(&[&half], &[&half]).unwrap(), message);
        assert!(mesh(&[]).excess(&[&quarter], &[&half, &quarter]).unwrap().ends_with("3 of 4 endpoints cut off"));
        let abort = fault(json!({"services": ["orders"], "abort": {}, "percent": 40}));
        assert_eq!(mesh(&[]).excess(&[&abort], &[&abort]), None);
        assert!(mesh(&[]).excess(&[&abort], &[&quarter, &abort]).unwrap().ends_with("40% of the requests failing"));
    }

    #[test]
    fn packet_loss_counts_with_its_share_and_latency_does_not_count() {
        let radius = mesh_of(&[pod("a", "", "ready")]);
        let excess = |key: &str, effect: Value| {
            let fault = fault(json!({"between": [{"nodes": ["a"]}], key: effect}));
            radius.excess(&[&fault], &[&fault])
        };

        assert_eq!(excess("loss", json!(1)), None);
        assert_eq!(excess("latency", json!({"by": "1s"})), None);
        assert_eq!(excess("loss", json!(30)).unwrap(), "orders loses more than half: 1 of 1 endpoints losing packets");
    }

    #[test]
    fn order_of_the_sides_does_not_matter() {
        for sides in [[&["a", "b", "c"][..], &["d", "e", NODE]], [&["a", "b", "c", "d", "e"], &[NODE]]] {
            assert_eq!(sides.map(cut).map(|fault| mesh(&[]).excess(&[&fault], &[&fault])), [None, None]);
        }
    }

    #[test]
    fn calls_that_would_reach_no_endpoint_count_on_both_sides() {
        let mut radius = mesh(&[]);
        radius.calls.insert("orders".parse().unwrap(), [("a".to_owned(), 10), ("e".to_owned(), 90)].into());

        let message = "orders loses more than half: 90% of its recent calls come from e, which would reach no endpoint";
        assert_eq!(excess_without(&radius, "e"), message);
        let others = cut(&["a", "b", "c", "d", NODE]);
        assert_eq!(radius.excess(&[&others], &[&others]).unwrap(), message);
        assert_eq!(excess_without(&radius, "a"), "");
    }

    #[test]
    fn fault_that_takes_nothing_of_a_broken_service_is_allowed() {
        let delay = json!({"services": ["orders"], "delay": {"by": "1s"}});
        let first = json!({"services": ["orders"], "hang": true, "first": 3});
        for fault in [fault(delay), fault(first), cut(&["e"])] {
            assert_eq!(mesh(&["a", "b", "c"]).excess(&[&fault], &[&fault]), None);
        }
    }
}
