#!/usr/bin/env python3
"""Counts the instructions and cache misses of one request through two proxies, 32 at a time, for Starling and HAProxy with HTTP/2 and TLS.

Each proxy has one worker thread, and writes no access log. Callgrind counts that thread in user space. Starling's main thread is left out:
its gossip goes by time, which passes slowly under Callgrind. The caches are simulated, so the misses are the same on every processor.
Prints lines for tests/bench/instructions.
"""

import argparse
import contextlib
import re
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from agents import Agents, free_port, give_up, listener, offer

CONCURRENCY = 32
WARM_UP_REQUESTS = 2_000
REQUESTS = 8_000
START_TIMEOUT_SECS = 60
BODY = "x" * 128
GRPC_MESSAGE = b"\0" + len(BODY).to_bytes(4, "big") + BODY.encode()
BROWSER_HEADERS = [
    "user-agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "accept-language: en-GB,en;q=0.5",
    "accept-encoding: gzip, deflate, br, zstd",
    "cookie: session=0123456789abcdef0123456789abcdef",
    "referer: http://shop.example/cart",
    "sec-fetch-mode: navigate",
    "sec-fetch-site: same-origin",
]
# First-level caches of 32 KiB, as most server processors have: size, ways and line size.
CACHES = ["--cache-sim=yes", "--I1=32768,8,64", "--D1=32768,8,64", "--LL=1048576,16,64"]
# Callgrind's events, by the end of their line in the output.
MEASURES = {"": ["Ir"], " code misses": ["I1mr"], " data misses": ["D1mr", "D1mw"]}
WORKLOADS = {"small": [], "browser": BROWSER_HEADERS, "grpc": ["content-type: application/grpc", "te: trailers"]}


@dataclass
class Pair:
    """The calling and the serving proxy, by the path that their profiles begin with."""

    processes: dict[Path, int]
    http_port: int
    grpc_port: int
    has_main_thread: bool


@contextlib.contextmanager
def running(*command: str | Path) -> Iterator[int]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


def callgrind(profile: Path) -> list[str]:
    return ["valgrind", "--tool=callgrind", "--instr-atstart=no", "--separate-threads=yes", *CACHES, f"--callgrind-out-file={profile}"]


@contextlib.contextmanager
def backend(work: Path, grpc_program: Path) -> Iterator[tuple[int, int]]:
    """Runs nginx and the gRPC server, and yields their ports."""
    http_port = free_port()
    grpc_port = free_port()
    (work / "message").write_bytes(GRPC_MESSAGE)
    (work / "nginx.conf").write_text(f"""
        daemon off;
        master_process off;
        pid {work}/nginx.pid;
        events {{}}
        http {{
            access_log off;
            keepalive_requests 1000000;
            client_body_temp_path {work};
            proxy_temp_path {work};
            fastcgi_temp_path {work};
            scgi_temp_path {work};
            uwsgi_temp_path {work};
            server {{ listen 127.0.0.1:{http_port}; return 200 "{BODY}"; }}
        }}
    """)
    with running("nginx", "-e", "stderr", "-c", work / "nginx.conf"), running(grpc_program, "serve", f"127.0.0.1:{grpc_port}"):
        yield http_port, grpc_port


def start_nodes(agents: Agents, backend_ports: tuple[int, int], wrapper: Callable[[Path], list[str]] = lambda _: []) -> Pair:
    """`wrapper` gives the variables and the program that precede a node's command, from the path of its profile."""
    pair = Pair({}, free_port(), free_port(), has_main_thread=True)
    listeners = listener(pair.http_port, "orders") + listener(pair.grpc_port, "stock")
    offers = offer("orders", backend_ports[0]) + offer("stock", backend_ports[1], "grpc")

    for name, services, tables in ("caller", ["web"], listeners), ("server", ["orders", "stock"], offers):
        profile = agents.work / f"starling-{name}"
        within = ["env", "STARLING_LOG_ACCESS=off", *wrapper(profile)]
        pair.processes[profile] = agents.start(name, services, tables, within=within).pid
    return pair


@contextlib.contextmanager
def starling(agents: Agents, backend_ports: tuple[int, int]) -> Iterator[Pair]:
    # A handshake under Callgrind may be slow enough for the fallback to TCP.
    yield start_nodes(agents, backend_ports, lambda profile: ["STARLING_MESH_CARRIER=quic", *callgrind(profile)])
    agents.end()


