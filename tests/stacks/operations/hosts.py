"""Operations on the identities of hosts."""

import json
from dataclasses import dataclass, replace

from . import machines
from .administration import sign
from .invariants import Violated
from .model import SPARE_SERVICES, HostState, Token
from .operation import HostOperation, SignedOperation, any_host, can_sign, flag, one_of, signer

VISITOR = "x"
# Above the numbers that replaced hosts get.
VISITOR_ADDRESS_NUMBER = 200


def end_tokens(host):
    host.tokens = [replace(token, is_valid=False) for token in host.tokens]


def forget_key(host):
    host.backup = None
    host.is_exported = False


@dataclass(frozen=True)
class IdentityOperation(SignedOperation):
    host: str = any_host()

    def is_possible(self, model):
        return super().is_possible(model) and self.host != self.via and not model.hosts[self.host].was_enroller


@dataclass(frozen=True)
class JoinWithNewToken(IdentityOperation):
    """Narrows the host, gives it more services, or admits it again after a revocation."""

    services: str = one_of("", "mail", "mail reports")

    def spares(self):
        return frozenset(self.services.split())

    def run(self, shell, model):
        host = model.hosts[self.host]
        token = machines.create_token(shell, model, self.via, self.host, self.spares())
        needs_force = host.is_revoked or not self.spares() <= host.spares
        shell.run(self.host, f"starling join - --start{' --force' * needs_force} <{token}")

    def apply(self, model):
        host = model.hosts[self.host]
        if host.is_revoked:
            forget_key(host)
        host.is_revoked = False
        host.spares = host.certified_spares = self.spares()
        host.tokens.append(Token(self.spares()))


@dataclass(frozen=True)
class JoinWithOldToken(HostOperation):
    """A playbook runs again, with the host's first or latest token."""

    is_first: bool = flag()

    def number(self, model):
        return 0 if self.is_first else len(model.hosts[self.host].tokens) - 1

    def is_possible(self, model):
        host = model.hosts[self.host]
        return not host.was_enroller and host.spares == host.certified_spares

    def run(self, shell, model):
        host = model.hosts[self.host]
        command = f"starling join - --start <{machines.token_file(self.host, self.number(model))}"
        if not host.is_revoked and host.tokens[self.number(model)].spares == host.spares:
            shell.run(self.host, command)
            return self

        if shell.attempt(self.host, command).returncode != 0:
            return HostOperation(self.host)
        if host.is_revoked:
            raise Violated("effect", f"`join --start` has succeeded on {self.host}, which is revoked")
        return self

    def apply(self, model):
        host = model.hosts[self.host]
        token = host.tokens[self.number(model)]
        if not host.is_revoked and token.spares <= host.spares:
            host.spares = host.certified_spares = token.spares


@dataclass(frozen=True)
class Renew(HostOperation):
    def run(self, shell, model):
        shell.run(self.host, "starling identity --renew")

    def apply(self, model):
        host = model.hosts[self.host]
        host.certified_spares = host.spares


@dataclass(frozen=True)
class Revoke(IdentityOperation):
    """The host keeps running."""

    key: str = one_of("owner", "operator")
    is_offline: bool = flag()

    def is_possible(self, model):
        can_use_export = self.key == "owner" and model.hosts[self.host].is_exported
        return super().is_possible(model) and not model.has_lasting_fault() and can_sign(model, self.key) and (can_use_export or not self.is_offline)

    def run(self, shell, model):
        sign(shell, self.via, f"starling revoke {self.host} {signer(self.key)}", self.is_offline)

    def apply(self, model):
        model.hosts[self.host].is_revoked = True
        end_tokens(model.hosts[self.host])

    def disrupted_hosts(self, model):
        return {self.host}


def current_time(shell, host):
    return shell.query(host, "date -u +%FT%TZ").stdout.strip()


@dataclass(frozen=True)
class RevokeStolenHost(IdentityOperation):
    """The host keeps running. The owner runs the command twice."""

    def is_possible(self, model):
        return super().is_possible(model) and not model.has_lasting_fault()

    def run(self, shell, model):
        since = current_time(shell, self.via)
        for _ in range(2):
            shell.run(self.via, f"starling revoke {self.host} --since {since} --dir ca")

    apply = Revoke.apply
    disrupted_hosts = Revoke.disrupted_hosts


@dataclass(frozen=True)
class VisitorOperation(SignedOperation):
    """An ephemeral machine without programs joins, and is gone again at the end."""

    can_overlap = False

    def create_token(self, shell):
        shell.run(self.via, f"starling token create --name {VISITOR} --uses 2 --ephemeral 2s --dir ca >token-{VISITOR}")

    def boot(self, shell):
        shell.create(VISITOR, VISITOR_ADDRESS_NUMBER)
        machines.install_agent(shell, VISITOR, [])
        shell.run(VISITOR, f"starling join - --start <token-{VISITOR}")

    def wait_until_forgotten(self, shell):
        shell.wait(self.via, f"""starling members -o json | jq -e 'all(.name != "{VISITOR}")'""")


@dataclass(frozen=True)
class ComeAndGo(VisitorOperation):
    """Two machines follow each other under one name, with one token."""

    gives_notice: bool = flag()

    def run(self, shell, model):
        self.create_token(shell)
        for _ in range(2):
            self.boot(shell)
            if self.gives_notice:
                shell.run(VISITOR, "systemctl stop starling")
            shell.destroy(VISITOR)
        self.wait_until_forgotten(shell)


