"""Both proxies before the same kind of programs: HAProxy, and three Starling nodes of one mesh."""

from __future__ import annotations

import json
import os
import pathlib
import re
import signal
import socket
from collections import Counter

from case import Case, Client, Program
from install import find  # type: ignore[import-not-found]
from kit import Kit  # type: ignore[import-not-found]
from pair import Pair, Service  # type: ignore[import-not-found]
from processes import accepts, until  # type: ignore[import-not-found]

FIRST_PORT = 9001
FIRST_INGRESS_PORT = 8001
MAX_FLOWS = 100
# Addresses of the first and of the second program of a case, in the network namespace of the run.
PROGRAMS = "10.99.0.1", "10.99.0.2"
HOSTS = pathlib.Path("/etc/hosts")

HAPROXY = """
global
  maxconn 8000
  tune.bufsize 131072
  tune.http.maxhdr 1000
  h1-case-adjust soapaction SOAPAction
  stats socket {socket}
defaults
  mode http
  retries 3
  option redispatch
  timeout connect 1s
  timeout client 1h
  timeout server 1h
  timeout tunnel 1h
  timeout http-request 10s
  timeout http-keep-alive 1m
"""


def programs(case: Case) -> list[Program]:
    """The programs of a case, for one client."""
    counts: Counter[str] = Counter()
    made: list[Program] = []
    for serve, address in zip(case.serve, PROGRAMS, strict=False):
        # Both addresses of a name outside have one port.
        port = made[0].address[1] if made and case.protocol == "egress" else 0
        made.append(Program(serve, (address, port), counts, case.protocol == "udp"))
    return made


class Haproxy:
    """HAProxy with a frontend for each case."""

    name = "HAProxy"

    def __init__(self, kit: Kit, cases: list[Case]) -> None:
        self.directory = kit.directory("haproxy")
        self.address, _ = kit.places.address()
        self.programs = {case.name: programs(case) for case in cases if case.protocol != "udp"}
        self.config = self.directory / "haproxy.cfg"
        self.ports = dict(zip(self.programs, range(FIRST_PORT, 20_000), strict=False))
        self.socket = self.directory / "stats.sock"
        text = HAPROXY.format(socket=self.socket)
        self.config.write_text(text + "".join(self.section(case) for case in cases if case.name in self.programs))
        self.process = kit.start("haproxy", [find("haproxy"), "-W", "-f", self.config])
        until("HAProxy accepts connections", lambda: accepts((self.address, FIRST_PORT)), 20, self.process)

    def section(self, case: Case) -> str:
        name, mode = case.name, "tcp" if case.protocol == "tcp" else "http"
        lines = [f"frontend {name}", f"  mode {mode}", f"  bind {self.address}:{self.ports[name]}", f"  default_backend {name}-1"]
        if case.protocol == "outside":
            lines += ["  http-request set-dst req.hdr_ip(host)", "  http-request set-dst-port req.hdr(host),port_only"]
        addresses = [program.address for program in self.programs[name]]
        # Services of their own are backends of their own.
        groups = [[address] for address in addresses] if case.protocol == "ingress" else [addresses]
        for number, group in enumerate(groups, 1):
            lines += [f"backend {name}-{number}", f"  mode {mode}", *(f"  {line}" for line in case.haproxy.splitlines())]
            if case.protocol == "outside":
                lines.append("  server any 0.0.0.0:0")
                continue
            words = " proto h2" if case.protocol in ("http2", "grpc") else ""
            words += " check inter 300ms" if len(group) > 1 else ""
            for instance, (address, port) in enumerate(group):
                cookie = f" cookie {instance}" if "cookie" in case.haproxy else ""
                lines.append(f"  server s{instance} {address}:{port}{words}{cookie}")
        return "\n".join(lines) + "\n"

    def client(self, case: Case) -> Client | None:
        if case.name not in self.programs:
            return None
        return Client(self.name, (self.address, self.ports[case.name]), self.programs[case.name], case.protocol == "outside", self)

    def workers(self) -> list[str]:
        pid = self.process.popen.pid
        return pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text().split()

    def memory_mib(self) -> float:
        return sum(resident_mib(pid) for pid in self.workers())

    def move(self, case: str) -> None:
        self.config.write_text(self.config.read_text().replace(f"default_backend {case}-1", f"default_backend {case}-2"))
        os.kill(self.process.popen.pid, signal.SIGUSR2)

    def stop_serving(self) -> None:
        """HAProxy runs on the client's host only."""

    def attempts(self, case: str) -> int:
        with socket.socket(socket.AF_UNIX) as stats:
            stats.connect(str(self.socket))
            stats.sendall(b"show stat\n")
            head, *rows = stats.makefile().read().strip("# \n").splitlines()
        row = next(dict(zip(head.split(","), row.split(","), strict=False)) for row in rows if row.startswith(f"{case}-1,BACKEND"))
        return int(row["stot"]) + int(row["wretr"])


