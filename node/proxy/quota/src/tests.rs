//! Documents, keys and counts, on meshes in virtual time.

mod durability;
mod plans;

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message as _;
use serde_json::{Value, json};
use starling_policy::Caller;
use starling_proto::mesh::v1::{
    CounterReport, LimitReport, LimitUsage, QuotaCount, QuotaReport, QuotaReports, SavedQuotas,
};
use starling_proto::{Finding, ServiceName, ServicePatterns};

use crate::simulation::{Mesh, document_name, node_id, orders, read, request};
use crate::{Descriptor, MAX_COUNTERS, Refusal, RejectedReport, Request, Status};

fn service(name: &str) -> ServiceName {
    name.parse().unwrap()
}

fn daily(requests: u64, by: &str) -> Value {
    json!([{ "requests": requests, "per": "day", "by": by }])
}

fn send_with(mesh: &Mesh, node: usize, fields: &[(&str, &str)]) -> Result<(), Refusal> {
    mesh.send(node, &Request { headers: &fields.iter().copied().collect(), ..request(&service("web.shop")) })
}

fn passes_with_key(mesh: &Mesh, node: usize, key: &str) -> bool {
    send_with(mesh, node, &[("x-api-key", key)]).is_ok()
}

/// Sends 20 requests a second to a node. Returns the number that passed.
fn admitted(mesh: &mut Mesh, node: usize, requests: usize) -> usize {
    let mut send = |_: &usize| {
        mesh.wait(0.05);
        send_with(mesh, node, &[]).is_ok()
    };
    let admitted = (0..requests).filter(&mut send).count();
    mesh.wait(1.0);
    admitted
}

fn refusal(mesh: &Mesh, node: usize) -> Status {
    let Err(Refusal::OverLimit(status)) = send_with(mesh, node, &[]) else { panic!("it was not refused") };
    status
}

fn usage(mesh: &Mesh, node: usize) -> Vec<LimitUsage> {
    mesh.nodes[node].quota.usage(&[], |node| node.as_bytes()[15].to_string(), mesh.now()).limits
}

fn used(mesh: &Mesh, node: usize) -> Vec<u64> {
    usage(mesh, node).iter().map(|limit| limit.counters.iter().map(|counter| counter.used).sum()).collect()
}

#[test]
fn invalid_document_is_refused_with_key_and_hint() {
    let with = |extra: Value| {
        let mut limit = json!({ "requests": 1, "per": "day" });
        limit.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        json!({ "service": "orders", "limits": [limit] })
    };
    let limit = json!({ "requests": 1, "per": "day" });
    for (spec, expected) in [
        (json!({ "service": "orders.shop", "limits": [limit] }), "spec.service: a quota limits a service of its own"),
        (json!({ "service": "*", "limits": [limit] }), "name one service"),
        (json!({ "service": "orders", "limits": [] }), "spec.limits: it has 0 entries"),
        (json!({ "service": "orders", "limits": vec![&limit; 33] }), "it has 33 entries, not 1 to 32"),
        (json!({ "service": "orders", "limits": [limit, limit] }), "limits[0] counts the same requests"),
        (json!({ "service": "orders", "limits": [limit], "partition": "Shared" }), "did you mean Share?"),
        (with(json!({ "per": "days" })), "spec.limits[0].per: unknown value 'days' did you mean day?"),
        (with(json!({ "requests": 0.5 })), "'0.5' is no whole number"),
        (with(json!({ "requests": -1 })), "'-1' is no whole number"),
        (with(json!({ "requests": "10k" })), "write digits only"),
        (with(json!({ "by": "Caller" })), "did you mean caller?"),
        (with(json!({ "by": "header:" })), "write \"header:NAME\""),
        (with(json!({ "by": { "header": "x-api-key" } })), "\"header:NAME\" in quotes"),
        (with(json!({ "by": null })), "spec.limits[0].by: this is no text"),
        (with(json!({ "from": null })), "spec.limits[0].from: the list is empty"),
        (
            with(json!({ "to": [{ "methods": ["post"] }] })),
            "to[0].methods[0]: 'post' is no HTTP method did you mean POST?",
        ),
        (with(json!({ "bursts": 5 })), "unknown key 'bursts'"),
    ] {
        let Finding { place, message, hint, .. } = read(&spec).unwrap_err().swap_remove(0);
        assert!(format!("{place}: {message} {hint}").contains(expected), "{spec}: {place}: {message} {hint}");
    }
    assert!(read(&with(json!({ "by": "x-api-key" }))).unwrap().warnings[0].hint.contains("\"header:x-api-key\""));
}

