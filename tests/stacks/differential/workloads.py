"""The workloads. Instances run on the hosts b, c, d and so on. Times are in seconds."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from . import faults
from .faults import Condition, Fault
from .plan import Link, Response, Server
from .traffic import Traffic, at, log_uniform, poisson, steady, uniform

GET = "GET"
POST = "POST"
UNLIMITED = 10_000
FOREVER = 3600

# Slow start takes 30 s. That also covers the circuit breaker's backoff after a fault of 10 s.
RECOVERY_SECONDS = 32


@dataclass(frozen=True)
class Workload:
    traffic: Sequence[Traffic]
    faults: Sequence[Fault] = ()  # In order, and without overlap.
    instances: int = 1
    workers: int = UNLIMITED  # Of each instance.
    callers: int = 1
    server: Server = Server.HTTP
    settings: str = ""  # Further keys of [[service]].
    link: Link | None = None  # Needs a single caller.
    carrier: str = "auto"
    shards: int | None = None  # Of each agent.
    is_opaque: bool = False  # The mesh carries connections instead of requests.

    def protocol(self) -> str:
        return "tcp" if self.is_opaque else "grpc" if self.server is Server.GRPC else "http"

    def instance_hosts(self) -> list[str]:
        return list("bcdefgh"[: self.instances])

    def caller_hosts(self) -> list[str]:
        return [f"a{index + 1}" for index in range(self.callers)]

    def classes(self) -> list[Traffic]:
        return [*self.traffic, *(traffic.background for traffic in self.traffic if traffic.background)]


def quick_start() -> Traffic:
    """Lets the mesh learn, in the first 6 s, that the service is fast."""
    return Traffic("quick", GET, steady(12, 0, 6), 0.02)


def recovery(method: str, fault_end: float) -> list[Traffic]:
    """Starts 4 s after a fault, so that a busy machine has time to restart a program."""
    recovered = fault_end + RECOVERY_SECONDS
    return [
        Traffic("recovering", method, poisson(4, fault_end + 4, recovered), uniform(0.2, 0.4)),
        Traffic("recovered", method, poisson(14, recovered, recovered + 10), uniform(0.4, 0.8), balanced=True),
    ]


def restart() -> Workload:
    """An instance crashes with enough requests in flight to open its circuit breaker."""
    traffic = [
        Traffic("in-flight", POST, steady(15, 0, 3), 4, fails_directly=True),
        Traffic("down", POST, steady(8, 3, 9), 0.1, fails_directly=True),
    ]
    return Workload(traffic + recovery(POST, 5), [Fault(faults.backend_crashed, "b", 3, 2)], instances=3)


def rolling_restart() -> Workload:
    traffic = Traffic("rolling", POST, poisson(20, 0, 21), uniform(0.5, 1), fails_directly=True)
    crashes = [Fault(faults.backend_crashed, host, start, 2) for host, start in [("b", 3), ("c", 9), ("d", 15)]]
    return Workload([traffic, *recovery(POST, 17)], crashes, instances=3, workers=16)


def broken_instance(method: str, response: Response) -> Workload:
    """Instance b gives this response for 12 s. The mesh has the first 4 s to notice."""
    onset = Traffic(
        "onset", method, poisson(15, 2, 6), uniform(0.03, 0.07), timeout=3, response_by_instance={"b": response},
        fails_directly=True, may_repeat=method == GET and response.status != 200,
    )
    traffic = [
        Traffic("before", method, steady(15, 0, 2), 0.05),
        onset,
        replace(onset, name="broken", arrivals=poisson(15, 6, 14), avoids="b"),
    ]
    return Workload(traffic + recovery(method, 14), instances=3)


def lost_host(condition: Condition) -> Workload:
    traffic = [
        Traffic("get", GET, poisson(10, 0, 16), uniform(0.4, 0.8), timeout=5, fails_directly=True, fails_over=True, may_repeat=True),
        Traffic("post", POST, steady(4, 0, 16), uniform(0.4, 0.8), timeout=5, fails_directly=True),
    ]
    return Workload(traffic + recovery(GET, 12), [Fault(condition, "b", 3, 9)], instances=3)


def short_pauses(condition: Condition, instances: int = 1) -> Workload:
    traffic = [
        Traffic("post", POST, steady(5, 0, 28), 0.5),
        Traffic("get", GET, poisson(2, 0, 28), 0.5, may_repeat=True),
        Traffic("stream", POST, at(1, 7, 17, clients=6), 0, stream=6),
    ]
    after = recovery(POST, 24) if instances > 1 else [Traffic("after", POST, poisson(5, 28, 33), 0.5)]
    pauses = [Fault(condition, "b", start, seconds) for start, seconds in [(3, 1), (9, 3), (19, 5)]]
    return Workload(traffic + after, pauses, instances=instances)


def batch() -> Workload:
    """Each request waits about 12 s, and its client does not mind."""
    job = Traffic("batch", POST, at(7, clients=200), uniform(0.2, 0.3), requests_per_client=3, timeout=60)
    return Workload([quick_start(), job], workers=4)


ERROR = Response(0.005, status=500)
HANG = Response(FOREVER)

def distant(*traffic: Traffic, loss: float = 0, bits_per_second: float = math.inf) -> Workload:
    """The instance is 80 ms away."""
    return Workload(traffic, link=Link(0.08, loss, bits_per_second))


def api(rate: float = 20) -> Traffic:
    """4.8 Mbit/s by default: three times what one congestion window carries at 1 % loss."""
    return Traffic("api", GET, poisson(rate, 1, 26), 0, response_size=30_000, timeout=10)


def downloads(start: float = 1) -> Traffic:
    """Each takes about 5 s at 1 % loss, and 35 s if all share a window."""
    return Traffic("get", GET, at(start, clients=8), 0, requests_per_client=2, response_size=1_000_000, timeout=25)


TINY = Traffic("tiny", POST, steady(2, 0, 26), 0, timeout=10)

WORKLOADS = {
    # An instance or its host breaks, and recovers.
    "restart-post": restart(),
    "restart-grpc": replace(restart(), server=Server.GRPC),
    "rolling-post": rolling_restart(),
    "errors-get": broken_instance(GET, ERROR),
    "errors-post": broken_instance(POST, ERROR),
    "errors-grpc": replace(broken_instance(POST, ERROR), server=Server.GRPC, callers=2),
    "hang-get": broken_instance(GET, HANG),
    "hang-post": replace(broken_instance(POST, HANG), callers=2),
    "host-crash": lost_host(faults.host_crashed),
    "host-disconnect": replace(lost_host(faults.host_disconnected), callers=2),

    # A host or a program stands still for a moment.
    "pause-1": replace(short_pauses(faults.host_paused), callers=3),
    "pause-3": short_pauses(faults.host_paused, instances=3),
    "freeze-1": short_pauses(faults.host_frozen),
    "gc-1": Workload(
        [
            Traffic("pause-1", POST, poisson(20, 0, 13), 0.2, timeout=1, sends_deadline=True, fails_directly=True),
            Traffic("after-1", POST, poisson(20, 13, 17), 0.2, timeout=1, sends_deadline=True),
            Traffic("pause-2", POST, poisson(20, 17, 23), 0.2, timeout=1, sends_deadline=True, fails_directly=True),
            Traffic("after-2", POST, poisson(20, 23, 29), 0.2, timeout=1, sends_deadline=True),
        ],
        [Fault(faults.backend_paused, "b", start, 3) for start in (8, 18)],
        workers=16,
    ),
    "gc-3": Workload(
        [Traffic("get", GET, poisson(8, 0, 22), 0.05), Traffic("post", POST, poisson(8, 0, 22), 0.05)],
        [Fault(faults.backend_paused, host, start, seconds) for host, start, seconds in [("b", 4, 1), ("c", 9, 2), ("d", 15, 3)]],
        instances=3, workers=16,
    ),
    "try-timeout-off": Workload(
        [Traffic("cheap", GET, steady(15, 0, 11), 0.3), Traffic("slow", GET, at(6, clients=4), 5)],
        [Fault(faults.agent_paused, "b", 7, 0.6), Fault(faults.agent_paused, "c", 9, 0.6)],
        instances=2, settings='route = { try_timeout = "off" }',
    ),

    # Requests are slow, and nothing is broken.
    "slow-get": Workload(
        [
            quick_start(),
            Traffic("export", GET, at(7), 12),
            Traffic("cheap", GET, poisson(4, 7.5, 20), 0.02, timeout=3, fails_directly=True),
        ],
        instances=3, workers=1,
    ),
    "slow-get-busy": Workload(
        [
            Traffic("cheap", GET, poisson(10, 0, 26), 0.02),
            Traffic("export", GET, at(5, 17), 8),
            Traffic("deadline", GET, at(6, 18), 8, sends_deadline=True),
        ],
        instances=3, workers=8, callers=2,
    ),
    "hanging-path": Workload([
        quick_start(),
        Traffic("healthy", GET, poisson(2, 6, 32), 0.02),
        Traffic("hanging", GET, poisson(10, 6, 32), FOREVER, timeout=3, fails_directly=True),
        Traffic("after", GET, poisson(5, 32, 37), 0.02),
    ]),
    "impatient": Workload([
        Traffic("patient", GET, poisson(6, 0, 25), uniform(0.3, 0.7)),
        Traffic("impatient", GET, steady(1, 6, 22), 5, timeout=1, fails_directly=True),
    ]),
    "long-poll": Workload([
        Traffic("short-poll", GET, steady(30, 0, 2), uniform(1, 2), requests_per_client=4),
        Traffic("long-poll", GET, steady(10, 6, 12), uniform(10, 12), requests_per_client=3),
        Traffic("api", GET, poisson(1, 0, 44), 0.02),
    ]),
    "long-poll-grpc": Workload(
        [Traffic("poll", POST, steady(100, 2, 6), 12), Traffic("signal", POST, steady(2, 0, 14), 0.02, timeout=3)],
        server=Server.GRPC,
    ),
    "nginx-timeout": Workload(
        [
            Traffic("cheap", GET, steady(10, 0, 20), 0.02),
            Traffic("report", GET, at(5.05, clients=2), 12, fails_directly=True),
        ],
        instances=3, workers=2, server=Server.NGINX,
    ),
    "step-deadline": Workload([
        Traffic("before", GET, steady(7, 0, 10), 0.02, timeout=1, sends_deadline=True),
        Traffic("slow", GET, steady(7, 10, 32), 0.52, timeout=1, sends_deadline=True),
        Traffic("after", GET, steady(7, 32, 35), 0.02, timeout=1, sends_deadline=True),
    ]),
    "step": Workload([
        quick_start(),
        Traffic("get", GET, poisson(5, 6, 26), uniform(4, 8)),
        Traffic("post", POST, poisson(3, 6, 22), log_uniform(1, 18)),
    ]),
    "llm-stream": Workload(
        [Traffic("stream", POST, poisson(3.5, 0, 18), uniform(0.1, 1.5), stream=log_uniform(1, 18), timeout=60)],
        instances=4, workers=8,
    ),
    "background-call": Workload([
        Traffic("order", POST, steady(1, 0, 5), 0.2, timeout=2, sends_deadline=True, background=Traffic("background", POST, at(), 4)),
    ]),

    # Requests queue.
    "batch": batch(),
    "batch-grpc": replace(batch(), server=Server.GRPC, callers=3),
    "burst": Workload(
        [
            Traffic("trickle", GET, steady(1, 0, 20), 0.02),
            Traffic("post", POST, at(4.1, clients=200), 1),
            Traffic("get", GET, at(14.1, clients=200), 1),
        ],
        instances=4, workers=8,
    ),
    "backlog": Workload([Traffic("burst", POST, at(1, clients=30), 0.1, timeout=120)], server=Server.SERIAL_HTTP),
    "single-thread": Workload(
        [Traffic("get", GET, poisson(30, 0, 20), 0.003, timeout=3, closes=True)],
        callers=3, server=Server.SINGLE_THREAD, shards=8,
    ),
    "overload": Workload(
        [
            Traffic("before", GET, steady(8, 0, 5), 0.2, timeout=3),
            Traffic("overload", GET, poisson(20, 5, 15), 0.2, timeout=3, fails_directly=True),
            Traffic("draining", GET, steady(2, 15, 36), 0.2, timeout=3, fails_directly=True),
            Traffic("after", GET, steady(6, 36, 41), 0.2, timeout=3),
        ],
        workers=2,
    ),

    # Requests or instances differ in cost.
    "busy-worker": Workload(
        [
            Traffic("cheap", POST, poisson(4, 0, 35), 0.02, timeout=3, fails_directly=True),
            Traffic("costly", POST, at(3, 15, 27), 8),
        ],
        instances=3, workers=1,
    ),
    "one-slow": Workload(
        [
            Traffic("before", POST, poisson(25, 0, 7), uniform(0.15, 0.25)),
            Traffic("report", POST, at(2), 5),
            Traffic("after", POST, poisson(25, 7, 17), uniform(0.15, 0.25), balanced=True),
        ],
        instances=2, workers=4,
    ),
    "mixed": Workload(
        [Traffic("cheap", POST, poisson(25, 0, 20), uniform(0.05, 0.15)), Traffic("costly", POST, poisson(1.25, 2, 17), uniform(3, 5))],
        instances=5, workers=4, callers=2,
    ),
    "warm-up": Workload(
        [
            Traffic("cold", POST, poisson(15, 0, 5), 0.05, response_by_instance={"b": Response(2)}),
            Traffic("warming", POST, poisson(15, 5, 10), 0.05, response_by_instance={"b": Response(0.7)}),
            *recovery(POST, 10),
        ],
        instances=3, workers=8,
    ),

    # Errors are no evidence against an instance.
    "fast-404": Workload(
        [Traffic("get", GET, poisson(15, 0, 15), uniform(0.05, 0.15), response_by_instance={"b": Response(0.001, 404)}, fails_directly=True)],
        instances=3, workers=8,
    ),
    "bad-path-1": Workload(
        [Traffic("good", GET, poisson(5, 0, 16), 0.1), Traffic("bad", GET, poisson(5, 2, 13), 0, status=503, fails_directly=True, may_repeat=True)],
        workers=8,
    ),
    "bad-path-3": Workload(
        [
            Traffic("good", GET, poisson(14, 0, 20), uniform(0.4, 0.8), timeout=10),
            Traffic("bad", GET, poisson(4, 2, 16), 0, status=503, fails_directly=True, may_repeat=True),
        ],
        instances=3, workers=4,
    ),
    "bad-client": Workload(
        [
            Traffic("good", POST, poisson(12, 0, 20), uniform(0.4, 0.8), timeout=10),
            Traffic("bad", POST, at(3), 0.005, requests_per_client=100, status=500, fails_directly=True),
            Traffic("after", POST, poisson(12, 20, 30), uniform(0.4, 0.8), timeout=10, balanced=True),
        ],
        instances=3, workers=4,
    ),

    # The instance is far away.
    "wan-small": distant(Traffic("post", POST, poisson(10, 0, 15), 0, response_size=1000, timeout=10), loss=0.01),
    "wan-clean": distant(api()),
    "wan-little-loss": distant(api(), loss=0.001),
    "wan-lossy": distant(api(), TINY, loss=0.01),
    "wan-lossy-opaque": replace(distant(api(), TINY, loss=0.01), is_opaque=True),
    "wan-lossy-tcp": replace(distant(api(), TINY, loss=0.01), carrier="tcp"),
    "wan-lossy-opaque-tcp": replace(distant(api(), TINY, loss=0.01), is_opaque=True, carrier="tcp"),
    "wan-lossy-uploads": distant(Traffic("post", POST, poisson(20, 1, 26), 0, request_size=30_000, timeout=10), loss=0.01),
    "wan-one-download": distant(Traffic("get", GET, at(1), 0, requests_per_client=2, response_size=3_000_000, timeout=45), loss=0.01),
    "wan-downloads": distant(downloads(), loss=0.01),
    "wan-downloads-tcp": replace(distant(downloads(), loss=0.01), carrier="tcp"),
    "wan-rerouted": Workload(
        [TINY, downloads(start=5)],
        link=Link(0.08, 0.01, is_backup=True),
    ),
    "wan-large": distant(
        Traffic("get", GET, at(1), 0, requests_per_client=40, response_size=500_000),
        Traffic("post", POST, at(12), 0, requests_per_client=40, request_size=500_000),
    ),
    "wan-limited": distant(
        Traffic("bulk", GET, at(1), 0, response_size=5_000_000, timeout=60, competes=True),
        Traffic("tiny", POST, steady(10, 0, 20), 0, timeout=20),
        bits_per_second=5e6,
    ),
}
