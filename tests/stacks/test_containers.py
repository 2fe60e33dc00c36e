"""The application of examples/compose on two hosts. The tests build on each other."""

import contextlib
import re
import signal
from datetime import datetime

import pytest
from container_hosts import add_host, engine_path, instances, start_agent, start_connector
from engines import COMPOSE_FILE, Docker, Podman
from mesh import Mesh
from testnet import CommandFailed, Repeating, until

ORDERS = "http://orders.shop.mesh/"
NETWORK = "--network=shop_default"
SERVER = "mkdir /www; hostname >/www/index.html; exec httpd -f -p 8080 -h /www"
ENABLED = {"enable": "true"}
OPEN = ENABLED | {"private": "false"}
# Seconds. The guide promises two; the rest is for busy machines.
REPAIR_TIMEOUT = 30
IMITATE_AGENT = "s = socket.socket(); s.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 255); s.connect((sys.argv[1], 8080))"

only_podman = pytest.mark.parametrize("mesh", [Podman], indirect=True)


@pytest.fixture(scope="module", params=[Podman, Docker])
def mesh(request, tmp_path_factory):
    search_path = engine_path()
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.engines = [add_host(mesh, name, request.param, search_path) for name in "ab"]
        try:
            yield mesh
        finally:
            for engine in mesh.engines:
                engine.remove_all()


def problems(host):
    return host.problems("containers")


def wait_for_capture(engine, container):
    until(f"{container} calls the mesh", lambda: not engine.get(container, ORDERS).startswith("wget"))


def responders(engine, container="shop-web-1"):
    return set(engine.run("exec", container, "sh", "-c", f"for i in $(seq 30); do wget -q -O - {ORDERS}; done").split())


def failure_on(host, statements, argument):
    """The error of Python statements that must fail."""
    with pytest.raises(CommandFailed) as failure:
        host.run("python3", "-c", f"import socket, sys, urllib.request; {statements}", argument)
    return str(failure.value)


@contextlib.contextmanager
def load(mesh):
    """Requests from a container of each host, none of which may fail. The result waits for further ones."""
    script = f"for i in $(seq 10); do wget -q -O - {ORDERS}; done 2>&1; true"
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(Repeating(lambda e=e: e.run("exec", "shop-web-1", "sh", "-c", script), 0.01)) for e in mesh.engines]

        def next_responses():
            return {line for client in clients for result in client.next_results(2) for line in result.splitlines()}

        next_responses()
        yield next_responses
        next_responses()

    lines = [line for client in clients for result in client.results for line in result.splitlines()]
    assert [line for line in lines if not line.isalnum()] == []
    print(f"0 of {len(lines)} requests failed")


def test_containers_of_two_hosts_call_each_other_without_published_ports(mesh):
    for engine in mesh.engines:
        engine.compose("up", "--detach")
    for engine in mesh.engines:
        engine.host.wait_for_endpoints("orders.shop", 2)

    servers = {engine.hostname("shop-orders-1") for engine in mesh.engines}
    for engine in mesh.engines:
        wait_for_capture(engine, "shop-web-1")
        until("both instances serve", lambda engine=engine: responders(engine) == servers)
        assert "is private" in engine.host.run("curl", "--silent", ORDERS)
        assert problems(engine.host) == ""
    assert set(instances(mesh["a"], "orders.shop")) == {"shop-orders-1-a", "shop-orders-1-b"}


def test_output_is_in_the_logs(mesh):
    until("the first line is there", lambda: "orders is ready" in mesh["a"].run("starling", "logs", "orders.shop"))


def test_output_of_a_container_that_keeps_restarting_is_not_repeated(mesh):
    engine = mesh.engines[0]
    engine.start_container("crashing", {**ENABLED, "service": "crashing.shop"}, NETWORK, "--restart=always", script="echo run-$RANDOM-$RANDOM; sleep 0.6")

    def runs():
        return re.findall(r"run-\d+-\d+", mesh["a"].run("starling", "logs"))

    until("six runs are there", lambda: len(set(runs())) >= 6)
    engine.remove("crashing")
    found = runs()
    assert sorted(found) == sorted(set(found))


# Docker has only one mapping of users for all containers.
@only_podman
def test_container_with_a_user_namespace_calls_the_mesh(mesh):
    engine = mesh.engines[0]

    # Podman 4.3 may unmount /dev/shm of such a container in the wrong mount namespace, and then cannot remove it. So it gets none.
    options = ["--uidmap=0:100000:65536", "--gidmap=0:100000:65536", "--ipc=none"]
    engine.start_container("mapped", {**ENABLED, "service": "mapped.shop"}, NETWORK, *options)
    wait_for_capture(engine, "mapped")
    engine.remove("mapped")


