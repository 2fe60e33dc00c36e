use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use super::fault::Step;
use super::peer::{Peer, Programs, configured};
use super::settings::Settings;
use crate::backend::{Backend, Capacity};
use crate::{Host, Process};
use crate::{MeshOfHosts, MeshPlan, Net, wait_until};

/// Where the caller's proxy listens, and where each backend does on its host.
pub(crate) const ENTRY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
const BACKEND_PORT: u16 = 9000;
/// Nothing on these hosts may take longer to come about.
const PATIENCE: Duration = Duration::from_secs(40);

/// What stands on a ground.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    pub(crate) capacities: Vec<Capacity>,
    pub(crate) deadline: Duration,
    /// What is drawn is drawn from this.
    pub(crate) seed: u64,
    /// The caller's agent writes an access log.
    pub(crate) access_log: bool,
    /// What is said of the service.
    pub(crate) settings: Settings,
}

/// A caller's host with a proxy, and one host for each backend.
pub(crate) struct Ground {
    backends: Vec<Backend>,
    // Programs end before their hosts.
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

impl Ground {
    /// Starts it, and waits until a request has reached each backend.
    #[track_caller]
    pub(crate) fn start(peer: Peer, programs: &Programs, layout: &Layout) -> Self {
        let count = layout.capacities.len();
        let hosts = match peer {
            Peer::Starling => Hosts::Mesh(mesh(layout)),
            Peer::Haproxy | Peer::Envoy => Hosts::Plain(Net::new("goodput", count + 1)),
        };
        let backend = |number: usize| {
            let host = hosts.host(number + 1);
            let ip = if peer == Peer::Starling { Ipv4Addr::LOCALHOST } else { host.address() };
            let (listen, seed) = (format!("{ip}:{BACKEND_PORT}"), layout.seed + number as u64);
            Backend::start_on(host, &listen, layout.capacities[number], seed, &[])
        };
        let backends: Vec<Backend> = (0..count).map(backend).collect();
        let proxy = programs.find(peer).map(|program| {
            let at = |number: usize| SocketAddr::from((hosts.host(number + 1).address(), BACKEND_PORT));
            let addresses: Vec<SocketAddr> = (0..count).map(at).collect();
            let caller = hosts.host(0);
            let program = configured(peer, &program, caller.directory(), ENTRY, &addresses);
            caller.spawn(&program.unwrap_or_else(|error| panic!("no configuration for {peer}: {error}")))
        });
        let ground = Self { backends, _proxy: proxy, hosts };
        ground.wait_until_all_serve(peer);
        ground
    }

    fn wait_until_all_serve(&self, peer: Peer) {
        let urls = vec![format!("http://{ENTRY}/0"); 4 * self.backends.len()];
        let arguments = ["-s", "-o", "/dev/null", "--max-time", "2", "--parallel"].map(str::to_owned);
        wait_until(PATIENCE, &format!("{peer} reaches every backend"), || {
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

    /// The agent's own words on how things stand, if there is one.
    pub(crate) fn words(&self) -> Option<String> {
        let Hosts::Mesh(mesh) = &self.hosts else { return None };
        let say = |arguments: &[&str]| mesh.starling(0, arguments).stdout;
        Some(format!("{}\n{}", say(&["stat"]), say(&["endpoints", "orders", "-o", "wide"])))
    }

    /// Keeps what the caller's programs wrote.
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

    /// Does what a fault's cue says.
    #[track_caller]
    pub(crate) fn play(&mut self, step: Step) {
        let Self { backends, hosts, .. } = self;
        match step {
            Step::Kill(number) => backends[number].kill9(),
            Step::Start(number) => {
                let backend = &mut backends[number];
                wait_until(PATIENCE, "a backend that was asked to end has ended", || backend.has_ended());
                backend.start_again(hosts.host(backend.host()));
            }
            Step::Tell(number, mood) => backends[number].tell(mood),
            Step::Terminate(number) => backends[number].terminate(),
            Step::Cut(number) => hosts.host(backends[number].host()).link_down(),
            Step::Mend(number) => hosts.host(backends[number].host()).link_up(),
        }
    }
}

/// Host 0 calls, each of the others offers `orders`.
fn mesh(layout: &Layout) -> MeshOfHosts {
    let Layout { settings, deadline, access_log, .. } = layout;
    MeshPlan::new("goodput", layout.capacities.len() + 1).start(|number, node| {
        if number > 0 {
            let service = node.service("orders", &format!("127.0.0.1:{BACKEND_PORT}"));
            service.protocol("http").port(80);
            for (key, value) in &settings.service {
                service.set(key, value.clone());
            }
            return;
        }
        node.listener(&ENTRY.to_string(), "orders");
        // What the others are told too; all else is as it comes.
        node.set("defaults.timeout", format!("{}ms", deadline.as_millis()));
        if *access_log {
            node.set("log.access", "access.log");
        }
        node.set("route", vec![settings.route_of("orders")]);
    })
}
