//! The hosts, backends and proxies of the goodput experiment, and the schedules of their faults.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fmt};

use serde::Serialize;
use toml::{Table, Value};

use crate::backend::{Backend, Behavior, Capacity};
use crate::{Host, LoadPhase, MeshOfHosts, MeshPlan, Net, OpenLoop, Process, Program, wait_until};

/// Listener of the proxy on the client host.
pub(crate) const PROXY_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
const BACKEND_PORT: u16 = 9000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
/// Configuration templates, with placeholders such as `@LISTEN@`.
const HAPROXY: &str = include_str!("../../peers/haproxy.cfg");
const ENVOY: &str = include_str!("../../peers/envoy.yaml");

/// A load for backends behind [`PROXY_ADDRESS`], with Poisson arrivals on persistent connections.
pub(crate) fn proxy_load(phases: &[LoadPhase], deadline: Duration, seed: u64) -> OpenLoop {
    OpenLoop::poisson(&format!("http://{PROXY_ADDRESS}/"), phases, seed).timeout(deadline).expect_echo().keep_alive()
}

#[derive(Debug, Clone)]
pub(crate) struct TestbedConfig {
    pub(crate) capacities: Vec<Capacity>,
    /// Seed of the service times.
    pub(crate) seed: u64,
    /// Enables the access log of the client's agent.
    pub(crate) access_log: bool,
    pub(crate) settings: Settings,
}

/// A client host with a proxy, and one host per backend.
pub(crate) struct Testbed {
    backends: Vec<Backend>,
    // Processes are dropped before their hosts.
    _proxy: Option<Process>,
    hosts: Hosts,
}

enum Hosts {
    Mesh(MeshOfHosts),
    Plain(Net),
}

impl Hosts {
    fn host(&self, number: usize) -> &Host {
        match self {
            Self::Mesh(mesh) => mesh.host(number),
            Self::Plain(net) => net.host(number),
        }
    }
}

impl Testbed {
    /// Starts all processes, and waits until each backend has received a request.
    #[track_caller]
    pub(crate) fn start(peer: Peer, programs: &Programs, config: &TestbedConfig) -> Self {
        let count = config.capacities.len();
        let hosts = match peer {
            Peer::Starling | Peer::Tuned => Hosts::Mesh(mesh(config)),
            Peer::Haproxy | Peer::Envoy => Hosts::Plain(Net::new("goodput", count + 1)),
        };
        let backend = |number: usize| {
            let host = hosts.host(number + 1);
            let ip = if peer.is_starling() { Ipv4Addr::LOCALHOST } else { host.address() };
            let (listen, seed) = (format!("{ip}:{BACKEND_PORT}"), config.seed + number as u64);
            Backend::start_on(host, &listen, config.capacities[number], seed, &[])
        };
        let backends: Vec<Backend> = (0..count).map(backend).collect();
        let proxy = programs.find(peer).map(|program| {
            let at = |number: usize| SocketAddr::from((hosts.host(number + 1).address(), BACKEND_PORT));
            let addresses: Vec<SocketAddr> = (0..count).map(at).collect();
            let caller = hosts.host(0);
            let program = configure(peer, &program, caller.directory(), PROXY_ADDRESS, &addresses);
            caller.spawn(&program.unwrap_or_else(|error| panic!("no configuration for {peer}: {error}")))
        });
        let testbed = Self { backends, _proxy: proxy, hosts };
        testbed.wait_until_all_serve(peer);
        testbed
    }

    fn wait_until_all_serve(&self, peer: Peer) {
        let urls = vec![format!("http://{PROXY_ADDRESS}/0"); 4 * self.backends.len()];
        let arguments = ["-s", "-o", "/dev/null", "--max-time", "2", "--parallel"].map(str::to_owned);
        wait_until(WAIT_TIMEOUT, &format!("{peer} reaches every backend"), || {
            self.caller().run("curl", arguments.iter().chain(&urls));
            self.backends.iter().all(|backend| backend.reached() > 0)
        });
    }

    pub(crate) fn caller(&self) -> &Host {
        self.hosts.host(0)
    }

    /// Requests that reached the backends.
    pub(crate) fn reached(&self) -> u64 {
        self.backends.iter().map(Backend::reached).sum()
    }

    /// Output of `starling stat` and `starling endpoints`; `None` for other proxies.
    pub(crate) fn agent_status(&self) -> Option<String> {
        let Hosts::Mesh(mesh) = &self.hosts else { return None };
        let run = |arguments: &[&str]| mesh.starling(0, arguments).stdout;
        Some(format!("{}\n{}", run(&["stat"]), run(&["endpoints", "orders", "-o", "wide"])))
    }

