//! `starling register`, `deregister` and `drain`.

use std::time::Duration;

use starling_testbed::{MeshOfHosts, MeshPlan, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Host 0 calls `orders`, which host 1 may run. Host 1 has `stock` in its configuration.
fn mesh(name: &str) -> MeshOfHosts {
    let mesh = MeshPlan::new(name, 2).start(|number, node| {
        if number == 0 {
            node.listener("127.0.0.1:9001", "orders");
        } else {
            node.may_run("orders").service("stock", "127.0.0.1:8081");
        }
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    mesh
}

#[test]
fn registered_service_serves_after_a_crash_until_it_is_deregistered() {
    let mut mesh = mesh("register");
    let register = ["register", "orders", "--address", "127.0.0.1:8080", "--label", "version=\"v2\"", "--health", "/"];
    let serves = |mesh: &MeshOfHosts| {
        let _program = mesh.host(1).web_server("127.0.0.1:8080", "ok");
        wait_until(WAIT_TIMEOUT, "it serves", || {
            mesh.host(0).run("curl", ["-sS", "http://127.0.0.1:9001/"]).stdout == "ok"
        });
    };
    assert_eq!(mesh.starling(1, &register).expect_success("register").trim(), "added service orders");
    assert_eq!(mesh.json(1, &["endpoints", "orders"])[0]["labels"]["version"], "\"v2\"");
    assert_eq!(mesh.starling(1, &register).expect_success("again").trim(), "nothing changed");
    mesh.starling(1, &["reload"]).expect_success("reload");
    serves(&mesh);
    mesh.kill9(1);
    mesh.start_agent(1);
    serves(&mesh);

    mesh.starling(1, &["deregister", "orders"]).expect_success("deregister");
    wait_until(WAIT_TIMEOUT, "it is gone", || mesh.starling(0, &["endpoints", "orders"]).status.code() == Some(4));
    mesh.kill9(1);
    mesh.start_agent(1);
    wait_until(WAIT_TIMEOUT, "it stays gone", || {
        mesh.json(1, &["status"])["services"]["offered"] == serde_json::json!(["stock"])
    });

    mesh.starling(1, &["drain"]).expect_success("drain");
    wait_until(WAIT_TIMEOUT, "callers see the drain", || {
        mesh.json(0, &["endpoints", "stock"])[0]["state"] == "draining"
    });
}

#[test]
fn invalid_registration_is_refused_with_its_cause() {
    let mesh = mesh("register-refused");
    let cases: [(&[&str], &str); 10] = [
        (&["register", "payments", "--address", "127.0.0.1:8080"], "does not let this node run 'payments'"),
        (&["register", "stock", "--address", "127.0.0.1:8080"], "a service of the configuration"),
        (&["register", "orders", "--address", "0.0.0.0:8080"], "did you mean \"127.0.0.1:8080\""),
        (&["register", "orders", "--address", "127.0.0.1:4191"], "is admin.listen of this node"),
        (&["register", "orders", "--address", "127.0.0.1:8080", "--health", "healthz"], "is not a path"),
        (&["register", "orders", "--address", "127.0.0.1:8080", "--user", "no-such"], "has no user 'no-such'"),
        (&["register", "orders", "--address", "127.0.0.1:8080", "--set", "route.retrys=1"], "unknown key"),
        (&["register", "orders", "--address", "127.0.0.1:8080", "--set", "hosts_entry=true"], "only a [[service]]"),
        (&["deregister", "stock"], "a service of the configuration"),
        (&["deregister", "orders"], "is not registered"),
    ];
    for (arguments, cause) in cases {
        let refused = mesh.starling(1, arguments);
        assert!(!refused.status.success() && refused.stderr.contains(cause), "{arguments:?}: {refused:?}");
    }
}