@dataclass(frozen=True)
class UpgradeOutdatedVisitor(VisitorOperation):
    """A machine starts with a release that its seed refuses, and becomes a member by its upgrade."""

    def is_possible(self, model):
        return super().is_possible(model) and not model.hosts[self.via].is_downgraded

    def run(self, shell, model):
        if shell.testbed.binaries.is_release:
            return

        self.create_token(shell)
        shell.create(VISITOR, VISITOR_ADDRESS_NUMBER)
        machines.install_agent(shell, VISITOR, [f'mesh.seeds = ["{shell.testbed[self.via].address}:7947"]'])
        shell.run(VISITOR, f"ln -sfn outdated /run/bin/installed && starling join - <token-{VISITOR} && systemctl start --no-block starling")

        is_named = f"""any(.check == "releases" and .state == "warning" and (.found | contains("{VISITOR} (")))"""
        shell.wait(self.via, f"starling check -o json | jq -e '{is_named}'")

        shell.run(VISITOR, "systemctl stop starling && ln -sfn current /run/bin/installed && systemctl start starling")
        shell.wait(self.via, f"""starling members -o json | jq -e 'any(.name == "{VISITOR}" and .state == "alive")'""")
        shell.destroy(VISITOR)
        self.wait_until_forgotten(shell)


@dataclass(frozen=True)
class StealEnroller(VisitorOperation):
    """After the theft of `b`, either enroller admits a machine, which renews. `b` then joins again as an ordinary host."""

    def is_possible(self, model):
        return super().is_possible(model) and self.via != "b" and model.enrollers() == {"a", "b"} and not model.has_lasting_fault()

    def run(self, shell, model):
        since = current_time(shell, self.via)
        self.create_token(shell)
        self.boot(shell)
        issuer = json.loads(shell.query(VISITOR, "starling identity -o json").stdout)["issuer"]
        shell.run(VISITOR, "starling identity --renew")

        shell.run(self.via, f"starling revoke b --since {since} --dir ca -o json >theft.json")
        admitted = [host["name"] for host in json.loads(shell.query(self.via, "cat theft.json").stdout)["admitted"]]
        if admitted != [VISITOR] * (issuer == "b"):
            raise Violated("effect", f"the theft of b has ended {admitted}, and {issuer} has admitted {VISITOR}")

        shell.destroy(VISITOR)
        token = machines.create_token(shell, model, self.via, "b", model.hosts["b"].spares)
        shell.run("b", f"starling join - --start --force <{token}")
        self.wait_until_forgotten(shell)

    def apply(self, model):
        stolen = model.hosts["b"]
        stolen.is_enroller = False
        end_tokens(stolen)
        stolen.tokens.append(Token(stolen.spares))
        forget_key(stolen)
        # Only the certificates that are in use stay valid.
        for host in model.hosts.values():
            host.backup = None

    def intermediate_models(self, model):
        revoked = model.copy()
        revoked.hosts["b"].is_revoked = True
        return [revoked]

    def disrupted_hosts(self, model):
        return {"b"}


@dataclass(frozen=True)
class Unrevoke(IdentityOperation):
    def is_possible(self, model):
        return super().is_possible(model) and model.hosts[self.host].is_revoked

    def run(self, shell, model):
        shell.run(self.via, f"starling unrevoke {self.host} --dir ca")

    def apply(self, model):
        model.hosts[self.host].is_revoked = False
        model.hosts[self.host].is_exported = False


@dataclass(frozen=True)
class Replace(IdentityOperation):
    """A new machine takes the name of a destroyed one. A person removes the old member, or revokes it and creates a new token."""

    keeps_address: bool = flag()
    reuses_token: bool = flag()

    def is_possible(self, model):
        has_token = model.hosts[self.host].tokens[-1].is_valid
        return super().is_possible(model) and not model.has_engine(self.host) and (has_token or not self.reuses_token)

    def run(self, shell, model):
        old = model.hosts[self.host]
        old_id = json.loads(shell.query(self.host, "starling identity -o json").stdout)["id"]
        shell.destroy(self.host)

        if self.reuses_token:
            shell.wait_until_down(self.host, model)
            token = machines.token_file(self.host, len(old.tokens) - 1)
        else:
            if not old.is_revoked:
                shell.run(self.via, f"starling revoke {self.host} --dir ca")
            token = machines.create_token(shell, model, self.via, self.host, SPARE_SERVICES)

        machines.provision(shell, self.result(model), self.host, f"starling join - --start <{token}")
        if self.reuses_token:
            shell.run(self.via, f"starling force-leave {old_id}")

    def apply(self, model):
        old = model.hosts[self.host]
        if not self.reuses_token:
            end_tokens(old)
            old.tokens.append(Token(SPARE_SERVICES))

        unused_number = max(host.address_number for host in model.hosts.values()) + 1
        spares = old.tokens[-1].spares
        new = HostState(old.address_number if self.keeps_address else unused_number, spares, spares, old.tokens)
        forget_key(new)
        model.hosts[self.host] = new
        model.note_redeployment()

    def disrupted_hosts(self, model):
        return {self.host}


OPERATIONS = [JoinWithNewToken, JoinWithOldToken, Renew, Revoke, RevokeStolenHost, StealEnroller, Unrevoke, Replace, ComeAndGo, UpgradeOutdatedVisitor]
