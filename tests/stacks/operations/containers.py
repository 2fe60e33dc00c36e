"""Operations on the hosts that have Docker."""

from dataclasses import dataclass

from . import programs
from .model import ORDERS_HOSTS
from .operation import HostOperation, Operation, flag, one_of
from .releases import orders_hosts_are_members


@dataclass(frozen=True)
class ComposeUp(Operation):
    """Replaces the containers of `orders`, and continues with the next host once Starling lists them as ready."""

    def is_possible(self, model):
        return orders_hosts_are_members(model)

    def start_options(self):
        return {}

    def run(self, shell, model):
        for instance in model.orders():
            programs.compose_up(shell, instance, **self.start_options())
            for host in ORDERS_HOSTS:
                programs.wait_until_ready(shell, host, instance)

    def apply(self, model):
        model.note_redeployment()

    def intermediate_models(self, model):
        models = [model.copy() for _ in model.orders()]
        for intermediate, instance in zip(models, model.orders(), strict=True):
            intermediate.instances.remove(instance)
        return models

    def used_hosts(self, model):
        return set(ORDERS_HOSTS)


@dataclass(frozen=True)
class SlowStart(ComposeUp):
    """The new containers have a health check, and need some seconds before they can serve."""

    seconds: int = one_of(3, 15)
    binds_early: bool = flag()

    def start_options(self):
        return {"warm_up": self.seconds, "binds_early": self.binds_early}

    def run(self, shell, model):
        super().run(shell, model)
        for host in ORDERS_HOSTS:
            shell.wait(host, '[ -z "$(docker ps --quiet --filter health=starting)" ]')


@dataclass(frozen=True)
class StopConnector(HostOperation):
    host: str = one_of(*ORDERS_HOSTS)
    seconds: int = one_of(1, 10)

    def run(self, shell, model):
        shell.run(self.host, f"systemctl stop starling-containers && sleep {self.seconds} && systemctl start starling-containers")


OPERATIONS = [ComposeUp, SlowStart, StopConnector]
