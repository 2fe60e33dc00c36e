"""Hosts with agents of one certificate authority."""

import contextlib
import json
import os
import shutil
from pathlib import Path

from testnet import CommandFailed, Host, Network, replaced_file, run, until
from testnet.examples import EXAMPLES, install_example

STARLING = Path(os.environ["STARLING_BIN"]).resolve()
MEMBERS = ["a", "b", "c"]


class MeshHost(Host):
    install = install_example

    def start_units(self):
        """Does what the package's units do at boot."""
        self.run("starling", "capture", "install")
        self.start_agent()

    def start_agent(self):
        agent = self.start("agent", "starling", "agent")
        until(f"the agent of {self.name} responds", lambda: agent.poll() is not None or self.run("starling", "status"), CommandFailed)
        assert agent.poll() is None, f"the agent of {self.name} has exited"

    def install_program(self, binary):
        """A running agent keeps its own program."""
        self.run("mount", "--bind", binary, "/run/bin/starling")

    def start_program(self, binary):
        """Upgrades or downgrades a host whose agent has stopped."""
        self.install_program(binary)
        self.start_units()

    def findings(self, check):
        return [report for report in json.loads(self.attempt("starling", "check", "-o", "json").stdout) if report["check"] == check]

    def problems(self, check):
        return "\n".join(report["found"] for report in self.findings(check) if report["state"] != "ok")

    def log(self, program="agent"):
        return (self.logs / f"{self.name}-{program}.log").read_text(errors="replace")

    def wait_for_endpoints(self, service, ready):
        def count():
            endpoints = json.loads(self.run("starling", "endpoints", service, "-o", "json"))
            return sum(endpoint["state"] == "ready" for endpoint in endpoints)

        until(f"{self.name} sees {ready} ready endpoints of {service}", lambda: count() == ready, CommandFailed)


class Mesh(Network):
    """In this context, the test cannot reach the network of its machine. Install programs before."""

    def __init__(self, directory, ca_binary=STARLING):
        super().__init__(directory)
        self.ca = directory / "ca"
        self.ca_binary = ca_binary

    def __enter__(self):
        run(self.ca_binary, "ca", "init", "--dir", self.ca, "--trust-domain", "stacks.example")
        super().__enter__()

        # Clients in this process resolve names at the agent of the host whose network they have entered.
        resolver = self.directory / "resolv.conf"
        resolver.write_text("nameserver 127.77.0.53\n")
        self.cleanup.enter_context(replaced_file(Path("/etc/resolv.conf"), resolver))
        self.cleanup.enter_context(self.switch.network())
        return self

    def __exit__(self, *_):
        super().__exit__()

        for log in self.directory.glob("*-agent.log"):
            assert "panicked" not in log.read_text(errors="replace"), log

    def add(self, name, services, examples=(), binary=STARLING, is_alone=False):
        """Adds a host whose agent is ready to start. The first two hosts are the seeds, unless it is the only host."""
        host = self.attach(MeshHost(name, self.directory, {"starling": binary}))

        identity = self.directory / f"{name}-identity"
        run(self.ca_binary, "ca", "issue", "--dir", self.ca, "--name", name, "--out", identity, *(f"--service={service}" for service in services))
        shutil.copytree(identity, host.path("/etc/starling/identity"))

        seeds = "[]" if is_alone else '["10.99.0.1:7947", "10.99.0.2:7947"]'
        host.write("/etc/starling/starling.toml", f"""
            node = {{ name = "{name}", shards = 2 }}
            mesh = {{ advertise = "{host.address}", seeds = {seeds} }}
        """)
        for example in examples:
            host.install(example)
        host.run("starling", "capture", "install")
        return host

    def stop_agents(self):
        for host in self.hosts.values():
            host.stop("agent")

    def upgrade_with_full_stop(self):
        """Afterwards, the agents know only what their files have."""
        self.stop_agents()
        for host in self.hosts.values():
            host.start_program(STARLING)

    def cut_power(self, hosts):
        """The hosts lose their programs and nftables rules, and none sees another one fail. Their files stay."""
        with contextlib.ExitStack() as stack:
            for host in hosts:
                stack.enter_context(host.disconnected())
            for host in hosts:
                host.kill_programs()
                host.run("nft", "flush", "ruleset")

    def deny_by_default(self, *examples):
        """Denies every call that the policies of these examples do not allow."""
        for host in self.hosts.values():
            if "agent" in host.programs:
                until(f"{host.name} has joined", lambda host=host: len(host.run("starling", "members", "-o", "name").split()) > 1)

        self["a"].run("starling", "policy", "default", "deny", "--dir", self.ca)
        for example in examples:
            self["a"].write("/run/policy.yaml", (EXAMPLES / example / "policy.yaml").read_text())
            self["a"].run("starling", "apply", "-f", "/run/policy.yaml", "--dir", self.ca)
