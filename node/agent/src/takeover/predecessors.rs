//! The newer side of a takeover: retires the earlier processes when this one is ready, and supports them until they end.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use starling_admin::RetiredReport;
use starling_connection::drain::STRAGGLER_TIME;
use starling_host::task::spawn;
use starling_proto::mesh::v1::{TakeoverDocuments, TakeoverRefusedPeers, TakeoverStep, TakeoverStop, TakeoverWelcome};
use starling_proxy::inbound::{HealthState, LocalEndpoint, Readiness};
use tokio::time::Instant;

use super::channel::{Channel, Kind};
use super::inheritance::{Predecessor, ask};
use super::{MAX_MISSED_REPORTS, REPORT_INTERVAL, Takeover};

/// Maximum time for which gossip waits for the node's own instances. Other members suspect a node that is silent for longer.
const MAX_SILENCE: Duration = Duration::from_secs(1);
/// Maximum time for which the predecessor serves from its last view, while this process loads the services and policies.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum further time for the pods. It is longer than the probation of a node agent.
const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(45);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The oldest retired processes are stopped if there are more.
const MAX_RETIRED: usize = 3;

/// What the active process demands of the retired ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// Finish the open calls within `node.upgrade_grace`.
    Finish,
    /// Finish them within the drain timeout.
    Stop,
    /// Wait only for short requests.
    Close,
    Die,
}

impl Takeover {
    /// Takes the ports, joins the mesh, and retires the earlier processes once this one can serve as well as they do.
    pub(super) async fn succeed(self: &Arc<Self>, predecessors: Vec<Predecessor>) {
        let state = &self.state;
        let serving = predecessors.first().filter(|predecessor| !predecessor.welcome.is_retired);
        let has_workloads = || state.workload_status.load().not_ready.is_none();
        let has_health = || !state.proxy.inbound.services.all().iter().any(|endpoint| awaits_check(endpoint));

        if let Some(serving) = serving {
            self.while_served(serving, wait(MAX_SILENCE, || has_workloads() && has_health())).await;
        }
        // Members behind NAT can be reached only once they have dialed this process.
        self.take_ports(&predecessors).await;
        state.membership.begin_gossip();

        if let Some(serving) = serving {
            let prepared = async {
                let _ = tokio::time::timeout(JOIN_TIMEOUT, self.catch_up(&serving.welcome)).await;
                wait(WORKLOAD_TIMEOUT, has_workloads).await;
            };
            let informing =
                futures_util::future::join_all(predecessors.iter().map(|earlier| self.inform(&earlier.channel)));
            tokio::select! {
                () = self.while_served(serving, prepared) => {}
                _ = informing => {}
            }
        }
        self.retire_all(predecessors).await;
        self.drain.open();
    }

    /// Runs a wait that is of use only while the predecessor serves, and this process does not stop.
    async fn while_served(&self, serving: &Predecessor, wait: impl Future<Output = ()>) {
        tokio::select! {
            () = wait => {}
            () = self.is_stopping.cancelled() => {}
            // It sends nothing unasked before it is retired, so it has ended.
            _ = serving.channel.receive() => {}
        }
    }

    /// Waits until this process has the policies and services, and reaches as many members as its predecessor did.
    async fn catch_up(&self, predecessor: &TakeoverWelcome) {
        let state = &self.state;
        state.proxy.inbound.start_gate.opened(true).await;

        let has_caught_up = || {
            state.discovery.has_all_services()
                && state.others_up() as u64 >= predecessor.members
                && state.membership.tunnel_count() as u64 >= predecessor.nat_tunnels
        };
        wait(JOIN_TIMEOUT, has_caught_up).await;
    }

    /// Reads the ports, and forwards the datagrams of the earlier processes.
    async fn take_ports(&self, predecessors: &[Predecessor]) {
        for predecessor in predecessors {
            let Ok((_, outlets)) = ask(&predecessor.channel, Kind::YieldPorts(TakeoverStep {})).await else { continue };

            let mut outlets = outlets.into_iter();
            for (number, port) in self.ports.lock().iter().enumerate() {
                if let Some(boot) = predecessor.boot(number) {
                    port.forward(boot, outlets.by_ref());
                }
            }
        }

        self.state.proxy.parking.set_predecessors(predecessors.len());
        for port in self.ports.lock().iter() {
            port.open();
        }
    }

    async fn retire_all(self: &Arc<Self>, predecessors: Vec<Predecessor>) {
        for predecessor in predecessors {
            if ask(&predecessor.channel, Kind::Retire(TakeoverStep {})).await.is_err() {
                self.set_open_calls(&predecessor, None);
                continue;
            }

            self.set_open_calls(&predecessor, Some(0));
            spawn(Arc::clone(self).support(predecessor));
        }
    }

