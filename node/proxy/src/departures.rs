//! The endpoints that have left the catalog. [`starling_proto::departure`] says for how long they count.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_balancing::recovery::limits;
use starling_proto::departure::{INSTANCE_TTL, RETURN_TIMEOUT, SERVICE_TTL};
use starling_proto::{
    Endpoint, EndpointKey, MeshName, NodeId, POD_LABEL, POD_SUFFIX, Port, Protocol, ServiceName, Services,
    VERSION_LABEL,
};
use starling_routes::is_in_service;

/// The endpoints and services that earlier views had, and that have left recently.
///
/// An endpoint that returns keeps its entry: a request that has just missed its cluster must still wait for it.
#[derive(Debug, Default)]
pub(crate) struct Departures {
    outage_grace: Duration,
    /// Oldest first.
    instances: BTreeMap<ServiceName, Vec<Departed>>,
    /// The services with drained instances.
    drained: BTreeSet<ServiceName>,
    /// One of the last instances of each service that has lost all of them.
    services: BTreeMap<ServiceName, Departed>,
    /// The instances that have just gone out of service, whether or not they are still listed. Each has the time until
    /// which a demoted version does not take its place.
    out_of_service: BTreeMap<ServiceName, Vec<(Endpoint, Instant)>>,
    /// The times at which sessions stop waiting for a restarted instance.
    expiries: BTreeSet<Instant>,
}

/// What the membership knows about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It responds, or is only suspected.
    Up,
    /// It is up, with another process than in the previous view. The records of that process may arrive a moment later.
    Restarted,
    /// It was declared down.
    Down,
    /// It has stopped, or was removed with `force-leave`.
    Left,
    /// It is forgotten, or its certificate is no longer valid.
    Gone,
}

/// The limits of a call that finds no endpoint.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WaitLimits {
    /// It may wait for a program that is gone.
    pub(crate) awaits_program: bool,
    pub(crate) deadline: Option<Instant>,
}

