"""Runs one plan on new hosts, and judges it."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

from . import machines, settling
from .agents import ChangeRelease
from .exceptions import known_problem
from .invariants import SETTLE_SECONDS, Period, Violated, Violation, judge_call, merged_period, repeated_runs
from .model import CONTAINER_PROFILES, HOSTS, Model
from .plan import GROUPS, Plan, possible_operations
from .testbed import Refused, Shell, Testbed

# The load between two steps, during which only one state is right.
CALM_SECONDS = 2
MAX_SHOWN_VIOLATIONS = 5

SCRIPT_HEADER = """\
# Commands run as root, in a directory that all hosts share. `switch` has the bridge between the hosts.
on() { ssh "$1" "cd /run/shared && $2"; }
"""


@dataclass(frozen=True)
class Binaries:
    current: Path
    previous: Path
    # The last release that `current` refuses.
    outdated: Path
    # Whether `current` is a release too, which may lack a command.
    is_release: bool = False


@dataclass
class Result:
    directory: Path
    # The steps that have run. After a violation, the last one has caused it.
    plan: Plan
    violations: list[Violation] = field(default_factory=list)
    # By name: the step and the second at which each known problem first occurred.
    known_problems: dict[str, tuple[int, int]] = field(default_factory=dict)
    commands: list[str] = field(default_factory=list)
    calls: int = 0
    seconds: int = 0

    def summary(self):
        lines = [f"{self.directory.name}: {len(self.plan.steps)} steps, {self.calls} calls, {self.seconds} s, {len(self.violations)} violations"]
        lines += [f"  known problem in step {step}, after {seconds} s: {name}" for name, (step, seconds) in self.known_problems.items()]
        return "\n".join(lines)

    def failure(self):
        violations = "\n".join(map(str, self.violations[:MAX_SHOWN_VIOLATIONS]))
        commands = "\n".join(self.commands)
        return f"{commands}\n\n{violations}\n\nThe logs and steps.sh are in {self.directory}. Use --replay or --shrink with {self.directory}/plan.json."


class Trial:
    def __init__(self, plan, directory, binaries, engine_path):
        self.plan = plan
        has_fake_clock = any(type(operation) in GROUPS["time"] for operation in plan.operations())
        self.testbed = Testbed(directory, binaries, engine_path if plan.profile in CONTAINER_PROFILES else None, has_fake_clock)
        (directory / "database-protocol").write_text(Model.initial(plan.profile).database_protocol())
        self.executor = ThreadPoolExecutor(len(HOSTS))
        self.model = Model.initial(plan.profile)
        self.result = Result(directory, replace(plan, steps=()))
        self.periods = []
        self.judged_calls = 0

    def run(self, is_cancelled):
        self.started = time.monotonic()
        setup = Shell(self.testbed)
        directory = self.testbed.directory

        with self.testbed, self.executor:
            try:
                self.periods.append(Period(0, [self.model.with_hosts_off(*self.model.hosts), self.model]))
                machines.create_mesh(setup, self.model)
                self.settle()

                for step in self.plan.steps:
                    if self.result.violations or is_cancelled.is_set():
                        break
                    self.run_step(step)
                    self.settle()
                self.finish()
            except Violated as error:
                self.result.violations.append(error.violation)
            finally:
                (directory / "steps.sh").write_text("\n".join([SCRIPT_HEADER, "# setup", *setup.transcript, *self.result.commands, ""]))

        self.result.violations += settling.panics(directory)
        self.result.calls = self.judged_calls
        self.result.seconds = round(time.monotonic() - self.started)
        (directory / "result.txt").write_text("\n".join([self.result.summary(), *map(str, self.result.violations), ""]))
        return self.result

    def run_step(self, step):
        operations = possible_operations(step, self.model)
        if self.testbed.binaries.is_release:
            operations = [operation for operation in operations if not isinstance(operation, ChangeRelease)]

        self.result.plan = replace(self.plan, steps=(*self.result.plan.steps, step))
        (self.testbed.directory / "plan.json").write_text(self.result.plan.to_json())
        self.result.commands.append(f"\n# step {len(self.result.plan.steps)}: {step}{'' if operations else ' (not possible)'}")
        self.periods.append(Period.of_step(time.monotonic(), self.model, operations))

        ends = [threading.Event() for _ in operations]
        shells = [Shell(self.testbed, other if len(operations) > 1 else None) for other in reversed(ends)]
        futures = []
        for operation, shell, end in zip(operations, shells, ends, strict=True):
            time.sleep(step.delay if futures else 0)
            futures.append(self.executor.submit(self.run_operation, operation, shell, end))

        for end in ends:
            end.wait()
        self.result.commands += as_script([shell.transcript for shell in shells], step.delay)
        self.periods[-1].declaration = next((shell.declaration for shell in shells if shell.declaration), None)

        for future in futures:
            if outcome := future.result():
                self.model = outcome.result(self.model)
        self.periods[-1].models.append(self.model)

    def run_operation(self, operation, shell, end):
        """Returns the operation that has taken place, if any."""
        try:
            return operation.run(shell, self.model) or operation
        except Refused as refusal:
            if operation.may_be_refused or refusal.is_unknown_to_release:
                return None
            raise
        finally:
            end.set()

    def settle(self):
        """Waits until the mesh agrees with the model. From then on, only that state is right."""
        since = time.monotonic()
        period = Period(since, [self.model])

        while True:
            is_last_attempt = time.monotonic() > since + SETTLE_SECONDS
            differences = self.differences(period)
            if is_last_attempt or all(map(known_problem, differences)):
                break
            time.sleep(0.5)

        self.periods.append(replace(period, start=time.monotonic()))
        time.sleep(CALM_SECONDS)
        self.note([*self.judge_journal(), *differences])

    def differences(self, period):
        """Runs the more expensive comparisons only if the cheaper ones have passed."""
        calls = self.testbed.journal.calls_since(period.start)
        found = [*settling.latest_calls(calls, period), *settling.shares(calls, period)]
        if all(map(known_problem, found)):
            found += settling.agents(self.testbed, period, self.executor)
        if all(map(known_problem, found)):
            found += settling.checks(self.testbed, period, self.executor)
        return found

    def judge_journal(self):
        journal = self.testbed.journal
        journal.read()
        calls = journal.calls[self.judged_calls :]
        self.judged_calls += len(calls)
        return [*filter(None, (judge_call(call, merged_period(self.periods, call)) for call in calls)), *repeated_runs(journal.runs)]

    def finish(self):
        """The last step may have broken a long poll, whose client has not noticed yet."""
        since = time.monotonic()
        while not self.result.violations and time.monotonic() < since + SETTLE_SECONDS:
            if any(call.kind == "poll" and call.end > since for call in self.testbed.journal.calls_since(0)):
                break
            time.sleep(0.5)
        self.note(self.judge_journal())

    def note(self, violations):
        for violation in violations:
            if name := known_problem(violation):
                self.result.known_problems.setdefault(name, (len(self.result.plan.steps), round(time.monotonic() - self.started)))
            else:
                self.result.violations.append(violation)


def as_script(transcripts, delay):
    if len(transcripts) < 2:
        return [line for transcript in transcripts for line in transcript]
    first, second = transcripts
    return ["{", *(f"  {line}" for line in first), "} &", f"sleep {delay}", *second, "wait"]
