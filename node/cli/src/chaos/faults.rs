//! The `Fault` documents of `starling chaos`: checks them against the limits, publishes, lists and deletes them.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};
use starling_admin::Client;
use starling_apply::{merge_checked, table_of};
use starling_documents::{Document, DocumentName};
use starling_experiment::{
    FaultInjector, FaultLimits, HEALING_TIMEOUT, Injection, MAX_UNFORCED_DURATION, RunError, RunErrorKind,
    VirtualHosts, active_time, fault_name,
};
use starling_history::{FaultState, FaultsReport, HOUR};
use starling_manifest::{API_VERSION, Manifest, to_manifest};
use starling_proto::duration::whole_millis;
use starling_proto::{ServiceName, clock, duration, nearest};
use starling_routes::{FAULT_KIND, Fault, RouteTable};
use tokio::time::Instant;

use super::Target;
use crate::args::Global;
use crate::documents::file::manifest_of;
use crate::documents::name::known_name;
use crate::documents::sign::{OutArguments, Signing, store_of};
use crate::failure::{Exit, Failure};
use crate::observe::mesh::warn_of_missing;
use crate::output::{Listing, column, joined, print_result, sanitize, time_and_remaining};
use crate::routes::{review, warn_of_unsupported};

/// Maximum time until all members that have a document report its effect.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(3);
const EFFECT_POLL_INTERVAL: Duration = Duration::from_millis(150);

/// Starts and ends the faults of one command.
pub(super) struct Injector<'t> {
    pub(super) target: &'t Target,
    /// False with `--force`, and on virtual hosts.
    is_limited: bool,
    limits: FaultLimits,
    /// Members that did not respond before the first fault. Nobody waits for them.
    absent: OnceCell<Vec<String>>,
}

/// The document of a fault. It holds the lock of the authority's directory.
pub(super) struct SignedFault {
    signing: Signing,
    document: Document,
}

impl<'t> Injector<'t> {
    pub(super) fn new(target: &'t Target, is_forced: bool) -> Self {
        Self {
            target,
            is_limited: !is_forced && target.hosts.is_none(),
            limits: FaultLimits::default(),
            absent: OnceCell::new(),
        }
    }

    /// Refuses a fault that cannot be signed, or whose names are unknown. Call it before the first fault, which may hide names.
    pub(super) async fn check(&self, spec: &Value) -> Result<(), Failure> {
        let (global, manifests) = (self.target.global(), [manifest(spec, &RouteTable::default())?]);
        let checks = async {
            let present = self.target.signer.open(&global).await?.present;
            review(&global, &present, &manifests, &[]).await?;
            check_callers(&global, manifests[0].fault().expect("it is a fault")).await?;
            let fault = self.sign(spec).await?.fault;
            self.check_members(&global, &fault).await
        };
        // Exit code 1 would say that the services have failed.
        checks
            .await
            .map_err(|failure| if failure.exit() == Exit::Failed { failure.with_exit(Exit::Usage) } else { failure })
    }

    /// Signs a fault, unless the key may not sign it, or it exceeds a limit.
    pub(super) async fn sign(&self, spec: &Value) -> Result<Injection<SignedFault>, Failure> {
        let (global, fault) = (self.target.global(), validate(spec)?);
        let time = active_time(&fault);
        if self.is_limited && time > MAX_UNFORCED_DURATION {
            let message = format!("a fault takes at most {}", duration::format_compound(MAX_UNFORCED_DURATION));
            return Err(Failure::new(Exit::Usage, message, "--force allows up to 24h"));
        }
        let signing = self.target.signer.open(&global).await?;
        let table = table_of(&signing.present);
        let manifest = manifest(spec, &table)?;
        let (name, fault) = (manifest.document_name(), Arc::clone(manifest.fault().expect("it is a fault")));
        merge_checked(&signing.store, &[signing.sign(name.clone(), None)?])?;
        if let Some(excess) = self.excess(&table, &[&fault]).await? {
            let hint = "choose fewer hosts or a lower --percent; --force lifts the limit";
            return Err(Failure::new(Exit::Usage, format!("the fault exceeds the blast radius: {excess}"), hint));
        }
        let body = manifest.body(&signing.present);
        let until = body["until"].as_u64().unwrap_or_default();
        let document = signing.sign(name, Some(body.to_string().into_bytes()))?;
        Ok(Injection {
            fault,
            period: until.saturating_sub(whole_millis(time))..until,
            signed: SignedFault { signing, document },
        })
    }

