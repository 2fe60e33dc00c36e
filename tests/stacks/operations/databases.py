"""Operations on the home of the service `db`, and on its other copies."""

from dataclasses import dataclass

from . import programs
from .model import CLIENTS, DATABASE_HOSTS, HomeState, Instance
from .operation import HostOperation, SignedOperation, can_sign, flag, one_of, signer


def wait_for_copy(shell, via, host):
    shell.wait(via, f"""starling endpoints db -o json | jq -en 'input | any(.node == "{host}")'""")


@dataclass(frozen=True)
class HomeOperation(SignedOperation):
    key: str = one_of("owner", "editor")

    def is_possible(self, model):
        # A revoked host gets no documents.
        return super().is_possible(model) and not model.has_lasting_fault() and can_sign(model, self.key)

    def command(self, place):
        return f"starling home db {place} {signer(self.key)}"

    def used_hosts(self, model):
        return super().used_hosts(model) | model.database_hosts()


@dataclass(frozen=True)
class DeclareHome(HomeOperation):
    """Declares the present home."""

    def is_possible(self, model):
        return super().is_possible(model) and model.home != HomeState.DECLARED

    def run(self, shell, model):
        shell.run(self.via, self.command(model.database_host))
        shell.note_declaration(model.database_host)

    def apply(self, model):
        model.home = HomeState.DECLARED


@dataclass(frozen=True)
class DeclareAnywhere(HomeOperation):
    """Lets every copy serve, while there is only one."""

    def is_possible(self, model):
        return super().is_possible(model) and model.home != HomeState.ANYWHERE and not model.other_copies

    def run(self, shell, model):
        shell.run(self.via, self.command("--anywhere"))

    def apply(self, model):
        model.home = HomeState.ANYWHERE


@dataclass(frozen=True)
class DeleteHome(HomeOperation):
    """The declared host remains as the first-seen home."""

    def is_possible(self, model):
        has_document = model.home in (HomeState.DECLARED, HomeState.ANYWHERE)
        return super().is_possible(model) and has_document and self.result(model).holds_all_copies()

    def run(self, shell, model):
        shell.run(self.via, f"starling delete Home default/db {signer(self.key)}")

    def apply(self, model):
        model.home = HomeState.DELETED

    def used_hosts(self, model):
        return {self.via}


@dataclass(frozen=True)
class Relocation(HomeOperation):
    """Makes `host` the home, and leaves the old copy running. If `host` was the home before, this is the way back."""

    host: str = one_of(*DATABASE_HOSTS)

    def is_possible(self, model):
        return super().is_possible(model) and self.host != model.database_host

    def restarts_old_copy(self):
        raise NotImplementedError

    def start_new_copy(self, shell, model):
        if self.host not in model.other_copies:
            programs.start_database(shell, model, self.host)
        wait_for_copy(shell, self.via, self.host)

    def declare(self, shell):
        shell.run(self.via, self.command(self.host))
        shell.note_declaration(self.host)

    def apply(self, model):
        model.instances = model.instances - {Instance("db", model.database_host)} | {Instance("db", self.host)}
        model.other_copies = model.other_copies - {self.host} | {model.database_host}
        model.database_host = self.host
        model.home = HomeState.DECLARED

    def intermediate_models(self, model):
        # Open connections end, so any write may fail.
        closed = self.result(model)
        closed.instances.remove(Instance("db", self.host))
        if self.restarts_old_copy():
            closed.other_copies.remove(model.database_host)

        # Each host follows the declaration at its own time.
        both_held = closed.copy()
        both_held.other_copies |= {self.host, model.database_host}

        if self.host in model.other_copies or not model.holds_copy_on(self.host):
            return [closed, both_held]
        return [StartCopy(self.host).result(model), closed, both_held]


@dataclass(frozen=True)
class Move(Relocation):
    """With `stops_writes`, the old copy is stopped during the move, and someone starts it again afterwards."""

    stops_writes: bool = flag()

    def restarts_old_copy(self):
        return self.stops_writes

    def run(self, shell, model):
        old = model.database_host
        if not model.holds_copy_on(self.host):
            shell.run(self.via, self.command(old))
        self.start_new_copy(shell, model)

        if self.stops_writes:
            programs.control_database(shell, model, old, "stop")
        self.declare(shell)
        if self.stops_writes:
            programs.control_database(shell, model, old, "start")


@dataclass(frozen=True)
class RestoreElsewhere(Relocation):
    """The database's host loses power or its network, and returns after the restore. It has missed the declaration."""

    can_overlap = False

    loses_power: bool = flag()

    def is_possible(self, model):
        return super().is_possible(model) and self.via != model.database_host

    def restarts_old_copy(self):
        return self.loses_power

    def run(self, shell, model):
        old = model.database_host

        with shell.disconnected(old):
            if self.loses_power:
                shell.run(old, "systemctl halt --force")
            shell.wait_until_down(old, model)

            self.start_new_copy(shell, model)
            if model.holds_copy_on(self.host):
                shell.wait(self.via, """starling check -o json | jq -en 'input | any(.check == "databases" and .state == "failed")'""")
            self.declare(shell)

        if self.loses_power:
            shell.run(old, "systemctl default")

    def disrupted_hosts(self, model):
        return {model.database_host}


@dataclass(frozen=True)
class StartCopy(HostOperation):
    """Someone omits `--no-deps`, or runs a playbook on the wrong host, so that it gets an empty database."""

    host: str = one_of(*DATABASE_HOSTS)

    def is_possible(self, model):
        return not model.has_lasting_fault() and self.host not in model.database_hosts() and model.holds_copy_on(self.host)

    def run(self, shell, model):
        if model.has_engine(self.host):
            programs.start_dependencies(shell, Instance(CLIENTS[self.host], self.host))
        else:
            programs.start_database(shell, model, self.host)

    def apply(self, model):
        model.other_copies.add(self.host)


@dataclass(frozen=True)
class RemoveCopy(HostOperation):
    host: str = one_of(*DATABASE_HOSTS)

    def is_possible(self, model):
        return self.host in model.other_copies and not model.has_configured_database(self.host)

    def run(self, shell, model):
        if self.host in model.hosts_with_refused_client() and self.result(model).must_write(self.host):
            # `check` prints only this command, so it must be enough.
            programs.control_database(shell, model, self.host, "stop")
            shell.wait_for_write(self.host, model.database_host)
        programs.remove_database(shell, model, self.host)

    def apply(self, model):
        model.other_copies.remove(self.host)


OPERATIONS = [DeclareHome, DeclareAnywhere, DeleteHome, Move, RestoreElsewhere, StartCopy, RemoveCopy]
