"""Violations that the manual lists as known problems, or as faults of released versions. A fix removes its exception, so that the test guards it."""

from .agents import ChangeRelease, PowerCut, Reboot, Restart
from .databases import Relocation, RestoreElsewhere, StartCopy
from .files import DATA_DIRECTORY, PurgeConfD, Restore
from .links import CutLink
from .model import GATEWAYS, LEDGER, ORDERS_HOSTS, STOCK, WEB_HOST, HomeState
from .releases import MissDeployment

# The default of `defaults.drain_timeout`.
DRAIN_TIMEOUT_SECONDS = 25


def restarted_hosts(period):
    return {operation.host for operation in period.operations if isinstance(operation, Restart | ChangeRelease | PurgeConfD)}


def downgraded_hosts(models):
    return {name for model in models for name, host in model.hosts.items() if host.is_downgraded}


def is_failed_call(violation):
    return violation.invariant == "available" and violation.call is not None


def released_middle_tier_restarts(violation):
    if not is_failed_call(violation) or violation.call.service != "web":
        return False
    return WEB_HOST in restarted_hosts(violation.period) & downgraded_hosts(violation.period.models[:1])


def request_crosses_close_of_release(violation):
    if not is_failed_call(violation) or "closed by the peer: this node stops" not in violation.call.error:
        return False

    call = violation.call
    period = violation.period
    servers = {WEB_HOST} if call.service == "web" else set(ORDERS_HOSTS)
    has_released_server = bool(servers & restarted_hosts(period) & downgraded_hosts(period.models[:1]))
    has_released_caller = call.host in downgraded_hosts(period.models) and "first unprocessed stream" in call.error
    return call.kind == "post" and (has_released_server or has_released_caller)


def long_request_outlasts_drain(violation):
    call = violation.call
    if not is_failed_call(violation) or call.kind not in ("poll", "pause"):
        return False
    without_takeover = restarted_hosts(violation.period) & downgraded_hosts(violation.period.models)
    is_on_its_path = bool(without_takeover & {call.host, *ORDERS_HOSTS})
    return is_on_its_path and call.end - violation.period.start >= DRAIN_TIMEOUT_SECONDS


def is_write_to_own_host(violation):
    return violation.invariant == "data" and violation.call.server == violation.call.host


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
    if not is_write_to_own_host(violation):
        return False
    host = violation.call.host
    return violation.period.models[0].has_engine(host) and host in started_copies(violation.period)


def old_host_is_cut_off(violation):
    """Only callers that know homes avoid the old host between its return and its receipt of the declaration."""
    period = violation.period
    is_cut_off = any(isinstance(operation, RestoreElsewhere) and not operation.loses_power for operation in period.operations)
    if violation.invariant != "data" or not is_cut_off:
        return False

    call = violation.call
    before = period.models[0]
    return call.server == before.database_host and (call.host == call.server or before.hosts[call.host].is_downgraded)


def release_meets_reused_name(violation):
    return violation.failed_check == "tokens" and any(model.has_reused_name and model.has_run_release for model in violation.period.models)


def link_has_released_node(violation):
    if not is_failed_call(violation):
        return False

    call = violation.call
    downgraded = downgraded_hosts(violation.period.models)
    is_cut = any(isinstance(operation, CutLink) for operation in violation.period.operations)
    if call.service in (STOCK, LEDGER) and is_cut and downgraded & {call.host, *GATEWAYS}:
        return True
    return call.service == LEDGER and bool(downgraded & set(GATEWAYS))


def host_starts_with_old_documents(violation):
    restored = {operation.host for operation in violation.period.operations if isinstance(operation, Restore) and operation.directory == DATA_DIRECTORY}
    return violation.invariant == "withheld" and violation.call.host in restored


# By their headings in docs/limits.md.
KNOWN_PROBLEMS = {
    "Starting with outdated documents": host_starts_with_old_documents,
    "Long requests without a takeover": long_request_outlasts_drain,
    "A second database on the caller's host": sibling_calls_copy_outside_first_seen_home,
    "The moment before a container is captured": copy_is_not_captured_yet,
    "An old host that is cut off": old_host_is_cut_off,
}

# By their rows in docs/guides/upgrade.md. Each needs a host that runs the latest release, or has run it.
FAULTS_OF_RELEASES = {
    "Restart of a service that calls another one": released_middle_tier_restarts,
    "Requests that cross the end of a stop": request_crosses_close_of_release,
    "Reused host names": release_meets_reused_name,
    "Outages and restarts across a link": link_has_released_node,
}


def known_problem(violation):
    """The name of the exception that covers a violation, or None."""
    if violation.period is None:
        return None
    return next((name for name, matches in (KNOWN_PROBLEMS | FAULTS_OF_RELEASES).items() if matches(violation)), None)
