"""Condenses the journals of a trial."""

import math
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from .journal import Journal, Outcome, Run
from .plan import Plan, Route
from .workloads import Workload


@dataclass(frozen=True)
class Stats:
    """One class of requests on one route."""

    requests: int
    failed: int
    failed_before_response: int
    errors: dict[str, int]
    repeated: int  # Requests that ran more than once.
    runs: dict[str, int]  # By instance.
    p99_ms: int  # Until the response headers, or else until the failure.
    median_ms: int  # Until the end of the response.


Comparison = dict[Route, Stats]


def summarize(outcomes: list[Outcome], runs: list[Run], instances: list[str]) -> Stats:
    errors = Counter(outcome.error for outcome in outcomes if outcome.error)
    latencies = sorted(outcome.seconds_to_headers or outcome.seconds for outcome in outcomes)
    return Stats(
        requests=len(outcomes),
        failed=errors.total(),
        failed_before_response=sum(outcome.seconds_to_headers is None for outcome in outcomes),
        errors=dict(errors),
        repeated=sum(count > 1 for count in Counter(run.request for run in runs).values()),
        runs={instance: sum(run.instance == instance for run in runs) for instance in instances},
        p99_ms=round(1000 * latencies[math.ceil(0.99 * len(latencies)) - 1]),
        median_ms=round(1000 * median(outcome.seconds for outcome in outcomes)),
    )


def compare(workload: Workload, directory: Path) -> dict[str, Comparison]:
    """Returns a comparison for each class of requests."""
    requests = Plan.load(directory).requests()
    outcomes = Journal(directory, Outcome).read()
    runs = Journal(directory, Run).read()

    def stats(name: str, route: Route) -> Stats:
        def matches(record: Outcome | Run) -> bool:
            return record.route == route and requests[record.request].traffic == name

        return summarize(list(filter(matches, outcomes)), list(filter(matches, runs)), workload.instance_hosts())

    return {traffic.name: {route: stats(traffic.name, route) for route in Route} for traffic in workload.classes()}
