//! Evaluates the probes of other members: QUIC, TCP, group keys, gossip and clocks.

use std::net::SocketAddr;
use std::time::Duration;

use starling_admin::{CheckReport, CheckState};
use starling_gossip::HeldKey;
use starling_membership::{ClockSkew, ConnectivityReport, MemberProbe, ProbeErrorKind, ProbeResponse, median_offset};

use crate::name_list::list;

/// From this clock skew on, timestamps in logs and traces no longer line up.
const WARNING_SKEW_MS: i64 = 1_000;
/// From this clock skew on, handshakes fail: certificates are valid from five minutes before they are issued.
const MAX_SKEW_MS: i64 = 300_000;
const ALONE: &str = "not probed: no other member is up";

/// Returns the results of all connectivity checks. `up`: number of other members that are up now.
pub(super) fn evaluate(connectivity: &ConnectivityReport, gossip_address: SocketAddr, up: usize) -> Vec<CheckReport> {
    let mut reports = quic(connectivity, up);
    reports.extend(tcp(connectivity));
    if responses(connectivity).next().is_none() {
        reports.extend(["keys", "gossip", "clock"].map(|check| unknown(check, connectivity.up.max(up))));
        return reports;
    }

    reports.extend(keys(connectivity));
    // Peers gossip with the duplicate, so missing datagrams do not indicate a blocked port.
    if duplicate_key(connectivity).is_none() {
        reports.extend(gossip(connectivity, gossip_address));
    }
    reports.extend(clock(connectivity));
    reports
}

/// Members that responded over QUIC and did not restart. Any other failure of theirs indicates a blocked port.
fn stable_responses(connectivity: &ConnectivityReport) -> impl Iterator<Item = (&MemberProbe, &ProbeResponse)> {
    responses(connectivity).filter(|(member, _)| !member.restarts)
}

/// Members that responded over QUIC.
fn responses(connectivity: &ConnectivityReport) -> impl Iterator<Item = (&MemberProbe, &ProbeResponse)> {
    connectivity.members.iter().filter_map(|member| Some((member, member.response.as_ref().ok()?)))
}

/// Describes another node that runs with this node's key, if members report one.
pub(super) fn duplicate_key(connectivity: &ConnectivityReport) -> Option<String> {
    let known =
        |response: &ProbeResponse| response.known_identity.filter(|known| connectivity.own.is_run_elsewhere(known));
    let observed: Vec<(&str, SocketAddr)> = responses(connectivity)
        .filter_map(|(member, response)| Some((member.name.as_str(), known(response)?.address.quic())))
        .collect();
    let (_, at) = observed.first()?;
    let reporters: Vec<String> = observed.iter().map(|(name, _)| (*name).to_owned()).collect();
    Some(format!(
        "two nodes with one key: another node at {at} runs with this node's key and started later; reported by {}",
        list(&reporters)
    ))
}

/// Result of a check for which no member responded.
fn unknown(check: &str, up: usize) -> CheckReport {
    match up {
        0 => CheckReport::ok(check, ALONE),
        _ => CheckReport::new(
            check,
            CheckState::Warning,
            "unknown: no other member responded",
            "see the quic check first",
        ),
    }
}