class Starling:
    """Node a serves the clients; nodes b and c have the programs."""

    name = "Starling"

    def __init__(self, kit: Kit, cases: list[Case]) -> None:
        self.stopped = False
        self.programs = {case.name: programs(case) for case in cases}
        self.ingresses = dict(
            zip((case.name for case in cases if case.protocol == "ingress"), range(FIRST_INGRESS_PORT, 9_000), strict=False)
        )
        services = [service for case in cases for service in self.services(case)]
        # Two addresses of one name outside, the silent one first.
        outside = [f"{address} {case.name}.example\n" for case in cases if case.protocol == "egress" for address in reversed(PROGRAMS)]
        HOSTS.write_text(HOSTS.read_text() + "".join(outside))
        address = kit.places.address()[0]
        ingress = "".join(
            f'[[ingress]]\naddress = "{address}:{port}"\n[[ingress.route]]\nservice = "{name}"\n' for name, port in self.ingresses.items()
        )
        self.ingress_address = address
        # One worker thread has all connections to the other nodes, on each machine; a small limit of flows is reached sooner.
        self.pair = Pair(kit, services, settings=f"[limits]\nflows = {MAX_FLOWS}\n{ingress}", shards=1)
        self.pair.__enter__()

    def services(self, case: Case) -> list[Service]:
        first, *more = self.programs[case.name]
        if case.protocol == "outside":
            return []
        if case.protocol == "egress":
            return [Service(case.name, (f"{case.name}.example", first.address[1]), table="egress")]
        if case.protocol == "ingress":
            return [Service(case.name, first.address), Service(f"{case.name}-2", more[0].address)]
        listener = "udp" if case.protocol == "udp" else None
        return [
            Service(
                case.name, first.address, case.protocol, listener=listener, second=more[0].address if more else None, settings=case.settings
            )
        ]

    def client(self, case: Case) -> Client:
        if case.protocol == "outside":
            address = self.pair.proxy
        elif case.protocol == "ingress":
            address = self.ingress_address, self.ingresses[case.name]
        else:
            address = self.pair.way(case.name)
        return Client(self.name, address, self.programs[case.name], case.protocol == "outside", self)

    def close(self) -> list[str]:
        """Ends the nodes, and returns panics and unexpected ends."""
        self.pair.__exit__(None, None, None)
        expected = "node b ended with 0 by itself" if self.stopped else "none"
        return [end for end in self.pair.kit.ends if not end.startswith(expected)]

    def memory_mib(self) -> float:
        return resident_mib(self.pair.nodes["a"].popen.pid)

    def move(self, case: str) -> None:
        config = self.pair.dir / "a" / "starling.toml"
        route = f'[[ingress.route]]\nservice = "{case}'
        config.write_text(config.read_text().replace(f'{route}"', f'{route}-2"'))
        self.pair.ask("a", ["reload"])

    def stop_serving(self) -> None:
        self.stopped = True
        self.pair.nodes["b"].popen.send_signal(signal.SIGTERM)

    def attempts(self, case: str) -> int:
        lines = (self.pair.dir / "b" / "access.log").read_text().splitlines()
        return sum(json.loads(line).get("dst") == case for line in lines)


def resident_mib(pid: str | int) -> float:
    found = re.search(r"VmRSS:\s+(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) / 1_024 if found else 0.0
