"""The guarantees, which fail the test, and the aims, which it only reports."""

from collections.abc import Iterator

from .plan import Route
from .stats import Comparison, Stats
from .traffic import Traffic

# Fractions of an equal share.
MIN_HEALTHY_SHARE = 1 / 2
MAX_BROKEN_SHARE = 1 / 3

# Of three equal transfers on one link, the fastest needs less than half the time of another only with over two thirds of the link.
MIN_COMPETING_TIME = 1 / 2

# Smaller differences from HAProxy are noise, or the cost of a debug build.
ERROR_RATE_MARGIN = 0.01
P99_FACTOR = 1.5
P99_MARGIN_MS = 50


def describe_failures(stats: Stats) -> str:
    causes = ", ".join(f"{count} x {error}" for error, count in stats.errors.items())
    return f"{stats.failed} of {stats.requests} requests failed ({causes})"


def violations(traffic: Traffic, comparison: Comparison) -> Iterator[str]:
    direct = comparison[Route.DIRECT]
    starling = comparison[Route.STARLING]

    # A control that misbehaves would let any mesh pass.
    if direct.failed and not traffic.fails_directly:
        yield f"invalid control: {describe_failures(direct)} without the mesh; try fewer --jobs"
    if traffic.fails_directly and not direct.failed:
        yield "invalid control: the fault failed no direct request"
    if not direct.failed and comparison[Route.HAPROXY].failed == direct.requests:
        yield "invalid control: HAProxy served no request"

    if starling.failed and not direct.failed:
        yield f"{describe_failures(starling)}, and none directly"
    if traffic.fails_over and starling.failed_before_response:
        yield f"{describe_failures(starling)}, although another instance was available"
    if starling.repeated and not traffic.may_repeat:
        yield f"{starling.repeated} of {starling.requests} requests ran more than once"
    if traffic.competes and starling.median_ms < MIN_COMPETING_TIME * direct.median_ms:
        yield f"a transfer took {starling.median_ms} ms, and a direct one beside it {direct.median_ms} ms"

    share = starling.requests / len(starling.runs)
    for instance, runs in starling.runs.items():
        if traffic.balanced and runs < MIN_HEALTHY_SHARE * share:
            yield f"healthy instance {instance} got {runs} requests; its share is {share:.0f}"
        if instance == traffic.avoids and runs > MAX_BROKEN_SHARE * share:
            yield f"broken instance {instance} got {runs} requests; its share is {share:.0f}"


def missed_aims(comparison: Comparison) -> Iterator[str]:
    haproxy = comparison[Route.HAPROXY]
    starling = comparison[Route.STARLING]

    if starling.failed > haproxy.failed + ERROR_RATE_MARGIN * starling.requests:
        yield "errors"
    if starling.p99_ms > P99_FACTOR * haproxy.p99_ms + P99_MARGIN_MS:
        yield "p99"