/// Nodes of all versions must agree on them, and they are on disk.
#[test]
fn ids_and_keys_are_stable() {
    let limits =
        json!([{ "requests": 5, "per": "day", "by": "header:x-api-key", "to": [{ "methods": ["PUT", "GET"] }] }]);
    let limit = &read(&json!({ "service": "orders", "limits": limits })).unwrap().limits[0];
    assert_eq!(
        (format!("{:x}", limit.id), limit.key_name("secret").unwrap()),
        ("1e536891029aec97".to_owned(), "#5ec85908".to_owned())
    );
}

#[test]
fn single_node_admits_exactly_the_limit_at_once() {
    for (requests, per) in [(0, "second"), (5, "second"), (0, "day"), (1, "minute"), (100, "month")] {
        let mut mesh = Mesh::new(1, &json!([{ "requests": requests, "per": per }]));
        let mut send = |_: &usize| {
            mesh.wait(if per == "second" { 0.0 } else { 0.01 });
            send_with(&mesh, 0, &[]).is_ok()
        };
        assert_eq!((0..200).filter(&mut send).count(), requests, "{per}");
    }
}

#[test]
fn steady_client_at_the_rate_loses_no_request() {
    for (nodes, requests, pause) in [(1, 1, 1.0), (1, 5, 0.2), (3, 10, 0.12), (5, 1, 1.5)] {
        let mut mesh = Mesh::new(nodes, &json!([{ "requests": requests, "per": "second" }]));
        let mut is_refused = |turn: &usize| {
            mesh.wait(pause);
            send_with(&mesh, turn % nodes, &[]).is_err()
        };
        assert_eq!((0..100).filter(&mut is_refused).count(), 0, "{requests} a second on {nodes} nodes");
    }
}

#[test]
fn requests_that_catch_up_after_a_pause_are_no_rush() {
    let mut mesh = Mesh::new(5, &json!([{ "requests": 1_000, "per": "second" }]));
    mesh.load(5, |_, _| 160.0);
    let rate = |time: f64, _| match time {
        ..0.25 => 0.0,
        ..0.26 => 26.0 * 160.0,
        _ => 160.0,
    };
    let refused = mesh.load(5, rate).refused();
    assert!(refused < 40, "{refused}");
}

#[test]
fn share_of_a_node_is_free_soon_after_its_requests_stop() {
    let mut mesh = Mesh::new(2, &json!([{ "requests": 1_000, "per": "second" }]));
    mesh.load(10, |_, node| [8_000.0, 2_000.0][node]);
    let [_, second] = [(); 2].map(|()| mesh.load(1, |_, node| [0.0, 2_000.0][node]).admitted());
    assert!(second > 900, "{second}");
}

#[test]
fn greedy_caller_takes_nothing_from_another() {
    let limits = json!([{ "requests": 500, "per": "second" }, { "requests": 200, "per": "second", "by": "caller" }]);
    let mut mesh = Mesh::new(5, &limits);
    let [greedy, modest] = ["jobs.batch", "web.shop"].map(service);
    let mut admitted = 0;
    for tick in 0..3_000 {
        mesh.tick();
        admitted += (0..20).filter(|number| mesh.send(number % 5, &request(&greedy)).is_ok()).count();
        assert!(mesh.send(tick % 5, &request(&modest)).is_ok(), "{tick}");
    }
    assert!((5_900..6_300).contains(&admitted), "{admitted}");
    let names: Vec<_> = usage(&mesh, 0)[0].counters.iter().map(|counter| counter.name.clone()).collect();
    assert_eq!(names, ["jobs.batch", "web.shop"]);
}

