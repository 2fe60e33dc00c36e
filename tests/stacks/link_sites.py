"""Meshes with equal names and private addresses. The switch of each is also its router to a simulated internet."""

import collections
import contextlib
import json
import math
import shutil
import sys
from pathlib import Path

import link_programs
from differential.link import DEVICES
from mesh import STARLING, Mesh
from testnet import Network, run, until

ROUND_TRIP = 0.08
LINK_PORT = 7948
GATEWAYS = ["gw-1", "gw-2"]
PUBLIC_NAME = "gw.west.example"


def start_line(host, round_trip, bits_per_second):
    """Adds the two DEVICES to a host."""
    program = f"from differential.link import Link, forward; forward(Link({round_trip}, 0, float('{bits_per_second}')))"
    # A busy machine must not add latency.
    host.start("wan", "nice", "-n", "-10", "env", f"PYTHONPATH={Path(__file__).parent}", sys.executable, "-Bc", program)
    until("the line is ready", lambda: DEVICES[1] in host.run("ip", "link"))


class Internet(Network):
    """Its switch runs the DNS server, and delays the packets of each site."""

    def __init__(self, directory):
        super().__init__(directory, "198.51.100")
        self.line = (ROUND_TRIP / 2, math.inf)

    def connect_router(self, router, address):
        near, far = DEVICES
        start_line(router, *self.line)

        router.ip(f"link set {near} name wan", f"address add {address}/24 dev wan", "link set wan up", f"link set {far} netns {self.switch.pid}")
        self.switch.ip(f"link set {far} name {address}", f"link set {address} master lan up")

    def publish(self, name, addresses):
        if "dns" in self.switch.programs:
            self.switch.stop("dns")

        records = [f"--host-record={name},{address},1" for address in addresses]
        self.switch.start("dns", "dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--local=/example/", *records)
        until("the DNS server listens", lambda: self.switch.run("ss", "-Hlun", "sport = :53"))


