"""The hosts of one trial, and shells that run commands on them and keep a transcript."""

import contextlib
import os
import shlex
import shutil
import subprocess
import threading
import time
from pathlib import Path

from engines import image_archive
from testnet import ROOT, Host, Network, until

from .invariants import SETTLE_SECONDS, Declaration, Violated
from .journal import Journal
from .model import HOSTS

HOST_FILES = Path(__file__).parent / "host"
USAGE_ERROR = 2
REFUSALS = (USAGE_ERROR, 4, 5)

# Makes a host look as if it had the package. /run/shared is the trial's directory, with the CA directory, tokens and backups.
INSTALL = """
mkdir -p /run/shared /run/units /run/systemd/system /etc/units /etc/systemd/system /etc/starling
mount --bind "$1" /run/shared
touch /etc/systemd/system/starling.service
cp /run/shared/starling /run/shared/systemctl /run/bin
ln -s current /run/bin/installed
ip route add default via "$2"
"""


class Refused(Violated):
    """A command has exited with a code which says that it has changed nothing."""

    def __init__(self, text, is_unknown_to_release):
        super().__init__("command", text)
        self.is_unknown_to_release = is_unknown_to_release


class Testbed(Network):
    def __init__(self, directory, binaries, engine_path, has_fake_clock):
        super().__init__(directory)
        self.binaries = binaries
        self.engine_path = engine_path

        directory.chmod(0o755)
        for file in [*HOST_FILES.iterdir(), ROOT / "tests/system/src/mesh/service_manager.py"]:
            shutil.copy(file, directory)
        (directory / "orders-name").write_text("orders")
        if has_fake_clock:
            (directory / "clock").write_text("+0d")
        if engine_path:
            image_archive(directory)
        self.journal = Journal(directory / "journal.jsonl")

    def __exit__(self, *_):
        # Containers would outlive their host, because they have namespaces of their own.
        for host in self.hosts.values():
            if host.pid:
                host.attempt("systemctl", "halt", "--force")
        super().__exit__()

    def create(self, name, address_number):
        host = Host(name, self.directory, {"current": self.binaries.current, "previous": self.binaries.previous, "outdated": self.binaries.outdated})
        if self.engine_path:
            host.environment.update(PATH=f"{host.environment['PATH']}:{self.engine_path}", DOCKER_CONFIG="/run/client", COMPOSE_IGNORE_ORPHANS="1")

        self.attach(host, address_number)
        host.run("sh", "-ec", INSTALL, "sh", self.directory, self.switch.address)

    def runs_release(self, host):
        return self.binaries.is_release or os.readlink(self[host].path("/run/bin/installed")) == "previous"

    def query(self, host, command):
        if host == "switch":
            return self.switch.attempt("bash", "-c", command)
        return self[host].attempt("bash", "-c", f"cd /run/shared && {command}")


class Shell:
    """Runs the commands of one operation."""

    def __init__(self, testbed, other_operation: threading.Event | None = None):
        self.testbed = testbed
        self.query = testbed.query
        self.other_operation = other_operation
        self.is_overlapped = other_operation is not None
        self.transcript = []
        self.declaration = None

    def attempt(self, host, command):
        self.transcript.append(f"on {host} {shlex.quote(command)}")
        try:
            result = self.query(host, command)
        except subprocess.TimeoutExpired:
            raise Violated("command", f"`{command}` hangs on {host}") from None

        if result.returncode != 0:
            self.transcript[-1] += f"    # exits with {result.returncode}"
        with (self.testbed.directory / "commands.log").open("a") as log:
            log.write(f"{time.strftime('%T', time.gmtime())} {self.transcript[-1]}\n{result.stdout}{result.stderr}")
        return result

    def run(self, host, command):
        """A command may fail because of the other operation of its step. Then it is repeated after that one, as a person would."""
        result = self.attempt(host, command)
        if result.returncode not in (0, USAGE_ERROR) and self.other_operation:
            self.other_operation.wait(SETTLE_SECONDS)
            deadline = time.monotonic() + SETTLE_SECONDS / 2
            while result.returncode != 0 and time.monotonic() < deadline:
                time.sleep(2)
                result = self.attempt(host, command)

        text = f"`{command}` exits with {result.returncode} on {host}: {result.stderr.strip()}"
        if result.returncode in REFUSALS:
            raise Refused(text, result.returncode == USAGE_ERROR and self.testbed.runs_release(host))
        if result.returncode != 0:
            raise Violated("command", text)

    def wait(self, host, condition):
        self.run(host, f"until {condition} >/dev/null; do sleep 0.3; done 2>/dev/null")

    def wait_until_clients_call(self, service):
        self.transcript.append(f"# wait until all clients call {service}")
        since = time.monotonic()
        until(f"all clients call {service}", lambda: {call.host for call in self.testbed.journal.calls_since(since) if call.service == service} == set(HOSTS))

    def wait_until_down(self, lost_host, model):
        for host in model.members():
            if host != lost_host:
                self.wait(host, f"""starling members -o json | jq -e 'all(.name != "{lost_host}" or .state == "down" or .state == "left")'""")

    def wait_for_write(self, host, server):
        description = f"a write from {host} reaches {server}"
        self.transcript.append(f"# wait until {description}")
        since = time.monotonic()

        def has_written():
            return any((call.kind, call.host, call.server) == ("write", host, server) for call in self.testbed.journal.calls_since(since))

        try:
            until(description, has_written)
        except TimeoutError as error:
            raise Violated("available", str(error)) from None

    def note_declaration(self, host):
        """Call it as soon as `starling home` has succeeded. Later writes must reach no other host."""
        self.declaration = Declaration(host, time.monotonic())

    @contextlib.contextmanager
    def disconnected(self, host):
        self.run("switch", f"ip link set to-{host} nomaster")
        yield
        self.run("switch", f"ip link set to-{host} master lan")

    def create(self, host, address_number):
        self.transcript.append(f"# boot a new machine {host} at {self.testbed.subnet}.{address_number}, with the package")
        self.testbed.create(host, address_number)

    def destroy(self, host):
        self.transcript.append(f"# destroy the machine {host}")
        self.testbed[host].power_off()
