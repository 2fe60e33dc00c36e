"""Runs the plans of some seeds, or replays or shrinks a saved one."""

import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import pytest
from container_hosts import engine_path
from testnet import ROOT, run
from testnet.installing import INSTALL_TIMEOUT
from testnet.releases import COMMITS, PREVIOUS, REFUSED

from .model import CONTAINER_PROFILES
from .plan import PROFILES, Plan, generate, shrink
from .trial import Binaries, Trial


def pytest_generate_tests(metafunc):
    option = metafunc.config.option
    if file := option.shrink or option.replay:
        plans = {"saved": Plan.from_json(file.read_text())}
    else:
        seeds = [int(seed) for seed in option.seeds.split(",")]
        plans = {f"seed{seed}": generate(PROFILES[seed % len(PROFILES)], seed, option.steps) for seed in seeds}
    metafunc.parametrize(("name", "plan"), plans.items(), ids=list(plans))


def released(commit):
    return Path(run(ROOT / "tests/compat/released", commit, timeout=INSTALL_TIMEOUT).strip())


class Runner:
    """Trials mostly sleep, so several run at a time."""

    def __init__(self, option, starling, tmp_path_factory):
        self.executor = ThreadPoolExecutor(option.jobs)
        self.tmp_path_factory = tmp_path_factory
        self.cancellations = []

        outdated = released(COMMITS[REFUSED[-1]])
        if option.release:
            self.binaries = Binaries(released(option.release), released(option.release), outdated, is_release=True)
        else:
            self.binaries = Binaries(starling, released(COMMITS[PREVIOUS]), outdated)

    def start(self, name, plan, is_cancelled):
        self.cancellations.append(is_cancelled)
        directory = self.tmp_path_factory.mktemp(f"{name}-")
        trial = Trial(plan, directory, self.binaries, engine_path() if plan.profile in CONTAINER_PROFILES else None)
        return self.executor.submit(trial.run, is_cancelled)

    def shrink(self, failure):
        """Returns the result of the smallest plan that violates the same invariant."""
        invariant = failure.violations[0].invariant

        def first_failing(candidates):
            nonlocal failure
            is_cancelled = threading.Event()
            futures = [self.start("candidate", candidate, is_cancelled) for candidate in candidates]

            for result in (future.result() for future in as_completed(futures)):
                if any(violation.invariant == invariant for violation in result.violations):
                    is_cancelled.set()
                    for future in futures:
                        future.cancel()
                    print(f"\n{len(result.plan.steps)} steps still fail: {result.directory}/plan.json", flush=True)
                    failure = result
                    return result.plan
            return None

        shrink(failure.plan, first_failing)
        return failure

    def close(self):
        for is_cancelled in self.cancellations:
            is_cancelled.set()
        self.executor.shutdown(cancel_futures=True)


@pytest.fixture(scope="module")
def runner(request, starling, tmp_path_factory):
    runner = Runner(request.config.option, starling, tmp_path_factory)
    yield runner
    runner.close()


@pytest.fixture(scope="module")
def trials(runner, selected_parameters):
    trials = {}
    for parameters in selected_parameters:
        try:
            trials[parameters["name"]] = runner.start(parameters["name"], parameters["plan"], threading.Event())
        except pytest.skip.Exception as reason:
            trials[parameters["name"]] = reason
    return trials


def test_mesh_follows_the_model(request, runner, trials, name, plan):
    if isinstance(trials[name], pytest.skip.Exception):
        raise trials[name]

    result = trials[name].result()
    print(f"\n{result.summary()}", flush=True)
    if result.violations and request.config.option.shrink:
        result = runner.shrink(result)
    if result.violations:
        pytest.fail(result.failure(), pytrace=False)
