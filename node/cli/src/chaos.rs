//! `starling chaos`: its verbs and options, on a live mesh and on virtual hosts (`up`, `down`, `exec`).

mod faults;
mod player;

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::{Args, Subcommand};
use faults::Injector;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use player::{Player, Reports};
use serde::Serialize;
use serde_json::{Value, json};
use starling_experiment::{HostsFile, HostsKeeper, Scenario, VirtualHost, VirtualHosts};
use starling_proto::ServiceName;
use starling_routes::format_duration;

use super::agent::ShutdownSignals;
use super::args::{Global, duration, path, service};
use super::documents::{SignerArguments, read_text};
use super::failure::{Exit, Failure};
use super::manifest::{read_one, refuse_file};
use super::output::{Listing, column, joined, print_result, time_and_remaining, write_stdout};

/// Maximum size of the file of `toxiproxy --config`, in bytes.
const MAX_PROXIES_FILE: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Delay requests; their timeouts include the delay
    Delay {
        /// Delay of each request, such as 200ms
        #[arg(long, value_name = "TIME", value_parser = duration)]
        by: Duration,
        /// Vary the delay at random by up to this time
        #[arg(long, value_name = "TIME", value_parser = duration)]
        jitter: Option<Duration>,
        #[command(flatten)]
        fault: RequestArguments,
    },
    /// Respond to requests with an error; the mesh never retries it, so it tests the callers' own handling
    Abort {
        /// HTTP status, 400 to 599
        #[arg(long, default_value_t = 503)]
        status: u16,
        /// Status of gRPC calls [default: that for the HTTP status]
        #[arg(long, value_name = "STATUS")]
        grpc_status: Option<u16>,
        #[command(flatten)]
        fault: RequestArguments,
    },
    /// Hold requests until their deadline, or until the fault ends
    Hang(RequestArguments),
    /// Reset the connection or HTTP/2 stream of requests
    Reset(RequestArguments),
    /// Cut the links between two groups of hosts, for gossip and requests; needs the owner's key
    Partition(LinkArguments),
    /// Drop a share of the packets between two groups of hosts
    Loss {
        /// Share of the packets
        #[arg(long, value_parser = percent)]
        percent: f64,
        #[command(flatten)]
        fault: LinkArguments,
    },
    /// Limit the bandwidth of each link between two groups of hosts
    Bandwidth {
        /// Rate in each direction, such as 500kbit or 10mbit
        #[arg(long)]
        rate: String,
        #[command(flatten)]
        fault: LinkArguments,
    },
    /// List the faults, with the requests or packets that each has hit on all members
    List,
    /// End faults on all members
    Stop(StopArguments),
    /// Play a scenario of faults and probes, and check its expectations
    Run(ScenarioArguments),
    /// Run your programs on virtual hosts of this machine, each with an agent; needs root or user namespaces
    Up(UpArguments),
    /// End the virtual hosts of this directory, and remove all that they have left
    Down(DownArguments),
    /// Run a command on a virtual host
    Exec(ExecArguments),
    /// Serve the API of Toxiproxy, for tests without a mesh
    Toxiproxy {
        /// Address of the API, which has no authentication
        #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8474")]
        listen: SocketAddr,
        /// JSON file with proxies to create, as for POST /populate
        #[arg(long, value_name = "FILE", value_parser = path())]
        config: Option<PathBuf>,
    },
}

/// The requests that a fault hits.
#[derive(Debug, Args)]
pub(super) struct RequestArguments {
    /// Called services, all of one namespace
    #[arg(required = true, value_name = "SERVICE", value_parser = service)]
    services: Vec<ServiceName>,
    /// Hit only requests of these callers
    #[arg(long, value_name = "SERVICE,…", value_delimiter = ',', value_parser = service)]
    from: Vec<ServiceName>,
    /// Hit only this share of the requests
    #[arg(long, value_parser = percent)]
    percent: Option<f64>,
    /// Hit only this many requests on each calling node
    #[arg(long, value_name = "N")]
    first: Option<u64>,
    #[command(flatten)]
    run: RunArguments,
}