def test_sibling_name_leads_to_that_container_through_the_mesh(mesh):
    engine = mesh.engines[0]
    assert {engine.get("shop-web-1", "http://orders:8080/") for _ in range(5)} == {engine.hostname("shop-orders-1")}
    until("the mesh has seen the calls", lambda: "web.shop" in mesh["a"].run("starling", "edges"))


def test_container_outside_the_mesh_never_reaches_itself(mesh):
    engine = mesh.engines[0]
    address = mesh["a"].run("getent", "hosts", "orders.shop.mesh").split()[0]
    engine.start_container("outsider", {}, NETWORK, "--publish=8080:8080", script=SERVER)
    until("it serves", lambda: engine.get("outsider", "http://127.0.0.1:8080/") == engine.hostname("outsider"))

    assert "refused" in engine.get("outsider", f"http://{address}:8080/")


def test_scaling_up_and_replacing_containers_fails_no_request(mesh):
    with load(mesh) as next_responses:
        for count, engine in enumerate(mesh.engines):
            engine.compose("up", "--detach", "--no-recreate", "--scale", "orders=2", "orders", START_DELAY=4, VERSION="v2")
            mesh["a"].wait_for_endpoints("orders.shop", 3)
            new = engine.hostname("shop-orders-2")
            until("the new version serves beside the old one", lambda new=new: new in next_responses())

            engine.run("stop", "shop-orders-1")
            engine.run("rm", "shop-orders-1")
            until("the old container is gone", lambda count=count: len(instances(mesh["a"], "orders.shop")) == 2 and f"shop-orders-1-{'ab'[count]}" not in instances(mesh["a"], "orders.shop"))


def test_restarts_of_agent_connector_and_engine_fail_no_request(mesh):
    with load(mesh) as next_responses:
        for engine in mesh.engines:
            engine.host.stop("agent")
            start_agent(engine.host)
            next_responses()

            engine.host.stop("connector")
            until("check names the connector", lambda host=engine.host: "connector does not respond" in problems(host))
            start_connector(engine.host)
            until("the connector is back", lambda host=engine.host: problems(host) == "")

        # Docker stops its containers.
        if engine.program == "podman":
            engine.host.stop("engine", signal.SIGKILL)
            engine.host.stop("connector")
            start_connector(engine.host)
            until("check names the engine", lambda: engine.socket in problems(engine.host))
            engine.host.stop("agent")
            start_agent(engine.host)
            mesh["a"].wait_for_endpoints("orders.shop", 2)
            next_responses()
            engine.start()
            until("the engine is back", lambda: problems(engine.host) == "")


def test_only_instance_serves_through_a_restart_of_its_agent(mesh):
    first, second = mesh.engines
    second.start_container("single", {**OPEN, "service": "single.shop", "port": "80:8080"}, NETWORK, script=SERVER)
    mesh["a"].wait_for_endpoints("single.shop", 1)

    with Repeating(lambda: first.get("shop-web-1", "http://single.shop.mesh/"), 0.01) as client:
        client.next_results(2)
        mesh["b"].stop("agent")
        start_agent(mesh["b"])
        client.next_results(5)
    assert set(client.results) == {second.hostname("single")}


def test_container_on_two_networks_is_reached_after_each_change(mesh):
    first, second = mesh.engines
    second.run("network", "create", "--internal", "back")

    for change in (["network", "connect", "back", "single"], ["restart", "--time=0", "single"], ["network", "disconnect", "shop_default", "single"]):
        second.run(*change)
        until(f"it serves after {change}", lambda: first.get("shop-web-1", "http://single.shop.mesh/") == second.hostname("single"))
        until("it calls the mesh", lambda: second.get("single", "http://single.shop.mesh/") == second.hostname("single"))


def test_container_killed_while_the_connector_is_down_leaves_no_endpoint(mesh):
    mesh["b"].stop("connector")
    mesh.engines[1].run("kill", "single")
    until("its endpoint is gone", lambda: instances(mesh["a"], "single.shop") == {})
    start_connector(mesh["b"])


def test_health_check_of_the_engine_decides_readiness(mesh):
    engine = mesh.engines[0]
    check = ["--health-cmd=test -e /ready", "--health-interval=1s", "--health-retries=1"]
    engine.start_container("slow", {**ENABLED, "service": "slow.shop"}, NETWORK, "--expose=8080", *check, script=SERVER)
    if engine.program == "podman":
        engine.host.attempt("podman", "healthcheck", "run", "slow")
    until("it has failed its check", lambda: instances(mesh["a"], "slow.shop") == {"slow-a": "unhealthy"})
    assert "HEALTHCHECK" in mesh["a"].run("starling", "why", "slow.shop")
    until("it serves as the only instance", lambda: engine.run("exec", "slow", "wget", "-q", "-O", "/dev/null", "http://slow.shop.mesh:8080/") == "", CommandFailed)

    engine.run("exec", "slow", "touch", "/ready")
    if engine.program == "podman":
        # Without systemd, nothing else runs it.
        engine.run("healthcheck", "run", "slow")
    mesh["a"].wait_for_endpoints("slow.shop", 1)