    /// Publishes a fault, and waits until the members report it.
    pub(super) async fn publish(&self, injection: Injection<SignedFault>) -> Result<FaultState, Failure> {
        let global = self.target.global();
        let id = injection.id();
        let Injection { period, signed: SignedFault { signing, document }, .. } = injection;

        publish(self.target, &signing, &[document]).await?;
        // Other commands can sign while this one waits.
        drop(signing);
        let runs_on_all = |report: &FaultsReport| running_on(report, &id).len() == report.members.len();
        let mut report =
            poll(&global, EFFECT_TIMEOUT, |report| runs_on_all(report) || clock::now_millis() >= period.end).await?;
        if !runs_on_all(&report) && clock::now_millis() < period.end {
            let idle = report.members.iter().filter(|member| !running_on(&report, &id).contains(member));
            eprintln!(
                "warning: the fault does not run on {}\n  hint: `starling check` there compares the clocks",
                sanitize(&joined(idle))
            );
        }
        let absent = self.absent();
        let unreached: Vec<_> =
            report.missing.iter().map(|one| &one.node).filter(|node| !absent.contains(node)).collect();
        if !unreached.is_empty() && self.target.hosts.is_none() {
            eprintln!("warning: the fault may not have reached {}", sanitize(&joined(unreached)));
        }
        Ok(report.faults.remove(&id).unwrap_or_default())
    }

    async fn excess(&self, table: &RouteTable, own: &[&Fault]) -> Result<Option<String>, Failure> {
        if !self.is_limited {
            return Ok(None);
        }
        Ok(self.limits.excess(&self.target.global.client(), table, own).await?)
    }

    /// Before the first fault: names the members that cannot take part, and refuses a clock that would cut faults short.
    async fn check_members(&self, global: &Global, fault: &Fault) -> Result<(), Failure> {
        if self.absent.get().is_some() {
            return Ok(());
        }
        let report = global.client().mesh_faults().await?;
        warn_of_unsupported(&report.unsupported);
        warn_of_missing(&report.missing);
        if !report.clocks_ahead.is_empty() {
            let clocks = joined(report.clocks_ahead.iter().map(|(node, seconds)| format!("{node} ({seconds}s)")));
            let message = sanitize(&format!("'{fault}' would end early where the clock is ahead: {clocks}"));
            if self.is_limited {
                return Err(Failure::new(
                    Exit::NotTested,
                    message,
                    "`starling check` compares the clocks; --force starts it anyway",
                ));
            }
            eprintln!("warning: {message}");
        }
        self.absent.get_or_init(|| report.missing.into_iter().map(|missing| missing.node).collect());
        Ok(())
    }
}

impl FaultInjector for Injector<'_> {
    type Signed = SignedFault;

    fn client(&self) -> Client {
        self.target.global().client()
    }

    fn hosts(&self) -> Option<&VirtualHosts> {
        self.target.hosts.as_ref()
    }

    fn absent(&self) -> Vec<String> {
        let stopped = self.target.hosts.iter().flat_map(VirtualHosts::stopped);
        self.absent.get().into_iter().flatten().cloned().chain(stopped).collect()
    }

    async fn prepare(&self, spec: &Value) -> Result<Injection<SignedFault>, RunError> {
        Ok(self.sign(spec).await?)
    }

    async fn start(&self, injection: Injection<SignedFault>) -> Result<(), RunError> {
        self.publish(injection).await?;
        Ok(())
    }

    async fn confirm_end(&self, id: &str) -> Result<FaultsReport, RunError> {
        Ok(poll(&self.target.global(), EFFECT_TIMEOUT, |report| running_on(report, id).is_empty()).await?)
    }

    async fn delete(&self, mut names: Vec<DocumentName>) -> Result<(), RunError> {
        let global = self.target.global();
        let signing = self.target.signer.open(&global).await?;
        let table = table_of(&signing.present);
        names.retain(|name| table.fault(&name.namespace, &name.name).is_some());
        if names.is_empty() { Ok(()) } else { Ok(delete(self.target, &signing, &names, &self.absent()).await?) }
    }

    async fn excess_now(&self, own: &[&Fault]) -> Result<Option<String>, RunError> {
        if !self.is_limited || own.is_empty() {
            return Ok(None);
        }

        let report = self.target.global.client().signed_documents().await.map_err(Failure::from)?;
        Ok(self.excess(&table_of(&store_of(&report)?), own).await?)
    }
}

/// A fault that cannot be started or ended says nothing about the services.
impl From<Failure> for RunError {
    fn from(failure: Failure) -> Self {
        Self::new(RunErrorKind::NotTested, failure.message(), failure.hint())
    }
}

