"""Operations on policies, administrators and enrollers."""

import json
import shlex
from dataclasses import dataclass

from .model import CLIENTS, ORDERS_NAMES
from .operation import SignedOperation, can_sign, flag, one_of, signer

SERVICES = ("orders", "web", "db")
ROLES = {"editor": "--role editor --namespace default", "operator": "--role operator"}
OUTDATED = 5


def export(shell, via):
    shell.run(via, "starling get all --signed >mesh.signed")


def sign(shell, via, command, is_offline):
    """Offline, the command runs without an agent, and knows only the last export."""
    if not is_offline:
        shell.run(via, command)
        return

    offline = f"rm -f change.signed && {command} --admin /run/no-agent --documents mesh.signed --out change.signed"
    shell.run(via, offline)
    attempt = shell.attempt(via, "starling apply -f change.signed")
    # Both refusals of an outdated export ask for a new one.
    if attempt.returncode == OUTDATED or "the mesh has a later version" in attempt.stderr:
        export(shell, via)
        shell.run(via, offline)
    shell.run(via, "starling apply -f change.signed")


def write_policies(shell, via, policies):
    """The policy of the clients' own services keeps the directory from being empty."""
    services = {"orders": list(ORDERS_NAMES), "clients": sorted(set(CLIENTS.values()))}
    commands = ["rm -rf policies", "mkdir policies"]

    for name, callers in sorted((policies | {"clients": {"web"}}).items()):
        spec = {"services": services.get(name, [name]), "rules": [{"from": [{"service": caller} for caller in sorted(callers)]}]}
        document = {"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": name}, "spec": spec}
        commands.append(f"echo {shlex.quote(json.dumps(document))} >policies/{name}.json")
    shell.run(via, " && ".join(commands))


@dataclass(frozen=True)
class PolicyOperation(SignedOperation):
    service: str = one_of(*SERVICES)
    key: str = one_of("owner", "editor")

    def is_possible(self, model):
        return super().is_possible(model) and can_sign(model, self.key)


@dataclass(frozen=True)
class Apply(PolicyOperation):
    callers: str = one_of("shop web", "batch web", "batch shop", "batch shop web")

    def run(self, shell, model):
        write_policies(shell, self.via, self.result(model).policies)
        shell.run(self.via, f"starling apply -f policies/{self.service}.json {signer(self.key)}")

    def apply(self, model):
        model.policies[self.service] = frozenset(self.callers.split())


@dataclass(frozen=True)
class Delete(PolicyOperation):
    def is_possible(self, model):
        return super().is_possible(model) and self.service in model.policies

    def run(self, shell, model):
        shell.run(self.via, f"starling delete AuthorizationPolicy {self.service} {signer(self.key)}")

    def apply(self, model):
        del model.policies[self.service]


class Prune(Delete):
    """A pipeline applies its directory, before and after a file was removed."""

    def run(self, shell, model):
        for policies in model.policies, self.result(model).policies:
            write_policies(shell, self.via, policies)
            shell.run(self.via, f"starling apply -f policies --source git --prune {signer(self.key)}")


@dataclass(frozen=True)
class MoveSource(PolicyOperation):
    """A policy moves to another repository and back, through pipelines with a gate."""

    def is_possible(self, model):
        return super().is_possible(model) and self.service in model.policies

    def run(self, shell, model):
        def pipeline(options):
            shell.run(self.via, f"starling apply {options} --prune --fail-on-denials {signer(self.key)}")

        write_policies(shell, self.via, model.policies)
        pipeline("-f policies --source git")
        shell.run(self.via, f"rm -rf team && mkdir team && mv policies/{self.service}.json team")
        pipeline("-f team --source team --move-from git")
        pipeline("-f policies --source git")
        pipeline("-f policies -f team --source git --move-from team")


@dataclass(frozen=True)
class ChangeDefault(SignedOperation):
    def is_possible(self, model):
        # Some calls must stay allowed, or the next steps would have no load.
        return super().is_possible(model) and (model.default_action == "deny" or bool(model.policies))

    def run(self, shell, model):
        shell.run(self.via, f"starling policy default {self.result(model).default_action} --dir ca")

    def apply(self, model):
        model.default_action = "deny" if model.default_action == "allow" else "allow"


@dataclass(frozen=True)
class Export(SignedOperation):
    def run(self, shell, model):
        export(shell, self.via)

    def apply(self, model):
        for host in model.hosts.values():
            host.is_exported = True


@dataclass(frozen=True)
class AddKey(SignedOperation):
    key: str = one_of(*ROLES)

    def is_possible(self, model):
        return super().is_possible(model) and self.key not in model.keys

    def run(self, shell, model):
        shell.run(self.via, f"rm -f {self.key}.key {self.key}.key.pub && starling admin key {self.key}.key")
        shell.run(self.via, f"starling admin add {self.key} {self.key}.key.pub {ROLES[self.key]} --dir ca")

    def apply(self, model):
        model.keys.add(self.key)


@dataclass(frozen=True)
class RemoveKey(SignedOperation):
    """The key's policies and revocations must stay in effect."""

    key: str = one_of(*ROLES)
    is_offline: bool = flag()

    def is_possible(self, model):
        return super().is_possible(model) and self.key in model.keys

    def run(self, shell, model):
        sign(shell, self.via, f"starling admin remove {self.key} --dir ca", self.is_offline)

    def apply(self, model):
        model.keys.remove(self.key)


@dataclass(frozen=True)
class AddEnroller(SignedOperation):
    via: str = one_of("a", "b")

    def is_possible(self, model):
        return super().is_possible(model) and not model.hosts[self.via].is_enroller

    def run(self, shell, model):
        shell.run(self.via, "starling ca enroller --service '*/*' --dir ca")

    def apply(self, model):
        host = model.hosts[self.via]
        host.is_enroller = host.was_enroller = True
        host.backup = None


@dataclass(frozen=True)
class RemoveEnroller(SignedOperation):
    host: str = one_of("a", "b")
    is_offline: bool = flag()

    def is_possible(self, model):
        return super().is_possible(model) and model.enrollers() > {self.host}

    def run(self, shell, model):
        sign(shell, self.via, f"starling ca remove {self.host} --dir ca", self.is_offline)

    def apply(self, model):
        model.hosts[self.host].is_enroller = False
        # Only the certificates that are in use stay valid.
        for host in model.hosts.values():
            host.backup = None


OPERATIONS = [Apply, Delete, Prune, MoveSource, ChangeDefault, Export, AddKey, RemoveKey, AddEnroller, RemoveEnroller]
