"""The label makes a Compose project neither less safe nor less available. The tests build on each other."""

import sys

import pytest
from container_hosts import add_host, engine_path, instances, start_agent, start_connector
from engines import Docker, Podman
from mesh import Mesh
from testnet import until

ENABLED = {"enable": "true"}
OPEN = ENABLED | {"private": "false"}
EXPOSED = "--expose=8080"
FRONT = "shop_default"
# The DNS server of the LAN. It knows no name, and says so at once.
NO_SUCH_NAME = """
import socket, sys
server = socket.socket(type=socket.SOCK_DGRAM); server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(2000)
    server.sendto(query[:2] + b"\\x81\\x83" + query[4:], client)
"""


def server(text):
    return f"mkdir -p /www; echo {text} >/www/index.html; exec httpd -f -p 8080 -h /www"


def allow(mesh, service, caller):
    name, namespace = service.split(".")
    spec = f"{{ services: [{name}], rules: [{{ from: [{{ service: {caller} }}] }}] }}"
    policy = f"apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: {{ name: {name}, namespace: {namespace} }}\nspec: {spec}"
    mesh["a"].run("starling", "apply", "-f", "-", "--dir", mesh.ca, stdin=policy)


def expect(engine, container, host, text):
    until(f"{container} gets {text} from {host}", lambda: text in engine.get(container, f"http://{host}:8080/"))


@pytest.fixture(scope="module", params=[Docker, Podman])
def mesh(request, tmp_path_factory):
    search_path = engine_path()
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.engines = [add_host(mesh, name, request.param, search_path, ["shop/*", "blog/*"]) for name in "ab"]
        try:
            mesh.switch.start("dns", sys.executable, "-c", NO_SUCH_NAME, mesh.switch.address)
            for engine in mesh.engines:
                engine.run("network", "create", FRONT)
            yield mesh
        finally:
            for engine in mesh.engines:
                engine.remove_all()


def test_compose_name_reaches_another_host(mesh):
    a, b = mesh.engines
    a.start_service("main_db.shop", ENABLED, FRONT, EXPOSED, "--volume=data:/data", script=server("real"))
    b.start_service("app.shop", ENABLED, FRONT, script="exec sleep 3600")

    expect(b, "shop-app-1", "main_db", "real")
    assert any("shop-app-1 (it exposes no port)" in report["found"] for report in b.host.findings("containers"))


def test_first_lookup_of_a_container_finds_the_name_of_another_host(mesh):
    b = mesh.engines[1]
    for host in ("main_db", "main-db.shop.mesh"):
        job = f"wget -q -O - http://{host}:8080/ 2>&1 || true"
        b.create_service("once.shop", ENABLED, FRONT, script=job)
        # Compose also creates a container before it starts it.
        until("the host holds the lookups", lambda: "drop" in b.host.attempt("nft", "list table inet starling-held").stdout)
        assert b.run("start", "--attach", "shop-once-1") == "real"
        b.remove("shop-once-1")
        until("it holds none", lambda: "starling-held" not in b.host.run("nft", "list tables"))


def test_sibling_keeps_its_name_without_the_label_and_while_it_is_stopped(mesh):
    b = mesh.engines[1]
    b.start_container("local", {}, f"--network={FRONT}", "--network-alias=main_db", script=server("local"))
    expect(b, "shop-app-1", "main_db", "local")

    b.run("kill", "local")
    # The next name shows that the agent has updated the rules since.
    mesh.engines[0].start_service("cache.shop", ENABLED, FRONT, EXPOSED, script=server("cached"))
    expect(b, "shop-app-1", "cache", "cached")
    assert "real" not in b.get("shop-app-1", "http://main_db:8080/")

    b.remove("local")
    expect(b, "shop-app-1", "main_db", "real")