/// Refuses a caller that is no service and has made no call in the last hour.
async fn check_callers(global: &Global, fault: &Fault) -> Result<(), Failure> {
    if fault.from.is_empty() {
        return Ok(());
    }
    let mut known: Vec<_> = global.client().services().await?.into_iter().map(|service| service.name).collect();
    known.extend(global.client().mesh_stats(HOUR).await?.calls.iter().filter_map(|call| call.source.parse().ok()));
    let Some(unknown) = fault.from.iter().find(|caller| !known.iter().any(|name| caller.matches(name))) else {
        return Ok(());
    };
    let path = unknown.to_string();
    let meant = nearest(path.rsplit('/').next().unwrap_or_default(), known.iter().map(ServiceName::name));
    let meant = known.iter().find(|name| Some(name.name()) == meant);
    let hint = meant
        .map_or_else(|| "`starling edges` shows who calls whom".to_owned(), |name| format!("did you mean {name}?"));
    Err(Failure::new(Exit::NotFound, format!("no caller is known as {unknown}"), hint))
}

/// The fault of a spec.
pub(super) fn validate(spec: &Value) -> Result<Arc<Fault>, Failure> {
    Ok(Arc::clone(manifest(spec, &RouteTable::default())?.fault().expect("it is a fault")))
}

fn manifest(spec: &Value, table: &RouteTable) -> Result<Manifest, Failure> {
    let name = fault_name(spec, table);
    manifest_of(&to_manifest(&name, &json!({ "apiVersion": API_VERSION, "spec": spec })))
}

fn running_on<'r>(report: &'r FaultsReport, id: &str) -> &'r [String] {
    report.faults.get(id).map_or(&[], |state| &state.running_on)
}

fn end_of(fault: &Fault) -> Option<Timestamp> {
    Timestamp::from_millisecond(fault.until?.try_into().ok()?).ok()
}

async fn publish(target: &Target, signing: &Signing, signed: &[Document]) -> Result<(), Failure> {
    if let Some(hosts) = &target.hosts {
        hosts.deliver(&starling_documents::to_text(signed)).await;
    }
    signing.publish(&target.global(), &OutArguments::default(), signed).await.map(drop)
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

/// Deletes faults, and fails unless each member that is not `absent` reports their end, or their time is over.
async fn delete(target: &Target, signing: &Signing, names: &[DocumentName], absent: &[String]) -> Result<(), Failure> {
    let signed: Result<Vec<_>, _> = names.iter().map(|name| signing.sign(name.clone(), None)).collect();
    publish(target, signing, &signed?).await?;
    let running = |report: &FaultsReport| -> Vec<String> {
        names.iter().flat_map(|name| running_on(report, &Fault::label(name))).cloned().collect()
    };
    let missing = |report: &FaultsReport| -> Vec<String> {
        report.missing.iter().map(|missing| &missing.node).filter(|node| !absent.contains(node)).cloned().collect()
    };
    let table = table_of(&signing.present);
    let faults: Vec<_> = names.iter().filter_map(|name| table.fault(&name.namespace, &name.name)).collect();
    let has_links = faults.iter().any(|one| one.links.is_some());
    let has_ended = |report: &FaultsReport| running(report).is_empty() && (!has_links || missing(report).is_empty());
    let report = poll(&target.global(), if has_links { HEALING_TIMEOUT } else { EFFECT_TIMEOUT }, has_ended).await?;
    let ends: Vec<_> = faults.iter().map(|one| end_of(one)).collect();
    let mut silent = running(&report);
    // Virtual hosts have got the deletion directly.
    silent.extend(missing(&report).into_iter().filter(|_| !ends.is_empty() && target.hosts.is_none()));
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

/// Without names, stops all faults that the key may sign.
pub(super) async fn stop(target: &Target, wanted: &[String]) -> Result<(), Failure> {
    let global = &target.global();
    let signing = target.signer.open(global).await?;
    let present =
        signing.present.effective_of(FAULT_KIND).map(|found| found.document).filter(|one| one.body().is_some());
    let present: Vec<&DocumentName> = present.map(Document::name).collect();
    let may_sign = |name: &&&DocumentName| {
        signing.present.mesh().is_some_and(|mesh| mesh.spec.may_sign(signing.signer.public_key(), name))
    };
    let mut names: Vec<DocumentName> =
        present.iter().filter(|name| wanted.is_empty() && may_sign(name)).map(|name| (*name).clone()).collect();
    for name in wanted.iter().map(|name| known_name(&signing.present, FAULT_KIND, name)) {
        if !present.contains(&&name) {
            return Err(Failure::new(Exit::NotFound, format!("there is no {name}"), "`starling chaos list` names all"));
        }
        names.extend((!names.contains(&name)).then_some(name));
    }
    if wanted.is_empty() && names.len() < present.len() {
        let others = present.iter().filter(|name| !names.contains(name)).map(|name| Fault::label(name));
        eprintln!("warning: this key may not stop {}", joined(others));
    }
    if names.is_empty() {
        eprintln!("no fault to stop");
    } else {
        delete(target, &signing, &names, &[]).await?;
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

pub(super) async fn list(global: &Global) -> Result<(), Failure> {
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
