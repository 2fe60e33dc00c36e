//! `starling chaos`: injects faults into the requests and links of a running mesh, lists them, and stops them.

use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};
use starling_documents::DocumentName;
use starling_history::{FaultState, FaultsReport};
use starling_proto::ServiceName;
use starling_traffic::{FAULT_KIND, Fault, RouteTable, format_duration};
use tokio::time::Instant;

use super::agent::ShutdownSignals;
use super::args::{Global, duration, service};
use super::documents::{OutArguments, SignerArguments, Signing, store_of};
use super::failure::{Exit, Failure};
use super::manifest::{API_VERSION, Manifest, to_manifest};
use super::output::{Listing, column, joined, print_result, time_and_remaining};
use super::policy::known_name;
use super::routes::{review, table_of, warn_of_older_members};
use super::traffic::warn_of_missing;

/// Maximum time of a fault without `--force`.
const MAX_UNFORCED_DURATION: Duration = Duration::from_mins(5);
/// Maximum time until all members that have a document report its effect.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for members that a partition had cut off.
const HEALING_TIMEOUT: Duration = Duration::from_secs(30);
const EFFECT_POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Interval at which the hits of a running fault are read.
const HITS_POLL_INTERVAL: Duration = Duration::from_secs(1);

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
        #[arg(long)]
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
    #[arg(long)]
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
    #[arg(required = true, num_args = 1..=2, value_name = "HOSTS", value_parser = side)]
    between: Vec<Value>,
    /// Hit only packets from the first group to the second
    #[arg(long)]
    one_way: bool,
    #[command(flatten)]
    run: RunArguments,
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
    #[arg(long)]
    detach: bool,
    /// Allow more than 5 minutes
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    signer: SignerArguments,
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

pub(super) async fn run(global: &Global, verb: Verb) -> Result<(), Failure> {
    let (draft, arguments) = match &verb {
        Verb::Delay { by, jitter, fault } => {
            fault.draft("delay", &json!({ "by": format_duration(*by), "jitter": jitter.map(format_duration) }))
        }
        Verb::Abort { status, grpc_status, fault } => {
            fault.draft("abort", &json!({ "status": status, "grpcStatus": grpc_status }))
        }
        Verb::Hang(fault) => fault.draft("hang", &json!(true)),
        Verb::Reset(fault) => fault.draft("reset", &json!(true)),
        Verb::Partition(fault) => fault.draft("partition", &json!(true)),
        Verb::Loss { percent, fault } => fault.draft("loss", &json!(percent)),
        Verb::Bandwidth { rate, fault } => fault.draft("bandwidth", &json!(rate)),
        Verb::List => return list(global).await,
        Verb::Stop(arguments) => return stop(global, arguments).await,
    };
    inject(global, draft, arguments).await
}

fn end_of(fault: &Fault) -> Option<Timestamp> {
    Timestamp::from_millisecond(fault.until?.try_into().ok()?).ok()
}

/// A fault without its time.
struct Draft {
    /// Empty for a fault of links.
    namespace: String,
    /// Gets a number if a running fault has it.
    name: String,
    spec: Value,
}

impl RequestArguments {
    fn draft(&self, kind: &str, effect: &Value) -> (Draft, &RunArguments) {
        let whole = |service: &ServiceName| format!("{}.{}", service.name(), service.namespace());
        let from: Vec<Value> = self.from.iter().map(|caller| json!({ "service": whole(caller) })).collect();
        let spec = json!({
            "services": self.services.iter().map(whole).collect::<Vec<_>>(),
            "from": (!from.is_empty()).then_some(from),
            kind: effect,
            "percent": self.percent,
            "first": self.first,
        });
        let first = &self.services[0];
        (Draft { namespace: first.namespace().to_owned(), name: format!("{kind}-{}", first.name()), spec }, &self.run)
    }
}

impl LinkArguments {
    fn draft(&self, kind: &str, effect: &Value) -> (Draft, &RunArguments) {
        let spec = json!({ "between": self.between, "oneWay": self.one_way, kind: effect });
        (Draft { namespace: String::new(), name: kind.to_owned(), spec }, &self.run)
    }
}

impl Draft {
    fn into_manifest(mut self, time: Duration, table: &RouteTable) -> Result<Manifest, Failure> {
        let (mut name, mut number) = (self.name.clone(), 1);
        while table.fault(&self.namespace, &name).is_some() {
            number += 1;
            name = format!("{}-{number}", self.name);
        }
        self.spec["for"] = json!(format_duration(time));
        let name = DocumentName { kind: FAULT_KIND.to_owned(), namespace: self.namespace, name };
        Manifest::of_value(&to_manifest(&name, &json!({ "apiVersion": API_VERSION, "spec": self.spec })))
    }
}

