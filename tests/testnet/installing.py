"""Third-party programs that only some tests need. .ci/install has the common ones."""

import fcntl
import shutil
from collections.abc import Callable
from pathlib import Path

from .commands import CACHE, attempt, run

INSTALL_TIMEOUT = 1800


def install_packages(*packages: str) -> None:
    """Installs the Debian packages that this machine lacks."""
    missing = [package for package in packages if attempt("dpkg-query", "-Wf", "${db:Status-Status}", package).stdout != "installed"]
    if missing:
        run("apt-get", "update", "-qq", timeout=INSTALL_TIMEOUT)
        run("env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing, timeout=INSTALL_TIMEOUT)


def cached(name: str, create: Callable[[Path], object]) -> Path:
    """A directory of the cache, which `create` makes on first use. The name must change with the contents."""
    directory = CACHE / name
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "complete").exists():
            shutil.rmtree(directory, ignore_errors=True)
            create(directory)
            (directory / "complete").touch()
    return directory