impl WaitLimits {
    pub(crate) const fn only_if(self, may_wait: bool) -> Self {
        Self { awaits_program: self.awaits_program && may_wait, ..self }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Departed {
    pub(crate) endpoint: Endpoint,
    /// The endpoint's node is away, and calls wait for it.
    is_away: bool,
    /// The endpoint has left because its agent restarts. Unlike [`Endpoint::is_restarting`], this needs no announcement.
    awaits_agent: bool,
    pub(crate) since: Instant,
}

impl Departed {
    fn is_within(&self, period: Duration, now: Instant) -> bool {
        now.duration_since(self.since) < period
    }

    /// Until when a call that begins `now` waits for the program to return. Every call waits if only its agent restarts.
    pub(crate) fn awaited_until(
        &self,
        wait_limits: impl FnOnce(&Endpoint) -> WaitLimits,
        now: Instant,
    ) -> Option<Instant> {
        if !self.is_within(limits::RESTART, now) {
            return None;
        }

        let WaitLimits { awaits_program, deadline } = wait_limits(&self.endpoint);
        let until = deadline.into_iter().fold(now + limits::RESTART, Instant::min);
        (awaits_program || self.awaits_agent).then_some(until)
    }
}

/// Whether the node of an endpoint that is no longer listed may return with it. A clean stop counts like a crash, except for
/// a sidecar, which stops because its pod ends.
fn may_return(endpoint: &Endpoint, presence: Presence) -> bool {
    let is_of_sidecar = endpoint.spiffe.node().ends_with(POD_SUFFIX) && !endpoint.labels.contains_key(POD_LABEL);
    match presence {
        Presence::Gone => false,
        _ if endpoint.is_draining() => !is_of_sidecar,
        Presence::Up | Presence::Restarted | Presence::Down => true,
        Presence::Left => false,
    }
}

impl Departures {
    pub(crate) fn new(outage_grace: Duration) -> Self {
        Self { outage_grace, ..Self::default() }
    }

    /// Records what has left between the views `before` and `after`. Call it before the proxy uses `after`.
    pub(crate) fn update(
        &mut self,
        before: &Arc<Services>,
        after: &Arc<Services>,
        presence: &dyn Fn(NodeId) -> Presence,
        now: Instant,
    ) {
        self.expire_instances(before, presence, now);
        if !Arc::ptr_eq(before, after) {
            self.add_differences(before, after, presence, now);
        }

        let restarted = self.instances.values().flatten().filter(|departed| departed.endpoint.is_restarting());
        self.expiries = restarted.map(|departed| departed.since + limits::RESTART).collect();
    }

    fn add_differences(
        &mut self,
        before: &Services,
        after: &Services,
        presence: &dyn Fn(NodeId) -> Presence,
        now: Instant,
    ) {
        self.services.retain(|_, last| last.is_within(SERVICE_TTL, now));
        self.out_of_service.retain(|_, instances| {
            instances.retain(|(_, until)| now < *until);
            !instances.is_empty()
        });

        let departed = |endpoint: &Endpoint| {
            let presence = presence(endpoint.key.node);
            let is_away = !matches!(presence, Presence::Up | Presence::Restarted) && may_return(endpoint, presence);
            let awaits_agent = endpoint.is_restarting() || presence == Presence::Restarted;
            Departed { endpoint: endpoint.clone(), is_away, awaits_agent, since: now }
        };

        for (service, endpoints) in before {
            let remaining: &[Endpoint] = match after.get(service) {
                Some(same) if Arc::ptr_eq(same, endpoints) => continue,
                Some(changed) => changed,
                None => {
                    if let Some(last) = endpoints.first() {
                        self.services.insert(service.clone(), departed(last));
                    }
                    &[]
                }
            };

            for endpoint in missing(endpoints, remaining) {
                self.instances.entry(service.clone()).or_default().push(departed(endpoint));
                if endpoint.is_draining() {
                    self.drained.insert(service.clone());
                }
            }

            for endpoint in gone_out_of_service(endpoints, remaining) {
                let timeout = if endpoint.is_restarting() { limits::RESTART } else { RETURN_TIMEOUT };
                self.out_of_service.entry(service.clone()).or_default().push((endpoint.clone(), now + timeout));
            }
        }
    }

    /// Forgets old departures, and ends the wait for nodes that were down. `listed` is the previous view, so that a
    /// returning endpoint is never missing both here and in the clusters.
    fn expire_instances(&mut self, listed: &Services, presence: &dyn Fn(NodeId) -> Presence, now: Instant) {
        self.instances.retain(|service, instances| {
            for down in instances.iter_mut().filter(|departed| departed.is_away) {
                let key = &down.endpoint.key;
                let is_back = listed.get(service).is_some_and(|all| all.iter().any(|endpoint| endpoint.key == *key));
                // Twice the grace period, because a call that begins at the end of the first period waits for a second one.
                if is_back
                    || !may_return(&down.endpoint, presence(key.node))
                    || !down.is_within(2 * self.outage_grace, now)
                {
                    down.is_away = false;
                }
            }

            instances.retain(|departed| departed.is_away || departed.is_within(INSTANCE_TTL, now));
            !instances.is_empty()
        });
        self.drained.retain(|service| self.instances.contains_key(service));
    }

    /// The last departure of an instance, or of the whole service.
    pub(crate) fn last_of(&self, name: &MeshName) -> Option<&Departed> {
        match &name.instance {
            Some(instance) => {
                self.instances.get(&name.service)?.iter().rfind(|departed| departed.endpoint.instance == *instance)
            }
            None => self.services.get(&name.service),
        }
    }

    /// The last departure of any instance of these services, if that was recently.
    pub(crate) fn last_of_any<'s>(&self, services: impl Iterator<Item = &'s ServiceName>) -> Option<&Departed> {
        services.filter_map(|service| self.instances.get(service)?.last()).max_by_key(|departed| departed.since)
    }

    /// The instances that have just gone out of service, each with the end of the wait for it.
    pub(crate) fn out_of_service(&self, service: &ServiceName) -> impl Iterator<Item = (&Endpoint, Instant)> {
        self.out_of_service.get(service).into_iter().flatten().map(|(endpoint, until)| (endpoint, *until))
    }

    /// The protocol of a port of a service that has lost all its instances.
    pub(crate) fn protocol(&self, service: &ServiceName, port: u16) -> Option<Protocol> {
        self.services.get(service).map(|last| port_or_default(&last.endpoint, port).protocol)
    }

    /// The instances that have just left without draining, sorted by key.
    pub(crate) fn still_running(&self, service: &ServiceName, now: Instant) -> Vec<Endpoint> {
        let recent = self.within(service, INSTANCE_TTL, now);
        let last_by_name: BTreeMap<_, _> = recent.map(|departed| (&departed.endpoint.instance, departed)).collect();

        let running = last_by_name.into_values().filter(|departed| !departed.endpoint.is_draining());
        by_key(running.map(|departed| &departed.endpoint)).into_values().cloned().collect()
    }

    /// The TCP ports that a pod's address had before its agent restarted.
    pub(crate) fn drained_at(&self, address: SocketAddr, now: Instant) -> Vec<Endpoint> {
        let ports = self
            .drained
            .iter()
            .flat_map(|service| self.within(service, INSTANCE_TTL, now))
            .filter(|departed| departed.endpoint.is_draining())
            .flat_map(|departed| departed.endpoint.all_ports())
            .filter(|port| port.protocol != Protocol::Udp && port.pod_address() == Some(address));
        by_key(ports).into_values().cloned().collect()
    }

    /// The endpoints of a port that a call could use if their nodes returned. `started`: when the call began.
    pub(crate) fn down(&self, service: &ServiceName, port: u16, started: Instant) -> impl Iterator<Item = &Endpoint> {
        self.within(service, self.outage_grace, started)
            .filter(|departed| departed.is_away)
            .map(move |departed| port_or_default(&departed.endpoint, port))
    }

    /// The endpoints of a port that have just left because their agent has announced a restart.
    pub(crate) fn restarted(&self, service: &ServiceName, port: u16, now: Instant) -> impl Iterator<Item = &Endpoint> {
        self.within(service, limits::RESTART, now)
            .filter(|departed| departed.endpoint.is_restarting())
            .map(move |departed| port_or_default(&departed.endpoint, port))
    }

    /// The next time after `since` at which the result of [`Self::restarted`] changes by itself.
    pub(crate) fn next_expiry(&self, since: Instant) -> Option<Instant> {
        self.expiries.range(since..).next().copied()
    }

    pub(crate) fn down_count(&self) -> usize {
        self.instances.values().flatten().filter(|departed| departed.is_away).count()
    }

    pub(crate) fn has_restarted(&self) -> bool {
        self.instances.values().flatten().any(|departed| departed.endpoint.is_restarting())
    }

    fn within(&self, service: &ServiceName, period: Duration, now: Instant) -> impl Iterator<Item = &Departed> {
        self.instances.get(service).into_iter().flatten().filter(move |departed| departed.is_within(period, now))
    }
}

/// The instances of `before` that `after` lacks. A draining one also counts if the next agent has already replaced it.
fn missing<'e>(before: &'e [Endpoint], after: &'e [Endpoint]) -> impl Iterator<Item = &'e Endpoint> {
    let after = by_key(after.iter());
    before.iter().filter(move |old| {
        after.get(&old.key).is_none_or(|new| new.instance != old.instance || (old.is_draining() && new != old))
    })
}

/// The instances that are in service in `before`, but not in `after`, or not with the same version.
fn gone_out_of_service<'e>(before: &'e [Endpoint], after: &'e [Endpoint]) -> impl Iterator<Item = &'e Endpoint> {
    let after = by_key(after.iter().filter(|endpoint| is_in_service(endpoint)));
    before.iter().filter(move |old| {
        let has_other_version = |new: &&Endpoint| new.labels.get(VERSION_LABEL) != old.labels.get(VERSION_LABEL);
        is_in_service(old) && after.get(&old.key).is_none_or(has_other_version)
    })
}

/// Keeps the last endpoint for each key.
fn by_key<'e>(endpoints: impl Iterator<Item = &'e Endpoint>) -> BTreeMap<&'e EndpointKey, &'e Endpoint> {
    endpoints.map(|endpoint| (&endpoint.key, endpoint)).collect()
}

