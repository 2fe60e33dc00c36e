"""Two nodes: programs are behind b, callers beside a."""
import json
import os
import re
from dataclasses import dataclass

from processes import Trouble, ended, until

QUIC, PROXY, SOCKS, DNS, FIRST_LISTENER = 7947, 4140, 4141, 5391, 9001


@dataclass
class Service:
    """What b offers, and a has a listener to."""

    name: str
    place: tuple
    protocol: str = "http"
    port: int = 80
    # What the listener speaks with callers; None: as the service.
    listener: str | None = None
    # A second instance, which a third node offers.
    second: tuple | None = None
    # "egress": `place` is a name outside the mesh.
    table: str = "service"
    # Further lines of the service.
    settings: str = ""


def offered(places):
    return "".join(
        f'[[{one.table}]]\nname = "{one.name}"\naddress = "{place[0]}:{place[1]}"\n'
        f'protocol = "{one.protocol}"\nport = {one.port}\n{one.settings}\n'
        for one, place in places
    )


class Pair:
    """A mesh of two agents, or of three where a service has a second instance; a context that ends with them."""

    def __init__(self, kit, services, resolver=None, settings="", shards=None):
        """`resolver`: the one that node a finds in its resolv.conf, behind itself; takes root. `settings`: further lines for node a. `shards`: worker threads."""
        self.kit, self.services, self.resolver = kit, services, resolver
        self.shards = f"node.shards = {shards}\n" if shards else ""
        self.ends = []
        self.dir = kit.directory("pair")
        self.address, self.vips = kit.places.address()
        listeners = f'dns.listen = "{self.address}:{DNS}"\nproxy = {{ http = "{self.address}:{PROXY}", socks5 = "{self.address}:{SOCKS}" }}\n'
        self.flags = {"a": self.launcher_flags("a", ["caller"], self.address, self.vips, listeners + self.out() + settings)}
        for name, places in ("b", [(one, one.place) for one in services]), ("c", [(one, one.second) for one in services if one.second]):
            if places or name == "b":
                self.flags[name] = self.launcher_flags(name, [one.name for one, _ in places], *kit.places.address(), offered(places))
        self.names = list(self.flags)

    def launcher_flags(self, name, services, address, vips, config):
        own = f'{self.shards}mesh.seeds = ["{self.address}:{QUIC}"]\ndns.vip_range = "{vips}"\nlog.access = "{self.dir / name}/access.log"'
        return ["--ip", address, "--config", own, "--config", config, *(f"--service={service}" for service in services)]

    def out(self):
        lines = []
        for port, one in enumerate(self.services, FIRST_LISTENER):
            protocol = f'protocol = "{one.listener}"\n' if one.listener else ""
            lines.append(f'[[listener]]\naddress = "{self.address}:{port}"\nservice = "{one.name}"\n{protocol}')
        return "".join(lines)

    def __enter__(self):
        self.nodes = {name: self.start(name) for name in self.names}
        for name in self.names:
            self.ask(name, ["check", "--wait", "--timeout", "40s"], limit_s=45)
        for service in self.services:
            until(f"an endpoint of {service.name} is ready", lambda: self.ready(service.name), 30, self.nodes["a"])
        return self

    def start(self, name):
        around = self.with_resolver() if name == "a" and self.resolver else []
        return self.kit.processes.start(f"node-{name}", [os.environ["LAUNCHER_BIN"], self.kit.starling, self.dir, name, *self.flags[name], "--", *around])

    def with_resolver(self):
        """Arguments that have a program see a resolv.conf of its own, as `starling capture install` leaves it."""
        file = self.dir / "resolv.conf"
        ours = "# starling begin: `starling capture uninstall` removes these lines\nnameserver 127.77.0.53\n# starling end\n"
        file.write_text(f"{ours}nameserver {self.resolver}\n")
        return ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', file]

    def ask(self, name, words, limit_s=20):
        """What a verb says of a node."""
        if not self.nodes[name].running():
            raise Trouble(f"node {name} ended:\n{self.nodes[name].tail()}")
        done = ended([self.kit.starling, *words, "--admin", self.dir / name / "admin.sock"], limit_s)
        if done.returncode != 0:
            raise Trouble(f"starling {' '.join(words)} at {name}: {done.stdout}{done.stderr}\n{self.nodes[name].tail()}")
        return done.stdout

    def ready(self, service):
        done = ended([self.kit.starling, "endpoints", service, "-o", "json", "--admin", self.dir / "a/admin.sock"], 20)
        if done.returncode != 0:
            return False
        return any(endpoint["state"] == "ready" for endpoint in json.loads(done.stdout))

    def __exit__(self, *_):
        """All end as SIGTERM has them, the callers' first; what they did wrong on the way is kept."""
        for name in self.names:
            node = self.nodes[name]
            alive = node.running()
            status = self.kit.processes.stop(node)
            if not alive or status not in (0, 1):
                self.ends.append(f"node {name} ended with {status} {'on SIGTERM' if alive else 'by itself'}: {node.tail(5)}")
            panics = re.findall(r".*panicked.*", node.log.read_text(errors="replace"))
            self.ends.extend(f"node {name}: {line}" for line in panics[:3])
        self.kit.ends.extend(self.ends)

    def way(self, name):
        """Where callers of this service connect to."""
        index = [service.name for service in self.services].index(name)
        return self.address, FIRST_LISTENER + index

    @property
    def proxy(self):
        return self.address, PROXY

    @property
    def socks5(self):
        return self.address, SOCKS

    @property
    def dns(self):
        return self.address, DNS
