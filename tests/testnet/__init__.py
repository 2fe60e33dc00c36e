"""Hosts in namespaces, networks between them, and waiting for conditions. `.ci/pytest` runs the tests that use them."""

from .commands import CACHE, ROOT, CommandFailed, Word, attempt, replaced_file, run
from .host import Host
from .network import Network
from .waiting import MAX_WAIT_SECONDS, Repeating, until

__all__ = ["CACHE", "MAX_WAIT_SECONDS", "ROOT", "CommandFailed", "Host", "Network", "Repeating", "Word", "attempt", "replaced_file", "run", "until"]
