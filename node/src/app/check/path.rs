//! What a survey shows of the paths between this node and others.

use std::net::SocketAddr;
use std::time::Duration;

use starling_gossip::HeldKey;

use super::line::{failed, list, ok, report, warning};
use crate::admin::{CheckReport, CheckState};
use starling_membership::{ClockSkew, ConnectivityReport, MemberProbe, ProbeErrorKind, ProbeResponse, median_offset};

/// Clocks that differ by this much are worth a look: times in logs and traces no longer fit together.
const SKEW_WARNING: i64 = 1_000;
/// And by this much something fails: certificates are valid from five minutes before they are issued on.
const SKEW_FAILED: i64 = 300_000;

/// `up`: how many others are up by now.
pub(super) fn judge(connectivity: &ConnectivityReport, gossip_address: SocketAddr, up: usize) -> Vec<CheckReport> {
    let mut reports = quic(connectivity, up);
    reports.extend(tcp(connectivity));
    if responses(connectivity).next().is_none() {
        reports.extend(["keys", "gossip", "clock"].map(|check| unknown(check, connectivity.up.max(up))));
        return reports;
    }
    reports.extend(keys(connectivity));
    // The others speak with that one, so that none of this says anything of ports.
    if duplicate_key(connectivity).is_none() {
        reports.extend(gossip(connectivity, gossip_address));
    }
    reports.extend(clock(connectivity));
    reports
}

/// Those that answered over QUIC and did not restart meanwhile: what fails shows a port that is closed.
fn stable_responses(connectivity: &ConnectivityReport) -> impl Iterator<Item = (&MemberProbe, &ProbeResponse)> {
    responses(connectivity).filter(|(member, _)| !member.restarts)
}

/// Those that answered over QUIC.
fn responses(connectivity: &ConnectivityReport) -> impl Iterator<Item = (&MemberProbe, &ProbeResponse)> {
    connectivity.members.iter().filter_map(|member| Some((member, member.response.as_ref().ok()?)))
}

/// Where another node runs with this one's key, as others know it, and who says so.
pub(super) fn duplicate_key(connectivity: &ConnectivityReport) -> Option<String> {
    let known =
        |response: &ProbeResponse| response.known_identity.filter(|known| connectivity.own.is_run_elsewhere(known));
    let told: Vec<(&str, SocketAddr)> = responses(connectivity)
        .filter_map(|(member, response)| Some((member.name.as_str(), known(response)?.address.quic())))
        .collect();
    let (_, at) = told.first()?;
    let by: Vec<String> = told.iter().map(|(name, _)| (*name).to_owned()).collect();
    Some(format!(
        "two nodes with one key: another node at {at} runs with this node's, and started later, say {}",
        list(&by)
    ))
}

/// Nobody answered: that says nothing of this.
fn unknown(check: &str, up: usize) -> CheckReport {
    match up {
        0 => ok(check, ALONE),
        _ => report(check, CheckState::Warning, "not known: no other member has answered", "see what quic says first"),
    }
}

const ALONE: &str = "nobody was asked: no other member is up";

fn quic(connectivity: &ConnectivityReport, up: usize) -> Vec<CheckReport> {
    let up_then = || connectivity.members.iter().filter(|member| member.state.is_up());
    let probed: Vec<&MemberProbe> = up_then().filter(|member| !is_excused(member)).collect();
    let restarting: Vec<String> =
        up_then().filter(|member| is_excused(member)).map(|member| member.name.clone()).collect();
    let asked = up_then().count();
    if asked == 0 && up == 0 {
        return vec![ok("quic", ALONE)];
    }
    if asked == 0 {
        let found = format!("none of the {up} other members was asked: they came up a moment ago");
        let hint = "look again: `starling check --wait` does so by itself";
        return vec![failed("quic", found, hint)];
    }
    let of_kind = |kind: ProbeErrorKind| {
        let silent = probed.iter().filter_map(|member| Some((member, member.response.as_ref().err()?)));
        let silent = silent.filter(|(_, silent)| silent.kind == kind);
        let names: Vec<String> = silent
            .map(|(member, silent)| format!("{} at {} ({})", member.name, member.address.quic(), silent.text))
            .collect();
        (!names.is_empty()).then(|| {
            let found =
                format!("{} of {asked} members that gossip do not answer over QUIC: {}", names.len(), list(&names));
            failed("quic", found, mend(kind))
        })
    };
    let kinds = [
        ProbeErrorKind::Expired,
        ProbeErrorKind::Untrusted,
        ProbeErrorKind::Replaced,
        ProbeErrorKind::NotAdmitted,
        ProbeErrorKind::Unreachable,
    ];
    let mut reports: Vec<CheckReport> = kinds.into_iter().filter_map(of_kind).collect();
    if !restarting.is_empty() {
        let found = format!(
            "{} of {asked} members are restarting, or have just stopped: {}",
            restarting.len(),
            list(&restarting)
        );
        reports.push(warning("quic", found, "look again in a few seconds"));
    }
    if reports.is_empty() {
        return vec![ok("quic", format!("{asked} of {} other members were asked, and answered", connectivity.up))];
    }
    reports
}

