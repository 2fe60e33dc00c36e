"""The parts of the test that need no hosts: plans, shrinking, and the rules for calls."""

import re
from dataclasses import replace

import pytest
from testnet import ROOT

from .administration import Apply
from .agents import ChangeRelease, CutOff, Reboot, Restart
from .containers import SlowStart
from .databases import DeclareAnywhere, DeclareHome, DeleteHome, Move, Relocation, RemoveCopy, RestoreElsewhere, StartCopy
from .exceptions import KNOWN_PROBLEMS, known_problem
from .hosts import Revoke
from .invariants import Declaration, Period, judge_call, merged_period, repeated_runs
from .journal import Call, Journal, Run
from .model import Model
from .plan import OPERATIONS, PROFILES, Plan, Step, generate, shrink
from .releases import Canary, Deploy, Finish, KilledCanary, MissCanary, SetWeights, Undo
from .settling import shares

SERVED = Call("1", "a", "shop", "orders", "get", start=10, end=11, server="c", version="1")
FAILED = replace(SERVED, server="", version="", error="502")
DENY_SHOP = Apply("a", "orders", "owner", "batch web")
PROMOTE = Canary("a", "d", "2")
WRITE = replace(SERVED, service="db", kind="write", version="")
FAILED_WRITE = replace(WRITE, server="", error="reset")
DECLARE = DeclareHome("a", "owner")


def after(*operations, profile="hosts"):
    model = Model.initial(profile)
    for operation in operations:
        assert operation.is_possible(model)
        operation.apply(model)
    return Period(0, [model])


def during(*operations):
    return Period.of_step(0, Model.initial("hosts"), operations)


def confirmed(relocation, *earlier, profile="hosts"):
    """The step of a move or a restore whose command has succeeded just as `WRITE` starts."""
    (before,) = after(*earlier, profile=profile).models
    return replace(Period.of_step(0, before, [relocation]), declaration=Declaration(relocation.host, WRITE.start))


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


@pytest.mark.parametrize("profile", ["hosts", "containers", "http-store"])
def test_plans_move_the_database_back_and_start_only_copies_that_are_held(profile):
    moves_back = 0
    for seed in range(30):
        model = Model.initial(profile)
        homes = set()
        for operation in generate(profile, seed, 40).operations():
            homes.add(model.database_host)
            moves_back += isinstance(operation, Relocation) and operation.host in homes

            operation.apply(model)
            assert all(map(model.holds_copy_on, model.other_copies)), (seed, operation)
    assert moves_back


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


def test_demoted_version_is_withheld_until_it_runs_alone():
    assert verdict(SERVED, after(PROMOTE)) == "withheld"
    assert verdict(SERVED, after(PROMOTE, Deploy("3", "d"))) == "withheld"
    assert verdict(SERVED, after(MissCanary("c", "2"))) == "withheld"
    assert verdict(replace(SERVED, version="2"), after(PROMOTE, Undo("a"))) == "withheld"
    assert verdict(replace(SERVED, version="2"), after(KilledCanary("a", "d", "2"))) == "withheld"

    assert [verdict(call, after(PROMOTE, Deploy("1", "d"))) for call in (SERVED, FAILED)] == [None, "available"]


def test_demoted_version_may_serve_while_the_winner_is_unreachable():
    (promoted,) = after(PROMOTE).models
    faults = [CutOff("d", 35), CutOff("a", 35), Reboot("d", True), CutOff("e", 35), Restart("d")]
    assert [verdict(SERVED, Period.of_step(0, promoted, [fault])) for fault in faults] == [None, None, None, "withheld", "withheld"]


def test_downgraded_host_excuses_no_failed_call():
    (before,) = after(ChangeRelease("a")).models
    for call in FAILED, replace(FAILED, service="web", kind="post"), replace(FAILED, kind="poll", end=60), FAILED_WRITE:
        assert verdict(call, Period.of_step(0, before, [ChangeRelease("b")])) == "available"


def test_weights_that_are_set_by_hand_ban_a_version_until_they_are_finished():
    ban = SetWeights("a", "2", "1", 100)
    histories = [(PROMOTE, ban), (PROMOTE, ban, Finish("a", "2")), (ChangeRelease("a"), PROMOTE)]
    assert [Deploy("1", "d").is_possible(after(*history).models[0]) for history in histories] == [False, True, True]


def test_third_version_must_get_calls_beside_a_finished_release():
    period = after(PROMOTE, Deploy("3", "c"))
    calls = [replace(SERVED, version=version) for version in "23"]
    assert [len(list(shares(served, period))) for served in (calls[:1], calls)] == [1, 0]


