//! `starling check --production`: the steps of "Before production" that a mesh still lacks.

use std::collections::BTreeSet;

use starling_admin::{CheckReport, Client, ClientError, ExposureReport, HomeReport, MemberReport};
use starling_apply::links::links_of;
use starling_apply::store_of;
use starling_documents::{DefaultAction, MeshLink, MeshSpec};
use starling_proto::{NodeId, POD_SUFFIX, ServiceName, ServicePattern, joined, short_list};
use starling_routes::origin;

use crate::args::Global;
use crate::members::{is_up, query_members};

const MIN_ENROLLERS: usize = 2;
/// Maximum number of names in one result.
const MAX_NAMES: usize = 10;

/// The state of the mesh that the checks evaluate.
struct Facts {
    mesh: Option<MeshSpec>,
    links: Vec<MeshLink>,
    /// The members that are not revoked.
    members: Vec<MemberReport>,
    /// The services that each node offers.
    offered: BTreeSet<(String, ServiceName)>,
    /// The report of each host that is up, or why there is none.
    hosts: Vec<(String, Result<ExposureReport, NoReport>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NoReport {
    NoKey,
    NoResponse,
}

pub(super) async fn check(global: &Global) -> Result<Vec<CheckReport>, ClientError> {
    let client = global.client();
    let store = store_of(&client.signed_documents().await?).ok();
    let revoked = store.as_ref().map_or_default(starling_documents::Store::revocations);
    let mut members = client.members().await?;
    members.retain(|member| !revoked.has_key(member.id));

    let facts = Facts {
        links: links_of(store.as_ref(), &[]),
        mesh: store.and_then(|store| Some(store.mesh()?.spec.clone())),
        offered: client.ports().await?.into_iter().map(|port| (port.node, port.service)).collect(),
        hosts: query_hosts(global, &client, &members).await,
        members,
    };
    let mut reports = evaluate(&facts);
    reports.extend(undeclared_homes(&client.homes().await?));
    Ok(reports)
}

/// Notes each service whose containers or pods have storage and no declared home. That does not fail the check.
fn undeclared_homes(homes: &[HomeReport]) -> impl Iterator<Item = CheckReport> {
    homes.iter().filter(|home| home.undeclared_storage).map(|HomeReport { service, places, .. }| {
        let places: Vec<String> = places.iter().map(ToString::to_string).collect();
        let places = if places.is_empty() { "PLACE".to_owned() } else { places.join(" ") };

        let command = format!("`starling home {service} {places} --dir CA`, or `--anywhere` if any instance may serve");
        CheckReport::warning("homes", format!("{service} has storage, but no declared home"), command)
    })
}

async fn query_hosts(
    global: &Global,
    client: &Client,
    members: &[MemberReport],
) -> Vec<(String, Result<ExposureReport, NoReport>)> {
    let hosts = members.iter().filter(|member| is_up(member) && is_host(member)).cloned();
    let classify = |result: Result<_, ClientError>| result.map_err(|_| NoReport::NoResponse);

    let Some(key) = &global.remote_key else {
        let own = classify(client.exposure().await);
        return hosts.map(|host| (host.name, if host.this { own.clone() } else { Err(NoReport::NoKey) })).collect();
    };
    let reports = query_members(client, &key.0, hosts, |client| async move { client.exposure().await }).await;
    reports.into_iter().map(|(host, result)| (host.name, classify(result))).collect()
}

/// Whether a member is a host, not a pod.
///
/// Pods are not checked: a pod gets its services from its service account, and policies guard its ports.
fn is_host(member: &MemberReport) -> bool {
    !member.name.ends_with(POD_SUFFIX)
}

fn evaluate(facts: &Facts) -> Vec<CheckReport> {
    // Each entry has the name of a check, its remaining steps, and the text to show if none remain.
    let checks = [
        ("ca-directory", ca_directory(facts), "on none of the checked hosts"),
        ("redundancy", redundancy(facts), "at least two enrollers are up"),
        ("rights", rights(facts), "no host but an enroller may run any service"),
        ("default", default(facts), "calls need a policy"),
        ("open-ports", open_ports(facts), "none on the checked hosts"),
        ("coverage", coverage(facts), "all hosts that are up were checked"),
    ];

    let mut reports = Vec::new();
    for (check, steps, done) in checks {
        if steps.is_empty() {
            reports.push(CheckReport::ok(check, done));
        }
        reports.extend(steps.into_iter().map(|(found, command)| CheckReport::failed(check, found, command)));
    }
    reports
}

/// The remaining steps: each is a finding and the command that fixes it.
type Steps = Vec<(String, String)>;

fn ca_directory(facts: &Facts) -> Steps {
    let step = |(host, report): (&String, &ExposureReport)| {
        let dir = report.ca_directory.as_ref()?;
        let command = format!("copy it to a safe machine, and then run `sudo rm -r {dir}` on {host}");
        Some((format!("{host} has {dir}, which controls the mesh"), command))
    };
    facts.reports().filter_map(step).collect()
}

fn redundancy(facts: &Facts) -> Steps {
    let enrollers = facts.enrollers();
    let (up, others): (Vec<_>, Vec<_>) =
        facts.members.iter().filter(|member| is_up(member)).partition(|member| enrollers.contains(&member.id));
    if up.len() >= MIN_ENROLLERS {
        return Vec::new();
    }

    let host = others.into_iter().find(|member| is_host(member)).map_or("HOST", |member| &member.name);
    let found = format!("enrollers that are up: {}; without one, certificates expire within days", up.len());
    vec![(found, format!("`starling --admin ssh://{host} ca enroller --service '*/*' --dir CA`"))]
}

fn rights(facts: &Facts) -> Steps {
    let enrollers = facts.enrollers();
    let is_unlimited = |member: &&MemberReport| {
        let may_run_all =
            member.certificate.iter().flat_map(|certificate| &certificate.services).any(ServicePattern::is_any)
                || facts.reports().any(|(host, report)| *host == member.name && report.may_run_any_service);
        may_run_all && is_host(member) && !enrollers.contains(&member.id)
    };

    let step = |MemberReport { name, .. }: &MemberReport| {
        // A gateway needs the whole pattern of each of its links, which covers the imports.
        let own =
            facts.offered.iter().filter(|(node, service)| node == name && origin(&facts.links, service).is_none());
        let mut options: Vec<String> = own.map(|(_, service)| format!("--service {service}")).collect();
        let links = facts.links.iter().filter(|link| link.lists_gateway(name));
        options.extend(links.map(|link| format!("--service '{}'", link.name.pattern().short())));
        let options = if options.is_empty() { "--service SERVICE".to_owned() } else { options.join(" ") };
        let command = format!(
            "`starling token create --name {name} {options} --dir CA | ssh {name} sudo starling join - --start`"
        );
        (format!("{name} may run and call as any service"), command)
    };
    facts.members.iter().filter(is_unlimited).map(step).collect()
}

fn default(facts: &Facts) -> Steps {
    let mut steps = Vec::new();
    if facts.mesh.as_ref().is_none_or(|mesh| mesh.authorization.default != DefaultAction::Deny) {
        let command = "`starling plan --default deny --key CA/admin.key`, then `starling policy default deny --dir CA`";
        steps.push(("calls to services without a policy are allowed".to_owned(), command.to_owned()));
    }
    if facts.mesh.as_ref().is_some_and(|mesh| !mesh.all_ports) {
        let command =
            "`starling plan --ports enforce --key CA/admin.key`, then `starling policy ports enforce --dir CA`";
        steps.push(("policies only audit the other ways to further ports".to_owned(), command.to_owned()));
    }
    steps
}

fn open_ports(facts: &Facts) -> Steps {
    let step = |(host, report): (&String, &ExposureReport)| {
        let named = joined(report.open_ports.iter().map(|open| format!("{} (port {})", open.service, open.port)));
        let ports: BTreeSet<u16> = report.open_ports.iter().map(|open| open.port).collect();
        let options: Vec<String> = ports.iter().map(|port| format!("--shut {port}")).collect();

        let command =
            format!("on {host}: `sudo starling capture install {}`, unless it has direct callers", options.join(" "));
        (format!("other machines can reach {named} on {host} around the mesh"), command)
    };
    facts.reports().filter(|(_, report)| !report.open_ports.is_empty()).map(step).collect()
}

fn coverage(facts: &Facts) -> Steps {
    let step = |(cause, command): (NoReport, &str)| {
        let hosts = facts.hosts.iter().filter(|(_, report)| *report == Err(cause));
        let names: Vec<&str> = hosts.map(|(host, _)| host.as_str()).collect();
        (!names.is_empty()).then(|| (format!("not checked: {}", short_list(&names, MAX_NAMES)), command.to_owned()))
    };

    let causes = [
        (NoReport::NoKey, "add `--key CA/admin.key`, or the key of an auditor"),
        (
            NoReport::NoResponse,
            "`starling --remote HOST --key FILE status` shows why; only the owner and auditors may read them",
        ),
    ];
    causes.into_iter().filter_map(step).collect()
}

impl Facts {
    fn enrollers(&self) -> BTreeSet<NodeId> {
        self.mesh.iter().flat_map(MeshSpec::enrollers).map(|(_, entry)| entry.gossip_key.id()).collect()
    }

    fn reports(&self) -> impl Iterator<Item = (&String, &ExposureReport)> {
        self.hosts.iter().filter_map(|(host, report)| Some((host, report.as_ref().ok()?)))
    }
}
