#!/usr/bin/env python3
"""scale.py STARLING [ROUNDS [SERVICES...]]: what a request costs the calling node in a mesh of so many services (10 and 1,000), what they cost in memory and while nothing is asked, and how soon a node is up.

Each mesh is of agents on loopback: a caller, and a serving node for each 250 services. Nodes start one after the other, each once the caller knows all services of the one before. Then all callers have the
same load in turns, ROUNDS (8) times each: so what the machine does meanwhile meets them alike. What many endpoints of one service cost is counted by tests/bench/instructions: a node offers one instance of a
service. Needs h2load (nghttp2-client).
"""
import pathlib
import re
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack

from agents import Agents, free_port, give_up, listener, offer
from plain_http import answers, serve

REQUESTS = 20_000
# A certificate names 256 services at most.
A_NODE_OFFERS = 250


def cpu_seconds(pid):
    """What its threads have run, to the nanosecond."""
    tasks = pathlib.Path(f"/proc/{pid}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9


def resident_mib(pid):
    return int(re.search(r"VmRSS:\s+(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())[1]) / 1024


class Mesh(Agents):
    """A caller, and nodes that offer so many services, the first of them `orders`."""

    def __init__(self, starling, services, application, ends):
        super().__init__(starling)
        ends.enter_context(self)
        self.services, self.port = 0, free_port()
        self.caller = self.start("caller", ["web"], listener(self.port, "orders")).pid
        self.wait_for("the caller's admin socket", (self.work / "caller/admin.sock").exists)
        while self.services < services:
            until = min(services, self.services + A_NODE_OFFERS)
            names = [f"s{at}" if at else "orders" for at in range(self.services, until)]
            self.start(f"n{until}", names, *(offer(name, application) for name in names))
            self.services = until
            self.last_known_after = self.wait_for(f"{until} services", self.knows_all, every=0.2)
        self.wait_for("an answer", lambda: answers(self.port))

    def knows_all(self):
        """Does the caller know all services?"""
        known = self.command("services", "--admin", f"{self.work}/caller/admin.sock", "-o", "name", "--timeout", "60s").split()
        return len(known) >= self.services

    def load(self):
        """CPU time of the caller, in microseconds a request."""
        before = cpu_seconds(self.caller)
        command = ["h2load", "--h1", "-n", str(REQUESTS), "-c", "8", f"http://127.0.0.1:{self.port}/"]
        told = subprocess.run(command, check=True, capture_output=True, text=True).stdout
        if f"{REQUESTS} succeeded" not in told:
            give_up(f"requests failed: {told}")
        return (cpu_seconds(self.caller) - before) / REQUESTS * 1e6

    def joined(self):
        """Seconds from the start of one more node to its first answer."""
        port = free_port()
        began = time.monotonic()
        self.start("again", ["web"], listener(port, "orders"))
        self.wait_for("an answer by a new node", lambda: answers(port))
        return time.monotonic() - began


def idle(meshes, seconds=20):
    """Share of a core that each mesh's caller takes while nobody asks it anything."""
    before = [cpu_seconds(mesh.caller) for mesh in meshes]
    time.sleep(seconds)
    return [(cpu_seconds(mesh.caller) - spent) / seconds for mesh, spent in zip(meshes, before)]


def main():
    starling, *more = sys.argv[1:]
    rounds, *sizes = map(int, more or ["8"])
    application = serve()
    with ExitStack() as ends:
        meshes = []
        for services in sizes or [10, 1_000]:
            meshes.append(Mesh(starling, services, application, ends))
            print(f"{services} services: those of the last node known {meshes[-1].last_known_after:.1f} s after its start", flush=True)
        costs = [[mesh.load() for mesh in meshes] for _ in range(rounds + 1)][1:]
        for mesh, spent, share in zip(meshes, zip(*costs), idle(meshes)):
            print(f"{mesh.services} services: {statistics.median(spent):.1f} us a request of the calling node ({min(spent):.1f} to {max(spent):.1f}), "
                  f"{resident_mib(mesh.caller):.1f} MiB, {share:.1%} of a core when idle; a new node answers after {mesh.joined() * 1e3:.0f} ms, its certificate included")


if __name__ == "__main__":
    main()