fn quic(connectivity: &ConnectivityReport, up: usize) -> Vec<CheckReport> {
    let up_then = || connectivity.members.iter().filter(|member| member.state.is_up());
    let probed: Vec<&MemberProbe> = up_then().filter(|member| !is_restarting(member)).collect();
    let restarting: Vec<String> =
        up_then().filter(|member| is_restarting(member)).map(|member| member.name.clone()).collect();
    let probed_count = up_then().count();
    if probed_count == 0 && up == 0 {
        return vec![CheckReport::ok("quic", ALONE)];
    }
    if probed_count == 0 {
        let found = format!("none of the {up} other members was probed: they have just come up");
        let hint = "check again, or use `starling check --wait`";
        return vec![CheckReport::failed("quic", found, hint)];
    }

    let report_failures = |kind: ProbeErrorKind| {
        let unreachable = probed.iter().filter_map(|member| Some((member, member.response.as_ref().err()?)));
        let unreachable = unreachable.filter(|(_, unreachable)| unreachable.kind == kind);
        let names: Vec<String> = unreachable
            .map(|(member, unreachable)| format!("{} at {} ({})", member.name, member.address.quic(), unreachable.text))
            .collect();
        (!names.is_empty()).then(|| {
            let found = format!(
                "{} of {probed_count} members that gossip do not respond over QUIC: {}",
                names.len(),
                list(&names)
            );
            CheckReport::failed("quic", found, probe_hint(kind))
        })
    };

    let kinds = [
        ProbeErrorKind::Expired,
        ProbeErrorKind::Untrusted,
        ProbeErrorKind::Revoked,
        ProbeErrorKind::Busy,
        ProbeErrorKind::Replaced,
        ProbeErrorKind::NotAdmitted,
        ProbeErrorKind::Unreachable,
    ];
    let mut reports: Vec<CheckReport> = kinds.into_iter().filter_map(report_failures).collect();

    if !restarting.is_empty() {
        let found = format!(
            "{} of {probed_count} members are restarting, or have just stopped: {}",
            restarting.len(),
            list(&restarting)
        );
        reports.push(CheckReport::warning("quic", found, "check again in a few seconds"));
    }
    if reports.is_empty() {
        return vec![CheckReport::ok(
            "quic",
            format!("{probed_count} of {} other members were probed, and responded", connectivity.up),
        )];
    }
    reports
}

/// Whether a restart explains the missing response.
fn is_restarting(member: &MemberProbe) -> bool {
    member.restarts
        && matches!(&member.response, Err(error) if matches!(error.kind, ProbeErrorKind::NotAdmitted | ProbeErrorKind::Busy | ProbeErrorKind::Unreachable))
}

const fn probe_hint(kind: ProbeErrorKind) -> &'static str {
    match kind {
        ProbeErrorKind::Expired => super::enrollment::REISSUE_HINT,
        ProbeErrorKind::Untrusted => {
            "were both identities made by the same `starling ca init`? has a certificate expired?"
        }
        ProbeErrorKind::Revoked => CheckReport::REVOKED_HINT,
        ProbeErrorKind::Busy => "they are at their connection limit: see starling_quic_refused_total on those hosts",
        ProbeErrorKind::Replaced => "check again in a minute: a host was replaced, and the mesh has not noticed yet",
        ProbeErrorKind::NotAdmitted => "see the log of that agent for why it rejects this node",
        ProbeErrorKind::Unreachable => "allow UDP and TCP to their mesh.quic_port, on both hosts and between them",
    }
}

/// Warns of members that QUIC reaches and TCP does not. TCP is unused while UDP works, so a blocked port would otherwise
/// only show when UDP fails.
fn tcp(connectivity: &ConnectivityReport) -> Option<CheckReport> {
    let tried = stable_responses(connectivity).filter(|(member, _)| member.state.is_up()).count();
    let closed: Vec<String> = stable_responses(connectivity)
        .filter_map(|(member, _)| {
            Some(format!("{} at {} ({})", member.name, member.address.quic(), member.tcp_error.as_ref()?))
        })
        .collect();
    let found = format!("TCP does not reach {} of {tried} members, which QUIC does: {}", closed.len(), list(&closed));
    let hint = "allow TCP to their mesh.quic_port as well: it carries traffic when UDP fails. Where they have mesh.carrier = \"quic\", set it here, too";
    (!closed.is_empty()).then(|| CheckReport::warning("carrier", found, hint))
}

/// Returns two key epochs: this node's current one if the member lacks it, and the member's current one if this node lacks
/// it.
fn missing_epochs(connectivity: &ConnectivityReport, response: &ProbeResponse) -> (Option<u32>, Option<u32>) {
    let missing =
        |current: Option<&HeldKey>, held: &[HeldKey]| current.filter(|key| !held.contains(key)).map(|key| key.epoch);
    (missing(connectivity.keys.first(), &response.keys), missing(response.keys.first(), &connectivity.keys))
}

