//! Changing the configuration of running agents under load.

use std::fs;
use std::time::Duration;

use starling_testbed::{MeshOfHosts, MeshPlan, OpenLoop, Process, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// Starts a web server that responds with its port.
fn serve(mesh: &MeshOfHosts, number: usize, port: &str) -> Process {
    mesh.host(number).web_server(&format!("127.0.0.1:{port}"), port)
}

/// Writes the services of a node to `conf.d`, and reloads its agent.
#[track_caller]
fn offer(mesh: &MeshOfHosts, number: usize, services: &[(&str, u16)]) -> String {
    let text = |(name, port): &(&str, u16)| {
        format!("[[service]]\nname = \"{name}\"\naddress = \"127.0.0.1:{port}\"\nport = 80\n")
    };
    let directory = mesh.node(number).config().with_file_name("conf.d");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("services.toml"), services.iter().map(text).collect::<String>()).unwrap();
    let reloaded = mesh.starling(number, &["reload"]);
    reloaded.expect_success("the configuration is applied");
    reloaded.stdout
}

#[test]
fn services_are_added_changed_and_removed_without_a_failed_request() {
    let mesh = MeshPlan::new("reload", 3).start(|number, node| {
        if number == 0 {
            node.listener("127.0.0.1:9001", "orders");
        } else {
            node.may_run("orders").may_run("stock");
        }
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let _programs = [serve(&mesh, 1, "8080"), serve(&mesh, 1, "8081"), serve(&mesh, 2, "8080")];
    for number in [1, 2] {
        assert_eq!(offer(&mesh, number, &[("orders", 8080)]), "added service orders\n");
    }
    wait_until(WAIT_TIMEOUT, "both instances are found", || mesh.instances(0, "orders") == 2);
    let get = |url: &str| mesh.host(0).run("curl", ["-s", "--max-time", "10", url]).stdout;
    wait_until(WAIT_TIMEOUT, "a program responds", || get("http://127.0.0.1:9001/") == "8080");

    let load =
        OpenLoop::new("http://127.0.0.1:9001/", 100, Duration::from_secs(12)).keep_alive().start_on(mesh.host(0));
    for _ in 0..3 {
        assert_eq!(offer(&mesh, 1, &[("orders", 8080), ("stock", 8081)]), "added service stock\n");
        wait_until(WAIT_TIMEOUT, "the new service is found", || mesh.instances(0, "stock") == 1);
        assert_eq!(offer(&mesh, 1, &[("orders", 8081), ("stock", 8081)]), "changed service orders\n");
        wait_until(WAIT_TIMEOUT, "the other program serves", || get("http://127.0.0.1:9001/") == "8081");
        assert_eq!(offer(&mesh, 1, &[]).lines().count(), 2);
        wait_until(WAIT_TIMEOUT, "the other node serves alone", || mesh.instances(0, "orders") == 1);
        assert_eq!(offer(&mesh, 1, &[("orders", 8080)]), "added service orders\n");
        wait_until(WAIT_TIMEOUT, "both nodes serve again", || mesh.instances(0, "orders") == 2);
    }
    let report = load.report();
    assert_eq!(report.failed, 0, "{report}");
}

#[test]
fn configuration_with_an_error_changes_nothing() {
    let mesh = MeshPlan::new("reload-error", 1).start(|_, node| {
        node.may_run("orders");
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    assert_eq!(offer(&mesh, 0, &[("orders", 8080)]), "added service orders\n");
    let file = mesh.node(0).config().with_file_name("conf.d").join("services.toml");
    fs::write(&file, "[[service]]\nname = \"orders\"\nadress = \"127.0.0.1:9\"\n[log]\nlevel = \"debug\"\n").unwrap();
    let refused = mesh.starling(0, &["reload"]);
    assert!(!refused.status.success(), "{refused:?}");
    assert!(
        refused.stderr.contains("services.toml:3") && refused.stderr.contains("did you mean 'address'"),
        "{refused:?}"
    );
    assert_eq!(mesh.instances(0, "orders"), 1);
    fs::write(&file, "[node]\nshards = 3\n[log]\nlevel = \"debug\"\n").unwrap();
    let applied = mesh.starling(0, &["reload"]);
    let expected = "changed log.level\nremoved service orders\nneed a restart of the agent: node.shards\n";
    assert_eq!(applied.stdout, expected, "{applied:?}");
}

#[test]
fn listener_moves_to_an_overlapping_address_by_reload_and_by_restart() {
    let mut mesh = MeshPlan::new("widened", 1).managed().start(|_, _| {});
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let directory = mesh.node(0).config().with_file_name("conf.d");
    fs::create_dir_all(&directory).unwrap();
    let listen_on = |address: &str| {
        let text = format!("[[listener]]\naddress = \"{address}\"\nservice = \"orders\"\n");
        fs::write(directory.join("listener.toml"), text).unwrap();
    };
    for address in ["127.0.0.1:9001", "0.0.0.0:9001", "127.0.0.1:9001"] {
        listen_on(address);
        mesh.starling(0, &["reload"]).expect_success("the listener moves");
    }
    listen_on("0.0.0.0:9001");
    mesh.restart_agent(0, WAIT_TIMEOUT);
    mesh.wait_until_converged(WAIT_TIMEOUT);
    assert!(!mesh.agent(0).log().contains("cannot listen"), "{}", mesh.agent(0).log());
}

#[test]
fn new_user_of_a_service_is_reported_as_a_change() {
    let mesh = MeshPlan::new("reload-user", 1).start(|_, node| {
        node.may_run("orders");
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    offer(&mesh, 0, &[("orders", 8080)]);

    let file = mesh.node(0).config().with_file_name("conf.d").join("services.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "user = 4001\n").unwrap();
    assert_eq!(mesh.starling(0, &["reload"]).stdout, "changed service orders\n");
}
