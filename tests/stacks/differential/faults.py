"""Faults of programs and hosts. Each is a context, at whose end the host recovers."""

import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from testnet import Host

from .programs import start_agent, start_backend

Condition = Callable[[Host], AbstractContextManager[None]]


@dataclass(frozen=True)
class Fault:
    condition: Condition
    host: str
    start: float
    seconds: float


def backend_paused(host: Host) -> AbstractContextManager[None]:
    return host.paused("backend")


def agent_paused(host: Host) -> AbstractContextManager[None]:
    return host.paused("agent")


@contextmanager
def host_frozen(host: Host) -> Iterator[None]:
    """The programs stand still, but the kernel accepts packets."""
    with agent_paused(host), backend_paused(host):
        yield


@contextmanager
def host_paused(host: Host) -> Iterator[None]:
    """The programs stand still and packets are lost, as in a live migration."""
    with host_frozen(host), host.disconnected():
        yield


@contextmanager
def host_disconnected(host: Host) -> Iterator[None]:
    with host.disconnected():
        yield


@contextmanager
def backend_crashed(host: Host) -> Iterator[None]:
    host.stop("backend", signal.SIGKILL)
    yield
    start_backend(host)


@contextmanager
def host_crashed(host: Host) -> Iterator[None]:
    with host.disconnected():
        host.stop("agent", signal.SIGKILL)
        host.stop("backend", signal.SIGKILL)
        yield

    start_backend(host)
    start_agent(host)
