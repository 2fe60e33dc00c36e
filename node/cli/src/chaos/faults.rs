//! `starling chaos list` and `stop`.
//!
//! A fault is a signed document, and stopping a fault publishes its deletion. A `FaultsReport` then shows which members
//! still run the fault, and which members are "missing": they did not respond to the query.

use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;
use starling_admin::{MemberReport, MemberState};
use starling_apply::{store_of, table_of};
use starling_documents::{Document, DocumentName};
use starling_experiment::{HEALING_TIMEOUT, active_time};
use starling_history::{FaultState, FaultsReport};
use starling_proto::{ServiceName, joined, node_list};
use starling_routes::{FAULT_KIND, Fault};
use tokio::time::Instant;

use super::target::{EFFECT_POLL_INTERVAL, EFFECT_TIMEOUT, Target, running_on};
use crate::documents::name::known_name;
use crate::documents::sign::Signing;
use crate::failure::{Exit, Failure};
use crate::observe::mesh::warn_of_missing;
use crate::output::{Listing, column, print_result, sanitize, time_and_remaining, wide_column};

/// The time at which the fault ends by itself; `None` if the fault has no such time.
fn end_of(fault: &Fault) -> Option<Timestamp> {
    Timestamp::from_millisecond(fault.until?.try_into().ok()?).ok()
}

/// Publishes the deletion of faults, and waits until the members confirm that the faults have ended.
///
/// Fails if a member still runs one of the faults after the wait. Also fails if a member does not respond, unless all the
/// faults have already expired. `absent` names the members that need not respond.
pub(super) async fn delete(
    target: &Target,
    signing: &Signing,
    names: &[DocumentName],
    absent: &[String],
) -> Result<(), Failure> {
    let signed: Result<Vec<_>, _> = names.iter().map(|name| signing.sign(name.clone(), None)).collect();
    target.publish(signing, &signed?).await?;

    let running = |report: &FaultsReport| -> Vec<String> {
        names.iter().flat_map(|name| running_on(report, &Fault::label(name))).cloned().collect()
    };
    let missing = |report: &FaultsReport| -> Vec<String> {
        report.missing.iter().map(|missing| &missing.node).filter(|node| !absent.contains(node)).cloned().collect()
    };
    let table = table_of(&signing.present);
    let faults: Vec<_> = names.iter().filter_map(|name| table.fault(&name.namespace, &name.name)).collect();

    let members = target.global().client().members().await.unwrap_or_default();

    // Members that one of the faults has cut off from the local member need time to reconnect, and so get a longer timeout.
    let returning: Vec<_> =
        members.iter().filter(|member| faults.iter().any(|fault| is_apart(fault, member, &members))).collect();

    // First wait: until no member reports the faults as running, and every returning member responds.
    let has_ended = |report: &FaultsReport| {
        running(report).is_empty()
            && !missing(report).iter().any(|node| returning.iter().any(|member| member.name == *node))
    };
    let mut report =
        target.poll(if returning.is_empty() { EFFECT_TIMEOUT } else { HEALING_TIMEOUT }, has_ended).await?;

    // Second wait: a member that has just restarted may have missed the query. If a member is missing although it is not
    // down, poll again until that member responds too.
    let is_up = |node: &String| members.iter().any(|member| member.name == *node && member.state != MemberState::Down);
    let is_complete = |report: &FaultsReport| !missing(report).iter().any(is_up);
    if !is_complete(&report) {
        report = target.poll(EFFECT_TIMEOUT, |report| is_complete(report) && has_ended(report)).await?;
    }

    // `faults` has only the faults that had not expired. If there are none, a missing member is no reason to fail.
    let ends: Vec<_> = faults.iter().map(|fault| end_of(fault)).collect();
    let mut unconfirmed = running(&report);
    if !faults.is_empty() {
        unconfirmed.extend(missing(&report));
    }
    unconfirmed.sort();
    unconfirmed.dedup();
    if unconfirmed.is_empty() {
        return Ok(());
    }

    // The hint names the latest end only if every fault has an end.
    let hint = match ends.into_iter().collect::<Option<Vec<_>>>().and_then(|ends| ends.into_iter().max()) {
        Some(end) => {
            format!("it ends there when they reach the mesh, and at the latest at {}", time_and_remaining(end))
        }
        None => "it ends there when they reach the mesh".to_owned(),
    };
    Err(Failure::new(
        Exit::Failed,
        format!("the fault is deleted, but {} did not report its end", node_list(unconfirmed)),
        hint,
    ))
}

/// Whether a fault acts on the network link between `member` and the local member, which is found in `members`.
fn is_apart(fault: &Fault, member: &MemberReport, members: &[MemberReport]) -> bool {
    let this = members.iter().find(|member| member.this);
    let sides = fault.links.as_ref().zip(this);
    sides.is_some_and(|(links, this)| links.separates((&this.name, &this.zone), (&member.name, &member.zone)))
}

