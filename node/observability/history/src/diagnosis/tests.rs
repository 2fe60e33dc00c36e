use starling_proto::ErrorCode;

use crate::testing::{Simulation, errors, requests};
use crate::{
    Cause, Counts, Ejection, Endpoint, EndpointId, EventKind, Evidence, InjectedFault, MemberState, MeshProblem,
    RouteBackend, RouteRule, UNKNOWN,
};

/// `front` on a calls `orders` on b and c, which calls `db` on d. It has run for a minute without a fault.
fn shop() -> Simulation {
    let mut mesh = Simulation::new(&[("a", &["front"]), ("b", &["orders"]), ("c", &["orders"]), ("d", &["db"])]);
    mesh.run(60, healthy);
    assert_eq!(mesh.merged().problems, []);
    mesh
}

fn healthy(mesh: &mut Simulation) {
    mesh.call("a", UNKNOWN, "a", "front", &requests(20, 9));
    for node in ["b", "c"] {
        mesh.call("a", "front", node, "orders", &requests(10, 5));
        mesh.call(node, "orders", "d", "db", &requests(10, 2));
    }
}

fn only_b(mesh: &mut Simulation) {
    mesh.call("a", "front", "b", "orders", &requests(20, 5));
}

fn program_errors(count: u64) -> Counts {
    Counts { failed: count, ..requests(count, 1) }
}

/// Runs the fault for 10 s and checks the headline. After `repair`, it must be gone within 4 s and stay so.
#[track_caller]
fn check(
    mut mesh: Simulation,
    fault: impl FnMut(&mut Simulation),
    (kind, headline): (Cause, &str),
    repair: impl FnOnce(&mut Simulation),
) -> MeshProblem {
    let start = mesh.now;
    mesh.run(10, fault);
    let problem = mesh.merged().problems.remove(0);
    assert_eq!((problem.kind, problem.headline().as_deref()), (kind, Some(headline)));
    assert!((start..=start + 1).contains(&problem.since), "since {} s", problem.since - start);
    assert!(problem.steps.is_sorted_by_key(|step| step.at), "{:?}", problem.steps);
    repair(&mut mesh);
    mesh.run(3, healthy);
    for second in 4..60 {
        mesh.run(1, healthy);
        assert_eq!(mesh.merged().stats().headline, None, "{second} s after the end");
    }
    problem
}

#[test]
fn crash_of_a_host_is_named_although_no_request_fails() {
    let mut mesh = shop();
    mesh.set_down("c");
    let expected = (Cause::HostDown, "orders has 1 of 2 endpoints left: host c does not respond");
    let problem = check(mesh, only_b, expected, |mesh| mesh.set_alive("c", &["orders"]));
    assert_eq!(problem.steps.last().unwrap().text, "other endpoints serve all requests of the members that respond");
}

#[test]
fn overload_after_a_crash_has_the_crash_as_its_cause() {
    let mut mesh = shop();
    mesh.set_down("c");
    let fault = |mesh: &mut Simulation| {
        mesh.call("a", "front", "b", "orders", &requests(97, 5));
        mesh.call("a", "front", "b", "orders", &errors(3, ErrorCode::Overloaded));
    };
    let expected = (Cause::HostDown, "orders fails 3.0 % of requests: host c does not respond");
    let problem = check(mesh, fault, expected, |mesh| mesh.set_alive("c", &["orders"]));
    let steps: Vec<_> = problem.steps.iter().map(|step| &*step.text).collect();
    let overload = "host b is at its limit of 24 requests and rejects the rest";
    assert_eq!(steps[..3], ["host c does not respond", "orders has 1 of 2 endpoints left", overload]);
}

#[test]
fn overload_names_the_host_and_its_limit() {
    let fault = |mesh: &mut Simulation| {
        mesh.call("b", "orders", "d", "db", &requests(50, 2));
        mesh.call("b", "orders", "d", "db", &errors(50, ErrorCode::Overloaded));
    };
    let headline = "db fails 50 % of requests: host d is at its limit of 24 requests and rejects the rest";
    check(shop(), fault, (Cause::Overload, headline), |_| ());
}

#[test]
fn limit_is_suggested_for_a_growing_queue_but_not_for_a_hang() {
    for (limit, slow_seconds, is_suggested) in [(0, 3, true), (24, 3, false), (0, 0, false)] {
        let mut mesh = shop();
        mesh.limit = limit;
        mesh.run(slow_seconds, |mesh| mesh.call("b", "orders", "d", "db", &requests(20, 1_500)));

        for seconds in [10, 120] {
            mesh.run(seconds, |mesh| {
                let cancelled = Counts { cancelled: 40, ..requests(40, 3_000) };
                mesh.sent("b", "orders", "db", Counts { abandoned: 40, ..cancelled.clone() });
                mesh.received("d", "orders", "db", cancelled);
                mesh.route("d", "orders", "db", true).1 = 120;
            });

            let cause = mesh.merged().problems.remove(0).cause;
            assert_eq!(cause.ends_with("set service.limit"), is_suggested, "{seconds} s: {cause}");
        }
    }
}

