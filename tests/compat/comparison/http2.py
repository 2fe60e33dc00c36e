"""HTTP/2 with prior knowledge, for clients and programs. Malformed fields are sent as they are."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

import h2.config  # type: ignore[import-not-found]
import h2.connection  # type: ignore[import-not-found]
import h2.events  # type: ignore[import-not-found]
import h2.exceptions  # type: ignore[import-not-found]
import h2.settings  # type: ignore[import-not-found]
from case import Program, Serve
from http1 import RESPONSE_TIMEOUT_S, Ended, Fields, Peer

MAX_FRAME = 16_384


@dataclass
class Stream:
    """What has arrived on a stream."""

    number: int
    fields: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    trailers: dict[str, str] = field(default_factory=dict)
    interim: list[str] = field(default_factory=list)
    ended: bool = False
    # Error code of RST_STREAM, or -1 if the connection ended.
    error: int | None = None

    @property
    def over(self) -> bool:
        return self.ended or self.error is not None

    @property
    def result(self) -> str:
        """The status code if the response is complete."""
        if self.error is not None:
            return "connection ended" if self.error < 0 else f"stream reset ({self.error})"
        return self.fields.get(":status", "none") if self.ended else "no response"


Handler = Callable[["Http2", Stream], None]


class Http2:
    """One end of a connection, whose frames are read by a thread of its own."""

    def __init__(
        self, connection: socket.socket, handler: Handler | None = None, settings: dict[int, int] | None = None, unread: str = "none"
    ) -> None:
        """A server if there is a `handler`. Bodies of requests for the path `unread` use up their window."""
        self.socket, self.handler, self.unread = connection, handler, unread
        self.changed = threading.Condition()
        self.streams: dict[int, Stream] = {}
        kept = {"validate_inbound_headers": False, "validate_outbound_headers": False, "normalize_outbound_headers": False}
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=handler is None, header_encoding="latin-1", **kept))
        if settings:
            self.h2.local_settings = h2.settings.Settings(client=handler is None, initial_values=settings)
        self.h2.initiate_connection()
        # Streams that are not read must not stop the others.
        self.h2.increment_flow_control_window(1 << 30)
        self.flush()

    def flush(self) -> None:
        if data := self.h2.data_to_send():
            self.socket.sendall(data)

    def read(self) -> None:
        """Handles frames until the connection ends."""
        self.socket.settimeout(None)
        with contextlib.suppress(OSError, h2.exceptions.ProtocolError):
            while data := self.socket.recv(65_536):
                with self.changed:
                    for event in self.h2.receive_data(data):
                        self.handle(event)
                    self.flush()
                    self.changed.notify_all()
        with self.changed:
            for stream in self.streams.values():
                if not stream.over:
                    stream.error = -1
            self.changed.notify_all()

    def handle(self, event: object) -> None:
        stream = self.streams.get(getattr(event, "stream_id", 0) or 0)
        if isinstance(event, h2.events.RequestReceived):
            stream = self.streams[event.stream_id] = Stream(event.stream_id, joined(event.headers))
            threading.Thread(target=self.respond, args=(stream,), daemon=True).start()
        elif stream is None:
            return
        elif isinstance(event, h2.events.InformationalResponseReceived):
            stream.interim.append(joined(event.headers)[":status"])
        elif isinstance(event, h2.events.ResponseReceived):
            stream.fields = joined(event.headers)
        elif isinstance(event, h2.events.TrailersReceived):
            stream.trailers = joined(event.headers)
        elif isinstance(event, h2.events.DataReceived):
            stream.body += event.data
            if stream.fields.get(":path") != self.unread and event.flow_controlled_length:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, h2.events.StreamEnded):
            stream.ended = True
        elif isinstance(event, h2.events.StreamReset):
            stream.error = event.error_code

    def respond(self, stream: Stream) -> None:
        assert self.handler is not None
        with contextlib.suppress(OSError, Ended, h2.exceptions.ProtocolError):
            self.handler(self, stream)

    def wait(self, condition: Callable[[], bool], timeout_s: float = RESPONSE_TIMEOUT_S) -> bool:
        with self.changed:
            return self.changed.wait_for(condition, timeout_s)

    def headers(self, number: int, fields: Fields, end: bool = False) -> None:
        with self.changed:
            self.h2.send_headers(number, fields, end_stream=end)
            self.flush()

    def data(self, number: int, data: bytes, end: bool = False) -> None:
        """Sends data as soon as the window allows, or not at all if that takes too long."""
        with self.changed:
            if not self.changed.wait_for(lambda: self.h2.local_flow_control_window(number) >= len(data), RESPONSE_TIMEOUT_S / 5):
                return
            self.h2.send_data(number, data, end_stream=end)
            self.flush()

    def fill(self, number: int, count: int) -> int:
        """Sends up to `count` bytes, as far as the window allows."""
        with self.changed:
            sent = 0
            while size := min(MAX_FRAME, count - sent, self.h2.local_flow_control_window(number)):
                self.h2.send_data(number, bytes(size))
                sent += size
            self.flush()
            return sent

    def cancel(self, number: int, code: int = 8) -> None:
        with self.changed:
            self.h2.reset_stream(number, code)
            self.flush()

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()

    def request(
        self,
        method: str = "GET",
        path: str = "/",
        fields: Fields | None = None,
        body: bytes | None = None,
        end: bool = True,
        authority: str = "shop.example",
    ) -> Stream:
        """Begins a request, and ends it if `end`."""
        head = [(":method", method), (":scheme", "http"), (":authority", authority), (":path", path), *(fields or [])]
        with self.changed:
            number = self.h2.get_next_available_stream_id()
            stream = self.streams[number] = Stream(number)
            self.headers(number, head, end and body is None)
            if body is not None:
                self.data(number, body, end)
        return stream

    def call(
        self,
        method: str = "GET",
        path: str = "/",
        fields: Fields | None = None,
        body: bytes | None = None,
        timeout_s: float = RESPONSE_TIMEOUT_S,
    ) -> Stream:
        stream = self.request(method, path, fields, body)
        self.wait(lambda: stream.over, timeout_s)
        return stream

    def reply(
        self, stream: Stream, status: int = 200, body: bytes = b"", fields: Fields | None = None, trailers: Fields | None = None
    ) -> None:
        self.headers(stream.number, [(":status", str(status)), *(fields or [])])
        self.data(stream.number, body, end=not trailers)
        if trailers:
            self.headers(stream.number, trailers, end=True)


def joined(headers: list[tuple[str, str]]) -> dict[str, str]:
    fields: dict[str, str] = {}
    for name, value in headers:
        fields[name] = f"{fields[name]}{'; ' if name == 'cookie' else ', '}{value}" if name in fields else value
    return fields


def http2_client(peer: Peer) -> Http2:
    http2 = Http2(peer.socket)
    threading.Thread(target=http2.read, daemon=True).start()
    return http2


def serve(handler: Callable[[Program, Http2, Stream], None], settings: dict[int, int] | None = None, unread: str = "none") -> Serve:
    """A program that handles each request in a thread, from the moment its headers have arrived."""

    def converse(program: Program, peer: Peer) -> None:
        Http2(peer.socket, lambda http2, stream: handler(program, http2, stream), settings, unread).read()

    return converse


def message(data: bytes) -> bytes:
    """A gRPC message, not compressed."""
    return b"\0" + len(data).to_bytes(4, "big") + data
