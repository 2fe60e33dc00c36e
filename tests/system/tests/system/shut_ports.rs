//! Shut ports stay closed on every path to the program, also after later commands.
//!
//! Host 0 has a program on port 9000, and publishes port 8080 for a program of host 2, like a container runtime. Host 1 is the
//! client.

use std::fs;
use std::time::Duration;

use starling_testbed::{MeshOfHosts, MeshPlan, Process, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Packets are forwarded, and those to port 9000 are excluded from connection tracking.
const FIREWALL: &str = "
table ip containers {
  chain publish { type nat hook prerouting priority -100; fib daddr type local tcp dport 8080 dnat to 10.78.0.3:80; }
  chain reply { type nat hook postrouting priority 100; ip daddr 10.78.0.3 masquerade; }
}
table inet fast { chain raw { type filter hook prerouting priority -300; tcp dport 9000 notrack; udp dport 9000 notrack; }; }
";

struct Ports {
    mesh: MeshOfHosts,
    _programs: [Process; 2],
}

impl Ports {
    fn new(name: &str) -> Self {
        let mesh = MeshPlan::new(name, 3).seeds(1).prepare(|_, _| {});
        let programs = [(0, "0.0.0.0:9000"), (2, "0.0.0.0:80")];
        let programs = programs.map(|(number, address)| mesh.host(number).web_server(address, "open\n"));
        let forward = "echo 1 >/proc/sys/net/ipv4/ip_forward";
        mesh.host(0).run("sh", ["-c", forward]).expect_success("packets are forwarded");
        let ports = Self { mesh, _programs: programs };
        ports.load_firewall();
        ports
    }

    /// Loads the firewall as nftables.service does.
    fn load_firewall(&self) {
        let file = self.mesh.host(0).directory().join("firewall");
        fs::write(&file, format!("flush ruleset\n{FIREWALL}")).unwrap();
        self.mesh.host(0).run("nft", ["-f", &file.display().to_string()]).expect_success("the firewall");
    }

    fn install(&self, arguments: &[&str]) {
        let config = self.mesh.node(0).config().display().to_string();
        let all = [&["capture", "install", "-c", &config], arguments].concat();
        self.mesh.starling(0, &all).expect_success("install");
    }

    /// The ports that another host can connect to.
    fn open(&self) -> Vec<u16> {
        let is_open = |port: &u16| {
            let url = format!("http://10.78.0.1:{port}/");
            let got = self.mesh.host(1).run("curl", ["-s", "--max-time", "5", &url]);
            assert!(got.stdout == "open\n" || got.status.code() == Some(7), "{port}: neither open nor reset: {got:?}");
            got.stdout == "open\n"
        };
        [8080, 9000].into_iter().filter(is_open).collect()
    }
}

#[test]
fn ports_stay_shut_until_they_are_opened() {
    let ports = Ports::new("shut-ports");
    wait_until(WAIT_TIMEOUT, "both are open", || ports.open() == [8080, 9000]);
    ports.install(&["--shut", "8080"]);
    assert_eq!(ports.open(), [9000], "the container's port is shut");
    ports.install(&["--shut", "9000"]);
    assert_eq!(ports.open(), [0_u16; 0], "one does not open the other");
    ports.load_firewall();
    assert_eq!(ports.open(), [8080, 9000], "somebody has removed all rules");
    ports.install(&[]);
    assert_eq!(ports.open(), [0_u16; 0], "installed again, as `starling check` advises");
    ports.mesh.starling(0, &["capture", "uninstall", "--keep-shut"]).expect_success("uninstall");
    assert_eq!(ports.open(), [0_u16; 0], "without redirects");
    ports.install(&["--open", "9000"]);
    assert_eq!(ports.open(), [9000]);
    ports.mesh.starling(0, &["capture", "uninstall"]).expect_success("uninstall");
    ports.install(&[]);
    assert_eq!(ports.open(), [8080, 9000], "an uninstallation is final");
}

#[test]
fn configured_ports_are_shut_without_an_address_of_the_host_and_while_the_configuration_has_errors() {
    let ports = Ports::new("shut-early");
    let config = ports.mesh.node(0).config();
    let text = fs::read_to_string(config).unwrap();
    let is_left = |line: &&str| !line.starts_with("advertise") && !line.starts_with("seeds");
    let text = text.lines().filter(is_left).collect::<Vec<_>>().join("\n");
    fs::write(config, format!("{text}\n[capture]\nshut = [8080, 9000]\n")).unwrap();
    let invalid = ports.mesh.starling(0, &["validate", "-c", &config.display().to_string()]);
    assert!(invalid.stderr.contains("mesh.advertise"), "this host has no default route: {invalid:?}");
    ports.install(&["--only-shut", "--user", "nobody-knows"]);
    assert_eq!(ports.open(), [0_u16; 0]);
    ports.load_firewall();
    fs::write(config, "[capture]\nshut = [8080, 9000\n").unwrap();
    let refused = ports.mesh.starling(0, &["capture", "install", "-c", &config.display().to_string()]);
    assert!(!refused.status.success() && refused.stderr.contains("starling.toml:"), "{refused:?}");
    assert_eq!(ports.open(), [0_u16; 0], "the last known ports are shut");
}

/// UDP echo server on port `$1` of all addresses.
const UDP_ECHO: &str = r"
import socket, sys
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(('0.0.0.0', int(sys.argv[1])))
while True: server.sendto(*server.recvfrom(99))
";

/// Prints whether UDP port `$1` of host 0 is `open` or `shut`.
const UDP_PROBE: &str = r"
import socket, sys
client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
client.connect(('10.78.0.1', int(sys.argv[1])))
client.send(b'open')
try: print(client.recv(99).decode())
except ConnectionRefusedError: print('shut')
";

#[test]
fn shut_port_rejects_datagrams_with_and_without_connection_tracking() {
    let ports = Ports::new("shut-udp");

    for number in [8125, 9000] {
        let port = number.to_string();
        let _echo = ports.mesh.host(0).python_server(number, UDP_ECHO, &[&port]);
        let probe_from = |host| ports.mesh.host(host).run("python3", ["-c", UDP_PROBE, &port]).stdout;
        assert_eq!(probe_from(1), "open\n");

        ports.install(&["--shut", &port]);
        assert_eq!(probe_from(1), "shut\n", "{port}");
        assert_eq!(probe_from(0), "open\n", "the host itself still reaches port {port}");
    }
}
