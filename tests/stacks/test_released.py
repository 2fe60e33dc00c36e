"""The host `old` runs a released version, in a mesh whose other hosts use instances, ports and strict checks."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import web
from mesh import Mesh
from testnet import ROOT, run, until
from testnet.installing import INSTALL_TIMEOUT, install_packages

ADMIN_PORT = 9000
PROTOCOLS = ["http", "tcp"]
SERVICES = [f"{name}-{protocol}" for name in ("web", "db", "mixed") for protocol in PROTOCOLS]

pytestmark = pytest.mark.parametrize("protocol", PROTOCOLS)


def offer(host, service, port, *settings):
    """Offers a program under two names, one for each protocol."""
    for protocol in PROTOCOLS:
        lines = ["[[service]]", f'name = "{service}-{protocol}"', f'address = "127.0.0.1:{port}"', f'protocol = "{protocol}"', "port = 80", *settings]
        host.write(f"/etc/starling/conf.d/{service}-{protocol}-{port}.toml", "\n".join(lines).replace("PROTOCOL", protocol))


def responders(host, server):
    """The programs that respond to a burst of requests. None stands for a failure."""

    def call(_):
        try:
            status, body = web.request(host, f"http://{server}/")
        except web.ERRORS as error:
            print(server, error)
            return None

        if status != 200:
            print(server, status, body)
            return None
        return body

    with ThreadPoolExecutor(20) as executor:
        return set(executor.map(call, range(20)))


def assert_reaches_exactly(host, server, expected):
    seen = set()

    def has_seen_all():
        # On a busy machine, calls can time out while the nodes first connect.
        reached = responders(host, server)
        seen.update(reached - {None})
        assert seen <= expected
        return seen == expected and None not in reached

    until(f"{server} has reached {expected}", has_seen_all)


@pytest.fixture(scope="module", params=["8adf88c", "c3af714", "eefd3dbb"])
def mesh(request, tmp_path_factory):
    install_packages("nginx")
    released = run(ROOT / "tests/compat/released", request.param, timeout=INSTALL_TIMEOUT).strip()
    admin = f'ports.admin = {{ address = "127.0.0.1:{ADMIN_PORT}", protocol = "PROTOCOL" }}'

    with Mesh(tmp_path_factory.mktemp(request.param), ca_binary=released) as mesh:
        for name in "a", "b":
            host = mesh.add(name, SERVICES)
            web.start_nginx(host, f"{name}-admin", ADMIN_PORT)
            offer(host, "web", 8080, admin)
            offer(host, "mixed", 8080, admin)
            offer(host, "db", 8080, 'health = { http = "/primary", strict = true }')

        web.start_nginx(mesh["a"], "second", 8081)
        offer(mesh["a"], "web", 8081, 'instance = "second"')
        offer(mesh.add("old", SERVICES, binary=released), "mixed", 8080)

        for host in mesh.hosts.values():
            web.start_nginx(host, host.name, 8080)
            host.start_agent()

        for protocol in PROTOCOLS:
            mesh["old"].wait_for_endpoints(f"web-{protocol}", ready=3)
            mesh["a"].wait_for_endpoints(f"mixed-{protocol}", ready=3)
        yield mesh


def test_released_caller_reaches_the_default_port_of_every_instance(mesh, protocol):
    for port in 80, 1234:
        assert_reaches_exactly(mesh["old"], f"web-{protocol}.mesh:{port}", {"a", "b", "second"})


def test_released_caller_of_a_further_port_reaches_no_other_port(mesh, protocol):
    # The caller also picks the instance `second`, which lacks the port. Such calls may fail.
    for _ in range(3):
        reached = responders(mesh["old"], f"web-{protocol}.mesh:{ADMIN_PORT}") - {None}
        assert reached
        assert reached <= {"a-admin", "b-admin"}


def test_call_to_a_further_port_skips_the_released_instance(mesh, protocol):
    assert_reaches_exactly(mesh["a"], f"mixed-{protocol}.mesh:{ADMIN_PORT}", {"a-admin", "b-admin"})


def test_released_instance_has_the_name_of_its_node(mesh, protocol):
    assert_reaches_exactly(mesh["a"], f"old.mixed-{protocol}.default.mesh", {"old"})


def test_released_caller_never_reaches_a_strict_replica(mesh, protocol):
    old = mesh["old"]
    service = f"db-{protocol}"

    for name in "a", "b":
        # Without a healthy endpoint, released callers try the unhealthy ones.
        old.wait_for_endpoints(service, ready=0)
        mesh["a"].wait_for_endpoints(service, ready=0)
        assert responders(old, f"{service}.mesh") == {None}

        def reaches_primary(name=name):
            reached = responders(old, f"{service}.mesh")
            assert reached <= {name, None}
            return reached == {name}

        mesh[name].write("/run/primary", "")
        until(f"all calls reach {name}", reaches_primary)
        mesh[name].path("/run/primary").unlink()