#[test]
fn refused_request_costs_nothing_in_any_limit() {
    let limits = json!([{ "requests": 3, "per": "day" }, { "requests": 2, "per": "day", "by": "header:x-api-key" }]);
    let mesh = Mesh::new(1, &limits);
    let passed = ["a", "a", "a", "a", "b", "b", "c"].map(|key| passes_with_key(&mesh, 0, key));
    assert_eq!((passed, used(&mesh, 0)), ([true, true, false, false, true, false, false], vec![3, 3]));
}

#[test]
fn request_that_is_not_committed_costs_nothing() {
    let mesh = Mesh::new(1, &daily(1, "caller"));
    drop(mesh.nodes[0].quota.check(&request(&service("web.shop")), mesh.now()).unwrap());
    assert!(send_with(&mesh, 0, &[]).is_ok());
}

#[test]
fn batches_below_a_rate_lose_no_request() {
    for nodes in [1, 2, 4] {
        let mut mesh = Mesh::new(nodes, &json!([{ "requests": 100, "per": "second" }]));
        for batch in 0..10 {
            for number in 0..80 {
                assert!(
                    send_with(&mesh, number % nodes, &[]).is_ok(),
                    "request {number} of batch {batch} on {nodes} nodes"
                );
                mesh.wait(if number % 4 == 3 { 0.01 } else { 0.0 });
            }
            mesh.wait(1.8);
        }
    }
}

#[test]
fn flood_of_values_refuses_no_newcomer_and_resets_no_busy_key() {
    let overrides = json!([{ "values": ["trial"], "requests": 1 }]);
    let mut mesh =
        Mesh::new(1, &json!([{ "requests": 3, "per": "day", "by": "header:x-api-key", "overrides": overrides }]));
    assert!(passes_with_key(&mesh, 0, "trial"));
    assert_eq!((0..5).filter(|_| passes_with_key(&mesh, 0, "used up")).count(), 3);

    let forgotten = |mesh: &Mesh| mesh.nodes[0].quotas.metrics()[0].forgotten;
    assert!((2..MAX_COUNTERS).all(|number| passes_with_key(&mesh, 0, &number.to_string())));
    mesh.wait(0.05);
    assert_eq!(forgotten(&mesh), 0);

    assert!((0..1_000).all(|number| passes_with_key(&mesh, 0, &format!("late {number}"))));
    mesh.wait(0.05);
    assert_eq!(forgotten(&mesh), 11_000);
    assert!(!passes_with_key(&mesh, 0, "used up") && !passes_with_key(&mesh, 0, "trial"));
}

#[test]
fn caller_keeps_its_counter_when_others_are_forgotten() {
    let mut mesh = Mesh::new(1, &json!([{ "requests": 3, "per": "second", "by": "caller" }]));
    let passed =
        |mesh: &Mesh, caller: &str| (0..5).filter(|_| mesh.send(0, &request(&service(caller))).is_ok()).count();
    assert!((0..100).all(|number| passed(&mesh, &format!("job-{number}")) == 3));
    for _ in 0..20 {
        assert_eq!([passed(&mesh, "web"), passed(&mesh, "cart"), passed(&mesh, "web")], [3, 3, 0]);
        mesh.wait(5.0);
    }
    assert_eq!(mesh.nodes[0].quotas.metrics()[0].counters, 2);
}

#[test]
fn each_host_name_has_its_own_counter() {
    let mesh = Mesh::new(1, &daily(1, "header:Host"));
    let caller = service("web.shop");
    let passes = |host: &str| mesh.send(0, &Request { authority: host.as_bytes(), ..request(&caller) }).is_ok();

    let hosts = ["red.example", "RED.example.:8443", "green.example", "10.0.0.1", "10.0.0.2", "[::1]:80", "[::1]"];
    assert_eq!(hosts.map(passes), [true, false, true, true, true, true, false]);
}