/// Stops the faults that `wanted` names. If `wanted` is empty, stops all faults that the key may sign, and fails if
/// another one still runs.
pub(super) async fn stop(target: &Target, wanted: &[String]) -> Result<(), Failure> {
    let mut stopped = Vec::new();
    let mut deadline = None;

    // Without names, repeat until no such fault runs: the end of a partition may reveal faults that only the other side had.
    let forbidden = loop {
        let signing = target.signer.open(&target.global()).await?;
        let mut names = if wanted.is_empty() { all_faults(&signing) } else { named_faults(&signing, wanted)? };
        names.retain(|name| !wanted.is_empty() || may_sign(&signing, name));
        if !names.is_empty() {
            delete(target, &signing, &names, &down_before(target, &signing, &names).await).await?;
            stopped.extend(names.iter().map(Fault::label));
        }
        if !wanted.is_empty() {
            break Vec::new();
        }

        let report = target.faults().await?;
        let running = report.faults.iter().filter(|(_, state)| !state.running_on.is_empty()).map(|(id, _)| id);
        let (remaining, forbidden): (Vec<_>, Vec<_>) =
            running.cloned().partition(|id| may_sign(&signing, &name_of(id)));
        if remaining.is_empty() {
            warn_of_missing(&report.missing);
            break forbidden;
        }

        if Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + HEALING_TIMEOUT) {
            let message = sanitize(&format!("other members still run {}", joined(remaining)));
            return Err(Failure::new(Exit::Failed, message, "run `starling chaos stop --all` there"));
        }

        // Unlock the CA directory, so that other commands can sign during the sleep.
        drop(signing);
        tokio::time::sleep(EFFECT_POLL_INTERVAL).await;
    };

    if stopped.is_empty() && forbidden.is_empty() {
        eprintln!("no fault to stop");
    }
    let rows: Vec<_> = stopped.iter().map(|id| ("stopped", id.clone())).collect();
    print_result(target.global.output, &stopped.join("\n"), &json!({ "stopped": stopped }), &rows)?;

    let Some(first) = forbidden.first() else { return Ok(()) };
    let hint = match name_of(first).namespace.as_str() {
        "" => "a fault between hosts needs the owner's key: pass --dir CA".to_owned(),
        namespace => {
            format!("{first} needs the key of an editor of the namespace {namespace}, or the owner's with --dir CA")
        }
    };
    Err(Failure::new(
        Exit::Denied,
        sanitize(&format!("this key may not stop {}, which still runs", joined(&forbidden))),
        hint,
    ))
}

fn all_faults(signing: &Signing) -> Vec<DocumentName> {
    let present = signing.present.effective_of(FAULT_KIND).map(|found| found.document);
    present.filter(|document| document.body().is_some()).map(Document::name).cloned().collect()
}

fn named_faults(signing: &Signing, wanted: &[String]) -> Result<Vec<DocumentName>, Failure> {
    let present = all_faults(signing);
    let mut names = Vec::new();

    for name in wanted.iter().map(|name| known_name(&signing.present, FAULT_KIND, name)) {
        if !present.contains(&name) {
            return Err(Failure::new(Exit::NotFound, format!("there is no {name}"), "`starling chaos list` names all"));
        }
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Parses a fault's label, `NAMESPACE/NAME` or `NAME`, into its document name. The reverse of [`Fault::label`].
fn name_of(id: &str) -> DocumentName {
    let (namespace, name) = id.split_once('/').unwrap_or(("", id));
    DocumentName { kind: FAULT_KIND.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
}

fn may_sign(signing: &Signing, name: &DocumentName) -> bool {
    signing.present.mesh().is_some_and(|mesh| mesh.spec.may_sign(signing.signer.public_key(), name))
}

/// The members that were down before any of these faults began, and so have taken no part in them.
async fn down_before(target: &Target, signing: &Signing, names: &[DocumentName]) -> Vec<String> {
    let table = table_of(&signing.present);
    let faults = names.iter().filter_map(|name| table.fault(&name.namespace, &name.name));
    // The earliest start of the faults. It is `None` if a fault has no end, because the start is computed from the end.
    let first_start = faults.map(|fault| end_of(fault)?.checked_sub(active_time(fault)).ok()).min().flatten();

    let members = target.global().client().members().await.unwrap_or_default();
    // The report gives whole seconds, and a partition can take a member down within its first second. So a member counts
    // only if it went down in an earlier second.
    let was_down = |member: &MemberReport| {
        member.state == MemberState::Down
            && first_start.is_some_and(|start| member.since.as_second() < start.as_second())
    };
    members.into_iter().filter(was_down).map(|member| member.name).collect()
}

#[derive(Debug, Serialize)]
struct FaultRow {
    name: String,
    effect: String,
    /// Empty for a link fault, and for a fault that acts only where a rule refers to it.
    services: Vec<ServiceName>,
    until: Option<Timestamp>,
    #[serde(flatten)]
    state: FaultState,
}

const FAULTS: Listing<FaultRow> = Listing {
    columns: &[
        column("NAME", |fault| fault.name.clone()),
        column("EFFECT", |fault| fault.effect.clone()),
        column("SERVICES", |fault| joined(&fault.services)),
        column("NODES", |fault| fault.state.running_on.len().to_string()),
        column("HITS", |fault| fault.state.hits.to_string()),
        wide_column("OF PROGRAMS", |fault| fault.state.program_hits.to_string()),
        column("UNTIL", |fault| {
            if fault.state.running_on.is_empty() {
                return "ended".to_owned();
            }
            fault.until.map_or_else(|| "it is stopped".to_owned(), time_and_remaining)
        }),
    ],
    name: |fault| fault.name.clone(),
    empty: "no faults",
};

pub(super) async fn list(target: &Target) -> Result<(), Failure> {
    let global = target.global();
    let table = table_of(&store_of(&global.local_client()?.signed_documents().await?)?);
    let mut report = target.faults().await?;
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
