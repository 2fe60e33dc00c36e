//! `starling members` and `starling force-leave`, and queries to all members.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt, stream};
use serde_json::json;
use starling_admin::{CertificateReport, Client, ClientError, MemberReport, MemberState, SharedSigner};
use starling_proto::{Finding, NodeId, ServicePattern, duration, short_list};

use crate::args::Global;
use crate::failure::Failure;
use crate::output::{
    self, Format, Listing, ago, column, filter_by_names, print_document, print_result, time_and_remaining, wide_column,
    write_stdout, yes_no,
};

/// Timestamps of a state change that are closer than this count as equal.
const SAME_TIME: jiff::SignedDuration = jiff::SignedDuration::from_secs(2);
/// Maximum number of concurrent requests to members.
const MAX_REQUESTS: usize = 32;
/// Maximum number of services in a table.
const MAX_SERVICES: usize = 5;

/// Sends the same request to several members. `key` authorizes remote reads; the local agent needs none.
pub(super) async fn query_members<T, F: Future<Output = Result<T, ClientError>>>(
    client: &Client,
    key: &SharedSigner,
    members: impl IntoIterator<Item = MemberReport>,
    request: impl Fn(Client) -> F,
) -> Vec<(MemberReport, Result<T, ClientError>)> {
    let requests = members.into_iter().map(|member| {
        let client = client.clone();
        let response = request(if member.this { client } else { client.at(&member.name, Arc::clone(key)) });
        async { (member, response.await) }
    });
    stream::iter(requests).buffered(MAX_REQUESTS).collect().await
}

/// Whether a member is up in the view of the local agent.
pub(super) fn is_up(member: &MemberReport) -> bool {
    member.state.is_up()
}

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Show only these members, by name or id
    #[arg(value_name = "MEMBER")]
    members: Vec<String>,
    /// Keep running, and print each member that changes
    #[arg(short, long)]
    watch: bool,
}

const LISTING: Listing<MemberReport> = Listing {
    columns: &[
        column("NAME", |member| member.name.clone()),
        column("STATE", state),
        column("ADDRESS", |member| member.address.to_string()),
        column("ZONE", |member| member.zone.clone()),
        column("SINCE", |member| ago(member.since)),
        wide_column("ID", |member| member.id.to_string()),
        wide_column("GENERATION", |member| member.generation.to_string()),
        wide_column("VERSION", |member| member.version.clone()),
        wide_column("LOAD", load),
        wide_column("CERTIFICATE", |member| certificate(member, validity)),
        wide_column("ISSUER", |member| certificate(member, |details| details.issuer.clone())),
        wide_column("EPHEMERAL", |member| certificate(member, |details| ephemeral(details.ephemeral_seconds))),
        wide_column("THIS", |member| yes_no(member.this)),
        wide_column("SERVICES", |member| certificate(member, services)),
    ],
    name: |member| member.name.clone(),
    empty: "no members",
};

fn certificate(member: &MemberReport, field: fn(&CertificateReport) -> String) -> String {
    member.certificate.as_ref().map_or_default(field)
}

fn validity(certificate: &CertificateReport) -> String {
    // Agents report this time for a certificate that they refuse.
    if certificate.not_after == jiff::Timestamp::UNIX_EPOCH {
        return "refused".to_owned();
    }
    time_and_remaining(certificate.not_after)
}

fn ephemeral(seconds: Option<u64>) -> String {
    seconds.map_or_default(|seconds| duration::short(Duration::from_secs(seconds)))
}

fn services(certificate: &CertificateReport) -> String {
    let names: Vec<String> = certificate.services.iter().map(ServicePattern::short).collect();
    short_list(&names, MAX_SERVICES)
}

fn state(member: &MemberReport) -> String {
    if member.flaky { format!("{}, flaky", member.state) } else { member.state.to_string() }
}

fn load(member: &MemberReport) -> String {
    let load = &member.load;
    let mut text = format!("{} requests, {}% cpu", load.in_flight, load.cpu_permille / 10);
    for (number, word) in [(load.overload, "overload"), (load.unhealthy, "unhealthy")] {
        if number > 0 {
            let _ = write!(text, ", {word} {number}");
        }
    }
    text
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let client = global.client();
    if !arguments.watch {
        let members = filter_by_names(client.members().await?, &arguments.members, "member", is_named)?;
        return LISTING.print(global.output, &members);
    }

    let mut known = BTreeMap::new();

    // Only the first batch of rows gets the column titles.
    let mut titles = true;
    let mut version = None;
    let mut widths = Vec::new();
    loop {
        let report = client.members_after(version).await?;
        version = Some(report.version);

        let mut changed = changes(&mut known, report.members);
        let names = &arguments.members;
        changed.retain(|member| names.is_empty() || names.iter().any(|name| is_named(member, name)));
        if !changed.is_empty() {
            show(global.output, &changed, titles, &mut widths)?;
            titles = false;
        }
    }
}