#[test]
fn retry_is_free_for_an_amount_but_not_without_end() {
    let mesh = Mesh::new(1, &daily(1, "caller"));
    let caller = service("web.shop");
    let retry = Request { is_charged: true, ..request(&caller) };

    assert!(mesh.send(0, &request(&caller)).is_ok());
    assert_eq!((0..100).filter(|_| mesh.send(0, &retry).is_ok()).count(), 20);
    assert_eq!(used(&mesh, 0), [1]);

    for limits in [daily(0, "caller"), json!([{ "requests": 0, "per": "second" }])] {
        assert!(Mesh::new(1, &limits).send(0, &retry).is_err(), "{limits}");
    }
}

#[test]
fn all_spellings_of_a_value_share_a_counter() {
    let forwarded = |value| vec![("x-forwarded-for", value)];
    for (by, first, same, other) in [
        ("header:x-api-key", vec![], vec![("x-api-key", " ")], vec![("x-api-key", "a")]),
        ("header:X-Api-Key", vec![("x-api-key", "a")], vec![("x_api_key", "a"), ("x-api-key", "a")], vec![]),
        ("header:authorization", vec![("authorization", "Bearer a")], vec![("authorization", "bearer  a")], vec![]),
        ("remote_address", forwarded("1.2.3.4"), forwarded("9.9.9.9, ::ffff:102:304"), forwarded("::ffff:102:305")),
        ("remote_address", forwarded("2001:db8::1"), forwarded("[2001:DB8:0:0:1::]:443"), forwarded("2001:db8:0:1::")),
        ("remote_address", vec![], forwarded("unknown"), forwarded("1.2.3.4:80")),
    ] {
        let mesh = Mesh::new(1, &daily(1, by));
        let passed = [&first, &same, &other].map(|fields| send_with(&mesh, 0, fields).is_ok());
        assert_eq!(passed, [true, false, true], "{by}: {first:?}");
    }
}

#[test]
fn client_behind_a_trusted_proxy_is_counted_by_its_own_address() {
    let mesh =
        Mesh::with_spec(1, json!({ "service": "orders", "trustedHops": 1, "limits": daily(1, "remote_address") }), 1);
    let chains = ["1.1.1.1, 10.0.0.1", "2.2.2.2, 10.0.0.1", "3.3.3.3, 1.1.1.1, 10.0.0.2", "2.2.2.2"];
    assert_eq!(
        chains.map(|chain| send_with(&mesh, 0, &[("x-forwarded-for", chain)]).is_ok()),
        [true, true, false, false]
    );
}

#[test]
fn header_with_two_values_is_refused() {
    let refused = send_with(&Mesh::new(1, &daily(9, "header:key")), 0, &[("key", "a"), ("key", "b")]);
    assert!(matches!(refused, Err(Refusal::RepeatedHeader(name)) if name == "key"));
}

#[test]
fn conditions_count_every_spelling_and_what_is_undecidable() {
    let to = json!([{ "methods": ["POST"], "paths": ["/users/check"] }]);
    let mesh = Mesh::new(1, &json!([{ "requests": 0, "per": "day", "from": [{ "service": "batch/*" }], "to": to }]));
    let jobs = service("jobs.batch");
    let web = service("web.shop");
    let patterns = |text: &str| [text.parse().unwrap()].into_iter().collect::<ServicePatterns>();
    let any = patterns("*/*");
    let shop = patterns("shop/*");
    for (caller, method, target, counts) in [
        (Caller::Service(&jobs), "POST", "/users/check?a", true),
        (Caller::Service(&jobs), "post", "/Users/%63heck/", true),
        (Caller::Service(&jobs), "POST", "/users//check", true),
        (Caller::Service(&jobs), "POST", "/a/../users/check", true),
        (Caller::Service(&jobs), "", "", true),
        (Caller::AnyOf(&any), "POST", "/users/check", true),
        (Caller::Service(&jobs), "OPTIONS", "/users/check", false),
        (Caller::Service(&jobs), "POST", "/users", false),
        (Caller::Service(&jobs), "POST", "/users/team%2Fshop;v=1", false),
        (Caller::Service(&web), "POST", "/users/check", false),
        (Caller::AnyOf(&shop), "POST", "/users/check", false),
    ] {
        let request = Request { caller, method: method.as_bytes(), target: target.as_bytes(), ..request(&web) };
        assert_eq!(mesh.send(0, &request).is_err(), counts, "{caller:?} {method} {target}");
    }
}

