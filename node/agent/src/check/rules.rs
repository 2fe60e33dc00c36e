//! The results and hints of `starling check`, as functions of the collected facts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use starling_admin::{CheckReport, CheckState};
use starling_documents::{DocumentName, MeshDocument, Store};
use starling_identity::{Refusal, RefusedCertificate};
use starling_membership::{
    ConnectivityReport, Diagnostic, DiagnosticKind, JoinAttempt, JoinOutcome, LostVersion, RefusalCode,
};
use starling_policy::Policies;
use starling_proto::{Finding, ServiceName, Severity};
use starling_proxy::NonHttpClients;

use super::connectivity;
use super::enrollment::REISSUE_HINT;
use crate::certificates::Certificate;
use crate::name_list::list;
use crate::state::Faults;

const DUPLICATE_KEY_HINT: &str =
    "give the copy its own name and key: `starling join --force` with a new token, or `starling ca issue --name NAME`";
const DUPLICATE_NAME_HINT: &str = "give one of them another name: `starling join --force` with a new token, or `starling ca issue \
                                   --name NAME`; a name is free once its node is down";
const UNREACHABLE_SEED_HINT: &str = "is that agent running, and is UDP to its mesh.quic_port (7947) open? The first node of a mesh is alone until the next one starts";
const IPV6_SEED_HINT: &str = "this node uses IPv6, and all nodes need the same address family: is mesh.advertise of that host an IPv6 address? is its agent running, and is UDP to its mesh.quic_port (7947) open?";
const OTHER_FAMILY_HINT: &str =
    "all nodes need the same address family: write mesh.seeds and mesh.advertise both as IPv4 or both as IPv6";

/// Ports of local programs that refuse connections, each as `SERVICE at ADDRESS`.
#[derive(Default)]
pub(super) struct ClosedPorts {
    pub(super) needed: Vec<String>,
    /// Further ports without a health check or recent calls. In some clusters, only the leader opens a port.
    pub(super) unused: Vec<String>,
}

/// Input of the checks.
pub(super) struct Facts {
    pub(super) live: Result<(), String>,
    pub(super) ready: Result<(), String>,
    /// Faults of the last ten minutes.
    pub(super) faults: Faults,
    pub(super) certificates: Vec<Certificate>,
    pub(super) members: MemberCounts,
    pub(super) diagnostics: Vec<Diagnostic>,
    /// The node has other seeds than itself, and no other member is up.
    pub(super) alone: bool,
    pub(super) refuses_outdated_nodes: bool,
    pub(super) join_attempts: Vec<JoinAttempt>,
    /// Nodes whose certificates this node refuses.
    pub(super) untrusted: Vec<UntrustedNode>,
    pub(super) unavailable: Vec<UnavailableService>,
    /// Number of services in the mesh.
    pub(super) known: usize,
    /// Number of local services.
    pub(super) offered: usize,
    pub(super) closed: ClosedPorts,
    /// HTTP services whose clients send another protocol.
    pub(super) non_http_services: Vec<String>,
    /// The limit of open files, if it was reached recently.
    pub(super) fd_limit: Option<u64>,
    /// Gossip address of this node.
    pub(super) gossip: SocketAddr,
    /// Names of the members that are reached over TCP only.
    pub(super) by_tcp: Vec<String>,
    /// Why the access log cannot be written.
    pub(super) access_log: Option<String>,
    pub(super) connectivity: ConnectivityReport,
}

#[derive(Default)]
pub(super) struct MemberCounts {
    pub(super) listed: usize,
    /// Other members that are up now; the probes may have started earlier.
    pub(super) up: usize,
    pub(super) down: Vec<String>,
    /// Members that are down and revoked. `down` does not include them.
    pub(super) revoked: Vec<String>,
    /// Members of the last run that have not returned, with their addresses.
    pub(super) missing: Vec<String>,
}