#[test]
fn program_that_hangs_is_named_although_no_request_ends() {
    let fault = |mesh: &mut Simulation| {
        mesh.route("b", "orders", "db", false).1 = 7;
        mesh.route("d", "orders", "db", true).1 = 7;
    };
    let headline = "db has no endpoint left: its program on host d accepts requests but does not respond";
    check(shop(), fault, (Cause::ProgramHangs, headline), |_| ());
}

#[test]
fn requests_that_are_given_up_after_a_hang_are_no_slowness() {
    let mut mesh = shop();
    mesh.run(5, |mesh| {
        healthy(mesh);
        mesh.received("d", "orders", "db", Counts { cancelled: 20, ..requests(20, 10_000) });
    });
    assert_eq!(mesh.merged().problems, []);
}

#[test]
fn fault_of_several_programs_names_their_hosts() {
    let mut mesh = shop();
    for node in ["b", "c"] {
        mesh.run(3, |mesh| mesh.call("a", "front", node, "orders", &requests(20, 400)));
    }
    mesh.run(1, |mesh| mesh.call("a", "front", "b", "orders", &requests(20, 400)));
    assert_eq!(mesh.merged().problems[0].cause, "its program on hosts b, c responds slowly");
}

#[test]
fn watches_beside_rare_fast_requests_are_no_hang() {
    let mut mesh = shop();
    for second in 0..120 {
        mesh.run(1, |mesh| {
            mesh.route("d", "orders", "db", true).1 = 2;
            if second < 2 || second % 50 == 0 {
                mesh.call("b", "orders", "d", "db", &requests(1, 2));
            }
        });
        assert_eq!(mesh.merged().problems, [], "{second}");
    }
}

#[test]
fn replica_is_no_problem_after_a_failover_but_a_failing_check_is() {
    let mut mesh = shop();
    mesh.check_failure = "it answers 503";
    mesh.set_endpoint("orders", "c", Endpoint::Unhealthy);
    mesh.event("c", EventKind::Unhealthy, "c", "orders");
    assert_eq!(mesh.merged().problems[0].cause, "its program on host c fails its health check (it answers 503)");
    mesh.event("b", EventKind::Healthy, "b", "orders");
    assert_eq!(mesh.merged().problems, []);
}

#[test]
fn failed_connections_to_a_host_that_is_back_or_keeps_its_figures_are_no_partition_or_crash() {
    let fail = |mesh: &mut Simulation| {
        mesh.histories.get_mut("a").unwrap().add_failed_attempts("orders", "c", ErrorCode::ConnectFailed, 1);
    };
    let mut mesh = shop();
    mesh.run(9, fail);
    mesh.event("c", EventKind::Start, "c", "");
    assert_eq!(mesh.merged().problems, []);

    let mut mesh = shop();
    mesh.refusing.insert("c".to_owned());
    mesh.catalog.members.get_mut("c").unwrap().state = MemberState::Suspect;
    mesh.run(1, fail);
    assert_eq!(mesh.merged().problems, []);
}

#[test]
fn long_polls_are_no_hang() {
    let mut mesh = shop();
    for _ in 0..10 {
        mesh.run(20, |mesh| mesh.route("d", "poller", "db", true).1 = 9);
        assert_eq!(mesh.merged().problems, []);
        mesh.run(1, |mesh| mesh.call("b", "poller", "d", "db", &requests(9, 20_000)));
    }
}

#[test]
fn slow_program_ranks_above_the_services_that_wait_for_it() {
    let fault = |mesh: &mut Simulation| {
        mesh.call("a", UNKNOWN, "a", "front", &requests(20, 400));
        mesh.call("a", "front", "b", "orders", &requests(20, 400));
        mesh.call("b", "orders", "d", "db", &requests(20, 400));
    };
    let headline = "db is slow (p95 400 ms, usually 2.0 ms): its program on host d responds slowly";
    let problem = check(shop(), fault, (Cause::ProgramSlow, headline), |_| ());
    let last: Vec<_> = problem.steps[2..].iter().map(|step| step.evidence.clone()).collect();
    assert_eq!(last, ["orders", "front"].map(|service| Evidence::Service(service.to_owned())));
}

#[test]
fn slow_network_is_not_blamed_on_the_program() {
    let fault = |mesh: &mut Simulation| {
        mesh.sent("b", "orders", "db", requests(20, 400));
        mesh.received("d", "orders", "db", requests(20, 2));
    };
    let headline =
        "db is slow (p95 400 ms, usually 2.0 ms): the time passes between the hosts or in retries, not in its program";
    check(shop(), fault, (Cause::Mesh, headline), |_| ());
}