#[test]
fn values_appear_in_no_report_and_no_file() {
    let mesh = Mesh::new(1, &daily(9, "header:x-api-key"));
    assert!(passes_with_key(&mesh, 0, "top-secret") && send_with(&mesh, 0, &[]).is_ok());
    let text = format!("{:?} {:?}", usage(&mesh, 0), mesh.save(0));
    assert!(!text.contains("top-secret") && text.contains("(missing)") && text.contains("\"#"), "{text}");
}

#[test]
fn changed_document_applies_to_what_was_used() {
    let (monthly, rate) =
        (|requests: u64| json!({ "requests": requests, "per": "month" }), json!({ "requests": 99, "per": "second" }));
    let mut mesh = Mesh::new(2, &json!([monthly(10), rate]));
    assert_eq!(admitted(&mut mesh, 0, 50), 10);
    mesh.set_limits(&json!([rate, monthly(15)]));
    assert_eq!(admitted(&mut mesh, 1, 50), 5);
    mesh.set_limits(&json!([rate]));
    assert_eq!(admitted(&mut mesh, 1, 50), 50);
    mesh.set_limits(&json!([monthly(16)]));
    assert_eq!(admitted(&mut mesh, 0, 50), 1, "a removed limit keeps its counts");
}

#[test]
fn unreadable_version_leaves_the_previous_one_in_effect() {
    let mesh = Mesh::new(1, &daily(0, "caller"));
    let quotas = &mesh.nodes[0].quotas;
    quotas.set_documents(
        [(document_name("orders"), Err(Finding::error_at("spec", "later", "")))],
        |_| false,
        mesh.now(),
    );
    assert!(send_with(&mesh, 0, &[]).is_err() && quotas.unreadable().len() == 1);
    quotas.set_documents([], |_| false, mesh.now());
    assert!(!mesh.nodes[0].quota.has_limits() && quotas.unreadable().is_empty());
}

#[test]
fn audited_quota_refuses_nothing_and_leaves_enforced_ones_exact() {
    let mesh = Mesh::new(1, &daily(3, "caller"));
    let audited = json!({ "service": "orders", "mode": "Audit", "limits": [{ "requests": 1, "per": "day" }] });
    let documents = [("a", audited), ("orders", json!({ "service": "orders", "limits": daily(3, "caller") }))];
    let documents = documents.map(|(name, spec)| (document_name(name), Ok(read(&spec).unwrap())));
    mesh.nodes[0].quotas.set_documents(documents, |_| false, mesh.now());
    let send = || Some(mesh.nodes[0].quota.check(&request(&orders()), mesh.now()).ok()?.commit().audited.is_some());
    assert_eq!([(); 4].map(|()| send()), [Some(false), Some(true), Some(true), None]);
    assert_eq!(used(&mesh, 0), [3, 1]);
}

#[test]
fn mirrored_request_is_free_only_at_the_target_of_a_mirror() {
    let mesh = Mesh::new(1, &daily(0, "caller"));
    let caller = service("web.shop");
    let mirrored = Request { is_mirrored: true, ..request(&caller) };
    assert!(mesh.send(0, &mirrored).is_err());
    let quota = read(&json!({ "service": "orders", "limits": daily(0, "caller") })).unwrap();
    mesh.nodes[0].quotas.set_documents([(document_name("orders"), Ok(quota))], |_| true, mesh.now());
    assert!(mesh.send(0, &mirrored).is_ok() && mesh.send(0, &request(&caller)).is_err());
}

#[test]
fn clients_are_told_to_return_at_different_times_after_the_reset() {
    let mesh = Mesh::new(1, &json!([{ "requests": 0, "per": "month" }]));
    let waits: Vec<_> =
        (0..100).map(|_| refusal(&mesh, 0)).map(|status| status.retry_after.unwrap() - status.resets_in).collect();
    assert_eq!(refusal(&mesh, 0).resets_in, 14 * 3_600 - 1);
    assert!(
        waits.iter().all(|wait| *wait <= 60)
            && waits.iter().any(|wait| *wait < 15)
            && waits.iter().any(|wait| *wait > 45)
    );
}

