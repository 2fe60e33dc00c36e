"""The parts of the test that need no hosts: plans, shrinking, and the rules for calls."""

import re
from dataclasses import replace

import pytest
from testnet import ROOT

from .administration import Apply
from .agents import CutOff, Reboot, Restart
from .containers import StartSecondDatabase
from .exceptions import KNOWN_PROBLEMS, known_problem
from .hosts import Revoke
from .invariants import Period, judge_call, merged_period, repeated_runs
from .journal import Call, Journal, Run
from .model import Model
from .plan import OPERATIONS, PROFILES, Plan, Step, generate, shrink
from .releases import Canary, Deploy, SetWeights

SERVED = Call("1", "a", "shop", "orders", "get", start=10, end=11, server="c", version="1")
FAILED = replace(SERVED, server="", version="", error="502")
DENY_SHOP = Apply("a", "orders", "owner", "batch web")


def after(*operations, profile="hosts"):
    model = Model.initial(profile)
    for operation in operations:
        assert operation.is_possible(model)
        operation.apply(model)
    return Period(0, [model])


def during(*operations):
    return Period.of_step(0, Model.initial("hosts"), operations)


def verdict(call, period):
    violation = judge_call(call, period)
    return violation and (known_problem(violation) or violation.invariant)


def test_same_seed_gives_the_same_plan_which_survives_json():
    for profile in PROFILES:
        plan = generate(profile, 7, 40)
        assert plan == generate(profile, 7, 40) != generate(profile, 8, 40)
        assert Plan.from_json(plan.to_json()) == plan


def test_plans_use_every_operation_and_only_possible_ones():
    used = set()
    for plan in (generate(profile, seed, 40) for profile in PROFILES for seed in range(15)):
        model = Model.initial(plan.profile)
        for step in plan.steps:
            assert all(operation.is_possible(model) for operation in step.operations)
            for operation in step.operations:
                operation.apply(model)
                used.add(type(operation).__name__)
    assert used == set(OPERATIONS)


@pytest.mark.parametrize("operation", ['{"operation": "Reset"}', '{"operation": "Restart", "host": "a; reboot"}', '{"operation": "Restart"}'])
def test_saved_plan_with_an_unknown_value_is_refused(operation):
    with pytest.raises(ValueError, match="no operation Reset|host must be one of"):
        Plan.from_json(f'{{"profile": "hosts", "steps": [{{"operations": [{operation}]}}]}}')


def test_shrinking_keeps_only_the_operations_that_the_failure_needs():
    noise = [Step((CutOff("d", 2),))] * 6
    plan = Plan("hosts", (*noise, Step((Restart("a"), CutOff("d", 5))), *noise, Step((Reboot("b", True),)), *noise))

    def first_failing(candidates):
        return next((plan for plan in candidates if {Restart("a"), Reboot("b", True)} <= set(plan.operations())), None)

    assert shrink(plan, first_failing).operations() == [Restart("a"), Reboot("b", True)]


def test_call_may_fail_only_if_it_depends_on_a_crashed_or_absent_host():
    assert verdict(FAILED, during(Restart("c"))) == "available"
    assert verdict(FAILED, during(Reboot("c", False))) == "available"
    assert verdict(FAILED, during(CutOff("e", 2))) == "available"

    assert verdict(FAILED, during(CutOff("c", 2))) is None
    assert verdict(FAILED, during(Reboot("a", False))) is None
    assert verdict(FAILED, during(Reboot("c", False), Reboot("d", False))) is None


def test_change_allows_both_results_until_it_has_spread():
    assert [verdict(call, during(DENY_SHOP)) for call in (SERVED, FAILED)] == [None, None]
    assert [verdict(call, after(DENY_SHOP)) for call in (SERVED, FAILED)] == ["denied", None]


def test_call_is_judged_by_all_periods_that_it_overlaps():
    periods = [after(), replace(during(DENY_SHOP), start=5), replace(after(DENY_SHOP), start=10.5)]
    later = replace(SERVED, start=10.5)

    assert verdict(SERVED, merged_period(periods, SERVED)) is None
    assert verdict(later, merged_period(periods, later)) == "denied"


def test_revoked_host_neither_calls_nor_serves():
    period = after(Revoke("a", "c", "owner", False))
    assert verdict(SERVED, period) == "denied"
    assert verdict(replace(SERVED, host="c", server="d"), period) == "denied"


def test_version_with_weight_zero_is_withheld():
    assert verdict(SERVED, after(Deploy("2", "d"))) is None
    assert verdict(SERVED, after(Deploy("2", "d"), SetWeights("a", "2", "1", 100))) == "withheld"
    assert verdict(SERVED, after(Canary("a", "d", "2"))) == "withheld"


def test_exception_covers_only_its_problem():
    second_database = after(StartSecondDatabase(), profile="containers")
    write = replace(SERVED, service="db", kind="write", server="d", version="")
    assert verdict(write, second_database) == "data"
    assert verdict(replace(write, host="d"), second_database) == "A second database on the caller's host"

    assert verdict(FAILED, after(Canary("a", "d", "2"))) == "available"
    assert verdict(FAILED, after(Canary("a", "d", "2"), Deploy("1", "cd"))) == "Deploying the loser of a release"


def test_every_exception_has_a_heading_in_the_limits():
    headings = re.findall(r"^#+ (.*)", (ROOT / "docs/limits.md").read_text(), re.MULTILINE)
    assert set(KNOWN_PROBLEMS) <= set(headings)


def test_second_run_of_a_post_is_a_violation():
    assert repeated_runs([Run("1", "orders", "c"), Run("2", "orders", "c")]) == []
    assert {violation.invariant for violation in repeated_runs([Run("1", "orders", "c"), Run("1", "orders", "d")])} == {"once"}


def test_journal_waits_for_the_end_of_a_line(tmp_path):
    journal = Journal(tmp_path / "journal")
    journal.path.write_text('{"run": "1", "service": "db",')
    journal.read()
    journal.path.write_text('{"run": "1", "service": "db", "server": "e"}\n')
    journal.read()
    assert journal.runs == [Run("1", "db", "e")]
