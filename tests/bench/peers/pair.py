"""Runs two proxies and their backends. Load starts on node A, and passes proxy A, mutual TLS and proxy B to a backend on node B."""
import contextlib
import os
import shlex
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import accounting
from testnet import Host, until
from workdir import HERE, WORK

NODE_A = Host("peers-a", WORK / "logs")
NODE_B = Host("peers-b", WORK / "logs")
SYSCTLS = ["net.ipv4.ip_local_port_range=10000 65000", "net.ipv4.tcp_tw_reuse=1", "net.core.somaxconn=8192", "net.ipv6.conf.all.disable_ipv6=1"]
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


def configure(node: Host, address: str) -> None:
    node.ip(f"address add {address}/24 dev eth0", "link set eth0 mtu 1500 up")
    node.run("sysctl", "-qew", *SYSCTLS)

    # Set congestion control per route, so that results do not depend on the host's default.
    local = "table local proto kernel scope host congctl cubic"
    node.ip(
        f"route replace 10.77.0.0/24 dev eth0 proto kernel scope link src {address} congctl cubic",
        f"route replace local 127.0.0.0/8 dev lo src 127.0.0.1 {local}",
        f"route replace local 127.0.0.1 dev lo src 127.0.0.1 {local}",
        f"route replace local {address} dev eth0 src {address} {local}",
    )


@contextlib.contextmanager
def network() -> Iterator[None]:
    """Joins the nodes by a veth pair. A bridge would add its CPU time to the results."""
    with NODE_A, NODE_B:
        NODE_A.ip(f"link add eth0 type veth peer name eth0 netns {NODE_B.pid}")
        configure(NODE_A, "10.77.0.1")
        configure(NODE_B, "10.77.0.2")
        yield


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

    def spawn(self, node: Host, command: list[str], **options: Any) -> subprocess.Popen[str]:
        """Starts a command on a node, with this machine's files. The kernel kills it when this program exits."""
        wrapper = ["setpriv", "--pdeathsig", "KILL", "nsenter", f"--target={node.pid}", "--net", "--uts"]
        return subprocess.Popen(wrapper + command, stdin=subprocess.DEVNULL, start_new_session=True, text=True, **options)

    def log_path(self, name: str) -> Path:
        return WORK / "logs" / f"{self.peer.name}-{name}.log"

    def start_server(self, name: str, node: Host, command: str) -> None:
        env = os.environ | dict.fromkeys(("THREADS", "GOMAXPROCS", "TOKIO_WORKER_THREADS"), str(self.threads))
        with self.log_path(name).open("wb") as output:
            self.running[name] = self.spawn(node, shlex.split(self.fill(command)), stdout=output, stderr=output, env=env)

    def check_alive(self) -> None:
        for name, process in self.running.items():
            if process.poll() is not None:
                tail = self.log_path(name).read_text(errors="replace")[-1500:]
                raise RuntimeError(f"{name} exited with {process.returncode}: {tail}")

    def wait_until_ready(self, entry: str) -> None:
        def responds() -> bool:
            self.check_alive()
            return NODE_A.attempt("curl", "-sm2", "-o", "/dev/null", "-w", "%{http_code} %{size_download}", f"http://{entry}/").stdout == "200 128"

        until(f"{entry} reaches the backend (see {self.log_path('*')})", responds, timeout=START_TIMEOUT_SECS)

    def memory_mib(self) -> dict[str, float]:
        """The memory of both proxies together. Private memory is what the kernel cannot reclaim without swap."""
        pids = [pid for name, pid in self.groups.items() if name in ("A", "B")]
        fields = {"rss_mib": "Rss", "pss_mib": "Pss", "private_mib": "Pss_Anon"}
        return {name: accounting.memory_kib(pids, field) / 1024 for name, field in fields.items()}