#[test]
fn counts_survive_restarts_and_the_loss_of_a_node() {
    let mut mesh = Mesh::new(3, &daily(100, "caller"));
    assert_eq!([0, 1, 2].map(|node| admitted(&mut mesh, node, 10)), [10; 3]);
    let old = mesh.save(0);
    admitted(&mut mesh, 0, 10);
    mesh.restart(0, old);
    mesh.wait(1.0);
    assert_eq!((admitted(&mut mesh, 0, 5), used(&mesh, 1)), (5, vec![45]), "others remember a larger count");
    let saved = mesh.save(1);
    mesh.leave(2);
    mesh.restart(0, SavedQuotas::default());
    mesh.restart(1, saved);
    mesh.wait(1.0);
    assert_eq!((admitted(&mut mesh, 0, 80), &*usage(&mesh, 0)[0].counters[0].name), (55, "web.shop"));
}

#[test]
fn counts_arrive_after_lost_messages_and_at_a_node_that_offers_the_service_later() {
    let mut mesh = Mesh::new(3, &daily(100, "header:x-api-key"));
    (mesh.nodes[2].offers, mesh.loss) = (false, 1.0);
    assert!((0..3_000).all(|number| passes_with_key(&mesh, 0, &number.to_string())));
    mesh.wait(1.0);
    mesh.loss = 0.0;
    mesh.wait(5.0);
    mesh.leave(0);
    mesh.nodes[2].offers = true;
    mesh.wait(3.0);
    assert_eq!([1, 2].map(|node| usage(&mesh, node)[0].nodes[0].used), [3_000; 2]);
}

#[test]
fn counts_that_peers_send_back_do_not_count_twice() {
    let mut mesh = Mesh::new(3, &daily(1_000_000, "caller"));
    mesh.loss = 0.3;
    let mut admitted = 0;
    for turn in 0..20 {
        mesh.nodes[2].offers = turn % 2 == 1;
        admitted += u64::from(mesh.load(1, |_, node| if node < 2 { 100.0 } else { 0.0 }).admitted());
        mesh.set_limits(
            &json!([daily(1_000_000, "caller")[0], { "requests": 999, "per": "second", "by": format!("key-{turn}") }]),
        );
    }
    mesh.loss = 0.0;
    mesh.wait(4.0);
    assert_eq!([0, 1, 2].map(|node| used(&mesh, node)[0]), [admitted; 3]);
}

#[test]
fn sides_of_a_partition_share_the_rest_of_an_amount() {
    for (partition, expected) in [("Majority", [60, 20]), ("Share", [40, 20]), ("Full", [60, 60])] {
        let mut mesh = Mesh::with_spec(
            3,
            json!({ "service": "orders", "partition": partition, "limits": daily(100, "caller") }),
            1,
        );
        admitted(&mut mesh, 0, 40);
        mesh.nodes[2].side = 1;
        mesh.wait(4.0);
        let apart = [0, 2].map(|node| admitted(&mut mesh, node, 100));
        assert!(apart.iter().zip(expected).all(|(got, part)| got.abs_diff(part) <= 1), "{partition}: {apart:?}");
        mesh.nodes[2].side = 0;
        mesh.wait(2.0);
        assert_eq!(used(&mesh, 1), [40 + apart.iter().sum::<usize>() as u64], "{partition}");
    }
}

#[test]
fn node_that_leaves_frees_its_part() {
    let mut mesh = Mesh::new(2, &daily(100, "caller"));
    mesh.crash(1);
    mesh.wait(4.0);
    assert_eq!(admitted(&mut mesh, 0, 100), 50);
    let Status { remaining, retry_after, is_withheld, .. } = refusal(&mesh, 0);
    assert!(remaining == 0 && is_withheld && (30..=90).contains(&retry_after.unwrap()), "{remaining} {retry_after:?}");
    mesh.leave(1);
    mesh.wait(1.0);
    assert_eq!(admitted(&mut mesh, 0, 100), 50);
}

