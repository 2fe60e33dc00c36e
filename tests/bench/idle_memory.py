#!/usr/bin/env python3
"""Shows what the resident memory of an idle agent consists of, and what an idle connection adds on the calling and the serving node.

Each agent has one worker thread. Each connection has carried one request to nginx.
"""

import argparse
import collections
import contextlib
import re
import resource
import socket
import time
from collections.abc import Callable
from pathlib import Path

from agents import Agents, free_port, listener, offer
from instructions_under_load import running

CONNECTIONS = 2_000
SETTLE_SECS = 5
BODY = b"idle"
HTTP1_REQUEST = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"
# The preface, empty settings, and the headers of `GET http://a/`.
HTTP2_REQUEST = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0" + b"\0\0\6\1\5\0\0\0\1\x82\x84\x86\x41\1a"
MAPPING = re.compile(r"^\S+-\S+ (\S+) \S+ \S+ \S+ *([^\n]*)$.*?^Rss: +(\d+).*?^Anonymous: +(\d+)", re.MULTILINE | re.DOTALL)


def resident_kib(pid: int, program: str) -> collections.Counter[str]:
    parts: collections.Counter[str] = collections.Counter()

    for permissions, path, resident, private in MAPPING.findall(Path(f"/proc/{pid}/smaps").read_text()):
        shared = int(resident) - int(private)
        if path == program:
            parts["code" if "x" in permissions else "constants and relocations"] += shared
            parts["relocated data"] += int(private)
        else:
            parts["system libraries"] += shared
            parts["heap and stacks"] += int(private)

    return parts


def call(port: int, request: bytes) -> socket.socket:
    """Returns the connection after its response."""
    with contextlib.ExitStack() as on_error:
        connection = on_error.enter_context(socket.create_connection(("127.0.0.1", port), timeout=5))
        connection.sendall(request)

        received = b""
        while not received.endswith(BODY):
            piece = connection.recv(4096)
            if not piece:
                raise ConnectionError(f"unexpected response: {received!r}")
            received += piece

        on_error.pop_all()
        return connection


def succeeds(connect: Callable[[], socket.socket]) -> bool:
    try:
        connect().close()
    except OSError:
        return False
    return True


def measure(agents: Agents, backend_port: int) -> None:
    http_port = free_port()
    tcp_port = free_port()
    caller = agents.start("caller", ["web"], listener(http_port, "orders"), listener(tcp_port, "db"))
    server = agents.start("server", ["orders", "db"], offer("orders", backend_port), offer("db", backend_port, "tcp"))
    clients: dict[str, Callable[[], socket.socket]] = {
        "HTTP/1.1": lambda: call(http_port, HTTP1_REQUEST),
        "TCP": lambda: call(tcp_port, HTTP1_REQUEST),
        "HTTP/2": lambda: call(http_port, HTTP2_REQUEST),
    }

    def heap_kib() -> list[int]:
        return [resident_kib(agent.pid, agents.starling)["heap and stacks"] for agent in (caller, server)]

    agents.wait_for("the first calls", lambda: all(map(succeeds, clients.values())), every=0.2)
    time.sleep(SETTLE_SECS)

    parts = resident_kib(caller.pid, agents.starling)
    for name, kib in [*sorted(parts.items()), ("total", parts.total())]:
        print(f"idle agent, {name}: {kib / 1024:.1f} MiB")

    # All stay open, so that no protocol reuses the memory of another one.
    with contextlib.ExitStack() as connections:
        for protocol, connect in clients.items():
            before = heap_kib()
            for _ in range(CONNECTIONS):
                connections.enter_context(connect())

            calling, serving = ((after - start) / CONNECTIONS for start, after in zip(before, heap_kib(), strict=True))
            print(f"idle {protocol} connection: {calling:.1f} KiB on the calling node, {serving:.1f} KiB on the serving node")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("starling")
    options = parser.parse_args()

    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    with Agents(options.starling) as agents:
        port = free_port()
        configuration = agents.work / "nginx.conf"
        configuration.write_text(f"""
            daemon off;
            master_process off;
            pid {agents.work}/nginx.pid;
            events {{ worker_connections {2 * CONNECTIONS}; }}
            http {{
                access_log off;
                server {{ listen 127.0.0.1:{port}; return 200 "{BODY.decode()}"; }}
            }}
        """)
        with running("nginx", "-e", "stderr", "-c", configuration):
            measure(agents, port)


if __name__ == "__main__":
    main()
