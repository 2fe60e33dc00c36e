"""Operations on the link to a second mesh, and on that mesh's only host."""

import json
import shlex
from dataclasses import dataclass, replace

from .model import GATEWAYS, PARTNER
from .operation import Operation, SignedOperation, flag, one_of

EXPORTS = ("stock", "ledger")
LINK_PORT = 7948
PARTNER_ADDRESS_NUMBER = 60
PARTNER_CA = "ca-west"


def apply_link(shell, via, ca, name, other_host, spec):
    fingerprint = shell.query(other_host, "starling identity --fingerprint").stdout.strip()
    document = {"apiVersion": "starling/v1", "kind": "MeshLink", "metadata": {"name": name}, "spec": {"fingerprint": fingerprint, **spec}}
    shell.run(via, f"echo {shlex.quote(json.dumps(document))} >link-{name}.json && starling apply -f link-{name}.json --dir {ca}")


def apply_imports(shell, via):
    address = f"{shell.testbed.subnet}.{PARTNER_ADDRESS_NUMBER}:{LINK_PORT}"
    apply_link(shell, via, "ca", "west", PARTNER, {"gateways": GATEWAYS, "dial": [address], "imports": EXPORTS})


def apply_exports(shell, callers, via="a"):
    exports = [{"service": service, "from": sorted(callers)} for service in EXPORTS]
    apply_link(shell, PARTNER, PARTNER_CA, "east", via, {"gateways": [PARTNER], "exports": exports})


@dataclass(frozen=True)
class RestartPartner(Operation):
    def run(self, shell, model):
        shell.run(PARTNER, "systemctl restart starling")


@dataclass(frozen=True)
class KillPartner(Operation):
    def run(self, shell, model):
        shell.run(PARTNER, "systemctl kill --signal=KILL starling && sleep 1 && systemctl start starling")

    def disrupted_hosts(self, model):
        return {PARTNER}


@dataclass(frozen=True)
class CutLink(Operation):
    """It disrupts no host, because calls wait for the link."""

    # A connection cannot pause during the cut, so a restart would reset it.
    can_overlap = False
    seconds: int = one_of(2, 5, 20)

    def run(self, shell, model):
        with shell.disconnected(PARTNER):
            shell.run("switch", f"sleep {self.seconds}")


@dataclass(frozen=True)
class ChangeExports(SignedOperation):
    callers: str = one_of("shop", "batch", "batch shop")

    def run(self, shell, model):
        apply_exports(shell, self.callers.split(), self.via)

    def apply(self, model):
        model.linked_callers = frozenset(self.callers.split())


@dataclass(frozen=True)
class DeleteLink(SignedOperation):
    """One owner deletes the link, and applies it again."""

    is_of_partner: bool = flag()

    def run(self, shell, model):
        if self.is_of_partner:
            shell.run(PARTNER, f"starling delete MeshLink east --dir {PARTNER_CA} && sleep 3")
            apply_exports(shell, model.linked_callers, self.via)
        else:
            shell.run(self.via, "starling delete MeshLink west --dir ca && sleep 3")
            apply_imports(shell, self.via)

    def intermediate_models(self, model):
        return [replace(model, linked_callers=frozenset())]


OPERATIONS = [RestartPartner, KillPartner, CutLink, ChangeExports, DeleteLink]
