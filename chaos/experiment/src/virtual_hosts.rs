//! Hosts in network namespaces, each with an agent and a user's programs.
//!
//! No server manages them. Their directory has all that a command needs to enter a host, and a file with the id of each
//! program. They exist while their [`HostsKeeper`] keeps a pipe open, and it holds a lock on the directory for as long.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, io};

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::{join_all, try_join_all};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, geteuid, getpgid};
use serde::{Deserialize, Serialize};
use starling_admin::{Client, EndpointState, MemberState};
use starling_documents::Problem;
use starling_launcher::{Host, Mesh, NamespaceId, Net, NodeConfig, QUIC_PORT, namespace_of, process_ids};
use starling_proto::duration::whole_millis;
use starling_proto::{clock, duration};
use tokio::time::Instant;

use crate::hosts_file::{AGENT, HostsFile, ServiceSpec, text_of};
use crate::scenario::Processes;
use crate::shell::run_to_end;
use crate::unknown;

/// Variable with the directory of the hosts, for commands that run on them.
const DIRECTORY_VARIABLE: &str = "CHAOS_DIR";
const DIRECTORY_PREFIX: &str = "starling-hosts-";
/// File with the names of the network namespaces, one on each line.
const NETWORKS_FILE: &str = "networks";
const STATE_FILE: &str = "hosts.json";
/// File with the id of the process that keeps the hosts.
const KEEPER_FILE: &str = "keeper.pid";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a program has to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const DOWN_TIMEOUT: Duration = Duration::from_mins(1);
/// An error shows this many lines of the log of a program.
const LOG_TAIL_LINES: usize = 15;
/// Makes the C library of a host ask its agent, not the resolver or cache of the machine. `$0` is a new file.
const RESOLVER_SCRIPT: &str = r#"
[ ! -e /etc/nsswitch.conf ] || { sed 's/^hosts:.*/hosts: files dns/' /etc/nsswitch.conf >"$0" && mount --bind "$0" /etc/nsswitch.conf; }
[ ! -d /run/nscd ] || mount -t tmpfs none /run/nscd
"#;

/// The running hosts of one directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VirtualHosts {
    directory: PathBuf,
    /// Working directory of the programs: that of their file.
    base: PathBuf,
    hosts: Vec<VirtualHost>,
    services: Vec<ServiceSpec>,
    start_timeout: Duration,
    /// Time at which they end by themselves, in Unix milliseconds.
    until: u64,
}

/// A network namespace with an agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VirtualHost {
    /// The zone and a number, such as `a-1`.
    pub name: String,
    /// Value of `node.zone`.
    pub zone: String,
    /// Address on the bridge.
    pub address: Ipv4Addr,
    directory: PathBuf,
    pub(crate) namespaces: NamespaceId,
}

/// Keeps virtual hosts running. A drop ends all their processes, and removes their files.
pub struct HostsKeeper {
    net: Net,
    lock: File,
    /// The handle that other processes get from [`VirtualHosts::find`].
    pub hosts: VirtualHosts,
}

/// A change of processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessChange {
    /// SIGKILL.
    Kill,
    /// SIGTERM, and after 30 s SIGKILL.
    Stop,
    /// Starts those that do not run, and waits until they listen.
    Start,
    /// Stops and starts them, one host after another.
    Restart,
    /// SIGSTOP.
    Pause,
    /// SIGCONT.
    Resume,
}

impl ProcessChange {
    /// The key in a step.
    pub(crate) fn key(self) -> &'static str {
        ["kill", "stop", "start", "restart", "pause", "resume"][self as usize]
    }
}

