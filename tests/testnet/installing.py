"""Third-party programs that only some tests need. .ci/install has the common ones."""

import fcntl
import platform
import shutil
from collections.abc import Callable
from pathlib import Path

from .commands import CACHE, attempt, run

INSTALL_TIMEOUT = 1800
NEWEST_DEBIAN = "trixie"
# Checks run side by side, and apt would fail instead of waiting for another instance.
APT_GET = ("env", "DEBIAN_FRONTEND=noninteractive", "flock", str(CACHE / "apt.lock"), "apt-get")


def install_packages(*packages: str) -> None:
    """Installs the Debian packages that this machine lacks."""
    missing = [package for package in packages if attempt("dpkg-query", "-Wf", "${db:Status-Status}", package).stdout != "installed"]
    if missing:
        run(*APT_GET, "update", "-qq", timeout=INSTALL_TIMEOUT)
        run(*APT_GET, "install", "-y", "-qq", "--no-install-recommends", *missing, timeout=INSTALL_TIMEOUT)


def debian_release() -> str:
    """The release of test machines and images: that of this machine, if it runs Debian."""
    system = platform.freedesktop_os_release()
    return system["VERSION_CODENAME"] if system["ID"] == "debian" else NEWEST_DEBIAN


def bootstrap_debian(release: str, target: Path, *options: str) -> None:
    """Runs mmdebstrap with this machine's Debian mirror. Ubuntu has none, so mmdebstrap takes its default there."""
    install_packages("debian-archive-keyring", "mmdebstrap")
    mirrors = run("apt-get", "indextargets", "--format", "$(SITE)", "Created-By: Packages", "Label: Debian").split()
    run("mmdebstrap", *options, release, target, *mirrors[:1], timeout=INSTALL_TIMEOUT)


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
