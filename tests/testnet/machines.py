"""Fresh Debian machines with systemd as process 1. They are containers of a Podman that runs on the network's switch."""

import hashlib
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Self

from .commands import Word, run
from .host import Host
from .installing import bootstrap_debian, cached, debian_release
from .network import Network
from .podman import configure_podman
from .waiting import MAX_WAIT_SECONDS, until

PACKAGES = "systemd-sysv,systemd-resolved,libnss-resolve,dbus,adduser,iproute2,nftables,curl,python3,logrotate,redis-tools,rpm,procps,sudo"


def file_system(release: str | None, programs: Sequence[str]) -> Path:
    """A minimal Debian."""
    release = release or debian_release()
    packages = ",".join([PACKAGES, *programs])

    def create(root: Path) -> None:
        bootstrap_debian(release, root, "--variant=minbase", "--format=directory", "--dpkgopt=force-unsafe-io", f"--include={packages}")
        run("chroot", root, "systemctl", "disable", "systemd-resolved")
        for program in programs:
            (root / f"etc/systemd/system/multi-user.target.wants/{program}.service").unlink(missing_ok=True)
        (root / "etc/resolv.conf").unlink(missing_ok=True)

    return cached(f"{release}-{hashlib.sha256(packages.encode()).hexdigest()[:12]}", create)


class Machine(Host):
    def __init__(self, name: str, logs: Path, root: Path) -> None:
        super().__init__(name, logs)
        self.root = root

    def boot(self) -> None:
        # systemd mounts to sandbox a unit, which Podman's default AppArmor profile denies.
        privileges = ["--cap-add=SYS_ADMIN,SYS_PTRACE,NET_ADMIN,NET_RAW,MKNOD", "--security-opt=seccomp=unconfined", "--security-opt=apparmor=unconfined"]
        options = ["--detach", f"--name={self.name}", f"--hostname={self.name}", "--systemd=always", "--network=none", *privileges]
        self.switch.run("podman", "run", *options, "--rootfs", f"{self.root}:O", "/sbin/init")
        self.wait_for_boot()

    def wait_for_boot(self) -> None:
        self.pid = int(self.switch.run("podman", "inspect", self.name, "--format={{.State.Pid}}"))
        until(f"{self.name} has booted", lambda: self.shell("systemctl is-system-running", check=False) in {"running", "degraded"})

    def power_off(self) -> None:
        self.switch.attempt("podman", "rm", "--force", "--time=0", self.name)
        self.pid = None

    def prefix(self, user: str = "root") -> list[Word]:
        return [*self.switch.prefix(), "podman", "exec", "--interactive", f"--user={user}", self.name]

    def shell(self, script: str, check: bool = True, timeout: float = MAX_WAIT_SECONDS) -> str:
        """The output of a script, without surrounding white space."""
        if check:
            return self.run("sh", "-c", script, timeout=timeout).strip()
        return self.attempt("sh", "-c", script, timeout=timeout).stdout.strip()

    def copy(self, source: Path, target: str) -> None:
        """Copies a file or directory to the machine."""
        self.switch.run("podman", "cp", source, f"{self.name}:{target}")

    def report(self) -> Iterator[tuple[str, str]]:
        yield self.name, self.shell("systemctl --failed --plain --no-legend; journalctl --no-pager --lines 30 --unit 'starling*'", check=False)


class MachineNetwork(Network[Machine]):
    """10.98.0.0/24, with the switch as gateway and DNS server. Its directory holds the disks, and is removed at the end."""

    def __init__(self) -> None:
        directory = tempfile.TemporaryDirectory(prefix="starling-machines-")
        super().__init__(Path(directory.name), "10.98.0")
        self.cleanup.enter_context(directory)

    def __enter__(self) -> Self:
        super().__enter__()
        configure_podman(self.switch, self.directory)
        return self

    def add(self, name: str, release: str | None = None, programs: Sequence[str] = ()) -> Machine:
        """`programs` are further Debian packages. Their services do not start at boot."""
        machine = self.attach(Machine(name, self.directory, file_system(release, programs)))
        machine.shell(f"rm -f /etc/resolv.conf && echo nameserver {self.switch.address} >/etc/resolv.conf")
        return machine

    def connect(self, host: Machine) -> None:
        super().connect(host)
        host.ip(f"route add default via {self.switch.address}")

    def reboot(self, machine: Machine) -> None:
        """Files are kept. The network comes a moment after the units, as it does with DHCP."""
        self.switch.run("podman", "restart", "--time=30", machine.name)
        machine.wait_for_boot()
        self.connect(machine)
