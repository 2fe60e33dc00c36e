//! Detection of the node's address when `mesh.advertise` is unset.

use std::fs;
use std::time::Duration;

use starling_testbed::{MeshPlan, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

#[test]
fn agent_detects_its_address_and_exits_when_the_host_loses_it() {
    let mut mesh = MeshPlan::new("address", 2).prepare(|_, _| {});
    let config = mesh.node(1).config().to_owned();
    let text = fs::read_to_string(&config).unwrap();
    let text = text.lines().filter(|line| !line.starts_with("advertise")).collect::<Vec<_>>().join("\n");
    fs::write(&config, text).unwrap();
    // A VPN has the default route, and `ip_nonlocal_bind` is set, as keepalived needs it.
    let prepare = "ip link add tun0 type veth peer name tun1 && ip link set tun1 up && ip link set tun0 up \
                   && ip addr add 10.200.0.7/24 dev tun0 && ip route add default via 10.200.0.1 \
                   && echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind";
    mesh.host(1).run("sh", ["-c", prepare]).expect_success("a VPN");
    (0..2).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let change = "ip addr del 10.78.0.2/24 dev eth0 && ip addr add 10.78.0.22/24 dev eth0";
    mesh.host(1).run("sh", ["-c", change]).expect_success("another address");
    wait_until(WAIT_TIMEOUT, "the agent ends, to start with the new address", || !mesh.is_running(1));
}
