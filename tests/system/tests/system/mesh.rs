//! A mesh of real agents on real hosts.

use std::time::Duration;

use starling_testbed::{MeshOfHosts, MeshPlan, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

#[test]
fn agents_of_ordinary_users_form_a_mesh_and_a_killed_host_comes_back() {
    let mut mesh = MeshPlan::new("form", 3).unprivileged().captured().start(|number, node| {
        if number > 0 {
            node.service("orders", "127.0.0.1:8080").protocol("http").port(80);
        }
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let _services = [1, 2].map(|number| mesh.host(number).web_server("127.0.0.1:8080", "ok"));
    let get =
        |mesh: &MeshOfHosts| mesh.host(0).run("curl", ["-s", "--max-time", "10", "http://orders.mesh/"]).stdout == "ok";
    wait_until(WAIT_TIMEOUT, "the service responds", || get(&mesh));
    mesh.kill9(2);
    wait_until(WAIT_TIMEOUT, "the killed node is listed down", || mesh.state(0, 2).as_deref() == Some("down"));
    assert!(get(&mesh), "the other one serves");
    mesh.start_agent(2);
    wait_until(WAIT_TIMEOUT, "it is back", || mesh.state(0, 2).as_deref() == Some("alive"));
}
