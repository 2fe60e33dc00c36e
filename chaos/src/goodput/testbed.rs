//! The hosts, backends and proxies of the goodput experiment.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fmt};

use serde::Serialize;
use toml::{Table, Value};

use super::fault::Step;
use crate::Program;
use crate::backend::{Backend, Capacity};
use crate::{Host, MeshOfHosts, MeshPlan, Net, Process, wait_until};

/// Listener of the proxy on the client host.
pub(crate) const PROXY_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
const BACKEND_PORT: u16 = 9000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
/// Configuration templates, with placeholders such as `@LISTEN@`.
const HAPROXY: &str = include_str!("../../peers/haproxy.cfg");
const ENVOY: &str = include_str!("../../peers/envoy.yaml");

#[derive(Debug, Clone)]
pub(crate) struct TestbedConfig {
    pub(crate) capacities: Vec<Capacity>,
    pub(crate) deadline: Duration,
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
            Peer::Starling => Hosts::Mesh(mesh(config)),
            Peer::Haproxy | Peer::Envoy => Hosts::Plain(Net::new("goodput", count + 1)),
        };
        let backend = |number: usize| {
            let host = hosts.host(number + 1);
            let ip = if peer == Peer::Starling { Ipv4Addr::LOCALHOST } else { host.address() };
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
    let TestbedConfig { settings, deadline, access_log, .. } = config;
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
        // The other proxies have the same timeout. Everything else is default.
        node.set("defaults.timeout", format!("{}ms", deadline.as_millis()));
        if *access_log {
            node.set("log.access", "access.log");
        }
        node.set("route", vec![settings.route_of("orders")]);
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
    /// The client's `[[route]]`. By default it retries the same statuses as the other proxies (`chaos/peers`).
    fn route_of(&self, service: &str) -> Table {
        let mut route = Table::new();
        route.insert("retry_on".to_owned(), [500, 502, 503, 504].map(Value::Integer).to_vec().into());
        route.extend(self.route.iter().cloned());
        route.insert("service".to_owned(), service.into());
        route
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
    /// An agent on every host, with mutual TLS between them.
    Starling,
    /// `HAProxy` on the client host, with plain HTTP to the backends.
    Haproxy,
    /// Envoy on the client host, with plain HTTP to the backends.
    Envoy,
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
            Self::Haproxy => "HAProxy",
            Self::Envoy => "Envoy",
        })
    }
}

impl Programs {
    /// Path of a proxy; `None` for Starling, or if it is not installed.
    pub fn find(&self, peer: Peer) -> Option<PathBuf> {
        let (given, name) = match peer {
            Peer::Starling => return None,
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
        Peer::Starling => ("starling.toml", String::new(), &["agent", "-c"][..]),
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

#[cfg(test)]
mod tests {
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
    fn route_retries_5xx_unless_overridden() {
        let mut settings = Settings::default();
        assert_eq!(settings.route_of("orders")["retry_on"].as_array().map(Vec::len), Some(4));
        settings.route.push(setting("retry_on = [503]").expect("a setting"));
        let route = settings.route_of("orders");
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
}
