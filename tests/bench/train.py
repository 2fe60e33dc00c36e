#!/usr/bin/env python3
"""train.py load STARLING GRPC: puts the loads of a usual day on two agents on loopback, so that an instrumented build tells what it does most.
train.py trace STARLING GRPC DIRECTORY: a short run of the same loads under callgrind, which writes there what the agents ran.
train.py rest STARLING DIRECTORY: two agents start, answer a little and rest, under callgrind, which writes there what they ran.

The loads are HTTP/1.1 with few fields and with a browser's, kept connections and new ones, uploads and downloads, HTTP/2 in and out, gRPC, opaque TCP both ways. Takes a minute. Needs h2load
(nghttp2-client), and valgrind for `trace` and `rest`; GRPC is the program of tests/bench/grpc.
"""
import asyncio
import os
import re
import subprocess
import sys
import tempfile
import time

from agents import Agents, give_up, listener, offer

SECONDS = 4
REST_SECONDS = 70  # the slowest timer of an idle node has a minute
LOG_LINE = b'{"level":"info","message":"GET /cart 200","traceparent":"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00"}\n'
SMALL, LARGE = b"x" * 128, os.urandom(200_000)
FEW = b"host: orders.mesh\r\naccept: */*\r\n"
BROWSER = FEW + (
    b"user-agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0\r\naccept-language: en-GB,en;q=0.5\r\n"
    b"accept-encoding: gzip, deflate, br, zstd\r\ncookie: session=0123456789abcdef\r\nreferer: http://shop.example/cart\r\n"
    b"sec-fetch-mode: navigate\r\nsec-fetch-site: same-origin\r\n")
PORTS = {"entry": 27_001, "over_http2": 27_002, "tcp": 27_003, "grpc": 27_004, "application": 27_010, "echo": 27_011, "calls": 27_012}
WAYS_IN = {"entry": "orders", "over_http2": "front", "tcp": "echo", "grpc": "calls"}
OFFERS = {"orders": ("application", "http"), "front": ("entry", "http2"), "echo": ("echo", "tcp"), "calls": ("calls", "grpc")}


