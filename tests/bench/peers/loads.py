"""Load generators and the basic tests. A test sends one kind of load through a pair, and returns its metrics."""
import functools
import json
import os
import re
import shlex
import subprocess
from argparse import Namespace
from collections.abc import Callable

from accounting import Usage, snapshot
from pair import NODE_A, Pair
from workdir import HERE

Metrics = dict[str, float]
Test = Callable[[Pair, str, Namespace], Metrics]

MAX_OVERRUN_SECS = 15
POST_BYTES = 1_000
GUARDED_ENTRY = "127.0.0.1:8084"


def measure(pair: Pair, command: list[str], secs: int) -> tuple[str, Usage]:
    """Runs a load generator on node A. Returns its output, and the CPU use during its run."""
    before = snapshot(pair.groups)
    with pair.spawn(NODE_A, command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as generator:
        try:
            output, _ = generator.communicate(timeout=secs + MAX_OVERRUN_SECS)
        except subprocess.TimeoutExpired as error:
            raise RuntimeError(f"{command[0]} did not finish") from error
        finally:
            generator.kill()
    return output, snapshot(pair.groups).since(before)


def parse(output: str) -> Metrics:
    line = re.search(r"^JSON (.*)$", output, re.MULTILINE)
    if not line:
        raise RuntimeError(f"the load generator failed: {output.strip()[-300:]}")
    return dict(json.loads(line[1]))


def with_cost(metrics: Metrics, usage: Usage, count: float, unit: str = "us_per_req") -> Metrics:
    """Adds the CPU time of the proxies, divided by `count` requests or gigabytes."""
    if not count:
        # Not an exception: a warm-up may end while the proxies are still in their TLS handshakes.
        return {**metrics, "failed": 1}

    cpu = {name: usage.cpu.get(name, 0.0) for name in ("A", "B")}
    cpu["pair"] = cpu["A"] + cpu["B"]
    scale = 1e6 if unit == "us_per_req" else 1
    cost = {f"{name}_{unit}": seconds * scale / count for name, seconds in cpu.items()}
    return {**metrics, **cost, "contended": usage.is_contended()}


def wrk(pair: Pair, entry: str, connections: int, secs: int, path: str = "/", headers: dict[str, str] | None = None, post_bytes: int = 0) -> Metrics:
    """Closed loop: each connection sends its next request after the previous response."""
    command = ["wrk", "-t1", f"-c{connections}", f"-d{secs}s", "--timeout", "20s", "-s", str(HERE / "wrk.lua")]
    for name, value in (headers or {}).items():
        command += ["-H", f"{name}: {value}"]
    command.append(f"http://{entry}{path}")
    if post_bytes:
        command += ["--", str(post_bytes)]
    output, usage = measure(pair, command, secs)

    metrics = parse(output)
    metrics["rps"] = metrics["requests"] * 1e6 / metrics["duration_us"]
    return with_cost(metrics, usage, metrics["requests"])


def saturate(pair: Pair, entry: str, options: Namespace, post_bytes: int = 0) -> Metrics:
    wrk(pair, entry, options.conns, min(2, options.secs), post_bytes=post_bytes)  # Warm-up.
    return wrk(pair, entry, options.conns, options.secs, post_bytes=post_bytes)


def guarded(pair: Pair, entry: str, options: Namespace) -> Metrics:
    """Small requests to a service with a policy and a route. The other proxies get plain ones."""
    if pair.peer.a_cmd and not pair.peer.conf:
        entry = GUARDED_ENTRY
        pair.wait_until_ready(entry)
        applied = subprocess.run(shlex.split(os.environ["BENCH_APPLY"]), capture_output=True, text=True, check=False)

        allowed, denied = (NODE_A.attempt("curl", "-si", f"http://{entry}{path}").stdout for path in ("/", "/secret"))
        if not (allowed.startswith("HTTP/1.1 200") and "x-route: default" in allowed and denied.startswith("HTTP/1.1 403")):
            raise RuntimeError(f"the documents do not have their effect: {applied.stderr}{allowed}{denied}")

    return saturate(pair, entry, options)


def one_connection(pair: Pair, entry: str, options: Namespace) -> Metrics:
    wrk(pair, entry, 1, 1)  # Warm-up.
    return wrk(pair, entry, 1, max(1, options.secs // 2))


def new_connections(pair: Pair, entry: str, options: Namespace) -> Metrics:
    headers = {"Connection": "close"}
    wrk(pair, entry, 16, 1, headers=headers)  # Warm-up.
    return wrk(pair, entry, 16, max(1, options.secs // 2), headers=headers)


def rate(pair: Pair, entry: str, options: Namespace) -> Metrics:
    """Open loop: Poisson arrivals, after one second of warm-up."""
    command = ["rategen", *entry.split(":"), str(options.conns), str(options.rate), str(options.secs), "1"]
    output, usage = measure(pair, command, options.secs + 1)

    metrics = parse(output)
    return with_cost(metrics, usage, metrics["all"])


def bulk(pair: Pair, entry: str, options: Namespace, download: bool = False) -> Metrics:
    """One iperf3 stream. The throughput excludes the first second; the CPU cost includes it."""
    address, port = entry.split(":")
    secs = max(1, options.secs * 4 // 5)
    command = ["iperf3", "--client", address, "--port", port, "--time", str(secs), "--omit", "1", "--json"]
    if download:
        command.append("--reverse")
    output, usage = measure(pair, command, secs + 1)

    report = json.loads(output)
    if "error" in report:
        raise RuntimeError(report["error"])
    gigabytes = sum(interval["sum"]["bytes"] for interval in report["intervals"]) / 1e9
    return with_cost({"gbps": report["end"]["sum_received"]["bits_per_second"] / 1e9}, usage, gigabytes, "s_per_gb")


# Each test with the field of `Peer` that has its address. compare.py adds more.
TESTS: dict[str, tuple[str, Test]] = {
    "sat": ("entry", saturate),
    "post": ("entry", functools.partial(saturate, post_bytes=POST_BYTES)),
    "guarded": ("entry", guarded),
    "low": ("entry", one_connection),
    "rate": ("entry", rate),
    "conn": ("entry", new_connections),
    "connop": ("tcphttp_entry", new_connections),
    "bulk": ("tcp_entry", bulk),
    "bulkr": ("tcp_entry", functools.partial(bulk, download=True)),
}
