"""Measures large transfers at 100 Mbit/s and 200 ms, within a mesh and across a link. Each runs directly too, over the same line."""

import json
import math
import statistics
import sys

import bulk_programs
import pytest
from differential.link import DEVICES
from link_sites import LINK_PORT, PUBLIC_NAME, Internet, Site, start_line
from mesh import Mesh
from testnet import until
from testnet.installing import install_packages

ROUND_TRIP = 0.2
BITS_PER_SECOND = 100e6
MIB = 1 << 20
SERVICES = [f"{protocol}-files" for protocol in bulk_programs.PORTS]
# The protocol, the size, and the number of transfers. The later half of them counts as repeated.
WORKLOADS = [("tcp", 256 * MIB, 1), ("http", 4 * MIB, 12), ("http", 32 * MIB, 4), ("grpc", 4 * MIB, 12), ("grpc", 32 * MIB, 4)]
MIN_SHARE = 0.8


class OneLine(Internet):
    """The first site has the whole line, as within a mesh. Two halves would each queue only half a round trip."""

    def __init__(self, directory):
        super().__init__(directory)
        self.line = (ROUND_TRIP, BITS_PER_SECOND)

    def connect_router(self, router, address):
        super().connect_router(router, address)
        self.line = (0, math.inf)


def start_server(host):
    for protocol, port in bulk_programs.PORTS.items():
        service = f'[[service]]\nname = "{protocol}-files"\naddress = "127.0.0.1:{port}"\nport = 80\nprotocol = "{protocol}"\n'
        host.write(f"/etc/starling/conf.d/{protocol}.toml", service)
    host.start("programs", sys.executable, bulk_programs.__file__, "serve")
    until("the programs listen", lambda: host.run("ss", "-Hltn", f"sport = :{bulk_programs.PORTS['tcp']}"))
    host.start_agent()


def rates(caller, protocol, address, size, count):
    """The first transfer and the median of the repeated ones, in MB/s."""
    seconds = json.loads(caller.run(sys.executable, bulk_programs.__file__, "fetch", protocol, address, str(size), str(count), timeout=300))
    return size / seconds[0] / 1e6, size / statistics.median(seconds[count // 2 :]) / 1e6


def compare(caller, direct_address, namespace):
    print("\ntransfer       first: direct  mesh    repeated: direct  mesh    (MB/s)")
    too_slow = []
    for protocol, size, count in WORKLOADS:
        direct = rates(caller, protocol, f"{direct_address}:{bulk_programs.PORTS[protocol]}", size, count)
        mesh = rates(caller, protocol, f"{protocol}-files.{namespace}.mesh:80", size, count)
        print(f"{protocol:4} {size // MIB:3} MiB  {direct[0]:14.1f} {mesh[0]:5.1f} {direct[1]:19.1f} {mesh[1]:5.1f}")

        if mesh[1] < MIN_SHARE * direct[1]:
            too_slow.append((protocol, size))
    assert not too_slow


def link(site, other, dialer, **terms):
    dial = [f"{PUBLIC_NAME}:{LINK_PORT}"] if site.name == dialer else []
    spec = {"fingerprint": other.fingerprint, "gateways": ["gw-1"], "dial": dial, **terms}
    site.apply({"apiVersion": "starling/v1", "kind": "MeshLink", "metadata": {"name": other.name}, "spec": spec})


def test_within_a_mesh(tmp_path):
    with Mesh(tmp_path) as mesh:
        server = mesh.add("server", SERVICES)
        caller = mesh.add("caller", ["front"])

        near, far = DEVICES
        start_line(mesh.switch, ROUND_TRIP, BITS_PER_SECOND)
        mesh.switch.ip("link add far up type bridge", f"link set {near} master lan up", f"link set {far} master far up")
        mesh.switch.ip(f"link set {caller.switch_port} master far")

        start_server(server)
        caller.start_agent()
        for service in SERVICES:
            caller.wait_for_endpoints(service, ready=1)
        compare(caller, server.address, "default")


@pytest.mark.parametrize("dialer", ["caller", "server"])
def test_across_a_link(tmp_path, dialer):
    install_packages("dnsmasq-base")
    with OneLine(tmp_path) as internet, Site("caller", internet, 10) as near, Site("server", internet, 20) as far:
        for site in near, far:
            site.start(listens=site.name != dialer)
        (far if dialer == "caller" else near).expose_gateways(11, 12)

        server = far.add("files", SERVICES)
        start_server(server)
        ports = ", ".join(map(str, bulk_programs.PORTS.values()))
        far.switch.run("nft", f"add rule router exposed tcp dport {{ {ports} }} dnat to {server.address}")
        for host in server, near.front:
            host.ip(f"route add default via {host.switch.address}")

        link(near, far, dialer, imports=SERVICES)
        link(far, near, dialer, exports=[{"service": service, "from": ["front.shop"]} for service in SERVICES])
        for service in SERVICES:
            near.front.wait_for_endpoints(f"{service}.default-at-server", ready=1)
        compare(near.front, far.public_address, "default-at-server")
