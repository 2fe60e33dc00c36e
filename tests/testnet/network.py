"""Hosts on one bridge, which has no connection to the machine that runs the tests."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Generic, Self, TypeVar

from .host import Host

H = TypeVar("H", bound=Host)


class Network(Generic[H]):
    """The addresses SUBNET.0/24, as a context that powers off its hosts at the end. The bridge is on the host `switch`, at SUBNET.254."""

    def __init__(self, directory: Path, subnet: str = "10.99.0") -> None:
        self.directory = directory
        self.subnet = subnet
        self.hosts: dict[str, H] = {}
        self.switch = Host("switch", directory)
        self.switch.address = f"{subnet}.254"
        self.cleanup = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self.cleanup.enter_context(self.switch)
        # Without a MAC address of its own, a bridge takes that of a port, and changes it as hosts come and go.
        self.switch.ip("link add lan address 02:00:00:00:00:fe up type bridge", f"address add {self.switch.address}/24 dev lan")
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup.close()

    def __getitem__(self, name: str) -> H:
        return self.hosts[name]

    def attach(self, host: H, number: int | None = None) -> H:
        """Boots a host with the address SUBNET.NUMBER; by default, the next one."""
        host.address = f"{self.subnet}.{number or len(self.hosts) + 1}"
        host.switch = self.switch
        self.hosts[host.name] = host

        self.cleanup.callback(host.power_off)
        host.boot()
        self.connect(host)
        return host

    def connect(self, host: H) -> None:
        """Gives a host its eth0, which it needs after every boot."""
        # The kernel keeps the link of an earlier boot until its last socket has timed out.
        self.switch.attempt("ip", "link", "delete", host.switch_port)
        self.switch.ip(f"link add {host.switch_port} master lan up type veth peer name eth0 netns {host.pid}")
        host.ip(f"address add {host.address}/24 dev eth0", "link set eth0 up")

    def report(self) -> Iterator[tuple[str, str]]:
        for host in self.hosts.values():
            yield from host.report()
