//! `connect()` to the name of an unavailable service. Host 0 is the client, and the test itself is the program on host 1.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use starling_testbed::{MeshOfHosts, MeshPlan, wait_until};

use super::syn_filter::{connect, dig, exchange, listen, open, wait_for_error};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
const PORT: u16 = 5432;

/// Returns after a first connection has reached the program.
fn start(plan: MeshPlan, protocol: &str) -> (MeshOfHosts, SocketAddrV4, TcpListener) {
    let mut mesh = plan.captured().prepare(|number, config| {
        config.set("mesh.outage_grace", "2m");
        if number == 1 {
            let ports = "web = { address = '127.0.0.1:8080', protocol = 'detect' }".parse::<toml::Table>().unwrap();
            config.service("db", "127.0.0.1:5432").protocol(protocol).set("ports", ports);
        }
    });
    let server = listen(mesh.host(1));
    (0..2).for_each(|number| mesh.start_agent(number));

    let mut vip = None;
    wait_until(WAIT_TIMEOUT, "the name resolves", || {
        vip = dig(&mesh, "db.mesh", "A").trim().parse().ok();
        vip.is_some()
    });
    let address = SocketAddrV4::new(vip.unwrap(), PORT);
    exchange(&open(mesh.host(0), address, &server));
    (mesh, address, server)
}

/// Watches the rules, because a call would itself tell the agents about a failure.
fn wait_for_verdict(mesh: &MeshOfHosts, set: &str, address: SocketAddrV4) {
    wait_until(WAIT_TIMEOUT, &format!("the port is in {set}"), || {
        let elements = mesh.host(0).run("nft", [format!("list set ip starling-optional {set}")]).stdout;
        elements.contains(&format!("{} . {}", address.ip(), address.port()))
    });
}

fn wait_for_line(server: &TcpListener, line: &str) {
    server.set_nonblocking(true).unwrap();
    wait_until(WAIT_TIMEOUT, "the line arrives", || {
        let Ok((mut stream, _)) = server.accept() else { return false };
        let mut received = String::new();
        stream.read_to_string(&mut received).is_ok() && received == line
    });
}

fn cut_off(mesh: &MeshOfHosts) {
    let rules = "table ip cut {
      chain input { type filter hook input priority 0; iif != lo drop; }
      chain output { type filter hook output priority 0; oif != lo drop; }
    }";
    mesh.host(1).run("nft", [rules]).expect_success("the cut");
}

fn heal(mesh: &MeshOfHosts) {
    mesh.host(1).run("nft", ["delete table ip cut"]).expect_success("the repair");
}

#[test]
fn first_connect_after_the_program_has_stopped_is_refused() {
    let (mesh, address, server) = start(MeshPlan::new("service-closed", 2).unprivileged(), "tcp");
    drop(server);

    wait_for_verdict(&mesh, "syn_refuse", address);
    assert_eq!(connect(mesh.host(0), address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    wait_until(WAIT_TIMEOUT, "the endpoint is unhealthy, although no call has failed", || mesh.instances(0, "db") == 0);

    exchange(&open(mesh.host(0), address, &listen(mesh.host(1))));
}

/// The filter never learns that a `detect` port of a host is closed.
#[test]
fn data_that_was_accepted_for_a_stopped_program_is_delivered_when_it_returns() {
    let (mut mesh, address, server) = start(MeshPlan::new("service-late", 2).unprivileged(), "detect");
    drop(server);

    connect(mesh.host(0), address).unwrap().write_all(b"line").unwrap();
    wait_until(WAIT_TIMEOUT, "the program has refused several attempts", || {
        mesh.agent(1).log().contains("does not serve")
    });

    // A client that keeps its connection can get an error, so it waits only as long as a request.
    let mut reader = connect(mesh.host(0), address).unwrap();
    reader.write_all(b"query\n").unwrap();
    reader.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    assert_eq!(reader.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);

    wait_for_line(&listen(mesh.host(1)), "line");
}

#[test]
fn connect_waits_in_an_outage_and_accepted_data_arrives_after_it() {
    for protocol in ["tcp", "detect"] {
        let (mesh, address, server) = start(MeshPlan::new(&format!("service-{protocol}"), 2).unprivileged(), protocol);
        let client = mesh.host(0);

        let mut early = connect(client, address).unwrap();
        cut_off(&mesh);
        early.write_all(b"early").unwrap();
        wait_for_error(client, address, ErrorKind::TimedOut);
        drop(early);

        thread::scope(|scope| {
            let connecting =
                scope.spawn(|| client.in_network(|| TcpStream::connect_timeout(&address.into(), 2 * WAIT_TIMEOUT)));

            // This port has had no other connections than HTTP.
            let url = format!("http://{}:8080/", address.ip());
            let response = client.run("curl", ["-si", "-H", "starling-timeout: 100ms", &url]);
            assert!(response.stdout.starts_with("HTTP/1.1 50"), "{response:?}");

            heal(&mesh);
            wait_for_line(&server, "early");
            connecting.join().unwrap().unwrap().write_all(b"late").unwrap();
            wait_for_line(&server, "late");
        });
    }
}

#[test]
fn connect_is_refused_once_the_service_has_no_instance() {
    let (mesh, address, _server) = start(MeshPlan::new("service-gone", 2).unprivileged(), "tcp");

    cut_off(&mesh);
    wait_for_verdict(&mesh, "syn_drop", address);
    mesh.starling(0, &["force-leave", "node-1"]).expect_success("force-leave");

    wait_for_verdict(&mesh, "syn_refuse", address);
    assert_eq!(connect(mesh.host(0), address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn no_connection_fails_in_a_restart_or_a_takeover_of_either_agent() {
    let (mut mesh, address, server) = start(MeshPlan::new("service-restart", 2).managed(), "tcp");
    let client = "
import signal, socket, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
while not signal.sigtimedwait([signal.SIGHUP], 0.02):
    with socket.create_connection((sys.argv[1], 5432), 60) as connection:
        assert connection.recv(1) == b'!'
    print('served', flush=True)
print('done', flush=True)
";
    drop(server);
    let server = "
import socket
server = socket.create_server(('127.0.0.1', 5432))
while True: server.accept()[0].sendall(b'!')
";
    let _server = mesh.host(1).python_server(PORT, server, &[]);
    wait_until(WAIT_TIMEOUT, "the program responds", || {
        connect(mesh.host(0), address).is_ok_and(|mut stream| stream.read_exact(&mut [0]).is_ok())
    });

    let mut client = mesh.host(0).python(client, &[&address.ip().to_string()]);
    let wait_for_a_call = || {
        let before = client.log().len();
        wait_until(WAIT_TIMEOUT, "the client goes on", || {
            assert!(!client.log().contains("Error"), "{}", client.log());
            client.log().len() > before
        });
    };

    wait_for_a_call();
    for number in [1, 0] {
        mesh.restart_agent(number, WAIT_TIMEOUT);
        wait_for_a_call();
        let _retired = mesh.take_over(number, WAIT_TIMEOUT);
        wait_for_a_call();
    }

    client.hang_up();
    wait_until(WAIT_TIMEOUT, "the client ends without an error", || client.log().ends_with("done\n"));
}