#[test]
fn wrong_clock_moves_the_window_of_its_node_only() {
    let mut mesh = Mesh::new(2, &json!([{ "requests": 10, "per": "minute" }]));
    mesh.nodes[1].clock_offset = 30;
    assert_eq!(admitted(&mut mesh, 0, 20), 10);
    assert_eq!(admitted(&mut mesh, 1, 20), 0);
    mesh.wait(30.0);
    assert_eq!([admitted(&mut mesh, 1, 4), admitted(&mut mesh, 0, 20)], [4, 0]);
    mesh.wait(30.0);
    assert_eq!(admitted(&mut mesh, 0, 20), 6, "what the other node has used early counts");
}

#[test]
fn clock_that_is_set_back_opens_no_window_and_prolongs_none() {
    let mut mesh = Mesh::new(1, &json!([{ "requests": 10, "per": "minute" }]));
    assert_eq!(admitted(&mut mesh, 0, 20), 10);
    mesh.nodes[0].clock_offset = -11;
    assert_eq!(admitted(&mut mesh, 0, 20), 0);
    mesh.restart(0, mesh.save(0));
    assert_eq!(admitted(&mut mesh, 0, 20), 0);
    mesh.wait(54.0);
    assert_eq!(admitted(&mut mesh, 0, 20), 10);
}

fn message(service: &str, limit: u64, counter: CounterReport) -> Bytes {
    let limits = vec![LimitReport { limit, counters: vec![counter] }];
    let report = QuotaReport { service: service.to_owned(), limits, ..QuotaReport::default() };
    QuotaReports { reports: vec![report.encode_to_vec().into()] }.encode_to_vec().into()
}

#[test]
fn hostile_member_affects_only_its_services_and_is_named() {
    let mut mesh = Mesh::new(2, &json!([{ "requests": 100, "per": "second" }]));
    let id = usage(&mesh, 0)[0].limit;
    let now = mesh.now();
    let claim = |service, demand| {
        message(service, id, CounterReport { demand: Some(demand), admitted: -1e9, ..CounterReport::default() })
    };
    let exchange = &mut mesh.nodes[0].exchange;
    assert_eq!(exchange.receive(node_id(1), claim("ns/bank/svc/ledger", 1e6), now), Err(RejectedReport::NotAllowed));
    assert_eq!(exchange.receive(node_id(1), Bytes::from_static(b"\xff"), now), Err(RejectedReport::Malformed));
    assert_eq!(exchange.receive(node_id(9), claim("ns/shop/svc/orders", 1e6), now), Ok(()));
    assert_eq!(exchange.receive(node_id(1), claim("ns/shop/svc/orders", -1e6), now), Ok(()));
    assert!(mesh.load(10, |_, node| if node == 0 { 500.0 } else { 0.0 }).admitted() < 1_100);
    let now = mesh.now();
    mesh.nodes[0].exchange.receive(node_id(1), claim("ns/shop/svc/orders", 1e6), now).unwrap();
    assert!(usage(&mesh, 0)[0].nodes.iter().any(|node| node.name == "1" && node.demand >= 1e6));
}

#[test]
fn idle_nodes_send_nothing() {
    let mut mesh = Mesh::new(3, &json!([{ "requests": 100, "per": "second" }, { "requests": 1_000, "per": "day" }]));
    mesh.load(2, |_, _| 50.0);
    mesh.wait(20.0);
    let before = mesh.sent;
    mesh.wait(60.0);
    assert_eq!(mesh.sent, before);
}

/// The remaining requests of each descriptor; `None` if it is refused.
fn ask(mesh: &Mesh, node: usize, descriptors: &[&[(&'static str, &'static str)]], hits: u64) -> Vec<Option<u64>> {
    let descriptor = |entries: &&[(&'static str, &'static str)]| Descriptor {
        entries: entries.iter().map(|(key, value)| (*key, value.as_bytes())).collect(),
        hits,
    };
    let statuses =
        mesh.nodes[node].quota.check_descriptors(&descriptors.iter().map(descriptor).collect::<Vec<_>>(), mesh.now());
    let remaining = |status: Status| status.retry_after.is_none().then_some(status.remaining);
    statuses.into_iter().map(|status| status.map_or(Some(u64::MAX), remaining)).collect()
}