async fn inject(global: &Global, draft: Draft, arguments: &RunArguments) -> Result<(), Failure> {
    if arguments.time > MAX_UNFORCED_DURATION && !arguments.force {
        let message = format!("a fault takes at most {}", format_duration(MAX_UNFORCED_DURATION));
        return Err(Failure::new(Exit::Usage, message, "--force allows up to 24h"));
    }
    let mut signals = ShutdownSignals::listen()?;
    let signing = arguments.signer.open(global).await?;
    let manifests = [draft.into_manifest(arguments.time, &table_of(&signing.present))?];
    review(global, &signing.present, &manifests, &[]).await?;
    let (name, fault) = (manifests[0].document_name(), manifests[0].fault().expect("it is a fault"));
    let end = Instant::now() + fault.duration.unwrap_or(arguments.time);
    let signed = signing.sign(name.clone(), Some(manifests[0].body(&signing.present).to_string().into_bytes()))?;
    signing.publish(global, &OutArguments::default(), &[signed]).await?;
    // Releases the lock of the authority's directory, so that other commands can sign while this one waits.
    drop(signing);
    let (id, until) = (Fault::label(&name), Timestamp::now() + end.saturating_duration_since(Instant::now()));
    let running_on = |report: &FaultsReport| report.faults.get(&id).map_or(0, |state| state.running_on.len());
    let mut report =
        poll(global, EFFECT_TIMEOUT, |report| running_on(report) == report.members.len() || Instant::now() >= end)
            .await?;
    warn_of_older_members(global).await;
    warn_of_missing(&report.missing);
    let state = report.faults.get(&id).cloned().unwrap_or_default();
    let idle: Vec<_> = report.members.iter().filter(|member| !state.running_on.contains(member)).collect();
    if !idle.is_empty() && Instant::now() < end {
        eprintln!(
            "warning: the fault does not run on {}\n  hint: `starling check` there compares the clocks",
            joined(idle)
        );
    }
    let mut rows = vec![("fault", id.clone()), ("effect", fault.to_string())];
    if arguments.detach {
        rows.extend([("until", time_and_remaining(until)), ("next", format!("`starling chaos stop {id}` ends it"))]);
        return print_result(
            global.output,
            &id,
            &json!({ "fault": id, "until": until, "members": state.running_on }),
            &rows,
        );
    }
    eprintln!("{id}: {fault}, until {}; Ctrl-C ends it", time_and_remaining(until));
    let (members, mut hits, mut signal) = (report.members.clone(), state.hits, None);
    while signal.is_none() && running_on(&report) > 0 && Instant::now() < end + EFFECT_TIMEOUT {
        let next = end.clamp(Instant::now() + EFFECT_POLL_INTERVAL, Instant::now() + HITS_POLL_INTERVAL);
        signal = tokio::time::timeout_at(next, signals.next()).await.ok();
        // The agent may restart meanwhile, and the counters go when somebody stops the fault.
        report = global.client().mesh_faults().await.unwrap_or(report);
        hits = hits.max(report.faults.get(&id).map_or(0, |state| state.hits));
    }
    if signal.is_some() {
        delete(global, &arguments.signer.open(global).await?, &[name]).await?;
    } else if fault.links.is_some() {
        let report =
            poll(global, HEALING_TIMEOUT, |report| members.iter().all(|one| report.members.contains(one))).await?;
        warn_of_missing(&report.missing);
        hits = hits.max(report.faults.get(&id).map_or(0, |state| state.hits));
    }
    rows.push(("hits", hits.to_string()));
    print_result(global.output, &id, &json!({ "fault": id, "hits": hits }), &rows)?;
    match signal {
        Some(signal) => Err(Failure::ended_by(signal, "; the fault has ended")),
        None if hits == 0 => {
            let hint = "send requests while it runs; `starling edges` shows who calls whom";
            Err(Failure::new(Exit::Failed, "the fault hit nothing, so nothing was tested", hint))
        }
        None => Ok(()),
    }
}

/// Asks all members until the condition holds, or until the timeout.
async fn poll(
    global: &Global,
    timeout: Duration,
    is_done: impl Fn(&FaultsReport) -> bool,
) -> Result<FaultsReport, Failure> {
    let end = Instant::now() + timeout;
    loop {
        let report = global.local_client()?.mesh_faults().await?;
        if is_done(&report) || Instant::now() >= end {
            return Ok(report);
        }
        tokio::time::sleep(EFFECT_POLL_INTERVAL).await;
    }
}

