"""Operations on the versions of the service `orders`."""

import json
from dataclasses import dataclass, replace

from . import programs
from .invariants import Violated
from .model import BROKEN_VERSION, CLIENTS, ORDERS_HOSTS, ORDERS_NAMES, VERSIONS, Instance, Split
from .operation import Operation, SignedOperation, one_of

# A verdict within seconds, which a busy machine does not influence.
CANARY_OPTIONS = "--steps 50 --step-time 3s --max-step-time 20s --min-requests 10 --max-slowdown 100"
# The exit code of a command that a safety check has refused.
DENIED = 5


def orders_hosts_are_members(model):
    return all(model.hosts[host].is_member for host in ORDERS_HOSTS) and not model.hosts_beside_copies()


def has_revoked_orders_host(model):
    """A held container never becomes ready either."""
    return any(model.hosts[host].is_revoked for host in ORDERS_HOSTS) or bool(model.hosts_beside_copies())


def percentages(weights):
    return " ".join(f"{version}={weight}%" for version, weight in weights.items())


def edited_split(model, weights):
    return model.splits[model.orders_name].with_percentages(weights)


def finished_split(model, weights):
    """The result of a command that finishes a release."""
    return Split(dict.fromkeys(model.running_versions(), 0) | edited_split(model, weights).weights, is_finished=True)


def set_split(model, split):
    name = model.orders_name
    if split != model.splits[name]:
        model.previous_splits[name] = model.splits[name]
    else:
        model.previous_splits.pop(name, None)
    model.splits[name] = split


@dataclass(frozen=True)
class Deploy(Operation):
    """On one host after the other, starts the version and then removes the others."""

    version: str = one_of(*VERSIONS)
    hosts: str = one_of("c", "d", "cd", "dc")

    def is_possible(self, model):
        result = self.result(model)
        return not has_revoked_orders_host(model) and result.instances != model.instances and bool(result.serving_versions())

    def run(self, shell, model):
        for host in self.hosts:
            new = Instance(model.orders_name, host, self.version)
            if new not in model.instances:
                programs.add(shell, model, new)
            for old in model.orders(host):
                if old != new:
                    programs.remove(shell, model, old)

    def apply(self, model):
        for host in self.hosts:
            model.instances -= set(model.orders(host))
            model.instances.add(Instance(model.orders_name, host, self.version))
        model.note_redeployment(self.version)

    def intermediate_models(self, model):
        return [replace(self, hosts=self.hosts[0]).result(model)]

    def used_hosts(self, model):
        return set(self.hosts)


@dataclass(frozen=True)
class SetWeights(SignedOperation):
    """Gives one running version a share, and the rest to another one. All other versions get weight 0."""

    may_be_refused = True

    first: str = one_of(*VERSIONS)
    second: str = one_of(*VERSIONS)
    percent: int = one_of(50, 100)

    def weights(self, model):
        running = {instance.version: 0 for instance in model.orders()}
        return running | {self.first: self.percent, self.second: 100 - self.percent}

    def is_possible(self, model):
        running = {instance.version for instance in model.orders()}
        weighted = {version for version, weight in self.weights(model).items() if weight}
        return super().is_possible(model) and orders_hosts_are_members(model) and self.first != self.second and weighted <= running

    def run(self, shell, model):
        shell.run(self.via, f"starling split {model.orders_name} {percentages(self.weights(model))} --dir ca")

    def apply(self, model):
        set_split(model, edited_split(model, self.weights(model)))


