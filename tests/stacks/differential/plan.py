"""The input that a trial gives to its clients and backends."""

import math
import pickle
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from pathlib import Path

SERVICE = "orders"
AUTHORITY = f"{SERVICE}.mesh"


class Route(StrEnum):
    DIRECT = auto()
    HAPROXY = auto()
    STARLING = auto()


# Each route has its own port and workers at every instance, so all routes can meet the same fault at the same time.
BACKEND_PORTS = {Route.DIRECT: 8081, Route.HAPROXY: 8082, Route.STARLING: 8083}
HAPROXY_PORT = 8000
# Behind nginx, the workers of a route listen this much higher.
WORKER_PORT_OFFSET = 100


class Server(Enum):
    HTTP = auto()
    GRPC = auto()
    SERIAL_HTTP = auto()  # One connection at a time, with an accept queue of 5.
    SINGLE_THREAD = auto()  # Python's `http.server` with keep-alive: it waits on an idle connection while others queue.
    NGINX = auto()  # HTTP behind nginx, which responds with 504 after 3 s. The work goes on.


@dataclass(frozen=True)
class Link:
    """Connects the caller with the instances."""

    round_trip: float  # Seconds.
    loss: float = 0  # Share of the packets in each direction.
    bits_per_second: float = math.inf
    is_backup: bool = False  # Until the clients start, the route is short and loses nothing.


@dataclass(frozen=True)
class Response:
    delay: float  # Seconds of work before the headers.
    status: int = 200
    stream_seconds: float = 0
    size: int = 2


@dataclass(frozen=True)
class Request:
    id: int
    traffic: str
    method: str
    timeout: float
    sends_deadline: bool
    closes: bool
    size: int  # Of its body.
    response: Response
    response_by_instance: dict[str, Response]
    background: "Request | None"  # The backend sends this request in the same trace, and does not wait for it.


@dataclass(frozen=True)
class Client:
    """Sends its requests one after another."""

    host: str
    start: float
    requests: list[Request]


@dataclass(frozen=True)
class Plan:
    server: Server
    workers: int
    instance_addresses: list[str]
    clients: list[Client]
    link: Link | None

    def requests(self) -> dict[int, Request]:
        foreground = [request for client in self.clients for request in client.requests]
        background = [request.background for request in foreground if request.background]
        return {request.id: request for request in foreground + background}

    def save(self, directory: Path) -> None:
        (directory / "plan.pickle").write_bytes(pickle.dumps(self))

    @staticmethod
    def load(directory: Path) -> "Plan":
        plan: Plan = pickle.loads((directory / "plan.pickle").read_bytes())
        return plan