/// An epoch for which the two nodes have different keys.
fn conflicting_epoch(connectivity: &ConnectivityReport, response: &ProbeResponse) -> Option<u32> {
    let other = |own: &&HeldKey| response.keys.iter().any(|key| key.conflicts_with(own));
    connectivity.keys.iter().find(other).map(|key| key.epoch)
}

fn keys(connectivity: &ConnectivityReport) -> Vec<CheckReport> {
    let hint = "`starling keyring list` shows the keys of each member; the next state exchange repairs this";
    let mut reports = Vec::new();
    for (member, response) in responses(connectivity) {
        if let Some(epoch) = conflicting_epoch(connectivity, response) {
            let found = format!("{} has another key of epoch {epoch} than this node", member.name);
            let hint = "were both identities made by the same `starling ca init`? copy group.keys from the one that matches the others";
            reports.push(CheckReport::failed("keys", found, hint));
            continue;
        }

        let (member_lacks, this_node_lacks) = missing_epochs(connectivity, response);
        if let Some(epoch) = member_lacks {
            let found = format!("{} lacks key epoch {epoch}, which this node encrypts with", member.name);
            reports.push(CheckReport::failed("keys", found, hint));
        }
        if let Some(epoch) = this_node_lacks {
            let found = format!("this node lacks key epoch {epoch}, which {} encrypts with", member.name);
            reports.push(CheckReport::failed("keys", found, hint));
        }
    }

    if reports.is_empty() {
        let epochs: Vec<String> = connectivity.keys.iter().map(|key| key.epoch.to_string()).collect();
        reports.push(CheckReport::ok("keys", format!("epochs {} match those of the others", epochs.join(", "))));
    }
    reports
}

/// Describes datagrams between this node and a member that are dropped because their source was changed.
fn changed_source(member: &MemberProbe, response: &ProbeResponse, own: SocketAddr) -> Option<String> {
    let name = &member.name;
    let address = member.address.gossip();
    let inbound = if member.gossip_received { None } else { member.wrong_source };
    let outbound = if response.received_gossip { None } else { response.wrong_source };

    let inbound = inbound.map(|source| format!("{name} ({address}) arrives here from {source}"));
    let outbound = outbound.map(|source| format!("this node ({own}) arrives at {name} from {source}"));
    inbound.into_iter().chain(outbound).reduce(|inbound, outbound| format!("{inbound} and {outbound}"))
}

fn gossip(connectivity: &ConnectivityReport, own: SocketAddr) -> Vec<CheckReport> {
    let changed: Vec<String> =
        stable_responses(connectivity).filter_map(|(member, response)| changed_source(member, response, own)).collect();

    // A member without the key cannot decrypt datagrams.
    let observed: Vec<(&MemberProbe, bool)> = stable_responses(connectivity)
        .filter(|(_, response)| missing_epochs(connectivity, response) == (None, None))
        // A NAT explains both directions.
        .filter(|(member, response)| changed_source(member, response, own).is_none())
        .map(|(member, response)| (member, response.received_gossip))
        .collect();

    let name = |member: &MemberProbe| format!("{} ({})", member.name, member.address.gossip());
    let not_received: Vec<String> =
        observed.iter().filter(|(member, _)| !member.gossip_received).map(|(member, _)| name(member)).collect();
    let not_receiving: Vec<String> =
        observed.iter().filter(|(_, received_gossip)| !received_gossip).map(|(member, _)| name(member)).collect();

    let mut reports = Vec::new();
    if !changed.is_empty() {
        let found = format!("gossip is dropped because a NAT changes its source address or port: {}", list(&changed));
        let hint = "make the NAT keep the source port of UDP from mesh.gossip_port (static port, or 1:1 NAT), and set mesh.advertise to the address that other hosts see";
        reports.push(CheckReport::failed("gossip", found, hint));
    }

    if !not_received.is_empty() {
        let found = if not_received.len() == observed.len() && changed.is_empty() {
            format!(
                "nothing arrives at this node's gossip port, UDP {own}, though {} members respond over QUIC",
                observed.len()
            )
        } else {
            format!(
                "the gossip of these members does not arrive here, though they respond over QUIC: {}",
                list(&not_received)
            )
        };
        let hint = format!("allow UDP to {own} (mesh.gossip_port), on this host and in the network");
        reports.push(CheckReport::failed("gossip", found, hint));
    }

    if !not_receiving.is_empty() {
        let found = format!(
            "this node's gossip does not arrive at {} of {} members, though they respond over QUIC: {}",
            not_receiving.len(),
            observed.len(),
            list(&not_receiving)
        );
        let hint = format!("allow UDP from {} to their mesh.gossip_port, on their hosts and in the network", own.ip());
        reports.push(CheckReport::failed("gossip", found, hint));
    }

    if reports.is_empty() {
        reports.push(CheckReport::ok(
            "gossip",
            match observed.len() {
                0 => "unknown: none of the probed members reports it".to_owned(),
                probed_count => format!("works in both directions with the {probed_count} probed members"),
            },
        ));
    }
    reports
}