@dataclass(frozen=True)
class Finish(SignedOperation):
    """Promotes a running version by hand, or rolls back to it. All other running versions are demoted."""

    version: str = one_of(*VERSIONS)

    def unnamed_versions(self, model):
        return model.running_versions() - set(model.splits[model.orders_name].weights)

    def is_possible(self, model):
        return super().is_possible(model) and orders_hosts_are_members(model) and self.version in model.running_versions()

    def run(self, shell, model):
        command = f"starling split {model.orders_name} --finish --dir ca {self.version}=100%"

        # Versions that serve without a weight must be named.
        dropped = self.unnamed_versions(model) - {self.version}
        if dropped and model.splits[model.orders_name].is_finished:
            if shell.attempt(self.via, command).returncode != DENIED and not shell.is_overlapped:
                raise Violated("command", f"`{command}` is not refused, although the versions {sorted(dropped)} serve")
            command += f" {percentages(dict.fromkeys(sorted(dropped), 0))}"
        shell.run(self.via, f"{command} {percentages(dict.fromkeys(sorted(model.returned_versions() - {self.version}), 0))}")

    def apply(self, model):
        set_split(model, finished_split(model, {self.version: 100}))

    def used_hosts(self, model):
        # The command demotes only the versions that its agent sees.
        return {self.via} | {instance.host for instance in model.orders() if instance.version in self.unnamed_versions(model)}


@dataclass(frozen=True)
class Canary(SignedOperation):
    """A guarded release, as in the guide. The loser keeps running, unless it is broken."""

    host: str = one_of(*ORDERS_HOSTS)
    version: str = one_of(*VERSIONS, BROKEN_VERSION)

    def is_promoted(self):
        return self.version != BROKEN_VERSION

    def is_possible(self, model):
        has_traffic = any(model.must_succeed(host, caller, model.orders_name) for host, caller in CLIENTS.items())
        serving = set() if model.returned_versions() else model.serving_versions()
        return super().is_possible(model) and not has_revoked_orders_host(model) and has_traffic and len(serving) == 1 and self.version not in serving

    def first_weights(self, model):
        (old,) = model.serving_versions()
        return dict.fromkeys(sorted(model.running_versions()), 0) | {old: 100, self.version: 0}

    def needs_first_weights(self, model):
        """A demoted instance gets no requests anyway, so its release starts from the finished split."""
        (old,) = model.serving_versions()
        weights = model.splits[model.orders_name].weights
        is_new = Instance(model.orders_name, self.host, self.version) not in model.instances
        return is_new or not model.has_finished_split(model.orders_name) or weights.get(self.version) != 0 or weights.get(old) == 0

    def run(self, shell, model):
        canary = Instance(model.orders_name, self.host, self.version)
        restore = f"starling split {canary.service} {percentages(self.first_weights(model))} --dir ca"
        if self.needs_first_weights(model):
            shell.run(self.via, restore)
        if canary not in model.instances:
            programs.add(shell, model, canary)
        programs.wait_until_ready(shell, self.via, canary)

        outcome = self.release(shell, model)
        if self.version == BROKEN_VERSION:
            programs.remove(shell, model, canary)

        # A release that is not finished, and ends while the old version is down, leaves the canary 1 %.
        if shell.is_overlapped and not outcome.is_promoted():
            shell.run(self.via, f"{restore} --finish")
        return outcome

    def release(self, shell, model):
        release = shell.attempt(self.via, f"starling split {model.orders_name} --canary {self.version} {CANARY_OPTIONS} --dir ca -o json")
        result = json.loads(release.stdout or "{}").get("result")
        if result == "promoted" and self.version == BROKEN_VERSION:
            raise Violated("effect", "a canary that fails all requests has been promoted")
        if result not in ("promoted", "rolled-back", "inconclusive") and not shell.is_overlapped:
            raise Violated("command", f"the release has ended with {release.returncode}: {release.stderr}")
        return self if result == "promoted" else LostCanary(self.via, self.host, self.version)

    def prepared(self, model):
        """The state in which the canary runs, and its release has not begun."""
        prepared = model.copy()
        prepared.instances.add(Instance(model.orders_name, self.host, self.version))
        if self.needs_first_weights(model):
            prepared.splits[model.orders_name] = edited_split(model, self.first_weights(model))
        return prepared

    def apply(self, model):
        name = model.orders_name
        (old,) = model.serving_versions()
        prepared = self.prepared(model)
        rollback = finished_split(prepared, {old: 100, self.version: 0})
        if self.version != BROKEN_VERSION:
            model.instances = prepared.instances

        model.splits[name] = rollback
        if self.is_promoted():
            set_split(model, finished_split(model, {old: 0, self.version: 100}))
        else:
            model.previous_splits.pop(name, None)

    def intermediate_models(self, model):
        (old,) = model.serving_versions()
        trial = self.prepared(model)
        trial.splits[model.orders_name] = edited_split(trial, {old: 50, self.version: 50})
        return [self.prepared(model), trial, LostCanary(self.via, self.host, self.version).result(model)]


