"""Runs each workload with each seed directly, through HAProxy and through Starling, and compares the results."""

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from testnet import ROOT, run

from .report import Result, as_json, as_table
from .rules import violations
from .stats import compare
from .workloads import WORKLOADS

# After setsid(2), Linux schedules a trial as a group, so the setup of other trials cannot starve it.
ISOLATE = ["setsid", "unshare", "--mount", "--pid", "--mount-proc", "--kill-child"]

# Setup needs the most CPU time, so trials start at least this many seconds apart.
START_INTERVAL = 2
TRIAL_TIMEOUT = 900

starting = threading.Lock()


def pytest_generate_tests(metafunc):
    seeds = metafunc.config.getoption("seeds").split(",")
    metafunc.parametrize(("name", "seed"), [pytest.param(name, int(seed), id=f"{name}-seed{seed}") for seed in seeds for name in WORKLOADS])


def run_trial(name, seed, directory):
    with starting:
        time.sleep(START_INTERVAL)

    start = time.monotonic()
    run(*ISOLATE, sys.executable, "-B", "-m", f"{__package__}.trial", name, str(seed), directory, cwd=ROOT / "tests/stacks", timeout=TRIAL_TIMEOUT)
    seconds = round(time.monotonic() - start)

    workload = WORKLOADS[name]
    classes = compare(workload, directory)
    found = [f"{traffic.name}: {violation}" for traffic in workload.classes() for violation in violations(traffic, classes[traffic.name])]
    return Result(name, seed, seconds, classes, found)


@pytest.fixture(scope="module")
def trials(request, tmp_path_factory, selected_parameters):
    """Trials mostly sleep, so those of the selected tests run concurrently."""
    executor = ThreadPoolExecutor(request.config.getoption("jobs"))
    trials = {}
    for parameters in selected_parameters:
        name = parameters["name"]
        seed = parameters["seed"]
        trials[name, seed] = executor.submit(run_trial, name, seed, tmp_path_factory.mktemp(f"{name}-{seed}", numbered=False))

    yield trials
    executor.shutdown(cancel_futures=True)

    results = [trial.result() for trial in trials.values() if not trial.cancelled() and not trial.exception()]
    (tmp_path_factory.getbasetemp() / "results.json").write_text(as_json(results))
    print(f"\n{as_table(results)}")


def test_mesh_does_no_harm(trials, name, seed):
    found = trials[name, seed].result().violations
    assert not found, "\n".join(found)
