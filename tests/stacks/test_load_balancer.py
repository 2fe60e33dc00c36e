"""The section "Behind a load balancer" of docs/guides/public-sites.md, with HAProxy."""

import json
import sys

import pytest
from mesh import Mesh
from pebble import Pebble, install_pebble, self_signed
from test_public_sites import SHOP, configure, register, wait_for_site
from testnet import Host, until
from testnet.installing import install_packages

FORGED_NAMES = ["X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host", "Forwarded", "X-Real-IP", "X-Original-URL", "X-Host"]
FORGED = [argument for name in FORGED_NAMES for argument in ("--header", f"{name}: forged")]
FORWARDED = """
from http.server import *
class Echo(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        fields = ["X-Forwarded-For", "X-Forwarded-Proto"] if self.path == "/client" else ["Host", "X-Forwarded-Proto"]
        fields += [name for name, value in self.headers.items() if "forged" in value]
        self.send_response(200); self.end_headers(); self.wfile.write(" ".join(self.headers[field] for field in fields).encode())
    do_POST = do_GET
ThreadingHTTPServer(("127.0.0.1", 8080), Echo).serve_forever()
"""
HAPROXY = """
defaults
    timeout connect 5s
    timeout client 30s
    timeout server 30s
listen site
    {lines}
"""
HTTP_MODE = [
    "mode http",
    "option httpchk GET /.health",
    "http-request set-header X-Forwarded-For %[src]",
    "http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]",
]


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    install_pebble()
    install_packages("haproxy")
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.pebble = Pebble(mesh)
        host = mesh.add("a", ["public", "shop/*"], is_alone=True)
        mesh.balancer = mesh.attach(Host("balancer", mesh.directory, {}))

        configure(host, mesh.pebble.keys_for(host))
        host.start_agent()
        host.start("echo", sys.executable, "-c", FORWARDED)
        mesh.pebble.point(SHOP, host)
        register(mesh, "web.shop", SHOP)
        wait_for_site(mesh.pebble, host, SHOP)

        certificate, key = self_signed(mesh.directory, "balancer", f"DNS:{SHOP}")
        mesh.balancer.write("/run/site.pem", certificate.read_text() + key.read_text())
        yield mesh


def set_keys(mesh, keys):
    configure(mesh["a"], mesh.pebble.keys_for(mesh["a"]), f'trusted = ["{mesh.balancer.address}"]\nhealth_path = "/.health"\n{keys}')
    mesh["a"].run("starling", "reload")


def start_haproxy(mesh, *lines):
    if "haproxy" in mesh.balancer.programs:
        mesh.balancer.stop("haproxy")
    mesh.balancer.write("/run/haproxy.cfg", HAPROXY.format(lines="\n    ".join(lines)))
    mesh.balancer.start("haproxy", "haproxy", "-f", "/run/haproxy.cfg")


def client_of(mesh, host, scheme, *options):
    """What the program learns about a client that forges its headers."""
    return mesh.pebble.curl(host, f"{scheme}://{SHOP}/client", "--insecure", "--data", "x", *FORGED, *options).stdout


def assert_real_client_is_seen(mesh, suffix=""):
    seen = until("HAProxy serves", lambda: client_of(mesh, mesh.balancer, "https"))
    assert seen == f"{mesh.switch.address}{suffix} https"
    assert client_of(mesh, mesh["a"], "https") == f"{mesh.switch.address} https"


@pytest.mark.parametrize("server", ["80 check", "443 check ssl verify none"], ids=["plain", "tls-without-sni"])
def test_http_mode(mesh, server):
    set_keys(mesh, "")
    start_haproxy(mesh, "bind :443 ssl crt /run/site.pem", "bind :80", *HTTP_MODE, f"server a {mesh['a'].address}:{server}")

    assert_real_client_is_seen(mesh, suffix=f", {mesh.balancer.address}")
    assert mesh.balancer.run("curl", "--insecure", "--fail", f"https://{mesh['a'].address}/.health").strip() == "ok"


def test_further_forwarding_header_is_kept_if_it_is_listed(mesh):
    set_keys(mesh, 'trusted_headers = ["X-Forwarded-For", "X-Forwarded-Proto", "X-Real-IP"]')
    start_haproxy(mesh, "bind :443 ssl crt /run/site.pem", *HTTP_MODE, f"server a {mesh['a'].address}:80")

    seen = until("HAProxy serves", lambda: client_of(mesh, mesh.balancer, "https"))
    assert seen.count("forged") == 1


