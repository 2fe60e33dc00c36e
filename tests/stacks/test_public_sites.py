"""docs/guides/public-sites.md with three ingresses and Pebble. The tests build on each other."""

import http.client
import signal
import socket
import ssl
import sys
import time

import pytest
from mesh import Mesh
from pebble import Pebble, install_pebble, self_signed
from testnet import until

pytestmark = pytest.mark.sequential

SHOP = "shop.example.com"
SHORT_LIFETIME = 45
INGRESS = """
[[ingress]]
address = "0.0.0.0:443"
source = "public"
{keys}
[ingress.acme]
email = "ops@example.com"
hosts = {{ "*.example.com" = "shop" }}
peers = ["a", "b", "c"]
{authority}
"""
ECHO = """
from http.server import *
class Echo(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        body = f"{self.headers['Host']} {self.headers['X-Forwarded-Proto']} {self.rfile.read(int(self.headers['Content-Length'] or 0)).decode()}".strip().encode()
        self.send_response(200); self.send_header("Content-Length", len(body)); self.end_headers(); self.wfile.write(body)
    do_POST = do_GET
ThreadingHTTPServer(("127.0.0.1", 8080), Echo).serve_forever()
"""
RATE_LIMITED = """
import ssl, sys
from http.server import *
class Limited(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(429); self.send_header("Retry-After", 3600); self.end_headers()
server, context = HTTPServer(("", 16000), Limited), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(*sys.argv[1:])
server.socket = context.wrap_socket(server.socket, server_side=True)
print("listening", flush=True)
server.serve_forever()
"""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    install_pebble()
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.pebble = Pebble(mesh)
        mesh.ingresses = [mesh.add(name, ["public", "shop/*", "blog/*"]) for name in "abc"]
        for host in mesh.ingresses:
            configure(host, mesh.pebble.keys_for(host))
            host.start_agent()

        mesh["a"].start("echo", sys.executable, "-c", ECHO)
        for host in mesh.ingresses:
            until("the mesh has formed", lambda host=host: len(host.run("starling", "members", "-o", "name").split()) == 3)
        yield mesh


def configure(host, authority, keys=""):
    host.write("/etc/starling/conf.d/ingress.toml", INGRESS.format(keys=keys, authority=authority))


def register(mesh, service, *names, port=8080):
    mesh["a"].run("starling", "register", service, f"--address=127.0.0.1:{port}", *(f"--public={name}" for name in names))


def wait_for_site(pebble, host, name):
    until(f"{host.name} serves {name}", lambda: pebble.curl(host, f"https://{name}/").stdout == f"{name} https")


def status(pebble, host, url):
    return pebble.curl(host, url, "--output", "/dev/null", "--write-out", "%{http_code}").stdout


def connect(pebble, host, name):
    """Verifies the certificate."""
    connection = http.client.HTTPConnection(name)
    connection.sock = ssl.create_default_context(cafile=pebble.root).wrap_socket(socket.create_connection((host.address, 443)), server_hostname=name)
    return connection


def serial(pebble, host, name):
    return connect(pebble, host, name).sock.getpeercert()["serialNumber"]


def test_challenge_passes_at_an_ingress_that_did_not_order(mesh):
    mesh.pebble.point(SHOP, mesh["c"])
    register(mesh, "web.shop", SHOP)

    for host in mesh.ingresses:
        wait_for_site(mesh.pebble, host, SHOP)
        assert mesh.pebble.curl(host, f"https://{SHOP}/", "--http1.1", "--data", "posted").stdout == f"{SHOP} https posted"
        assert host.problems("sites") == ""
    assert mesh.pebble.count("set INVALID") == 0
    assert len({serial(mesh.pebble, host, SHOP) for host in mesh.ingresses}) == mesh.pebble.certificates() == 3


def test_port_80_redirects_only_the_requests_for_sites(mesh):
    def redirect(url):
        return mesh.pebble.curl(mesh["b"], url, "--data", "x", "--output", "/dev/null", "--write-out", "%{http_code} %{redirect_url}").stdout.strip()

    assert redirect(f"http://{SHOP}/cart?id=1") == f"308 https://{SHOP}/cart?id=1"
    assert redirect("http://other.example.com/") == "404"
    assert redirect(f"http://{SHOP}/.well-known/acme-challenge/unknown") == "404"


def test_restart_and_unknown_server_name_order_nothing(mesh):
    orders = mesh.pebble.orders()
    before = serial(mesh.pebble, mesh["b"], SHOP)
    mesh["b"].stop("agent")
    mesh["b"].start_agent()
    assert serial(mesh.pebble, mesh["b"], SHOP) == before
    assert "alert" in mesh.pebble.curl(mesh["b"], "https://unknown.example.com/").stderr

    wait_for_site(mesh.pebble, mesh["b"], SHOP)
    assert mesh.pebble.orders() == orders


def test_site_without_instances_keeps_its_certificate_and_returns_to_its_owner(mesh):
    b = mesh["b"]
    orders = mesh.pebble.orders()
    mesh["a"].run("starling", "deregister", "web.shop")
    b.stop("agent")
    b.start_agent()
    until("it responds with 503", lambda: status(mesh.pebble, b, f"https://{SHOP}/") == "503")

    register(mesh, "renamed.shop", SHOP)
    wait_for_site(mesh.pebble, b, SHOP)

    register(mesh, "web.shop", SHOP)
    until("check names both", lambda: "it stays with web.shop" in b.problems("sites"))
    mesh["a"].run("starling", "deregister", "renamed.shop")
    assert mesh.pebble.orders() == orders