pub(super) fn is_named(member: &MemberReport, name: &str) -> bool {
    member.name == name || member.id.to_string() == name
}

/// The members that are new, changed or gone. Members that are gone get the state `forgotten`.
// Returns the members that are new, changed or gone, and updates `known`. Members that are gone get the state `forgotten`.
fn changes(known: &mut BTreeMap<NodeId, MemberReport>, members: Vec<MemberReport>) -> Vec<MemberReport> {
    let current: BTreeMap<NodeId, MemberReport> = members.into_iter().map(|member| (member.id, member)).collect();
    let mut changed: Vec<MemberReport> = current
        .values()
        .filter(|member| known.get(&member.id).is_none_or(|before| !is_unchanged(before, member)))
        .cloned()
        .collect();
    let gone = known.values().filter(|member| !current.contains_key(&member.id));
    changed.extend(gone.map(|member| MemberReport { state: MemberState::Forgotten, ..member.clone() }));

    *known = current;
    changed
}

/// Compares two reports without their load, which changes constantly. `since` is computed for each response, and varies
/// slightly.
fn is_unchanged(before: &MemberReport, member: &MemberReport) -> bool {
    let apart = before.since.duration_since(member.since).abs();
    let since = if apart < SAME_TIME { member.since } else { before.since };
    MemberReport { load: member.load, since, ..before.clone() } == *member
}

fn show(format: Format, changed: &[MemberReport], titles: bool, widths: &mut Vec<u16>) -> Result<(), Failure> {
    match format {
        Format::Table | Format::Wide => Ok(write_stdout(&LISTING.continue_table(format, changed, titles, widths))?),
        // One JSON document per line, so that readers can stream.
        Format::Json => {
            let line = |member| serde_json::to_string(member).map_or_default(|line| line + "\n");
            Ok(write_stdout(&changed.iter().map(line).collect::<String>())?)
        }
        Format::Yaml => changed.iter().try_for_each(|member| {
            write_stdout("---\n")?;
            print_document(format, member)
        }),
        Format::Name => LISTING.print(format, changed),
    }
}

#[derive(Debug, Args)]
pub(super) struct ForceLeaveArguments {
    /// Name or id of the member
    member: String,
    /// Remove it from the list of members, too
    #[arg(long)]
    prune: bool,
}

pub(super) async fn force_leave(global: &Global, arguments: &ForceLeaveArguments) -> Result<(), Failure> {
    let missing = global.client().missing_members().await?;
    let member = global.client().force_leave(&arguments.member, arguments.prune).await?;
    if missing.iter().any(|other| other.id == member.id) {
        let message = format!("only this host forgets {}, which it has not seen since its start", member.name);
        let hint = "repeat the command on hosts where `starling check` names it";
        output::report(&Finding::warning(message).with_hint(hint));
    }

    let value = json!({ "name": member.name, "id": member.id, "state": member.state, "pruned": arguments.prune });
    let done = if arguments.prune { "not listed any more" } else { "counts as left" };
    print_result(
        global.output,
        &member.name,
        &value,
        &[("member", format!("{} ({})", member.name, member.id)), ("done", done.to_owned())],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u8, state: &str) -> MemberReport {
        MemberReport {
            name: format!("node-{id}"),
            id: NodeId::from_bytes([id; 16]),
            address: "10.0.0.1:7947".parse().unwrap(),
            zone: String::new(),
            state: state.into(),
            generation: starling_proto::Generation(1),
            since: jiff::Timestamp::UNIX_EPOCH,
            version: String::new(),
            load: starling_admin::LoadReport::default(),
            flaky: false,
            this: false,
            certificate: None,
        }
    }

    #[test]
    fn watch_shows_new_changed_and_removed_members() {
        let mut known = BTreeMap::new();
        let lines = |changed: Vec<MemberReport>| {
            changed.into_iter().map(|member| format!("{} {}", member.name, member.state)).collect::<Vec<_>>()
        };
        let first = changes(&mut known, vec![member(1, "alive"), member(2, "alive")]);
        assert_eq!(lines(first), ["node-1 alive", "node-2 alive"]);
        assert!(changes(&mut known, vec![member(1, "alive"), member(2, "alive")]).is_empty());
        let busy = starling_admin::LoadReport { in_flight: 7, ..Default::default() };
        let since = jiff::Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_millis(900);
        let busier = MemberReport { load: busy, since, ..member(1, "alive") };
        assert!(changes(&mut known, vec![busier, member(2, "alive")]).is_empty());
        let second = changes(&mut known, vec![member(2, "down"), member(3, "alive")]);
        assert_eq!(lines(second), ["node-2 down", "node-3 alive", "node-1 forgotten"]);
    }
}