fn clock(connectivity: &ConnectivityReport) -> Vec<CheckReport> {
    let clock_skews: Vec<(&MemberProbe, ClockSkew)> =
        responses(connectivity).map(|(member, response)| (member, response.clock_skew)).collect();
    let hint = "run a time service such as chrony on every host";
    let severity = |ahead: i64, max_error: i64| match ahead.saturating_abs().saturating_sub(max_error) {
        MAX_SKEW_MS.. => Some(CheckState::Failed),
        WARNING_SKEW_MS.. => Some(CheckState::Warning),
        _ => None,
    };

    // If most members report the same skew, this node's clock is wrong.
    let all = clock_skews.iter().map(|(_, clock_skew)| clock_skew.ahead_ms);
    let common = if clock_skews.len() > 1 { median_offset(all).unwrap_or(0) } else { 0 };
    let worst = clock_skews.iter().map(|(_, clock_skew)| clock_skew.max_error_ms).max().unwrap_or(0);

    let mut reports = Vec::new();
    let own = severity(common, worst);
    if let Some(state) = own {
        let found =
            format!("this node's clock is {} those of most probed members", format_skew(common.saturating_neg()));
        reports.push(CheckReport::new("clock", state, found, hint));
    }

    let base = if own.is_some() { common } else { 0 };
    for (member, clock_skew) in &clock_skews {
        let ahead = clock_skew.ahead_ms.saturating_sub(base);
        if let Some(state) = severity(ahead, clock_skew.max_error_ms) {
            let than = if own.is_some() { "those of most" } else { "this node's" };
            let found = format!("the clock of {} is {} {than}", member.name, format_skew(ahead));
            reports.push(CheckReport::new("clock", state, found, hint));
        }
    }

    if reports.is_empty() {
        let largest = clock_skews.iter().map(|(_, clock_skew)| clock_skew.ahead_ms.saturating_abs()).max().unwrap_or(0);
        reports.push(CheckReport::ok(
            "clock",
            format!("within {} ms of the {} probed members", largest.saturating_add(worst), clock_skews.len()),
        ));
    }
    reports
}

/// For example "3.5 s ahead of".
fn format_skew(ahead_ms: i64) -> String {
    let seconds = Duration::from_millis(ahead_ms.unsigned_abs()).as_secs_f64();
    let direction = if ahead_ms < 0 { "behind" } else { "ahead of" };
    format!("{seconds:.1} s {direction}")
}

#[cfg(test)]
pub(super) mod tests {
    use starling_gossip::State;
    use starling_membership::ProbeError;
    use starling_proto::{Generation, MemberIdentity, NodeAddress, NodeId};

    use super::*;

    /// The result of probing one member.
    #[derive(Clone, Copy)]
    struct Observation {
        gossip_received: bool,
        received_gossip: bool,
        ahead_ms: i64,
        epochs: [u32; 2],
        /// The member's first key differs from this node's.
        other_key: bool,
        /// Generation and port under which the member knows this node.
        known: (u32, u16),
    }

    const HEALTHY: Observation = Observation {
        gossip_received: true,
        received_gossip: true,
        ahead_ms: 0,
        epochs: [2, 1],
        other_key: false,
        known: (5, 7947),
    };

