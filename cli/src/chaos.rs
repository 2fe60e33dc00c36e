//! `starling chaos`: injects faults into the requests of a running mesh, lists them, and stops them.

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
use super::manifest::{API_VERSION, Manifest};
use super::output::{Listing, column, joined, print_result, time_and_remaining};
use super::policy::document_name;
use super::routes::{review, table_of, warn_of_older_members};
use super::traffic::warn_of_missing;

/// Maximum time of a fault without `--force`.
const MAX_UNFORCED_DURATION: Duration = Duration::from_mins(5);
/// Maximum time until all members that have a document report its effect.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(3);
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
        fault: FaultArguments,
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
        fault: FaultArguments,
    },
    /// Hold requests until their deadline, or until the fault ends
    Hang(FaultArguments),
    /// Reset the connection or HTTP/2 stream of requests
    Reset(FaultArguments),
    /// List the faults, with the requests that each has hit on all members
    List,
    /// End faults on all members
    Stop(StopArguments),
}

#[derive(Debug, Args)]
pub(super) struct FaultArguments {
    /// Called services, all of one namespace
    #[arg(required = true, value_name = "SERVICE", value_parser = service)]
    services: Vec<ServiceName>,
    /// Time after which each node ends the fault by itself, such as 1m
    #[arg(long = "for", value_name = "TIME", value_parser = duration)]
    time: Duration,
    /// Hit only requests of these callers
    #[arg(long, value_name = "SERVICE,…", value_delimiter = ',', value_parser = service)]
    from: Vec<ServiceName>,
    /// Hit only this share of the requests
    #[arg(long)]
    percent: Option<f64>,
    /// Hit only this many requests on each calling node
    #[arg(long, value_name = "N")]
    first: Option<u64>,
    /// Return once the fault has begun, instead of waiting for its end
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
    let (kind, effect, arguments) = match verb {
        Verb::Delay { by, jitter, fault } => {
            ("delay", json!({ "by": format_duration(by), "jitter": jitter.map(format_duration) }), fault)
        }
        Verb::Abort { status, grpc_status, fault } => {
            ("abort", json!({ "status": status, "grpcStatus": grpc_status }), fault)
        }
        Verb::Hang(fault) => ("hang", json!(true), fault),
        Verb::Reset(fault) => ("reset", json!(true), fault),
        Verb::List => return list(global).await,
        Verb::Stop(arguments) => return stop(global, &arguments).await,
    };
    inject(global, (kind, effect), &arguments).await
}

fn label(name: &DocumentName) -> String {
    format!("{}/{}", name.namespace, name.name)
}

fn end_of(fault: &Fault) -> Option<Timestamp> {
    Timestamp::from_millisecond(fault.until?.try_into().ok()?).ok()
}

impl FaultArguments {
    /// The document, with a name that no running fault has.
    fn manifest(&self, (kind, effect): (&str, Value), table: &RouteTable) -> Result<Manifest, Failure> {
        let first = &self.services[0];
        let names = (1..).map(|number| match number {
            1 => format!("{kind}-{}", first.name()),
            _ => format!("{kind}-{}-{number}", first.name()),
        });
        let name = names.take(usize::from(u16::MAX)).find(|name| table.fault(first.namespace(), name).is_none());
        let whole = |service: &ServiceName| format!("{}.{}", service.name(), service.namespace());
        let from: Vec<Value> = self.from.iter().map(|caller| json!({ "service": whole(caller) })).collect();
        Manifest::of_value(&json!({
            "apiVersion": API_VERSION,
            "kind": FAULT_KIND,
            "metadata": { "name": name, "namespace": first.namespace() },
            "spec": {
                "services": self.services.iter().map(whole).collect::<Vec<_>>(),
                "from": (!from.is_empty()).then_some(from),
                kind: effect,
                "percent": self.percent,
                "first": self.first,
                "for": format_duration(self.time),
            },
        }))
    }
}

