"""Which containers get a home, and what a declared home does to the others, with both engines. Each test has its own service."""

import json

import pytest
from container_hosts import add_host, engine_path, instances, start_agent, start_connector
from engines import IMAGE, Docker, Podman
from mesh import Mesh
from testnet import CommandFailed, until

ENABLED = {"enable": "true"}
NETWORK = "shop_default"
CLIENT = "shop-client-1"
# No database is known by this number.
PORT = 2999


@pytest.fixture(scope="module", params=[Docker, Podman])
def mesh(request, tmp_path_factory):
    search_path = engine_path()
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.engines = [add_host(mesh, name, request.param, search_path, ["shop/*", "blog/*"]) for name in "ab"]
        try:
            for engine in mesh.engines:
                engine.run("network", "create", NETWORK)
                engine.start_service("client.shop", ENABLED, NETWORK, "--stop-timeout=0", script="exec sleep 3600")
            yield mesh
        finally:
            for engine in mesh.engines:
                engine.remove_all()


def store_script(text):
    """A server that does not speak HTTP. It responds to a line with `text`."""
    return f"exec nc -ll -p {PORT} -e sh -c 'read line; echo {text}'"


def start_store(engine, name, *options, text=None, **labels):
    """It has a named volume, and responds with the name of its host."""
    options = [f"--expose={PORT}", f"--volume={name}:/data", "--stop-timeout=0", *options]
    engine.start_service(f"{name}.shop", ENABLED | labels, NETWORK, *options, script=store_script(text or engine.host.name))


def responses(engine, server, count=20):
    """A failed call has an empty response."""
    script = f"for i in $(seq {count}); do echo \"<$(printf '\\001\\n' | timeout 20 nc {server} {PORT} 2>/dev/null)>\"; done"
    return {line.strip("<>") for line in engine.run("exec", CLIENT, "sh", "-c", script).split()}


def expect(engine, server, *texts):
    count = 20 if len(texts) > 1 else 2
    until(f"{engine.host.name} gets {texts} from {server}", lambda: responses(engine, server, count) == set(texts))


def wait_for_instances(mesh, service, count):
    for engine in mesh.engines:
        engine.host.wait_for_endpoints(service, count)


def declare(mesh, service, *arguments):
    mesh["b"].run("starling", "home", service, *arguments, "--dir", mesh.ca)


def problems(host, service):
    return [line for line in host.problems("databases").splitlines() if line.startswith(service)]


def undeclared(host):
    reports = json.loads(host.attempt("starling", "check", "--production", "-o", "json").stdout)
    return {report["found"].split()[0]: report["state"] for report in reports if report["check"] == "homes"}


def test_second_store_at_any_port_is_held_until_it_may_serve_anywhere(mesh):
    a, b = mesh.engines
    start_store(a, "zk")
    expect(b, "zk.shop.mesh", "a")

    start_store(b, "zk")
    expect(b, "zk", "b")
    for engine in a, b:
        until("check names the hold", lambda host=engine.host: "lives on a (first seen); b is held" in "".join(problems(host, "zk.shop")))
        assert responses(engine, "zk.shop.mesh") == {"a"}
    assert undeclared(a.host)["zk.shop"] == "warning"

    declare(mesh, "zk.shop", "--anywhere")
    for engine in a, b:
        expect(engine, "zk.shop.mesh", "a", "b")
        until("no warning is left", lambda host=engine.host: not problems(host, "zk.shop") and "zk.shop" not in undeclared(host))


def test_replicated_stores_share_their_calls(mesh):
    a, b = mesh.engines
    start_store(a, "ring", replicated="true")
    expect(b, "ring.shop.mesh", "a")

    start_store(b, "ring", replicated="true")
    expect(b, "ring.shop.mesh", "a", "b")
    assert not problems(b.host, "ring.shop")
    assert "ring.shop" not in undeclared(b.host)


def test_cache_with_an_anonymous_volume_needs_a_command_after_its_move(mesh):
    a, b = mesh.engines

    def compose(engine, text, *arguments):
        labels = {"starling.enable": "true", "starling.protocol": "tcp", "starling.private": "false"}
        cache = {"image": IMAGE, "command": ["sh", "-c", store_script(text)], "expose": [PORT], "labels": labels, "stop_grace_period": "0s"}
        cache |= {"volumes": ["/data"], "tmpfs": ["/scratch"]}
        engine.host.write("/run/compose.yaml", json.dumps({"name": "blog", "services": {"cache": cache}}))
        engine.host.run("docker-compose", "--file=/run/compose.yaml", *arguments)

    # The second container inherits the volume of the first.
    for text in "first", "recreated":
        compose(a, text, "up", "--detach")
        expect(b, "cache.blog.mesh", text)

    compose(a, "recreated", "down")
    compose(b, "moved", "up", "--detach")
    until("check names the hold", lambda: "which is down; b is held" in "".join(problems(a.host, "cache.blog")))
    declare(mesh, "cache.blog", "b")
    expect(a, "cache.blog.mesh", "moved")
    assert not problems(a.host, "cache.blog")