#[test]
fn errors_at_once_are_traced_to_the_last_service_of_the_chain() {
    let fault = |mesh: &mut Simulation| {
        mesh.call("a", UNKNOWN, "a", "front", &program_errors(90));
        mesh.call("a", "front", "b", "orders", &program_errors(40));
        mesh.call("b", "orders", "d", "db", &program_errors(20));
    };
    let headline = "db fails 100 % of requests: its program on host d responds with errors";
    check(shop(), fault, (Cause::ProgramErrors, headline), |_| ());
}

#[test]
fn errors_of_a_program_are_not_blamed_on_a_host_that_is_down() {
    let mut mesh = shop();
    mesh.set_down("c");
    mesh.run(30, only_b);
    let fault = |mesh: &mut Simulation| mesh.call("a", "front", "b", "orders", &program_errors(20));
    let headline = "orders fails 100 % of requests: its program on host b responds with errors";
    check(mesh, fault, (Cause::ProgramErrors, headline), |mesh| mesh.set_alive("c", &["orders"]));
}

#[test]
fn hosts_that_are_lost_together_are_a_partition() {
    let mut mesh = shop();
    for node in ["c", "d"] {
        mesh.set_down(node);
    }
    let fault = |mesh: &mut Simulation| mesh.sent("b", "orders", "db", errors(20, ErrorCode::NoSuchService));
    let headline = "db fails 100 % of requests: hosts c, d do not respond (network partition or outage)";
    check(mesh, fault, (Cause::Partition, headline), |mesh| {
        mesh.set_alive("c", &["orders"]);
        mesh.set_alive("d", &["db"]);
    });
}

#[test]
fn host_that_is_cut_off_says_so() {
    let mut mesh = shop();
    for node in ["b", "c", "d"] {
        mesh.set_down(node);
    }
    assert_eq!(mesh.merged().problems[0].cause, "host a reaches no other member (network partition)");
}

#[test]
fn partition_between_two_hosts_that_both_respond_is_named() {
    let fault = |mesh: &mut Simulation| {
        mesh.sent("b", "orders", "db", errors(10, ErrorCode::ConnectTimeout));
        mesh.call("c", "orders", "d", "db", &requests(10, 2));
        mesh.histories.get_mut("b").unwrap().add_failed_attempts("db", "d", ErrorCode::ConnectTimeout, 10);
    };
    let headline = "db fails 50 % of requests: host b cannot reach host d (network partition)";
    check(shop(), fault, (Cause::Partition, headline), |_| ());
}

#[test]
fn expired_certificate_is_told_from_a_crash() {
    let mut mesh = shop();
    mesh.catalog.members.get_mut("c").unwrap().certificate = mesh.now;
    mesh.set_down("c");
    let headline = "orders has 1 of 2 endpoints left: the certificate of host c has expired";
    check(mesh, only_b, (Cause::CertificateExpired, headline), |mesh| mesh.set_alive("c", &["orders"]));
}

#[test]
fn quota_is_named_instead_of_the_caller_that_fails_because_of_it() {
    let fault = |mesh: &mut Simulation| {
        mesh.call("a", "front", "b", "orders", &program_errors(20));
        mesh.call("b", "orders", "d", "db", &errors(17, ErrorCode::Quota));
        mesh.call("b", "orders", "d", "db", &requests(3, 2));
    };
    check(shop(), fault, (Cause::Quota, "orders loses 85 % of its calls to db: a quota refuses them"), |_| ());
}

/// `count` clients of `orders` give up after a second.
fn time_out(mesh: &mut Simulation, count: u64) {
    let cancelled = Counts { cancelled: count, ..requests(count, 1_000) };
    mesh.sent("a", "front", "orders", Counts { abandoned: count, ..cancelled.clone() });
    mesh.received("b", "front", "orders", cancelled);
}

#[test]
fn timeouts_of_clients_are_a_problem_for_as_long_as_they_last() {
    let fault = |mesh: &mut Simulation| {
        healthy(mesh);
        time_out(mesh, 20);
    };
    let headline = "orders lets 50 % of requests time out: its program on host b responds too late";
    check(shop(), fault, (Cause::ProgramSlow, headline), |_| ());

    let mut mesh = shop();
    mesh.run(120, fault);
    let stats = mesh.merged().stats();
    let call = stats.calls.iter().find(|call| call.destination == "orders").unwrap();
    assert_eq!((stats.headline.as_deref(), call.traffic.success), (Some(headline), Some(0.5)));
}

#[test]
fn event_streams_do_not_hide_timeouts() {
    let with_streams = |mesh: &mut Simulation| {
        healthy(mesh);
        mesh.call("a", "front", "b", "orders", &requests(4, 2_000));
    };
    let mut mesh = Simulation::new(&[("a", &["front"]), ("b", &["orders"]), ("c", &["orders"]), ("d", &["db"])]);
    mesh.run(60, with_streams);
    mesh.run(10, |mesh| {
        with_streams(mesh);
        time_out(mesh, 6);
    });

    assert!(mesh.merged().stats().headline.unwrap().starts_with("orders lets 20 % of requests time out"));
}

