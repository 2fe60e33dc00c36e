"""The programs of the releases."""

from pathlib import Path

from .commands import ROOT, run
from .installing import INSTALL_TIMEOUT

NAMES = ["0.1.0", "0.2a", "0.2b", "0.2c", "0.3.0", "0.4.0", "0.5.0"]
COMMITS = dict(zip(NAMES, (ROOT / "tests/compat/releases.txt").read_text().split(), strict=True))
# The only release that works in one mesh with the program under test.
PREVIOUS = NAMES[-1]
REFUSED = NAMES[:-1]


def released(name: str) -> Path:
    """Builds the program on first use, which needs the network of the machine."""
    return Path(run(ROOT / "tests/compat/released", COMMITS[name], timeout=INSTALL_TIMEOUT).strip())