async fn inject(global: &Global, effect: (&str, Value), arguments: &FaultArguments) -> Result<(), Failure> {
    if arguments.time > MAX_UNFORCED_DURATION && !arguments.force {
        let message = format!("a fault takes at most {}", format_duration(MAX_UNFORCED_DURATION));
        return Err(Failure::new(Exit::Usage, message, "--force allows up to 24h"));
    }
    let mut signals = ShutdownSignals::listen()?;
    let signing = arguments.signer.open(global).await?;
    let manifests = [arguments.manifest(effect, &table_of(&signing.present))?];
    review(global, &signing.present, &manifests, &[]).await?;
    let (name, fault) = (manifests[0].document_name(), manifests[0].fault().expect("it is a fault"));
    let end = Instant::now() + arguments.time;
    let signed = signing.sign(name.clone(), Some(manifests[0].body(&signing.present).to_string().into_bytes()))?;
    signing.publish(global, &OutArguments::default(), &[signed]).await?;
    // Releases the lock of the authority's directory, so that other commands can sign while this one waits.
    drop(signing);
    let (id, until) = (label(&name), Timestamp::now() + end.saturating_duration_since(Instant::now()));
    let running_on = |report: &FaultsReport| report.faults.get(&id).map_or(0, |state| state.running_on.len());
    let mut report = poll(global, |report| running_on(report) == report.members.len() || Instant::now() >= end).await?;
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
    let (mut hits, mut signal) = (state.hits, None);
    while signal.is_none() && running_on(&report) > 0 && Instant::now() < end + EFFECT_TIMEOUT {
        let next = end.clamp(Instant::now() + EFFECT_POLL_INTERVAL, Instant::now() + HITS_POLL_INTERVAL);
        signal = tokio::time::timeout_at(next, signals.next()).await.ok();
        // The agent may restart meanwhile, and the counters go when somebody stops the fault.
        report = global.client().mesh_faults().await.unwrap_or(report);
        hits = hits.max(report.faults.get(&id).map_or(0, |state| state.hits));
    }
    if signal.is_some() {
        delete(global, &arguments.signer.open(global).await?, &[name]).await?;
    }
    rows.push(("hits", hits.to_string()));
    print_result(global.output, &id, &json!({ "fault": id, "hits": hits }), &rows)?;
    match signal {
        Some(signal) => Err(Failure::ended_by(signal, "; the fault has ended")),
        None if hits == 0 => {
            let hint = "send requests while it runs; `starling edges` shows who calls the service";
            Err(Failure::new(Exit::Failed, "the fault hit no request, so nothing was tested", hint))
        }
        None => Ok(()),
    }
}

/// Asks all members until the condition holds, or for [`EFFECT_TIMEOUT`].
async fn poll(global: &Global, is_done: impl Fn(&FaultsReport) -> bool) -> Result<FaultsReport, Failure> {
    let end = Instant::now() + EFFECT_TIMEOUT;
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
            .filter_map(|name| report.faults.get(&label(name)))
            .flat_map(|state| state.running_on.clone())
            .collect()
    };
    let report = poll(global, |report| running(report).is_empty()).await?;
    let table = table_of(&signing.present);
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
    for name in arguments.names.iter().map(|name| document_name(FAULT_KIND, name)) {
        if !present.contains(&&name) {
            return Err(Failure::new(Exit::NotFound, format!("there is no {name}"), "`starling chaos list` names all"));
        }
        names.extend((!names.contains(&name)).then_some(name));
    }
    if arguments.all && names.len() < present.len() {
        let others = present.iter().filter(|name| !names.contains(name)).map(|name| label(name));
        eprintln!("warning: this key may not stop {}", joined(others));
    }
    if names.is_empty() {
        eprintln!("no fault to stop");
    } else {
        delete(global, &signing, &names).await?;
    }
    let ids: Vec<String> = names.iter().map(label).collect();
    let rows: Vec<_> = ids.iter().map(|id| ("stopped", id.clone())).collect();
    print_result(global.output, &ids.join("\n"), &json!({ "stopped": ids }), &rows)
}

#[derive(Debug, Serialize)]
struct FaultRow {
    name: String,
    effect: String,
    /// Empty: it acts where a rule refers to it.
    services: Vec<ServiceName>,
    until: Option<Timestamp>,
    #[serde(flatten)]
    state: FaultState,
}

const FAULTS: Listing<FaultRow> = Listing {
    columns: &[
        column("NAME", |one| one.name.clone()),
        column("EFFECT", |one| one.effect.clone()),
        column("SERVICES", |one| if one.services.is_empty() { "by routes".to_owned() } else { joined(&one.services) }),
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
        name: label(&fault.name),
        effect: fault.to_string(),
        services: fault.services.clone(),
        until: end_of(fault),
        state: report.faults.remove(&label(&fault.name)).unwrap_or_default(),
    };
    FAULTS.print(global.output, &table.faults().map(|(fault, _)| &**fault).map(row).collect::<Vec<_>>())
}