#[test]
fn lost_hedges_and_long_polls_of_a_stopping_client_are_no_problem() {
    let mut mesh = shop();
    for second in 0..30 {
        mesh.run(1, |mesh| {
            healthy(mesh);
            mesh.received("c", "front", "orders", Counts { cancelled: 5, retries: 5, ..requests(5, 500) });
            if second == 10 {
                time_out(mesh, 50);
            }
        });
        assert_eq!(mesh.merged().stats().headline, None, "{second}");
    }
}

#[test]
fn refusal_ranks_above_the_failures_that_follow_from_it() {
    let fault = |mesh: &mut Simulation| {
        mesh.call("a", "front", "b", "orders", &program_errors(20));
        mesh.call("b", "orders", "d", "db", &errors(20, ErrorCode::Denied));
    };
    let headline = "orders cannot call db: an authorization policy refuses it";
    check(shop(), fault, (Cause::Policy, headline), |_| ());
}

#[test]
fn stopped_program_is_named_with_its_host() {
    let mut mesh = shop();
    mesh.set_endpoint("orders", "c", Endpoint::Unhealthy);
    mesh.event("c", EventKind::Unhealthy, "c", "orders");
    let headline = "orders has 1 of 2 endpoints left: its program on host c accepts no connections";
    check(mesh, only_b, (Cause::ProgramStopped, headline), |mesh| {
        mesh.set_endpoint("orders", "c", Endpoint::Ready);
    });
}

#[test]
fn single_failure_is_no_headline_and_stays_in_the_list() {
    let mut mesh = shop();
    mesh.run(1, |mesh| mesh.call("a", "front", "b", "orders", &program_errors(1)));
    assert_eq!(mesh.merged().stats().headline, None);
    mesh.run(30, healthy);
    let problem = mesh.merged().problems.remove(0);
    assert_eq!((&*problem.effect, &*problem.cause), ("failed 1 of its requests", "this ended 30 s ago"));
}

#[test]
fn services_that_call_each_other_end_the_search() {
    let mut mesh = shop();
    mesh.run(5, |mesh| {
        mesh.call("b", "orders", "d", "db", &program_errors(20));
        mesh.call("d", "db", "b", "orders", &program_errors(20));
    });
    assert_eq!(mesh.merged().problems.iter().map(|problem| problem.kind).collect::<Vec<_>>(), [Cause::Dependency; 2]);
}

fn headline(mesh: &Simulation) -> String {
    mesh.merged().stats().headline.unwrap_or_default()
}

#[test]
fn timeouts_at_all_endpoints_have_an_unknown_cause() {
    let fault = |mesh: &mut Simulation| {
        healthy(mesh);
        time_out(mesh, 20);
        mesh.received("c", "front", "orders", Counts { cancelled: 9, ..requests(9, 1_000) });
    };
    let headline = "orders lets 50 % of requests time out: its responses come too late; the cause is unknown";
    check(shop(), fault, (Cause::Unknown, headline), |_| ());
}

#[test]
fn ended_outage_stays_listed_beside_later_failures() {
    let mut mesh = shop();
    mesh.run(5, |mesh| mesh.call("a", "front", "b", "orders", &program_errors(20)));
    for _ in 0..6 {
        mesh.run(70, healthy);
        mesh.run(1, |mesh| mesh.call("a", "front", "b", "orders", &program_errors(1)));
    }

    assert!(mesh.merged().problems.iter().any(|problem| problem.effect == "failed 100 of its requests"));
    mesh.run(900, healthy);
    assert_eq!(mesh.merged().problems, []);
}

#[test]
fn ejected_endpoint_is_named_although_it_gets_no_requests() {
    let mut mesh = shop();
    let ejection = Ejection { service: "orders".to_owned(), endpoint: "c".to_owned(), seconds: 10 };
    mesh.ejections.insert("d".to_owned(), vec![Ejection { seconds: 0, ..ejection.clone() }]);
    assert_eq!(mesh.merged().problems, [], "its cause is not known yet");

    mesh.ejections.insert("d".to_owned(), vec![ejection]);

    let headline =
        "orders has an ejected endpoint: its program on host c has failed requests, so its circuit breaker is open";
    check(mesh, only_b, (Cause::Ejected, headline), |mesh| mesh.ejections.clear());
}

fn with_injected_delay(caller: &str) -> Simulation {
    let mut mesh = shop();
    mesh.catalog.faults.push(InjectedFault {
        name: "default/drill".to_owned(),
        effect: "delay 400ms".to_owned(),
        services: ["db".to_owned()].into(),
        callers: vec![format!("default/{caller}").parse().unwrap()],
        delays: true,
        ..InjectedFault::default()
    });
    mesh
}