class Site(Mesh):
    """Has two gateways and the calling host `front`. No connection gets in before `expose_gateways`."""

    def __init__(self, name, internet, number, binary=STARLING, gateway_settings=""):
        super().__init__(internet.directory / name, ca_binary=binary)
        self.binary = binary
        self.gateway_settings = gateway_settings
        self.directory.mkdir()
        self.name = name
        self.internet = internet
        self.public_address = f"{internet.subnet}.{number}"

    def start(self, listens=False):
        self.internet.connect_router(self.switch, self.public_address)
        self.switch.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        self.switch.run("nft", "-f", "-", stdin="""
            table ip router {
                chain exposed { type nat hook prerouting priority dstnat; }
                chain outgoing { type nat hook postrouting priority srcnat; oifname wan masquerade random; }
                chain input { type filter hook input priority filter; iifname wan drop; }
                chain faults { type filter hook forward priority filter; }
            }
        """)

        self.gateways = [self.add(name, ["*/*"], binary=self.binary) for name in GATEWAYS]
        for gateway in self.gateways:
            gateway.ip(f"route add default via {self.switch.address}")
            gateway.write("/etc/resolv.conf", f"nameserver {self.internet.switch.address}\n")
            gateway.write("/etc/starling/conf.d/settings.toml", self.gateway_settings)
            if listens:
                gateway.write("/etc/starling/conf.d/link.toml", f"mesh.link_port = {LINK_PORT}")
            gateway.start_agent()

        self.front = self.add_caller("front")
        until("the hosts have joined", lambda: len(self.front.run("starling", "members", "-o", "name").split()) == len(self.hosts))
        self.signed("ca", "enroller", "--service", "*/*")
        self.fingerprint = self.front.run("starling", "identity", "--fingerprint").strip()

    def add_caller(self, name, binary=None):
        """Its clients call as front.shop, because that is its only service."""
        host = self.add(name, ["front.shop"], binary=binary or self.binary)
        host.write("/etc/starling/conf.d/front.toml", '[[service]]\nname = "front.shop"\naddress = "127.0.0.1:3000"')
        host.start_agent()
        return host

    def add_server(self, name, services, binary=None):
        """`services` has the settings of each service, by its name."""
        host = self.add(name, services, binary=binary or self.binary)
        for service, settings in services.items():
            port = link_programs.PORTS[settings.get("protocol", "http")]
            keys = {"name": service, "address": f"127.0.0.1:{port}", "port": 80, **settings}
            host.write(f"/etc/starling/conf.d/{service}.toml", "[[service]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))

        self.start_server(host)
        return host

    def start_server(self, host):
        host.start("programs", sys.executable, link_programs.__file__, "serve", f"{self.name}/{host.name}")
        until(f"the programs of {host.name} listen", lambda: host.run("ss", "-Hltn", f"sport = :{link_programs.PORTS['http']}"))
        host.start_agent()

    def runs(self):
        """How often each request ID has reached a program."""
        return collections.Counter(line for log in self.directory.glob("*-programs.log") for line in log.read_text().splitlines())

    def expose_gateways(self, *numbers):
        """Lists the addresses of `forward_link_ports` under PUBLIC_NAME."""
        self.internet.publish(PUBLIC_NAME, self.forward_link_ports(*numbers))

    def forward_link_ports(self, *numbers):
        """Forwards one public address to each link port, and returns the addresses. Former ones stop working."""
        addresses = [f"{self.internet.subnet}.{number}" for number in numbers]
        self.switch.ip("address flush dev wan secondary")
        self.switch.run("nft", "flush chain router exposed")

        for gateway, address in zip(self.gateways, addresses, strict=True):
            self.switch.ip(f"address add {address}/24 dev wan")
            self.switch.run("nft", f"add rule router exposed ip daddr {address} th dport {LINK_PORT} dnat to {gateway.address}")
        return addresses

    @contextlib.contextmanager
    def cut(self, gateway=None, match=""):
        """The router silently drops the traffic between the internet and one gateway, or all. `match` narrows that down."""
        address = self[gateway].address if gateway else f"{self.subnet}.0/24"
        self.switch.run("nft", f"add rule router faults iifname wan ip daddr {address} {match} drop")
        self.switch.run("nft", f"add rule router faults oifname wan ip saddr {address} {match} drop")
        try:
            yield
        finally:
            self.switch.run("nft", "flush chain router faults")

    @contextlib.contextmanager
    def small_mtu(self):
        """The router silently drops large datagrams. Only incoming ones: it sees a batch of outgoing ones as one packet."""
        self.switch.run("nft", "add rule router faults iifname wan meta l4proto udp meta length > 1300 counter drop")
        try:
            yield
            assert "packets 0 " not in self.switch.run("nft", "list chain router faults")
        finally:
            self.switch.run("nft", "flush chain router faults")

    @contextlib.contextmanager
    def isolated(self, gateway):
        """The gateway reaches only the internet."""
        self[gateway].run("nft", "-f", "-", stdin=f"""
            table ip isolated {{
                chain input {{ type filter hook input priority filter; iifname != lo ip saddr {self.subnet}.0/24 drop; }}
                chain output {{ type filter hook output priority filter; oifname != lo ip daddr {self.subnet}.0/24 drop; }}
            }}
        """)
        try:
            yield
        finally:
            self[gateway].run("nft", "delete table ip isolated")

    def signed(self, *command, stdin=""):
        return self.front.run("starling", *command, "--dir", self.ca, stdin=stdin)

    def apply(self, document):
        self.signed("apply", "-f", "-", stdin=json.dumps(document))

    @contextlib.contextmanager
    def applied(self, document):
        self.apply(document)
        try:
            yield
        finally:
            self.signed("delete", "-f", "-", stdin=json.dumps(document))

    def replace_root(self):
        """The gateways get certificates from the new root. The other hosts renew at the enroller."""
        self.signed("ca", "rotate")
        for gateway in self.gateways:
            identity = self.directory / f"{gateway.name}-identity"
            run(STARLING, "ca", "issue", "--dir", self.ca, "--name", gateway.name, "--out", identity, "--force")
            shutil.copytree(identity, gateway.path("/etc/starling/identity"), dirs_exist_ok=True)
            gateway.run("starling", "reload")
        self.signed("ca", "remove", "root")
