//! Checks the faults of a command against the mesh and the limits, and publishes them.
//!
//! The limits are a maximum duration and the blast radius: the share of a service that faults may hit. A `spec` is the
//! `spec` key of a fault's document, as JSON.

use std::cell::OnceCell;
use std::sync::Arc;

use serde_json::{Value, json};
use starling_admin::Client;
use starling_apply::{merge_checked, store_of, table_of};
use starling_documents::{Document, DocumentName};
use starling_experiment::{
    FaultInjector, FaultLimits, Injection, MAX_UNFORCED_DURATION, MESH_ONLY, PlannedFault, RunError, RunErrorKind,
    VirtualHosts, active_time, fault_name,
};
use starling_history::{FaultState, FaultsReport, HOUR};
use starling_manifest::{API_VERSION, Manifest, to_manifest};
use starling_proto::duration::whole_millis;
use starling_proto::{Finding, ServiceName, clock, duration, nearest, node_list};
use starling_routes::{Fault, Links, RouteTable};

use super::faults::delete;
use super::target::{EFFECT_TIMEOUT, Target, running_on};
use crate::args::Global;
use crate::documents::file::manifest_of;
use crate::documents::sign::Signing;
use crate::failure::{Exit, Failure};
use crate::observe::mesh::warn_of_missing;
use crate::output::{self, sanitize};
use crate::routes::review;

/// Starts and ends the faults of one command.
pub(super) struct Injector<'t> {
    pub(super) target: &'t Target,
    /// Whether the limits apply. False with `--force`, and on virtual hosts.
    is_limited: bool,
    limits: FaultLimits,
    /// Members that did not respond before the first fault. Nobody waits for them.
    absent: OnceCell<Vec<String>>,
}

/// The signed document of a fault, before it is published. If the owner's key signs, this value keeps the CA directory
/// locked.
pub(super) struct SignedFault {
    signing: Signing,
    document: Document,
}

