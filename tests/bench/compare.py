#!/usr/bin/env python3
"""Compares Starling with other proxies in one interleaved run, and prints a Markdown table. hop.sh prepares and starts it.

Tests:
  sat, low          closed loop over 32 connections, or one
  post              as `sat`, with a body of 1,000 bytes
  guarded           as `sat`; Starling also applies a policy and a route (guarded.yaml)
  rate              open loop, 2,000 requests a second
  conn, connop      a new connection for each request, proxied as HTTP or as opaque TCP
  bulk, bulkr       one TCP upload, or download
  c256              closed loop over 256 connections
  rate1k            as `rate`, but 1,000 requests a second
  browser           closed loop, requests with the fields of a browser; bytes on the wire between the nodes, a request
  http2             HTTP/2 in, 8 connections of 16 streams; left out by those who take none without TLS
  grpc, grpc_stream 32 calls at a time of one message, and of 1,000 one after the other; requests are messages here. $BENCH_GRPC is the program of
                    tests/bench/grpc. HAProxy and Envoy only
  body1k, body100k, body10m   answers of so many bytes, 8 at a time
  mixed, mixed1g    2,000 requests a second beside a bulk transfer that takes all it can get, or 1 Gbit/s (p50 and p99 beside those of `rate`)
  where, where1     as `sat` and `low`, sampled by perf: what the kernel, libraries and the proxies' own code take of each request, and how often a
                    request enters the kernel and puts a thread to sleep. Being watched costs some of the CPU time
  idle1k, idle10k   memory of both proxies with so many open connections that each carried a request
Where `direct` is among the others, the table tells what each pair adds to its latency in `rate` and `rate1k`.
With --control, the last pair runs a second time under the name `control`: the difference between the two is the noise of the run.
"""
import argparse
import json
import os
import pathlib
import re
import subprocess
import sys
import time

PEERS = pathlib.Path(__file__).resolve().with_name("peers")
sys.path[:0] = [str(PEERS), str(PEERS.parents[1])]
import accounting  # noqa: E402
import loads  # noqa: E402
import run  # noqa: E402
from pair import BODIES, NODE_A, NODE_B  # noqa: E402
from workdir import log  # noqa: E402

import where  # noqa: E402

HOLD = pathlib.Path(__file__).with_name("hold_connections.py").resolve()
BROWSER = {
    "User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "Accept-Language": "en-GB,en;q=0.5",
    "Accept-Encoding": "gzip, deflate, br, zstd",
    "Cookie": "session=0123456789abcdef0123456789abcdef",
    "Referer": "http://shop.example/cart",
    "Sec-Fetch-Mode": "navigate",
    "Sec-Fetch-Site": "same-origin",
}

GRPC_PORT = 9100
GRPC_PROXIES = ("haproxy", "envoy")


def wire_bytes():
    """Bytes that left and reached node A, headers of Ethernet included."""
    names = subprocess.run([*NODE_A.prefix(), "cat", "/proc/net/dev"], capture_output=True, text=True, check=True)
    total = 0
    for line in names.stdout.splitlines()[2:]:
        name, _, numbers = line.partition(":")
        if name.strip() != "lo":
            fields = numbers.split()
            total += int(fields[0]) + int(fields[8])
    return total


def c256(pair, address, options):
    loads.wrk(pair, address, 256, 1)
    return loads.wrk(pair, address, 256, options.secs)


def rate1k(pair, address, options):
    return loads.rate(pair, address, argparse.Namespace(**vars(options) | {"rate": 1_000}))


def browser(pair, address, options):
    loads.wrk(pair, address, options.conns, 1, headers=BROWSER)
    before = wire_bytes()
    figures = loads.wrk(pair, address, options.conns, options.secs, headers=BROWSER)
    return figures | {"wire": (wire_bytes() - before) / max(1, figures["requests"])}


def http2(pair, address, options):
    command = ["h2load", "-c8", "-m16", "-D", str(options.secs), f"http://{address}/"]
    output, delta = loads.measure(pair, command, options.secs)
    found = re.search(r"(\d+) succeeded, (\d+) failed", output)
    succeeded, failed = map(int, found.groups()) if found else (0, 0)
    if not succeeded:
        return {"contended": False}
    return loads.with_cost({"rps": succeeded / options.secs, "errors": failed}, delta, succeeded)