/// Returns one or more results for each check.
pub(super) fn evaluate(facts: &Facts) -> Vec<CheckReport> {
    let mut reports = vec![gossip_loop(facts), ready(facts)];
    reports.extend(certificates(&facts.certificates, SystemTime::now()));
    reports.extend([disk(facts), queues(facts)]);
    reports.extend(diagnostics(facts));
    // With outdated nodes, the check `releases` explains why this one is alone.
    reports.extend(seeds(&facts.join_attempts, facts.alone && !facts.refuses_outdated_nodes, facts.gossip));
    let is_revoked =
        |node: &UntrustedNode| node.member.as_ref().is_some_and(|name| facts.members.revoked.contains(name));
    reports.extend(facts.untrusted.iter().filter(|node| !is_revoked(node)).map(|node| node.report(facts.alone)));
    reports.extend(members(facts));
    reports.extend(revoked_members(&facts.members.revoked));
    reports.extend(missing_members(&facts.members.missing));
    reports.push(services(facts));
    reports.push(endpoints(&facts.unavailable, facts.known));
    reports.extend(protocol(facts));
    reports.extend(files(facts));
    reports.extend(capture(facts));
    reports.extend(access_log(facts));
    reports.extend(carrier(facts));
    reports.push(CheckReport::ok("handshake", "X25519MLKEM768, which withstands quantum computers"));
    reports.extend(connectivity::evaluate(&facts.connectivity, facts.gossip, facts.members.up));

    // A failure of the `names` check hides its passing result.
    let names_fail = reports.iter().any(|report| report.check == "names" && report.state == CheckState::Failed);
    reports.retain(|report| !names_fail || report.check != "names" || report.state != CheckState::Ok);
    reports
}

fn gossip_loop(facts: &Facts) -> CheckReport {
    let Faults { stalls, stalled_ms, pauses, .. } = facts.faults;
    let hint = "the main thread is blocked, or the host is overloaded: see the agent's log";
    match &facts.live {
        Err(reason) => CheckReport::failed("loop", reason, hint),
        Ok(()) if stalls > 0 => {
            let seconds = Duration::from_millis(stalled_ms).as_secs_f64();
            let found = format!("running; was blocked {stalls} times in the last 10 minutes, {seconds:.1} s in total");
            CheckReport::warning("loop", found, hint)
        }
        Ok(()) if pauses > 0 => {
            let found =
                format!("running; the process was paused {pauses} times for over a second in the last 10 minutes");
            CheckReport::warning("loop", found, "the host was suspended, or gives the agent too little CPU time")
        }
        Ok(()) => CheckReport::ok("loop", "running"),
    }
}

fn ready(facts: &Facts) -> CheckReport {
    match &facts.ready {
        Ok(()) => CheckReport::ok("ready", "yes"),
        Err(reason) => CheckReport::failed("ready", reason, "`starling status` shows details"),
    }
}

/// One result for each certificate that expires soon or is invalid; otherwise one for all.
fn certificates(all: &[Certificate], now: SystemTime) -> Vec<CheckReport> {
    let findings = all.iter().filter_map(|certificate| certificate.finding(now));
    let reports: Vec<_> = findings
        .map(|Finding { severity, message, hint, .. }| {
            let state = if severity == Severity::Error { CheckState::Failed } else { CheckState::Warning };
            CheckReport::new("certificate", state, message, hint)
        })
        .collect();
    if !reports.is_empty() {
        return reports;
    }
    let first = all.iter().filter_map(|certificate| certificate.file.not_after.duration_since(now).ok()).min();
    vec![CheckReport::ok("certificate", format!("valid for {} days", first.unwrap_or_default().as_secs() / 86_400))]
}

fn disk(facts: &Facts) -> CheckReport {
    match facts.faults.writes_failed {
        0 => CheckReport::ok("disk", "node.data_dir is writable"),
        count => {
            let found = format!("{count} writes to node.data_dir failed in the last 10 minutes");
            CheckReport::failed("disk", found, "is it full, or read-only? the agent's log names the file")
        }
    }
}

fn queues(facts: &Facts) -> CheckReport {
    let lost = [
        ("commands", facts.faults.commands_dropped),
        ("dials", facts.faults.dials_dropped),
        ("datagrams", facts.faults.datagrams_dropped),
    ];
    let lost: Vec<String> =
        lost.iter().filter(|(_, count)| *count > 0).map(|(what, count)| format!("{count} {what}")).collect();
    if lost.is_empty() {
        return CheckReport::ok("queues", "nothing was dropped in the last 10 minutes");
    }
    let found = format!("dropped in the last 10 minutes because a queue was full: {}", lost.join(", "));
    let hint = "the host is or was overloaded; watch starling_gossip_*_dropped_total";
    CheckReport::warning("queues", found, hint)
}

