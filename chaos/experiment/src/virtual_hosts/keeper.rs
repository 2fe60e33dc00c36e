//! Creates virtual hosts, and starts their programs.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, io};

use anyhow::{Context, anyhow, ensure};
use futures_util::future::try_join_all;
use starling_launcher::{Host, Mesh, Net, NodeConfig, QUIC_PORT};
use starling_proto::clock;
use starling_proto::duration::whole_millis;

use super::directory::{self, KEEPER_FILE, NETWORKS_FILE, STATE_FILE};
use super::host::PRIVATE_DIRECTORY;
use super::internal::InternalCommand;
use super::private::private_directories_script;
use super::program::Program;
use super::switch::{self, SwitchPort};
use super::{VirtualHost, VirtualHosts};
use crate::hosts_file::HostsFile;
use crate::shell::run_to_end;

/// Sets up a host: names resolve through the host's own files and agent, not the machine's resolver or cache, and multicast
/// works.
///
/// `$0` is the file with the names of all hosts, and `$1` a directory for further files.
const HOST_SCRIPT: &str = r#"
files=$1
replace() { [ ! -e "/etc/$1" ] || { cat >"$files/$1" && mount --bind "$files/$1" "/etc/$1"; }; }
sed 's/^hosts:.*/hosts: files dns/' /etc/nsswitch.conf 2>/dev/null | replace nsswitch.conf
cat "$0" /etc/hosts 2>/dev/null | replace hosts
echo "$CHAOS_HOST" | replace hostname
[ ! -d /run/nscd ] || mount -t tmpfs none /run/nscd
ip route add 224.0.0.0/3 dev eth0
"#;
/// File with the address and the name of each host, in the format of `/etc/hosts`.
const NAMES_FILE: &str = "names";

/// The circumstances of new virtual hosts.
pub struct HostsOptions<'p> {
    /// The directory of their file.
    pub base: &'p Path,
    /// Time after which they end by themselves.
    pub lifetime: Duration,
    /// The hosts outlive this command. A working directory has only one such set of hosts.
    pub is_standing: bool,
    /// Further paths that the commands on the hosts need, even within a private directory.
    pub needed_paths: &'p [PathBuf],
}

/// Keeps virtual hosts running. A drop ends all their processes, and removes their files.
pub struct HostsKeeper {
    net: Net,
    lock: File,
    /// The handle that other processes get from [`VirtualHosts::find`].
    pub hosts: VirtualHosts,
}

impl HostsKeeper {
    /// Creates hosts for the working directory, without any process.
    pub async fn create(file: &HostsFile, options: HostsOptions<'_>) -> anyhow::Result<Self> {
        let HostsOptions { base, lifetime, is_standing, needed_paths } = options;
        let (temporary, lock) = directory::create(is_standing).await?;
        let directory = temporary.path().to_owned();

        if let Some(setup) = &file.setup {
            let mut command = tokio::process::Command::from(VirtualHosts::shell(None, base, setup));
            let status = command.stdout(io::stderr()).kill_on_drop(true).status().await?;
            ensure!(status.success(), "setup failed with {status}");
        }

        let net = Net::in_directory(temporary, file.hosts().len())?;
        let namespaces = net.hosts().iter().map(Host::namespace_id).chain([net.switch()]);
        let networks: Vec<_> = namespaces.map(|id| id.network().display().to_string()).collect();
        fs::write(directory.join(NETWORKS_FILE), networks.join("\n"))?;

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
        let hosts = VirtualHosts {
            directory,
            base: base.to_owned(),
            hosts: hosts.collect(),
            services: file.services.clone(),
            start_timeout: file.start_timeout(),
            until: clock::now_millis().saturating_add(whole_millis(lifetime)),
        };

        let mut names = String::new();
        hosts.hosts.iter().try_for_each(|host| writeln!(names, "{}\t{}", host.address, host.name))?;
        fs::write(hosts.directory.join(NAMES_FILE), names)?;

        let own_paths = [hosts.directory.clone(), base.to_owned(), env::current_dir()?, env::current_exe()?];
        let private_script = private_directories_script(&file.private, &[&own_paths, needed_paths].concat())?;

        let mesh = Mesh::open(&program, &hosts.directory)?;
        for (host, made) in hosts.hosts.iter().zip(net.hosts()) {
            hosts.prepare(host, made, file, &mesh).await.with_context(|| format!("host {}", host.name))?;

            let command = VirtualHosts::shell(Some((&hosts, host)), base, &private_script);
            run_to_end(command).await.map_err(|cause| anyhow!("private directories of host {}: {cause}", host.name))?;
        }
        Ok(Self { net, lock, hosts })
    }

