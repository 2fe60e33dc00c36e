#!/usr/bin/python3
"""Measures a Serf cluster for `starling-testbed serf`: join time, idle cost and failure detection. Prints JSON.

The agents run on loopback in one network namespace, with Serf's LAN profile. Polling them over RPC counts towards the CPU
time of joining, but not towards their traffic. Needs root and `setup.sh serf`, which installs msgpack for the system's Python.
"""
import argparse
import contextlib
import ctypes
import json
import re
import socket
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import accounting
import msgpack  # type: ignore[import-not-found]
from workdir import HERE, WORK, exit_on_signals, lock_machine, log

NAMESPACE = "peers-serf"
CLONE_NEWNET = 0x40000000
GOSSIP_PORT = 7946
RPC_PORT = 7373
# The same times as in tests/system/src/serf.rs.
JOIN_TIMEOUT_SECS = 180
DETECTION_TIMEOUT_SECS = 120
SETTLE_SECS = 10
KILL_INTERVAL_SECS = 5


@contextlib.contextmanager
def namespace() -> Iterator[None]:
    """Moves this process into a new network namespace that counts gossip traffic."""
    # A killed run may have left its namespace behind.
    subprocess.run([HERE / "net.sh", "down"], check=True)
    subprocess.run(["ip", "netns", "add", NAMESPACE], check=True)
    try:
        with open(f"/run/netns/{NAMESPACE}") as handle:
            if ctypes.CDLL(None, use_errno=True).setns(handle.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "setns")
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

        # Rules without a target only count. UDP has the gossip port at both ends, TCP at one.
        for protocol, side in (("udp", "--sport"), ("tcp", "--sport"), ("tcp", "--dport")):
            subprocess.run(["iptables", "-w", "-A", "OUTPUT", "-p", protocol, side, str(GOSSIP_PORT)], check=True)
        yield
    finally:
        subprocess.run(["ip", "netns", "del", NAMESPACE], check=True)


def traffic() -> dict[str, int]:
    """Gossip traffic so far, at the IP layer."""
    counters = re.findall(r"\[(\d+):(\d+)\] -A OUTPUT", subprocess.check_output(["iptables-save", "-c"], text=True))
    return {"packets": sum(int(packets) for packets, _ in counters), "bytes": sum(int(size) for _, size in counters)}


def address(index: int) -> str:
    return f"127.1.0.{index + 1}"


class Rpc:
    """A connection to an agent. Each message is a MessagePack header and an optional body."""

    def __init__(self, index: int) -> None:
        self.socket = socket.create_connection((address(index), RPC_PORT), timeout=5)
        self.unpacker = msgpack.Unpacker(raw=False)
        self.sequence = 0
        self.call("handshake", msgpack.packb({"Version": 1}))

    def call(self, command: str, body: bytes = b"") -> None:
        self.sequence += 1
        self.socket.sendall(msgpack.packb({"Command": command, "Seq": self.sequence}) + body)
        if error := self.receive().get("Error"):
            raise RuntimeError(error)

    def receive(self) -> Any:
        while (message := next(self.unpacker, None)) is None:
            data = self.socket.recv(65536)
            if not data:
                raise OSError("the agent closed its RPC connection")
            self.unpacker.feed(data)
        return message

    def counts(self) -> dict[str, int]:
        self.call("stats")
        stats = self.receive()["serf"]
        return {key: int(stats[key]) for key in ("members", "failed")}