def test_container_is_starting_and_the_last_resort_until_its_check_passes(mesh):
    engine = mesh.engines[0]
    labels = {**ENABLED, "service": "patient.shop"}
    # It calls its own service through the mesh. Without systemd, Podman runs it only on request.
    check = ["--health-cmd=wget -q -O - http://patient.shop.mesh:8080/ && test -e /ready", "--health-interval=1s", "--health-start-period=5m"]

    def responders():
        return {engine.get("shop-web-1", "http://patient.shop.mesh:8080/") for _ in range(10)}

    def wait_until_starting():
        until("it serves", lambda: responders() == {engine.hostname("unchecked")})
        for host in mesh["a"], mesh["b"]:
            until("only its check is missing", lambda host=host: "HEALTHCHECK has not passed" in host.run("starling", "endpoints", "patient.shop"), CommandFailed)
            assert instances(host, "patient.shop") == {"unchecked-a": "starting"}

    engine.start_container("unchecked", labels, NETWORK, "--expose=8080", *check, script=SERVER)
    wait_until_starting()

    mesh["a"].stop("agent")
    start_agent(mesh["a"])
    wait_until_starting()

    engine.start_container("plain", labels, NETWORK, "--expose=8080", script=SERVER)
    until("the other one gets all calls", lambda: responders() == {engine.hostname("plain")})
    assert engine.get("shop-web-1", f"http://{engine.address('unchecked')}:8080/") == engine.hostname("unchecked")
    engine.remove("plain")
    wait_until_starting()

    engine.run("exec", "unchecked", "touch", "/ready")
    if engine.program == "podman":
        engine.run("healthcheck", "run", "unchecked")
    mesh["b"].wait_for_endpoints("patient.shop", 1)

    engine.run("exec", "unchecked", "rm", "/ready")
    engine.run("restart", "--time=0", "unchecked")
    wait_until_starting()
    engine.remove("unchecked")


def test_label_keeps_each_session_at_its_container(mesh):
    host = mesh["a"]
    labels = {**OPEN, "service": "cart.shop", "port": "80:8080", "split-by": "header:x-user,cookie:sid"}
    page = r'#!/bin/sh\n[ -n "$HTTP_COOKIE" ] || echo "Set-Cookie: sid=$RANDOM$$; Path=/"\necho\nhostname\n'
    script = f"mkdir -p /www/cgi-bin; printf '{page}' >/www/cgi-bin/cart; chmod +x /www/cgi-bin/cart; exec httpd -f -p 8080 -h /www"

    def responders(*options):
        return frozenset(host.run("curl", "-sf", *options, *["http://cart.shop.mesh/cgi-bin/cart"] * 20).split())

    for engine in mesh.engines:
        engine.start_container("cart", labels, NETWORK, script=script)
    host.wait_for_endpoints("cart.shop", 2)
    servers = {engine.hostname("cart") for engine in mesh.engines}
    until("requests without a session reach both", lambda: responders() == servers)

    one_each = {frozenset([server]) for server in servers}
    by_header = [("--header", f"x-user: {user}") for user in range(30)]
    assert {responders(*options) for options in by_header} == one_each
    # An empty name turns curl's cookies on.
    assert {responders("--cookie", "") for _ in range(10)} <= one_each

    # A container that has not passed its check takes no session from the others.
    mesh.engines[0].start_container("cart-new", labels, NETWORK, "--health-cmd=false", "--health-interval=5m", script=script)
    until("it listens", lambda: "HEALTHCHECK has not passed" in host.run("starling", "endpoints", "cart.shop"))
    assert {responders(*options) for options in by_header} == one_each

    mesh.engines[0].remove("cart", "cart-new")
    mesh.engines[1].remove("cart")