fn diagnostics(facts: &Facts) -> Vec<CheckReport> {
    let is_duplicate = |kind| matches!(kind, DiagnosticKind::DuplicateName | DiagnosticKind::DuplicateKey);
    let duplicate_key = connectivity::duplicate_key(&facts.connectivity);
    // The current probe replaces earlier diagnostics.
    let recent = facts
        .diagnostics
        .iter()
        .filter(|diagnostic| duplicate_key.is_none() || diagnostic.kind != DiagnosticKind::DuplicateKey);
    let mut reports: Vec<CheckReport> = recent.map(diagnostic).collect();
    if let Some(found) = duplicate_key {
        reports.insert(0, CheckReport::failed("names", found, DUPLICATE_KEY_HINT));
    } else if !facts.diagnostics.iter().any(|diagnostic| is_duplicate(diagnostic.kind)) {
        reports.insert(0, CheckReport::ok("names", "no two nodes with one name or one key were seen"));
    }
    reports
}

fn diagnostic(diagnostic: &Diagnostic) -> CheckReport {
    let (check, state, hint) = match diagnostic.kind {
        DiagnosticKind::DuplicateName => ("names", CheckState::Failed, DUPLICATE_NAME_HINT),
        DiagnosticKind::DuplicateKey => ("names", CheckState::Failed, DUPLICATE_KEY_HINT),
        DiagnosticKind::MemberLimit => ("members", CheckState::Failed, "start no more nodes, or make a second mesh"),
        DiagnosticKind::GenerationTooLow => (
            "clock",
            CheckState::Warning,
            "was the clock set back, or node.data_dir lost? run a time service such as chrony",
        ),
        DiagnosticKind::ProtocolViolation => {
            ("members", CheckState::Failed, "stop that node and inspect it: its key or its host may be compromised")
        }
        DiagnosticKind::JoinRefused => ("joins", CheckState::Warning, "inspect that node"),
    };
    let found = match diagnostic.count {
        1 => diagnostic.text.clone(),
        count => format!("{} ({count} times)", diagnostic.text),
    };
    CheckReport::new(check, state, found, hint)
}

/// Reports the members that are down. Those that are down because of their certificates are reported separately.
fn members(facts: &Facts) -> Option<CheckReport> {
    let MemberCounts { listed, down, revoked, missing, .. } = &facts.members;
    if down.is_empty() && revoked.is_empty() && missing.is_empty() {
        return Some(CheckReport::ok("members", format!("{listed} listed, none down")));
    }
    let is_untrusted = |name: &String| facts.untrusted.iter().any(|node| node.member.as_ref() == Some(name));
    let down: Vec<String> = down.iter().filter(|name| !is_untrusted(name)).cloned().collect();
    if down.is_empty() {
        return None;
    }
    let found = format!("{} of {listed} down: {}", down.len(), list(&down));
    let hint = "start their agents; `starling force-leave NAME` for one that will not come back";
    Some(CheckReport::warning("members", found, hint))
}

fn revoked_members(revoked: &[String]) -> Option<CheckReport> {
    let found = format!("revoked, and listed as down: {}", list(revoked));
    let hint = "stop their agents, and remove them from the list: `starling force-leave --prune NAME`";
    (!revoked.is_empty()).then(|| CheckReport::warning("members", found, hint))
}

fn missing_members(missing: &[String]) -> Option<CheckReport> {
    let found = format!("members before this agent started, and not seen since: {}", list(missing));
    let hint = "start their agents; `starling force-leave NAME` on this host for one that will not come back";
    (!missing.is_empty()).then(|| CheckReport::warning("members", found, hint))
}

fn services(facts: &Facts) -> CheckReport {
    let Facts { offered, closed: ClosedPorts { needed, unused }, .. } = facts;
    if *offered == 0 {
        return CheckReport::ok("services", "this node offers none");
    }
    if needed.is_empty() {
        let open = offered.saturating_sub(unused.len());
        let rest = if unused.is_empty() { String::new() } else { format!("; closed: {}", list(unused)) };
        return CheckReport::ok("services", format!("{open} of {offered} offered here accept connections{rest}"));
    }
    let found = format!("{} of {offered} offered here refuse connections: {}", needed.len(), list(needed));
    let hint = "start the program behind it, or correct service.address; in a container, it must listen on 0.0.0.0";
    CheckReport::warning("services", found, hint)
}

