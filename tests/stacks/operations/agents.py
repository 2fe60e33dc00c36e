"""Operations on agents and their machines. Each ends with the agent running again."""

from dataclasses import dataclass

from .operation import HostOperation, flag, one_of


@dataclass(frozen=True)
class Restart(HostOperation):
    def run(self, shell, model):
        shell.run(self.host, "systemctl restart starling")


@dataclass(frozen=True)
class ChangeRelease(HostOperation):
    """Downgrades the host to the previous release, or upgrades it again, in the order of the package's scripts."""

    def is_possible(self, model):
        return super().is_possible(model) and self.result(model).holds_all_copies()

    def run(self, shell, model):
        program = "current" if model.hosts[self.host].is_downgraded else "previous"
        shell.run(self.host, f"ln -sfn {program} /run/bin/installed && systemctl restart starling")
        if model.has_engine(self.host):
            shell.run(self.host, "systemctl restart starling-containers")
        shell.run(self.host, "starling capture install")

    def apply(self, model):
        model.hosts[self.host].is_downgraded ^= True
        model.note_redeployment()


@dataclass(frozen=True)
class Failure(HostOperation):
    def disrupted_hosts(self, model):
        return {self.host}


@dataclass(frozen=True)
class Kill(Failure):
    def run(self, shell, model):
        shell.run(self.host, "systemctl kill --signal=KILL starling && sleep 1 && systemctl start starling")


@dataclass(frozen=True)
class Pause(Failure):
    seconds: int = one_of(1, 4, 15)

    def run(self, shell, model):
        shell.run(self.host, f"systemctl kill --signal=STOP starling && sleep {self.seconds} && systemctl kill --signal=CONT starling")


@dataclass(frozen=True)
class CutOff(Failure):
    seconds: int = one_of(2, 5, 12, 35)

    def run(self, shell, model):
        with shell.disconnected(self.host):
            shell.run("switch", f"sleep {self.seconds}")


@dataclass(frozen=True)
class PowerCut(Failure):
    seconds: int = one_of(1, 12)

    def run(self, shell, model):
        with shell.disconnected(self.host):
            shell.run(self.host, f"systemctl halt --force && sleep {self.seconds}")
        shell.run(self.host, "systemctl default")


@dataclass(frozen=True)
class Reboot(HostOperation):
    is_slow: bool = flag()

    def run(self, shell, model):
        shell.run(self.host, "systemctl halt")
        with shell.disconnected(self.host):
            shell.run("switch", f"sleep {12 if self.is_slow else 1}")
        shell.run(self.host, "systemctl default")

    def intermediate_models(self, model):
        return [model.with_hosts_off(self.host)]


OPERATIONS = [Restart, ChangeRelease, Kill, Pause, CutOff, PowerCut, Reboot]
