//! Faults of links reach programs that bypass the mesh.

use std::fs;

use nix::sys::signal::Signal;
use serde_json::Value;
use starling_testbed::wait_until;

use super::project::{Project, WAIT_TIMEOUT, output_of, signal};
use crate::examples::assert_cleaned_up;

/// Logs each datagram, and responds to it. Sends 200 kB to each TCP client.
const SERVER: &str = "
import socket, threading
def serve_tcp():
    listener = socket.create_server(('', 7000))
    while True:
        with listener.accept()[0] as client: client.sendall(bytes(range(250)) * 800)
udp = socket.socket(type=socket.SOCK_DGRAM); udp.bind(('', 7001))
threading.Thread(target=serve_tcp).start()
while True:
    data, peer = udp.recvfrom(99)
    print(data.decode(), flush=True); udp.sendto(data, peer)
";
/// `udp ADDRESS TEXT` prints whether the response has arrived; `tcp HOST` the seconds of a whole download.
const CLIENT: &str = "
import socket, sys, time
if sys.argv[1] == 'udp':
    udp = socket.socket(type=socket.SOCK_DGRAM); udp.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1); udp.settimeout(3)
    udp.sendto(sys.argv[3].encode(), (sys.argv[2], 7001))
    try: udp.recv(99); print('response')
    except TimeoutError: print('silence')
else:
    began = time.monotonic()
    assert socket.create_connection((sys.argv[2], 7000)).makefile('rb').read() == bytes(range(250)) * 800
    print(time.monotonic() - began)
";
const HOSTS: &str = "
zones: { a: 1, b: 1, c: 1 }
services: [{ name: peer, run: python3 server.py, address: 127.0.0.1:7000, protocol: tcp, hosts: [b, c] }]
";

fn hosts() -> Project {
    let project = Project::new().without_root();
    project.write("server.py", SERVER);
    project.write("client.py", CLIENT);
    project.up(HOSTS)
}

/// Runs a command on `a-1` during a fault between the zones `a` and `b`.
fn during(project: &Project, effect: &str, command: &str) -> Value {
    let fault = format!("{{ between: [{{ zone: b }}, {{ zone: a }}], {effect}, for: 5m }}");
    project.play(&format!("steps: [{{ background: true, fault: {fault} }}, {{ name: client, run: '{command}' }}]"), 0)
}

fn received(project: &Project, host: &str) -> String {
    project.chaos(&["exec", "--host", host, "cat \"$CHAOS_HOST_DIR/peer.log\""]).stdout
}

#[test]
fn each_fault_of_links_acts_on_plain_addresses_without_root() {
    let project = hosts();
    let names = project.chaos(&["exec", "--host", "b-1", "uname -n; getent hosts c-1; echo $CHAOS_ADDRESS"]).stdout;
    assert_eq!(names.split_whitespace().collect::<Vec<_>>(), ["b-1", "10.78.0.3", "c-1", "10.78.0.2"]);

    let own_memory = "touch /dev/shm/starling-of-a && starling chaos exec --host b-1 test ! -e /dev/shm/starling-of-a";
    project.chaos(&["exec", own_memory]).expect_success("each host has its own shared memory");

    let calls = "for to in b-1 c-1 255.255.255.255 224.0.0.1; do python3 client.py udp $to cut; done";
    assert_eq!(
        output_of(&during(&project, "partition: true", calls), "client"),
        ["silence\nresponse\nresponse\nresponse"]
    );
    assert_eq!([received(&project, "b-1"), received(&project, "c-1")], ["", "cut\ncut\ncut\n"]);

    let one_way = during(&project, "partition: true, oneWay: true", "python3 client.py udp b-1 one-way");
    assert_eq!((output_of(&one_way, "client")[0], &*received(&project, "b-1")), ("silence", "one-way\n"));

    // 200 kB take 1.6 s at 1 Mbit/s, less a burst of 0.1 s. A download needs at least two round trips.
    for (effect, min_seconds) in
        [("bandwidth: 1mbit", 1.45), ("latency: { by: 200ms, jitter: 50ms }", 0.6), ("loss: 10", 0.0)]
    {
        let result = during(&project, effect, "python3 client.py tcp b-1");
        let seconds: f64 = output_of(&result, "client")[0].parse().unwrap();
        assert!(seconds >= min_seconds && result["faults"][0]["program_hits"].as_u64() > Some(0), "{result}");
    }
}

#[test]
fn applied_partition_outlasts_the_agents_and_ends_although_the_switch_is_killed() {
    let project = hosts();
    let reaches = || project.chaos(&["exec", "python3 client.py udp b-1 hello"]).stdout == "response\n";

    project.write("fault.yaml", "{ apiVersion: starling/v1, kind: Fault, metadata: { name: cut }, spec: { between: [{ zone: a }], partition: true, for: 25s } }");
    project.chaos(&["exec", "starling apply --dir \"$CHAOS_CA\" -f fault.yaml"]).expect_success("the fault is applied");
    wait_until(WAIT_TIMEOUT, "the fault acts", || !reaches());

    let scenario = "steps: [{ kill: { hosts: [a, b], programs: [agent] } }, { name: client, run: python3 client.py udp b-1 hello }]";
    assert_eq!(output_of(&project.play(scenario, 0), "client"), ["silence"]);

    let is_switch = |pid: &u32| {
        fs::read_link(format!("/proc/{pid}/fd/1"))
            .is_ok_and(|log| log.starts_with(&project.temporary) && log.ends_with("switch.log"))
    };
    signal(starling_launcher::process_ids().find(is_switch).unwrap(), Signal::SIGKILL);
    wait_until(WAIT_TIMEOUT, "the kernel ends the fault", reaches);

    let refused = project.chaos(&["partition", "zone=a", "--for", "1s"]);
    assert!(
        !refused.status.success() && refused.stderr.contains("the switch of the virtual hosts does not respond"),
        "{refused:?}"
    );
    project.chaos(&["down"]).expect_success("the hosts end");
    assert_cleaned_up(project.temporary.path());
}
