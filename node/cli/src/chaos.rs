//! `starling chaos`: its commands and options, and the mesh that they act on.

mod faults;
mod fresh_hosts;
mod hosts;
mod injector;
mod reports;
mod result;
mod run;
mod search;
mod target;
mod toxiproxy;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use starling_experiment::{InternalCommand, Scenario, VirtualHosts};
use starling_proto::{Finding, ServiceName, duration};

use crate::args::{Global, duration, path, service};
use crate::chaos::fresh_hosts::run_on_fresh_hosts;
use crate::chaos::hosts::{DownArguments, ExecArguments, UpArguments, down, exec, replace_process, up};
use crate::chaos::injector::{Injector, validate};
use crate::chaos::reports::Reports;
use crate::chaos::run::{ScenarioFile, play_scenario, watch_fault};
use crate::chaos::search::{SearchArguments, search};
use crate::chaos::target::Target;
use crate::chaos::toxiproxy::{listen_address, serve_toxiproxy};
use crate::documents::sign::SignerArguments;
use crate::failure::Failure;
use crate::output::{self, print_result, time_and_remaining};

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Delay requests, and what clients send to a TCP service; timeouts include the delay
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
    /// Cut the links between two groups of hosts, or to another mesh; on a live mesh only for mesh traffic, and with the owner's key
    Partition(LinkArguments),
    /// Drop a share of the packets between two groups of hosts; on a live mesh only of mesh traffic
    Loss {
        /// Share of the packets
        #[arg(long, value_parser = percent)]
        percent: f64,
        #[command(flatten)]
        fault: LinkArguments,
    },
    /// Limit the bandwidth of each link between two groups of hosts; on a live mesh only for mesh traffic
    Bandwidth {
        /// Rate in each direction, such as 500kbit or 10mbit
        #[arg(long)]
        rate: String,
        #[command(flatten)]
        fault: LinkArguments,
    },
    /// Delay the packets between two groups of hosts; on a live mesh only those of mesh traffic
    Latency {
        /// Delay in each direction, such as 80ms
        #[arg(long, value_name = "TIME", value_parser = duration)]
        by: Duration,
        /// Vary the delay at random by up to this time
        #[arg(long, value_name = "TIME", value_parser = duration)]
        jitter: Option<Duration>,
        #[command(flatten)]
        fault: LinkArguments,
    },
    /// List the faults, with the requests or packets that each has hit on all members
    List,
    /// End faults on all members
    Stop(StopArguments),
    /// Play a scenario of faults and probes, and check its expectations
    Run(ScenarioArguments),
    /// Play random faults on virtual hosts until a check fails, and shorten that round to a scenario
    Search(SearchArguments),
    /// Run your programs on virtual hosts of this machine, each with an agent; needs root or user namespaces
    Up(UpArguments),
    /// End the virtual hosts of this directory, and remove all that they have left
    Down(DownArguments),
    /// Run a command on a virtual host
    Exec(ExecArguments),
    /// Serve the API of Toxiproxy, for tests without a mesh
    Toxiproxy {
        /// Address of the API, which has no authentication
        #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8474", value_parser = listen_address)]
        listen: SocketAddr,
        /// JSON file with proxies to create, as for POST /populate
        #[arg(long, value_name = "FILE", value_parser = path())]
        config: Option<PathBuf>,
    },
    /// Run a part of the virtual hosts
    #[command(hide = true)]
    Internal {
        #[arg(value_parser = internal_command)]
        command: InternalCommand,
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
    /// Two groups of hosts, each zone=NAME or nodes=NAME,NAME; or one, against all others. For a partition also link=NAME, alone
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

fn internal_command(text: &str) -> Result<InternalCommand, &'static str> {
    InternalCommand::ALL.iter().copied().find(|command| command.as_str() == text).ok_or("there is no such command")
}

fn delay(by: Duration, jitter: Option<Duration>) -> Value {
    json!({ "by": duration::format_compound(by), "jitter": jitter.map(duration::format_compound) })
}