class LostCanary(Canary):
    def is_promoted(self):
        return False


class KilledCanary(LostCanary):
    """The command dies in its first step, which then expires."""

    can_overlap = False

    def release(self, shell, model):
        command = f"starling split {model.orders_name} --canary {self.version} --steps 50 --max-slowdown 100 --dir ca"
        has_trial = f"starling get HTTPRoute {model.orders_name} -o json | jq -e '.status.trial'"

        # A broken canary may be rolled back first.
        shell.run(self.via, f"({command} & until {has_trial} || ! kill -0 $!; do sleep 0.3; done; kill -KILL $!; wait)")
        shell.wait(self.via, f"! {has_trial}")
        return self


@dataclass(frozen=True)
class MissDeployment(Operation):
    """A host is off during a plain deployment, and returns with the versions that it had."""

    can_overlap = False

    host: str = one_of(*ORDERS_HOSTS)
    version: str = one_of(*VERSIONS)

    def other_host(self):
        (other,) = set(ORDERS_HOSTS) - {self.host}
        return other

    def missed(self):
        return Deploy(self.version, self.other_host())

    def is_possible(self, model):
        return orders_hosts_are_members(model) and self.missed().is_possible(model.with_hosts_off(self.host))

    def run(self, shell, model):
        shell.run(self.host, "systemctl halt")
        with shell.disconnected(self.host):
            outcome = self.missed().run(shell, model.with_hosts_off(self.host))
        shell.run(self.host, "systemctl default")
        return MissLostCanary(self.host, self.version) if isinstance(outcome, LostCanary) else self

    def apply(self, model):
        model.hosts[self.host].is_running = False
        self.missed().apply(model)
        model.hosts[self.host].is_running = True

    def intermediate_models(self, model):
        off = model.with_hosts_off(self.host)
        return [off, *self.missed().intermediate_models(off), self.missed().result(off)]


class MissCanary(MissDeployment):
    """A host is off during a guarded release."""

    def missed(self):
        return Canary(self.other_host(), self.other_host(), self.version)


class MissLostCanary(MissCanary):
    def missed(self):
        return LostCanary(self.other_host(), self.other_host(), self.version)


@dataclass(frozen=True)
class Undo(SignedOperation):
    may_be_refused = True

    def is_possible(self, model):
        return super().is_possible(model) and model.orders_name in model.previous_splits and bool(self.result(model).serving_versions())

    def run(self, shell, model):
        shell.run(self.via, f"starling undo {model.orders_name} --dir ca")

    def apply(self, model):
        model.splits[model.orders_name] = model.previous_splits.pop(model.orders_name)


@dataclass(frozen=True)
class Rename(Operation):
    """Deploys the service under its other name, moves the clients there, and removes the old instances. Each name keeps its route."""

    can_overlap = False

    def is_possible(self, model):
        return not model.has_lasting_fault() and not model.hosts_beside_copies() and bool(self.result(model).serving_versions())

    def run(self, shell, model):
        result = self.result(model)
        for new in result.orders():
            programs.add(shell, model, new)
            for host in model.members():
                programs.wait_until_ready(shell, host, new)

        shell.run("a", f"echo {result.orders_name} >orders-name.new && mv orders-name.new orders-name")
        shell.wait_until_clients_call(result.orders_name)
        for old in model.orders():
            programs.remove(shell, model, old)

    def apply(self, model):
        (model.orders_name,) = set(ORDERS_NAMES) - {model.orders_name}
        old = set(model.orders())
        model.instances = model.instances - old | {replace(instance, service=model.orders_name) for instance in old}
        model.note_redeployment()


OPERATIONS = [Deploy, SetWeights, Finish, Canary, KilledCanary, MissDeployment, MissCanary, Undo, Rename]
