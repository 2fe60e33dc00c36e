"""The host `laggard` has missed the upgrade of its mesh, and runs a release that the members refuse."""

import json
import re

import pytest
import web
from link_clients import Load, call
from mesh import STARLING, Mesh
from testnet import until
from testnet.installing import install_packages
from testnet.releases import PREVIOUS, REFUSED, released

# `a` and `b` are the seeds.
SERVICES = {"a": ["api"], "b": ["web"], "c": ["api", "web"], "laggard": ["web", "archive"]}
# Long enough for the laggard to suspect the members that ignore it, and to spread that through one that does not.
SECONDS_BESIDE_LAGGARD = 20
FIRST_STEP = re.compile(r"upgrade .*to 0\.5\.0 first", re.DOTALL)


def alive_members(host):
    return {member["name"] for member in json.loads(host.run("starling", "members", "-o", "json")) if member["state"].lower() == "alive"}


def wait_for_members(hosts):
    names = {host.name for host in hosts}
    until(f"{sorted(names)} are the members", lambda: all(alive_members(host) == names for host in hosts))


def check(host):
    return host.attempt("starling", "check", "-o", "json")


def start_old_mesh(mesh, release):
    """Leaves the laggard with data of its own: its key, and with a release that has the command, a registration."""
    for name, services in SERVICES.items():
        host = mesh.add(name, services, binary=mesh.ca_binary)
        web.start_nginx(host, name, 8080)

        registers = name == "laggard" and release not in ("0.1.0", "0.2a")
        configured = ["web"] if registers else services
        host.write("/etc/starling/conf.d/services.toml", "".join(f'[[service]]\nname = "{service}"\naddress = "127.0.0.1:8080"\nport = 80\n' for service in configured))
        host.start_agent()
        if registers:
            host.run("starling", "register", "archive", "--address", "127.0.0.1:8080", "--port", "80")

    wait_for_members(mesh.hosts.values())
    mesh["a"].wait_for_endpoints("archive", ready=1)


def assert_is_refused(mesh, release, new_hosts):
    laggard = mesh["laggard"]
    version = "0.2.0" if release in ("0.2a", "0.2b", "0.2c") else release

    (warning,) = until("a names the laggard", lambda: [finding for finding in mesh["a"].findings("releases") if finding["state"] != "ok"])
    assert warning["state"] == "warning"
    assert "laggard" in warning["found"] and version in warning["found"]
    assert "0.5.0 or later" in warning["hint"]

    result = check(mesh["a"])
    assert result.returncode == 0, result.stdout

    # 0.1.0 does not show the text of a refusal.
    if release != "0.1.0":
        until("the laggard shows the refusal", lambda: "upgrade it to 0.5.0 or later" in check(laggard).stdout)

    for host in new_hosts:
        assert "laggard" not in host.run("starling", "members", "-o", "name")
        assert "archive" not in host.run("starling", "services", "-o", "name")


@pytest.mark.parametrize(
    ("release", "release_of_b"),
    [*((release, "current") for release in REFUSED), ("0.2a", PREVIOUS), ("0.4.0", PREVIOUS)],
)
def test_old_host_harms_no_member_and_works_after_its_upgrade(tmp_path, release, release_of_b):
    install_packages("nginx")
    is_mixed = release_of_b == PREVIOUS
    program_of_b = released(PREVIOUS) if is_mixed else STARLING

    with Mesh(tmp_path, ca_binary=released(release)) as mesh:
        start_old_mesh(mesh, release)
        a, b, c, laggard = mesh.hosts.values()

        mesh.stop_agents()
        for host, program in (a, STARLING), (b, program_of_b), (c, STARLING):
            host.start_program(program)
        wait_for_members([a, b, c])
        for host, service in (a, "web"), (c, "web"), (b, "api"):
            host.wait_for_endpoints(service, ready=2)

        with Load(b, "api") as throughout:
            with Load(a, "web") as of_a, Load(c, "web") as of_c:
                laggard.start_agent()
                if is_mixed:
                    until("the previous release admits the laggard", lambda: "laggard" in alive_members(b))

                of_a.run_for(SECONDS_BESIDE_LAGGARD)
                assert_is_refused(mesh, release, [a, c] if is_mixed else [a, b, c])
                if not is_mixed:
                    assert alive_members(laggard) == {"laggard"}

            with Load(a, "web") as during_upgrade:
                laggard.stop("agent")
                laggard.start_program(STARLING)
                wait_for_members([a, b, c, laggard])

                until("the laggard serves its own service", lambda: call(a, "archive").body == "laggard")
                until("the laggard calls the members", lambda: call(laggard, "api").status == 200)
                until("the warning is gone", lambda: not a.problems("releases"))

        for load in throughout, of_a, of_c, during_upgrade:
            assert not load.failures()
        assert {result.body for result in of_a.calls + of_c.calls} == {"b", "c"}