/// It did not respond since it restarts.
fn is_excused(member: &MemberProbe) -> bool {
    member.restarts
        && matches!(&member.response, Err(error) if matches!(error.kind, ProbeErrorKind::NotAdmitted | ProbeErrorKind::Unreachable))
}

/// What to do about members that do not answer.
const fn mend(kind: ProbeErrorKind) -> &'static str {
    match kind {
        ProbeErrorKind::Expired => {
            "renew the certificate on that host: `starling ca issue --force`; if it is valid, set the clock of this host"
        }
        ProbeErrorKind::Untrusted => {
            "were both identities made by the same `starling ca init`? has a certificate ended?"
        }
        ProbeErrorKind::Replaced => "look again in a minute: a host was replaced, and the mesh has not noticed yet",
        ProbeErrorKind::NotAdmitted => {
            "look at the log of the agent there: it says why it does not accept this node as a member"
        }
        ProbeErrorKind::Unreachable => "allow UDP to their mesh.quic_port, on both hosts and between them",
    }
}

/// Nothing uses TCP while UDP works: a closed port shows on the day when UDP fails.
fn tcp(connectivity: &ConnectivityReport) -> Option<CheckReport> {
    let tried = stable_responses(connectivity).filter(|(member, _)| member.state.is_up()).count();
    let closed: Vec<String> = stable_responses(connectivity)
        .filter_map(|(member, _)| {
            Some(format!("{} at {} ({})", member.name, member.address.quic(), member.tcp_error.as_ref()?))
        })
        .collect();
    let found = format!("TCP does not reach {} of {tried} members, which QUIC does: {}", closed.len(), list(&closed));
    let hint = "allow TCP to their mesh.quic_port as well: it carries traffic when UDP fails. Where they have mesh.carrier = \"quic\", set it here, too";
    (!closed.is_empty()).then(|| warning("carrier", found, hint))
}

/// Can both read what the other seals?
fn lacks(connectivity: &ConnectivityReport, response: &ProbeResponse) -> (Option<u32>, Option<u32>) {
    let missing = |sealing: Option<&HeldKey>, held: &[HeldKey]| {
        sealing.filter(|key| !held.iter().any(|held| held.matches(key))).map(|key| key.epoch)
    };
    if response.keys.is_empty() {
        return (None, None);
    }
    (missing(connectivity.keys.first(), &response.keys), missing(response.keys.first(), &connectivity.keys))
}

/// Of which epoch have both a key, and not the same?
fn differ(connectivity: &ConnectivityReport, response: &ProbeResponse) -> Option<u32> {
    let other = |own: &&HeldKey| response.keys.iter().any(|key| key.conflicts_with(own));
    connectivity.keys.iter().find(other).map(|key| key.epoch)
}

fn keys(connectivity: &ConnectivityReport) -> Vec<CheckReport> {
    let hint = "`starling keyring list` says who holds which; it heals by itself once the two exchange states";
    let mut reports = Vec::new();
    for (member, response) in responses(connectivity) {
        if let Some(epoch) = differ(connectivity, response) {
            let found = format!("{} has another key of epoch {epoch} than this node", member.name);
            let hint = "were both identities made by the same `starling ca init`? copy group.keys from the one that fits the others";
            reports.push(failed("keys", found, hint));
            continue;
        }
        let (there, here) = lacks(connectivity, response);
        if let Some(epoch) = there {
            let found = format!("{} lacks key epoch {epoch}, which this node seals with", member.name);
            reports.push(failed("keys", found, hint));
        }
        if let Some(epoch) = here {
            let found = format!("this node lacks key epoch {epoch}, which {} seals with", member.name);
            reports.push(failed("keys", found, hint));
        }
    }
    if reports.is_empty() {
        let epochs: Vec<String> = connectivity.keys.iter().map(|key| key.epoch.to_string()).collect();
        reports.push(ok("keys", format!("epochs {} fit those of the others", epochs.join(", "))));
    }
    reports
}

/// Describes datagrams between this node and a member that are dropped because their source was changed.
fn changed_source(member: &MemberProbe, response: &ProbeResponse, own: SocketAddr) -> Option<String> {
    let (name, address) = (&member.name, member.address.gossip());
    let inbound = member.wrong_source.filter(|_| !member.gossip_received);
    let outbound = response.wrong_source.filter(|_| response.received_gossip == Some(false));
    let inbound = inbound.map(|source| format!("{name} ({address}) arrives here from {source}"));
    let outbound = outbound.map(|source| format!("this node ({own}) arrives at {name} from {source}"));
    inbound.into_iter().chain(outbound).reduce(|inbound, outbound| format!("{inbound} and {outbound}"))
}