fn protocol(facts: &Facts) -> Option<CheckReport> {
    let found = format!("clients here do not speak HTTP to {}", list(&facts.non_http_services));
    (!facts.non_http_services.is_empty()).then(|| CheckReport::warning("protocol", found, NonHttpClients::HINT))
}

fn files(facts: &Facts) -> Option<CheckReport> {
    let limit = facts.fd_limit?;
    let found = format!("connections had to wait or were dropped: the agent may open {limit} files");
    let hint = "raise LimitNOFILE= in its unit, or `ulimit -n`; or close idle connections of local programs";
    Some(CheckReport::warning("files", found, hint))
}

/// Reports failures only: most hosts capture nothing except virtual IPs.
fn capture(facts: &Facts) -> Option<CheckReport> {
    let found = format!("the redirect looped {} of this node's own connections back to it", facts.faults.looped);
    let hint = "run `starling capture install` again with --agent-user USER, the user that the agent runs as, or give the agent CAP_NET_ADMIN";
    (facts.faults.looped > 0).then(|| CheckReport::failed("capture", found, hint))
}

/// Only a warning: requests are still served.
fn access_log(facts: &Facts) -> Option<CheckReport> {
    let hint = "is the disk full, or the file read-only? logging resumes once it is writable";
    let found = facts.access_log.as_ref()?;
    Some(CheckReport::warning("access-log", found, hint))
}

/// Reports members that are reached over TCP only. This is only a warning: TCP works, but costs more CPU, and gossip needs
/// UDP anyway.
fn carrier(facts: &Facts) -> Option<CheckReport> {
    let restarts =
        |name: &String| facts.connectivity.members.iter().any(|member| member.restarts && member.name == *name);
    let by_tcp: Vec<String> = facts.by_tcp.iter().filter(|name| !restarts(name)).cloned().collect();
    let found = format!("{} members are reached over TCP only: {}", by_tcp.len(), list(&by_tcp));
    let hint = "allow UDP to their mesh.quic_port, on both hosts and between them; QUIC is retried automatically";
    (!by_tcp.is_empty()).then(|| CheckReport::warning("carrier", found, hint))
}

/// Checks the last join attempt at each seed. `alone`: the node has seeds, and no other member is up. `own`: an
/// address of this node.
fn seeds(join_attempts: &[JoinAttempt], alone: bool, own: SocketAddr) -> Vec<CheckReport> {
    let mut reports: Vec<CheckReport> =
        join_attempts.iter().filter_map(|attempt| seed_result(attempt, alone, own)).collect();
    let is_untrusted = |attempt: &JoinAttempt| matches!(attempt.outcome, JoinOutcome::Untrusted(_));
    if reports.is_empty() && alone && !join_attempts.iter().any(is_untrusted) {
        // No attempt has finished yet, or all seeds were reached and then lost.
        let found = "no seed responds and no other member is up";
        reports.push(CheckReport::failed("seeds", found, UNREACHABLE_SEED_HINT));
    }

    if alone && let Some(first) = reports.first_mut() {
        first.found.push_str("; this node is alone");
    }
    if reports.is_empty() {
        reports.push(CheckReport::ok("seeds", "none refuses this node"));
    }
    reports
}

fn seed_result(attempt: &JoinAttempt, alone: bool, own: SocketAddr) -> Option<CheckReport> {
    let JoinAttempt { seed, address, outcome, .. } = attempt;
    let at = address.map(|address| address.to_string()).filter(|address| address != seed);
    let seed = at.map_or_else(|| seed.clone(), |at| format!("{seed} ({at})"));
    match outcome {
        // Untrusted certificates are reported separately.
        JoinOutcome::Admitted | JoinOutcome::Untrusted(_) => None,
        JoinOutcome::Refused { code, detail } => {
            // Use the same check name as the other node does.
            let is_name = matches!(code, RefusalCode::NameTaken | RefusalCode::KeyTaken);
            let check = if is_name { "names" } else { "seeds" };
            // If others are up, this node has joined anyway.
            let state = if is_name || alone { CheckState::Failed } else { CheckState::Warning };
            Some(CheckReport::new(check, state, format!("{seed} refuses this node: {detail}"), refusal_hint(*code)))
        }
        JoinOutcome::Unreachable(reason) => {
            // If others are up, this node needs the seed only after a network partition.
            let state = if alone { CheckState::Failed } else { CheckState::Warning };
            let hint = if address.is_some_and(|address| address.is_ipv4() != own.is_ipv4()) {
                OTHER_FAMILY_HINT
            } else if own.is_ipv6() {
                // A host with both families listens on one only, which is usually IPv4.
                IPV6_SEED_HINT
            } else {
                UNREACHABLE_SEED_HINT
            };
            Some(CheckReport::new("seeds", state, format!("{seed} does not respond: {reason}"), hint))
        }
    }
}

