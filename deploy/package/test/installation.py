"""Builds the package, and follows the installation guide."""

import json
import os
from collections.abc import Iterable
from pathlib import Path

from testnet import ROOT, run
from testnet.machines import Machine, MachineNetwork

BUILD_TIMEOUT = 600


class Packages:
    """The `current` package, its `archive`, and an `older` package with the same files."""

    def __init__(self, binary: Path, directory: Path) -> None:
        environment = os.environ | {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
        with_strict_umask = ["sh", "-c", 'umask 027 && exec "$@"', "sh"]
        files = run(*with_strict_umask, ROOT / "deploy/package/build", "--binary", binary, "--out", directory / "out", env=environment, timeout=BUILD_TIMEOUT)
        self.current, self.archive = map(Path, files.splitlines())

        unpacked = directory / "older"
        run("dpkg-deb", "--raw-extract", self.current, unpacked)
        control = unpacked / "DEBIAN/control"
        control.write_text(control.read_text().replace("\nVersion: ", "\nVersion: 0~"))

        self.older = directory / "older.deb"
        run("dpkg-deb", "--root-owner-group", "--build", unpacked, self.older, env=environment)


def install(machine: Machine, package: Path) -> None:
    """apt's installation of a package file."""
    machine.copy(package, "/root/starling.deb")
    machine.shell("DEBIAN_FRONTEND=noninteractive apt-get install -y /root/starling.deb")


def issue(binary: Path, network: MachineNetwork, name: str, services: Iterable[str]) -> None:
    """Creates the identity of a host, or renews it."""
    flags = [word for service in services for word in ("--service", service)]
    run(binary, "ca", "issue", "--force", "--dir", network.directory / "ca", "--name", name, *flags, "--out", network.directory / f"identity-{name}")


def copy_identity(machine: Machine, network: MachineNetwork, name: str) -> None:
    machine.shell("rm -rf /root/identity")
    machine.copy(network.directory / f"identity-{name}", "/root/identity")
    machine.shell("install -D -o starling -m 600 -t /etc/starling/identity /root/identity/*")


def start(machine: Machine, network: MachineNetwork, configuration: str) -> None:
    """Starts the agent, with two other machines as its seeds."""
    seeds = [f"{other.address}:7947" for other in network.hosts.values() if other is not machine][:2]
    machine.write("/etc/starling/starling.toml", f"[mesh]\nseeds = {json.dumps(seeds)}\n{configuration}")
    machine.shell("starling validate && systemctl start starling")
