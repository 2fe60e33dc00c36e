"""A case: programs, and a client that reaches them directly, through HAProxy and through Starling."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from http1 import RESPONSE_TIMEOUT_S, Address, Ended, Fields, Message, Peer, request, response
from testnet import until

# What a client and a program notice, by name. A number counts failures, so less is better; texts must be equal.
Found = dict[str, str | int]


class Program:
    """A server on a port of its own, and what it has received."""

    def __init__(self, serve: Serve | None, address: Address, counts: Counter[str], datagrams: bool = False) -> None:
        """Without `serve`, the port is closed. The instances of a service share `counts`."""
        self.serve, self.datagrams, self.counts = serve, datagrams, counts
        self.requests: list[Message] = []
        self.listener = self.listen(address)
        self.address: Address = self.listener.getsockname()
        if serve is None:
            self.listener.close()
        elif serve is silent:
            # With a full queue, the kernel drops further attempts to connect.
            self.listener.listen(0)
            self.queue = [socket.socket() for _ in range(4)]
            for connection in self.queue:
                connection.setblocking(False)
                connection.connect_ex(self.address)
        else:
            self.accept()

    def listen(self, address: Address) -> socket.socket:
        if self.datagrams:
            listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            listener.bind(address)
            return listener
        return socket.create_server(address, backlog=4_096)

    def accept(self) -> None:
        threading.Thread(target=self.run, args=(self.listener,), daemon=True).start()

    def run(self, listener: socket.socket) -> None:
        assert self.serve is not None
        if self.datagrams:
            self.serve(self, Peer(listener, 3_600))
            return
        with contextlib.suppress(OSError):
            while True:
                connection, _ = listener.accept()
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self.converse, args=(connection,), daemon=True).start()

    def converse(self, connection: socket.socket) -> None:
        assert self.serve is not None
        with Peer(connection, 120) as peer, contextlib.suppress(Ended, OSError, ValueError):
            self.serve(self, peer)

    def stop(self) -> None:
        """Closes the port. Open connections go on."""
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def start(self) -> None:
        """Opens the port again."""
        self.listener = self.listen(self.address)
        self.accept()


Serve = Callable[[Program, Peer], None]


def responding(reply: Callable[[Program, Message], bytes]) -> Serve:
    """Serves the requests of a connection in turn."""

    def serve(program: Program, peer: Peer) -> None:
        while True:
            message = peer.request()
            program.requests.append(message)
            peer.send(reply(program, message))
            if message.has("connection", "close"):
                return

    return serve


plain = responding(lambda _program, _message: response())


def silent(_program: Program, _peer: Peer) -> None:
    """Stands for a host that drops all packets."""


class Control(Protocol):
    """What cases do with a proxy itself."""

    def memory_mib(self) -> float:
        """Memory of the proxy on the client's host."""

    def move(self, case: str) -> None:
        """Leads the clients of a case to its second program."""

    def stop_serving(self) -> None:
        """Begins to stop the proxy on the programs' host."""

    def attempts(self, case: str) -> int:
        """Requests that the proxy has sent to the programs of a case, or tried to."""


@dataclass
class Client:
    """How the client of a case reaches its programs."""

    name: str
    address: Address
    programs: list[Program]
    # If `address` is an HTTP proxy for destinations outside.
    proxy: bool = False
    control: Control | None = None

    @property
    def program(self) -> Program:
        return self.programs[0]

    def connect(self, timeout_s: float = RESPONSE_TIMEOUT_S, address: Address | None = None) -> Peer:
        connection = socket.create_connection(address or self.address, timeout_s)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return Peer(connection, timeout_s)

    def call(
        self,
        method: str = "GET",
        target: str = "/",
        fields: Fields | None = None,
        body: bytes | None = None,
        timeout_s: float = RESPONSE_TIMEOUT_S,
    ) -> Message:
        """The response to a request on a connection of its own."""
        with self.connect(timeout_s) as peer:
            peer.send(request(method, target, fields, body))
            return peer.response(method)

    def status(
        self,
        method: str = "GET",
        target: str = "/",
        fields: Fields | None = None,
        body: bytes | None = None,
        timeout_s: float = RESPONSE_TIMEOUT_S,
    ) -> str:
        """The status code, or how the attempt failed."""
        return tried(lambda: self.call(method, target, fields, body, timeout_s).status)


def tried(action: Callable[[], str]) -> str:
    """The result of an action, or how it failed."""
    try:
        return action()
    except TimeoutError:
        return "no response"
    except (Ended, ConnectionError):
        return "connection ended"


def together(count: int, action: Callable[[int], None]) -> None:
    """Runs an action in so many threads."""
    threads = [threading.Thread(target=action, args=(number,), daemon=True) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def happens(condition: Callable[[], bool], limit_s: float) -> bool:
    """Whether a condition holds in time. A timeout is a result of the case."""
    try:
        return until("the case can go on", condition, timeout=limit_s, interval=0.01)
    except TimeoutError:
        return False


@dataclass(frozen=True)
class Case:
    """One row of the table."""

    name: str
    about: str
    run: Callable[[Client], Found]
    # One for each instance; None: an instance whose port is closed.
    serve: tuple[Serve | None, ...]
    protocol: str
    # Lines of [[service]], and of HAProxy's backend.
    settings: str
    haproxy: str
    # "first" or "last": before or after all others, by itself.
    alone: str


CASES: dict[str, Case] = {}


def case(
    *serve: Serve | None, protocol: str = "http", settings: str = "", haproxy: str = "", alone: str = ""
) -> Callable[[Callable[[Client], Found]], Callable[[Client], Found]]:
    """Registers a case.

    Protocols are those of `service.protocol`; "outside": hosts that an HTTP proxy forwards to; "egress": a name outside with two addresses;
    "ingress": two services, of which clients outside reach the first.
    """

    def register(run: Callable[[Client], Found]) -> Callable[[Client], Found]:
        name = run.__name__.replace("_", "-")
        assert name not in CASES and run.__doc__, f"{name} needs a name and a description of its own"
        CASES[name] = Case(name, run.__doc__.splitlines()[0], run, serve, protocol, settings, haproxy, alone)
        return run

    return register