/// The links that a fault hits.
#[derive(Debug, Args)]
pub(super) struct LinkArguments {
    /// Two groups of hosts, each zone=NAME or nodes=NAME,NAME; or one, against all others
    #[arg(required_unless_present_any = ["nodes", "services"], num_args = 1..=2, value_name = "HOSTS", value_parser = side)]
    between: Vec<Value>,
    /// A group of these hosts, the same as nodes=NAME,NAME
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    nodes: Vec<String>,
    /// A group of the hosts that run these services
    #[arg(long, value_name = "SERVICE,…", value_delimiter = ',', value_parser = service)]
    services: Vec<ServiceName>,
    /// Hit only packets from the first group to the second
    #[arg(long)]
    one_way: bool,
    #[command(flatten)]
    run: RunArguments,
}

fn percent(text: &str) -> Result<f64, &'static str> {
    text.strip_suffix('%').unwrap_or(text).parse().map_err(|_| "write a number, such as 20")
}

fn side(text: &str) -> Result<Value, &'static str> {
    match text.split_once('=') {
        Some(("zone", zone)) => Ok(json!({ "zone": zone })),
        Some(("node" | "nodes", names)) => Ok(json!({ "nodes": names.split(',').collect::<Vec<_>>() })),
        _ => Err("write zone=NAME or nodes=NAME,NAME"),
    }
}

#[derive(Debug, Args)]
struct RunArguments {
    /// Time after which each node ends the fault by itself, such as 1m
    #[arg(long = "for", value_name = "TIME", value_parser = duration)]
    time: Duration,
    /// Return once all members have the fault, instead of waiting for its end
    #[arg(long, conflicts_with_all = ["after", "report", "junit"])]
    detach: bool,
    /// Time for which the calls are watched after the fault
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "5s")]
    after: Duration,
    #[command(flatten)]
    experiment: ExperimentArguments,
}

#[derive(Debug, Args)]
pub(super) struct StopArguments {
    /// Faults, as `starling chaos list` names them
    #[arg(value_name = "NAME", required_unless_present = "all")]
    names: Vec<String>,
    /// All faults that the key may sign
    #[arg(long, conflicts_with = "names")]
    all: bool,
    #[command(flatten)]
    signer: SignerArguments,
}

#[derive(Debug, Args)]
pub(super) struct ScenarioArguments {
    /// Scenario in YAML or JSON
    #[arg(value_parser = path())]
    file: PathBuf,
    #[command(flatten)]
    experiment: ExperimentArguments,
}

/// Options that a single fault and a scenario share.
#[derive(Debug, Args)]
struct ExperimentArguments {
    /// Allow faults of more than 5 minutes, and of more than half of a service
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    reports: Reports,
    #[command(flatten)]
    signer: SignerArguments,
}

/// The mesh that a command acts on, and its key.
struct Target {
    global: Global,
    signer: SignerArguments,
    hosts: Option<VirtualHosts>,
}

impl Target {
    /// Virtual hosts, if the command runs on one. Otherwise those of the working directory, unless a key or an agent is named.
    fn find(global: &Global, signer: Option<&SignerArguments>) -> Result<Self, Failure> {
        global.local_client()?;
        let signer = signer.filter(|signer| signer.is_given());
        let is_own = |hosts: &VirtualHosts| {
            hosts.current().is_some() && hosts.all().iter().any(|host| host.socket() == global.admin)
        };
        let hosts = if signer.is_some() || global.is_admin_named {
            VirtualHosts::find().ok().flatten().filter(is_own)
        } else {
            VirtualHosts::find()?.inspect(|_| eprintln!("using the virtual hosts of this directory"))
        };
        let of_hosts = hosts.as_ref().map(|hosts| SignerArguments::of_authority(hosts.ca()));
        Ok(Self { global: global.clone(), signer: signer.cloned().or(of_hosts).unwrap_or_default(), hosts })
    }

    /// A scenario may have stopped the agent that served until now.
    fn global(&self) -> Global {
        let admin =
            self.hosts.as_ref().map_or_else(|| self.global.admin.clone(), |hosts| hosts.socket(&self.global.admin));
        Global { admin, ..self.global.clone() }
    }
}

