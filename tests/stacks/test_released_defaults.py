"""Beside an agent of the previous release, `validate --restart` lists the calls that the new defaults would refuse."""

import json

import pytest
import web
from container_hosts import add_host, engine_path, start_agent, start_connector
from engines import Docker
from mesh import STARLING, Mesh
from testnet import until
from testnet.installing import install_packages
from testnet.releases import PREVIOUS, released

SERVER = "mkdir /www; echo served >/www/index.html; exec httpd -f -p 8080 -h /www"
CONFIGURATION = """
[[service]]
name = "web"
address = "127.0.0.1:8080"
port = 80
{service}

[[ingress]]
address = "0.0.0.0:8000"
service = "web"
trusted = ["192.0.2.1"]
{ingress}

{proxy}
"""
PROXY = ["--noproxy", "", "--proxy", "127.0.0.1:4140"]


@pytest.fixture
def mesh(tmp_path):
    install_packages("nginx")
    search_path = engine_path()
    with Mesh(tmp_path, ca_binary=released(PREVIOUS)) as mesh:
        mesh.search_path = search_path
        yield mesh


def hints(host):
    result = host.attempt(STARLING, "validate", "--restart", "-o", "json")
    problems = json.loads(result.stdout)["problems"]

    assert (result.returncode != 0) == bool(problems), result
    return [problem["hint"] for problem in problems]


def assert_hints(host, *expected):
    found = hints(host)
    assert len(found) == len(expected) and all(any(line in hint for hint in found) for line in expected), found


def test_suggested_lines_work_in_both_releases_and_keep_the_calls(mesh):
    host = mesh.add("a", ["web", "api"], binary=mesh.ca_binary)
    web.start_nginx(host, "served", 8080)
    host.write("/etc/starling/conf.d/web.toml", CONFIGURATION.format(service="", ingress="", proxy=""))
    host.start_agent()
    host.run("starling", "register", "api", "--address", "127.0.0.1:8080", "--source-address", "127.0.0.6")

    def call(*options):
        until("the call succeeds", lambda: "served" in host.attempt("curl", "--silent", *options).stdout)

    source, identity, headers = 'source_address = "per-node"', 'source = "web"', 'trusted_headers = ["X-Forwarded-For", "X-Forwarded-Proto"]'
    registration = "--source-address 127.0.0.1"
    assert_hints(host, f"write {source},", identity, headers, registration)

    call(*PROXY, "http://web.mesh/")
    proxy = 'http = "127.0.0.1:4140"'
    assert_hints(host, f"write {source},", identity, headers, registration, proxy)

    host.write("/etc/starling/conf.d/web.toml", CONFIGURATION.format(service=source, ingress=f"{identity}\n{headers}", proxy=f"[proxy]\n{proxy}"))
    assert_hints(host, "`starling capture install`", registration)

    host.run("starling", "capture", "install")
    host.run("starling", "reload")
    host.run("starling", "register", "api", "--address", "127.0.0.1:8080", *registration.split())
    assert hints(host) == []

    host.stop("agent")
    host.start_program(STARLING)
    for options in [*PROXY, "http://web.mesh/"], ["http://api.mesh:8080/"], ["http://127.0.0.1:8000/"]:
        call(*options)


def test_program_with_a_proxy_variable_is_named(mesh):
    host = mesh.add("a", ["web"], binary=mesh.ca_binary)
    host.start_agent()
    host.start("job", "env", "ALL_PROXY=socks5h://localhost:4141", "sleep", "600")

    until("it is listed", lambda: hints(host) == ['write socks5 = "127.0.0.1:4141" in [proxy]'])
    assert "sleep (process" in host.attempt(STARLING, "validate", "--restart").stderr


def test_call_that_another_name_of_its_port_would_deny_is_listed_until_a_rule_allows_it(mesh):
    host = mesh.add("a", ["web", "staging/*", "job"], binary=mesh.ca_binary)
    web.start_nginx(host, "served", 8080)
    services = "".join(f'[[service]]\nname = "{name}"\naddress = "127.0.0.1:8080"\nsource_address = "127.0.0.1"\n' for name in ("web", "web.staging"))
    host.write("/etc/starling/conf.d/web.toml", services + '[[listener]]\naddress = "127.0.0.1:9000"\nservice = "web.staging"\nsource = "job"\n')
    host.start_agent()

    def allow(*callers):
        spec = {"services": ["web"], "rules": [{"from": [{"service": caller}]} for caller in callers]}
        policy = {"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": "web"}, "spec": spec}
        host.run("starling", "apply", "-f", "-", "--dir", mesh.ca, stdin=json.dumps(policy))

    allow("front")
    until("the call succeeds", lambda: "served" in host.attempt("curl", "--silent", "http://127.0.0.1:9000/").stdout)
    until("it is listed", lambda: "{ from: [{ service: job.default }] }" in host.attempt(STARLING, "validate", "--restart").stderr)

    allow("front", "job.default")
    assert hints(host) == []