/// Deletes faults, and fails unless each member reports their end, or their time is over.
async fn delete(global: &Global, signing: &Signing, names: &[DocumentName]) -> Result<(), Failure> {
    let signed: Result<Vec<_>, _> = names.iter().map(|name| signing.sign(name.clone(), None)).collect();
    signing.publish(global, &OutArguments::default(), &signed?).await?;
    let running = |report: &FaultsReport| -> Vec<String> {
        names
            .iter()
            .filter_map(|name| report.faults.get(&Fault::label(name)))
            .flat_map(|state| state.running_on.clone())
            .collect()
    };
    let table = table_of(&signing.present);
    let has_links =
        names.iter().filter_map(|name| table.fault(&name.namespace, &name.name)).any(|one| one.links.is_some());
    let has_ended = |report: &FaultsReport| running(report).is_empty() && (!has_links || report.missing.is_empty());
    let report = poll(global, if has_links { HEALING_TIMEOUT } else { EFFECT_TIMEOUT }, has_ended).await?;
    let ends: Vec<_> =
        names.iter().filter_map(|name| table.fault(&name.namespace, &name.name)).map(|one| end_of(one)).collect();
    let mut silent = running(&report);
    silent.extend(report.missing.into_iter().map(|missing| missing.node).filter(|_| !ends.is_empty()));
    silent.sort();
    silent.dedup();
    if silent.is_empty() {
        return Ok(());
    }
    let hint = match ends.into_iter().collect::<Option<Vec<_>>>().and_then(|ends| ends.into_iter().max()) {
        Some(end) => {
            format!("it ends there when they reach the mesh, and at the latest at {}", time_and_remaining(end))
        }
        None => "it ends there when they reach the mesh".to_owned(),
    };
    Err(Failure::new(
        Exit::Failed,
        format!("the fault is deleted, but {} did not report its end", joined(silent)),
        hint,
    ))
}

async fn stop(global: &Global, arguments: &StopArguments) -> Result<(), Failure> {
    let signing = arguments.signer.open(global).await?;
    let present =
        signing.present.effective_of(FAULT_KIND).map(|found| found.document).filter(|one| one.body().is_some());
    let present: Vec<&DocumentName> = present.map(starling_documents::Document::name).collect();
    let may_sign = |name: &&&DocumentName| {
        signing.present.mesh().is_some_and(|mesh| mesh.spec.may_sign(signing.signer.public_key(), name))
    };
    let mut names: Vec<DocumentName> =
        present.iter().filter(|name| arguments.all && may_sign(name)).map(|name| (*name).clone()).collect();
    for name in arguments.names.iter().map(|name| known_name(&signing.present, FAULT_KIND, name)) {
        if !present.contains(&&name) {
            return Err(Failure::new(Exit::NotFound, format!("there is no {name}"), "`starling chaos list` names all"));
        }
        names.extend((!names.contains(&name)).then_some(name));
    }
    if arguments.all && names.len() < present.len() {
        let others = present.iter().filter(|name| !names.contains(name)).map(|name| Fault::label(name));
        eprintln!("warning: this key may not stop {}", joined(others));
    }
    if names.is_empty() {
        eprintln!("no fault to stop");
    } else {
        delete(global, &signing, &names).await?;
    }
    let ids: Vec<String> = names.iter().map(Fault::label).collect();
    let rows: Vec<_> = ids.iter().map(|id| ("stopped", id.clone())).collect();
    print_result(global.output, &ids.join("\n"), &json!({ "stopped": ids }), &rows)
}

#[derive(Debug, Serialize)]
struct FaultRow {
    name: String,
    effect: String,
    /// Empty: it concerns links, or acts where a rule refers to it.
    services: Vec<ServiceName>,
    until: Option<Timestamp>,
    #[serde(flatten)]
    state: FaultState,
}

const FAULTS: Listing<FaultRow> = Listing {
    columns: &[
        column("NAME", |one| one.name.clone()),
        column("EFFECT", |one| one.effect.clone()),
        column("SERVICES", |one| joined(&one.services)),
        column("NODES", |one| one.state.running_on.len().to_string()),
        column("HITS", |one| one.state.hits.to_string()),
        column("UNTIL", |one| match one.until {
            _ if one.state.running_on.is_empty() => "ended".to_owned(),
            until => until.map_or_else(|| "it is stopped".to_owned(), time_and_remaining),
        }),
    ],
    name: |one| one.name.clone(),
    empty: "no faults",
};

async fn list(global: &Global) -> Result<(), Failure> {
    let client = global.local_client()?;
    let (table, mut report) = (table_of(&store_of(&client.signed_documents().await?)?), client.mesh_faults().await?);
    warn_of_missing(&report.missing);
    let row = |fault: &Fault| FaultRow {
        name: Fault::label(&fault.name),
        effect: fault.to_string(),
        services: fault.services.clone(),
        until: end_of(fault),
        state: report.faults.remove(&Fault::label(&fault.name)).unwrap_or_default(),
    };
    FAULTS.print(global.output, &table.faults().map(|(fault, _)| &**fault).map(row).collect::<Vec<_>>())
}