def test_second_tcp_database_gets_no_calls_until_it_is_declared_a_replica(mesh):
    a, b = mesh.engines
    labels = ENABLED | {"protocol": "tcp"}

    def start(engine, text, **further):
        engine.start_service("store.shop", labels | further, FRONT, EXPOSED, "--volume=store:/data", script=server(text))

    def responses():
        return {b.get("shop-app-1", "http://store.shop.mesh:8080/").strip() for _ in range(20)}

    start(a, "real")
    expect(b, "shop-app-1", "store.shop.mesh", "real")

    # A stop does not make way for another database.
    a.remove("shop-store-1")
    until("the instance has left", lambda: "store" not in b.host.run("starling", "services"))
    start(b, "empty")
    until("check fails", lambda: "which is down; b is held" in a.host.problems("databases"))
    start(a, "real")
    expect(b, "shop-app-1", "store.shop.mesh", "real")
    expect(b, "shop-app-1", "store", "empty")
    assert responses() == {"real"}

    b.remove("shop-store-1")
    start(b, "copy", replicated="true")
    until("both get calls", lambda: responses() == {"real", "copy"})

    b.remove("shop-store-1")
    start(b, "kept")
    until("it needs the label only once", lambda: responses() == {"real", "kept"})
    for engine in a, b:
        engine.remove("shop-store-1")


def test_internal_network_stays_private_to_its_project_until_a_policy_allows_more(mesh):
    a, b = mesh.engines
    a.run("network", "create", "--internal", "shop_back")
    a.start_service("sessions.shop", ENABLED, "shop_back", EXPOSED, script=server("secret"))
    b.run("network", "create", "--internal", "shop_back")
    b.run("network", "connect", "shop_back", "shop-app-1")
    b.start_service("web.blog", OPEN, FRONT, EXPOSED, script=server("posts"))

    expect(b, "shop-app-1", "sessions.shop.mesh", "secret")
    expect(a, "shop-sessions-1", "cache.shop.mesh", "403")
    expect(b, "blog-web-1", "sessions.shop.mesh", "403")
    expect(a, "shop-sessions-1", "web.blog.mesh", "403")
    assert "is private to its namespace" in a.host.run("curl", "--silent", "--data", "x", "http://sessions.shop.mesh:8080/")
    assert "private" in b.host.attempt("starling", "why", "sessions.shop", "--from", "web.blog").stdout

    allow(mesh, "sessions.shop", "web.blog")
    allow(mesh, "web.blog", "sessions.shop")
    expect(b, "blog-web-1", "sessions.shop.mesh", "secret")
    expect(a, "shop-sessions-1", "web.blog.mesh", "posts")


def test_container_is_private_to_its_project_by_default(mesh):
    a, b = mesh.engines
    b.run("network", "create", "blog_default")
    b.start_service("stranger.blog", ENABLED, "blog_default", script="exec sleep 3600")

    expect(b, "shop-app-1", "cache.shop.mesh", "cached")
    expect(b, "blog-stranger-1", "cache.shop.mesh", "403")
    assert "starling.private" in a.host.run("curl", "--silent", "http://cache.shop.mesh:8080/")


def test_container_of_another_project_in_the_same_network_keeps_its_access(mesh):
    """A reverse proxy that several projects share."""
    a, b = mesh.engines
    for engine in a, b:
        engine.start_service("proxy.blog", ENABLED, FRONT, script="exec sleep 3600")

    expect(a, "blog-proxy-1", "cache.shop.mesh", "cached")
    expect(a, "blog-proxy-1", "cache", "cached")
    expect(b, "blog-proxy-1", "cache.shop.mesh", "403")


def test_separate_networks_of_a_project_stay_separate(mesh):
    a, b = mesh.engines
    for engine in a, b:
        engine.run("network", "create", "shop_data")
    a.start_service("vault.shop", ENABLED, "shop_data", EXPOSED, script=server("vault"))
    expect(b, "shop-app-1", "vault.shop.mesh", "403")

    request = r"printf 'GET / HTTP/1.0\r\n\r\n'; sleep 2"
    assert "share no network" in b.run("exec", "shop-app-1", "sh", "-c", f"({request}) | nc vault.shop.mesh 8080")

    b.run("network", "connect", "shop_data", "shop-app-1")
    expect(b, "shop-app-1", "vault.shop.mesh", "vault")