def test_recent_calls_of_containers_are_listed_until_they_are_permitted(mesh):
    engine = add_host(mesh, "a", Docker, mesh.search_path, binary=mesh.ca_binary)
    host = engine.host
    for network in "shop_front", "shop_back":
        engine.run("network", "create", network)

    def start(name, network, **labels):
        engine.start_service(f"{name}.shop", {"enable": "true", **labels}, network, "--expose=8080", script=SERVER)
        host.wait_for_endpoints(f"{name}.shop", ready=1)

    def call():
        until("the host calls web", lambda: "served" in host.attempt("curl", "--silent", "http://web.shop.mesh:8080/").stdout)
        until("web calls db", lambda: "served" in engine.get("shop-web-1", "http://db.shop.mesh:8080/"))

    try:
        start("web", "shop_front")
        start("db", "shop_back")
        assert hints(host) == []

        call()
        until("both calls are listed", lambda: len(hints(host)) == 2)
        assert_hints(host, 'web.shop the label starling.private: "false"', "add a network of db.shop to `networks` of web.shop")

        engine.remove("shop-web-1")
        start("web", "shop_front", private="false")
        engine.run("network", "connect", "shop_back", "shop-web-1")
        until("none is listed", lambda: hints(host) == [])

        host.stop("agent")
        host.stop("connector")
        host.install_program(STARLING)
        host.run("starling", "capture", "install")
        start_connector(host)
        start_agent(host)
        call()
    finally:
        engine.remove_all()


def test_upgrade_keeps_the_holds_and_names_the_containers_that_it_withdraws(mesh):
    a, b = engines = [add_host(mesh, name, Docker, mesh.search_path, ["shop/*", "docs/*", "cache"], mesh.ca_binary) for name in "ab"]
    labels = {"enable": "true", "private": "false"}

    def states(service):
        endpoints = json.loads(a.host.attempt("starling", "endpoints", service, "-o", "json").stdout or "[]")
        return {endpoint["node"]: "held" if "starling.mesh/held" in endpoint["labels"] else endpoint["state"] for endpoint in endpoints}

    try:
        for engine, state in (a, {"a": "ready"}), (b, {"a": "ready", "b": "held"}):
            for network in "shop_default", "docs_default":
                engine.run("network", "create", network)
            engine.start_service("db.shop", labels | {"protocol": "tcp"}, "shop_default", "--expose=8080", "--volume=db:/data", script=SERVER)
            engine.start_service("web.shop", labels, "shop_default", "--expose=8080", script=SERVER)
            engine.start_service("wiki.docs", labels, "docs_default", "--expose=8080", "--volume=wiki:/data", script=SERVER)
            engine.host.run("starling", "register", "cache", "--address=127.0.0.1:11211", "--protocol=tcp", "--source-address=127.0.0.1")
            engine.host.start("cache", "nc", "-kl", "127.0.0.1", "11211")
            until("the first database is the home", lambda state=state: states("db.shop") == state)
        b.host.wait_for_endpoints("wiki.docs", 2)

        assert hints(a.host) == []
        report = b.host.attempt(STARLING, "validate", "--restart")
        assert report.returncode == 1 and "containers of web.shop would get no mesh calls" in report.stderr, report
        assert all(f"{service} keeps serving from a, b" in report.stderr for service in ("wiki.docs", "cache")), report

        for engine in engines:
            engine.host.stop("agent")
            engine.host.stop("connector")
            engine.host.install_program(STARLING)
            engine.host.run("starling", "capture", "install")
            start_connector(engine.host)
            start_agent(engine.host)

        expected = {"db.shop": "held", "web.shop": "held", "wiki.docs": "ready", "cache": "ready"}
        until("only the database and its caller are held", lambda: all(states(name) == {"a": "ready", "b": state} for name, state in expected.items()))
    finally:
        for engine in engines:
            engine.remove_all()
