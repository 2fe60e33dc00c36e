"""Redis 8. Its protected mode trusts all of 127.0.0.0/8, whereas Debian's Redis trusts only 127.0.0.1."""

import shutil
from pathlib import Path

import pytest

from .commands import run
from .installing import INSTALL_TIMEOUT, cached

VERSION = "8.8.0"


def install_redis() -> Path:
    """Returns the directory that has `bin/redis-server`."""
    if not shutil.which("micromamba"):
        pytest.skip("installing Redis 8 needs micromamba")

    def download(prefix: Path) -> None:
        run("micromamba", "create", "--yes", "--prefix", prefix, "--channel", "conda-forge", f"redis-server={VERSION}", timeout=INSTALL_TIMEOUT)

    return cached(f"redis-{VERSION}", download)