    /// Copies the logs and configurations of the client host.
    pub(crate) fn keep(&self, directory: &Path) -> std::io::Result<()> {
        std::fs::create_dir_all(directory)?;
        for entry in std::fs::read_dir(self.caller().directory())?.flatten() {
            let name = entry.file_name();
            if [".log", ".json", ".cfg", ".yaml", ".toml"].iter().any(|end| name.to_string_lossy().ends_with(end)) {
                std::fs::copy(entry.path(), directory.join(name))?;
            }
        }
        Ok(())
    }

    #[track_caller]
    pub(crate) fn apply(&mut self, step: Step) {
        let Self { backends, hosts, .. } = self;
        match step {
            Step::Kill(number) => backends[number].kill9(),
            Step::Start(number) => {
                let backend = &mut backends[number];
                wait_until(WAIT_TIMEOUT, "the backend has exited", || backend.has_ended());
                backend.restart(hosts.host(backend.host()));
            }
            Step::SetBehavior(number, behavior) => backends[number].set_behavior(behavior),
            Step::Terminate(number) => backends[number].terminate(),
            Step::LinkDown(number) => hosts.host(backends[number].host()).link_down(),
            Step::LinkUp(number) => hosts.host(backends[number].host()).link_up(),
        }
    }
}

/// Host 0 is the client; all others offer `orders`.
fn mesh(config: &TestbedConfig) -> MeshOfHosts {
    let TestbedConfig { settings, access_log, .. } = config;
    MeshPlan::new("goodput", config.capacities.len() + 1).start(|number, node| {
        if number > 0 {
            let service = node.service("orders", &format!("127.0.0.1:{BACKEND_PORT}"));
            service.protocol("http").port(80);
            for (key, value) in &settings.service {
                service.set(key, value.clone());
            }
            return;
        }
        node.listener(&PROXY_ADDRESS.to_string(), "orders");
        if *access_log {
            node.set("log.access", "access.log");
        }
        if !settings.route.is_empty() {
            node.set("route", vec![settings.route_of("orders")]);
        }
    })
}

/// Additional configuration of Starling.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Settings {
    /// A key of `[[service]]` at each backend's node, in TOML: `--service 'health={http="/health"}'`.
    #[arg(long, value_name = "KEY=VALUE", value_parser = setting)]
    pub service: Vec<(String, Value)>,
    /// A key of the caller's `[[route]]`, in TOML: `--route hedge=true`.
    #[arg(long, value_name = "KEY=VALUE", value_parser = setting)]
    pub route: Vec<(String, Value)>,
}

impl Settings {
    /// Adds the timeout and the retried statuses of the other proxies (`tests/system/peers`), unless they are set.
    pub(crate) fn with_deadline(mut self, deadline: Duration) -> Self {
        set_default(&mut self.route, "timeout", format!("{}ms", deadline.as_millis()));
        set_default(&mut self.route, "retry_on", vec![500, 502, 503, 504]);
        self
    }

    /// Adds the settings of [`Peer::Tuned`], unless they are set.
    pub(crate) fn tuned(mut self, deadline: Duration) -> Self {
        set_default(&mut self.route, "try_timeout", "300ms");
        set_default(&mut self.route, "hedge", true);
        set_default(&mut self.service, "limit", 10);
        set_default(&mut self.service, "health", Table::from_iter([("http".to_owned(), Value::from("/health"))]));
        self.with_deadline(deadline)
    }

    /// The client's `[[route]]`.
    fn route_of(&self, service: &str) -> Table {
        let mut route: Table = self.route.iter().cloned().collect();
        route.insert("service".to_owned(), service.into());
        route
    }
}

fn set_default(settings: &mut Vec<(String, Value)>, key: &str, value: impl Into<Value>) {
    if settings.iter().all(|(given, _)| given != key) {
        settings.push((key.to_owned(), value.into()));
    }
}

fn setting(text: &str) -> Result<(String, Value), String> {
    let table: Table = toml::from_str(text).map_err(|error| error.to_string())?;
    let mut pairs = table.into_iter();
    pairs.next().filter(|_| pairs.next().is_none()).ok_or_else(|| format!("'{text}' is not KEY=VALUE"))
}

/// A proxy under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Peer {
    /// An agent on every host, with mutual TLS between them and default settings.
    Starling,
    /// Starling with timeouts, retries of status 500, hedged requests, a concurrency limit and health checks.
    Tuned,
    /// `HAProxy` on the client host, with plain HTTP to the backends.
    Haproxy,
    /// Envoy on the client host, with plain HTTP to the backends.
    Envoy,
}

