"""What Let's Encrypt does and Debian's Pebble does not: renewal information, temporary errors, and request limits."""

import sys

import pytest
from mesh import Mesh
from pebble import Pebble, install_pebble
from test_public_sites import ECHO, SHOP, configure, register, serial, wait_for_site
from testnet import until

# A proxy in front of Pebble, which takes its URLs from the Host header. Files in /run switch its faults on.
FRONT = """
import http.client, json, os, ssl, sys, time
from http.server import *
ordering = set()
class Front(BaseHTTPRequestHandler):
    def respond(self, status, body, headers=()):
        self.send_response(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding"): self.send_header(name, value)
        self.send_header("Content-Length", len(body)); self.end_headers(); self.wfile.write(body)
    def do_GET(self):
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        if self.path.startswith("/renewal-info/"):
            year = 2020 if os.path.exists("/run/revoked") else 2099
            window = {"start": f"{year}-01-01T00:00:00Z", "end": f"{year}-01-02T00:00:00Z"}
            return self.respond(200, json.dumps({"suggestedWindow": window}).encode(), [("Retry-After", "21600")])
        if self.path.startswith(("/my-order/", "/certZ/")) and os.path.exists("/run/busy") and "finalized" in ordering:
            return self.respond(503, b'{"type": "urn:ietf:params:acme:error:rateLimited", "detail": "Service busy", "status": 503}')
        if self.path.startswith("/finalize-order/") and os.path.exists("/run/busy"): ordering.add("finalized")
        if self.path == "/order-plz":
            ordering.add(self); print("concurrent orders", len(ordering - {"finalized"}), flush=True); time.sleep(0.3); ordering.remove(self)
        pebble = http.client.HTTPSConnection(sys.argv[3], 14000, context=ssl.create_default_context(cafile=sys.argv[1]))
        pebble.request(self.command, self.path, body or None, self.headers)
        response = pebble.getresponse(); body = response.read()
        if self.path == "/dir": body = json.dumps(json.loads(body) | {"renewalInfo": f"https://{self.headers['Host']}/renewal-info"}).encode()
        self.respond(response.status, body, response.getheaders())
    do_POST = do_HEAD = do_GET
server, context = ThreadingHTTPServer(("", 16000), Front), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(*sys.argv[1:3])
server.socket = context.wrap_socket(server.socket, server_side=True)
print("listening", flush=True)
server.serve_forever()
"""


@pytest.fixture
def mesh(tmp_path):
    install_pebble()
    with Mesh(tmp_path) as mesh:
        mesh.pebble = Pebble(mesh)
        mesh.switch.start("front", sys.executable, "-c", FRONT, mesh.pebble.api_certificate, mesh.pebble.api_key, mesh.switch.address)
        mesh.front_log = (mesh.directory / "switch-front.log").read_text
        until("the proxy listens", lambda: "listening" in mesh.front_log())

        host = mesh.add("a", ["public", "shop/*"], is_alone=True)
        mesh.authority = mesh.pebble.keys_for(host).replace(":14000", ":16000")
        configure(host, mesh.authority)
        host.start_agent()
        host.start("echo", sys.executable, "-c", ECHO)
        mesh.pebble.point(SHOP, host)
        yield mesh


def test_certificate_is_renewed_when_the_authority_asks(mesh):
    host = mesh["a"]
    register(mesh, "web.shop", SHOP)
    wait_for_site(mesh.pebble, host, SHOP)
    first = serial(mesh.pebble, host, SHOP)

    # An agent asks when it starts, and then every few hours.
    host.stop("agent")
    host.start_agent()
    until("it has asked", lambda: "GET /renewal-info/" in mesh.front_log())

    mesh.switch.write("/run/revoked", "")
    host.stop("agent")
    host.start_agent()
    until("it is renewed", lambda: serial(mesh.pebble, host, SHOP) != first)
    assert mesh.pebble.certificates() == 2


def test_issued_certificate_survives_a_busy_authority(mesh):
    host = mesh["a"]
    mesh.switch.write("/run/busy", "")
    register(mesh, "web.shop", SHOP)

    def has_failed_three_times():
        host.run("starling", "reload")
        return mesh.front_log().count(" 503 ") >= 3

    until("three attempts have failed", has_failed_three_times)
    mesh.switch.path("/run/busy").unlink()
    host.run("starling", "reload")

    wait_for_site(mesh.pebble, host, SHOP)
    assert mesh.pebble.orders() == mesh.pebble.certificates() == 1


def test_many_names_order_a_few_at_a_time(mesh):
    host = mesh["a"]
    names = [f"site-{number}.example.com" for number in range(9)]
    for name in names:
        mesh.pebble.point(name, host)
    register(mesh, "web.shop", *names)

    for name in names:
        wait_for_site(mesh.pebble, host, name)
    assert "concurrent orders 4" in mesh.front_log()
    assert "concurrent orders 5" not in mesh.front_log()