    /// This node.
    pub(crate) fn own(generation: u32, quic_port: u16) -> MemberIdentity {
        MemberIdentity {
            node_id: NodeId::from_bytes([9; 16]),
            address: NodeAddress { ip: [10, 0, 0, 1].into(), gossip_port: 7946, quic_port },
            generation: Generation(generation),
            rejoin: 0,
            cell: 0,
        }
    }

    fn key(epoch: u32, other: bool) -> HeldKey {
        HeldKey { epoch, fingerprint: epoch + if other { 100 } else { 0 } }
    }

    fn connectivity(observation: &[Observation]) -> ConnectivityReport {
        let member = |(n, observation): (usize, &Observation)| MemberProbe {
            id: NodeId::from_bytes([u8::try_from(n).unwrap(); 16]),
            name: format!("n{n}"),
            address: NodeAddress {
                ip: [10, 0, 0, u8::try_from(n + 10).unwrap()].into(),
                gossip_port: 7946,
                quic_port: 7947,
            },
            state: State::Alive,
            generation: Generation(1),
            restarts: false,
            gossip_received: observation.gossip_received,
            wrong_source: None,
            tcp_error: None,
            response: Ok(ProbeResponse {
                round_trip_time: Duration::from_millis(2),
                clock_skew: ClockSkew { ahead_ms: observation.ahead_ms, max_error_ms: 2 },
                keys: vec![key(observation.epochs[0], observation.other_key), key(observation.epochs[1], false)],
                received_gossip: observation.received_gossip,
                wrong_source: None,
                known_identity: Some(own(observation.known.0, observation.known.1)),
            }),
        };
        ConnectivityReport {
            own: own(5, 7947),
            keys: vec![key(2, false), key(1, false)],
            up: observation.len(),
            members: observation.iter().enumerate().map(member).collect(),
        }
    }

    /// The results of a check, as `state: finding`.
    fn lines(check: &str, connectivity: &ConnectivityReport) -> Vec<String> {
        let reports = evaluate(connectivity, SocketAddr::from(([10, 0, 0, 1], 7946)), connectivity.up);
        let line = |report: &CheckReport| format!("{:?}: {}", report.state, report.found);
        reports.iter().filter(|report| report.check == check).map(line).collect()
    }

    #[test]
    fn duplicate_key_is_reported_and_no_port_is_blamed() {
        let other = Observation { gossip_received: false, received_gossip: false, known: (6, 7957), ..HEALTHY };
        let found = duplicate_key(&connectivity(&[HEALTHY, other])).unwrap();
        assert!(found.contains("another node at 10.0.0.1:7957") && found.ends_with("reported by n1"), "{found}");
        assert_eq!(lines("gossip", &connectivity(&[HEALTHY, other])), [""; 0]);
        // Outdated knowledge of this node's generation is no duplicate: the next state exchange corrects it.
        for known in [(4, 7957), (6, 7947)] {
            assert_eq!(duplicate_key(&connectivity(&[HEALTHY, Observation { known, ..HEALTHY }])), None);
        }
    }

    #[test]
    fn blocked_gossip_port_is_reported_with_its_direction() {
        let not_received = Observation { gossip_received: false, ..HEALTHY };
        let not_receiving = Observation { received_gossip: false, ..HEALTHY };
        let gossip = |observations: &[Observation]| lines("gossip", &connectivity(observations));
        assert_eq!(
            gossip(&[not_received, not_received]),
            [
                "Failed: nothing arrives at this node's gossip port, UDP 10.0.0.1:7946, though 2 members respond over QUIC"
            ]
        );
        assert_eq!(
            gossip(&[HEALTHY, not_received]),
            [
                "Failed: the gossip of these members does not arrive here, though they respond over QUIC: n1 (10.0.0.11:7946)"
            ]
        );
        assert_eq!(
            gossip(&[not_receiving, HEALTHY]),
            [
                "Failed: this node's gossip does not arrive at 1 of 2 members, though they respond over QUIC: n0 (10.0.0.10:7946)"
            ]
        );
        assert_eq!(gossip(&[Observation { gossip_received: false, ..not_receiving }]).len(), 2);
    }