fn port_or_default(instance: &Endpoint, port: u16) -> &Endpoint {
    instance.all_ports().find(|endpoint| endpoint.client_port() == Port::tcp(port)).unwrap_or(instance)
}

#[cfg(test)]
mod tests {
    use starling_proto::Drain;
    use starling_proto::testing::{DRAINING, UNHEALTHY, endpoint, with_port};

    use super::*;

    const GRACE: Duration = Duration::from_secs(30);
    const UP: Presence = Presence::Up;
    const DOWN: Presence = Presence::Down;

    fn db() -> ServiceName {
        "db".parse().unwrap()
    }

    fn view(endpoint: Endpoint) -> Arc<Services> {
        Arc::new([(db(), [endpoint].into())].into())
    }

    fn after_losing(endpoint: Endpoint, presence: Presence, now: Instant) -> Departures {
        let mut departures = Departures::new(GRACE);
        departures.update(&view(endpoint), &Arc::default(), &|_| presence, now);
        departures
    }

    #[test]
    fn port_of_a_pod_stays_declared_while_its_agent_is_replaced() {
        let address: SocketAddr = "10.244.1.2:8080".parse().unwrap();
        let spiffe = "spiffe://test.example/node/node1.starling.pod".parse().unwrap();
        let draining = view(Endpoint { spiffe, target: Some(address), status: DRAINING, ..endpoint("db", 1) });
        let now = Instant::now();

        for after in [Arc::default(), view(endpoint("db", 1))] {
            let mut departures = Departures::new(GRACE);
            departures.update(&draining, &after, &|_| UP, now);
            assert_eq!(departures.drained_at(address, now).len(), 1);
            assert!(departures.drained_at(address, now + INSTANCE_TTL).is_empty());
        }
    }