impl Peer {
    pub(crate) const fn is_starling(self) -> bool {
        matches!(self, Self::Starling | Self::Tuned)
    }
}

/// Paths of the other proxies.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Programs {
    /// The binary of `HAProxy`, if it is not in PATH.
    #[arg(long, value_name = "FILE")]
    pub haproxy: Option<PathBuf>,
    /// The binary of Envoy, if it is not in PATH.
    #[arg(long, value_name = "FILE")]
    pub envoy: Option<PathBuf>,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Starling => "Starling",
            Self::Tuned => "Starling-tuned",
            Self::Haproxy => "HAProxy",
            Self::Envoy => "Envoy",
        })
    }
}

impl Programs {
    /// Path of a proxy; `None` for Starling, or if it is not installed.
    pub fn find(&self, peer: Peer) -> Option<PathBuf> {
        let (given, name) = match peer {
            Peer::Starling | Peer::Tuned => return None,
            Peer::Haproxy => (&self.haproxy, "haproxy"),
            Peer::Envoy => (&self.envoy, "envoy"),
        };
        // On Debian, `/usr/sbin` is not in the PATH of ordinary users.
        let path = env::var_os("PATH").unwrap_or_default();
        let directories = env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
        let in_path = || directories.map(|directory| directory.join(name)).find(|program| program.is_file());
        match given {
            Some(given) => Some(given.clone()).filter(|given| given.is_file()),
            None => in_path(),
        }
    }
}

/// Writes the configuration of a proxy into a directory, and returns its command line.
pub(super) fn configure(
    peer: Peer,
    program: &Path,
    directory: &Path,
    listen: SocketAddr,
    backends: &[SocketAddr],
) -> std::io::Result<Program> {
    let (name, text, arguments) = match peer {
        Peer::Starling | Peer::Tuned => ("starling.toml", String::new(), &["agent", "-c"][..]),
        Peer::Haproxy => ("haproxy.cfg", haproxy(listen, backends), &["-db", "-f"][..]),
        Peer::Envoy => {
            ("envoy.yaml", envoy(listen, backends), &["--disable-hot-restart", "--log-level", "error", "-c"][..])
        }
    };
    let file = directory.join(name);
    std::fs::write(&file, text)?;
    Ok(Program::new(program).args(arguments).arg(file).clone())
}

fn haproxy(listen: SocketAddr, backends: &[SocketAddr]) -> String {
    let server = |(number, address)| format!("  server b{number} {address}\n");
    let servers: String = (0..).zip(backends).map(server).collect();
    HAPROXY.replace("@LISTEN@", &listen.to_string()).replace("  @SERVERS@\n", &servers)
}

fn envoy(listen: SocketAddr, backends: &[SocketAddr]) -> String {
    let socket = |address: &SocketAddr| {
        format!("{{socket_address: {{address: {}, port_value: {}}}}}", address.ip(), address.port())
    };
    let endpoint = |address| format!("        - endpoint: {{address: {}}}\n", socket(address));
    let endpoints: String = backends.iter().map(endpoint).collect();
    ENVOY.replace("@LISTEN@", &socket(&listen)).replace("        @ENDPOINTS@\n", &endpoints)
}

/// A fault of the goodput experiment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// No fault.
    None,
    /// Three backends are killed, and restarted at the end.
    Crash,
    /// Three backends accept requests and never respond.
    Hang,
    /// Three backends take ten times as long.
    Slow,
    /// Three backends respond immediately with 500 or 503.
    Errors,
    /// Three backends are down for five of every ten seconds.
    Flap,
    /// One backend responds to every tenth request with 500, and passes its health checks.
    Grey,
    /// The link of one backend's host drops all packets.
    Node,
    /// Each backend in turn gets SIGTERM and is restarted.
    Roll,
    /// The load is 150 % of the capacity.
    Overload,
}

/// An action on the backend with this index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Sends SIGKILL.
    Kill(usize),
    /// Restarts the backend.
    Start(usize),
    /// Injects or ends a fault.
    SetBehavior(usize, Behavior),
    /// Sends SIGTERM.
    Terminate(usize),
    /// Takes the link of its host down.
    LinkDown(usize),
    /// Brings the link up again.
    LinkUp(usize),
}

/// A step, and its time since the start of the fault.
pub type TimedStep = (Duration, Step);