const fn refusal_hint(code: RefusalCode) -> &'static str {
    match code {
        RefusalCode::NameTaken => DUPLICATE_NAME_HINT,
        RefusalCode::KeyTaken => {
            "on a copy of another host, run `starling join --force` with a token for a new name; else restore gossip.key"
        }
        RefusalCode::MemberLimit => "start no more nodes, or make a second mesh",
        RefusalCode::Outdated => "stop this agent, install the release of the other hosts, and start it again",
        RefusalCode::CertificateExpired => REISSUE_HINT,
        RefusalCode::Revoked => CheckReport::REVOKED_HINT,
        RefusalCode::Other => "were both identities made by the same `starling ca init`? is mesh.seeds right?",
    }
}

/// A node that responded with a certificate that this node refuses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UntrustedNode {
    /// Node name, if the node is a member.
    member: Option<String>,
    /// The node's address, or else the seed.
    at: String,
    refused: RefusedCertificate,
}

impl UntrustedNode {
    /// Lists each node once, even if several seeds resolve to it. `down`: names of down members by QUIC address.
    pub(super) fn find(join_attempts: &[JoinAttempt], down: &BTreeMap<SocketAddr, String>) -> Vec<Self> {
        let mut found = BTreeMap::new();
        for JoinAttempt { seed, address, outcome, .. } in join_attempts {
            if let JoinOutcome::Untrusted(refused) = outcome {
                let member = address.and_then(|address| down.get(&address)).cloned();
                let at = address.map_or_else(|| seed.clone(), |address| address.to_string());
                found.entry(at.clone()).or_insert(Self { member, at, refused: refused.clone() });
            }
        }
        found.into_values().collect()
    }

    fn report(&self, alone: bool) -> CheckReport {
        let Self { member, at, refused } = self;
        let node = member.as_ref().map_or_else(|| at.clone(), |name| format!("{name} ({at})"));
        let renew = "renew it: `starling ca issue --force`, then `starling reload` on that host";
        let (state, found, hint) = match refused.reason {
            Refusal::Expired => {
                (CheckState::Warning, format!("the certificate of {node} has expired"), REISSUE_HINT.to_owned())
            }
            Refusal::Revoked => {
                let hint =
                    "stop that agent, and remove it from mesh.seeds; it can join again with a new token".to_owned();
                (CheckState::Warning, format!("{node} is revoked"), hint)
            }
            Refusal::NotYetValid => {
                let hint = "set the clocks of both hosts: run a time service such as chrony on every host".to_owned();
                (CheckState::Warning, format!("the certificate of {node} is not valid yet"), hint)
            }
            Refusal::UnknownIssuer if refused.is_of_removed_authority() => {
                let hint = "run `starling join --force` with a new token on that host".to_owned();
                (CheckState::Warning, format!("the certificate of {node} is refused: {}", refused.detail), hint)
            }
            Refusal::UnknownIssuer | Refusal::WrongTrustDomain => {
                let state = if alone { CheckState::Failed } else { CheckState::Warning };
                let hint = "were both identities made by the same `starling ca init`? is mesh.seeds right?".to_owned();
                (state, format!("{node} has the certificate of another mesh"), hint)
            }
            _ => {
                let found = format!("the certificate of {node} cannot be used: {}", refused.detail);
                (CheckState::Warning, found, renew.to_owned())
            }
        };
        let (check, end) = if member.is_some() { ("members", ", so that it counts as down") } else { ("seeds", "") };
        CheckReport::new(check, state, found + end, hint)
    }
}

/// A service that requests of this node cannot reach, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UnavailableService {
    pub(super) service: ServiceName,
    pub(super) reason: String,
}

