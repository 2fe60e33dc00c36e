"""Violations that docs/limits.md lists as known problems. A fix removes its exception, so that the test guards it."""

from .agents import ChangeRelease, Restart
from .containers import SECOND_DATABASE, SlowStart
from .files import DATA_DIRECTORY, PurgeConfD, Restore
from .model import ORDERS_HOSTS, ORDERS_NAMES, WEB_HOST

# The default of `defaults.drain_timeout`.
DRAIN_TIMEOUT_SECONDS = 25


def restarted_hosts(period):
    return {operation.host for operation in period.operations if isinstance(operation, Restart | ChangeRelease | PurgeConfD)}


def is_failed_call(violation):
    return violation.invariant == "available" and violation.call is not None


def middle_tier_restarts(violation):
    return is_failed_call(violation) and violation.call.service == "web" and WEB_HOST in restarted_hosts(violation.period)


def long_request_outlasts_drain(violation):
    call = violation.call
    if not is_failed_call(violation) or call.kind not in ("poll", "pause"):
        return False
    is_on_its_path = bool(restarted_hosts(violation.period) & {call.host, *ORDERS_HOSTS})
    return is_on_its_path and call.end - violation.period.start >= DRAIN_TIMEOUT_SECONDS


def only_demoted_versions_run(violation):
    if not is_failed_call(violation) or violation.call.service not in ORDERS_NAMES:
        return False
    service = violation.call.service
    return any(instance.version in model.splits[service].demoted for model in violation.period.models for instance in model.serving(service))


def container_is_ready_too_early(violation):
    binds_early = any(isinstance(operation, SlowStart) and operation.binds_early for operation in violation.period.operations)
    return binds_early and is_failed_call(violation) and violation.call.service in ORDERS_NAMES


def sibling_calls_second_database(violation):
    call = violation.call
    if call is None or (call.host, call.service) != (SECOND_DATABASE.host, "db"):
        return False
    return violation.invariant in ("data", "available") and any(model.has_second_database for model in violation.period.models)


def host_name_is_reused(violation):
    return violation.failed_check == "tokens" and any(host.shares_token_with_predecessor for model in violation.period.models for host in model.hosts.values())


def host_starts_with_old_documents(violation):
    restored = {operation.host for operation in violation.period.operations if isinstance(operation, Restore) and operation.directory == DATA_DIRECTORY}
    return violation.invariant == "withheld" and violation.call.host in restored


# By their headings in docs/limits.md.
KNOWN_PROBLEMS = {
    "Starting with outdated documents": host_starts_with_old_documents,
    "Restart of a middle tier": middle_tier_restarts,
    "Long requests in a restart": long_request_outlasts_drain,
    "Deploying the loser of a release": only_demoted_versions_run,
    "Containers that listen before they can serve": container_is_ready_too_early,
    "A second database on the caller's host": sibling_calls_second_database,
    "Reused host names": host_name_is_reused,
}


def known_problem(violation):
    """The name of the exception that covers a violation, or None."""
    if violation.period is None:
        return None
    return next((name for name, matches in KNOWN_PROBLEMS.items() if matches(violation)), None)
