"""The rules for single calls. No I/O."""

import itertools
from collections import Counter
from dataclasses import dataclass, field

from .journal import Call
from .model import BROKEN_VERSION, HOSTS, ORDERS_NAMES, PARTNER, Model

# Only ends the wait for a mesh that never recovers. A circuit breaker stays open for at most this long.
SETTLE_SECONDS = 60


@dataclass(frozen=True)
class Declaration:
    """The database's home, and the time at which `starling home` has confirmed it."""

    host: str
    time: float


@dataclass
class Period:
    """A time in which the mesh may be in any of several states: a step until its effect has spread, or the calm after it."""

    start: float
    models: list[Model]
    operations: list = field(default_factory=list)
    disrupted_hosts: set[str] = field(default_factory=set)
    declaration: Declaration | None = None

    @classmethod
    def of_step(cls, start, before, operations):
        """Each of two overlapping operations can be in any of its states, whatever the other one does."""
        models = []
        for order in itertools.permutations(operations):
            states = [before]
            for operation in order:
                possible = [model for model in states if operation.is_possible(model)]
                states += [state for model in possible for state in [*operation.intermediate_models(model), operation.result(model)]]
            models += states

        return cls(start, models, list(operations), {host for operation in operations for host in operation.disrupted_hosts(before)})

    def is_after_declaration(self, call):
        return self.declaration is not None and call.start >= self.declaration.time

    def homes(self, call):
        """The hosts whose database may get a write. A confirmed declaration has no time to spread."""
        if self.is_after_declaration(call):
            return {self.declaration.host}
        return {model.database_host for model in self.models}

    def unreachable_from(self, host):
        return set(HOSTS) - {host} if host in self.disrupted_hosts else self.disrupted_hosts

    def has_running_container(self, host):
        """Whether the host has a container with a copy of the database all the time."""
        has_container = all(model.has_engine(host) and model.hosts[host].is_member and host in model.database_hosts() for model in self.models)
        return has_container and host not in self.disrupted_hosts


@dataclass
class Violation:
    invariant: str
    text: str
    # The details by which exceptions recognize it.
    period: Period | None = None
    call: Call | None = None
    failed_check: str = ""

    def __str__(self):
        return f"{self.invariant}: {self.text}"


class Violated(Exception):
    def __init__(self, invariant, text):
        super().__init__(text)
        self.violation = Violation(invariant, text)


def merged_period(periods, call):
    """All that may have been true between the start and the end of a call. It starts with the first of these steps, or with the call."""
    merged = Period(call.start, [])
    ends = [period.start for period in periods[1:]] + [float("inf")]

    for period, end in zip(periods, ends, strict=True):
        if period.start <= call.end and call.start < end:
            if period.operations and not merged.operations:
                merged.start = period.start
            merged.models += period.models
            merged.operations += period.operations
            merged.disrupted_hosts |= period.disrupted_hosts
            merged.declaration = period.declaration or merged.declaration
    return merged


def judge_call(call, period):
    """Returns a violation only if the call's result is wrong in every state of the period."""
    models = period.models

    def violation(invariant, text):
        return Violation(invariant, f"{call} {text}", period, call)

    if call.server:
        # A revoked host keeps its own programs, and only other hosts refuse it.
        is_inside_revoked_host = call.server == call.host and any(model.hosts[call.host].is_revoked for model in models)
        if is_inside_revoked_host:
            return None
        if not any(model.is_allowed(call.host, call.caller, call.service) for model in models):
            return violation("denied", f"was served by {call.server}")
        if call.server != PARTNER and all(model.hosts[call.server].is_revoked for model in models):
            return violation("denied", f"was served by {call.server}, which is revoked")
        if all(model.is_withheld(call.service, call.version, period.unreachable_from(call.host)) for model in models):
            return violation("withheld", f"was served by version {call.version} on {call.server}")
        if call.service in ORDERS_NAMES and all(call.server in model.hosts_beside_copies() for model in models):
            return violation("data", f"has reached a container beside the held copy on {call.server}")
        if call.service == "db" and call.server not in period.homes(call):
            return violation("data", f"has reached the other copy on {call.server}")
        # The lasting connection may be older than the container.
        if call.kind == "write" and call.server != call.host and period.has_running_container(call.host):
            return violation("data", f"was meant for the container on its host, but has reached {call.server}")

    if not call.error or call.version == BROKEN_VERSION:
        return None

    involved = {call.host} | {host for model in models for host in model.serving_hosts(call.service)}
    if involved & period.disrupted_hosts or not all(model.must_succeed(call.host, call.caller, call.service) for model in models):
        return None
    return violation("available", f"has failed after {call.end - call.start:.1f} s: {call.error}")


def repeated_runs(runs):
    counts = Counter(run.run for run in runs)
    return [Violation("once", f"call {run.run} to {run.service} has run {counts[run.run]} times") for run in runs if counts[run.run] > 1]
