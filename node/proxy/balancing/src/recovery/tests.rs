//! What each kind of call does in each kind of failure.

use starling_proto::ErrorCode::{
    ConnectFailed, ConnectTimeout, ConnectionLost, Deadline, NoEndpoint, NotServedHere, Overloaded, UpstreamConnect,
    UpstreamReset,
};

use super::CallKind::{self, Connection as Tcp, Flow as Udp, Safe as Get, Write as Post};
use super::WaitFor;
use super::world::End::{self, Failed, FailedOver, Served};
use super::world::Fault::{
    Absence, Crash, Demotion, LinkOutage, Outage, Overload, Reboot, Restart, Unavailable, Withdrawal,
};
use super::world::{ALWAYS, Fault, GOSSIP, Host, Millis, Scenario, Trace};
use crate::RetryPolicy;

const ALL: &[CallKind] = &[Get, Post, Tcp, Udp];
const REQUESTS: &[CallKind] = &[Get, Post];
const ALL_BUT_UDP: &[CallKind] = &[Get, Post, Tcp];

/// A host whose fault began before the call, and which the catalog still lists.
const fn until(fault: Fault, end: Millis) -> Host {
    Host::with(fault, -500, end)
}

/// A host that fails for good, a second after it has received a slow request.
const fn in_flight(fault: Fault) -> Host {
    Host::with(fault, 1_000, ALWAYS).taking(2_000)
}

/// A healthy host that the first attempt does not know.
const LATE: Host = until(Absence, 0);

/// Rows of: the calls, their end, and the whole seconds until then.
#[track_caller]
fn check(scenario: &Scenario, rows: &[(&[CallKind], End, Millis)]) {
    for (kinds, end, seconds) in rows {
        for (kind, seed) in kinds.iter().flat_map(|kind| (0..10).map(move |seed| (*kind, seed))) {
            let trace = scenario.run(kind, seed);
            assert_eq!((trace.end, trace.time / 1_000), (*end, *seconds), "{kind:?}: {trace:?}");
        }
    }
}

#[test]
fn program_is_down() {
    check(&Scenario::new([until(Crash, ALWAYS)]), &[(ALL, Failed(UpstreamConnect), 0)]);
    check(&Scenario::new([until(Crash, ALWAYS), Host::HEALTHY]), &[(ALL, Served(2), 0)]);
}

#[test]
fn calls_wait_for_a_link_unless_another_gateway_or_a_standby_can_serve() {
    let cut = |end| Scenario::new([until(LinkOutage, end); 2]);
    let single = |end| Scenario::new([until(LinkOutage, end)]);
    let refused = Failed(NotServedHere);

    check(&single(20_000), &[(ALL_BUT_UDP, Served(1), 20)]);
    check(&Scenario { policy: RetryPolicy::default().with_retries(0), ..single(20_000) }, &[(REQUESTS, Served(1), 20)]);
    check(&cut(ALWAYS), &[(ALL_BUT_UDP, refused, 30)]);
    check(&Scenario { timeout: Some(3_000), ..cut(ALWAYS) }, &[(ALL_BUT_UDP, refused, 3)]);
    check(&Scenario { stopping_from: 2_000, ..cut(ALWAYS) }, &[(ALL_BUT_UDP, refused, 2)]);
    check(&Scenario { can_replay: false, ..cut(ALWAYS) }, &[(REQUESTS, refused, 0)]);

    check(&Scenario::new([until(LinkOutage, ALWAYS), Host::HEALTHY]), &[(ALL_BUT_UDP, Served(2), 0)]);
    check(&Scenario { other_backend_from: Some(0), ..cut(ALWAYS) }, &[(REQUESTS, FailedOver, 0)]);
    check(&Scenario { other_backend_from: Some(5_000), ..cut(ALWAYS) }, &[(REQUESTS, FailedOver, 5)]);
}

#[test]
fn request_waits_for_a_program_that_has_just_gone() {
    let lost = |end| Scenario { has_served: true, ..Scenario::new([until(Crash, end)]) };
    let refused = Failed(UpstreamConnect);

    check(&lost(1_000), &[(REQUESTS, Served(1), 1), (&[Tcp, Udp], refused, 0)]);
    check(&lost(ALWAYS), &[(REQUESTS, refused, 5)]);
    check(&Scenario { first_refusal: Some(-4_000), ..lost(ALWAYS) }, &[(REQUESTS, refused, 5)]);
    check(&Scenario { first_refusal: Some(-6_000), ..lost(ALWAYS) }, &[(REQUESTS, refused, 0)]);
    check(&Scenario { policy: RetryPolicy::default().with_retries(0), ..lost(ALWAYS) }, &[(REQUESTS, refused, 0)]);
}