def grpc(messages):
    def test(pair, address, options):
        host = "10.77.0.2" if pair.peer.name == "direct" else "127.0.0.1"
        if not pair.peer.conf:
            address = f"{host}:{GRPC_PORT}" if pair.peer.name == "direct" else "127.0.0.1:8083"
        program = os.environ.get("BENCH_GRPC")
        if not program or pair.peer.conf not in ("", *GRPC_PROXIES):
            return {"contended": False}
        service = pair.spawn(NODE_B, [program, "serve", f"{host}:{GRPC_PORT}"])
        try:
            call = [program, "call", address, "32", str(messages)]
            until = time.monotonic() + 15
            # It may take a moment until it is known to be there.
            while pair.spawn(NODE_A, [*call, "1"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).wait():
                if time.monotonic() > until:
                    raise RuntimeError("no gRPC call succeeds")
            output, delta = loads.measure(pair, [*call, str(options.secs)], options.secs)
            told = json.loads(output)
            figures = {key: told[key] for key in ("p50", "p99", "p999")} | {"rps": told["answered"] / told["seconds"]}
            return loads.with_cost(figures, delta, told["answered"])
        finally:
            service.kill()
            service.wait()
    return test


def body(size):
    def test(pair, address, options):
        loads.wrk(pair, address, 8, 1, f"/{size}")
        before = wire_bytes()
        figures = loads.wrk(pair, address, 8, options.secs, f"/{size}")
        figures["gbps"] = figures["requests"] * BODIES[size] * 8 / figures["duration_us"] / 1e3
        return figures | {"wire": (wire_bytes() - before) / max(1, figures["requests"])}
    return test


def mixed(bandwidth):
    """Small requests beside a bulk transfer."""
    def test(pair, address, options):
        if not pair.peer.tcp_entry:
            # It carries no opaque TCP: there is nothing to be beside.
            return {"contended": False}
        host, port = pair.peer.tcp_entry.split(":")
        command = ["iperf3", "-c", host, "-p", port, "-b", bandwidth, "-t", str(options.secs + 4)]
        bulk = pair.spawn(NODE_A, command, stdout=subprocess.DEVNULL)
        try:
            time.sleep(1.5)
            figures = loads.rate(pair, address, options)
        finally:
            bulk.kill()
            bulk.wait()
        return {key: value for key, value in figures.items() if not key.endswith("us_per_req")}
    return test


def sampled(conns):
    """Where the time of both proxies goes."""
    def test(pair, address, options):
        loads.wrk(pair, address, conns, 1)
        table = accounting.processes()
        pids = {name: accounting.tree(pair.groups[name], table) for name in ("A", "B") if name in pair.groups}
        with where.sampled(pids) as found:
            figures = loads.wrk(pair, address, conns, options.secs)
        for name in pids:
            cost = figures.get(f"{name}_us_per_req", 0)
            figures |= {f"{name}_{place}": share * cost for place, share in found.shares[name].items()}
            figures |= {f"{name}_{count}": number / max(1, figures["requests"]) for count, number in found.counts[name].items()}
        return figures
    return test


def idle(count):
    def test(pair, address, options):
        command = [sys.executable, str(HOLD), address, str(count)]
        holder = pair.spawn(NODE_A, command, stdout=subprocess.PIPE)
        try:
            line = holder.stdout.readline()
            held = re.match(r"held (\d+)", line)
            if not held or int(held[1]) < count:
                log(f"{pair.peer.name}: of {count} connections {held[1] if held else 'none'}")
                return {"contended": False}
            time.sleep(1)
            return {**pair.memory_mib(), "contended": False}
        finally:
            holder.kill()
            holder.wait()
    return test


loads.TESTS |= {
    "c256": ("entry", c256),
    "rate1k": ("entry", rate1k),
    "browser": ("entry", browser),
    "http2": ("entry", http2),
    **{f"body{size}": ("entry", body(size)) for size in BODIES},
    "grpc": ("entry", grpc(1)),
    "grpc_stream": ("entry", grpc(1_000)),
    "mixed": ("entry", mixed("0")),
    "mixed1g": ("entry", mixed("1G")),
    "where": ("entry", sampled(32)),
    "where1": ("entry", sampled(1)),
    "idle1k": ("entry", idle(1_000)),
    "idle10k": ("entry", idle(10_000)),
}
run.MEASURES["wire"] = "bytes on the wire/request"
run.MEASURES |= {f"{name}_{place}": f"{name} {place} us/request" for name in "AB" for place in where.PLACES}
run.MEASURES |= {f"{name}_{count}": f"{name} {count}/request" for name in "AB" for count in where.COUNTS}


if __name__ == "__main__":
    run.main(__doc__)