/// A fault that the members have reported.
pub(super) struct PublishedFault {
    /// The time from which the fault acts, in Unix milliseconds.
    start: u64,
    pub(super) state: FaultState,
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
        let checks = async {
            self.review(spec).await?;
            self.sign(spec).await?;
            self.check_members().await
        };
        checks.await.map_err(as_usage_error)
    }

    /// Like [`Self::check`], as far as that is possible while some hosts of the fault are not selected yet.
    pub(super) async fn check_planned(
        &self,
        PlannedFault { mut spec, is_complete }: PlannedFault,
    ) -> Result<(), Failure> {
        if is_complete {
            return self.check(&spec).await;
        }

        // Review each side whose hosts are already known, one side at a time.
        let sides = spec["between"].as_array().cloned().unwrap_or_default();
        for side in sides.into_iter().filter(|side| side["nodes"] != json!([])) {
            spec["between"] = json!([side]);
            // A side may list all hosts, and leave the selected ones to the other side. So only unknown names count here.
            if let Err(failure) = self.review(&spec).await
                && failure.exit() != Exit::Usage
            {
                return Err(as_usage_error(failure));
            }
        }

        // The placeholder host does not exist, so it does not count toward the blast radius.
        spec["between"] = json!([{ "nodes": ["$"] }]);
        self.sign(&spec).await.map_err(as_usage_error)?;
        self.check_members().await
    }

    /// Compares the names in a fault with the mesh.
    async fn review(&self, spec: &Value) -> Result<(), Failure> {
        let global = self.target.global();
        let manifests = [manifest(spec, &RouteTable::default())?];
        let present = self.target.signer.open(&global).await?.present;

        review(&global, &present, &manifests, &[]).await?;
        check_callers(&global, manifests[0].fault().expect("it is a fault")).await
    }

    /// Signs a fault, unless the key may not sign it, or it exceeds a limit.
    pub(super) async fn sign(&self, spec: &Value) -> Result<Injection<SignedFault>, Failure> {
        let global = self.target.global();
        let fault = validate(spec)?;
        let time = active_time(&fault);
        if self.is_limited && time > MAX_UNFORCED_DURATION {
            let message = format!("a fault takes at most {}", duration::format_compound(MAX_UNFORCED_DURATION));
            return Err(Failure::new(Exit::Usage, message, "--force allows up to 24h"));
        }

        let signing = self.target.signer.open(&global).await?;
        let table = table_of(&signing.present);
        let manifest = manifest(spec, &table)?;
        let name = manifest.document_name();
        let fault = Arc::clone(manifest.fault().expect("it is a fault"));

        // Sign a deletion that is never published, to check that the key has the right to this name.
        merge_checked(&signing.store, &[signing.sign(name.clone(), None)?])?;

        if let Some(excess) = self.excess(&table, &[&fault]).await? {
            let hint = match fault.links.as_ref().and_then(Links::mesh_link) {
                Some(_) => "--force lifts the limit",
                None => "choose fewer hosts or a lower --percent; --force lifts the limit",
            };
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
    pub(super) async fn publish(&self, injection: Injection<SignedFault>) -> Result<PublishedFault, Failure> {
        let id = injection.id();
        let Injection { period, signed: SignedFault { signing, document }, .. } = injection;

        self.target.publish(&signing, &[document]).await?;
        // Other commands can sign while this one waits.
        drop(signing);
        // Virtual hosts have only now received the fault. On a live mesh, the signed start counts instead of the current
        // time, because the wait for members behind a partition may outlast the fault.
        let start = if self.target.hosts.is_some() { period.start.max(clock::now_millis()) } else { period.start };

        let is_settled = |report: &FaultsReport| {
            running_on(report, &id).len() == report.members.len() || clock::now_millis() >= period.end
        };
        let mut report = self.target.poll(EFFECT_TIMEOUT, is_settled).await?;

        if !is_settled(&report) {
            let idle = report.members.iter().filter(|member| !running_on(&report, &id).contains(member));
            let hint = "`starling check` there compares the clocks";
            output::report(&Finding::warning(format!("the fault does not run on {}", node_list(idle))).with_hint(hint));
        }

        let absent = self.absent();
        let unreached: Vec<_> =
            report.missing.iter().map(|missing| &missing.node).filter(|node| !absent.contains(node)).collect();
        if !unreached.is_empty() {
            output::report(&Finding::warning(format!("the fault may not have reached {}", node_list(unreached))));
        }
        Ok(PublishedFault { start, state: report.faults.remove(&id).unwrap_or_default() })
    }

    /// Describes how this command's faults (`own`) exceed the blast radius; `None` if they do not, or if no limits apply.
    async fn excess(&self, table: &RouteTable, own: &[&Fault]) -> Result<Option<String>, Failure> {
        if !self.is_limited {
            return Ok(None);
        }
        Ok(self.limits.excess(&self.target.global.client(), table, own).await?)
    }

    /// Before the first fault: names the members that cannot take part, and refuses a clock that would cut faults short.
    async fn check_members(&self) -> Result<(), Failure> {
        if self.absent.get().is_some() {
            return Ok(());
        }
        if self.target.hosts.is_none() {
            output::report(&Finding::note(MESH_ONLY));
        }

        let report = self.target.faults().await?;
        warn_of_missing(&report.missing);
        for (name, _) in report.faults.iter().filter(|(_, state)| !state.running_on.is_empty()) {
            let warning = Finding::warning(format!("the fault {name} is already running"));
            output::report(&warning.with_hint(format!("`starling chaos stop {name}` ends it")));
        }
        if !report.clocks_ahead.is_empty() {
            let clocks = node_list(report.clocks_ahead.iter().map(|(node, seconds)| format!("{node} ({seconds}s)")));
            let message = sanitize(&format!("a fault would end early where the clock is ahead: {clocks}"));
            if self.is_limited {
                return Err(Failure::new(
                    Exit::NotTested,
                    message,
                    "`starling check` compares the clocks; --force starts it anyway",
                ));
            }
            output::report(&Finding::warning(message));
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

    async fn faults(&self) -> Result<FaultsReport, RunError> {
        Ok(self.target.faults().await?)
    }

    async fn check(&self, spec: &Value) -> Result<(), RunError> {
        Ok(self.review(spec).await?)
    }

    async fn prepare(&self, spec: &Value) -> Result<Injection<SignedFault>, RunError> {
        Ok(self.sign(spec).await?)
    }

    async fn start(&self, injection: Injection<SignedFault>) -> Result<u64, RunError> {
        Ok(self.publish(injection).await?.start)
    }

    async fn confirm_end(&self, id: &str) -> Result<FaultsReport, RunError> {
        Ok(self.target.poll(EFFECT_TIMEOUT, |report| running_on(report, id).is_empty()).await?)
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
        let store = store_of(&report).map_err(Failure::from)?;
        Ok(self.excess(&table_of(&store), own).await?)
    }
}

/// Every failure counts as "not tested": a fault that cannot be started or ended says nothing about the services.
impl From<Failure> for RunError {
    fn from(failure: Failure) -> Self {
        Self::new(RunErrorKind::NotTested, failure.message(), failure.hint())
    }
}

/// Turns exit code 1 into a usage error, because code 1 would mean that the services have failed the experiment.
fn as_usage_error(failure: Failure) -> Failure {
    if failure.exit() == Exit::Failed { failure.with_exit(Exit::Usage) } else { failure }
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

/// Validates a spec, and returns its fault.
pub(super) fn validate(spec: &Value) -> Result<Arc<Fault>, Failure> {
    Ok(Arc::clone(manifest(spec, &RouteTable::default())?.fault().expect("it is a fault")))
}

fn manifest(spec: &Value, table: &RouteTable) -> Result<Manifest, Failure> {
    let name = fault_name(spec, table);
    manifest_of(&to_manifest(&name, &json!({ "apiVersion": API_VERSION, "spec": spec })))
}