@contextlib.contextmanager
def haproxy(work: Path, backend_ports: tuple[int, int]) -> Iterator[Pair]:
    pair = Pair({}, free_port(), free_port(), has_main_thread=False)
    key = work / "hop.pem"
    new_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-keyout", f"{key}.key"]
    subprocess.run(["openssl", "req", "-x509", "-subj", "/CN=hop", "-out", key, *new_key], check=True, capture_output=True)

    sections = {"caller": "", "server": ""}
    for entry, target, protocol in (pair.http_port, backend_ports[0], ""), (pair.grpc_port, backend_ports[1], "proto h2"):
        hop = f"127.0.0.1:{free_port()}"
        sections["caller"] += f"listen {entry}\n bind 127.0.0.1:{entry} {protocol}\n server hop {hop} ssl verify none alpn h2\n"
        sections["server"] += f"listen {entry}\n bind {hop} ssl crt {key} alpn h2\n server app 127.0.0.1:{target} {protocol}\n"

    common = "global\n nbthread 1\n maxconn 200\ndefaults\n mode http\n http-reuse always\n timeout client 1m\n timeout server 1m\n timeout connect 1m\n"
    with contextlib.ExitStack() as stack:
        for name, text in sections.items():
            profile = work / f"haproxy-{name}"
            configuration = work / f"{name}.cfg"
            configuration.write_text(common + text)
            pair.processes[profile] = stack.enter_context(running(*callgrind(profile), "haproxy", "-db", "-f", configuration))
        yield pair


def send(pair: Pair, workload: str, requests: int, work: Path) -> bool:
    """Returns whether all requests have succeeded."""
    if workload == "grpc":
        target = ["-c1", f"-m{CONCURRENCY}", "--data", str(work / "message"), f"http://127.0.0.1:{pair.grpc_port}/bench.Echo/Call"]
    else:
        target = ["--h1", f"-c{CONCURRENCY}", f"http://127.0.0.1:{pair.http_port}/item/7"]

    headers = [f"--header={header}" for header in WORKLOADS[workload]]
    report = subprocess.run(["h2load", f"-n{requests}", *headers, *target], capture_output=True, text=True, check=False).stdout

    # h2load misses the status of a response without a reason phrase, as HAProxy sends it.
    return f"({requests * len(GRPC_MESSAGE if workload == 'grpc' else BODY)}) data" in report


def warm_up(pair: Pair, workload: str, work: Path) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECS
    while not send(pair, workload, WARM_UP_REQUESTS, work):
        if time.monotonic() > deadline:
            give_up(f"{workload}: the requests keep failing")
        time.sleep(0.2)


def control(pair: Pair, *options: str) -> None:
    for pid in pair.processes.values():
        subprocess.run(["callgrind_control", *options, str(pid)], check=True, capture_output=True)


def measure(pair: Pair, workloads: Sequence[str], work: Path, kept: Path | None) -> None:
    for workload in workloads:
        warm_up(pair, workload, work)

        # Valgrind first translates all code anew, which may delay a request beyond its deadline.
        control(pair, "--instr=on")
        send(pair, workload, 10 * CONCURRENCY, work)
        control(pair, "--zero")
        if not send(pair, workload, REQUESTS, work):
            give_up(f"{workload}: a request failed")
        control(pair, "--instr=off")
        control(pair, "--dump")

        for profile in pair.processes:
            # One file for each thread, in the order of their start.
            files = sorted(profile.parent.glob(f"{profile.name}.*-*"))
            workers = files[1:] if pair.has_main_thread else files
            totals = sum(map(events, workers), Counter[str]())
            for suffix, names in MEASURES.items():
                print(f"{workload} {profile.name}{suffix}\t{sum(totals[name] for name in names) // REQUESTS}", flush=True)

            if kept:
                kept.mkdir(parents=True, exist_ok=True)
                shutil.copy(max(workers, key=lambda file: events(file)["Ir"]), kept / f"{workload}-{profile.name}.out")
            for file in files:
                file.unlink()


def events(profile: Path) -> Counter[str]:
    """The totals of a profile. That of an idle thread has none."""
    text = profile.read_text(errors="replace")
    names, totals = (re.search(f"^{key}: (.*)", text, re.MULTILINE) for key in ("events", "totals"))
    if not names or not totals:
        return Counter()

    # Callgrind omits the zeros at the end.
    return Counter(dict(zip(names[1].split(), map(int, totals[1].split()), strict=False)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("starling")
    parser.add_argument("grpc", type=Path, help="the program of tests/bench/grpc")
    parser.add_argument("--workload", action="append", choices=WORKLOADS, help="repeatable; all by default")
    parser.add_argument("--only", choices=["starling", "haproxy"])
    parser.add_argument("--keep", type=Path, metavar="DIR", help="copy the profiles there, for callgrind_annotate")
    options = parser.parse_args()
    workloads = options.workload or list(WORKLOADS)

    with Agents(options.starling) as agents, backend(agents.work, options.grpc.resolve()) as ports:
        if options.only != "haproxy":
            with starling(agents, ports) as pair:
                measure(pair, workloads, agents.work, options.keep)

        if options.only != "starling":
            with haproxy(agents.work, ports) as pair:
                measure(pair, workloads, agents.work, options.keep)


if __name__ == "__main__":
    main()