pub(super) async fn run(global: &Global, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Delay { by, jitter, fault } => {
            let delay = json!({ "by": format_duration(by), "jitter": jitter.map(format_duration) });
            fault.inject(global, "delay", delay).await
        }
        Verb::Abort { status, grpc_status, fault } => {
            fault.inject(global, "abort", json!({ "status": status, "grpcStatus": grpc_status })).await
        }
        Verb::Hang(fault) => fault.inject(global, "hang", json!(true)).await,
        Verb::Reset(fault) => fault.inject(global, "reset", json!(true)).await,
        Verb::Partition(fault) => fault.inject(global, "partition", json!(true)).await,
        Verb::Loss { percent, fault } => fault.inject(global, "loss", json!(percent)).await,
        Verb::Bandwidth { rate, fault } => fault.inject(global, "bandwidth", json!(rate)).await,
        Verb::List => faults::list(&Target::find(global, None)?.global()).await,
        Verb::Stop(StopArguments { names, signer, .. }) => {
            faults::stop(&Target::find(global, Some(&signer))?, &names).await
        }
        Verb::Run(arguments) => run_scenario(global, &arguments).await,
        Verb::Up(arguments) => up(global, &arguments).await,
        Verb::Down(arguments) => down(&arguments).await,
        Verb::Exec(arguments) => exec(&arguments),
        Verb::Toxiproxy { listen, config } => serve_toxiproxy(listen, config.as_deref()).await,
    }
}

impl RequestArguments {
    async fn inject(&self, global: &Global, kind: &str, effect: Value) -> Result<(), Failure> {
        let whole = |service: &ServiceName| format!("{}.{}", service.name(), service.namespace());
        let from: Vec<Value> = self.from.iter().map(|caller| json!({ "service": whole(caller) })).collect();
        let spec = json!({
            "services": self.services.iter().map(whole).collect::<Vec<_>>(),
            "from": (!from.is_empty()).then_some(from),
            kind: effect,
            "percent": self.percent,
            "first": self.first,
        });
        self.run.inject(&Target::find(global, Some(&self.run.experiment.signer))?, spec).await
    }
}

impl LinkArguments {
    async fn inject(&self, global: &Global, kind: &str, effect: Value) -> Result<(), Failure> {
        let (target, mut between) = (Target::find(global, Some(&self.run.experiment.signer))?, self.between.clone());
        between.extend((!self.nodes.is_empty()).then(|| json!({ "nodes": self.nodes })));
        if !self.services.is_empty() {
            let mut nodes = std::collections::BTreeSet::new();
            for service in &self.services {
                nodes.extend(target.global().client().endpoints(service).await?.into_iter().map(|one| one.node));
            }
            between.push(json!({ "nodes": nodes }));
        }
        self.run.inject(&target, json!({ "between": between, "oneWay": self.one_way, kind: effect })).await
    }
}

impl RunArguments {
    /// `spec`: that of the fault, without its time.
    async fn inject(&self, target: &Target, mut spec: Value) -> Result<(), Failure> {
        spec["for"] = json!(format_duration(self.time));
        let injector = Injector::new(target, self.experiment.force);
        if !self.detach {
            let name = faults::validate(&spec)?.to_string();
            return Player::new(&Scenario::of_fault(name, spec, self.after), injector, Path::new("."))?
                .watch_fault(&self.experiment.reports)
                .await;
        }
        injector.check(&spec).await?;
        let injection = injector.sign(&spec).await?;
        let (id, effect, until) = (injection.id(), injection.fault.to_string(), injection.until());
        let members = injector.publish(injection).await?.running_on;
        let rows = [
            ("fault", id.clone()),
            ("effect", effect),
            ("until", time_and_remaining(until)),
            ("next", format!("`starling chaos stop {id}` ends it")),
        ];
        print_result(target.global.output, &id, &json!({ "fault": id, "until": until, "members": members }), &rows)
    }
}

async fn run_scenario(global: &Global, arguments: &ScenarioArguments) -> Result<(), Failure> {
    let (file, target) = (&arguments.file, Target::find(global, Some(&arguments.experiment.signer))?);
    if let Some(hosts) = target.hosts.as_ref().filter(|hosts| hosts.current().is_none()) {
        // Probes need the network of the hosts, and without root only their own processes can enter it.
        let this = [std::env::current_exe()?.into_os_string()].into_iter().chain(std::env::args_os().skip(1));
        return replace_process(hosts, &hosts.all()[0], this);
    }
    arguments.experiment.reports.remove_old(file)?;
    let (document, name) = (read_one(file)?, file.file_stem().unwrap_or_default().to_string_lossy());
    let refuse = |exit, problems| refuse_file(file, &document, exit, problems);
    let scenario = Scenario::read(&document.to_value(), &name).map_err(|problems| refuse(Exit::Usage, problems))?;
    let services: Vec<_> = target.global().client().services().await?.iter().map(|one| one.name.to_string()).collect();
    let unknown = scenario.unknown_names(&services, target.hosts.as_ref());
    if !unknown.is_empty() {
        return Err(refuse(Exit::NotFound, unknown));
    }
    let injector = Injector::new(&target, arguments.experiment.force);
    Player::new(&scenario, injector, &directory_of(file)?)?.run_scenario(&arguments.experiment.reports).await
}

