"""Operations that advance the wall clocks of all hosts."""

from dataclasses import dataclass

from .hosts import end_tokens
from .model import HOSTS
from .operation import Operation

# Agents renew no valid certificate for an hour after a jump, and certificates last seven days.
MAX_SINGLE_DAYS = 5
# Shorter than the first enroller's certificate.
LONG_ABSENCE_DAYS = 300


def set_clock(shell, days):
    shell.run("a", f"echo +{days}d >clock.new && mv clock.new clock")


@dataclass(frozen=True)
class NextDay(Operation):
    can_overlap = False

    def is_possible(self, model):
        return model.days % LONG_ABSENCE_DAYS < MAX_SINGLE_DAYS

    def run(self, shell, model):
        set_clock(shell, model.days + 1)

    def apply(self, model):
        model.days += 1


@dataclass(frozen=True)
class LongAbsence(Operation):
    """The whole mesh is off for most of a year."""

    can_overlap = False

    def is_possible(self, model):
        return model.days < LONG_ABSENCE_DAYS and not model.has_lasting_fault()

    def run(self, shell, model):
        for host in HOSTS:
            shell.run(host, "systemctl halt --force")
        set_clock(shell, model.days + LONG_ABSENCE_DAYS)
        for host in sorted(HOSTS, key=lambda host: not model.hosts[host].is_enroller):
            shell.run(host, "systemctl default")

    def apply(self, model):
        model.days += LONG_ABSENCE_DAYS
        for host in model.hosts.values():
            end_tokens(host)
            host.backup = None
            host.certified_spares = host.spares

    def disrupted_hosts(self, model):
        return set(HOSTS)


OPERATIONS = [NextDay, LongAbsence]
