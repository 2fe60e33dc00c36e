"""Hosts on one bridge. Each has its own network, /etc, /run and /var/lib, so programs and examples use their usual paths."""

import contextlib
import ctypes
import json
import os
import secrets
import shutil
import signal
import subprocess
from pathlib import Path

from waiting import MAX_WAIT_SECONDS, until

EXAMPLES = Path(__file__).resolve().parents[2] / "examples/clusters"
STARLING = Path(os.environ["STARLING_BIN"]).resolve()
PASSWORD = secrets.token_hex(8)
MEMBERS = ["a", "b", "c"]
ENVIRONMENT = {"PATH": "/run/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}

BOOT = """
hostname "$1"
mount -t tmpfs -o mode=755 run /run
mkdir /run/bin /run/etc /run/work
touch /run/bin/starling
mount --bind "$2" /run/bin/starling
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work etc /etc
for directory in /var/lib /var/log /dev/shm; do mount -t tmpfs empty $directory; done
rm -rf /etc/resolv.conf /etc/hosts /etc/starling
echo "nameserver 127.0.0.1" >/etc/resolv.conf
echo "127.0.0.1 localhost $1" >/etc/hosts
ip link set lo up
echo ready
exec sleep infinity
"""


class CommandFailed(Exception):
    pass


def run(*command):
    result = subprocess.run(command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=MAX_WAIT_SECONDS, check=False)
    if result.returncode != 0:
        raise CommandFailed(f"{' '.join(map(str, command))}: {result.stdout}{result.stderr}")
    return result.stdout


def enter_namespace(file):
    if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0) != 0:
        raise OSError(ctypes.get_errno(), "setns failed")


class Host:
    def __init__(self, name, address, binary, logs):
        self.name = name
        self.address = address
        self.logs = logs
        self.link = f"to-{name}"
        self.programs = {}

        command = ["unshare", "--net", "--mount", "--uts", "--ipc", "sh", "-ec", BOOT, "sh", name, binary]
        self.init = subprocess.Popen(command, env=ENVIRONMENT, stdout=subprocess.PIPE)
        assert self.init.stdout.readline() == b"ready\n"

        run("ip", "link", "add", self.link, "up", "type", "veth", "peer", "name", "eth0", "netns", str(self.init.pid))
        self.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
        self.run("ip", "link", "set", "eth0", "up")
        self.connect()

    def path(self, path):
        return Path(f"/proc/{self.init.pid}/root{path}")

    def write(self, path, text):
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def install(self, example):
        """Copies an example file to the path in its first line, and returns that path."""
        text = (EXAMPLES / example).read_text()
        path = text.split()[1].rstrip(",")
        self.write(path, text.replace("@HOST@", self.name).replace("@PASSWORD@", PASSWORD))
        return path

    def prefix(self, user):
        enter = ["nsenter", f"--target={self.init.pid}", "--net", "--mount", "--uts", "--ipc"]
        return [*enter, "setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"]

    def run(self, *command, user="root"):
        return run(*self.prefix(user), *command)

    def start(self, name, *command, user="root"):
        with (self.logs / f"{self.name}-{name}.log").open("ab") as log:
            self.programs[name] = subprocess.Popen([*self.prefix(user), *command], env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        return self.programs[name]

    def stop(self, name, signal_number=signal.SIGTERM):
        program = self.programs.pop(name)
        program.send_signal(signal_number)
        program.wait(MAX_WAIT_SECONDS)

    def start_agent(self):
        agent = self.start("agent", "starling", "agent")
        until(f"the agent of {self.name} responds", lambda: agent.poll() is not None or self.run("starling", "status"), CommandFailed)
        assert agent.poll() is None, f"the agent of {self.name} has exited"

    def wait_for_endpoints(self, service, ready):
        def count():
            endpoints = json.loads(self.run("starling", "endpoints", service, "-o", "json"))
            return sum(endpoint["state"] == "ready" for endpoint in endpoints)

        until(f"{self.name} sees {ready} ready endpoints of {service}", lambda: count() == ready, CommandFailed)

    @contextlib.contextmanager
    def network(self):
        """Sockets and threads that are created in this context belong to the host."""
        with open("/proc/thread-self/ns/net") as previous, open(f"/proc/{self.init.pid}/ns/net") as own:
            enter_namespace(own)
            try:
                yield
            finally:
                enter_namespace(previous)

    def connect(self):
        run("nsenter", "--target=1", "--net", "ip", "link", "set", self.link, "master", "switch")

    @contextlib.contextmanager
    def disconnected(self):
        """Silently drops all packets from and to the host."""
        run("nsenter", "--target=1", "--net", "ip", "link", "set", self.link, "nomaster")
        try:
            yield
        finally:
            self.connect()

    def process_ids(self):
        """The processes that were started on this host."""
        own = os.readlink(f"/proc/{self.init.pid}/ns/uts")
        pids = set()
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.readlink(process / "ns/uts") == own:
                    pids.add(int(process.name))
        return pids - {self.init.pid}

    def crash(self):
        """Kills the host's programs and their children. Its files stay."""

        def kill_remaining():
            pids = self.process_ids()
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return pids

        with self.disconnected():
            until(f"{self.name} runs nothing", lambda: not kill_remaining())
            for name in list(self.programs):
                self.stop(name)

    def remove(self):
        self.crash()
        run("ip", "link", "delete", self.link)
        self.init.kill()
        self.init.communicate()


class Mesh:
    def __init__(self, directory, ca_binary=STARLING):
        self.directory = directory
        self.ca = directory / "ca"
        self.ca_binary = ca_binary
        self.hosts = {}

    def __enter__(self):
        run(self.ca_binary, "ca", "init", "--dir", self.ca, "--trust-domain", "stacks.example")
        run("ip", "link", "add", "switch", "up", "type", "bridge")
        return self

    def __exit__(self, *_):
        for host in self.hosts.values():
            host.remove()
        run("ip", "link", "delete", "switch")

        for log in self.directory.glob("*-agent.log"):
            assert "panicked" not in log.read_text(errors="replace"), log

    def __getitem__(self, name):
        return self.hosts[name]

    def add(self, name, services, examples=(), binary=STARLING):
        """Adds a host whose agent is ready to start. The first two hosts are the seeds."""
        host = Host(name, f"10.99.0.{len(self.hosts) + 1}", binary, self.directory)
        self.hosts[name] = host

        identity = self.directory / f"{name}-identity"
        run(self.ca_binary, "ca", "issue", "--dir", self.ca, "--name", name, "--out", identity, *(f"--service={service}" for service in services))
        shutil.copytree(identity, host.path("/etc/starling/identity"))

        host.write("/etc/starling/starling.toml", f"""
            node = {{ name = "{name}", shards = 2 }}
            mesh = {{ advertise = "{host.address}", seeds = ["10.99.0.1:7947", "10.99.0.2:7947"] }}
        """)
        for example in examples:
            host.install(example)
        host.run("starling", "capture", "install")
        return host

    def deny_by_default(self, *examples):
        """Denies every call that the policies of these examples do not allow."""
        for host in self.hosts.values():
            if "agent" in host.programs:
                until(f"{host.name} has joined", lambda host=host: len(host.run("starling", "members", "-o", "name").split()) > 1)

        self["a"].run("starling", "policy", "default", "deny", "--dir", self.ca)
        for example in examples:
            self["a"].write("/run/policy.yaml", (EXAMPLES / example / "policy.yaml").read_text())
            self["a"].run("starling", "apply", "-f", "/run/policy.yaml", "--dir", self.ca)