    #[test]
    fn nat_that_changes_the_source_is_named_on_both_hosts_and_no_firewall_is_blamed() {
        let dropped = Observation { gossip_received: false, received_gossip: false, ..HEALTHY };
        let source = Some(SocketAddr::from(([10, 0, 0, 99], 40_000)));
        let cause = "Failed: gossip is dropped because a NAT changes its source address or port";
        let mut outside = connectivity(&[dropped, HEALTHY]);
        outside.members[0].wrong_source = source;
        assert_eq!(
            lines("gossip", &outside),
            [format!("{cause}: n0 (10.0.0.10:7946) arrives here from 10.0.0.99:40000")]
        );
        let mut inside = connectivity(&[dropped]);
        inside.members[0].response.as_mut().unwrap().wrong_source = source;
        assert_eq!(
            lines("gossip", &inside),
            [format!("{cause}: this node (10.0.0.1:7946) arrives at n0 from 10.0.0.99:40000")]
        );
        // A stray datagram does not matter while the others arrive.
        let mut working = connectivity(&[HEALTHY]);
        working.members[0].wrong_source = source;
        assert!(lines("gossip", &working)[0].starts_with("Ok: "));
    }

    #[test]
    fn missing_key_is_not_reported_as_blocked_port() {
        let behind = Observation { epochs: [1, 0], gossip_received: false, received_gossip: false, ..HEALTHY };
        assert_eq!(
            lines("keys", &connectivity(&[HEALTHY, behind])),
            ["Failed: n1 lacks key epoch 2, which this node encrypts with"]
        );
        assert!(lines("gossip", &connectivity(&[HEALTHY, behind]))[0].starts_with("Ok: "));
        let other = Observation { other_key: true, gossip_received: false, received_gossip: false, ..HEALTHY };
        assert_eq!(
            lines("keys", &connectivity(&[HEALTHY, other])),
            ["Failed: n1 has another key of epoch 2 than this node"]
        );
        assert!(lines("gossip", &connectivity(&[HEALTHY, other]))[0].starts_with("Ok: "), "no port is blamed");
        let before = Observation { epochs: [3, 2], ..HEALTHY };
        assert_eq!(
            lines("keys", &connectivity(&[before])),
            ["Failed: this node lacks key epoch 3, which n0 encrypts with"]
        );
    }

    #[test]
    fn wrong_clock_is_attributed_to_the_right_node() {
        let clock = |ahead: &[i64]| {
            let observations: Vec<_> =
                ahead.iter().map(|ahead_ms| Observation { ahead_ms: *ahead_ms, ..HEALTHY }).collect();
            lines("clock", &connectivity(&observations))
        };
        for (ahead, found) in [
            (&[400_000, 5, -3][..], "Failed: the clock of n0 is 400.0 s ahead of this node's"),
            (&[-5_000, -5_010, -4_990], "Warning: this node's clock is 5.0 s ahead of those of most probed members"),
            (&[-2_000], "Warning: the clock of n0 is 2.0 s behind this node's"),
            // One of three is wrong: each node names it.
            (&[200_000, 3], "Warning: the clock of n0 is 200.0 s ahead of this node's"),
            (&[3, -200_000], "Warning: the clock of n1 is 200.0 s behind this node's"),
            (&[-200_000, -200_003], "Warning: this node's clock is 200.0 s ahead of those of most probed members"),
        ] {
            assert_eq!(clock(ahead), [found]);
        }
        assert_eq!(
            clock(&[350_000, 350_010, 0]),
            [
                "Failed: this node's clock is 350.0 s behind those of most probed members",
                "Failed: the clock of n2 is 350.0 s behind those of most"
            ]
        );
        assert_eq!(clock(&[i64::MAX]).len(), 1);
        assert!(clock(&[900])[0].starts_with("Ok: within 902 ms"));
    }

