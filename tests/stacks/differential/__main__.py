"""Runs each workload with each seed directly, through HAProxy and through Starling, and compares the results."""

import argparse
import asyncio
import fnmatch
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from .report import Result, as_json, as_table
from .rules import violations
from .stats import compare
from .workloads import WORKLOADS

# The kernel removes all hosts and programs of a trial when the trial ends, or when this process dies.
ISOLATE = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]

# Setup needs the most CPU time, so trials start at least this many seconds apart.
START_INTERVAL = 2


def matching_workloads(pattern: str) -> list[str]:
    if names := fnmatch.filter(WORKLOADS, pattern):
        return names
    raise argparse.ArgumentTypeError(f"no workload matches '{pattern}'; --list prints their names")


def seed_list(text: str) -> list[int]:
    return [int(seed) for seed in text.split(",")]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/stacks/run differential", description=__doc__)
    parser.add_argument("selections", nargs="*", type=matching_workloads, metavar="WORKLOAD", help="a name or a glob (default: all)")
    parser.add_argument("--list", action="store_true", help="print the names of the workloads")
    parser.add_argument("--seeds", type=seed_list, default="1,2,3", help="separated by commas (default: %(default)s)")
    parser.add_argument("--jobs", type=int, default=6, help="number of concurrent trials (default: %(default)s)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results of each seed to this file")
    parser.add_argument("--logs", type=Path, metavar="DIRECTORY", help="keep the logs and the record of every request")

    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    return options


async def run_trial(name: str, seed: int, directory: Path) -> Result:
    start = time.monotonic()
    command = [*ISOLATE, sys.executable, "-B", "-m", f"{__package__}.trial", name, str(seed), str(directory)]

    # After setsid(2), Linux schedules the trial as a group, so the setup of other trials cannot starve it.
    process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE, start_new_session=True)
    try:
        _, errors = await process.communicate()
    except asyncio.CancelledError:
        process.kill()
        await process.communicate()
        raise

    seconds = round(time.monotonic() - start)
    if process.returncode != 0:
        return Result(name, seed, seconds, {}, [f"the trial did not finish; --logs keeps the output of its programs\n{errors.decode()}"])

    workload = WORKLOADS[name]
    classes = compare(workload, directory)
    found = [f"{traffic.name}: {violation}" for traffic in workload.classes() for violation in violations(traffic, classes[traffic.name])]
    return Result(name, seed, seconds, classes, found)


async def run_trials(names: list[str], seeds: list[int], jobs: int, logs: Path | None) -> list[Result]:
    slots = asyncio.Semaphore(jobs)
    starting = asyncio.Lock()

    async def run_in_turn(name: str, seed: int) -> Result:
        async with slots:
            async with starting:
                await asyncio.sleep(START_INTERVAL)

            with tempfile.TemporaryDirectory(prefix="starling-differential-") as directory:
                result = await run_trial(name, seed, Path(directory))
                if logs:
                    shutil.copytree(directory, logs / f"{name}-{seed}", dirs_exist_ok=True)

        print(result, flush=True)
        return result

    async with asyncio.TaskGroup() as group:
        trials = [group.create_task(run_in_turn(name, seed)) for seed in seeds for name in names]
    return [trial.result() for trial in trials]


def main() -> int:
    options = parse_options()
    names = list(dict.fromkeys(name for selection in options.selections for name in selection) or WORKLOADS)
    if options.list:
        print("\n".join(names))
        return 0

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        results = asyncio.run(run_trials(names, options.seeds, options.jobs, options.logs))
    except KeyboardInterrupt:
        return 130

    failed = [result.workload for result in results if result.violations]
    print(f"\n{as_table(results)}\n\n{len(results) - len(failed)} of {len(results)} trials passed")
    if failed:
        print("failed:", *dict.fromkeys(failed))
    if options.json:
        options.json.write_text(as_json(results))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