def test_wrong_container_affects_no_other_and_check_names_the_cause(mesh):
    engine = mesh.engines[0]
    wrong = {
        "starling.port": ({**ENABLED, "service": "typo.shop", "port": "eighty"}, NETWORK),
        "starling.split-by": ({**ENABLED, "service": "typo.shop", "split-by": "PHPSESSID"}, NETWORK),
        "certificate": ({**ENABLED, "service": "bank"}, NETWORK),
        "network of the host": ({**ENABLED, "service": "host.shop"}, "--network=host"),
        "shares a network namespace": ({**ENABLED, "service": "side.shop"}, "--network=container:slow"),
    }
    for number, (cause, (labels, network)) in enumerate(wrong.items()):
        engine.start_container(f"wrong-{number}", labels, network)
        until(f"check names {cause}", lambda number=number, cause=cause: any(f"wrong-{number}:" in line and cause in line for line in problems(mesh["a"]).splitlines()))
    assert engine.get("shop-web-1", ORDERS).isalnum()

    engine.remove(*(f"wrong-{number}" for number in range(len(wrong))))
    until("check has forgotten them", lambda: problems(mesh["a"]) == "")


@only_podman
def test_time_until_capture(mesh):
    """Prints the times that docs/reference/containers.md describes."""
    engine = mesh.engines[0]
    # The calls overlap, because one that begins too early may wait for a second.
    script = f"until [ -s /got ]; do wget -q -O - {ORDERS} >>/got 2>/dev/null & usleep 20000; done; echo captured; sleep 3600"
    times = []
    for number in range(5):
        engine.start_container(f"new-{number}", {**ENABLED, "service": "new.shop"}, NETWORK, script=script)
        line = until("its first call succeeds", lambda number=number: engine.run("logs", "--timestamps", f"new-{number}"))
        started = datetime.fromisoformat(engine.inspect(f"new-{number}")["State"]["StartedAt"])
        times.append(round((datetime.fromisoformat(line.split()[0]) - started).total_seconds(), 2))
    print(f"seconds from the start to the first response: {sorted(times)}")
    assert min(times) > 0


def test_policy_tells_two_containers_of_one_host_apart_and_shuts_the_port(mesh):
    engine = mesh.engines[0]
    host = engine.host
    address = engine.address("shop-orders-2")
    direct = f"http://{address}:8080/"
    policy = COMPOSE_FILE.with_name("policy.yaml")

    def planned():
        assert engine.get("outsider", direct).isalnum()
        return host.run("starling", "plan", "-f", policy)

    until("plan lists the direct caller", lambda: "direct tcp" in planned())
    host.run("starling", "apply", "-f", policy, "--dir", mesh.ca)
    assert (mesh.ca / "recovery.key").stat().st_mode & 0o777 == 0o600

    until("the port is shut", lambda: "refused" in engine.get("outsider", direct))
    assert "refused" in failure_on(host, "urllib.request.urlopen(sys.argv[1])", direct)
    assert "refused" in failure_on(host, IMITATE_AGENT, address)
    host.write("/etc/starling/conf.d/proxy.toml", 'proxy.http = "127.0.0.1:4140"')
    host.run("starling", "reload")
    assert host.run("curl", "--silent", "--noproxy", "", "--proxy", "127.0.0.1:4140", direct).startswith('{"error"')
    for url in (ORDERS, direct):
        assert engine.get("shop-web-1", url).isalnum()
        assert "403" in engine.get("slow", url)


@pytest.mark.parametrize("flushed", ["table inet starling-pod", "chain inet starling-pod input"], ids=["table", "chain"])
def test_flushed_rules_return_and_shut_the_port_again(mesh, flushed):
    engine = mesh.engines[0]
    direct = f"http://{engine.address('shop-orders-2')}:8080/"
    pid = engine.inspect("shop-orders-2")["State"]["Pid"]

    # The connector stands still, so that the open port can be seen.
    with engine.host.paused("connector"):
        engine.host.run("nsenter", f"--target={pid}", "--net", "nft", f"flush {flushed}")
        assert engine.get("outsider", direct) == engine.hostname("shop-orders-2")

    until("the port is shut again", lambda: "refused" in engine.get("outsider", direct), timeout=REPAIR_TIMEOUT)
    assert engine.get("shop-web-1", direct) == engine.hostname("shop-orders-2")
    until("the container's own calls meet the policy again", lambda: "403" in engine.get("shop-orders-2", ORDERS), timeout=REPAIR_TIMEOUT)


def test_port_stays_shut_without_the_connector_until_it_is_released(mesh):
    engine = mesh.engines[0]
    host = engine.host
    direct = f"http://{engine.address('shop-orders-2')}:8080/"

    host.stop("connector")
    host.run("nft", "delete table inet starling-containers")
    assert "refused" in engine.get("outsider", direct)
    assert "refused" in failure_on(host, "urllib.request.urlopen(sys.argv[1])", direct)
    assert engine.get("shop-web-1", direct).isalnum()

    host.run("starling", "containers", "--release")
    assert engine.get("outsider", direct).isalnum()
