"""A minimal HTTP/1.1 client and server. Libraries retry on their own, and cost too much CPU time for concurrent trials."""

import asyncio
import contextlib
import socket
from asyncio import StreamReader, StreamWriter
from collections import deque
from collections.abc import Callable
from http import HTTPStatus

from .plan import AUTHORITY, Request
from .transport import Handler, RequestFailed

CHUNK_INTERVAL = 0.5


async def read_head(reader: StreamReader) -> tuple[list[str], dict[str, str]]:
    first_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    fields = (line.split(":", 1) for line in lines)
    return first_line.split(), {name.lower(): value.strip() for name, value in fields}


async def discard_body(reader: StreamReader, headers: dict[str, str]) -> None:
    if headers.get("transfer-encoding") != "chunked":
        await reader.readexactly(int(headers.get("content-length", 0)))
        return

    while size := int(await reader.readuntil(b"\r\n"), 16):
        await reader.readexactly(size + 2)
    await reader.readuntil(b"\r\n")


def encode(head: list[str], body: str = "") -> bytes:
    return "\r\n".join([*head, "", body]).encode()


def encode_with_body(head: list[str], size: int) -> bytes:
    return encode([*head, f"Content-Length: {size}"], "{}".ljust(size))


def encode_request(request: Request, traceparent: str | None) -> bytes:
    head = [f"{request.method} /{request.traffic}?id={request.id} HTTP/1.1", f"Host: {AUTHORITY}"]
    if request.sends_deadline:
        head.append(f"starling-timeout: {request.timeout * 1000:.0f}ms")
    if request.closes:
        head.append("Connection: close")
    if traceparent:
        head.append(f"traceparent: {traceparent}")

    return encode(head) if request.method == "GET" else encode_with_body(head, request.size)


class HttpChannel:
    def __init__(self, address: str, port: int) -> None:
        self.address = address
        self.port = port
        # Oldest first, so that no connection to a crashed host stays unnoticed until after the recovery.
        self.idle: deque[tuple[StreamReader, StreamWriter]] = deque()

    async def send(self, request: Request, traceparent: str | None, on_response: Callable[[], None]) -> None:
        try:
            async with asyncio.timeout(request.timeout):
                await self.exchange(request, traceparent, on_response)
        except TimeoutError as error:
            raise RequestFailed("timeout") from error
        except (OSError, EOFError) as error:
            raise RequestFailed("connection") from error

    async def exchange(self, request: Request, traceparent: str | None, on_response: Callable[[], None]) -> None:
        reader, writer = await self.connection()
        try:
            writer.write(encode_request(request, traceparent))
            (_, status, *_), headers = await read_head(reader)
            if status == "200":
                on_response()
            await discard_body(reader, headers)
        except BaseException:
            writer.transport.abort()
            raise

        if request.closes or headers.get("connection") == "close":
            writer.close()
        else:
            self.idle.append((reader, writer))

        if status != "200":
            raise RequestFailed(headers.get("starling-error", status))

    async def connection(self) -> tuple[StreamReader, StreamWriter]:
        while self.idle:
            reader, writer = self.idle.popleft()
            if not reader.at_eof() and not writer.is_closing():
                return reader, writer
            writer.close()
        return await asyncio.open_connection(self.address, self.port)


async def respond(reader: StreamReader, writer: StreamWriter, handler: Handler, *extra_headers: str) -> None:
    """Serves one request. Like most servers, it finishes the work even if the client has left."""
    (_, target, _), headers = await read_head(reader)
    await discard_body(reader, headers)

    async with handler(int(target.partition("?id=")[2]), headers.get("traceparent")) as response:
        head = [f"HTTP/1.1 {response.status} {HTTPStatus(response.status).phrase}", *extra_headers]
        if response.status == HTTPStatus.SERVICE_UNAVAILABLE:
            head.append("Retry-After: 30")

        if not response.stream_seconds:
            writer.write(encode_with_body(head, response.size))
            return

        writer.write(encode([*head, "Content-Type: text/event-stream", "Transfer-Encoding: chunked"]))
        for _ in range(round(response.stream_seconds / CHUNK_INTERVAL)):
            writer.write(b"9\r\ndata: x\n\n\r\n")
            await writer.drain()
            await asyncio.sleep(CHUNK_INTERVAL)
        writer.write(b"0\r\n\r\n")


async def serve(port: int, handler: Handler) -> None:
    async def serve_connection(reader: StreamReader, writer: StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            while True:
                await respond(reader, writer, handler)

    server = await asyncio.start_server(serve_connection, "0.0.0.0", port, backlog=2048)
    await server.serve_forever()


async def serve_serially(port: int, handler: Handler) -> None:
    """Behaves like Python's `http.server`: further connections wait in a short accept queue."""
    with socket.create_server(("0.0.0.0", port), backlog=5) as listener:
        listener.setblocking(False)
        while True:
            connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            reader, writer = await asyncio.open_connection(sock=connection)
            with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
                await respond(reader, writer, handler, "Connection: close")
