"""Runs the tests on each peer in interleaved rounds, and prints the medians as a Markdown table."""
import argparse
import contextlib
import dataclasses
import statistics
import sys
import time
from collections.abc import Iterator

from accounting import wait_for_idle
from loads import TESTS, Metrics
from pair import PEERS, Pair, Peer, network, write_bodies
from workdir import exit_on_signals, lock_machine, log

# Row labels. The table has the median of each measure, and the sum of each count.
MEASURES = {
    "pair_us_per_req": "pair CPU us/request",
    "A_us_per_req": "A CPU us/request",
    "B_us_per_req": "B CPU us/request",
    "p50": "p50 us",
    "p99": "p99 us",
    "p999": "p99.9 us",
    "rps": "requests/s",
    "pair_s_per_gb": "pair CPU s/GB",
    "gbps": "Gbit/s",
    "rss_mib": "resident MiB",
    "pss_mib": "proportional MiB",
    "private_mib": "private MiB",
}
COUNTS = {"errors": "errors", "contended": "rounds contended", "failed": "rounds failed"}
SETTLE_SECS = 1
MIN_ROUNDS_FOR_QUARTILES = 5


@dataclasses.dataclass
class Result:
    peer: str
    test: str
    metrics: Metrics


def parse_arguments(description: str) -> argparse.Namespace:
    known = {peer.name: peer for peer in PEERS}
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--starling", nargs=2, metavar=("A", "B"), help="commands that start the two nodes")
    parser.add_argument("--baseline", nargs=2, action="append", default=[], metavar=("A", "B"), help="the same for another build; repeatable")
    parser.add_argument("--vs", default="", metavar="PEER,...", help=f"any of {', '.join(known)}")
    parser.add_argument("--control", action="store_true", help="run the last peer twice, to show the noise")
    parser.add_argument("--tests", default="sat,low,rate,conn,connop,bulk,bulkr", help="default: %(default)s")
    parser.add_argument("--threads", type=int, default=1, help="worker threads per proxy (%(default)s)")
    parser.add_argument("--reps", type=int, default=3, help="rounds (%(default)s)")
    parser.add_argument("--secs", type=int, default=10, help="seconds per test (%(default)s); low, conn and bulk are shorter")
    parser.add_argument("--conns", type=int, default=32, help="connections for sat and rate (%(default)s)")
    parser.add_argument("--rate", type=int, default=2000, help="requests per second for rate (%(default)s)")
    parser.add_argument("--gate", type=int, default=300, help="maximum wait for an idle machine before each test, in seconds (%(default)s)")
    options = parser.parse_args()

    options.tests = options.tests.split(",")
    if unknown := set(options.tests) - TESTS.keys():
        parser.error(f"unknown tests: {', '.join(unknown)}; choose from {', '.join(TESTS)}")

    names = dict.fromkeys(name for name in options.vs.split(",") if name)
    if unknown := names.keys() - known.keys():
        parser.error(f"unknown peers: {', '.join(unknown)}; choose from {', '.join(known)}")

    baselines = [Peer(f"baseline-{number}", *commands) for number, commands in enumerate(options.baseline, 1)]
    options.peers = baselines + [known[name] for name in names]
    if options.starling:
        options.peers.insert(0, Peer("starling", *options.starling))
    if not options.peers:
        parser.error("give --starling or --vs")
    if options.control:
        options.peers.append(dataclasses.replace(options.peers[-1], name="control"))
    return options


def run_test(pair: Pair, test: str, options: argparse.Namespace) -> Metrics:
    entry, function = TESTS[test]
    address = getattr(pair.peer, entry)
    if not address:
        return {}

    was_busy = options.gate and not wait_for_idle(options.gate, pair.groups)
    try:
        metrics = function(pair, address, options)
    except (RuntimeError, ValueError, LookupError) as error:
        log(f"{pair.peer.name} {test}: {error}")
        metrics = {"failed": 1}

    pair.check_alive()
    if was_busy:
        metrics["contended"] = 1
    return metrics


def run_peer(peer: Peer, options: argparse.Namespace) -> list[Result]:
    results = []

    def record(test: str, metrics: Metrics) -> None:
        results.append(Result(peer.name, test, metrics))
        log(f"{peer.name} {test}:", *(f"{key}={cell(metrics[key])}" for key in MEASURES | COUNTS if metrics.get(key)))

    with contextlib.closing(Pair(peer, options.threads)) as pair:
        try:
            pair.start()
            time.sleep(SETTLE_SECS)
            record("before load", pair.memory_mib())
            for test in options.tests:
                record(test, run_test(pair, test, options))
            record("after load", pair.memory_mib())
        except (RuntimeError, TimeoutError) as error:
            log(f"{peer.name}: {error}")
            record("processes", {"failed": 1})
    return results


def rounds(results: list[Result], test: str, key: str, peer: str) -> list[float]:
    return [result.metrics[key] for result in results if result.test == test and result.peer == peer and key in result.metrics]


def summarize(results: list[Result], test: str, key: str, peer: str) -> float | None:
    values = rounds(results, test, key, peer)
    if not values:
        return None
    return sum(values) if key in COUNTS else statistics.median(values)


def cell(value: float | None, reference: float | None = None) -> str:
    if value is None:
        return "-"
    text = f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
    return f"{text} ({reference / value:.2f})" if reference and value else text


def quartiles(values: list[float]) -> str:
    if len(values) < MIN_ROUNDS_FOR_QUARTILES:
        return "-"
    lower, _, upper = statistics.quantiles(values, method="inclusive")
    return f"{cell(lower)} to {cell(upper)}"


def table(results: list[Result], peers: list[str]) -> Iterator[list[str]]:
    """The number in parentheses is the first peer's value divided by the cell's."""
    yield ["test", "metric", *peers]
    yield ["---", "---", *["---:"] * len(peers)]

    for test in dict.fromkeys(result.test for result in results):
        for key, label in (MEASURES | COUNTS).items():
            values = [summarize(results, test, key, peer) for peer in peers]
            if not any(values):
                continue
            reference = values[0] if key in MEASURES else None
            yield [test, label, cell(values[0]), *(cell(value, reference) for value in values[1:])]

            samples = [rounds(results, test, key, peer) for peer in peers]
            if key.startswith("pair_") and any(len(sample) >= MIN_ROUNDS_FOR_QUARTILES for sample in samples):
                yield [test, f"{label}, quartiles", *map(quartiles, samples)]

            direct = summarize(results, test, key, "direct")
            if direct and test in ("rate", "rate1k") and key in ("p50", "p99", "p999"):
                yield [test, f"added {label}", *(cell(None if value is None else value - direct) for value in values)]


def main(description: str) -> None:
    options = parse_arguments(description)
    exit_on_signals()

    results = []
    with lock_machine(), network():
        write_bodies()
        for number in range(1, options.reps + 1):
            log(f"round {number} of {options.reps}")
            # Alternate the order, so that a drift in the machine's speed affects all peers alike.
            for peer in options.peers if number % 2 else reversed(options.peers):
                results += run_peer(peer, options)

    for row in table(results, [peer.name for peer in options.peers]):
        print("|", " | ".join(row), "|")
    sys.exit(any("failed" in result.metrics for result in results))