#[test]
fn injected_delay_is_named_if_it_concerns_the_caller() {
    for (caller, expected) in [("orders", Cause::InjectedFault), ("front", Cause::Mesh)] {
        let mut mesh = with_injected_delay(caller);
        mesh.run(10, |mesh| {
            mesh.sent("b", "orders", "db", requests(20, 400));
            mesh.received("d", "orders", "db", requests(20, 2));
        });

        assert_eq!(mesh.merged().problems[0].kind, expected);
    }
}

#[test]
fn caller_that_an_injected_fault_holds_is_not_blamed() {
    let mut mesh = with_injected_delay("orders");
    mesh.run(10, |mesh| mesh.route("b", "front", "orders", true).1 = 7);

    assert_eq!(headline(&mesh), "db keeps its callers waiting: the fault default/drill is injected (delay 400ms)");
}

#[test]
fn few_failures_of_a_called_service_do_not_explain_many_of_its_caller() {
    let mut mesh = shop();
    mesh.run(10, |mesh| {
        healthy(mesh);
        mesh.call("a", "front", "b", "orders", &program_errors(20));
        mesh.call("b", "orders", "d", "db", &program_errors(1));
    });

    assert_eq!(headline(&mesh), "orders fails 50 % of requests: its program on host b responds with errors");
}

fn queries(count: u64, millis: u64) -> Counts {
    Counts { response_times: requests(count, millis).latency, ..Counts::default() }
}

/// `front` on a calls `orders` on b, where `client` queries `db` on d over TCP.
fn shop_with_database(client: &str) -> Simulation {
    let mut mesh = Simulation::new(&[("a", &["front"]), ("b", &["orders"]), ("d", &["db"])]);
    mesh.run(60, |mesh| {
        only_b(mesh);
        mesh.call("b", client, "d", "db", &queries(60, 1));
    });
    mesh
}

/// The headline after a minute in which `orders` has had these requests each second, and `db` these queries.
fn headline_with(client: &str, requests: &Counts, queries: &Counts) -> String {
    let mut mesh = shop_with_database(client);
    mesh.run(60, |mesh| {
        mesh.call("a", "front", "b", "orders", requests);
        mesh.call("b", client, "d", "db", queries);
    });
    headline(&mesh)
}

#[test]
fn slow_database_is_named_for_each_symptom_of_its_caller() {
    let slow = requests(20, 700);
    let failed = Counts { failed: 20, ..slow.clone() };
    let abandoned = Counts { cancelled: 20, abandoned: 20, ..slow.clone() };

    for (client, requests) in [("orders", &slow), ("orders", &failed), ("orders", &abandoned), (UNKNOWN, &slow)] {
        assert_eq!(
            headline_with(client, requests, &queries(20, 700)),
            "db is slow (p95 700 ms, usually 1.0 ms): its program on host d responds slowly"
        );
    }
}

#[test]
fn many_slightly_slow_queries_explain_a_slow_request() {
    assert!(headline_with("orders", &requests(20, 700), &queries(700, 20)).starts_with("db is slow"));
}

#[test]
fn database_is_not_blamed_unless_callers_wait_for_it() {
    assert_eq!(headline_with("orders", &requests(20, 5), &queries(5, 5_000)), "");
    assert!(headline_with("orders", &requests(20, 700), &queries(2, 20)).ends_with("host b responds slowly"));
}

#[test]
fn errors_that_may_come_from_a_database_have_an_unknown_cause() {
    assert_eq!(
        headline_with("orders", &program_errors(20), &queries(60, 1)),
        "orders fails 100 % of requests: its program on host b responds with errors; the cause is unknown"
    );
}

#[test]
fn locked_database_explains_a_hang_but_an_old_blocking_command_does_not() {
    for (wait, subject) in [(10, "db"), (300, "orders")] {
        let mut mesh = shop_with_database("orders");
        mesh.overdue.insert("db".to_owned(), vec![wait]);
        mesh.run(10, |mesh| {
            mesh.route("b", "front", "orders", true).1 = 7;
            mesh.call("b", "orders", "d", "db", &Counts::default());
        });

        assert_eq!(mesh.merged().problems[0].subject, subject);
    }
}

#[test]
fn slightly_slow_database_does_not_explain_errors() {
    let failed = Counts { failed: 20, ..requests(20, 300) };
    assert!(headline_with("orders", &failed, &queries(60, 80)).starts_with("orders fails"));
}

#[test]
fn timeouts_do_not_become_the_usual_latency_of_a_program() {
    let mut mesh = shop();
    mesh.run(30, |mesh| time_out(mesh, 20));
    mesh.run(20, healthy);
    mesh.run(10, |mesh| mesh.route("b", "front", "orders", true).1 = 7);

    assert_eq!(mesh.merged().problems[0].kind, Cause::ProgramHangs);
}