async def read_message(reader):
    """The head of a request or an answer, and its body by its length."""
    head = await reader.readuntil(b"\r\n\r\n")
    length = next((int(line[15:]) for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:")), 0)
    return head, await reader.readexactly(length)


async def application(reader, writer):
    """Answers what a path asks for."""
    try:
        while True:
            head, _ = await read_message(reader)
            body = LARGE if b" /large" in head.split(b"\r\n", 1)[0] else SMALL
            writer.write(b"HTTP/1.1 200 OK\r\nserver: train\r\ncontent-type: text/plain\r\ncontent-length: %d\r\n\r\n" % len(body) + body)
            await writer.drain()
    except (asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):  # the last: at the end of a run
        writer.close()


async def echo(reader, writer):
    try:
        while piece := await reader.read(1 << 16):
            writer.write(piece)
            await writer.drain()
    except ConnectionError:
        pass
    writer.close()


async def call(until, fields, path=b"/cart/items?page=2", body=b"", keeps=True):
    """One client that asks again and again; how often."""
    request = b"%s %s HTTP/1.1\r\n%s" % (b"POST" if body else b"GET", path, fields)
    request += (b"content-length: %d\r\n" % len(body) if body else b"") + (b"" if keeps else b"connection: close\r\n") + b"\r\n" + body
    answers, connection = 0, None
    while time.monotonic() < until:
        reader, writer = connection or await asyncio.open_connection("127.0.0.1", PORTS["entry"])
        writer.write(request)
        head, _ = await read_message(reader)
        if not head.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"answered {head!r}")
        answers += 1
        connection = (reader, writer) if keeps else None
        if not keeps:
            writer.close()
    return answers


async def clients(count, *args, **options):
    until = time.monotonic() + SECONDS
    return sum(await asyncio.gather(*(call(until, *args, **options) for _ in range(count))))


async def carry():
    """Bytes there and back through opaque TCP."""
    reader, writer = await asyncio.open_connection("127.0.0.1", PORTS["tcp"])
    until, came = time.monotonic() + SECONDS, 0

    async def send():
        while time.monotonic() < until:
            writer.write(LARGE)
            await writer.drain()
        writer.write_eof()

    sending = asyncio.create_task(send())
    while piece := await reader.read(1 << 16):
        came += len(piece)
    await sending
    return came


async def http2(port, requests):
    """Many streams at a time on one connection."""
    command = ["h2load", "-n", str(requests), "-c", "4", "-m", "8", f"http://127.0.0.1:{PORTS[port]}/cart"]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    told, _ = await process.communicate()
    succeeded = re.search(rb"(\d+) succeeded", told)
    if process.returncode or not succeeded:
        raise RuntimeError(f"h2load failed: {told!r}")
    return int(succeeded[1])


async def grpc(program, messages):
    """32 calls at a time on one connection, of so many messages each, one after the other."""
    command = [program, "call", f"127.0.0.1:{PORTS['grpc']}", "32", str(messages), str(SECONDS)]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    told, _ = await process.communicate()
    if process.returncode:
        raise RuntimeError(f"{command} failed: {told!r}")
    return told.decode().strip()[:60]


async def answered():
    for _ in range(100):
        try:
            async with asyncio.timeout(5):
                if await call(time.monotonic() + 0.01, FEW):
                    return
        except (OSError, RuntimeError, TimeoutError, asyncio.IncompleteReadError):
            await asyncio.sleep(0.2)
    raise RuntimeError("no answer from the mesh")


async def rest(agents, log):
    async with await asyncio.start_server(application, "127.0.0.1", PORTS["application"]):
        await answered()
        await clients(2, FEW)
        log.write(LOG_LINE * 2_000)
        for command in (["stat", "--mesh"], ["stat", "--mesh"], ["members"]):
            await asyncio.to_thread(agents.command, "--admin", f"{agents.work}/caller/admin.sock", *command)
        await asyncio.sleep(REST_SECONDS)


async def load(program, http2_requests):
    await asyncio.start_server(application, "127.0.0.1", PORTS["application"])
    await asyncio.start_server(echo, "127.0.0.1", PORTS["echo"])
    await answered()
    for name, work in {
        "few fields": lambda: clients(32, FEW),
        "a browser's fields": lambda: clients(32, BROWSER),
        "one client": lambda: clients(1, FEW),
        "new connections": lambda: clients(16, FEW, keeps=False),
        "downloads": lambda: clients(4, FEW, b"/large"),
        "uploads": lambda: clients(4, FEW, body=LARGE[:50_000]),
        "HTTP/2": lambda: http2("entry", http2_requests),
        "HTTP/2 to a service that speaks it": lambda: http2("over_http2", http2_requests),
        "gRPC calls": lambda: grpc(program, 1),
        "gRPC streams": lambda: grpc(program, 1_000),
        "bytes of TCP": carry,
    }.items():
        print(f"{name}: {await work()}", file=sys.stderr, flush=True)


def count(starling, work, *more, **options):
    """Does the work while two agents run, the caller's with more lines of configuration. They write what they have counted as they end in good order."""
    with Agents(starling) as agents:
        agents.start("caller", ["web"], *(listener(PORTS[port], service) for port, service in WAYS_IN.items()), *more, **options)
        # `front` speaks HTTP/2, and is the caller's own way to `orders`.
        agents.start("server", OFFERS, *(offer(name, PORTS[port], protocol) for name, (port, protocol) in OFFERS.items()), **options)
        asyncio.run(work(agents))
        if any(ends := agents.end()):
            give_up(f"the agents ended with {ends}")


def callgrind(directory):
    return ("valgrind", "--tool=callgrind", "--demangle=no", f"--callgrind-out-file={os.path.abspath(directory)}/%p")


def main():
    work, starling, other = sys.argv[1], *map(os.path.abspath, sys.argv[2:4])
    if work == "rest":
        # With all that a user's node has. The application takes the place of the collector.
        otlp = f'otlp = "http://127.0.0.1:{PORTS["application"]}"\notlp_signals = ["traces", "metrics", "logs"]\nsampling = 1.0\n'
        with tempfile.NamedTemporaryFile(buffering=0) as log:
            web = f'{offer("web", PORTS["application"])}log = "{log.name}"\n'
            return count(starling, lambda agents: rest(agents, log), f"[telemetry]\n{otlp}", web, within=callgrind(other), only=False)
    backend = subprocess.Popen([other, "serve", f"127.0.0.1:{PORTS['calls']}"])
    try:
        if work == "trace":
            count(starling, lambda _: load(other, 1_000), within=callgrind(sys.argv[4]))
        else:
            count(starling, lambda _: load(other, 30_000))
    finally:
        backend.kill()
        backend.wait()


main()