# Podman has no such option.
@pytest.mark.parametrize("mesh", [Docker], indirect=True)
def test_network_without_calls_between_containers_stays_so(mesh):
    a = mesh.engines[0]
    a.run("network", "create", "--opt=com.docker.network.bridge.enable_icc=false", "shop_apart")
    a.start_service("tenant.shop", ENABLED, "shop_apart", EXPOSED, script=server("tenant"))
    a.start_service("status.shop", OPEN, FRONT, EXPOSED, script=server("open"))
    expect(a, "shop-tenant-1", "status.shop.mesh", "open")
    expect(a, "shop-tenant-1", "cache.shop.mesh", "403")
    assert instances(a.host, "tenant.shop") == {}
    until("check names the cause", lambda: any("enable_icc=false" in report["found"] for report in a.host.findings("containers")))


def test_port_probe_of_a_sibling_fails_until_it_listens(mesh):
    a = mesh.engines[0]
    a.start_service("late.shop", ENABLED, FRONT, EXPOSED, script=f"until [ -e /go ]; do sleep 0.1; done; {server('late')}")
    until("the mesh knows it", lambda: instances(a.host, "late.shop"))
    expect(a, "shop-late-1", "cache.shop.mesh", "cached")

    assert "refused" in a.get("shop-cache-1", "http://late:8080/")
    a.run("exec", "shop-late-1", "touch", "/go")
    expect(a, "shop-cache-1", "late", "late")


def test_first_call_of_a_container_works(mesh):
    a = mesh.engines[0]
    a.start_service("ledger.shop", ENABLED, FRONT, EXPOSED, "--publish=9000:8080", script=server("ledger"))
    allow(mesh, "ledger.shop", "job")
    expect(a, "shop-cache-1", "ledger", "403")

    calls = "for host in ledger ledger.shop.mesh; do wget -q -O - http://$host:8080/ 2>&1 & done; wait"
    for _ in range(3):
        assert a.start_service("job.shop", ENABLED, FRONT, script=calls, detach=False).split() == ["ledger", "ledger"]


def test_sibling_that_restarts_without_the_connector_is_reached(mesh):
    a = mesh.engines[0]
    a.host.stop("connector")
    a.run("restart", "--time=0", "shop-cache-1")
    until("the agent has withdrawn it", lambda: not instances(a.host, "cache.shop"))
    expect(a, "shop-late-1", "cache", "cached")

    start_connector(a.host)
    expect(a, "shop-late-1", "cache.shop.mesh", "cached")
    expect(a, "shop-cache-1", "late.shop.mesh", "late")


def test_siblings_keep_talking_without_the_agent_and_protected_ports_stay_shut(mesh):
    a, b = mesh.engines

    def is_published():
        return b.host.attempt("curl", "--max-time", "5", f"http://{a.host.address}:9000/").returncode == 0

    def has_rules():
        pid = a.inspect("shop-ledger-1")["State"]["Pid"]
        return a.host.attempt("nsenter", f"--target={pid}", "--net", "nft", "list table inet starling-pod").returncode == 0

    a.host.stop("agent")
    expect(a, "shop-late-1", "cache", "cached")

    # As after a reboot with a mistake in the configuration.
    a.host.stop("connector")
    a.remove("shop-ledger-1")
    a.start_service("ledger.shop", ENABLED, FRONT, EXPOSED, "--publish=9000:8080", script=server("ledger"))
    until("nothing protects it yet", is_published)
    start_connector(a.host)
    until("it has its rules", has_rules)
    assert not is_published()
    assert a.get("shop-late-1", "http://cache:8080/") == "cached"

    start_agent(a.host)
    expect(a, "shop-late-1", "ledger", "403")
    expect(a, "shop-late-1", "cache.shop.mesh", "cached")

    a.remove("shop-ledger-1")
    a.start_service("ledger.shop", ENABLED | {"protocol": "typo"}, FRONT, EXPOSED, "--publish=9000:8080", script=server("ledger"))
    until("a wrong label opens no port", has_rules)
    assert not is_published()