#[test]
fn host_that_died_long_ago_does_not_hide_a_slow_service() {
    let mut mesh = shop();
    mesh.set_down("c");
    mesh.run(200, only_b);
    mesh.run(10, |mesh| mesh.call("b", "orders", "d", "db", &requests(20, 400)));

    assert!(headline(&mesh).starts_with("db is slow"));
}

#[test]
fn failing_endpoint_that_callers_avoid_is_named_until_it_serves() {
    let mut mesh = shop();
    mesh.run(3, |mesh| mesh.call("a", "front", "c", "orders", &program_errors(1)));
    mesh.run(30, only_b);
    assert_eq!(headline(&mesh), "orders has a failing endpoint: its program on host c has failed its last requests");

    mesh.run(1, healthy);
    assert_eq!(headline(&mesh), "");
}

#[test]
fn blocking_commands_do_not_explain_a_later_slowness_but_hide_no_slow_database() {
    for (query_millis, subject) in [(1, "orders"), (700, "db")] {
        let mut mesh = shop_with_database("orders");
        mesh.overdue.insert("db".to_owned(), vec![3]);

        for (request_millis, query_millis) in [(5, 1), (700, query_millis)] {
            mesh.run(20, |mesh| {
                mesh.call("a", "front", "b", "orders", &requests(20, request_millis));
                mesh.call("b", "orders", "d", "db", &queries(20, query_millis));
                mesh.call("b", "orders", "d", "db", &queries(1, 5_000));
            });
        }

        assert_eq!(mesh.merged().problems[0].subject, subject);
    }
}

#[test]
fn caller_that_fails_on_the_client_errors_of_a_service_is_not_blamed() {
    let mut mesh = shop();
    mesh.run(10, |mesh| {
        mesh.call("a", "front", "b", "orders", &program_errors(20));
        mesh.call("b", "orders", "d", "db", &Counts { client_errors: 20, ..requests(20, 2) });
    });

    assert!(headline(&mesh).ends_with("calls to db get a client error; the cause is unknown"));
}

#[test]
fn report_lists_the_consequences_of_the_headline() {
    let mut mesh = shop_with_database("orders");
    mesh.run(10, |mesh| {
        mesh.call("a", "front", "b", "orders", &Counts { failed: 5, ..requests(20, 700) });
        mesh.call("b", "orders", "d", "db", &queries(20, 700));
    });

    assert_eq!(mesh.merged().stats().other_problems, ["orders fails 25 % of requests: it calls db, which is slow"]);
}

#[test]
fn chain_is_followed_through_a_service_with_some_long_requests() {
    let mut mesh = Simulation::new(&[("a", &["front"]), ("b", &["orders"]), ("d", &["db"])]);
    for millis in [5, 500] {
        mesh.run(30, |mesh| {
            mesh.call("a", UNKNOWN, "a", "front", &requests(21, millis));
            mesh.call("a", "front", "b", "orders", &requests(20, millis));
            mesh.call("a", "front", "b", "orders", &requests(2, 1_500));
            mesh.call("b", "orders", "d", "db", &requests(20, millis));
        });
    }

    assert!(headline(&mesh).starts_with("db is slow"));
}

#[test]
fn minor_slowdown_does_not_hide_a_later_one() {
    let mut mesh = shop();
    mesh.run(300, |mesh| {
        only_b(mesh);
        mesh.call("a", "front", "b", "orders", &requests(3, 2_000));
    });
    mesh.run(10, |mesh| mesh.call("a", "front", "b", "orders", &requests(20, 500)));

    assert!(headline(&mesh).starts_with("orders is slow"));
}

/// The shop, with v1 of `orders` on b and v2 on c. Each of `rules` lists the versions that share its requests.
fn shop_with_versions(rules: &[&[&str]]) -> Simulation {
    let mut mesh = shop();
    let versions = [("b", "v1"), ("c", "v2")].map(|(node, version)| (EndpointId::of_node(node), version.to_owned()));
    mesh.catalog.services.get_mut("orders").unwrap().versions = versions.into();

    let backend = |version: &&str| RouteBackend {
        name: format!("orders-{version}"),
        service: ["v1", "v2"].contains(version).then(|| "orders".to_owned()),
        version: Some((*version).to_owned()),
        is_demoted: false,
    };
    let rule = |versions: &&[&str]| RouteRule {
        route: "HTTPRoute default/orders".to_owned(),
        parent: "orders".to_owned(),
        backends: versions.iter().map(backend).collect(),
    };
    mesh.catalog.rules = rules.iter().map(rule).collect();
    mesh
}