async fn serve_toxiproxy(listen: SocketAddr, config: Option<&Path>) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen()?;
    starling_host::fd_limit::raise_fd_limit();
    let server = starling_toxiproxy::Server::bind(listen).await.map_err(Failure::failed)?;
    if let Some(file) = config {
        let populated = server.populate(read_text(file, MAX_PROXIES_FILE)?.as_bytes()).await;
        populated.map_err(|error| Failure::failed(format!("{}: {error}", file.display())))?;
    }
    if !listen.ip().is_loopback() {
        eprintln!("warning: the API has no authentication: whoever reaches {listen} can connect through this host");
    }
    write_stdout(&format!("listening on {}\n", server.address()))?;
    tokio::select! {
        () = server.run() => Err(Failure::failed("the server has stopped")),
        _ = signals.next() => Ok(()),
    }
}

/// Time that the command of `--exec` has to write its report after a signal.
const EXEC_STOP_TIMEOUT: Duration = Duration::from_secs(40);
/// Interval of checking whether its processes have ended. They are no children of this one, so it cannot wait for them.
const EXEC_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub(super) struct UpArguments {
    /// Zones and services, in YAML or JSON
    #[arg(value_parser = path())]
    file: PathBuf,
    /// Run this shell command on the first host, end the hosts, and exit with its status
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,
    /// Time after which the hosts end by themselves
    #[arg(long = "for", value_name = "TIME", value_parser = duration, default_value = "1h")]
    lifetime: Duration,
    /// Copy the logs of all programs to this directory after the command
    #[arg(long, value_name = "DIR", value_parser = path(), requires = "exec")]
    logs: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(super) struct DownArguments {
    /// Copy the logs of all programs to this directory before the hosts end
    #[arg(long, value_name = "DIR", value_parser = path())]
    logs: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(super) struct ExecArguments {
    /// Name of the host [default: the first]
    #[arg(long)]
    host: Option<String>,
    /// Program and arguments, or one shell command in quotes
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Serialize)]
struct HostRow {
    name: String,
    zone: String,
    address: Ipv4Addr,
    services: Vec<String>,
}

const HOSTS: Listing<HostRow> = Listing {
    columns: &[
        column("HOST", |host| host.name.clone()),
        column("ZONE", |host| host.zone.clone()),
        column("ADDRESS", |host| host.address.to_string()),
        column("SERVICES", |host| joined(&host.services)),
    ],
    name: |host| host.name.clone(),
    empty: "no hosts",
};

async fn up(global: &Global, arguments: &UpArguments) -> Result<(), Failure> {
    let (path, mut signals) = (&arguments.file, ShutdownSignals::listen_with_hangup()?);
    let (document, base) = (read_one(path)?, directory_of(path)?);
    let file = HostsFile::read(&document.to_value())
        .map_err(|problems| refuse_file(path, &document, Exit::Usage, problems))?;
    let keeper = unless_signalled(&mut signals, HostsKeeper::create(&file, &base, arguments.lifetime)).await?;
    let started = unless_signalled(&mut signals, keeper.start(&file)).await;
    let result = match (started, &arguments.exec) {
        (Err(failure), _) => Err(failure),
        (Ok(()), Some(script)) => execute(&keeper.hosts, script, arguments.lifetime, &mut signals).await,
        (Ok(()), None) => {
            let row = |host: &VirtualHost| HostRow {
                name: host.name.clone(),
                zone: host.zone.clone(),
                address: host.address,
                services: keeper.hosts.services_of(host),
            };
            let rows: Vec<_> = keeper.hosts.all().iter().map(row).collect();
            keeper.detach()?;
            HOSTS.print(global.output, &rows)?;
            eprintln!("the hosts run for {}, or until `starling chaos down`", format_duration(arguments.lifetime));
            return Ok(());
        }
    };
    if let Err(failure) = copy_logs(&keeper.hosts, arguments.logs.as_deref()) {
        eprintln!("warning: {}", failure.message());
    }
    drop(keeper);
    match result? {
        0 => Ok(()),
        status => std::process::exit(status),
    }
}

async fn unless_signalled<T>(
    signals: &mut ShutdownSignals,
    task: impl Future<Output = anyhow::Result<T>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        signal = signals.next() => Err(Failure::ended_by(signal, "; the virtual hosts have ended")),
        result = task => result.map_err(|error| Failure::from(error).with_exit(Exit::NotTested)),
    }
}

