"""HTTP/1.1 byte by byte: a case decides what is sent, and sees what has arrived."""

from __future__ import annotations

import contextlib
import socket
import struct
from dataclasses import dataclass, field
from typing import Self
from urllib.parse import urlsplit

Fields = list[tuple[str, str]]
Address = tuple[str, int]

RESPONSE_TIMEOUT_S = 10.0


class Ended(Exception):
    """The other side ended the connection before a message was complete."""


@dataclass
class Message:
    """A request or a response."""

    first: str
    fields: Fields
    body: bytes = b""
    trailers: Fields = field(default_factory=list)
    # Status codes of the interim responses before this one.
    interim: list[int] = field(default_factory=list)

    def values(self, name: str) -> list[str]:
        return [value for key, value in self.fields if key.lower() == name.lower()]

    def get(self, name: str) -> str:
        """All values of a field, or "none"."""
        return ", ".join(self.values(name)) or "none"

    def has(self, name: str, value: str) -> bool:
        return value in self.get(name).lower()

    @property
    def method(self) -> str:
        return self.first.split(" ")[0]

    @property
    def target(self) -> str:
        return self.first.split(" ", 1)[1].rsplit(" ", 1)[0]

    @property
    def as_read(self) -> str:
        """Method and target as programs must read them (RFC 9112, section 3.2.2)."""
        target = self.target
        if "://" in target:
            url = urlsplit(target)
            target = (url.path or ("*" if self.method == "OPTIONS" else "/")) + (f"?{url.query}" if url.query else "")
        return f"{self.method} {target}"

    @property
    def status(self) -> str:
        return self.first.split(" ")[1]


class Peer:
    """One end of a connection."""

    def __init__(self, connection: socket.socket, timeout_s: float = RESPONSE_TIMEOUT_S) -> None:
        self.socket = connection
        self.socket.settimeout(timeout_s)
        self.unread = b""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # A thread that still reads would keep the connection open.
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()

    def send(self, data: bytes | str) -> None:
        self.socket.sendall(data.encode("latin-1") if isinstance(data, str) else data)

    def end_sending(self) -> None:
        self.socket.shutdown(socket.SHUT_WR)

    def reset(self) -> None:
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    def more(self) -> None:
        """Waits for data."""
        try:
            data = self.socket.recv(65_536)
        except ConnectionError as error:
            raise Ended("reset") from error
        if not data:
            raise Ended("closed")
        self.unread += data

    def until(self, end: bytes) -> bytes:
        """Data up to and including `end`."""
        searched = 0
        while (found := self.unread.find(end, searched)) < 0:
            searched = max(0, len(self.unread) - len(end))
            self.more()
        return self.take(found + len(end))

    def take(self, count: int) -> bytes:
        while len(self.unread) < count:
            self.more()
        data, self.unread = self.unread[:count], self.unread[count:]
        return data

    def rest(self) -> bytes:
        """Data up to the end of the connection; a reset raises `Ended`."""
        pieces = [self.take(len(self.unread))]
        while True:
            try:
                self.more()
            except Ended as end:
                if str(end) == "closed":
                    return b"".join(pieces)
                raise
            pieces.append(self.take(len(self.unread)))

    def head(self) -> Message:
        lines = self.until(b"\r\n\r\n").decode("latin-1").split("\r\n")
        return Message(lines[0], fields_of(lines[1:-2]))

    def chunked(self, message: Message) -> None:
        pieces = []
        while size := int(self.until(b"\r\n").split(b";")[0], 16):
            pieces.append(self.take(size + 2)[:-2])
        message.body = b"".join(pieces)
        while (line := self.until(b"\r\n")) != b"\r\n":
            message.trailers += fields_of([line.decode("latin-1").strip()])

    def request_body(self, message: Message) -> Message:
        if message.has("transfer-encoding", "chunked"):
            self.chunked(message)
        elif message.values("content-length"):
            message.body = self.take(int(message.get("content-length")))
        return message

    def request(self) -> Message:
        return self.request_body(self.head())

    def response(self, method: str = "GET") -> Message:
        """The final response; 101 is one."""
        interim: list[int] = []
        while (message := self.head()).status.startswith("1") and message.status != "101":
            interim.append(int(message.status))
        message.interim = interim
        if method == "HEAD" or message.status in ("101", "204", "304"):
            return message
        if message.has("transfer-encoding", "chunked"):
            self.chunked(message)
        elif message.values("content-length"):
            message.body = self.take(int(message.get("content-length")))
        else:
            message.body = self.rest()
        return message


def fields_of(lines: list[str]) -> Fields:
    return [(name, value.strip(" \t")) for name, _, value in (line.partition(":") for line in lines)]


def request(method: str = "GET", target: str = "/", fields: Fields | None = None, body: bytes | None = None) -> bytes:
    """A request with `Host`, and with `Content-Length` if it has a body."""
    host = urlsplit(target).netloc if target.startswith("http://") else "shop.example"
    lines = [f"{method} {target} HTTP/1.1", f"Host: {host}", *(f"{name}: {value}" for name, value in fields or [])]
    if body is not None:
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "\r\n"]).encode("latin-1") + (body or b"")


def response(status: int | str = 200, body: bytes = b"", fields: Fields | None = None) -> bytes:
    """A response with `Content-Length`; `status` may have a reason phrase."""
    lines = [f"HTTP/1.1 {status if isinstance(status, str) else f'{status} X'}", *(f"{name}: {value}" for name, value in fields or [])]
    return "\r\n".join([*lines, f"Content-Length: {len(body)}", "\r\n"]).encode("latin-1") + body


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(data), data)
