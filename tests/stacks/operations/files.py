"""Operations on the configuration and the stored data of a host."""

import shlex
import zlib
from dataclasses import dataclass

from . import programs
from .operation import HostOperation, Operation, flag, one_of

# As in an archive.
CONFIGURATION_DIRECTORY = "etc/starling"
DATA_DIRECTORY = "var/lib/starling"


@dataclass(frozen=True)
class BackUp(Operation):
    can_overlap = False

    def run(self, shell, model):
        for host in model.hosts:
            # Exit code 1 means that a file has changed while it was read, as in any backup of a running host.
            shell.run(host, f"tar -C / -cf backup-{host}.tar {CONFIGURATION_DIRECTORY} {DATA_DIRECTORY} || [ $? = 1 ]")

    def apply(self, model):
        for host in model.hosts.values():
            host.backup = host.certified_spares


@dataclass(frozen=True)
class Restore(HostOperation):
    directory: str = one_of(CONFIGURATION_DIRECTORY, DATA_DIRECTORY)

    def is_possible(self, model):
        host = model.hosts[self.host]
        return super().is_possible(model) and host.backup is not None and host.backup >= host.spares

    def run(self, shell, model):
        shell.run(self.host, "systemctl stop starling")
        shell.run(self.host, f"rm -r /{self.directory} && tar -C / -xf backup-{self.host}.tar {self.directory}")
        shell.run(self.host, "systemctl start starling")
        if self.directory == DATA_DIRECTORY:
            programs.register_again(shell, model, self.host)

    def apply(self, model):
        host = model.hosts[self.host]
        if self.directory == CONFIGURATION_DIRECTORY:
            host.certified_spares = host.backup
        else:
            model.note_redeployment()

    def intermediate_models(self, model):
        return [model.with_hosts_off(self.host)]

    def disrupted_hosts(self, model):
        # Until they are registered again, the host offers the instances of the backup.
        return {self.host} if self.directory == DATA_DIRECTORY else set()


@dataclass(frozen=True)
class DamageFile(HostOperation):
    """A crash deletes or truncates one file of the data directories. A new state file is covered without a change here."""

    choice: int = one_of(*range(100))
    is_deleted: bool = flag()

    def run(self, shell, model):
        units = ["starling", "starling-containers"] if model.has_engine(self.host) else ["starling"]
        shell.run(self.host, " && ".join(f"systemctl stop --force {unit}" for unit in units))

        # The same choice picks the same file even if other files come and go.
        files = shell.query(self.host, f"find /{DATA_DIRECTORY} /{DATA_DIRECTORY}-containers -maxdepth 1 -type f -size +0 ! -name '*damaged*'").stdout.split()
        file = max(files, key=lambda name: zlib.crc32(f"{name} {self.choice}".encode()) * 2654435761 % 2**32)
        quoted = shlex.quote(file)
        shell.run(self.host, f"rm {quoted}" if self.is_deleted else f"truncate --size $(($(stat -c %s {quoted}) / 2)) {quoted}")

        shell.run(self.host, " && ".join(f"systemctl start {unit}" for unit in reversed(units)))
        if file.endswith("/registered.json"):
            programs.register_again(shell, model, self.host)

    def apply(self, model):
        model.note_redeployment()

    def disrupted_hosts(self, model):
        return {self.host}


@dataclass(frozen=True)
class PurgeConfD(HostOperation):
    """Configuration management removes the files that it does not know, and restarts the agent."""

    def run(self, shell, model):
        shell.run(self.host, "rm -f /etc/starling/conf.d/* && systemctl restart starling")


OPERATIONS = [BackUp, Restore, DamageFile, PurgeConfD]
