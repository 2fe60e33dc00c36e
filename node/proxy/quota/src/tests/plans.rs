//! Overrides, bursts, and the status for the headers of a response.

use starling_proto::Finding;

use super::*;

fn passed(mesh: &Mesh, node: usize, key: &str, requests: usize) -> usize {
    (0..requests).filter(|_| passes_with_key(mesh, node, key)).count()
}

#[test]
fn invalid_plan_is_refused_with_key_and_cause() {
    let overriding = |by: Value, values: Value| json!({ "by": by, "overrides": [{ "values": values, "requests": 2 }] });

    for (extra, expected) in [
        (json!({ "burst": 9, "per": "day" }), "burst: all requests of a day may come at once"),
        (json!({ "burst": 4 }), "burst: 4 is less than the 5 requests"),
        (json!({ "burst": null }), "burst: 'null' is no whole number"),
        (json!({ "burst": 4, "requests": 0 }), "cannot refill"),
        (json!({ "overrides": [{ "values": ["a"], "requests": 2 }] }), "overrides: without `by`"),
        (
            json!({ "by": "path", "overrides": [{ "values": ["/"], "requests": "all" }] }),
            "overrides[0].requests: 'all' is no",
        ),
        (overriding(json!("caller"), json!([])), "overrides[0].values: the list is empty"),
        (overriding(json!("caller"), json!(["web", "web.shop"])), "values[1]: this value has an override already"),
        (overriding(json!("caller"), json!(["batch/*"])), "overrides[0].values[0]: "),
        (overriding(json!("header:id"), json!([7])), "write it in quotes"),
        (overriding(json!("header:id"), json!([" "])), "is no value of header:id"),
        (overriding(json!("remote_address"), json!(["10.0.0.0/8"])), "is no single address"),
        (overriding(json!("path"), json!(["/a/*"])), "is no whole path"),
        (overriding(json!(["path", "method"]), json!(["/a"])), "one value for each of [path, method]"),
    ] {
        let mut limit = json!({ "requests": 5, "per": "second" });
        limit.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());

        let Finding { place, message, .. } =
            read(&json!({ "service": "orders", "limits": [limit] })).unwrap_err().swap_remove(0);
        assert!(format!("{place}: {message}").contains(expected), "{place}: {message}");
    }
}

#[test]
fn keys_get_the_numbers_of_their_overrides() {
    let overrides = json!([
        { "values": ["acme", "globex"], "requests": 7 },
        { "values": ["blocked"], "requests": 0 },
        { "values": ["monitor"], "requests": "unlimited" },
    ]);
    for per in ["second", "month"] {
        let mesh =
            Mesh::new(1, &json!([{ "requests": 2, "per": per, "by": "header:x-api-key", "overrides": overrides }]));
        let keys = ["free", "acme", "globex", "blocked", "monitor"];
        assert_eq!(keys.map(|key| passed(&mesh, 0, key, 500)), [2, 7, 7, 0, 500], "{per}");
    }
}

#[test]
fn override_names_a_caller_or_a_combination_in_the_written_order() {
    let caller = service("web.shop");
    for (by, value) in [(json!("caller"), json!("web")), (json!(["path", "caller"]), json!(["/", "shop/web"]))] {
        let overrides = json!([{ "values": [value], "requests": 1 }]);
        let mesh = Mesh::new(1, &json!([{ "requests": 0, "per": "day", "by": by, "overrides": overrides }]));
        assert!(mesh.send(0, &request(&caller)).is_ok() && mesh.send(0, &request(&orders())).is_err(), "{by}");
    }
}

#[test]
fn customer_who_changes_the_plan_keeps_the_count() {
    let mut mesh = Mesh::new(1, &daily(2, "header:x-api-key"));
    assert_eq!(passed(&mesh, 0, "acme", 9), 2);

    let overrides = json!([{ "values": ["acme"], "requests": 5 }]);
    mesh.set_limits(&json!([{ "requests": 2, "per": "day", "by": "header:x-api-key", "overrides": overrides }]));
    assert_eq!(passed(&mesh, 0, "acme", 9), 3);
    assert_eq!(usage(&mesh, 0)[0].counters[0].requests, Some(5));
}

#[test]
fn burst_passes_at_once_and_refills_with_the_unused_rate() {
    let mut mesh = Mesh::new(1, &json!([{ "requests": 10, "per": "second", "burst": 210 }]));
    assert_eq!(passed(&mesh, 0, "", 500), 210);

    let steady = mesh.load(20, |_, _| 100.0).admitted();
    assert!((140..=210).contains(&steady), "{steady}");

    mesh.wait(11.0);
    let after_pause = passed(&mesh, 0, "", 500);
    assert!((105..=120).contains(&after_pause), "{after_pause}");

    mesh.wait(30.0);
    assert_eq!(passed(&mesh, 0, "", 500), 210);
}

#[test]
fn remaining_requests_include_the_burst() {
    let limits = json!([{ "requests": 2, "per": "second", "burst": 4 }]);
    let mesh = Mesh::with_spec(1, json!({ "service": "orders", "headers": "Always", "limits": limits }), 1);
    let remaining =
        || Some(mesh.nodes[0].quota.check(&request(&orders()), mesh.now()).ok()?.commit().status?.remaining);

    assert_eq!([(); 5].map(|()| remaining()), [Some(3), Some(2), Some(1), Some(0), None]);
}

#[test]
fn nodes_share_a_burst() {
    let mesh = Mesh::new(4, &json!([{ "requests": 100, "per": "second", "burst": 500 }]));
    let admitted: usize = (0..4).map(|node| passed(&mesh, node, "", 500)).sum();
    assert!(admitted >= 500 && admitted as f64 <= crate::max_per_second(100, 4) + 400.0, "{admitted}");
}

#[test]
fn response_shows_the_limit_with_the_least_room_if_the_quota_asks_for_it() {
    let exempt = json!([{ "values": ["jobs"], "requests": "unlimited" }]);
    let limits = json!([{ "requests": 9, "per": "month" }, { "requests": 2, "per": "day", "by": "caller", "overrides": exempt }]);
    let shown = |mesh: &Mesh, caller: &str| {
        let status = mesh.nodes[0].quota.check(&request(&service(caller)), mesh.now()).unwrap().commit().status?;
        Some((status.requests, status.remaining))
    };

    let mesh = Mesh::with_spec(1, json!({ "service": "orders", "headers": "Always", "limits": limits }), 1);
    assert_eq!(["web.shop", "jobs.shop"].map(|caller| shown(&mesh, caller)), [Some((2, 1)), Some((9, 7))]);
    assert_eq!(shown(&Mesh::new(1, &limits), "web.shop"), None);
}