impl HostsKeeper {
    /// Creates the hosts of the working directory, without any process. `base`: the directory of the file.
    pub async fn create(file: &HostsFile, base: &Path, lifetime: Duration) -> anyhow::Result<Self> {
        let directory = VirtualHosts::directory()?;
        ensure!(
            keeper_of(&directory)?.is_none(),
            "virtual hosts of this directory are running: `starling chaos down` ends them"
        );
        VirtualHosts::down().await?;
        if let Some(setup) = &file.setup {
            let mut command = tokio::process::Command::from(VirtualHosts::shell(None, base, setup));
            let status = command.stdout(io::stderr()).kill_on_drop(true).status().await?;
            ensure!(status.success(), "setup failed with {status}");
        }
        let (name, parent) = directory.file_name().zip(directory.parent()).context("no temporary directory")?;
        let temporary = tempfile::Builder::new().prefix(name).rand_bytes(0).tempdir_in(parent)?;
        let lock = File::open(&directory)?;
        lock.lock()?;
        fs::write(directory.join(KEEPER_FILE), std::process::id().to_string())?;
        let net = Net::in_directory(temporary, file.hosts().len())?;
        let networks = net.hosts().iter().map(|host| host.namespace_id().network().display().to_string());
        fs::write(directory.join(NETWORKS_FILE), networks.collect::<Vec<_>>().join("\n"))?;
        let program = directory.join("bin/starling");
        fs::create_dir(directory.join("bin"))?;
        std::os::unix::fs::symlink(env::current_exe()?, &program)?;
        let hosts = file.hosts().into_iter().zip(net.hosts()).map(|((name, zone), host)| VirtualHost {
            name,
            zone,
            address: host.address(),
            directory: host.directory().to_owned(),
            namespaces: host.namespace_id().clone(),
        });
        let (services, start_timeout) = (file.services.clone(), file.start_timeout());
        let hosts = VirtualHosts {
            directory,
            base: base.to_owned(),
            hosts: hosts.collect(),
            services,
            start_timeout,
            until: clock::now_millis().saturating_add(whole_millis(lifetime)),
        };
        let mesh = Mesh::open(&program, &hosts.directory)?;
        for (host, made) in hosts.hosts.iter().zip(net.hosts()) {
            hosts.prepare(host, made, file, &mesh).await.with_context(|| format!("host {}", host.name))?;
        }
        Ok(Self { net, lock, hosts })
    }

    /// Starts the agents, applies the documents, and starts the services in the order of the file.
    pub async fn start(&self, file: &HostsFile) -> anyhow::Result<()> {
        let hosts = &self.hosts;
        try_join_all(hosts.hosts.iter().map(|host| hosts.start(host, None))).await?;
        hosts.wait_until_known(&[]).await?;
        let sign = async |arguments: &[&str]| {
            let mut command = hosts.command(&hosts.hosts[0], &hosts.base);
            command.arg("starling").args(arguments).arg("--dir").arg(hosts.ca());
            run_to_end(command).await.map_err(|cause| anyhow!("starling {}: {cause}", arguments.join(" ")))
        };
        // The first signature prints a recovery key, which must not appear in the output of an experiment.
        sign(&["policy", "default", "allow"]).await?;
        for documents in &file.apply {
            sign(&["apply", "-f", documents]).await?;
        }
        for service in &hosts.services {
            let own = hosts.hosts.iter().filter(|host| service.runs_on(&host.name, &host.zone));
            try_join_all(own.map(|host| hosts.start(host, Some(service)))).await?;
        }
        hosts.wait_until_known(&hosts.services).await?;
        Ok(fs::write(hosts.directory.join(STATE_FILE), serde_json::to_vec(hosts)?)?)
    }

    /// Hands the hosts over to a process in the background, which ends them at their time.
    pub fn detach(self) -> io::Result<()> {
        let mut sleep = Command::new("sleep");
        sleep.arg(self.hosts.remaining().as_secs().to_string()).current_dir("/").process_group(0);
        let keeper = sleep.stdin(self.lock).stdout(self.net.detach()).stderr(Stdio::null()).spawn()?;
        fs::write(self.hosts.directory.join(KEEPER_FILE), keeper.id().to_string())
    }
}