#[test]
fn program_fails_after_it_has_received_the_request() {
    check(&Scenario::new([in_flight(Crash), LATE]), &[(&[Post], Failed(UpstreamReset), 1)]);
    check(&Scenario::new([until(Unavailable, 10)]), &[(&[Get], Served(1), 0), (&[Post], End::Unavailable, 0)]);
}

#[test]
fn exporting_gateway_repeats_only_what_no_program_has_received() {
    let foreign = &[Get, Post].map(CallKind::for_foreign_caller);

    check(&Scenario::new([until(Crash, ALWAYS), Host::HEALTHY]), &[(foreign, Served(2), 0)]);
    check(&Scenario::new([in_flight(Crash), LATE]), &[(foreign, Failed(UpstreamReset), 1)]);
    check(&Scenario::new([until(Unavailable, 10)]), &[(foreign, End::Unavailable, 0)]);
    check(&Scenario::new([in_flight(Outage), LATE]), &[(&foreign[..1], Failed(ConnectionLost), 3)]);
}

#[test]
fn agent_restarts() {
    check(&Scenario::new([until(Restart, 3_000)]), &[(ALL, Served(1), 3)]);
    check(&Scenario::new([until(Restart, ALWAYS)]), &[(ALL, Failed(ConnectFailed), 5)]);
    check(&Scenario::new([until(Restart, ALWAYS), Host::HEALTHY]), &[(ALL, Served(2), 0)]);
    check(
        &Scenario { timeout: Some(2_000), ..Scenario::new([until(Restart, 3_000)]) },
        &[(ALL, Failed(ConnectFailed), 2)],
    );
}

#[test]
fn connection_to_one_instance_waits_for_its_agent_but_not_after_its_withdrawal() {
    let pinned = |host| Scenario { is_pinned: true, ..Scenario::new([host]) };

    check(&pinned(until(Restart, 3_000)), &[(&[Tcp], Served(1), 3)]);
    check(&pinned(Host::with(Withdrawal, 1 - GOSSIP, ALWAYS)), &[(&[Tcp], Failed(NotServedHere), 0)]);
}

#[test]
fn host_reboots() {
    let scenario = Scenario::new([Host::with(Reboot, 1_000, 1_100).taking(2_000)]);
    check(&scenario, &[(&[Get], Served(1), 3), (&[Post], Failed(ConnectionLost), 1)]);
}

#[test]
fn only_host_is_cut_off() {
    check(&Scenario::new([until(Outage, 20_000)]), &[(ALL_BUT_UDP, Served(1), 20)]);
    check(&Scenario::new([until(Outage, ALWAYS)]), &[(ALL_BUT_UDP, Failed(ConnectTimeout), 30)]);

    let scenario = Scenario::new([until(Outage, 20_000)]);
    check(&Scenario { timeout: Some(8_000), ..scenario.clone() }, &[(ALL_BUT_UDP, Failed(ConnectTimeout), 8)]);
    check(&Scenario { stopping_from: 6_000, ..scenario }, &[(ALL_BUT_UDP, Failed(ConnectTimeout), 6)]);
}

#[test]
fn host_is_cut_off_after_it_has_received_the_request() {
    let returning = Host { until: 20_000, ..in_flight(Outage) };
    check(&Scenario::new([returning]), &[(REQUESTS, Served(1), 20)]);
    check(&Scenario::new([returning, LATE]), &[(&[Get], Served(2), 4), (&[Post], Served(1), 20)]);
    check(&Scenario::new([in_flight(Outage), LATE]), &[(&[Post], Failed(ConnectionLost), 31)]);
    check(&Scenario { timeout: Some(9_000), ..Scenario::new([returning]) }, &[(REQUESTS, Failed(Deadline), 9)]);
}

/// The number of parallel attempts, the end and the time of a call that has begun at the first of two hosts.
fn begun_at_first(scenario: &Scenario, kind: CallKind) -> (usize, End, Millis) {
    let begins_there = |trace: &Trace| trace.runs[0].1 >= scenario.hosts[0].latency;
    let trace = (0..20).map(|seed| scenario.run(kind, seed)).find(begins_there).unwrap();
    (trace.parallel_attempts.len(), trace.end, trace.time)
}

#[test]
fn safe_request_gets_a_parallel_attempt_as_soon_as_its_host_is_silent() {
    let scenario = Scenario::new([Host { until: 20_000, ..in_flight(Outage) }, Host::HEALTHY]);

    assert_eq!(begun_at_first(&scenario, Get), (1, Served(2), 1_210));
    assert_eq!(begun_at_first(&scenario, Post), (0, Served(1), 20_000));
}