def test_compose_name_leads_to_the_home_only_while_no_copy_runs(mesh):
    a, b = mesh.engines
    start_store(a, "db", protocol="tcp")
    expect(b, "db", "a")
    start_store(b, "db", protocol="tcp")
    start_store(a, "db-restore", text="restore", service="db.shop", protocol="tcp")
    expect(a, "db-restore", "restore")
    until("the new copy is known", lambda: "shop-db-1-b" in instances(b.host, "db.shop"))

    declare(mesh, "db.shop", "b")
    expect(a, "db.shop.mesh", "b")
    assert responses(a, "db", 2) | responses(a, "db-restore", 2) == {""}

    a.run("stop", "shop-db-restore-1", "shop-db-1")
    expect(a, "db", "b")
    assert responses(a, "db-restore", 1) == {""}

    a.start_container("proxy", {}, f"--network={NETWORK}", "--network-alias=db", script=store_script("unlabelled"))
    expect(a, "db", "unlabelled")
    a.remove("proxy")
    expect(a, "db", "b")

    a.remove("shop-db-1")
    start_store(a, "db", protocol="typo")
    until("check names the label", lambda: "starling.protocol" in a.host.problems("containers"))
    expect(a, "db", "")
    a.remove("shop-db-1", "shop-db-restore-1")


def test_copy_that_was_stopped_at_the_declaration_is_shut_without_the_agent(mesh):
    a, b = mesh.engines

    def is_published():
        return b.host.attempt("busybox", "nc", "-w", "5", a.host.address, "9000", stdin="\n").stdout.strip() == "a"

    start_store(a, "queue", f"--publish=9000:{PORT}", protocol="tcp")
    until("its port is open", is_published)
    a.run("stop", "shop-queue-1")

    start_store(b, "queue", protocol="tcp")
    until("the new copy is known", lambda: "shop-queue-1-b" in instances(b.host, "queue.shop"))
    declare(mesh, "queue.shop", "b")
    until("the connector has stored that", lambda: "queue.shop" in a.host.path("/var/lib/starling-containers/shut-ports.json").read_text(), OSError)

    # As after a reboot with a mistake in the configuration.
    a.host.stop("agent")
    a.host.stop("connector")
    a.run("start", "shop-queue-1")
    until("nothing shuts the port yet", is_published)
    start_connector(a.host)
    try:
        until("the port is shut", lambda: not is_published())
    finally:
        start_agent(a.host)

    # As after a reboot at which only the connector does not start.
    a.host.stop("connector")
    a.host.run("rm", "-r", "/run/starling-containers")
    try:
        until("check warns", lambda: "the connector has not started" in a.host.problems("containers"))
    finally:
        start_connector(a.host)

    until("the old copy is offered", lambda: "shop-queue-1-a" in instances(b.host, "queue.shop"))
    assert not is_published()
    declare(mesh, "queue.shop", "a")
    until("the port is open again", is_published)


def start_site(engine, name, *options, **labels):
    script = f"mkdir /www; echo {engine.host.name} >/www/index.html; exec httpd -f -p 8080 -h /www"
    engine.start_service(f"{name}.shop", ENABLED | labels, NETWORK, "--expose=8080", "--stop-timeout=0", *options, script=script)


def responders(engine, service):
    return set(engine.run("exec", CLIENT, "sh", "-c", f"for i in $(seq 20); do wget -q -O - http://{service}.mesh:8080/; done").split())


def remove_stores(engine):
    """A held copy of an earlier test would hold the sites beside it."""
    names = engine.run("ps", "--all", "--format={{.Names}}").split()
    if stores := [name for name in names if name != CLIENT]:
        engine.remove(*stores)


def test_site_beside_a_held_copy_gets_no_calls_until_the_copy_is_removed(mesh):
    a, b = mesh.engines
    for engine in a, b:
        remove_stores(engine)
        start_site(engine, "web")
    start_store(a, "orders")
    expect(b, "orders.shop.mesh", "a")
    until("both sites serve", lambda: responders(b, "web.shop") == {"a", "b"}, CommandFailed)

    # A declaration of the site itself does not release it.
    declare(mesh, "web.shop", "--anywhere")
    start_store(b, "orders")
    until("check names the site", lambda: "the containers of web.shop beside it get no mesh calls" in "".join(problems(a.host, "orders.shop")))
    assert responders(a, "web.shop") | responders(b, "web.shop") == {"a"}
    assert b.get(CLIENT, "http://web:8080/").strip() == "b"

    b.remove("shop-orders-1")
    until("both sites serve again", lambda: responders(b, "web.shop") == {"a", "b"}, CommandFailed)


def test_second_http_store_gets_no_request_until_it_is_replicated(mesh):
    a, b = mesh.engines
    start_site(a, "wiki", "--volume=pages:/pages")
    wait_for_instances(mesh, "wiki.shop", 1)

    start_site(b, "wiki", "--volume=pages:/pages")
    until("check names the label", lambda: any("starling.replicated=true" in finding["hint"] for finding in a.host.findings("databases")))
    assert responders(b, "wiki.shop") == {"a"}

    b.remove("shop-wiki-1")
    start_site(b, "wiki", "--volume=pages:/pages", replicated="true")
    until("both instances serve", lambda: responders(b, "wiki.shop") == {"a", "b"}, CommandFailed)