def test_wrong_names_delay_no_other_and_a_deny_stops_no_challenge(mesh):
    deny = "apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: { name: closed, namespace: shop }\nspec: { services: [closed], rules: [] }"
    mesh["a"].run("starling", "apply", "-f", "-", "--dir", mesh.ca, stdin=deny)
    register(mesh, "web.blog", "blog.example.com")
    register(mesh, "broken.shop", "nowhere.example.com")
    until("check names the failure", lambda: "nowhere.example.com (broken.shop) has no valid certificate" in mesh["b"].problems("sites"))
    assert "web.blog claims blog.example.com" in mesh["b"].problems("sites")
    assert "on host b refuses the claim of web.blog" in mesh["a"].run("starling", "events", "web.blog")

    mesh["a"].start("closed", sys.executable, "-c", ECHO.replace("8080", "8081"))
    mesh.pebble.point("closed.example.com", mesh["b"])
    register(mesh, "closed.shop", "closed.example.com", port=8081)
    for host in mesh.ingresses:
        until("the policy applies over HTTPS", lambda host=host: status(mesh.pebble, host, "https://closed.example.com/") == "403")

    mesh["a"].run("starling", "deregister", "broken.shop")
    until("a name without a certificate ends with its claim", lambda: "nowhere" not in mesh["b"].problems("sites"))
    register(mesh, "broken.shop", "nowhere.example.com")
    until("it fails again", lambda: "nowhere" in mesh["b"].problems("sites"))

    mesh.pebble.point("nowhere.example.com", mesh["a"])
    for host in mesh.ingresses:
        host.run("starling", "reload")
        wait_for_site(mesh.pebble, host, "nowhere.example.com")
    for service in ("web.blog", "broken.shop", "closed.shop"):
        mesh["a"].run("starling", "deregister", service)


def test_member_that_is_not_a_peer_gets_no_certificate(mesh):
    outsider = mesh.add("d", ["public"])
    configure(outsider, mesh.pebble.keys_for(outsider))
    outsider.start_agent()

    until("its challenge is refused", lambda: "its acme.peers lacks this node" in outsider.problems("sites"))
    assert mesh.pebble.curl(outsider, f"https://{SHOP}/").returncode != 0
    outsider.stop("agent")


def test_kill_during_an_order_loses_no_certificate(mesh):
    b = mesh["b"]
    issued = mesh.pebble.certificates()
    mesh.pebble.point("routed.example.org", b)
    configure(b, mesh.pebble.keys_for(b), 'route = [{ host = "routed.example.org", service = "web.shop" }]')
    b.run("starling", "reload")

    until("Pebble has issued it", lambda: mesh.pebble.certificates() > issued, interval=0.005)
    b.stop("agent", signal.SIGKILL)
    b.start_agent()
    wait_for_site(mesh.pebble, b, "routed.example.org")
    assert mesh.pebble.certificates() == issued + 1


def test_certificate_file_keeps_its_name(mesh):
    b = mesh["b"]
    certificate, key = self_signed(mesh.directory, "own", "DNS:own.example.org")
    files = f'tls = [{{ cert = "{certificate}", key = "{key}" }}]\nroute = [{{ host = "own.example.org", service = "web.shop" }}]'
    configure(b, mesh.pebble.keys_for(b), files)
    b.run("starling", "reload")

    assert mesh.pebble.curl(b, "https://own.example.org/", "--cacert", certificate).stdout == "own.example.org https"
    assert mesh.pebble.curl(b, f"https://{SHOP}/").stdout == f"{SHOP} https"
    until("nothing is ordered for it", lambda: not any(".example.org" in report["found"] for report in b.findings("sites")))


def test_certificate_that_cannot_be_stored_is_served(mesh):
    c = mesh["c"]
    c.run("mount", "--bind", "--read-only", "/var/lib/starling/acme", "/var/lib/starling/acme")
    mesh.pebble.point("unstored.example.com", c)
    register(mesh, "web.shop", SHOP, "unstored.example.com")

    wait_for_site(mesh.pebble, c, "unstored.example.com")
    until("check says so", lambda: "is in use, but cannot be stored" in c.problems("sites"))
    c.run("umount", "/var/lib/starling/acme")


def test_two_names_renew_at_once_without_a_loop_and_connections_go_on(mesh):
    c = mesh["c"]
    names = [SHOP, "unstored.example.com"]
    quick = Pebble(mesh, 14001, SHORT_LIFETIME)
    began = time.monotonic()
    configure(c, quick.keys_for(c))
    c.run("starling", "reload")
    for name in names:
        wait_for_site(quick, c, name)

    first = {serial(quick, c, name) for name in names}
    connection = connect(quick, c, SHOP)
    # Each handshake fails if its certificate has expired, or is that of the other name.
    until("both are renewed", lambda: not {serial(quick, c, name) for name in names} & first, interval=1)
    connection.request("GET", "/")
    assert connection.getresponse().status == 200

    sites = len(c.findings("sites"))
    assert quick.certificates() <= sites * (1 + (time.monotonic() - began) // (SHORT_LIFETIME / 2))


def test_retry_after_outlasts_a_reload(mesh):
    c = mesh["c"]
    mesh.switch.start("limited", sys.executable, "-c", RATE_LIMITED, mesh.pebble.api_certificate, mesh.pebble.api_key)
    log = mesh.directory / "switch-limited.log"
    until("it listens", lambda: "listening" in log.read_text())

    def refused_sites():
        return c.problems("sites").count("has no valid certificate")

    configure(c, mesh.pebble.keys_for(c).replace(":14000", ":16000"))
    c.run("starling", "reload")
    until("all orders are refused", lambda: refused_sites() == len(c.findings("sites")))
    before = refused_sites()

    c.run("starling", "reload")
    register(mesh, "new.shop", "new.example.com")
    until("the next name is refused, too", lambda: refused_sites() == before + 1)
    assert log.read_text().count("GET /dir") == before + 1
