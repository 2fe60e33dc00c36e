//! SOCKS5 on real hosts: names and addresses of the mesh, external destinations, and reply codes.

use std::time::Duration;

use starling_testbed::{Host, MeshOfHosts, MeshPlan, Output, Process, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// A server-first echo server: it sends `welcome`, echoes until the client's FIN, and sends `goodbye`.
const GREETER: &str = r"
import socketserver, sys
class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(b'welcome\n')
        while data := self.request.recv(65536):
            self.request.sendall(data)
        self.request.sendall(b'goodbye\n')
class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
Server((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
";

/// A SOCKS5 client for opaque TCP. It prints the reply code, then all received data.
const CLIENT: &str = r"
import socket, struct, sys
command, kind, host, port, say = int(sys.argv[1]), sys.argv[2], sys.argv[3], int(sys.argv[4]), sys.argv[5].encode()
s = socket.create_connection(('127.0.0.1', 4141))
s.settimeout(20)
f = s.makefile('rb')
s.sendall(b'\x05\x02\x00\x02')
assert f.read(2) == b'\x05\x00'
address = {'name': lambda: b'\x03' + bytes([len(host)]) + host.encode(),
           'ipv4': lambda: b'\x01' + socket.inet_aton(host),
           'ipv6': lambda: b'\x04' + socket.inet_pton(socket.AF_INET6, host)}[kind]()
s.sendall(b'\x05' + bytes([command]) + b'\x00' + address + struct.pack('>H', port) + say)
reply = f.read(4)
print(reply[1])
if reply[1] == 0:
    f.read({1: 4, 4: 16}[reply[3]] + 2)
    s.shutdown(socket.SHUT_WR)
    sys.stdout.write(f.read().decode())
";

const CONNECT: &str = "1";
const BIND: &str = "2";
const UDP_ASSOCIATE: &str = "3";

fn client(host: &Host, arguments: [&str; 5]) -> Output {
    host.run("python3", [&["-c", CLIENT], &arguments[..]].concat())
}

fn code(host: &Host, arguments: [&str; 5]) -> String {
    let output = client(host, arguments);
    output.stdout.lines().next().unwrap_or(&output.stderr).to_owned()
}

fn mesh(name: &str, unknown: &'static str) -> (MeshOfHosts, [Process; 2]) {
    let mut mesh = MeshPlan::new(name, 2).seeds(2).prepare(|number, config| {
        config.set("capture.unknown", unknown).set("proxy.socks5", "127.0.0.1:4141");
        if number == 1 {
            config.service("orders", "127.0.0.1:8080").port(80);
            config.service("db", "127.0.0.1:3306").protocol("tcp");
            config.service("down", "127.0.0.1:3307").protocol("tcp");
        }
    });
    let host = mesh.host(1);
    let greeter = host.python_server(3306, GREETER, &["127.0.0.1", "3306"]);
    let web = host.web_server("127.0.0.1:8080", "ok");
    (0..2).for_each(|number| mesh.start_agent(number));
    let known = |service: &str| mesh.starling(0, &["endpoints", service]).stdout.contains("node-1");
    wait_until(WAIT_TIMEOUT, "node-0 knows the services", || ["orders", "db", "down"].into_iter().all(known));
    let host = mesh.host(1);
    let listens = |port: &str| host.run("ss", ["-Hltn", &format!("sport = :{port}")]).stdout.contains(port);
    wait_until(WAIT_TIMEOUT, "the programs listen", || listens("3306"));
    (mesh, [greeter, web])
}

#[test]
fn opaque_tcp_and_http_go_through_by_name_by_vip_and_by_address() {
    let (mesh, _programs) = mesh("socks", "pass");
    let host = mesh.host(0);
    let vip = host.run("dig", ["@127.0.0.1", "-p", "5391", "+short", "db.mesh"]).stdout.trim().to_owned();
    let whole = "0\nwelcome\nhello\ngoodbye\n";
    // Data that is sent with the SOCKS request belongs to the application. The FIN is forwarded.
    for (kind, to) in [
        ("name", "db.mesh"),
        ("name", "DB.default.mesh."),
        ("ipv4", &vip),
        ("ipv4", "10.78.0.2"),
        ("name", "10.78.0.2"),
    ] {
        let output = client(host, [CONNECT, kind, to, "3306", "hello\n"]);
        assert_eq!(output.stdout, whole, "{kind} {to}: {output:?}");
    }
    // HTTP works through the proxy, with keep-alive.
    for (proxy, to) in [("socks5h", "orders.mesh"), ("socks5", "10.78.0.2")] {
        let twice = format!("-o /dev/null http://{to}/ -o /dev/null http://{to}/");
        let curl = format!("curl -s -x {proxy}://127.0.0.1:4141 -w '%{{http_code}} %{{num_connects}}\\n' {twice}");
        let output = host.run("sh", ["-c", &curl]);
        assert_eq!(output.stdout, "200 1\n200 0\n", "{proxy}: {output:?}");
    }
    // An external destination: a port of the other host that is not a service.
    let external = mesh.host(1).python(GREETER, &["10.78.0.2", "3310"]);
    wait_until(WAIT_TIMEOUT, "it is passed on", || {
        client(host, [CONNECT, "ipv4", "10.78.0.2", "3310", "hello\n"]).stdout == whole
    });
    drop(external);
}

#[test]
fn each_failure_has_its_code() {
    let (mesh, _programs) = mesh("socks-codes", "pass");
    let host = mesh.host(0);
    for (arguments, expected) in [
        ([CONNECT, "name", "nobody.mesh", "80", ""], "4"),
        ([CONNECT, "name", "a.b.c.mesh", "80", ""], "4"),
        ([CONNECT, "ipv4", "127.77.9.9", "80", ""], "4"),
        ([CONNECT, "name", "nobody.invalid", "80", ""], "4"),
        ([CONNECT, "name", "down.mesh", "3307", ""], "5"),
        ([CONNECT, "ipv4", "10.78.0.2", "9", ""], "5"),
        ([CONNECT, "ipv6", "2001:db8::1", "9", ""], "3"),
        ([CONNECT, "ipv4", "192.0.2.1", "9", ""], "3"),
        ([BIND, "ipv4", "10.78.0.2", "9", ""], "7"),
        ([UDP_ASSOCIATE, "ipv4", "0.0.0.0", "0", ""], "7"),
    ] {
        assert_eq!(code(host, arguments), expected, "{arguments:?}");
    }
}

#[test]
fn external_destination_is_refused_if_configured() {
    let (mesh, _programs) = mesh("socks-refuse", "refuse");
    let host = mesh.host(0);
    assert_eq!(code(host, [CONNECT, "ipv4", "10.78.0.2", "3310", ""]), "2");
    assert_eq!(code(host, [CONNECT, "ipv4", "127.0.0.1", "4191", ""]), "2");
    assert_eq!(client(host, [CONNECT, "name", "db.mesh", "3306", ""]).stdout, "0\nwelcome\ngoodbye\n");
}
