//! Eight of nine hosts lose power at once. The survivors take that for a partition, so for a long time they declare nobody down.

use std::time::Duration;

use starling_launcher::wait_until;
use starling_testbed::{MeshPlan, OpenLoop};

const BACKEND: &str = "127.0.0.1:8080";
const LISTENER: &str = "127.0.0.1:9001";
const START_TIMEOUT: Duration = Duration::from_mins(5);

/// Host 0 calls a service with sessions on all others.
fn sessions_move_to_the_survivors(hosts: usize) {
    let mut mesh = MeshPlan::new("massfail", hosts).prepare(|number, node| {
        node.set("node.shards", 1);
        if number == 0 {
            node.listener(LISTENER, "web");
        } else {
            node.service("web", BACKEND).protocol("http").set("split_by", vec!["header:x-user"]);
        }
    });
    let _backends: Vec<_> = (1..hosts).map(|number| mesh.host(number).web_server(BACKEND, "web")).collect();
    (0..hosts).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(START_TIMEOUT);
    wait_until(START_TIMEOUT, "the caller knows all endpoints", || mesh.instances(0, "web") == hosts - 1);

    let url = format!("http://{LISTENER}/");
    let load = |seconds| OpenLoop::new(&url, 50, Duration::from_secs(seconds)).of_many_users();
    let before = load(3).start_on(mesh.host(0)).report();
    assert_eq!(before.failed, 0, "{before}");

    let all: Vec<_> = (0..hosts).collect();
    let (survivors, victims) = all.split_at(hosts / 9);
    let _dark = mesh.net().partition(survivors, victims);

    // Killing them takes many seconds, in which the remaining ones would starve the caller.
    for number in victims {
        mesh.agent(*number).stop();
    }

    let after = load(15).start_on(mesh.host(0)).report();
    println!("{after}");
    assert_eq!(after.failed, 0, "{after}");
}

#[test]
#[ignore = "needs both cores; `.ci/extended hosts:alone` runs it"]
fn sessions_move_on_when_24_of_27_hosts_fail() {
    sessions_move_to_the_survivors(27);
}

#[test]
#[ignore = "72 agents take minutes to start; `.ci/extended mass-failure` runs it"]
fn sessions_move_on_when_64_of_72_hosts_fail() {
    sessions_move_to_the_survivors(72);
}