impl VirtualHosts {
    /// The hosts that this process runs on, or else those of the working directory.
    pub fn find() -> anyhow::Result<Option<Self>> {
        let directory = Self::directory()?;
        if keeper_of(&directory)?.is_none() {
            return Ok(None);
        }
        let state = fs::read(directory.join(STATE_FILE)).context("the virtual hosts are still starting")?;
        let found: Self = serde_json::from_slice(&state).context("another version has started the virtual hosts")?;
        let lost = found.hosts.iter().find(|host| !host.namespaces.exists());
        lost.map_or(Ok(()), |host| Err(anyhow!("the virtual host {} is gone: run `starling chaos down`", host.name)))?;
        Ok(Some(found))
    }

    /// Ends the hosts of the working directory, and removes what an earlier run has left. False if there was nothing.
    pub async fn down() -> anyhow::Result<bool> {
        let (directory, deadline) = (Self::directory()?, Instant::now() + DOWN_TIMEOUT);
        // The holders remove this file with the directory.
        let networks = fs::read_to_string(directory.join(NETWORKS_FILE)).unwrap_or_default();
        let mut found = directory.exists();
        if let Some(keeper) = keeper_of(&directory)? {
            kill(keeper, Signal::SIGTERM).context("the process that keeps the virtual hosts cannot be ended")?;
        }
        // The command of `up --exec` still writes its reports.
        while keeper_of(&directory)?.is_some() {
            ensure!(Instant::now() < deadline, "the process that keeps the virtual hosts does not end");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        loop {
            let left = leftovers(&directory, &networks);
            if left.is_empty() {
                return match fs::remove_dir_all(&directory) {
                    Err(error) if error.kind() != ErrorKind::NotFound => {
                        Err(anyhow!("{}: {error}", directory.display()))
                    }
                    _ => Ok(found),
                };
            }
            ensure!(Instant::now() < deadline, "processes of the virtual hosts do not end: {left:?}");
            found = true;
            for process in left {
                // The process may have exited meanwhile.
                let _ = kill(process, Signal::SIGKILL);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The directory of the hosts: one for each user and working directory.
    /// `down` removes it, so a variable of that name alone does not count.
    fn directory() -> io::Result<PathBuf> {
        let is_of_hosts = |path: &PathBuf| {
            let has_prefix = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DIRECTORY_PREFIX));
            has_prefix && path.join(NETWORKS_FILE).exists()
        };
        if let Some(directory) = env::var_os(DIRECTORY_VARIABLE).map(PathBuf::from).filter(is_of_hosts) {
            return Ok(directory);
        }
        let mut hasher = DefaultHasher::new();
        (geteuid().as_raw(), env::current_dir()?).hash(&mut hasher);
        Ok(env::temp_dir().canonicalize()?.join(format!("{DIRECTORY_PREFIX}{:08x}", hasher.finish() >> 32)))
    }

    /// Time until they end by themselves.
    pub fn remaining(&self) -> Duration {
        Duration::from_millis(self.until.saturating_sub(clock::now_millis()))
    }

    /// All hosts, by zone and number.
    pub fn all(&self) -> &[VirtualHost] {
        &self.hosts
    }

    /// The host with this name.
    pub fn host(&self, name: &str) -> Option<&VirtualHost> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// The host on which this process runs.
    pub fn current(&self) -> Option<&VirtualHost> {
        self.hosts.iter().find(|host| host.namespaces.contains(std::process::id()))
    }

    /// The hosts with these names or in these zones.
    pub fn select(&self, names: &[String]) -> impl Iterator<Item = &VirtualHost> {
        self.hosts.iter().filter(move |host| names.contains(&host.name) || names.contains(&host.zone))
    }

    /// The names of the hosts whose agent is stopped or paused.
    pub fn stopped(&self) -> impl Iterator<Item = String> {
        self.hosts.iter().filter(|host| !host.agent_responds()).map(|host| host.name.clone())
    }

    /// The names of the services of a host.
    pub fn services_of(&self, host: &VirtualHost) -> Vec<String> {
        self.programs(host, None).filter(Option::is_some).map(name_of).collect()
    }

    /// Admin socket of an agent that responds: `preferred`, or else the first.
    pub fn socket(&self, preferred: &Path) -> PathBuf {
        let preferred = self.hosts.iter().filter(|host| host.socket() == preferred);
        preferred.chain(&self.hosts).find(|host| host.agent_responds()).unwrap_or(&self.hosts[0]).socket()
    }

    /// Hands signed documents to each agent directly, so that no partition holds them back.
    pub async fn deliver(&self, documents: &str) {
        let clients: Vec<_> = self.hosts.iter().filter(|host| host.agent_responds()).map(VirtualHost::client).collect();
        // An agent that fails gets them from the mesh.
        join_all(clients.iter().map(|client| client.add_documents(documents.to_owned()))).await;
    }

    /// Directory of the certificate authority.
    pub fn ca(&self) -> PathBuf {
        self.directory.join("ca")
    }

    /// A command line on a host, to which the caller adds a program and its arguments.
    pub fn command(&self, host: &VirtualHost, working_directory: &Path) -> Command {
        let mut command = host.namespaces.command("env");
        command.arg("-C").arg(working_directory);
        // Agents read `STARLING_*` as configuration, and no proxy of the machine can be reached.
        for (name, _) in env::vars_os().filter(|(name, _)| {
            let name = name.to_string_lossy();
            name.starts_with("STARLING_") || ["http_proxy", "https_proxy", "all_proxy"].contains(&&*name.to_lowercase())
        }) {
            command.env_remove(name);
        }
        let mut path = self.directory.join("bin:").into_os_string();
        path.push(env::var_os("PATH").unwrap_or_default());
        command.env("PATH", path).env("STARLING_ADMIN", host.socket()).env(DIRECTORY_VARIABLE, &self.directory);
        command.env("CHAOS_HOST", &host.name).env("CHAOS_ZONE", &host.zone);
        command.env("CHAOS_HOST_DIR", &host.directory).env("CHAOS_CA", self.ca());
        command
    }

    /// A shell command on a host, or else here.
    pub fn shell(host: Option<(&Self, &VirtualHost)>, working_directory: &Path, script: &str) -> Command {
        let mut command =
            host.map_or_else(|| Command::new("env"), |(hosts, host)| hosts.command(host, working_directory));
        command.current_dir(working_directory).args(["sh", "-ec", script]);
        command
    }

    /// Changes processes, and waits for the effect.
    pub async fn change(&self, change: ProcessChange, Processes { hosts, programs }: &Processes) -> anyhow::Result<()> {
        let on = |host| self.change_on(host, change, programs.as_deref());
        if change != ProcessChange::Restart {
            return try_join_all(self.select(hosts).map(on)).await.map(drop);
        }
        for host in self.select(hosts) {
            on(host).await?;
        }
        Ok(())
    }

    /// Undoes all changes, so that every program runs again. `waits`: also until every agent knows that.
    pub async fn restore(&self, waits: bool) -> anyhow::Result<()> {
        let all = Processes { hosts: self.hosts.iter().map(|host| host.name.clone()).collect(), programs: None };
        self.change(ProcessChange::Resume, &all).await?;
        self.change(ProcessChange::Start, &all).await?;
        if waits { self.wait_until_known(&self.services).await } else { Ok(()) }
    }

    /// Copies the log of each program to `HOST/PROGRAM.log` in a directory.
    pub fn copy_logs(&self, to: &Path) -> io::Result<()> {
        for host in &self.hosts {
            fs::create_dir_all(to.join(&host.name))?;
            for name in self.programs(host, None).map(name_of).filter(|name| host.file(name, "log").exists()) {
                fs::copy(host.file(&name, "log"), to.join(&host.name).join(format!("{name}.log")))?;
            }
        }
        Ok(())
    }

    /// The problems of a step that names these hosts or zones, and these programs on them.
    pub(crate) fn unknown_names(&self, key: &str, hosts: &[String], programs: &[String]) -> Vec<Problem> {
        let places: BTreeSet<&str> = self.hosts.iter().flat_map(|host| [&*host.name, &*host.zone]).collect();
        let present: BTreeSet<_> = self.select(hosts).flat_map(|host| self.programs(host, None)).map(name_of).collect();
        let hosts =
            hosts.iter().filter_map(|name| unknown(key.to_owned(), "host or zone", name, places.iter().copied()));
        let program = |name: &String| unknown(key.to_owned(), "program", name, present.iter().map(String::as_str));
        hosts.chain(programs.iter().filter_map(program)).collect()
    }

    /// The agent as `None`, and then the services of a host: all, or those with these names.
    fn programs<'h>(
        &'h self,
        host: &'h VirtualHost,
        names: Option<&'h [String]>,
    ) -> impl Iterator<Item = Option<&'h ServiceSpec>> {
        let services = self.services.iter().filter(|service| service.runs_on(&host.name, &host.zone)).map(Some);
        [None].into_iter().chain(services).filter(move |one| names.is_none_or(|names| names.contains(&name_of(*one))))
    }

