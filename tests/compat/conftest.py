import os
import shutil
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from kit import Kit
from places import Places
from processes import Processes
from testnet import ROOT, run
from testnet.installing import INSTALL_TIMEOUT

NOT_KEPT = shutil.ignore_patterns("identity", "data", "*.sock", "ca", "server-*")


def pytest_addoption(parser):
    parser.addoption("--side", choices=["direct", "mesh"], help="run the suites only on this side, and compare nothing")
    parser.addoption("--write-page", action="store_true", help="write the table of docs/reference/compatibility.md instead of checking it")


@pytest.fixture(scope="session")
def open_kit(starling, pytestconfig):
    """A context that ends its programs, and copies their logs and configurations to a directory."""
    os.environ["LAUNCHER_BIN"] = run(ROOT / "chaos/launcher/build", timeout=INSTALL_TIMEOUT).strip()
    side = pytestconfig.getoption("side")

    @contextmanager
    def open_kit(logs):
        # Servers run as other users, who cannot enter the directories of pytest.
        with tempfile.TemporaryDirectory(prefix="starling-compat-") as work:
            os.chmod(work, 0o755)
            try:
                with closing(Places()) as places, closing(Processes(work)) as processes:
                    yield Kit(starling, Path(work), processes, places, (side != "mesh", side != "direct"), print)
            finally:
                shutil.copytree(work, logs, dirs_exist_ok=True, ignore=NOT_KEPT)

    return open_kit
