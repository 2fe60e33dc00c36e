"""Fresh Debian machines with systemd as process 1, for tests: podman containers on a network of their own.

Nothing leaves that network: it is a bridge in a network namespace that this module makes and removes. Needs root, podman,
runc, mmdebstrap and iproute2. The file system is made once and kept in a cache.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

PACKAGES = "systemd-sysv,systemd-resolved,libnss-resolve,dbus,adduser,iproute2,nftables,curl,python3,logrotate,redis-tools,rpm,procps"
START_TIMEOUT = 60.0
T = TypeVar("T")


def run(*command: str | Path, check: bool = True, timeout: float = 120, stdin: str | None = None) -> str:
    """Output of a command; an exception with its last lines if it fails."""
    done = subprocess.run([str(word) for word in command], check=False, capture_output=True, text=True, timeout=timeout, input=stdin)
    if check and done.returncode:
        last = "\n".join((done.stdout + done.stderr).strip().splitlines()[-15:])
        raise RuntimeError(f"exit {done.returncode} of {' '.join(map(str, command))}\n{last}")
    return done.stdout.strip()


def wait(what: str, condition: Callable[[], T], seconds: float = 30) -> T:
    """First true value of the condition; an exception if there is none in time."""
    end = time.monotonic() + seconds
    while True:
        if value := condition():
            return value
        if time.monotonic() > end:
            raise TimeoutError(f"not within {seconds:.0f} s: {what}")
        time.sleep(0.1)


@contextlib.contextmanager
def step(what: str) -> Iterator[None]:
    """Prints how long it took."""
    start = time.monotonic()
    yield
    print(f"ok {time.monotonic() - start:6.1f} s  {what}", flush=True)


def file_system(release: str | None) -> Path:
    """Directory of a minimal Debian, by default of this machine's release. It is made with this machine's mirror if it is not in the cache."""
    targets = run("apt-get", "indextargets", "--format", "$(SITE) $(RELEASE) $(CODENAME) $(COMPONENT)", "Created-By: Packages").splitlines()
    system = dict(line.split("=", 1) for line in Path("/etc/os-release").read_text().splitlines() if "=" in line)
    own = system["VERSION_CODENAME"].strip('"')
    release = release or own
    site = next(line.split()[0] for line in targets if own in line.split()[1:] and line.endswith(" main"))
    cache = Path(os.environ.get("STARLING_MACHINES") or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "starling-machines")
    root = cache / f"{release}-{hashlib.sha256(PACKAGES.encode()).hexdigest()[:12]}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            print(f"making {root}: some minutes, once", file=sys.stderr)
            new = cache / "new"
            shutil.rmtree(new, ignore_errors=True)
            options = ("--variant=minbase", "--format=directory", "--dpkgopt=force-unsafe-io", f"--include={PACKAGES}")
            run("mmdebstrap", *options, release, new, site, timeout=1200)
            run("chroot", new, "systemctl", "disable", "systemd-resolved")
            (new / "etc/resolv.conf").unlink(missing_ok=True)
            new.rename(root)
    return root


class Network:
    """A bridge in a network namespace, and the settings of podman for its machines."""

    def __init__(self) -> None:
        self.tag = f"slp{os.getpid()}"
        self.directory = Path(tempfile.mkdtemp(prefix="starling-package-"))
        self.machines: list[Machine] = []
        self.programs: list[subprocess.Popen[bytes]] = []
        atexit.register(self.close)
        for ending in (signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
            signal.signal(ending, lambda number, _: sys.exit(f"ended by {signal.Signals(number).name}"))
        (self.directory / "containers.conf").write_text(
            '[containers]\ndefault_ulimits = ["nofile=20000:20000", "nproc=30000:30000"]\n'
            '[engine]\nruntime = "runc"\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n'
        )
        storage = f'[storage]\ndriver = "vfs"\ngraphroot = "{self.directory}/storage"\nrunroot = "{self.directory}/run"\n'
        (self.directory / "storage.conf").write_text(storage)
        os.environ["CONTAINERS_CONF"] = f"{self.directory}/containers.conf"
        os.environ["CONTAINERS_STORAGE_CONF"] = f"{self.directory}/storage.conf"
        run("ip", "netns", "add", self.tag)
        run("ip", "-n", self.tag, "link", "add", "bridge", "type", "bridge")
        run("ip", "-n", self.tag, "addr", "add", "10.98.0.254/24", "dev", "bridge")
        run("ip", "-n", self.tag, "link", "set", "bridge", "up")

    def start(self, *command: str) -> None:
        """Runs a program at 10.98.0.254 until the end."""
        self.programs.append(subprocess.Popen(["ip", "netns", "exec", self.tag, *command], stdin=subprocess.DEVNULL))

    def print_journals(self) -> None:
        """Failed units and the last lines of the agents, on stderr."""
        for machine in self.machines:
            log = machine.run("systemctl --failed --plain --no-legend; journalctl --no-pager --lines 30 --unit 'starling*'", check=False)
            print(f"\n== {machine.name}\n{log}", file=sys.stderr)

    def close(self) -> None:
        """Removes all that this object made."""
        for program in self.programs:
            program.kill()
            program.wait()
        for machine in self.machines:
            run("podman", "rm", "--force", "--time", "0", machine.container, check=False)
        run("ip", "netns", "del", self.tag, check=False)
        for mount in reversed(Path("/proc/self/mounts").read_text().splitlines()):
            if mount.split()[1].startswith(f"{self.directory}/"):
                run("umount", "--lazy", mount.split()[1], check=False)
        shutil.rmtree(self.directory, ignore_errors=True)


class Machine:
    """A fresh Debian with address 10.98.0.NUMBER."""

    def __init__(self, network: Network, name: str, number: int, release: str | None = None) -> None:
        self.network, self.name, self.address = network, name, f"10.98.0.{number}"
        self.container = f"{network.tag}-{name}"
        network.machines.append(self)
        run(
            *("podman", "run", "--detach", "--name", self.container, "--hostname", name, "--systemd=always", "--network=none"),
            *("--cap-add=SYS_ADMIN,NET_ADMIN", "--security-opt=seccomp=unconfined", "--rootfs", f"{file_system(release)}:O", "/sbin/init"),
        )
        self.wait_for_boot()
        self.connect()

    def connect(self) -> None:
        """Plugs the cable in: needed after each boot."""
        pid = run("podman", "inspect", self.container, "--format", "{{.State.Pid}}")
        port, tag = f"port-{self.name}", self.network.tag
        with contextlib.suppress(RuntimeError):
            run("ip", "-n", tag, "link", "del", port)
        run("ip", "-n", tag, "link", "add", port, "master", "bridge", "up", "type", "veth", "peer", "name", "eth0", "netns", pid)
        self.run(f"ip addr add {self.address}/24 dev eth0 && ip link set eth0 up && ip route add default via 10.98.0.254")

    def wait_for_boot(self) -> None:
        """Returns when systemd has started everything, failed units included."""

        def booted() -> bool:
            return self.run("systemctl is-system-running", check=False) in {"running", "degraded"}

        wait(f"{self.name} has booted", booted, START_TIMEOUT)

    def reboot(self) -> None:
        """Files are kept. The network comes a moment after the units, as it does with DHCP."""
        run("podman", "restart", "--time", "30", self.container)
        self.wait_for_boot()
        self.connect()

    def run(self, script: str, check: bool = True, timeout: float = 120) -> str:
        """Output of a shell script."""
        return run("podman", "exec", self.container, "sh", "-c", script, check=check, timeout=timeout)

    def copy(self, source: Path, target: str) -> None:
        """Copies a file or directory from here."""
        run("podman", "cp", source, f"{self.container}:{target}")
