"""Violations that the manual lists as known problems. A fix removes its exception, so that the test guards it."""

from .agents import PowerCut, Reboot
from .databases import Relocation, RestoreElsewhere, StartCopy
from .model import ORDERS_NAMES, HomeState
from .releases import MissDeployment


def is_failed_call(violation):
    return violation.invariant == "available" and violation.call is not None


def is_write_to_own_host(violation):
    return violation.invariant == "data" and violation.call.service == "db" and violation.call.server == violation.call.host


def sibling_calls_copy_outside_first_seen_home(violation):
    call = violation.call
    is_failed_write = is_failed_call(violation) and call.service == "db"
    if not (is_write_to_own_host(violation) or is_failed_write) or violation.period.is_after_declaration(call):
        return False

    undeclared = [model for model in violation.period.models if model.home != HomeState.DECLARED]
    return any(model.has_engine(call.host) and call.host in model.other_copies for model in undeclared)


def started_copies(period):
    """The hosts on which a copy of the database may have started."""
    hosts = set()
    for operation in period.operations:
        if isinstance(operation, StartCopy | Reboot | PowerCut | MissDeployment):
            hosts.add(operation.host)
        elif isinstance(operation, Relocation) and operation.restarts_old_copy():
            hosts.add(period.models[0].database_host)
    return hosts


def copy_is_not_captured_yet(violation):
    """Neither a home nor a policy closes its port until then."""
    call = violation.call
    if violation.invariant not in ("data", "denied"):
        return False

    is_beside_copy = violation.invariant == "data" and call.service in ORDERS_NAMES
    is_to_own_copy = call.service == "db" and call.server == call.host
    return (is_beside_copy or is_to_own_copy) and violation.period.models[0].has_engine(call.server) and call.server in started_copies(violation.period)


def old_host_is_cut_off(violation):
    """Other callers avoid the old host between its return and its receipt of the declaration."""
    period = violation.period
    is_cut_off = any(isinstance(operation, RestoreElsewhere) and not operation.loses_power for operation in period.operations)
    return is_cut_off and is_write_to_own_host(violation) and violation.call.server == period.models[0].database_host


# By their headings in docs/limits.md.
KNOWN_PROBLEMS = {
    "A second database on the caller's host": sibling_calls_copy_outside_first_seen_home,
    "The moment before a container is captured": copy_is_not_captured_yet,
    "An old host that is cut off": old_host_is_cut_off,
}


def known_problem(violation):
    """The name of the exception that covers a violation, or None."""
    if violation.period is None:
        return None
    return next((name for name, matches in KNOWN_PROBLEMS.items() if matches(violation)), None)
