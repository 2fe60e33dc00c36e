"""The routes and the filter of the virtual IPs, through an upgrade from the previous release and a rollback to it."""

import sys

import pytest
from mesh import STARLING, Mesh
from testnet import until
from testnet.releases import PREVIOUS, released

# Responds with its second argument at port 5432 of the first one, over TCP and UDP.
SERVER = """
import select, socket, sys
tcp = socket.create_server((sys.argv[1], 5432))
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind((sys.argv[1], 5432))
while True:
    for ready in select.select([tcp, udp], [], [])[0]:
        if ready is udp: udp.sendto(sys.argv[2].encode(), udp.recvfrom(99)[1])
        else: tcp.accept()[0].sendall(sys.argv[2].encode())
"""
CLIENT = """
import socket, sys
for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
    client = socket.socket(type=kind)
    client.settimeout(2)
    try:
        client.connect((sys.argv[1], 5432))
        if kind == socket.SOCK_DGRAM: client.send(b"?")
        print(client.recv(99).decode())
    except OSError: print("failed")
"""
SERVICE = """
[[service]]
name = "db"
address = "127.0.0.1:5432"
protocol = "tcp"
source_address = "127.0.0.1"
ports.stats = { address = "127.0.0.1:5432", protocol = "udp" }
"""


def responses(host, address):
    return host.run(sys.executable, "-c", CLIENT, address).split()


def wait_for_service(host):
    until("TCP and UDP reach the service", lambda: responses(host, "db.mesh") == ["remote", "remote"])


def switch_program(host, binary):
    """In the order of the package, whose agent runs with the other release's rules for a moment."""
    host.stop("agent")
    host.install_program(binary)
    host.start_agent()
    wait_for_service(host)

    host.run("starling", "capture", "install")
    wait_for_service(host)


def assert_flush_misleads_no_call(host):
    address = host.run("getent", "ahostsv4", "db.mesh").split()[0]
    host.run("nft", "flush", "ruleset")
    assert responses(host, address) == ["failed", "failed"]

    host.run("starling", "capture", "install")
    wait_for_service(host)


@pytest.mark.parametrize("vip_range", ["240.77.0.0/16", "127.77.0.0/16"])
def test_calls_reach_only_the_service_after_an_upgrade_and_a_rollback(tmp_path, vip_range):
    previous = released(PREVIOUS)

    with Mesh(tmp_path, ca_binary=previous) as mesh:
        client = mesh.add("a", ["web"], binary=previous)
        server = mesh.add("b", ["db"], binary=previous)
        client.write("/etc/starling/conf.d/range.toml", f'dns.vip_range = "{vip_range}"')
        server.write("/etc/starling/conf.d/db.toml", SERVICE)

        client.start("bystander", sys.executable, "-c", SERVER, "0.0.0.0", "local")
        server.start("db", sys.executable, "-c", SERVER, "127.0.0.1", "remote")
        for host in client, server:
            host.start_units()
        wait_for_service(client)

        for binary in STARLING, previous, STARLING:
            switch_program(client, binary)
            assert_flush_misleads_no_call(client)

        client.run("starling", "capture", "uninstall")
        assert "clsact" not in client.run("tc", "qdisc", "show", "dev", "lo")
        assert not any(prefix in client.run("ip", "route", "show", "table", "local") for prefix in (".77.", "247."))