def fetch_archive(host):
    """Empty if the call fails, or the name does not resolve."""
    return host.attempt("curl", "--silent", "--fail", "http://archive.mesh/").stdout


def test_node_that_is_alone_does_not_call_an_old_host_that_it_remembers(tmp_path):
    """No policy reaches the old host any more, so it would serve calls that a later policy denies."""
    install_packages("nginx")

    with Mesh(tmp_path, ca_binary=released(REFUSED[-1])) as mesh:
        host = mesh.add("a", ["web"], binary=mesh.ca_binary)
        laggard = mesh.add("laggard", ["archive"], binary=mesh.ca_binary)
        web.start_nginx(laggard, "laggard", 8080)
        laggard.write("/etc/starling/conf.d/services.toml", '[[service]]\nname = "archive"\naddress = "127.0.0.1:8080"\nport = 80\n')
        for each in host, laggard:
            each.start_agent()
        host.wait_for_endpoints("archive", ready=1)
        assert "laggard" in fetch_archive(host)

        host.stop("agent")
        host.start_program(STARLING)
        until("a names the laggard", lambda: "laggard" in host.problems("releases"))
        until("a no longer calls the laggard", lambda: "laggard" not in fetch_archive(host))

        applied = host.attempt("starling", "policy", "default", "deny", "--dir", mesh.ca)
        assert "not yet known to laggard" in applied.stderr

        # The cause is the release, not the network.
        (refusal,) = host.findings("releases")
        assert refusal["state"] == "failed" and "go back to 0.5.0" in refusal["hint"]
        assert "respond" not in host.problems("seeds")


def validate_restart(host):
    """Runs the new program beside the installed one, as an administrator does before an upgrade."""
    return host.attempt(STARLING, "validate", "--restart")


def assert_restart_is_refused(host):
    result = validate_restart(host)
    assert result.returncode != 0 and FIRST_STEP.search(result.stdout + result.stderr), result


def assert_restart_is_allowed(host):
    result = validate_restart(host)
    assert result.returncode == 0, result


@pytest.mark.parametrize("release", REFUSED)
def test_validate_refuses_a_restart_while_an_old_agent_runs(tmp_path, release):
    with Mesh(tmp_path, ca_binary=released(release)) as mesh:
        host = mesh.add("a", ["web"], binary=mesh.ca_binary)
        host.start_agent()
        assert_restart_is_refused(host)

        host.stop("agent")
        assert_restart_is_allowed(host)


def test_validate_refuses_a_restart_while_an_old_member_is_up(tmp_path):
    previous = released(PREVIOUS)

    with Mesh(tmp_path, ca_binary=released(REFUSED[-1])) as mesh:
        host = mesh.add("a", ["web"], binary=previous)
        laggard = mesh.add("laggard", ["web"], binary=mesh.ca_binary)
        host.start_agent()
        assert_restart_is_allowed(host)

        laggard.start_agent()
        wait_for_members([host, laggard])
        assert_restart_is_refused(host)

        laggard.stop("agent")
        until("the laggard is no longer up", lambda: validate_restart(host).returncode == 0)