#[test]
fn descriptors_count_together_or_not_at_all() {
    let limits = json!([
        { "requests": 10, "per": "day", "by": "user" },
        { "requests": 4, "per": "day", "by": ["remote_address", "path"], "to": [{ "paths": ["/login"] }] },
    ]);
    let mesh = Mesh::new(1, &limits);
    let user = &[("user", "a")][..];
    let login = &[("path", "/login?a"), ("remote_address", "1.2.3.4")][..];
    assert_eq!(ask(&mesh, 0, &[user, login, &[("user", "a"), ("plan", "b")]], 3), [Some(7), Some(1), Some(u64::MAX)]);
    assert_eq!(ask(&mesh, 0, &[user, login], 2)[1], None);
    assert_eq!(ask(&mesh, 0, &[user, user], 7), [Some(0); 2]);
    assert_eq!(ask(&mesh, 0, &[login, user], 1), [Some(1), None]);
    assert_eq!(ask(&mesh, 0, &[&[("path", "/"), ("remote_address", "1.2.3.4")]], u64::MAX), [Some(u64::MAX)]);
    assert_eq!(ask(&mesh, 0, &[login], u64::MAX), [None]);
    assert_eq!(ask(&mesh, 0, &[&[("remote_address", "::ffff:1.2.3.4"), ("path", "/LOGIN/")]], 1), [Some(0)]);
}

#[test]
fn budget_that_a_gateway_charges_afterwards_closes() {
    let limits =
        json!([{ "requests": 100, "per": "day", "by": "tenant" }, { "requests": 500, "per": "month", "by": "tenant" }]);
    let mut mesh = Mesh::new(3, &limits);
    let red = &[("tenant", "red")][..];

    for left in [100, 40] {
        assert_eq!(ask(&mesh, 0, &[red], 0), [Some(left)]);
        ask(&mesh, 0, &[red], 60);
    }
    assert_eq!(ask(&mesh, 0, &[red], 0), [None]);

    // The end of a stream that began while the budget was open.
    ask(&mesh, 0, &[red], 30);
    mesh.wait(1.0);
    assert_eq!(used(&mesh, 1), [150, 150]);
}

#[test]
fn gateways_share_a_quota_with_each_other_and_with_the_mesh() {
    let mut mesh = Mesh::new(3, &daily(30, "caller"));
    let web = &[("caller", "web.shop")][..];
    mesh.nodes[..2].iter_mut().for_each(|node| node.offers = false);
    mesh.wait(1.0);
    for node in 0..2 {
        assert!(ask(&mesh, node, &[web], 5)[0].is_some());
        mesh.wait(1.0);
    }
    assert_eq!(admitted(&mut mesh, 2, 10), 10);
    mesh.leave(2);
    mesh.wait(1.0);
    assert_eq!(ask(&mesh, 0, &[web], 10), [Some(0)]);
    mesh.wait(1.0);
    assert_eq!(ask(&mesh, 1, &[web], 1), [None]);
    mesh.wait(80.0);
    let before = mesh.sent;
    mesh.wait(60.0);
    assert_eq!(mesh.sent, before, "a node that no gateway asks stops reporting");
}

proptest! {
    #[test]
    fn no_report_makes_a_node_admit_more(demand: f32, admitted: f32, used: u64, is_own: bool, is_rate: bool) {
        let mut mesh = Mesh::new(2, &json!([{ "requests": 5, "per": if is_rate { "second" } else { "day" } }]));
        let window_end = mesh.save(0).clock / 1_000 + usage(&mesh, 0)[0].resets_in;
        let counts = vec![QuotaCount { node: node_id(is_own.into()).to_bytes(), window_end, used }];
        let counter = CounterReport { demand: Some(demand), admitted, counts, ..CounterReport::default() };
        let message = message("ns/shop/svc/orders", usage(&mesh, 0)[0].limit, counter);
        let now = mesh.now();
        mesh.nodes[0].exchange.receive(node_id(1), message, now).unwrap();
        mesh.wait(0.2);
        prop_assert!((0..20).filter(|_| send_with(&mesh, 0, &[]).is_ok()).count() <= 5);
    }
}