def test_container_that_listens_early_fails_no_call():
    assert verdict(FAILED, Period.of_step(0, Model.initial("containers"), [SlowStart(15, binds_early=True)])) == "available"


def test_write_to_the_old_copy_is_wrong_as_soon_as_the_move_is_confirmed():
    period = confirmed(Move("a", "owner", "c", stops_writes=False))

    for kind in ("write", "held"):
        late = replace(WRITE, kind=kind, server="e")
        early = replace(late, start=9)
        assert [verdict(call, merged_period([period], call)) for call in (early, late)] == [None, "data"]
    assert [verdict(call, period) for call in (WRITE, FAILED_WRITE)] == [None, None]


def test_declaration_of_the_present_home_fails_no_write():
    assert verdict(FAILED_WRITE, during(DECLARE)) == "available"


def test_only_a_first_seen_home_lets_siblings_write_to_their_copy():
    to_own_copy = replace(WRITE, host="d", server="d")
    first_seen = after(StartCopy("d"), profile="containers")
    declared = after(StartCopy("d"), DECLARE, profile="containers")

    assert verdict(replace(to_own_copy, host="a"), first_seen) == "data"
    assert verdict(to_own_copy, first_seen) == "A second database on the caller's host"
    assert verdict(to_own_copy, declared) == "data"
    assert verdict(to_own_copy, confirmed(Move("a", "owner", "e", stops_writes=False), StartCopy("d"), profile="containers")) == "data"


def test_sibling_is_refused_and_not_redirected_until_its_copy_is_gone():
    calls = [replace(WRITE, host="d"), replace(FAILED_WRITE, host="d")]
    with_copy = (DECLARE, StartCopy("d"))

    assert [verdict(call, after(*with_copy, profile="containers")) for call in calls] == ["data", None]
    assert [verdict(call, after(*with_copy, RemoveCopy("d"), profile="containers")) for call in calls] == [None, "available"]


def test_old_host_may_write_to_its_copy_only_while_it_is_cut_off_or_starts_a_container():
    cut_off = RestoreElsewhere("a", "owner", "d", loses_power=False)
    power_cut = replace(cut_off, loses_power=True)
    to_own_copy = replace(WRITE, host="e", server="e")

    assert verdict(to_own_copy, confirmed(cut_off)) == "An old host that is cut off"
    assert verdict(replace(to_own_copy, host="a"), confirmed(cut_off)) == "data"
    assert verdict(to_own_copy, confirmed(power_cut)) == "data"
    assert verdict(to_own_copy, after(cut_off)) == "data"

    to_own_container = replace(WRITE, host="c")
    assert verdict(to_own_container, confirmed(power_cut, profile="containers")) == "The moment before a container is captured"
    assert verdict(to_own_container, after(power_cut, profile="containers")) == "data"


def test_denied_container_may_write_only_to_a_sibling_that_is_starting():
    deny_shop = Apply("a", "db", "owner", "batch web")
    power_cut = RestoreElsewhere("a", "owner", "d", loses_power=True)
    starting = confirmed(power_cut, deny_shop, profile="containers")
    to_own_container = replace(WRITE, host="c", caller="shop")

    assert verdict(to_own_container, starting) == "The moment before a container is captured"
    assert verdict(replace(to_own_container, host="a"), starting) == "denied"
    assert verdict(to_own_container, after(deny_shop, profile="containers")) == "denied"


def test_no_operation_pools_two_copies():
    (with_copy,) = after(DECLARE, StartCopy("c")).models

    assert not DeclareAnywhere("a", "owner").is_possible(with_copy)

    # The previous release holds a registered copy only under a declaration.
    downgrade = ChangeRelease("c")
    assert not DeleteHome("a", "owner").is_possible(downgrade.result(with_copy))
    assert not downgrade.is_possible(DeleteHome("a", "owner").result(with_copy))
    assert not StartCopy("c").is_possible(downgrade.result(Model.initial("hosts")))


def test_container_beside_a_held_copy_must_get_no_call():
    with_copy = after(StartCopy("d"), profile="containers")
    assert [verdict(replace(SERVED, server=host), with_copy) for host in "cd"] == [None, "data"]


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


def test_write_without_a_response_has_reached_its_database(tmp_path):
    journal = Journal(tmp_path / "journal")
    journal.add_run(Run(FAILED_WRITE.id, "db", "d"))
    journal.add_call(FAILED_WRITE)
    assert [verdict(call, during(CutOff("e", 2))) for call in journal.calls] == ["data"]