fn gossip(connectivity: &ConnectivityReport, own: SocketAddr) -> Vec<CheckReport> {
    let changed: Vec<String> =
        stable_responses(connectivity).filter_map(|(member, response)| changed_source(member, response, own)).collect();
    // Who lacks a key can't read what arrives; an older version does not say what arrived.
    let told: Vec<(&MemberProbe, bool)> = stable_responses(connectivity)
        .filter(|(_, response)| lacks(connectivity, response) == (None, None))
        // A NAT explains both directions, and an older version does not report the source that it sees.
        .filter(|(member, response)| changed_source(member, response, own).is_none())
        .filter_map(|(member, response)| Some((member, response.received_gossip?)))
        .collect();
    let name = |member: &MemberProbe| format!("{} ({})", member.name, member.address.gossip());
    let not_received: Vec<String> =
        told.iter().filter(|(member, _)| !member.gossip_received).map(|(member, _)| name(member)).collect();
    let not_receiving: Vec<String> =
        told.iter().filter(|(_, received_gossip)| !received_gossip).map(|(member, _)| name(member)).collect();
    let mut reports = Vec::new();
    if !changed.is_empty() {
        let found = format!("gossip is dropped because a NAT changes its source address or port: {}", list(&changed));
        let hint = "make the NAT keep the source port of UDP from mesh.gossip_port (static port, or 1:1 NAT), and set mesh.advertise to the address that other hosts see";
        reports.push(failed("gossip", found, hint));
    }
    if !not_received.is_empty() {
        let found = if not_received.len() == told.len() && changed.is_empty() {
            format!(
                "nothing arrives at this node's gossip port, UDP {own}, though {} members answer over QUIC",
                told.len()
            )
        } else {
            format!(
                "the gossip of these members does not arrive here, though they answer over QUIC: {}",
                list(&not_received)
            )
        };
        let hint = format!("allow UDP to {own} (mesh.gossip_port), on this host and on the way to it");
        reports.push(failed("gossip", found, hint));
    }
    if !not_receiving.is_empty() {
        let found = format!(
            "this node's gossip does not arrive at {} of {} members, though they answer over QUIC: {}",
            not_receiving.len(),
            told.len(),
            list(&not_receiving)
        );
        let hint =
            format!("allow UDP from {} to their mesh.gossip_port, on their hosts and on the way to them", own.ip());
        reports.push(failed("gossip", found, hint));
    }
    if reports.is_empty() {
        reports.push(ok(
            "gossip",
            match told.len() {
                0 => "not known: none of the members asked could tell".to_owned(),
                asked => format!("passes both ways between this node and the {asked} members asked"),
            },
        ));
    }
    reports
}

fn clock(connectivity: &ConnectivityReport) -> Vec<CheckReport> {
    let clock_skews: Vec<(&MemberProbe, ClockSkew)> =
        responses(connectivity).filter_map(|(member, response)| Some((member, response.clock_skew?))).collect();
    let hint = "run a time service such as chrony on every host";
    let judged = |ahead: i64, max_error: i64| match ahead.saturating_abs().saturating_sub(max_error) {
        SKEW_FAILED.. => Some(CheckState::Failed),
        SKEW_WARNING.. => Some(CheckState::Warning),
        _ => None,
    };
    // Where most others agree that this node is wrong, it is.
    let all = clock_skews.iter().map(|(_, clock_skew)| clock_skew.ahead_ms);
    let common = median_offset(all).filter(|_| clock_skews.len() > 1).unwrap_or(0);
    let worst = clock_skews.iter().map(|(_, clock_skew)| clock_skew.max_error_ms).max().unwrap_or(0);
    let mut reports = Vec::new();
    let own = judged(common, worst);
    if let Some(state) = own {
        let found = format!("this node's clock is {} those of most members asked", apart(common.saturating_neg()));
        reports.push(report("clock", state, found, hint));
    }
    let base = if own.is_some() { common } else { 0 };
    for (member, clock_skew) in &clock_skews {
        let ahead = clock_skew.ahead_ms.saturating_sub(base);
        if let Some(state) = judged(ahead, clock_skew.max_error_ms) {
            let than = if own.is_some() { "those of most" } else { "this node's" };
            let found = format!("the clock of {} is {} {than}", member.name, apart(ahead));
            reports.push(report("clock", state, found, hint));
        }
    }
    if reports.is_empty() {
        let most = clock_skews.iter().map(|(_, clock_skew)| clock_skew.ahead_ms.saturating_abs()).max().unwrap_or(0);
        reports.push(ok(
            "clock",
            format!("within {} ms of the {} members asked", most.saturating_add(worst), clock_skews.len()),
        ));
    }
    reports
}

/// "3.5 s ahead of".
fn apart(ahead_ms: i64) -> String {
    let seconds = Duration::from_millis(ahead_ms.unsigned_abs()).as_secs_f64();
    let way = if ahead_ms < 0 { "behind" } else { "ahead of" };
    format!("{seconds:.1} s {way}")
}

#[cfg(test)]
pub(super) mod tests;
