"""Operations on the versions of the service `orders`."""

import json
from dataclasses import dataclass, replace

from . import programs
from .invariants import Violated
from .model import BROKEN_VERSION, CLIENTS, ORDERS_HOSTS, ORDERS_NAMES, VERSIONS, Instance, Split
from .operation import Operation, SignedOperation, one_of

# A verdict within seconds, which a busy machine does not influence.
CANARY_OPTIONS = "--steps 50 --step-time 3s --max-step-time 20s --min-requests 10 --max-slowdown 100"


def orders_hosts_are_members(model):
    return all(model.hosts[host].is_member for host in ORDERS_HOSTS)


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
        return orders_hosts_are_members(model) and result.instances != model.instances and bool(result.serving_versions())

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
        weights = " ".join(f"{version}={weight}%" for version, weight in self.weights(model).items())
        shell.run(self.via, f"starling split {model.orders_name} {weights} --dir ca")

    def apply(self, model):
        set_split(model, model.splits[model.orders_name].with_percentages(self.weights(model)))


@dataclass(frozen=True)
class Canary(SignedOperation):
    """A guarded release, as in the guide. The loser keeps running, unless it is broken."""

    host: str = one_of(*ORDERS_HOSTS)
    version: str = one_of(*VERSIONS, BROKEN_VERSION)

    def is_promoted(self):
        return self.version != BROKEN_VERSION

    def is_possible(self, model):
        has_traffic = any(model.is_allowed(host, caller, "orders") for host, caller in CLIENTS.items())
        is_new = all(instance.version != self.version for instance in model.orders())
        return super().is_possible(model) and orders_hosts_are_members(model) and has_traffic and is_new and len(model.serving_versions()) == 1

    def run(self, shell, model):
        (old,) = model.serving_versions()
        canary = Instance(model.orders_name, self.host, self.version)
        weights = " ".join(f"{version}={weight}%" for version, weight in self.first_weights(model).items())
        shell.run(self.via, f"starling split {canary.service} {weights} --dir ca")
        programs.add(shell, model, canary)
        programs.wait_until_ready(shell, self.via, canary)

        release = shell.attempt(self.via, f"starling split {canary.service} --canary {self.version} {CANARY_OPTIONS} --dir ca -o json")
        result = json.loads(release.stdout or "{}").get("result")
        if result == "promoted" and self.version == BROKEN_VERSION:
            raise Violated("effect", f"a canary that fails all requests has replaced version {old}")
        if result not in ("promoted", "rolled-back", "inconclusive") and not shell.is_overlapped:
            raise Violated("command", f"the release has ended with {release.returncode}: {release.stderr}")

        if self.version == BROKEN_VERSION:
            programs.remove(shell, model, canary)
        if result == "promoted":
            return self

        # A release that ends while the old version is down leaves the canary 1 %.
        if shell.is_overlapped:
            shell.run(self.via, f"starling split {canary.service} {weights} --dir ca")
        return LostCanary(self.via, self.host, self.version)

    def first_weights(self, model):
        (old,) = model.serving_versions()
        return {instance.version: 0 for instance in model.orders()} | {old: 100, self.version: 0}

    def apply(self, model):
        name = model.orders_name
        (old,) = model.serving_versions()
        prepared = model.splits[name].with_percentages(self.first_weights(model))
        if self.version != BROKEN_VERSION:
            model.instances.add(Instance(name, self.host, self.version))

        if self.is_promoted():
            model.previous_splits[name] = prepared
            model.splits[name] = Split(prepared.weights | {old: 0, self.version: 100}, prepared.demoted | {old})
        else:
            model.previous_splits.pop(name, None)
            model.splits[name] = Split(prepared.weights, prepared.demoted | {self.version})

    def intermediate_models(self, model):
        (old,) = model.serving_versions()
        trial = model.copy()
        trial.instances.add(Instance(model.orders_name, self.host, self.version))
        trial.splits[model.orders_name] = model.splits[model.orders_name].with_percentages({old: 50, self.version: 50})
        return [trial, LostCanary(self.via, self.host, self.version).result(model)]


class LostCanary(Canary):
    def is_promoted(self):
        return False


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
        return not model.has_lasting_fault() and bool(self.result(model).serving_versions())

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


OPERATIONS = [Deploy, SetWeights, Canary, Undo, Rename]