fn side(text: &str) -> Result<Value, &'static str> {
    match text.split_once('=') {
        Some(("zone", zone)) => Ok(json!({ "zone": zone })),
        Some(("node" | "nodes", names)) => Ok(json!({ "nodes": names.split(',').collect::<Vec<_>>() })),
        Some(("link", name)) => Ok(json!({ "link": name })),
        _ => Err("write zone=NAME, nodes=NAME,NAME or link=NAME"),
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
    /// All faults; fails if the key may not stop one of them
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
    /// Start the virtual hosts of this file for the run, and end them afterwards
    #[arg(long, value_name = "SERVICES", value_parser = path())]
    up: Option<PathBuf>,
    /// Keep the reports and the histories in this empty directory; with --up and a failure, also the files of the hosts
    #[arg(long, value_name = "DIR", value_parser = path())]
    out: Option<PathBuf>,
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

pub(super) async fn run(global: &Global, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Delay { by, jitter, fault } => fault.inject(global, "delay", delay(by, jitter)).await,
        Verb::Abort { status, grpc_status, fault } => {
            fault.inject(global, "abort", json!({ "status": status, "grpcStatus": grpc_status })).await
        }
        Verb::Hang(fault) => fault.inject(global, "hang", json!(true)).await,
        Verb::Reset(fault) => fault.inject(global, "reset", json!(true)).await,
        Verb::Partition(fault) => fault.inject(global, "partition", json!(true)).await,
        Verb::Loss { percent, fault } => fault.inject(global, "loss", json!(percent)).await,
        Verb::Bandwidth { rate, fault } => fault.inject(global, "bandwidth", json!(rate)).await,
        Verb::Latency { by, jitter, fault } => fault.inject(global, "latency", delay(by, jitter)).await,
        Verb::List => faults::list(&Target::find(global, None)?).await,
        Verb::Stop(StopArguments { names, signer, .. }) => {
            faults::stop(&Target::find(global, Some(&signer))?, &names).await
        }
        Verb::Run(arguments) => run_scenario(global, &arguments).await,
        Verb::Search(arguments) => search(global, &arguments).await,
        Verb::Up(arguments) => up(global, &arguments).await,
        Verb::Down(arguments) => down(&arguments).await,
        Verb::Exec(arguments) => exec(&arguments),
        Verb::Toxiproxy { listen, config } => serve_toxiproxy(listen, config.as_deref()).await,
        Verb::Internal { command } => Ok(command.run().await?),
    }
}

impl RequestArguments {
    async fn inject(&self, global: &Global, kind: &str, effect: Value) -> Result<(), Failure> {
        let qualified_name = |service: &ServiceName| format!("{}.{}", service.name(), service.namespace());
        let from: Vec<Value> = self.from.iter().map(|caller| json!({ "service": qualified_name(caller) })).collect();
        let spec = json!({
            "services": self.services.iter().map(qualified_name).collect::<Vec<_>>(),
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
        let target = Target::find(global, Some(&self.run.experiment.signer))?;
        let mut between = self.between.clone();
        if !self.nodes.is_empty() {
            between.push(json!({ "nodes": self.nodes }));
        }
        if !self.services.is_empty() {
            let mut nodes = std::collections::BTreeSet::new();
            for service in &self.services {
                nodes.extend(
                    target.global().client().endpoints(service).await?.into_iter().map(|endpoint| endpoint.node),
                );
            }
            between.push(json!({ "nodes": nodes }));
        }
        self.run.inject(&target, json!({ "between": between, "oneWay": self.one_way, kind: effect })).await
    }
}

impl RunArguments {
    /// Starts a fault, and watches it unless `--detach` is given. `spec` lacks the duration, which is added here.
    async fn inject(&self, target: &Target, mut spec: Value) -> Result<(), Failure> {
        spec["for"] = json!(duration::format_compound(self.time));
        let injector = Injector::new(target, self.experiment.force);
        if !self.detach {
            let name = validate(&spec)?.to_string();
            return watch_fault(&Scenario::of_fault(name, spec, self.after), &injector, &self.experiment.reports).await;
        }

        injector.check(&spec).await?;
        let injection = injector.sign(&spec).await?;
        let id = injection.id();
        let effect = injection.fault.to_string();
        let until = injection.until();
        let members = injector.publish(injection).await?.state.running_on;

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
    let ScenarioArguments { file, up, out, experiment } = arguments;
    if let Some(services) = up {
        return run_on_fresh_hosts(global, services, file, &experiment.reports, out.as_deref()).await;
    }
    let target = Target::find(global, Some(&experiment.signer))?;

    // Probes need the network of the virtual hosts, which without root only their own processes can enter. So if this
    // process is not on a virtual host yet, run the same command again on the first host.
    if let Some(hosts) = target.hosts.as_ref().filter(|hosts| hosts.current().is_none()) {
        let command_line = [std::env::current_exe()?.into_os_string()].into_iter().chain(std::env::args_os().skip(1));
        return replace_process(hosts, &hosts.all()[0], command_line);
    }

    experiment.reports.remove_old(file)?;
    let file = ScenarioFile::read(file)?;
    let scenario = file.scenario()?;

    let services: Vec<_> =
        target.global().client().services().await?.iter().map(|service| service.name.to_string()).collect();
    file.check_names(&scenario, Some(&services), target.hosts.as_ref().map(VirtualHosts::layout).as_ref())?;
    if global.tunnel.is_some() && !scenario.probes.is_empty() {
        output::report(&Finding::note("`http` and `run` probes run on this machine, not in the cluster"));
    }

    let injector = Injector::new(&target, experiment.force);
    play_scenario(&scenario, &injector, &file.directory_of(&scenario)?, &experiment.reports, out.as_deref()).await
}
