"""Classes of requests, and their seeded generation. Times are in seconds, and rates in requests per second."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, field
from random import Random

from .plan import Client, Request, Response

Arrivals = Callable[[Random], list[float]]
Duration = float | Callable[[Random], float]


def poisson(rate: float, start: float, end: float) -> Arrivals:
    def arrivals(random: Random) -> list[float]:
        times = []
        time = start
        while (time := time + random.expovariate(rate)) < end:
            times.append(time)
        return times

    return arrivals


def steady(rate: float, start: float, end: float) -> Arrivals:
    return lambda _: [start + index / rate for index in range(round((end - start) * rate))]


def at(*times: float, clients: int = 1) -> Arrivals:
    return lambda _: list(times) * clients


def uniform(low: float, high: float) -> Duration:
    return lambda random: random.uniform(low, high)


def log_uniform(low: float, high: float) -> Duration:
    return lambda random: low * (high / low) ** random.random()


@dataclass(frozen=True)
class Traffic:
    """A class of requests. Unless it says otherwise, each request must succeed and run once."""

    name: str
    method: str
    arrivals: Arrivals
    work: Duration
    _: KW_ONLY
    requests_per_client: int = 1
    timeout: float = 30
    sends_deadline: bool = False  # Declares the timeout to the mesh. gRPC always does.
    closes: bool = False  # Sends `Connection: close`.
    status: int = 200
    stream: Duration = 0
    request_size: int = 2  # Bytes, over HTTP/1.1 only.
    response_size: int = 2
    response_by_instance: dict[str, Response] = field(default_factory=dict)
    background: "Traffic | None" = None

    fails_directly: bool = False  # Some requests fail without the mesh, so some may fail with it.
    fails_over: bool = False  # Even so, the mesh must complete each request whose response has not begun.
    may_repeat: bool = False  # An error or a silent host justifies another attempt.
    balanced: bool = False  # Every instance must get its share.
    avoids: str | None = None  # This instance must get far less than its share.
    competes: bool = False  # The routes compete for a link, and the mesh must not take much more than its share.


def generate(classes: Sequence[Traffic], callers: Sequence[str], seed: int) -> Iterator[Client]:
    random = Random(seed)
    ids = itertools.count(1)

    def sample(duration: Duration) -> float:
        return duration(random) if callable(duration) else duration

    def request(traffic: Traffic) -> Request:
        return Request(
            id=next(ids),
            traffic=traffic.name,
            method=traffic.method,
            timeout=traffic.timeout,
            sends_deadline=traffic.sends_deadline,
            closes=traffic.closes,
            size=traffic.request_size,
            response=Response(sample(traffic.work), traffic.status, sample(traffic.stream), traffic.response_size),
            response_by_instance=traffic.response_by_instance,
            background=request(traffic.background) if traffic.background else None,
        )

    for traffic in classes:
        for start in traffic.arrivals(random):
            yield Client(random.choice(callers), start, [request(traffic) for _ in range(traffic.requests_per_client)])