/// The headline after a time in which v2 has got these requests, and v1 many more.
fn headline_of_canary(rules: &[&[&str]], canary: &Counts) -> String {
    let mut mesh = shop_with_versions(rules);
    mesh.run(30, only_b);
    mesh.run(30, |mesh| {
        only_b(mesh);
        only_b(mesh);
        mesh.call("a", "front", "c", "orders", canary);
    });
    let during = headline(&mesh);

    mesh.run(10, healthy);
    assert_eq!(headline(&mesh), "", "after {during}");
    during
}

#[test]
fn small_canary_is_compared_with_the_version_that_shares_its_requests() {
    let slow = requests(1, 2_000);
    let not_found = Counts { client_errors: 1, ..requests(1, 5) };

    for rules in [&[][..], &[&["v1", "v2"][..]]] {
        let headline = headline_of_canary(rules, &slow);
        assert!(headline.starts_with("orders has a slow version: "), "{headline}");
        assert!(headline.ends_with("v2 is slower than v1 (p50 2.0 s against 5.0 ms)"), "{headline}");

        assert_eq!(
            headline_of_canary(rules, &not_found),
            "orders has a version that rejects requests: v2 responds with 4xx more often than v1 (100 % against 0.0 %)"
        );
        assert_eq!(headline_of_canary(rules, &requests(1, 9)), "");
    }
}

#[test]
fn versions_of_different_rules_are_not_compared() {
    assert_eq!(headline_of_canary(&[&["v1"], &["v2"]], &Counts { client_errors: 1, ..requests(1, 5) }), "");
}

#[test]
fn failures_name_the_version_after_the_host() {
    assert_eq!(
        headline_of_canary(&[], &program_errors(1)),
        "orders fails 2.4 % of requests: its program on host c responds with errors; \
         v2 fails more often than v1 (100 % against 0.0 %)"
    );
}

#[test]
fn route_to_a_version_without_instances_is_named() {
    let fault = |mesh: &mut Simulation| mesh.sent("a", "front", "orders", errors(20, ErrorCode::NoEndpoint));
    let headline = "orders fails 100 % of requests: HTTPRoute default/orders leads to orders-v0, which has no instance";
    check(shop_with_versions(&[&["v0"]]), fault, (Cause::Mesh, headline), |_| ());
}

#[test]
fn demoted_version_is_named_while_it_serves() {
    const CAUSE: &str = "version v1 is demoted, but serves because no other version is ready";
    let mut mesh = shop_with_versions(&[&["v1"]]);
    mesh.exit("orders", "c", 0);
    mesh.run(10, only_b);
    assert_eq!(headline(&mesh), "");

    mesh.catalog.rules[0].backends[0].is_demoted = true;
    assert_eq!(headline(&mesh), format!("orders runs on a demoted version: {CAUSE}"));

    mesh.run(10, |mesh| mesh.call("a", "front", "b", "orders", &program_errors(20)));
    let failures = "orders fails 100 % of requests: its program on host b responds with errors";
    assert_eq!(headline(&mesh), format!("{failures}; {CAUSE}"));

    mesh.set_down("b");
    assert!(!headline(&mesh).contains(CAUSE));
}

#[test]
fn slow_egress_is_not_blamed_on_a_program() {
    let mut mesh = shop();
    mesh.egresses.insert("db".to_owned(), "db.example.com:443".to_owned());
    mesh.run(10, |mesh| mesh.call("b", "orders", "d", "db", &requests(20, 400)));

    assert!(headline(&mesh).ends_with(": its external server db.example.com:443 behind host d responds slowly"));
}

#[test]
fn slowdown_and_quota_rank_by_their_requests() {
    for (refused, subject) in [(1, "db"), (50, "front")] {
        let mut mesh = shop();
        mesh.run(10, |mesh| {
            mesh.call("a", "front", "b", "orders", &errors(refused, ErrorCode::Quota));
            mesh.call("b", "orders", "d", "db", &requests(20, 1_800));
        });

        assert_eq!(mesh.merged().problems[0].subject, subject);
    }
}

#[test]
fn called_service_takes_only_its_part_of_the_blame() {
    let problems = |failing_calls| {
        let mut mesh = shop();
        mesh.run(10, |mesh| {
            mesh.call("a", "front", "b", "orders", &Counts { failed: 60, ..requests(100, 5) });
            mesh.call("b", "orders", "d", "db", &Counts { failed: failing_calls, ..requests(100, 2) });
        });
        mesh.merged().problems
    };

    assert_eq!(
        problems(20)[0].cause,
        "its program on host b responds with errors; it calls db, which fails; that explains at most 33 % of the failures"
    );
    assert_eq!(problems(40)[1].cause, "it calls db, which fails; that explains at most 66 % of the failures");
}