    #[test]
    fn names_are_remembered_even_after_their_return() {
        let instance = with_port(endpoint("db", 1), "sql", 5432, Protocol::Tcp);
        let now = Instant::now();

        let mut departures = after_losing(instance.clone(), UP, now);
        departures.update(&Arc::default(), &view(instance.clone()), &|_| UP, now);
        assert_eq!(departures.last_of(&"n1.db.default".parse().unwrap()).unwrap().since, now);
        assert_eq!(departures.protocol(&db(), 5432), Some(Protocol::Tcp));
        assert_eq!(departures.protocol(&db(), 1), Some(Protocol::Http));

        departures.update(&view(instance.clone()), &view(instance), &|_| UP, now + SERVICE_TTL);
        assert!(departures.services.is_empty() && departures.instances.is_empty());
    }

    #[test]
    fn wait_for_an_instance_counts_from_the_moment_that_it_went_out_of_service() {
        let with = |status| Endpoint { status, ..endpoint("db", 1) };
        let restarting = DRAINING.with_drain(Drain::Restarting);
        let now = Instant::now();
        let wait = |before, after: &Arc<Services>| {
            let mut departures = Departures::new(GRACE);
            departures.update(&view(before), after, &|_| UP, now);
            departures.out_of_service(&db()).map(|(_, until)| until - now).next()
        };

        assert_eq!(wait(endpoint("db", 1), &view(with(UNHEALTHY))), Some(RETURN_TIMEOUT));
        assert_eq!(wait(endpoint("db", 1), &view(with(DRAINING))), Some(RETURN_TIMEOUT));
        assert_eq!(wait(with(DRAINING), &Arc::default()), None);
        assert_eq!(wait(endpoint("db", 1), &view(with(restarting))), None);
        assert_eq!(wait(with(restarting), &Arc::default()), Some(limits::RESTART));
    }

    #[test]
    fn connection_waits_after_an_unannounced_restart_of_the_agent_but_not_after_a_withdrawal() {
        let now = Instant::now();
        let wait = |before: &Endpoint, presence| {
            let departures = after_losing(before.clone(), presence, now);
            assert_eq!(departures.down_count(), 0);
            departures.last_of(&db().into()).unwrap().awaited_until(|_| WaitLimits::default(), now)
        };

        for before in [endpoint("db", 1), Endpoint { status: DRAINING, ..endpoint("db", 1) }] {
            assert_eq!(wait(&before, Presence::Restarted), Some(now + limits::RESTART));
            assert_eq!(wait(&before, UP), None);
        }
    }

