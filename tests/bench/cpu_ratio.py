#!/usr/bin/env python3
"""Compares the CPU time per request of several builds, precisely enough for differences of a few percent.

The speed of a shared machine changes within seconds. So all pairs of nodes keep running, and take turns in short bursts.
Each burst is compared with that of the first build in the same round.
"""

import argparse
import contextlib
import random
import statistics
from pathlib import Path

from agents import Agents, give_up
from instructions_under_load import WORKLOADS, Pair, backend, send, start_nodes, warm_up

BURST_REQUESTS = 2_000
# A process keeps its memory layout, which changes its speed. So each build runs in several pairs.
PAIRS_PER_BUILD = 3


def cpu_nanos(pair: Pair) -> int:
    threads = (thread for pid in pair.processes.values() for thread in Path(f"/proc/{pid}/task").iterdir())
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads)


def burst(pair: Pair, workload: str, work: Path) -> float:
    """Returns the CPU time per request, in microseconds."""
    before = cpu_nanos(pair)
    if not send(pair, workload, BURST_REQUESTS, work):
        give_up("a request failed")
    return (cpu_nanos(pair) - before) / BURST_REQUESTS / 1_000


def report(builds: list[str], rounds: list[list[float]]) -> None:
    for index, build in enumerate(builds):
        ratios = [times[index] / times[0] for times in rounds]
        lower, median, upper = statistics.quantiles(ratios)
        micros = statistics.median(times[index] for times in rounds)
        print(f"{build}\t{micros:.1f} µs\t{median:.3f} (quartiles {lower:.3f} to {upper:.3f})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("grpc", type=Path, help="the program of tests/bench/grpc")
    parser.add_argument("builds", nargs="+", metavar="starling")
    parser.add_argument("--workload", choices=WORKLOADS, default="small")
    parser.add_argument("--rounds", type=int, default=150)
    options = parser.parse_args()

    with contextlib.ExitStack() as stack:
        meshes = [[stack.enter_context(Agents(build)) for _ in range(PAIRS_PER_BUILD)] for build in options.builds]
        work = meshes[0][0].work
        ports = stack.enter_context(backend(work, options.grpc.resolve()))
        pairs = [[start_nodes(agents, ports) for agents in of_build] for of_build in meshes]
        for of_build in pairs:
            for pair in of_build:
                warm_up(pair, options.workload, work)

        rounds = []
        for _ in range(options.rounds):
            order = random.sample(range(len(pairs)), len(pairs))
            times = {index: burst(random.choice(pairs[index]), options.workload, work) for index in order}
            rounds.append([times[index] for index in range(len(pairs))])
        report(options.builds, rounds)


if __name__ == "__main__":
    main()
