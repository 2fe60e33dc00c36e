"""The program of the tests under load, on VMs and in pods.

`serve` answers HTTP at port 8080, gRPC at 8081 and TCP at 8082, and ends gracefully on SIGTERM.
`call RATE KIND=HOST...` makes RATE calls a second in all, without retries of its own, until SIGTERM. It prints `ready` when each host
has answered once, then each failure and each request that has bypassed the mesh, and the number of calls and the slowest one at its end.

  get, post  HTTP on kept-alive connections
  once       a POST on a connection of its own
  grpc, tcp  a call; a connection
  session    a busy connection that stays open, as to a database; it is opened again when it ends
  lasting    such a connection that must not end
  stream     an HTTP response without an end; it is also opened again
  endless    such a response that must not end
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import select
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import grpc  # type: ignore[import-not-found,import-untyped,unused-ignore]

# Seconds. Longer than two attempts of a resolver.
TIMEOUT = 15
RESPONSE = b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\n"
BODY = b"order"
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def termination() -> asyncio.Event:
    event = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, event.set)
    return event


async def send_events(writer: asyncio.StreamWriter) -> None:
    writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
    while True:
        writer.write(b"event\n")
        await writer.drain()
        await asyncio.sleep(0.1)


async def serve() -> None:
    async def http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                if head.startswith(b"GET /stream "):
                    await send_events(writer)
                if head.startswith(b"POST"):
                    await reader.readexactly(len(BODY))
                writer.write(RESPONSE + (b"meshed" if b"\nstarling-source:" in head.lower() else b"direct"))

    async def tcp(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while (line := await reader.readline()) == b"query\n":
                writer.write(line)
            writer.write(line)

    async def echo(request: bytes, _: Any) -> bytes:
        return request

    terminated, server = termination(), grpc.aio.server()
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Echo", {"Echo": grpc.unary_unary_rpc_method_handler(echo)})])
    server.add_insecure_port("0.0.0.0:8081")
    await server.start()
    listeners = [await asyncio.start_server(tcp, "0.0.0.0", 8082), await asyncio.start_server(http, "0.0.0.0", 8080)]
    await terminated.wait()
    for listener in listeners:
        listener.close()
    # For requests on open connections. `stop` of gRPC cancels the calls that have arrived but not begun.
    await asyncio.sleep(1)
    await server.stop(1)


def is_closed(writer: asyncio.StreamWriter) -> bool:
    """Asks the kernel about an idle connection, as connection pools do. The event loop may lag."""
    return writer.is_closing() or bool(select.select([writer.get_extra_info("socket")], [], [], 0)[0])


async def request(method: str, host: str, idle: list[Connection] | None) -> None:
    while idle and is_closed(idle[-1][1]):
        idle.pop()[1].close()
    reader, writer = idle.pop() if idle else await asyncio.open_connection(host, 8080)

    body = BODY if method == "POST" else b""
    writer.write(f"{method} / HTTP/1.1\r\nhost: {host}\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body)
    head = await reader.readuntil(b"\r\n\r\n")
    if not head.startswith(b"HTTP/1.1 200"):
        raise ValueError(head + await reader.read(300))
    if await reader.readexactly(6) != b"meshed" and not host.endswith(".mesh."):
        print("bypassed", host, time.strftime("%T"), flush=True)

    if idle is None or b"connection: close" in head.lower():
        writer.close()
    else:
        idle.append((reader, writer))


async def ping(host: str) -> None:
    reader, writer = await asyncio.open_connection(host, 8082)
    writer.write(b"ping\n")
    if (answer := await reader.readline()) != b"ping\n":
        raise ValueError(answer)
    try:
        rest = await reader.read()
    except ConnectionResetError as error:
        raise EOFError("reset after the whole response") from error
    writer.close()
    if rest:
        raise ValueError(rest)


async def session(host: str, may_end: bool) -> None:
    while True:
        with contextlib.suppress(OSError, EOFError):
            reader, writer = await asyncio.open_connection(host, 8082)
            with contextlib.closing(writer):
                while True:
                    writer.write(b"query\n")
                    await reader.readuntil()
                    await asyncio.sleep(0.1)
        if not may_end:
            print("failed", f"lasting={host}", time.strftime("%T"), flush=True)
        await asyncio.sleep(0.1)


async def stream(host: str, may_end: bool) -> None:
    while True:
        with contextlib.suppress(OSError, EOFError):
            reader, writer = await asyncio.open_connection(host, 8080)
            with contextlib.closing(writer):
                writer.write(f"GET /stream HTTP/1.1\r\nhost: {host}\r\n\r\n".encode())
                while True:
                    await reader.readuntil()
        if not may_end:
            print("failed", f"endless={host}", time.strftime("%T"), flush=True)
        await asyncio.sleep(0.1)


def sender(kind: str, host: str) -> Callable[[], Awaitable[None]]:
    if kind == "grpc":
        method = grpc.aio.insecure_channel(f"{host}:8081").unary_unary("/test.Echo/Echo")
        return functools.partial(method, b"ping", wait_for_ready=True)
    if kind in ("tcp", "session", "lasting"):
        return functools.partial(ping, host)
    return functools.partial(request, "GET" if kind == "get" else "POST", host, None if kind == "once" else [])


async def call(rate: float, targets: list[str]) -> None:
    senders = {target: sender(*target.split("=")) for target in targets}
    slowest = 0.0

    async def attempt(target: str, is_counted: bool = True) -> bool:
        nonlocal slowest
        start = time.monotonic()
        try:
            await asyncio.wait_for(senders[target](), TIMEOUT)
        except (OSError, ValueError, EOFError, TimeoutError, grpc.RpcError) as error:
            when = f"{time.strftime('%T')} after {time.monotonic() - start:.1f} s"
            print("failed" if is_counted else "waiting", target, when, " ".join(repr(error).split())[:400], flush=True)
            return False
        slowest = max(slowest, time.monotonic() - start if is_counted else 0)
        return True

    terminated = termination()
    while not all([await attempt(target, False) for target in targets]):
        await asyncio.sleep(0.2)
    sessions = []
    for kind, host in (target.split("=") for target in targets):
        if kind in ("session", "lasting"):
            sessions.append(asyncio.create_task(session(host, may_end=kind == "session")))
        if kind in ("stream", "endless"):
            sessions.append(asyncio.create_task(stream(host, may_end=kind == "stream")))
    print("ready", flush=True)

    start = time.monotonic()
    async with asyncio.TaskGroup() as calls:
        for number in itertools.count():
            if terminated.is_set():
                break
            calls.create_task(attempt(targets[number % len(targets)]))
            await asyncio.sleep(start + number / rate - time.monotonic())
    for task in sessions:
        task.cancel()
    print(f"done {number} calls, the slowest {slowest:.1f} s", flush=True)


if __name__ == "__main__":
    asyncio.run(serve() if sys.argv[1] == "serve" else call(float(sys.argv[2]), sys.argv[3:]))