#[test]
fn slow_request_gets_a_parallel_attempt_only_with_a_try_timeout() {
    let patient = Scenario { timeout: Some(10_000), ..Scenario::new([Host::HEALTHY.taking(8_000), Host::HEALTHY]) };
    let impatient = Scenario { try_timeout: Some(2_000), ..patient.clone() };

    assert_eq!(begun_at_first(&patient, Get), (0, Served(1), 8_000));
    assert_eq!(begun_at_first(&impatient, Get), (1, Served(2), 2_010));
    assert_eq!(begun_at_first(&impatient, Post), (0, Served(1), 8_000));
}

#[test]
fn primary_changes() {
    let replica = |promoted| until(Demotion, promoted);
    check(&Scenario::new([replica(ALWAYS), replica(3_000)]), &[(ALL, Served(2), 3)]);
    check(&Scenario::new([replica(ALWAYS), replica(ALWAYS)]), &[(ALL, Failed(NoEndpoint), 5)]);

    // The catalog still names the old primary, which refuses the call or cannot be reached.
    check(&Scenario::new([Host::with(Demotion, 0, ALWAYS), replica(3_000)]), &[(ALL, Served(2), 3)]);
    check(&Scenario::new([until(Outage, ALWAYS), replica(8_000)]), &[(ALL_BUT_UDP, Served(2), 8)]);
}

#[test]
fn endpoint_of_a_session_is_away() {
    let session = |own| Scenario { has_session: true, ..Scenario::new([own, Host::HEALTHY]) };

    check(&session(until(Restart, 3_000)), &[(ALL_BUT_UDP, Served(1), 3), (&[Udp], Served(2), 0)]);
    check(&session(until(Restart, ALWAYS)), &[(ALL_BUT_UDP, Served(2), 4)]);
    check(&session(until(Outage, 1_200)), &[(ALL_BUT_UDP, Served(1), 1)]);
    check(&session(until(Outage, ALWAYS)), &[(ALL_BUT_UDP, Served(2), 1)]);
    check(&session(in_flight(Outage)), &[(&[Get], Served(2), 3)]);
    check(&Scenario { timeout: Some(4_000), ..session(until(Restart, 3_000)) }, &[(ALL_BUT_UDP, Served(2), 2)]);
}

#[test]
fn rule_has_another_backend() {
    let routed = |host, from| Scenario { other_backend_from: Some(from), ..Scenario::new([host]) };

    check(&routed(until(Crash, ALWAYS), 0), &[(REQUESTS, FailedOver, 0)]);
    check(&routed(until(Overload, ALWAYS), 0), &[(REQUESTS, Failed(Overloaded), 0)]);
    check(&routed(until(Outage, ALWAYS), 7_500), &[(REQUESTS, FailedOver, 7)]);
    check(&routed(until(Restart, ALWAYS), 1_500), &[(REQUESTS, FailedOver, 1)]);
    check(&routed(in_flight(Outage), 0), &[(&[Get], FailedOver, 2), (&[Post], Failed(ConnectionLost), 31)]);
}

#[test]
fn body_is_too_large_to_be_sent_again() {
    let scenario = Scenario { can_replay: false, ..Scenario::new([until(Restart, 3_000)]) };
    check(&scenario, &[(REQUESTS, Failed(ConnectFailed), 0)]);
}

/// Users have written `retries = 0` with both effects.
#[test]
fn without_retries_only_streams_wait_for_a_restart_but_all_calls_wait_in_an_outage() {
    let once = |host| Scenario { policy: RetryPolicy::default().with_retries(0), ..Scenario::new([host]) };

    check(&once(until(Restart, 3_000)), &[(REQUESTS, Failed(ConnectFailed), 0), (&[Tcp, Udp], Served(1), 3)]);
    check(&once(until(Outage, 20_000)), &[(ALL_BUT_UDP, Served(1), 20)]);
}

#[test]
fn udp_flow_waits_for_no_outage() {
    let trace = Scenario::new([until(Outage, 20_000)]).run(Udp, 0);
    assert!(matches!(trace.end, Failed(_)) && trace.waits.iter().all(|wait| wait.0 != WaitFor::Outage), "{trace:?}");
}

#[test]
fn wait_in_an_outage_needs_no_timer_before_its_end() {
    let trace = Scenario::new([until(Outage, 20_000)]).run(Post, 0);
    assert!(!trace.waits.is_empty() && trace.waits.iter().all(|wait| *wait == (WaitFor::Outage, 30_000)), "{trace:?}");
}