#[test]
fn outage_of_a_called_service_explains_all_failures_only_if_its_caller_backs_off() {
    for (failing_calls, ending) in [(20, "that explains at most 33 % of the failures"), (2, "it calls db, which fails")]
    {
        let mut mesh = shop();
        mesh.run(10, |mesh| {
            mesh.call("a", "front", "b", "orders", &Counts { failed: 60, ..requests(100, 5) });
            mesh.call("b", "orders", "d", "db", &program_errors(failing_calls));
        });

        let problem = mesh.merged().problems.into_iter().find(|problem| problem.subject == "orders").unwrap();
        assert!(problem.cause.ends_with(ending), "{}", problem.cause);
    }
}

#[test]
fn exit_of_a_container_explains_failed_calls_to_it() {
    let mut mesh = shop();
    mesh.exit("db", "d", 137);

    let fault = |mesh: &mut Simulation| mesh.sent("b", "orders", "db", errors(10, ErrorCode::NoSuchService));
    let headline = "db fails 100 % of requests: its container db-1 on host d exited with code 137";
    check(mesh, fault, (Cause::ProgramStopped, headline), |mesh| mesh.set_endpoint("db", "d", Endpoint::Ready));
}

#[test]
fn exit_of_a_sibling_explains_failures_although_no_call_reaches_the_mesh() {
    let mut mesh = shop();
    mesh.exit("db", "d", 137);
    mesh.run(10, |mesh| mesh.call("a", "front", "b", "orders", &program_errors(10)));

    let headline = mesh.merged().stats().headline.unwrap();
    assert!(headline.ends_with("it calls db, whose container db-1 on host d exited with code 137"), "{headline}");
}

#[test]
fn exit_or_start_of_a_container_is_no_problem_while_nothing_fails() {
    let mut mesh = shop();
    mesh.exit("orders", "c", 0);
    mesh.run(10, only_b);
    assert_eq!(mesh.merged().problems, []);

    mesh.set_endpoint("orders", "c", Endpoint::Starting);
    mesh.run(60, only_b);
    assert_eq!(mesh.merged().problems, []);
}

/// The headline after `orders` has had no endpoint for its callers for 10 s.
fn headline_without_endpoint(mut mesh: Simulation) -> String {
    mesh.run(10, |mesh| mesh.sent("a", "front", "orders", errors(20, ErrorCode::NoEndpoint)));
    headline(&mesh)
}

#[test]
fn state_of_the_remaining_instance_is_named_instead_of_an_exit() {
    for (state, cause) in [
        (Endpoint::Unhealthy, "fails its health check (status 500)"),
        (Endpoint::Starting, "has not opened a port yet"),
        (Endpoint::Draining, "is draining"),
    ] {
        for seconds_since_exit in [1, 120] {
            let mut mesh = shop();
            mesh.exit("orders", "c", 0);
            mesh.run(seconds_since_exit, only_b);

            mesh.check_failure = "status 500";
            mesh.set_endpoint("orders", "b", state);
            let expected = format!("orders fails 100 % of requests: its program on host b {cause}");
            assert_eq!(headline_without_endpoint(mesh), expected);
        }
    }
}

#[test]
fn route_is_named_instead_of_an_exit_while_a_version_without_weight_runs() {
    let mut mesh = shop_with_versions(&[&["v0"]]);
    mesh.exit("orders", "c", 0);

    let headline = headline_without_endpoint(mesh);
    assert!(headline.ends_with("leads to orders-v0, which has no instance"), "{headline}");
}

#[test]
fn exit_is_not_named_if_the_service_responded_long_after_it() {
    let mut mesh = shop();
    mesh.exit("orders", "c", 0);
    mesh.run(120, only_b);
    mesh.catalog.services.get_mut("orders").unwrap().endpoints.clear();

    let headline = headline_without_endpoint(mesh);
    assert!(headline.starts_with("orders fails") && !headline.contains("exited"), "{headline}");
}

#[test]
fn exit_of_the_last_instance_is_named_at_a_late_first_call_and_while_it_restarts() {
    for is_restarting in [false, true] {
        let mut mesh = shop();
        mesh.exit("orders", "b", 0);
        mesh.exit("orders", "c", 137);
        if is_restarting {
            mesh.set_endpoint("orders", "c", Endpoint::Starting);
        }
        mesh.run(120, |_| ());

        let headline = headline_without_endpoint(mesh);
        assert!(headline.ends_with("its container orders-1 on host c exited with code 137"), "{headline}");
    }
}

#[test]
fn old_exit_of_a_dependency_is_not_blamed_for_its_unhealthy_successor() {
    let mut mesh = shop();
    mesh.exit("db", "c", 0);
    mesh.run(120, healthy);

    mesh.set_endpoint("db", "d", Endpoint::Unhealthy);
    mesh.event("d", EventKind::Unhealthy, "d", "db");
    mesh.run(10, |mesh| mesh.call("a", "front", "b", "orders", &program_errors(10)));

    let problem = mesh.merged().problems.into_iter().find(|problem| problem.subject == "orders").unwrap();
    assert_eq!(problem.cause, "it calls db, which has no endpoint left");
}