    #[test]
    fn blocked_tcp_port_is_reported() {
        let mut connectivity = connectivity(&[HEALTHY, HEALTHY]);
        assert_eq!(lines("carrier", &connectivity), [""; 0]);
        connectivity.members[1].tcp_error = Some("no answer within 3000 ms".to_owned());
        assert_eq!(
            lines("carrier", &connectivity),
            [
                "Warning: TCP does not reach 1 of 2 members, which QUIC does: n1 at 10.0.0.11:7947 (no answer within 3000 ms)"
            ]
        );
    }

    #[test]
    fn check_without_probes_fails_while_others_are_up() {
        let nobody = connectivity(&[]);
        assert_eq!(lines("quic", &nobody), [format!("Ok: {ALONE}")]);
        assert_eq!(lines("gossip", &nobody), [format!("Ok: {ALONE}")]);
        let reports = evaluate(&nobody, SocketAddr::from(([10, 0, 0, 1], 7946)), 2);
        let state = |check: &str| reports.iter().find(|report| report.check == check).map(|report| report.state);
        assert_eq!(state("quic"), Some(CheckState::Failed), "--wait goes on");
        for check in ["keys", "gossip", "clock"] {
            assert_eq!(state(check), Some(CheckState::Warning), "{check}");
        }
    }

    #[test]
    fn member_that_gossips_without_quic_is_reported() {
        let mut connectivity = connectivity(&[HEALTHY, HEALTHY]);
        let silent = |kind, text: &str| Err(ProbeError { kind, text: text.to_owned() });
        connectivity.members[1].response = silent(ProbeErrorKind::Unreachable, "no answer within 1000 ms");
        assert_eq!(
            lines("quic", &connectivity),
            [
                "Failed: 1 of 2 members that gossip do not respond over QUIC: n1 at 10.0.0.11:7947 (no answer within 1000 ms)"
            ]
        );
        connectivity.members[0].response = silent(ProbeErrorKind::Expired, "expired: 3 days ago");
        let reports = evaluate(&connectivity, SocketAddr::from(([10, 0, 0, 1], 7946)), 2);
        let quic: Vec<_> = reports.iter().filter(|report| report.check == "quic").collect();
        assert!(quic[0].found.contains("n0") && quic[0].hint.starts_with("renew"), "{quic:?}");
        assert!(quic[1].found.contains("n1") && quic[1].hint.starts_with("allow UDP"), "{quic:?}");
        connectivity.members[0].response = self::connectivity(&[HEALTHY]).members[0].response.clone();
        connectivity.members[1].state = State::Down;
        assert_eq!(lines("quic", &connectivity), ["Ok: 1 of 2 other members were probed, and responded"]);
    }

    #[test]
    fn restarting_member_is_a_warning_and_no_port_is_blamed() {
        let silent = |kind| Err(ProbeError { kind, text: "no answer within 3000 ms".to_owned() });
        for kind in [ProbeErrorKind::Unreachable, ProbeErrorKind::NotAdmitted] {
            let mut connectivity = connectivity(&[HEALTHY, HEALTHY]);
            connectivity.members[1].response = silent(kind);
            assert!(lines("quic", &connectivity)[0].starts_with("Failed: 1 of 2 members"), "{kind:?}");
            connectivity.members[1].restarts = true;
            assert_eq!(
                lines("quic", &connectivity),
                ["Warning: 1 of 2 members are restarting, or have just stopped: n1"]
            );
        }
        let mut connectivity =
            connectivity(&[HEALTHY, Observation { gossip_received: false, received_gossip: false, ..HEALTHY }]);
        connectivity.members[1].tcp_error = Some("connection refused".to_owned());
        assert_eq!((lines("gossip", &connectivity).len(), lines("carrier", &connectivity).len()), (2, 1));
        connectivity.members[1].restarts = true;
        assert!(lines("gossip", &connectivity)[0].starts_with("Ok: ") && lines("carrier", &connectivity).is_empty());
        // A restart does not explain other errors.
        connectivity.members[1].response = silent(ProbeErrorKind::Untrusted);
        assert!(lines("quic", &connectivity)[0].starts_with("Failed: 1 of 2 members"));
    }
}
