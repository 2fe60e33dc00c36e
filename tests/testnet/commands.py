"""Commands on the machine that runs the tests."""

import contextlib
import os
import shlex
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

from .waiting import MAX_WAIT_SECONDS

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("CI_CACHE") or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "starling-ci")

Word = str | Path


class CommandFailed(Exception):
    pass


def attempt(
    *command: Word, stdin: str = "", timeout: float = MAX_WAIT_SECONDS, env: Mapping[str, str] | None = None, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Runs a command that may fail."""
    return subprocess.run(command, input=stdin, timeout=timeout, env=env, cwd=cwd, capture_output=True, text=True, errors="replace", check=False)


def run(*command: Word, stdin: str = "", timeout: float = MAX_WAIT_SECONDS, env: Mapping[str, str] | None = None, cwd: Path | None = None) -> str:
    """Returns the standard output of a command, or raises CommandFailed."""
    result = attempt(*command, stdin=stdin, timeout=timeout, env=env, cwd=cwd)
    if result.returncode != 0:
        raise CommandFailed(f"exit status {result.returncode} of {shlex.join(map(str, command))}: {result.stdout}{result.stderr}")
    return result.stdout


@contextlib.contextmanager
def replaced_file(path: Path, replacement: Path) -> Iterator[None]:
    """Shows the tests another file at `path`. Other programs of this machine still see the original."""
    assert os.environ.get("TESTNET_ISOLATED"), "run .ci/pytest as root, which gives the tests their own mounts"
    run("mount", "--bind", replacement, path)
    try:
        yield
    finally:
        run("umount", "--lazy", path)