    /// Writes the identity, the configuration and the resolver of a host. The first host of each zone is a seed.
    async fn prepare(&self, host: &VirtualHost, made: &Host, file: &HostsFile, mesh: &Mesh) -> anyhow::Result<()> {
        let seeds = self.hosts.iter().filter(|one| one.name == format!("{}-1", one.zone));
        let seeds: Vec<_> = seeds.map(|one| SocketAddr::from((one.address, QUIC_PORT))).collect();
        let mut config = NodeConfig::new(&host.name, &host.directory, host.address, &seeds);
        config.set("node.zone", &*host.zone).set("node.shards", 1).set("dns.listen", "127.0.0.1:53");
        // Existing files run databases that admit only localhost.
        config.set("defaults.source_address", "127.0.0.1");
        file.configure((&host.name, &host.zone), &mut config)?;
        mesh.add(&config)?;
        fs::write(made.resolv_conf(), "nameserver 127.0.0.1\n")?;
        let [mut resolver, mut capture] = [0, 1].map(|_| self.command(host, &self.base));
        resolver.args(["sh", "-ec", RESOLVER_SCRIPT]).arg(host.directory.join("nsswitch.conf"));
        capture.args(["starling", "capture", "install", "--no-resolver", "-c"]).arg(host.config());
        let ran = try_join_all([resolver, capture].map(run_to_end)).await;
        // The user has never seen the generated file, so its path and line are left out.
        ran.map(drop).map_err(|error| match error.split_once("starling.toml:") {
            Some((_, problem)) => anyhow!("config: {}", problem.trim_start_matches(|one: char| !one.is_alphabetic())),
            None => anyhow!(error),
        })
    }

