//! The start and the end of containers: an instance is starting until it listens, and an exit is an event (decision 85).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use starling_containers::{ContainerKey, Exit};
use starling_host::dial;
use starling_proto::ServiceName;
use tokio::time::Instant;

use super::workload::Workload;

/// A container is on this host, so it accepts or refuses at once.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// The interval of probes is a tenth of the time for which a container has been starting, within these limits.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(50);
const MAX_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Exits of one container with the same code within this time are one event. Podman restarts without a pause.
const EXIT_EVENT_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which an exit is remembered.
const EXIT_TTL: Duration = Duration::from_hours(1);

/// The containers whose TCP ports have not accepted a connection yet.
#[derive(Default)]
pub(super) struct Starting(BTreeMap<ContainerKey, Instant>);

impl Starting {
    /// Forgets ended containers, and probes new ones at once. Most are new only because the agent has restarted, and must
    /// stay ready.
    pub(super) async fn update(
        &mut self,
        workloads: &BTreeMap<ContainerKey, Workload>,
        before: &BTreeMap<ContainerKey, Workload>,
    ) {
        self.0.retain(|key, _| workloads.contains_key(key));

        let new = workloads.iter().filter(|(key, _)| !before.contains_key(key));
        let probes = new.map(|(key, workload)| async move { (key, listens(&workload.tcp_targets()).await) });
        let closed = join_all(probes).await.into_iter().filter(|(_, listens)| !listens);
        self.0.extend(closed.map(|(key, _)| (key.clone(), Instant::now())));
    }

    /// For how long a container has been starting; `None` once it listens.
    pub(super) fn time_of(&self, key: &ContainerKey) -> Option<Duration> {
        self.0.get(key).map(Instant::elapsed)
    }

    /// Waits until a starting container listens. Cancel-safe.
    pub(super) async fn next_listener(&mut self, workloads: &BTreeMap<ContainerKey, Workload>) -> ContainerKey {
        let mut waits = FuturesUnordered::new();
        for (key, since) in &self.0 {
            let targets = workloads.get(key).map_or_default(Workload::tcp_targets);
            waits.push(async move {
                while !listens(&targets).await {
                    tokio::time::sleep((since.elapsed() / 10).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL)).await;
                }
                key.clone()
            });
        }

        let Some(key) = waits.next().await else { return std::future::pending().await };
        drop(waits);
        self.0.remove(&key);
        key
    }
}

/// Whether any target accepts a connection. Also true if there are no targets.
async fn listens(targets: &[SocketAddr]) -> bool {
    let mut connects: FuturesUnordered<_> = targets.iter().map(|target| dial::connect_from(None, *target)).collect();
    let any_accepts = async {
        while let Some(connected) = connects.next().await {
            if connected.is_ok() {
                return true;
            }
        }
        targets.is_empty()
    };
    tokio::time::timeout(PROBE_TIMEOUT, any_accepts).await.unwrap_or(false)
}

/// The last exit of each container, by its name.
#[derive(Default)]
pub(super) struct Exits(BTreeMap<String, (Exit, Instant)>);

impl Exits {
    /// Records an exit. Returns false if it only repeats the container's previous exit within `EXIT_EVENT_INTERVAL`.
    pub(super) fn add(&mut self, exit: &Exit, now: Instant) -> bool {
        self.0.retain(|_, (_, at)| now - *at < EXIT_TTL);

        let previous = self.0.get(&exit.container.name);
        if previous.is_some_and(|(previous, at)| previous == exit && now - *at < EXIT_EVENT_INTERVAL) {
            return false;
        }
        self.0.insert(exit.container.name.clone(), (exit.clone(), now));
        true
    }

    /// Recent exits with an error code and without a stop signal, each with its service.
    pub(super) fn crashes(&self, now: Instant) -> impl Iterator<Item = (ServiceName, &Exit)> {
        let recent = self.0.values().filter(move |(_, at)| now - *at < EXIT_TTL).map(|(exit, _)| exit);
        let crashes = recent.filter(|exit| exit.code != 0 && !exit.was_stopped);
        crashes.filter_map(|exit| Some((exit.container.own_service()?, exit)))
    }
}

/// Such as `exited with code 137 (out of memory)`.
pub(super) fn describe(exit: &Exit) -> String {
    let cause = match exit {
        Exit { was_stopped: true, .. } => " after its stop signal",
        Exit { is_out_of_memory: true, code: 1.., .. } => " (out of memory)",
        _ => "",
    };
    format!("exited with code {}{cause}", exit.code)
}

#[cfg(test)]
mod tests {
    use starling_containers::Container;
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    fn exit(name: &str, code: i32, was_stopped: bool) -> Exit {
        let labels = [("starling.enable".to_owned(), "true".to_owned())].into();
        let container = Container { name: name.to_owned(), labels, ..Container::default() };
        Exit { container, code, was_stopped, is_out_of_memory: false }
    }

    #[tokio::test]
    async fn one_open_port_or_none_at_all_ends_the_start() {
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let [open, closed] = [open.local_addr().unwrap(), closed.local_addr().unwrap()];

        assert!(!listens(&[closed]).await);
        assert!(listens(&[closed, open]).await);
        assert!(listens(&[]).await);
    }

    #[test]
    fn finished_jobs_and_stopped_containers_are_no_crashes() {
        let now = Instant::now();
        let mut exits = Exits::default();
        for exit in [exit("job", 0, false), exit("old", 137, true), exit("db", 137, false)] {
            assert!(exits.add(&exit, now));
        }

        let crashed: Vec<_> = exits.crashes(now).map(|(service, _)| service.to_string()).collect();
        assert_eq!(crashed, ["db"]);
        assert_eq!(exits.crashes(now + EXIT_TTL).count(), 0);
    }

    #[test]
    fn crash_loop_is_one_event_in_each_interval() {
        let start = Instant::now();
        let mut exits = Exits::default();

        let events = (0..25).filter(|second| exits.add(&exit("db", 1, false), start + Duration::from_secs(*second)));
        assert_eq!(events.collect::<Vec<_>>(), [0, 10, 20]);
    }
}