/// Returns the exit status of the script, as a shell gives it.
async fn execute(
    hosts: &VirtualHosts,
    script: &str,
    lifetime: Duration,
    signals: &mut ShutdownSignals,
) -> Result<i32, Failure> {
    let mut command = VirtualHosts::shell(Some((hosts, &hosts.all()[0])), &std::env::current_dir()?, script);
    command.process_group(0).stdin(Stdio::null());
    let mut child = tokio::process::Command::from(command).spawn()?;
    let group = child.id().map(|id| Pid::from_raw(id.cast_signed())).expect("nobody has waited for it");
    let failure = tokio::select! {
        status = child.wait() => return Ok(status.map(|status| status.code().unwrap_or(128 + status.signal().unwrap_or(0)))?),
        signal = signals.next() => Failure::ended_by(signal, "; the virtual hosts have ended"),
        () = tokio::time::sleep(lifetime) => {
            Failure::new(Exit::TimedOut, format!("the command runs longer than {}", format_duration(lifetime)), "raise --for")
        }
    };
    let _ = killpg(group, Signal::SIGTERM);
    // The shell exits at once, and its children may need longer.
    let ended = async {
        let _ = child.wait().await;
        while hosts.all()[0].has_process_group(group) {
            tokio::time::sleep(EXEC_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(EXEC_STOP_TIMEOUT, ended).await;
    Err(failure)
}

async fn down(arguments: &DownArguments) -> Result<(), Failure> {
    if let Ok(Some(hosts)) = VirtualHosts::find() {
        copy_logs(&hosts, arguments.logs.as_deref())?;
    }
    eprintln!(
        "{}",
        if VirtualHosts::down().await? {
            "the virtual hosts have ended"
        } else {
            "this directory has no virtual hosts"
        }
    );
    Ok(())
}

fn exec(ExecArguments { host, command }: &ExecArguments) -> Result<(), Failure> {
    let none =
        || Failure::new(Exit::NotFound, "this directory has no virtual hosts", "`starling chaos up FILE` starts them");
    let hosts = VirtualHosts::find()?.ok_or_else(none)?;
    let name = host.as_ref().unwrap_or(&hosts.all()[0].name);
    let known = || format!("known: {}", joined(hosts.all().iter().map(|host| &host.name)));
    let host =
        hosts.host(name).ok_or_else(|| Failure::new(Exit::NotFound, format!("there is no host '{name}'"), known()))?;
    let is_script = matches!(&command[..], [one] if one.to_string_lossy().contains(' ') && !Path::new(one).exists());
    let shell = ["sh", "-c"].into_iter().filter(|_| is_script).map(OsString::from);
    replace_process(&hosts, host, shell.chain(command.iter().cloned()))
}

/// Runs a command line on a host, in place of this process.
fn replace_process(
    hosts: &VirtualHosts,
    host: &VirtualHost,
    words: impl Iterator<Item = OsString>,
) -> Result<(), Failure> {
    Err(Failure::failed(format!("nsenter: {}", hosts.command(host, &std::env::current_dir()?).args(words).exec())))
}

/// The directory in which the commands of a file run: its own, or for stdin the working directory.
fn directory_of(file: &Path) -> Result<PathBuf, Failure> {
    Ok(std::path::absolute(file)?.parent().map(Path::to_owned).unwrap_or_default())
}

fn copy_logs(hosts: &VirtualHosts, directory: Option<&Path>) -> Result<(), Failure> {
    let Some(directory) = directory else { return Ok(()) };
    let failed = |error| Failure::failed(format!("the logs were not copied to {}: {error}", directory.display()));
    hosts.copy_logs(directory).map_err(failed)
}
