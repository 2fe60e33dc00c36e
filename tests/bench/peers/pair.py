"""Runs two proxies and their backends. Load starts on node A, and passes proxy A, mutual TLS and proxy B to a backend on node B."""
import contextlib
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import accounting
from workdir import HERE, WORK

NODE_A = "peers-a"
NODE_B = "peers-b"
# Files that the backend serves, with their sizes in bytes.
BODIES = {"1k": 1_000, "100k": 100_000, "10m": 10_000_000}
START_TIMEOUT_SECS = 30
STOP_TIMEOUT_SECS = 4


@dataclass
class Peer:
    """A pair of proxies. The entries are the addresses that node A sends load to; an empty entry is not supported."""

    name: str
    a_cmd: str = ""
    b_cmd: str = ""
    conf: str = ""  # Directory in conf/.
    entry: str = "127.0.0.1:8080"  # HTTP to nginx.
    tcp_entry: str = "127.0.0.1:8081"  # Opaque TCP to iperf3.
    tcphttp_entry: str = "127.0.0.1:8082"  # Opaque TCP to nginx.


def proxies(name: str, command: str, **entries: str) -> Peer:
    return Peer(name, command.format(node="a"), command.format(node="b"), name.removesuffix("-h2"), **entries)


# "-h2" means HTTP/2 between the proxies.
PEERS = [
    Peer("direct", entry="10.77.0.2:9000", tcp_entry="10.77.0.2:5201", tcphttp_entry="10.77.0.2:9000"),
    proxies("haproxy-h2", "haproxy -db -f @CONF@/{node}.cfg"),
    proxies("nginx", "nginx -c @CONF@/{node}.conf"),
    proxies("envoy-h2", "envoy -c @CONF@/{node}.yaml --concurrency @THREADS@ --disable-hot-restart --log-level error"),
    proxies("traefik-h2", "traefik --configFile=@CONF@/{node}.yml"),
    proxies(
        "caddy-h2",
        "env XDG_DATA_HOME=@WORK@ XDG_CONFIG_HOME=@WORK@ caddy run --adapter caddyfile --config @CONF@/{node}.caddyfile",
        tcp_entry="",
        tcphttp_entry="",
    ),
]


@contextlib.contextmanager
def network() -> Iterator[None]:
    # A killed run may have left its namespaces behind.
    subprocess.run([HERE / "net.sh", "down"], check=True)
    try:
        subprocess.run([HERE / "net.sh", "up"], check=True)
        yield
    finally:
        subprocess.run([HERE / "net.sh", "down"], check=True)


def write_bodies() -> None:
    (WORK / "bodies").mkdir(exist_ok=True)
    for name, size in BODIES.items():
        (WORK / "bodies" / name).write_bytes(os.urandom(size))


class Pair:
    """The processes of one peer: the backends, and the proxies "A" and "B"."""

    def __init__(self, peer: Peer, threads: int) -> None:
        self.peer = peer
        self.threads = threads
        self.conf = WORK / "conf" / peer.name
        self.running: dict[str, subprocess.Popen[str]] = {}

    @property
    def groups(self) -> dict[str, int]:
        return {name: process.pid for name, process in self.running.items()}

    def start(self) -> None:
        self.render("backend")
        if self.peer.conf:
            self.render(self.peer.conf)

        self.start_server("backend", NODE_B, "nginx -c @CONF@/nginx.conf")
        self.start_server("iperf3", NODE_B, "iperf3 -s -p 5201")
        if self.peer.a_cmd:
            self.start_server("B", NODE_B, self.peer.b_cmd)
            self.start_server("A", NODE_A, self.peer.a_cmd)

        self.wait_until_ready(self.peer.entry)
        if self.peer.tcphttp_entry:
            self.wait_until_ready(self.peer.tcphttp_entry)

    def close(self) -> None:
        while self.running:
            _, process = self.running.popitem()
            pids = accounting.tree(process.pid, accounting.processes())

            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(STOP_TIMEOUT_SECS)

            for pid in pids & accounting.processes().keys():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()

    def fill(self, template: str) -> str:
        variables = {"THREADS": self.threads, "WORK": WORK, "CERTS": WORK / "certs", "CONF": self.conf, "LOGS": WORK / "logs"}
        for name, value in variables.items():
            template = template.replace(f"@{name}@", str(value))
        return template

    def render(self, directory: str) -> None:
        self.conf.mkdir(exist_ok=True)
        for template in (HERE / "conf" / directory).iterdir():
            (self.conf / template.name).write_text(self.fill(template.read_text()))

    def spawn(self, node: str, command: list[str], **options: Any) -> subprocess.Popen[str]:
        """Starts a command on a node. The kernel kills it when this program exits."""
        wrapper = ["setpriv", "--pdeathsig", "KILL", "ip", "netns", "exec", node]
        return subprocess.Popen(wrapper + command, stdin=subprocess.DEVNULL, start_new_session=True, text=True, **options)

    def log_path(self, name: str) -> Path:
        return WORK / "logs" / f"{self.peer.name}-{name}.log"

    def start_server(self, name: str, node: str, command: str) -> None:
        env = os.environ | dict.fromkeys(("THREADS", "GOMAXPROCS", "TOKIO_WORKER_THREADS"), str(self.threads))
        with self.log_path(name).open("wb") as output:
            self.running[name] = self.spawn(node, shlex.split(self.fill(command)), stdout=output, stderr=output, env=env)

    def check_alive(self) -> None:
        for name, process in self.running.items():
            if process.poll() is not None:
                tail = self.log_path(name).read_text(errors="replace")[-1500:]
                raise RuntimeError(f"{name} exited with {process.returncode}: {tail}")

    def wait_until_ready(self, entry: str) -> None:
        command = ["curl", "-sm2", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code} %{size_download}", f"http://{entry}/"]
        deadline = time.monotonic() + START_TIMEOUT_SECS
        while self.spawn(NODE_A, command, stdout=subprocess.PIPE).communicate()[0] != "200 128":
            self.check_alive()
            if time.monotonic() > deadline:
                raise RuntimeError(f"{entry} does not reach the backend after {START_TIMEOUT_SECS} s; see {self.log_path('*')}")
            time.sleep(0.2)

    def memory_mib(self) -> dict[str, float]:
        """Resident and proportional set size of both proxies together."""
        pids = [pid for name, pid in self.groups.items() if name in ("A", "B")]
        return {"rss_mib": accounting.memory_kib(pids, "Rss") / 1024, "pss_mib": accounting.memory_kib(pids, "Pss") / 1024}