/// Backends that the faults affect.
const VICTIMS: [usize; 3] = [1, 4, 7];
/// Time that a flapping backend is down, and then up.
const FLAP_INTERVAL: Duration = Duration::from_secs(5);
const OVERLOAD_FACTOR: f64 = 1.5;

impl Fault {
    /// The steps of the fault in chronological order, for ten or more backends. The last steps restore all backends.
    pub fn schedule(self, backends: usize, lasts: Duration) -> Vec<TimedStep> {
        let behaviors = |behavior: fn(usize) -> Behavior| {
            let begin =
                VICTIMS.into_iter().map(move |victim| (Duration::ZERO, Step::SetBehavior(victim, behavior(victim))));
            begin
                .chain(VICTIMS.into_iter().map(|victim| (lasts, Step::SetBehavior(victim, Behavior::Healthy))))
                .collect()
        };
        match self {
            Self::None | Self::Overload => Vec::new(),
            Self::Crash => down(Duration::ZERO, lasts),
            Self::Hang => behaviors(|_| Behavior::Hang),
            Self::Slow => behaviors(|_| Behavior::Slow(10)),
            Self::Errors => behaviors(|victim| Behavior::Fail(if victim % 2 == 0 { 500 } else { 503 })),
            Self::Flap => {
                let times =
                    u32::try_from(lasts.as_millis().div_ceil((FLAP_INTERVAL * 2).as_millis())).unwrap_or(u32::MAX);
                (0..times)
                    .flat_map(|time| down(FLAP_INTERVAL * 2 * time, lasts.min(FLAP_INTERVAL * (2 * time + 1))))
                    .collect()
            }
            Self::Grey => vec![
                (Duration::ZERO, Step::SetBehavior(VICTIMS[0], Behavior::Grey(10))),
                (lasts, Step::SetBehavior(VICTIMS[0], Behavior::Healthy)),
            ],
            Self::Node => vec![(Duration::ZERO, Step::LinkDown(VICTIMS[0])), (lasts, Step::LinkUp(VICTIMS[0]))],
            Self::Roll => {
                let slot = lasts / u32::try_from(backends).unwrap_or(u32::MAX).max(1);
                let turn = (0..).zip(0..backends).map(|(turn, backend)| (slot * turn, backend));
                turn.flat_map(|(at, backend)| [(at, Step::Terminate(backend)), (at + slot / 2, Step::Start(backend))])
                    .collect()
            }
        }
    }

    /// Minimum duration for a meaningful result.
    pub const fn min_duration(self) -> Duration {
        match self {
            // Down, up, and down again.
            Self::Flap => FLAP_INTERVAL.saturating_mul(3),
            _ => Duration::ZERO,
        }
    }

    /// The load before, during and after the fault.
    pub fn phases(self, rate: f64, capacity: f64, [before, lasts, after]: [Duration; 3]) -> [LoadPhase; 3] {
        let within = if self == Self::Overload { OVERLOAD_FACTOR * capacity } else { rate };
        [LoadPhase { lasts: before, rate }, LoadPhase { lasts, rate: within }, LoadPhase { lasts: after, rate }]
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Crash => "3 of 10 crash",
            Self::Hang => "3 hang",
            Self::Slow => "3 slow by 10x",
            Self::Errors => "3 fail fast",
            Self::Flap => "3 flap, 5 s each",
            Self::Grey => "1 grey",
            Self::Node => "1 node lost",
            Self::Roll => "rolling restart",
            Self::Overload => "overload, 150 %",
        })
    }
}