    /// Runs until the retired process ends, or this one is retired too.
    async fn support(self: Arc<Self>, predecessor: Predecessor) {
        let channel = &predecessor.channel;
        let mut informing = pin!(self.inform(channel));
        let mut orders = self.order.subscribe();
        let mut drain = self.state.proxy.drain.clone();
        let mut retired = pin!(drain.retired());
        let mut ticks = crate::ticks::every(REPORT_INTERVAL);
        let mut missed_reports = 0;
        let idle_ones_end = Instant::now() + STRAGGLER_TIME + 2 * REPORT_INTERVAL;
        let mut is_closing = false;

        loop {
            tokio::select! {
                received = channel.receive() => match received {
                    Ok((Kind::OpenCalls(open_calls), _)) => {
                        missed_reports = 0;
                        self.set_open_calls(&predecessor, Some(open_calls));
                        if !is_closing && self.is_surplus(&predecessor, Instant::now() >= idle_ones_end) {
                            is_closing = true;
                            tracing::warn!("more than {MAX_RETIRED} earlier processes run: the oldest cuts its open calls");
                            send_order(channel, Order::Close).await;
                        }
                    }
                    Ok((Kind::Tunnels(_), parcels)) => {
                        for parcel in parcels {
                            self.state.proxy.parking.restore(parcel.into());
                        }
                    }
                    Ok(_) => {}
                    Err(_) => break,
                },
                never = &mut informing => never,
                _ = ticks.tick() => {
                    missed_reports += 1;
                    if missed_reports == MAX_MISSED_REPORTS {
                        send_order(channel, Order::Die).await;
                    }
                }
                Ok(()) = orders.changed() => {
                    let order = *orders.borrow_and_update();
                    send_order(channel, order).await;
                }
                () = &mut retired => break,
            }
        }
        self.set_open_calls(&predecessor, None);
    }

    /// Whether [`MAX_RETIRED`] later processes are retired too. Those without calls usually end by themselves within seconds,
    /// so they count only with `counts_idle`.
    fn is_surplus(&self, predecessor: &Predecessor, counts_idle: bool) -> bool {
        let retired = self.state.retired.borrow();
        let later = retired.iter().filter(|(number, _)| **number > predecessor.number);
        later.filter(|(_, report)| counts_idle || report.open_calls > 0).count() >= MAX_RETIRED
    }

    /// Forwards the signed documents and the members without a valid certificate.
    async fn inform(&self, channel: &Channel) -> ! {
        let membership = &self.state.membership;
        let mut documents = membership.documents().subscribe();
        documents.mark_changed();
        let mut ticks = crate::ticks::every(REPORT_INTERVAL);

        loop {
            tokio::select! {
                Ok(()) = documents.changed() => {
                    let store = Arc::clone(&documents.borrow_and_update());
                    let documents = store.documents().map(|document| document.signed().clone()).collect();
                    let _ = channel.send(Kind::Documents(TakeoverDocuments { documents }), &[]).await;
                }
                _ = ticks.tick() => {}
            }

            if let Ok(refused) = membership.expired_certificates().await {
                let names = refused.iter().map(|(node, name)| (node.to_string(), name.to_string())).collect();
                let _ = channel.send(Kind::RefusedPeers(TakeoverRefusedPeers { names }), &[]).await;
            }
        }
    }

    /// `None` removes the process from the list.
    fn set_open_calls(&self, predecessor: &Predecessor, open_calls: Option<u64>) {
        self.state.retired.send_modify(|retired| {
            let version = predecessor.welcome.version.clone();
            match open_calls {
                Some(open_calls) => retired.insert(predecessor.number, RetiredReport { version, open_calls }),
                None => retired.remove(&predecessor.number),
            };
            self.state.proxy.parking.set_predecessors(retired.len());
        });
    }

    /// Gives the retired processes an order. The result completes when they have ended.
    pub(crate) fn order_retired(&self, order: Order) -> impl Future<Output = ()> + use<> {
        self.order.send_replace(order);
        let mut retired = self.state.retired.subscribe();
        async move { _ = retired.wait_for(std::collections::BTreeMap::is_empty).await }
    }
}

async fn send_order(channel: &Channel, order: Order) {
    match order {
        Order::Finish => {}
        Order::Stop | Order::Close => {
            let stop = TakeoverStop { is_urgent: order == Order::Close, parks: true };
            let _ = channel.send(Kind::Stop(stop), &[]).await;
        }
        Order::Die => {
            let is_killed = channel.kill();
            tracing::warn!(is_killed, "a retired process hangs");
        }
    }
}

/// Whether the record of this endpoint would misstate its health.
fn awaits_check(endpoint: &LocalEndpoint) -> bool {
    endpoint.health.is_some()
        && endpoint.readiness != Readiness::NotReady
        && endpoint.health_state() == HealthState::Unknown
}

async fn wait(timeout: Duration, is_done: impl Fn() -> bool) {
    let done = async {
        while !is_done() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        // Lets the tasks run that publish what has just become true.
        tokio::time::sleep(CHECK_INTERVAL).await;
    };
    let _ = tokio::time::timeout(timeout, done).await;
}