/// Reports services without a usable endpoint. This is only a warning, because the cause may be on other nodes.
fn endpoints(unavailable: &[UnavailableService], known: usize) -> CheckReport {
    if unavailable.is_empty() {
        return CheckReport::ok("endpoints", format!("each of {known} services has a usable endpoint"));
    }
    let names: Vec<String> = unavailable.iter().map(|entry| format!("{} ({})", entry.service, entry.reason)).collect();
    let found = format!("services without a usable endpoint: {}", list(&names));
    let hint = "`starling why SERVICE` shows details; start the program or the agent on the nodes that are named, or see the program's log";
    CheckReport::warning("endpoints", found, hint)
}

/// Checks for conflicting or unreadable documents. `is_relevant` selects the documents whose conflicts matter.
pub(super) fn documents(
    (store, lost): (&Store, &[LostVersion]),
    is_relevant: impl Fn(&DocumentName) -> bool,
    policies: &Policies,
) -> Vec<CheckReport> {
    let lost = lost.iter().filter(|version| is_relevant(&version.name));
    let lost: Vec<String> = lost.map(|version| format!("{} (revision {})", version.name, version.revision)).collect();

    let mesh = (store.mesh_conflicts() > 0).then(|| MeshDocument::name().to_string());
    let conflicts = store.conflicts().map(|found| found.document.name());
    let conflicts = conflicts.filter(|name| is_relevant(name)).map(ToString::to_string);
    let conflicts: Vec<String> = mesh.into_iter().chain(conflicts).collect();

    let unread =
        policies.unreadable().map(|(policy, problem)| format!("{}/{}: {problem}", policy.namespace, policy.name));
    let unread: Vec<String> = unread.collect();

    let line = |state, what: &str, names: &[String], hint: &str| {
        (!names.is_empty()).then(|| CheckReport::new("documents", state, format!("{what} {}", list(names)), hint))
    };
    let conflict_hint = "`starling get KIND -o yaml` shows the version in effect; apply the correct one. For the Mesh document, any `starling admin` command resolves the conflict";
    let unread_hint =
        "upgrade this host, or apply a corrected policy: until then it denies all requests that the policy might match";
    let lost_hint = "another version was signed at the same time; apply yours again if it is still correct";
    let lines = [
        line(CheckState::Warning, "administrators contradict each other about", &conflicts, conflict_hint),
        line(CheckState::Warning, "lost to another version of the same key:", &lost, lost_hint),
        line(CheckState::Failed, "this version cannot read all of", &unread, unread_hint),
    ];
    lines.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use starling_connection::edge::CertificateFile;

    use super::*;
    use crate::certificates::Kind;

    fn certificate(left: Duration) -> Certificate {
        let not_before = SystemTime::UNIX_EPOCH;
        let not_after = SystemTime::now() + left;
        Certificate::new(Kind::Node, CertificateFile { path: "node.crt".into(), not_before, not_after })
    }

    fn facts() -> Facts {
        Facts {
            live: Ok(()),
            ready: Ok(()),
            faults: Faults::default(),
            certificates: vec![certificate(Duration::from_hours(90 * 24))],
            members: MemberCounts { listed: 3, ..MemberCounts::default() },
            diagnostics: Vec::new(),
            alone: false,
            refuses_outdated_nodes: false,
            join_attempts: Vec::new(),
            untrusted: Vec::new(),
            unavailable: Vec::new(),
            known: 2,
            offered: 2,
            closed: ClosedPorts::default(),
            non_http_services: Vec::new(),
            fd_limit: None,
            gossip: SocketAddr::from(([10, 0, 0, 1], 7946)),
            by_tcp: Vec::new(),
            access_log: None,
            connectivity: ConnectivityReport {
                own: connectivity::tests::own(5, 7947),
                keys: Vec::new(),
                up: 0,
                members: Vec::new(),
            },
        }
    }

    #[test]
    fn healthy_node_passes_all_checks_without_hints() {
        let reports = evaluate(&facts());
        assert!(reports.iter().all(|report| report.state == CheckState::Ok && report.hint.is_empty()), "{reports:?}");
        for check in ["loop", "ready", "certificate", "disk", "queues", "names", "members", "gossip", "clock", "keys"] {
            assert!(reports.iter().any(|report| report.check == check), "{check}: {reports:?}");
        }
    }

    /// Injects a fault.
    type Fault = fn(&mut Facts);

    #[test]
    fn each_fault_is_reported_with_a_hint() {
        let diagnostic = |kind, text: &str| Diagnostic { kind, text: text.to_owned(), count: 3, last: Instant::now() };
        let cases: [(&str, CheckState, &str, Fault); 15] = [
            ("seeds", CheckState::Failed, "this node is alone", |facts| facts.alone = true),
            ("capture", CheckState::Failed, "looped 3 of", |facts| facts.faults.looped = 3),
            ("loop", CheckState::Failed, "blocked", |facts| facts.live = Err("it is blocked".to_owned())),
            ("loop", CheckState::Warning, "2 times in the last 10 minutes, 3.5 s", |facts| {
                facts.faults = Faults { stalls: 2, stalled_ms: 3_500, ..Faults::default() };
            }),
            ("loop", CheckState::Warning, "1 times", |facts| facts.faults.pauses = 1),
            ("ready", CheckState::Failed, "no seed", |facts| facts.ready = Err("no seed has answered".to_owned())),
            ("certificate", CheckState::Failed, "has expired", |facts| {
                facts.certificates = vec![certificate(Duration::ZERO)];
            }),
            ("certificate", CheckState::Warning, "node.crt ends in 12 days", |facts| {
                facts.certificates.push(certificate(Duration::from_hours(12 * 24 + 1)));
            }),
            ("disk", CheckState::Failed, "4 writes", |facts| facts.faults.writes_failed = 4),
            ("access-log", CheckState::Warning, "No space left on device", |facts| {
                facts.access_log = Some("/var/log/access.log: No space left on device".to_owned());
            }),
            ("queues", CheckState::Warning, "5 commands", |facts| facts.faults.commands_dropped = 5),
            ("quic", CheckState::Failed, "none of the 2 other members was probed", |facts| facts.members.up = 2),
            ("services", CheckState::Warning, "1 of 2 offered here refuse connections: web at", |facts| {
                facts.closed.needed.push("web at 127.0.0.1:8080".to_owned());
            }),
            ("carrier", CheckState::Warning, "1 members are reached over TCP only: web-3", |facts| {
                facts.by_tcp.push("web-3".to_owned());
            }),
            ("members", CheckState::Warning, "1 of 3 down: web-3", |facts| {
                facts.members.down.push("web-3".to_owned());
            }),
        ];
        let assert_reported = |facts: &Facts, check: &str, state, text: &str| {
            let reports = evaluate(facts);
            let matches =
                |report: &&CheckReport| report.check == check && report.state == state && report.found.contains(text);
            let found = reports.iter().find(matches);
            assert!(found.is_some_and(|report| !report.hint.is_empty()), "{check} {text}: {reports:#?}");
        };
        for (check, state, text, inject) in cases {
            let mut facts = facts();
            inject(&mut facts);
            assert_reported(&facts, check, state, text);
        }
        for (kind, check, state) in [
            (DiagnosticKind::DuplicateName, "names", CheckState::Failed),
            (DiagnosticKind::DuplicateKey, "names", CheckState::Failed),
            (DiagnosticKind::MemberLimit, "members", CheckState::Failed),
            (DiagnosticKind::GenerationTooLow, "clock", CheckState::Warning),
            (DiagnosticKind::JoinRefused, "joins", CheckState::Warning),
            (DiagnosticKind::ProtocolViolation, "members", CheckState::Failed),
        ] {
            let facts = Facts { diagnostics: vec![diagnostic(kind, "it is so")], ..facts() };
            assert_reported(&facts, check, state, "it is so (3 times)");
        }
    }

    fn attempt(port: u16, outcome: JoinOutcome) -> JoinAttempt {
        let address = std::net::SocketAddr::from(([10, 0, 0, 1], port));
        JoinAttempt { seed: address.to_string(), address: Some(address), outcome, at: Instant::now() }
    }

    #[test]
    fn each_refusing_or_unreachable_seed_is_reported_with_its_reason() {
        let admitted = attempt(1, JoinOutcome::Admitted);
        let unreachable = attempt(2, JoinOutcome::Unreachable("no response within 1000 ms".to_owned()));
        let refusal = |code, detail: &str| attempt(3, JoinOutcome::Refused { code, detail: detail.to_owned() });
        let refused = refusal(RefusalCode::NameTaken, "two nodes with one name: b");
        let states = |join_attempts: &[JoinAttempt], alone| {
            seeds(join_attempts, alone, facts().gossip)
                .iter()
                .map(|line| (line.state, line.found.clone()))
                .collect::<Vec<_>>()
        };
        assert_eq!(states(std::slice::from_ref(&admitted), false)[0].0, CheckState::Ok);
        assert_eq!(states(&[], true)[0].0, CheckState::Failed);
        let lines = states(&[admitted, unreachable.clone(), refused], false);
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0].0, CheckState::Warning);
        assert!(lines[0].1.starts_with("10.0.0.1:2 does not respond: no response"), "{lines:?}");
        assert_eq!(lines[1].0, CheckState::Failed);
        assert!(lines[1].1.contains("refuses this node: two nodes with one name"), "{lines:?}");
        assert!(states(&[unreachable], true)[0].1.ends_with("this node is alone"));
        let expired = refusal(RefusalCode::CertificateExpired, "invalid peer certificate: Expired");
        assert_eq!(states(std::slice::from_ref(&expired), true)[0].0, CheckState::Failed);
        assert_eq!(states(std::slice::from_ref(&expired), false)[0].0, CheckState::Warning);
        assert_eq!(seeds(&[expired], false, facts().gossip)[0].hint, REISSUE_HINT);
    }

    #[test]
    fn node_with_expired_certificate_is_reported_once_with_a_hint() {
        let at = SocketAddr::from(([10, 0, 0, 2], 7947));
        let refused = |reason| RefusedCertificate::new(reason, "it is so");
        let attempt =
            |seed: &str, outcome| JoinAttempt { seed: seed.to_owned(), address: Some(at), outcome, at: Instant::now() };
        let lines = |reason, down: &BTreeMap<SocketAddr, String>| {
            let outcome = JoinOutcome::Untrusted(refused(reason));
            let join_attempts = [attempt("dns:seeds:7947", outcome.clone()), attempt("10.0.0.2:7947", outcome)];
            UntrustedNode::find(&join_attempts, down).iter().map(|node| node.report(true)).collect::<Vec<_>>()
        };
        let ended = lines(Refusal::Expired, &BTreeMap::from([(at, "b".to_owned())]));
        let [line] = &ended[..] else { panic!("{ended:?}") };
        assert_eq!((line.check.as_str(), line.state), ("members", CheckState::Warning));
        assert_eq!(line.found, "the certificate of b (10.0.0.2:7947) has expired, so that it counts as down");
        assert!(line.hint.contains("starling ca issue --force"), "{line:?}");
        let other_mesh = &lines(Refusal::UnknownIssuer, &BTreeMap::new())[0];
        assert_eq!((other_mesh.check.as_str(), other_mesh.state), ("seeds", CheckState::Failed));
        assert_eq!(other_mesh.found, "10.0.0.2:7947 has the certificate of another mesh");
        assert!(other_mesh.hint.contains("starling ca init"), "{other_mesh:?}");
    }

    #[test]
    fn services_without_a_usable_endpoint_are_named_with_the_reason() {
        assert_eq!(endpoints(&[], 3).state, CheckState::Ok);
        let orders = UnavailableService { service: "orders".parse().unwrap(), reason: "b is unhealthy".to_owned() };
        let line = endpoints(&[orders], 3);
        assert_eq!(line.state, CheckState::Warning);
        assert_eq!(line.found, "services without a usable endpoint: orders (b is unhealthy)");
    }

    #[test]
    fn unreachable_seed_names_the_address_family_where_it_may_be_the_cause() {
        for (own, seed, hint) in [
            ("[fd00::3]:7946", "[fd00::1]:7947", IPV6_SEED_HINT),
            ("[fd00::3]:7946", "10.0.0.1:7947", OTHER_FAMILY_HINT),
            ("10.0.0.3:7946", "[fd00::1]:7947", OTHER_FAMILY_HINT),
            ("10.0.0.3:7946", "10.0.0.1:7947", UNREACHABLE_SEED_HINT),
        ] {
            let unreachable = attempt(7947, JoinOutcome::Unreachable("no response".to_owned()));
            let attempts = [JoinAttempt { address: seed.parse().ok(), ..unreachable }];
            assert_eq!(seeds(&attempts, true, own.parse().unwrap())[0].hint, hint);
        }
    }
}
