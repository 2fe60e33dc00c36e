"""The results of trials, as a table and as JSON."""

import json
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from statistics import median

from .plan import Route
from .rules import missed_aims
from .stats import Comparison

LEGEND = "Triples are direct/HAProxy/Starling. Counts are sums over the seeds, and times are their median."
COLUMNS = ["workload", "class", "requests", "failed", "median (ms)", "p99 (ms)", "repeated", "runs by instance", "worse than HAProxy (seeds)"]


@dataclass(frozen=True)
class Result:
    workload: str
    seed: int
    seconds: int
    classes: dict[str, Comparison]
    violations: list[str]


def slashed(numbers: Iterable[float]) -> str:
    return "/".join(f"{number:.0f}" for number in numbers)


def cells(seeds: list[Comparison]) -> list[str]:
    starling = [seed[Route.STARLING] for seed in seeds]
    missed = [aim for seed in seeds for aim in missed_aims(seed)]
    return [
        str(sum(stats.requests for stats in starling)),
        slashed(sum(seed[route].failed for seed in seeds) for route in Route),
        slashed(median(seed[route].median_ms for seed in seeds) for route in Route),
        slashed(median(seed[route].p99_ms for seed in seeds) for route in Route),
        str(sum(stats.repeated for stats in starling)),
        " ".join(str(sum(stats.runs[instance] for stats in starling)) for instance in starling[0].runs),
        ", ".join(f"{aim} ({missed.count(aim)})" for aim in sorted(set(missed))),
    ]


def as_table(results: list[Result]) -> str:
    by_class = defaultdict(list)
    for result in results:
        for name, comparison in result.classes.items():
            by_class[result.workload, name].append(comparison)

    rows = [COLUMNS, *([*names, *cells(seeds)] for names, seeds in by_class.items())]
    widths = [max(map(len, column)) for column in zip(*rows)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    return "\n".join([LEGEND, *lines])


def as_json(results: list[Result]) -> str:
    return json.dumps([asdict(result) for result in results], indent=2) + "\n"