class Cluster:
    def __init__(self) -> None:
        self.agents: list[subprocess.Popen[bytes]] = []
        self.connections: dict[int, Rpc] = {}

    def start_agent(self, index: int) -> None:
        command = ["setpriv", "--pdeathsig", "KILL", "serf", "agent", f"-node=n{index}", "-log-level=err", "-profile=lan"]
        command += [f"-bind={address(index)}:{GOSSIP_PORT}", f"-rpc-addr={address(index)}:{RPC_PORT}"]
        if index > 0:
            command.append(f"-retry-join={address(0)}:{GOSSIP_PORT}")

        with open(WORK / "logs" / f"serf-{index}.log", "wb") as output:
            self.agents.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output))

    def connect(self, deadline: float) -> None:
        for index in range(len(self.agents)):
            while index not in self.connections:
                try:
                    self.connections[index] = Rpc(index)
                except OSError as error:
                    if time.monotonic() > deadline:
                        raise RuntimeError(f"an agent does not respond; see {WORK}/logs/serf-{index}.log") from error
                    time.sleep(0.01)

    def cpu(self) -> float:
        table = accounting.processes()
        return sum(table[agent.pid].cpu for agent in self.agents)

    def join(self, count: int, stagger: float) -> dict[str, float]:
        began = time.monotonic()
        deadline = began + JOIN_TIMEOUT_SECS
        for index in range(count):
            self.start_agent(index)
            time.sleep(stagger)
            if index == 0:
                # An agent that misses the seed retries only after 30 s.
                self.connect(deadline)
        spawned = time.monotonic()

        self.connect(deadline)
        while True:
            behind = sum(rpc.counts() != {"members": count, "failed": 0} for rpc in self.connections.values())
            if not behind or time.monotonic() > deadline:
                break
            time.sleep(0.1)

        return {
            "agents": count,
            "spawn_s": spawned - began,
            "all_alive_after_last_spawn_s": time.monotonic() - spawned,
            "agents_behind": behind,
            "join_cpu_s": self.cpu(),
            "join_bytes": traffic()["bytes"],
        }

    def idle(self, secs: int) -> dict[str, float]:
        machine_before = accounting.snapshot({})
        cpu_before = self.cpu()
        traffic_before = traffic()
        time.sleep(secs)
        usage = accounting.snapshot({}).since(machine_before)

        pids = [agent.pid for agent in self.agents]
        agent_secs = usage.wall * len(pids)
        return {
            "wall_s": usage.wall,
            "cpu_ms_per_agent_s": (self.cpu() - cpu_before) * 1000 / agent_secs,
            **{f"{key}_per_agent_s": (total - traffic_before[key]) / agent_secs for key, total in traffic().items()},
            "resident_kb_per_agent": accounting.memory_kib(pids, "Rss") / len(pids),
            "proportional_kb_per_agent": accounting.memory_kib(pids, "Pss") / len(pids),
            "contended": usage.is_contended(),
        }

    def kill(self, victim: int) -> dict[str, float]:
        """Kills an agent, and measures when each of the others counts one more failed member."""
        self.agents[victim].kill()
        killed = time.monotonic()
        del self.connections[victim]
        failed = len(self.agents) - len(self.connections)

        detected: dict[int, float] = {}
        while len(detected) < len(self.connections) and time.monotonic() - killed < DETECTION_TIMEOUT_SECS:
            for index, rpc in self.connections.items():
                if index not in detected and rpc.counts()["failed"] >= failed:
                    detected[index] = time.monotonic() - killed
            time.sleep(0.02)

        result: dict[str, float] = {"victim": victim, "detected_by": len(detected), "of": len(self.connections)}
        if times := sorted(detected.values()):
            result |= {"first_s": times[0], "median_s": times[len(times) // 2], "last_s": times[-1]}
        return result

    def close(self) -> None:
        for agent in self.agents:
            agent.kill()
            agent.wait()


def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, object]:
    joined = cluster.join(options.agents, options.stagger)
    log("serf: joined", joined)

    time.sleep(SETTLE_SECS)
    idle = cluster.idle(options.idle)

    kills = []
    # The same victims as in tests/system/src/serf.rs.
    step = 7 if options.agents > max(30, options.kills * 7) else 1
    for number in range(options.kills):
        kills.append(cluster.kill(options.agents - 1 - number * step))
        log("serf: killed", kills[-1])
        time.sleep(KILL_INTERVAL_SECS)

    failed = max(rpc.counts()["failed"] for rpc in cluster.connections.values())
    return {**joined, "idle": idle, "kills": kills, "falsely_failed": failed - options.kills}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("agents", type=int, help="number of agents, 3 to 200")
    parser.add_argument("--idle", type=int, default=60, help="seconds of the idle measurement (%(default)s)")
    parser.add_argument("--kills", type=int, default=5, help="agents to kill, one after another (%(default)s)")
    parser.add_argument("--stagger", type=float, default=0.02, help="seconds between two starts (%(default)s)")
    options = parser.parse_args()
    if not 3 <= options.agents <= 200 or not 0 <= options.kills <= options.agents - 2:
        parser.error("start 3 to 200 agents, and leave at least two alive")

    exit_on_signals()
    with lock_machine(), namespace(), contextlib.closing(Cluster()) as cluster:
        print(json.dumps(measure(cluster, options), indent=1))


if __name__ == "__main__":
    main()