fn down(from: Duration, until: Duration) -> Vec<TimedStep> {
    let kill = VICTIMS.map(|victim| (from, Step::Kill(victim)));
    kill.into_iter().chain(VICTIMS.map(|victim| (until, Step::Start(victim)))).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::ValueEnum;

    use super::*;

    #[test]
    fn settings_are_single_keys_in_toml() {
        let (key, value) = setting("health = { http = \"/health\" }").expect("a setting");
        assert_eq!((key.as_str(), &value["http"]), ("health", &Value::from("/health")));
        assert_eq!(setting("hedge=true"), Ok(("hedge".to_owned(), true.into())));
        for text in ["", "hedge", "balance=load", "a=1\nb=2"] {
            assert!(setting(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_tuned_route_retries_5xx_unless_overridden() {
        let mut settings = Settings::default();
        assert_eq!(settings.route_of("orders").len(), 1);

        let deadline = Duration::from_secs(1);
        assert_eq!(settings.clone().tuned(deadline).route_of("orders")["retry_on"].as_array().map(Vec::len), Some(4));
        settings.route.push(setting("retry_on = [503]").expect("a setting"));
        let route = settings.tuned(deadline).route_of("orders");
        assert_eq!((&route["service"], route["retry_on"].as_array().map(Vec::len)), (&"orders".into(), Some(1)));
    }

    #[test]
    fn proxy_with_wrong_path_is_not_found() {
        let here = tempfile::NamedTempFile::new().expect("a file");
        let programs = Programs { haproxy: Some(here.path().into()), envoy: Some("/nowhere/envoy".into()) };
        assert_eq!(programs.find(Peer::Haproxy).as_deref(), Some(here.path()));
        assert_eq!(programs.find(Peer::Envoy), None);
        assert_eq!(programs.find(Peer::Starling), None, "`binary::starling` finds it");
    }

    #[test]
    fn configurations_list_all_backends_and_have_no_placeholders() {
        let listen = "127.0.0.1:8080".parse().expect("an address");
        let backends = ["10.78.0.2:9000", "10.78.0.3:9000"].map(|text| text.parse().expect("an address"));
        let haproxy = haproxy(listen, &backends);
        assert!(haproxy.contains("bind 127.0.0.1:8080\n"), "{haproxy}");
        assert!(haproxy.contains("  server b0 10.78.0.2:9000\n  server b1 10.78.0.3:9000\n"), "{haproxy}");
        let envoy = envoy(listen, &backends);
        assert!(envoy.contains("address: 127.0.0.1, port_value: 8080"), "{envoy}");
        assert_eq!(envoy.matches("- endpoint:").count(), 2, "{envoy}");
        let names = ["@LISTEN@", "@SERVERS@", "@ENDPOINTS@"];
        let filled = |text: &str| !names.iter().any(|name| text.contains(name));
        assert!(filled(&haproxy) && filled(&envoy));
    }

    /// Backends that are still faulty after all steps.
    fn left(schedule: &[TimedStep]) -> BTreeMap<usize, String> {
        let mut left = BTreeMap::new();
        for (_, step) in schedule {
            match step {
                Step::Kill(n) | Step::Terminate(n) | Step::LinkDown(n) => drop(left.insert(*n, format!("{step:?}"))),
                Step::SetBehavior(n, behavior) if *behavior != Behavior::Healthy => {
                    left.insert(*n, format!("{step:?}"));
                }
                Step::Start(n) | Step::LinkUp(n) | Step::SetBehavior(n, _) => drop(left.remove(n)),
            }
        }
        left
    }

    #[test]
    fn schedules_are_sorted_and_restore_all_backends() {
        for seconds in [4, 10, 20, 33] {
            let lasts = Duration::from_secs(seconds);
            for fault in Fault::value_variants() {
                let schedule = fault.schedule(10, lasts);
                assert!(schedule.is_sorted_by_key(|(at, _)| *at), "{fault}: {schedule:?}");
                assert!(schedule.iter().all(|(at, _)| *at <= lasts), "{fault}: {schedule:?}");
                assert_eq!(left(&schedule), BTreeMap::new(), "{fault}");
            }
        }
    }

    #[test]
    fn flapping_backend_is_down_for_five_of_ten_seconds() {
        let schedule = Fault::Flap.schedule(10, Duration::from_secs(20));
        let of_one: Vec<(u64, Step)> = schedule
            .iter()
            .filter(|(_, step)| matches!(step, Step::Kill(1) | Step::Start(1)))
            .map(|(at, step)| (at.as_secs(), *step))
            .collect();
        assert_eq!(of_one, [(0, Step::Kill(1)), (5, Step::Start(1)), (10, Step::Kill(1)), (15, Step::Start(1))]);
    }

    #[test]
    fn rolling_restart_terminates_each_backend_once() {
        let schedule = Fault::Roll.schedule(10, Duration::from_secs(20));
        let ended: Vec<usize> = schedule
            .iter()
            .filter_map(|(_, step)| if let Step::Terminate(n) = step { Some(*n) } else { None })
            .collect();
        assert_eq!(ended, (0..10).collect::<Vec<_>>());
    }

    #[test]
    fn overload_is_150_percent_of_capacity_during_the_fault() {
        let times = [10, 20, 5].map(Duration::from_secs);
        let rates = |fault: Fault| {
            fault.phases(600.0, 1000.0, times).map(|phase| format!("{}:{}", phase.lasts.as_secs(), phase.rate))
        };
        assert_eq!(rates(Fault::Overload), ["10:600", "20:1500", "5:600"]);
        assert_eq!(rates(Fault::Crash), ["10:600", "20:600", "5:600"]);
    }
}