    #[test]
    fn withdrawn_instance_counts_as_running_unless_it_has_drained() {
        let now = Instant::now();

        let withdrawn = after_losing(endpoint("db", 1), UP, now);
        assert_eq!(withdrawn.still_running(&db(), now), [endpoint("db", 1)]);
        assert!(withdrawn.still_running(&db(), now + INSTANCE_TTL).is_empty() && withdrawn.down_count() == 0);

        let drained = after_losing(Endpoint { status: DRAINING, ..endpoint("db", 1) }, DOWN, now);
        assert!(drained.still_running(&db(), now).is_empty());
    }

    #[test]
    fn call_that_began_within_the_grace_period_keeps_waiting() {
        let now = Instant::now();
        let empty = Arc::default();
        let mut departures = after_losing(endpoint("db", 1), DOWN, now);
        departures.update(&empty, &empty, &|_| DOWN, now + GRACE);

        assert_eq!(departures.down(&db(), 0, now + GRACE / 2).count(), 1);
        assert_eq!(departures.down(&db(), 0, now + GRACE).count(), 0);
    }

    #[test]
    fn down_node_is_awaited_until_the_grace_ends_or_it_cannot_return() {
        let now = Instant::now();
        let empty = Arc::default();

        for (presence, age, is_awaited) in
            [(DOWN, GRACE / 2, true), (DOWN, 2 * GRACE, false), (Presence::Left, Duration::ZERO, false)]
        {
            let mut departures = after_losing(endpoint("db", 1), DOWN, now);
            departures.update(&empty, &empty, &|_| presence, now + age);

            assert_eq!(departures.down_count() > 0, is_awaited);
            assert_eq!(departures.down(&db(), 80, now + age).next().is_some(), is_awaited);
        }
    }

    #[test]
    fn stopped_node_is_awaited_like_a_crashed_one_unless_it_was_a_sidecar() {
        let stopped = Endpoint { status: DRAINING, ..endpoint("db", 1) };
        let spiffe = "spiffe://test.example/node/db-0.default.pod".parse().unwrap();
        let is_awaited =
            |endpoint: &Endpoint, presence| after_losing(endpoint.clone(), presence, Instant::now()).down_count() == 1;

        assert!(is_awaited(&stopped, DOWN) && is_awaited(&stopped, Presence::Left));
        assert!(!is_awaited(&stopped, UP) && !is_awaited(&stopped, Presence::Gone));
        assert!(!is_awaited(&Endpoint { spiffe, ..stopped }, DOWN));
        assert!(!is_awaited(&endpoint("db", 1), Presence::Left), "force-leave");
    }

    #[test]
    fn call_that_begins_within_the_limit_waits_for_the_whole_limit() {
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let wait = |status, wait_limits, began| {
            let departures = after_losing(Endpoint { status, ..endpoint("db", 1) }, UP, now);
            let until = departures.last_of(&db().into()).unwrap().awaited_until(|_| wait_limits, now + began);
            until.map(|until| until - (now + began))
        };
        let request = WaitLimits { awaits_program: true, deadline: None };

        assert_eq!(wait(DRAINING, request, 4 * second), Some(limits::RESTART));
        assert_eq!(wait(DRAINING, request, limits::RESTART), None);
        assert_eq!(wait(DRAINING, WaitLimits { deadline: Some(now + 2 * second), ..request }, second), Some(second));
        assert_eq!(wait(DRAINING, WaitLimits::default(), second), None);
        assert_eq!(
            wait(DRAINING.with_drain(Drain::Restarting), WaitLimits::default(), 4 * second),
            Some(limits::RESTART)
        );
    }

    #[test]
    fn returning_endpoint_is_awaited_until_the_clusters_have_it() {
        let now = Instant::now();
        let back = view(endpoint("db", 1));
        let mut departures = after_losing(endpoint("db", 1), DOWN, now);

        departures.update(&Arc::default(), &back, &|_| UP, now);
        assert_eq!(departures.down_count(), 1);

        departures.update(&back, &back, &|_| UP, now);
        assert_eq!(departures.down_count(), 0);
    }
}