    /// Starts the switch and the agents, applies the documents, and starts the services in the order of the file.
    pub async fn start(&self, file: &HostsFile) -> anyhow::Result<()> {
        let hosts = &self.hosts;
        self.start_switch().await.context("the network cannot be started")?;

        let start = async |host, service| hosts.start(&Program::new(host, service)).await;
        try_join_all(hosts.hosts.iter().map(|host| start(host, None))).await?;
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
            try_join_all(own.map(|host| start(host, Some(service)))).await?;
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

    async fn start_switch(&self) -> anyhow::Result<()> {
        let port = |(host, made): (&VirtualHost, &Host)| SwitchPort {
            host: host.clone(),
            interface: made.port(),
            hardware_address: made.hardware_address(),
        };
        let ports: Vec<_> = self.hosts.hosts.iter().zip(self.net.hosts()).map(port).collect();

        let mut command = self.net.switch().command("env");
        command.arg("-C").arg(&self.hosts.directory);
        InternalCommand::Switch.append_to(&mut command)?;
        switch::start(command, self.net.switch(), &self.hosts.directory, &ports).await
    }
}

impl VirtualHosts {
    /// Writes the identity, the configuration, the hostname and the resolver of a host. The first host of each zone is a seed.
    async fn prepare(&self, host: &VirtualHost, made: &Host, file: &HostsFile, mesh: &Mesh) -> anyhow::Result<()> {
        let seeds = self.hosts.iter().filter(|seed| seed.name == format!("{}-1", seed.zone));
        let seeds: Vec<_> = seeds.map(|seed| SocketAddr::from((seed.address, QUIC_PORT))).collect();
        let mut config = NodeConfig::new(&host.name, &host.directory, host.address, &seeds);
        config.set("node.zone", &*host.zone).set("node.shards", 1).set("dns.listen", "127.0.0.1:53");
        // Existing files run databases that admit only localhost.
        config.set("defaults.source_address", "127.0.0.1");

        let private = host.directory.join(PRIVATE_DIRECTORY);
        fs::create_dir(&private)?;
        config.set("node.data_dir", private.join("data").display().to_string());
        file.configure((&host.name, &host.zone), &mut config)?;
        config.set("mesh.virtual_network", true);
        mesh.add(&config)?;

        fs::write(made.resolv_conf(), "nameserver 127.0.0.1\n")?;
        let [mut hostname, mut setup, mut capture] = std::array::from_fn(|_| self.command(host, &self.base));
        InternalCommand::Hostname.append_to(&mut hostname)?;
        setup.args(["sh", "-ec", HOST_SCRIPT]).arg(self.directory.join(NAMES_FILE)).arg(private);
        capture.args(["starling", "capture", "install", "--no-resolver", "-c"]).arg(host.config());

        let ran = try_join_all([hostname, setup, capture].map(run_to_end)).await;
        // The user has never seen the generated file, so its path and line are left out.
        ran.map(drop).map_err(|error| match error.split_once("starling.toml:") {
            Some((_, problem)) => anyhow!("config: {}", problem.trim_start_matches(|c: char| !c.is_alphabetic())),
            None => anyhow!(error),
        })
    }
}
