//! The limit on the faults of a live mesh: together with dead endpoints, they take at most half of each service.

use std::collections::{BTreeMap, BTreeSet};

use starling_admin::{Client, ClientError, EndpointState, MemberState};
use starling_history::{EventKind, HOUR};
use starling_proto::ServiceName;
use starling_routes::{Fault, Links};

/// The endpoints of all services, as they were before the faults hid some of them.
#[derive(Debug, Default)]
pub struct BlastRadius {
    /// Name and zone of each member that has not left.
    hosts: BTreeMap<String, String>,
    this: String,
    /// For each service, whether its endpoint on a host serves.
    services: BTreeMap<ServiceName, BTreeMap<String, bool>>,
    /// Hosts that a fault has separated from this one. That their endpoints vanish says nothing about them.
    hidden: BTreeSet<String>,
}

impl BlastRadius {
    /// Reads members and endpoints. Those of members that went down in the last hour count as dead.
    pub async fn read(client: &Client) -> Result<Self, ClientError> {
        let (members, mut radius) = (client.members().await?, Self::default());
        for member in members.iter().filter(|member| member.state != MemberState::Left) {
            radius.hosts.insert(member.name.clone(), member.zone.clone());
        }
        radius.this = members.iter().find(|member| member.this).map(|member| member.name.clone()).unwrap_or_default();
        let down: BTreeSet<_> =
            members.iter().filter(|member| member.state == MemberState::Down).map(|member| &member.name).collect();
        if !down.is_empty() {
            let events = client.mesh_events(HOUR).await?.events;
            for event in
                events.iter().filter(|one| one.kind == EventKind::MemberDown.as_str() && down.contains(&one.node))
            {
                for service in event.services.iter().filter_map(|name| name.parse().ok()) {
                    radius.services.entry(service).or_default().insert(event.node.clone(), false);
                }
            }
        }
        for service in client.services().await? {
            radius.read_service(client, service.name).await?;
        }
        Ok(radius)
    }

    /// Reads the endpoints that `own` faults concern again. `running`: all faults in effect.
    pub async fn update(&mut self, client: &Client, own: &[&Fault], running: &[&Fault]) -> Result<(), ClientError> {
        let this = (&*self.this, self.hosts.get(&self.this).map_or("", String::as_str));
        for links in running.iter().filter_map(|fault| fault.links.as_ref()) {
            let is_apart = |host| links.effect(this, host).or(links.effect(host, this)).is_some();
            self.hidden
                .extend(self.hosts.iter().filter(|(name, zone)| is_apart((name, zone))).map(|(name, _)| name.clone()));
        }
        for service in self.concerned(own) {
            self.read_service(client, service).await?;
        }
        Ok(())
    }

    /// The first service of `own` faults that loses more than half through dead endpoints and all `running` faults, as text.
    pub fn excess(&self, own: &[&Fault], running: &[&Fault]) -> Option<String> {
        let cut = self.cut_off(running);
        self.concerned(own).into_iter().find_map(|service| {
            let endpoints = self.services.get(&service).into_iter().flatten();
            let (all, dead) = (endpoints.clone().count(), endpoints.clone().filter(|(_, serves)| !**serves).count());
            let apart = endpoints.filter(|(host, serves)| **serves && cut.contains(host)).count();
            let of_requests = running.iter().filter(|fault| fault.services.contains(&service));
            let passing: f64 = of_requests.map(|fault| 1.0 - fault.failing_share()).product();
            let left = passing * (1.0 - (dead + apart) as f64 / all.max(1) as f64);
            let causes = [
                (apart > 0).then(|| format!("{apart} of {all} endpoints cut off")),
                (dead > 0).then(|| format!("{dead} of {all} endpoints dead")),
                (passing < 1.0).then(|| format!("{:.0}% of the requests failing", (1.0 - passing) * 100.0)),
            ];
            let causes = causes.into_iter().flatten().collect::<Vec<_>>().join(", ");
            (left < 0.5 - 1e-9).then(|| format!("{service} loses more than half: {causes}"))
        })
    }