def test_plain_http_is_redirected_unless_the_load_balancer_reports_https(mesh):
    set_keys(mesh, "")
    start_haproxy(mesh, "bind :80", *HTTP_MODE, f"server a {mesh['a'].address}:80")

    for host in mesh.balancer, mesh["a"]:
        options = ["--header", "X-Forwarded-Proto: https", "--write-out", "%{http_code}"]
        until("it redirects", lambda host=host, options=options: mesh.pebble.curl(host, f"http://{SHOP}/", *options).stdout == "308")


@pytest.mark.parametrize("version", ["send-proxy", "send-proxy-v2"])
@pytest.mark.parametrize(("bind", "port"), [("", 443), ("ssl crt /run/site.pem", 80)], ids=["passes-tls", "ends-tls"])
def test_tcp_mode(mesh, version, bind, port):
    set_keys(mesh, "proxy_protocol = true")
    start_haproxy(mesh, "mode tcp", f"bind :443 {bind}", f"server a {mesh['a'].address}:{port} check {version}")

    assert_real_client_is_seen(mesh)
    for host in mesh.balancer, mesh["a"]:
        assert client_of(mesh, host, "https", "--haproxy-protocol") == ""


def test_http_mode_with_the_proxy_protocol(mesh):
    set_keys(mesh, "proxy_protocol = true")
    start_haproxy(mesh, "mode http", "bind :443 ssl crt /run/site.pem", f"server a {mesh['a'].address}:80 check send-proxy-v2-ssl")

    assert_real_client_is_seen(mesh)


def test_trusted_alone_does_not_enable_the_proxy_protocol(mesh):
    def status(*options):
        url = f"http://{mesh['a'].address}/.health"
        return mesh.balancer.attempt("curl", "--output", "/dev/null", "--write-out", "%{http_code}", *options, url).stdout

    set_keys(mesh, "")
    assert (status(), status("--haproxy-protocol")) == ("200", "400")
    assert "proxy_protocol is off" in mesh["a"].problems("ingress")

    set_keys(mesh, "proxy_protocol = true")
    assert (status(), status("--haproxy-protocol")) == ("000", "200")


@pytest.mark.parametrize("version", ["send-proxy", "send-proxy-v2"])
@pytest.mark.parametrize(("scheme", "port"), [("http", 80), ("https", 443), ("http", 81)], ids=["plain", "tls", "one-service"])
def test_proxy_header_from_an_unlisted_address_is_refused_with_its_cause(mesh, version, scheme, port):
    host = mesh["a"]
    keys = 'trusted = ["192.0.2.1"]\nproxy_protocol = true\n'
    configure(host, mesh.pebble.keys_for(host), keys)
    host.write("/etc/starling/conf.d/single.toml", f'[[ingress]]\naddress = "0.0.0.0:81"\nsource = "public"\nservice = "web.shop"\n{keys}')
    host.run("starling", "reload")
    start_haproxy(mesh, "mode tcp", "bind :80", "bind :443", f"server a {host.address}:{port} {version}")

    def refusals():
        lines = host.run("curl", "--fail", "http://127.0.0.1:4191/metrics").splitlines()
        return sum(int(line.split()[-1]) for line in lines if "unexpected-proxy-protocol" in line)

    before = refusals()
    if scheme == "http":
        until("the error names the cause", lambda: "PROXY protocol header" in client_of(mesh, mesh.balancer, scheme))
    else:
        until("it is counted", lambda: client_of(mesh, mesh.balancer, scheme) == "" and refusals() > before)

    problem = host.problems("ingress")
    assert f"from {mesh.balancer.address}" in problem and "not in trusted" in problem


def test_only_an_ingress_with_hosts_serves_claimed_names(mesh):
    host = mesh["a"]
    ingress = '[[ingress]]\naddress = "0.0.0.0:80"\nsource = "public"\nroute = [{ host = "old.example.com", service = "web.shop" }]\n'

    for keys, served in [("", False), ('hosts = { "*.example.com" = "shop" }', True), ("", False)]:
        host.write("/etc/starling/conf.d/ingress.toml", ingress + keys)
        host.run("starling", "reload")

        assert mesh.pebble.curl(host, "http://old.example.com/").stdout == "old.example.com http"
        if served:
            until("the claim is served", lambda: mesh.pebble.curl(host, f"http://{SHOP}/").stdout == f"{SHOP} http")
        else:
            assert json.loads(mesh.pebble.curl(host, f"http://{SHOP}/").stdout)["error"] == "no-route"
