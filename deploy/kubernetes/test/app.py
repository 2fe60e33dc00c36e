"""The program of the tests under load, on VMs and in pods.

`serve` answers HTTP at port 8080, gRPC at 8081 and TCP at 8082, and ends gracefully on SIGTERM.
`call HTTP GRPC TCP RATE` calls three hosts RATE times a second in all, without retries of its own, until SIGTERM. It prints `ready`
when each has answered once, then each failure, and the number of calls and the slowest one at its end.
"""

from __future__ import annotations

import asyncio
import itertools
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import grpc  # type: ignore[import-not-found,import-untyped,unused-ignore]

# Seconds. Longer than two attempts of a resolver.
TIMEOUT = 15
RESPONSE = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def termination() -> asyncio.Event:
    event = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, event.set)
    return event


async def serve() -> None:
    async def http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            if line == b"\r\n":
                writer.write(RESPONSE)
        writer.close()

    async def tcp(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readline())
        writer.close()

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


async def call(http_host: str, grpc_host: str, tcp_host: str, rate: float) -> None:
    idle: list[Connection] = []
    method = grpc.aio.insecure_channel(f"{grpc_host}:8081").unary_unary("/test.Echo/Echo")

    async def http() -> None:
        while idle and idle[-1][0].at_eof():
            idle.pop()[1].close()
        reader, writer = idle.pop() if idle else await asyncio.open_connection(http_host, 8080)
        writer.write(f"GET / HTTP/1.1\r\nhost: {http_host}\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 200") or await reader.readexactly(2) != b"ok":
            raise ValueError(head + await reader.read(300))
        if b"connection: close" in head.lower():
            writer.close()
        else:
            idle.append((reader, writer))

    async def rpc() -> None:
        await method(b"ping", wait_for_ready=True)

    async def tcp() -> None:
        reader, writer = await asyncio.open_connection(tcp_host, 8082)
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

    slowest = 0.0

    async def attempt(send: Callable[[], Awaitable[None]], is_counted: bool = True) -> bool:
        nonlocal slowest
        start = time.monotonic()
        try:
            await asyncio.wait_for(send(), TIMEOUT)
        except (OSError, ValueError, EOFError, TimeoutError, grpc.RpcError) as error:
            print("failed" if is_counted else "waiting", send.__name__, time.strftime("%T"), " ".join(repr(error).split())[:400], flush=True)
            return False
        slowest = max(slowest, time.monotonic() - start if is_counted else 0)
        return True

    terminated, senders = termination(), (http, rpc, tcp)
    while not all([await attempt(send, False) for send in senders]):
        await asyncio.sleep(0.2)
    print("ready", flush=True)
    start = time.monotonic()
    async with asyncio.TaskGroup() as calls:
        for number in itertools.count():
            if terminated.is_set():
                break
            calls.create_task(attempt(senders[number % 3]))
            await asyncio.sleep(start + number / rate - time.monotonic())
    print(f"done {number} calls, the slowest {slowest:.1f} s", flush=True)


if __name__ == "__main__":
    asyncio.run(serve() if sys.argv[1] == "serve" else call(sys.argv[2], sys.argv[3], sys.argv[4], float(sys.argv[5])))