    /// The services of which these faults take something. A delay takes nothing.
    fn concerned(&self, faults: &[&Fault]) -> BTreeSet<ServiceName> {
        let cut = self.cut_off(faults);
        let of_links = self.services.iter().filter(|(_, endpoints)| endpoints.keys().any(|host| cut.contains(host)));
        let of_requests = faults.iter().filter(|fault| fault.failing_share() > 0.0).flat_map(|fault| &fault.services);
        of_links.map(|(service, _)| service).chain(of_requests).cloned().collect()
    }

    /// The hosts on the smaller side of each fault of links; of two equal sides, the first.
    fn cut_off(&self, faults: &[&Fault]) -> BTreeSet<&String> {
        let smaller = |links: &Links| {
            let side = |index| self.hosts.iter().filter(move |(name, zone)| links.side_of((name, zone)) == Some(index));
            side(usize::from(side(1).count() < side(0).count())).map(|(name, _)| name).collect::<Vec<_>>()
        };
        faults.iter().filter_map(|fault| fault.links.as_ref()).flat_map(smaller).collect()
    }

    async fn read_service(&mut self, client: &Client, service: ServiceName) -> Result<(), ClientError> {
        let endpoints = match client.endpoints(&service).await {
            Err(ClientError::NotFound(_)) => Vec::new(),
            other => other?,
        };
        let known = self.services.entry(service).or_default();
        known.iter_mut().filter(|(host, _)| !self.hidden.contains(*host)).for_each(|(_, serves)| *serves = false);
        known.extend(endpoints.into_iter().map(|endpoint| (endpoint.node, endpoint.state != EndpointState::Unhealthy)));
        Ok(())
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

    /// Six hosts, four of which have `orders`.
    fn mesh(dead: &[&str]) -> BlastRadius {
        let endpoints = ["a", "b", "c", "d"].map(|host| (host.to_owned(), !dead.contains(&host)));
        BlastRadius {
            hosts: ["a", "b", "c", "d", "e", "f"].map(|host| (host.to_owned(), String::new())).into(),
            services: BTreeMap::from([("orders".parse().unwrap(), endpoints.into())]),
            ..BlastRadius::default()
        }
    }

    #[test]
    fn dead_endpoints_and_all_running_faults_count_together() {
        let (half, one) = (cut(&["a", "b"]), cut(&["c"]));
        assert_eq!(mesh(&[]).excess(&[&half], &[&half]), None);
        assert_eq!(mesh(&["a"]).excess(&[&half], &[&half]), None);
        let message = "orders loses more than half: 2 of 4 endpoints cut off, 1 of 4 endpoints dead";
        assert_eq!(mesh(&["d"]).excess(&[&half], &[&half]).unwrap(), message);
        assert!(mesh(&[]).excess(&[&one], &[&half, &one]).unwrap().ends_with("3 of 4 endpoints cut off"));
        let abort = fault(json!({"services": ["orders"], "abort": {}, "percent": 40}));
        assert_eq!(mesh(&[]).excess(&[&abort], &[&abort]), None);
        assert!(mesh(&[]).excess(&[&abort], &[&one, &abort]).unwrap().ends_with("40% of the requests failing"));
    }

    #[test]
    fn smaller_side_is_the_one_that_is_cut_off() {
        let most = cut(&["a", "b", "c", "d", "e"]);
        assert_eq!(mesh(&[]).excess(&[&most], &[&most]), None);
    }

    #[test]
    fn fault_that_takes_nothing_of_a_broken_service_is_allowed() {
        let (delay, first) = (
            json!({"services": ["orders"], "delay": {"by": "1s"}}),
            json!({"services": ["orders"], "hang": true, "first": 3}),
        );
        for fault in [fault(delay), fault(first), cut(&["e"])] {
            assert_eq!(mesh(&["a", "b", "c"]).excess(&[&fault], &[&fault]), None);
        }
    }
}
