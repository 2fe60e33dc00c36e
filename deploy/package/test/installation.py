"""Builds the package, and follows the installation guide."""

import json
import os
import re
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path

from testnet import ROOT, CommandFailed, run, until
from testnet.machines import Machine, MachineNetwork
from testnet.releases import COMMITS, PREVIOUS, REFUSED, released

BUILD_ENVIRONMENT = os.environ | {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
BUILD_TIMEOUT = 600


class Packages:
    """The `current` package, its `archive`, and an `older` package with the same files."""

    def __init__(self, binary: Path, directory: Path) -> None:
        self.directory = directory
        self.current, self.archive = build(ROOT, binary, directory / "out")
        self.older = with_lower_version(self.current, directory / "older")

    @cached_property
    def previous(self) -> Path:
        return self.released(PREVIOUS)

    @cached_property
    def refused(self) -> Path:
        """The latest release that this one refuses."""
        return self.released(REFUSED[-1])

    def released(self, name: str) -> Path:
        """A package with the program, units and scripts of a release."""
        directory = self.directory / f"release-{name}"
        directory.mkdir()

        source = directory / "source"
        run("git", "archive", "--prefix=source/", f"--output={source}.tar", COMMITS[name], cwd=ROOT)
        run("tar", "-xf", f"{source}.tar", cwd=directory)
        # Listing the licenses would download the crates of that release.
        (source / "deploy/package/notices").write_text("#!/bin/sh\n")

        package, _ = build(source, released(name), source / "out")
        return with_lower_version(package, directory / "released")


def build(source: Path, binary: Path, out: Path) -> list[Path]:
    with_strict_umask = ["sh", "-c", 'umask 027 && exec "$@"', "sh"]
    files = run(*with_strict_umask, source / "deploy/package/build", "--binary", binary, "--out", out, env=BUILD_ENVIRONMENT, timeout=BUILD_TIMEOUT)
    return [Path(file) for file in files.splitlines()]


def with_lower_version(package: Path, unpacked: Path) -> Path:
    run("dpkg-deb", "--raw-extract", package, unpacked)
    control = unpacked / "DEBIAN/control"
    control.write_text(control.read_text().replace("\nVersion: ", "\nVersion: 0~"))

    run("dpkg-deb", "--root-owner-group", "--build", unpacked, env=BUILD_ENVIRONMENT)
    return unpacked.with_suffix(".deb")


def install(machine: Machine, package: Path) -> None:
    """apt's installation of a package file."""
    machine.copy(package, "/root/starling.deb")
    machine.shell("DEBIAN_FRONTEND=noninteractive apt-get install -y --allow-downgrades /root/starling.deb")


def agent_status(machine: Machine) -> str:
    """The JSON of the agent itself, because a command drops the fields that it does not know."""
    return machine.shell("curl --silent --fail --unix-socket /run/starling/admin.sock http://localhost/v1/status")


def change_release(machine: Machine, package: Path) -> None:
    """Installs the package of another release, and waits until its agent runs."""

    def protocol() -> object:
        # The version may be the same before a release. 0.5.0 reports no protocol number.
        return json.loads(agent_status(machine)).get("protocol")

    before = protocol()
    install(machine, package)
    until(f"{machine.name} runs the other release", lambda: protocol() != before, CommandFailed)


def issue(binary: Path, network: MachineNetwork, name: str, services: Iterable[str]) -> None:
    """Creates the identity of a host, or renews it."""
    flags = [word for service in services for word in ("--service", service)]
    run(binary, "ca", "issue", "--force", "--dir", network.directory / "ca", "--name", name, *flags, "--out", network.directory / f"identity-{name}")


def copy_identity(machine: Machine, network: MachineNetwork, name: str) -> None:
    machine.shell("rm -rf /root/identity")
    machine.copy(network.directory / f"identity-{name}", "/root/identity")
    machine.shell("install -D -o starling -m 600 -t /etc/starling/identity /root/identity/*")


def configure(machine: Machine, network: MachineNetwork, configuration: str) -> None:
    """Writes the configuration, with two other machines as the seeds."""
    seeds = [f"{other.address}:7947" for other in network.hosts.values() if other is not machine][:2]
    machine.write("/etc/starling/starling.toml", f"[mesh]\nseeds = {json.dumps(seeds)}\n{configuration}")


def start(machine: Machine, network: MachineNetwork, configuration: str) -> None:
    configure(machine, network, configuration)
    machine.shell("starling validate && systemctl start starling")


def join(binary: Path, machine: Machine, network: MachineNetwork, services: Iterable[str], configuration: str) -> None:
    """Gives a machine its identity, and starts its agent."""
    issue(binary, network, machine.name, services)
    copy_identity(machine, network, machine.name)
    start(machine, network, configuration)


def paused_connections(machine: Machine, result: str) -> int:
    metrics = machine.shell("curl --silent --fail http://127.0.0.1:4191/metrics")
    (count,) = re.findall(rf'starling_paused_connections_total{{result="{result}"}} (\d+)', metrics)
    return int(count)
