"""Connections of Podman containers while the package's units restart."""

import pytest
from installation import install, join
from testnet import CommandFailed, until
from testnet.podman import configure_podman

pytestmark = pytest.mark.sequential

PROGRAMS = ["busybox-static", "crun", "iptables", "netavark", "podman", "runc"]
# A machine's /proc/sys is read-only. Podman needs the part that belongs to the machine's own network.
START_PODMAN = """set -e
    mount --bind /proc/sys/net /proc/sys/net && mount -o remount,bind,rw /proc/sys/net
    tar --create --directory /bin busybox | podman import - localhost/busybox
    systemctl start podman.socket"""
# Unlike runc, crun works without cgroups, which a machine cannot create.
RUN = "podman --runtime=crun run --detach --cgroups=disabled --label starling.enable=true"
CLIENT = ["podman", "exec", "--interactive", "client", "/busybox", "timeout", "600", "/busybox", "nc", "echo.mesh", "7000"]


def assert_echoes(client):
    print("ping", file=client.stdin, flush=True)
    assert client.stdout.readline() == "ping\n"


@pytest.fixture(scope="module")
def client(network, packages, starling):
    """A process in a container on a, with one connection to a container on b."""
    a, b = (network.add(name, programs=PROGRAMS) for name in "ab")
    for machine in a, b:
        configure_podman(machine)
        machine.shell(START_PODMAN)
        install(machine, packages.previous)
        join(starling, machine, network, ["client", "echo"], '[dns]\nvip_range = "240.77.0.0/16"\n')

    labels = "--label starling.service=echo --label starling.port=7000 --label starling.protocol=tcp"
    b.shell(f"{RUN} {labels} localhost/busybox /busybox nc -ll -p 7000 -e /busybox cat")
    a.shell(f"{RUN} --name client --label starling.service=client localhost/busybox /busybox sleep 3600")
    until("the client reaches the server", lambda: a.run(*CLIENT, stdin="ping") == "ping", CommandFailed)

    client = a.spawn(*CLIENT)
    assert_echoes(client)
    return client


@pytest.mark.parametrize("name", ["a", "b"])
def test_connection_survives_an_upgrade_of_agent_and_connector(network, packages, client, name):
    install(network[name], packages.current)
    assert_echoes(client)


@pytest.mark.parametrize("name", ["a", "b"])
def test_connection_survives_a_restart_of_the_agent(network, client, name):
    network[name].shell("systemctl restart starling")
    assert_echoes(client)