    async fn change_on(
        &self,
        host: &VirtualHost,
        change: ProcessChange,
        names: Option<&[String]>,
    ) -> anyhow::Result<()> {
        // The agent stops first, so that it drains while its programs still serve.
        for name in self.programs(host, names).map(name_of) {
            match change {
                ProcessChange::Kill => host.end(&name, Signal::SIGKILL).await,
                ProcessChange::Stop | ProcessChange::Restart => host.end(&name, Signal::SIGTERM).await,
                ProcessChange::Pause => host.signal(&name, Signal::SIGSTOP),
                ProcessChange::Resume => host.signal(&name, Signal::SIGCONT),
                ProcessChange::Start => {}
            }
        }
        for program in
            self.programs(host, names).filter(|_| matches!(change, ProcessChange::Start | ProcessChange::Restart))
        {
            self.start(host, program).await?;
        }
        if change == ProcessChange::Restart { self.wait_until_known(&self.services).await } else { Ok(()) }
    }

    /// Starts a service or the agent unless it runs, and waits until it listens.
    async fn start(&self, host: &VirtualHost, service: Option<&ServiceSpec>) -> anyhow::Result<()> {
        let name = name_of(service);
        if host.file(&name, "stops").exists() {
            host.end(&name, Signal::SIGKILL).await;
        }
        if host.process(&name).is_some() {
            return Ok(());
        }
        let mut command = self.command(host, &self.base);
        if let Some(service) = service {
            command.args(["sh", "-ec", &service.run]);
            command.envs(service.env.iter().filter_map(|(name, value)| Some((name, text_of(value)?))));
        } else {
            command.args(["starling", "agent", "-c"]).arg(host.config());
        }
        let log = File::options().create(true).append(true).open(host.file(&name, "log"))?;
        let mut child = command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
        host.namespaces.wait_for_entry(child.id());
        fs::write(host.file(&name, "pid"), child.id().to_string())?;
        let deadline = Instant::now() + self.start_timeout;
        let problem = loop {
            match service.map(|service| service.address) {
                _ if let Some(status) = child.try_wait()? => {
                    break if status.success() {
                        "has exited; it must stay in the foreground".to_owned()
                    } else {
                        format!("ended with {status}")
                    };
                }
                None if host.client().get_raw("/ready").await.is_ok_and(|(status, _)| status.is_success()) => {
                    return Ok(());
                }
                Some(address) if address.is_none_or(|address| host.listens_on(address.port())) => return Ok(()),
                _ if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
                Some(Some(address)) => {
                    break format!(
                        "does not listen on {address} after {}",
                        duration::format_compound(self.start_timeout)
                    );
                }
                _ => break format!("is not ready after {}", duration::format_compound(self.start_timeout)),
            }
        };
        let log = String::from_utf8_lossy(&fs::read(host.file(&name, "log"))?).into_owned();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].iter().flat_map(|line| ["\n  | ", line]);
        bail!("{name} on {} {problem}{}", host.name, tail.collect::<String>())
    }

    /// Waits until each running agent lists the others as alive, and the running programs of these services as ready.
    async fn wait_until_known(&self, services: &[ServiceSpec]) -> anyhow::Result<()> {
        let running: Vec<_> = self.hosts.iter().filter(|host| host.agent_responds()).collect();
        let knows_all = async |client: &Client| {
            let members = client.members().await?;
            for VirtualHost { name, .. } in &running {
                ensure!(
                    members.iter().any(|one| one.name == *name && one.state == MemberState::Alive),
                    "{name} is not alive"
                );
            }
            for service @ ServiceSpec { name, instance, .. } in
                services.iter().filter(|service| service.address.is_some())
            {
                let mut endpoints = client.endpoints(name).await.unwrap_or_default();
                endpoints.retain(|one| instance.as_ref().is_none_or(|instance| one.instance == instance.as_str()));
                for host in running.iter().filter(|host| host.process(&name_of(Some(service))).is_some()) {
                    let is_ready = endpoints
                        .iter()
                        .any(|one| one.node == host.name && (one.standby || one.state != EndpointState::Unhealthy));
                    ensure!(is_ready, "{name} on {} is not healthy", host.name);
                }
            }
            Ok(())
        };
        let deadline = Instant::now() + self.start_timeout;
        for host in &running {
            while let Err(error) = knows_all(&host.client()).await {
                ensure!(Instant::now() < deadline, "for the agent of {}, {error}", host.name);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

impl VirtualHost {
    /// A client of its agent.
    pub fn client(&self) -> Client {
        Client::new(self.socket(), ADMIN_TIMEOUT)
    }

    /// Does a process of this group run on the host? The shell that leads a group may exit first.
    pub fn has_process_group(&self, group: Pid) -> bool {
        let is_member =
            |id: u32| getpgid(Some(Pid::from_raw(id.cast_signed()))) == Ok(group) && self.namespaces.contains(id);
        is_member(group.as_raw().cast_unsigned()) || process_ids().any(is_member)
    }

    /// The agent runs, and is not paused: state `T` in proc(5).
    fn agent_responds(&self) -> bool {
        let status = self.process(AGENT).and_then(|id| fs::read_to_string(format!("/proc/{id}/status")).ok());
        status.is_some_and(|status| !status.contains("\nState:\tT"))
    }

    /// Admin socket of its agent.
    pub fn socket(&self) -> PathBuf {
        self.directory.join("admin.sock")
    }

    fn config(&self) -> PathBuf {
        self.directory.join("starling.toml")
    }

    fn file(&self, program: &str, extension: &str) -> PathBuf {
        self.directory.join(format!("{program}.{extension}"))
    }

    /// The process group of a program that runs.
    fn process(&self, program: &str) -> Option<Pid> {
        let group = Pid::from_raw(fs::read_to_string(self.file(program, "pid")).ok()?.parse().ok()?);
        self.has_process_group(group).then_some(group)
    }

    fn signal(&self, program: &str, signal: Signal) {
        // The group may have ended meanwhile.
        let _ = self.process(program).map(|group| killpg(group, signal));
    }

    /// A marker file tells the next start that the program is about to exit, in case this wait is cancelled.
    async fn end(&self, program: &str, signal: Signal) {
        let marker = self.file(program, "stops");
        let _ = File::create(&marker);
        self.signal(program, signal);
        self.signal(program, Signal::SIGCONT);
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.process(program).is_some() {
            if Instant::now() >= deadline {
                self.signal(program, Signal::SIGKILL);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let _ = fs::remove_file(marker);
    }

    /// By the socket tables of proc(5): state 0A is `LISTEN`, and 07 that of an unconnected UDP socket.
    fn listens_on(&self, port: u16) -> bool {
        let suffix = format!(":{port:04X}");
        [("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")].into_iter().any(|(table, state)| {
            let table =
                fs::read_to_string(self.namespaces.proc_directory().join("net").join(table)).unwrap_or_default();
            let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
            rows.any(|row| matches!(row[..], [_, local, _, found, ..] if local.ends_with(&suffix) && found == state))
        })
    }
}

fn name_of(service: Option<&ServiceSpec>) -> String {
    match service {
        Some(ServiceSpec { name, instance: Some(instance), .. }) => format!("{name}@{instance}"),
        Some(service) => service.name.to_string(),
        None => AGENT.to_owned(),
    }
}

/// The process that keeps the hosts of a directory, if there is one.
fn keeper_of(directory: &Path) -> anyhow::Result<Option<Pid>> {
    let opened = fs::symlink_metadata(directory).and_then(|metadata| Ok((metadata, File::open(directory)?)));
    let (metadata, lock) = match opened {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        other => other.with_context(|| directory.display().to_string())?,
    };
    // Its name can be guessed, and its files name commands and processes.
    let is_own = metadata.is_dir() && metadata.uid() == geteuid().as_raw();
    ensure!(is_own, "{} belongs to another user: set TMPDIR to a directory of your own", directory.display());
    if lock.try_lock_shared().is_ok() {
        return Ok(None);
    }
    let id = fs::read_to_string(directory.join(KEEPER_FILE)).ok().and_then(|text| text.parse().ok());
    Ok(id.filter(|id| *id > 1).map(Pid::from_raw))
}

/// The processes that remain of the hosts of a directory: those that write to its logs, the others in their `networks`, and the
/// holder that is about to remove it. The kernel reuses the names of networks, so a name alone does not count.
fn leftovers(directory: &Path, networks: &str) -> Vec<Pid> {
    let of_hosts = directory.join("host-").display().to_string();
    let log_of = |id: u32| fs::read_link(format!("/proc/{id}/fd/1")).unwrap_or_default().display().to_string();
    let is_outside = |id: &u32| namespace_of(*id, "net") == namespace_of(std::process::id(), "net");
    let writers: Vec<_> = process_ids().filter(|id| log_of(*id).starts_with(&of_hosts) && !is_outside(id)).collect();
    let used: Vec<_> = writers.iter().filter_map(|id| namespace_of(*id, "net")).collect();
    let is_inside = |id: u32| {
        namespace_of(id, "net")
            .is_some_and(|one| used.contains(&one) && networks.lines().any(|own| one == Path::new(own)))
    };
    let removes_directory = |id: u32| {
        let line = String::from_utf8_lossy(&fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default()).into_owned();
        line.ends_with(&format!("\0{}\0", directory.display()))
            && (line.contains("\0holder\0") || line.starts_with("rm\0"))
    };
    let left = process_ids()
        .filter(|id| writers.contains(id) || is_inside(*id) || (removes_directory(*id) && !is_outside(id)));
    left.map(|id| Pid::from_raw(id.cast_signed())).collect()
}
