"""The work directory, log and machine lock of a measurement."""
import os
import signal
import socket
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
WORK = Path(os.environ.get("PEERS_WORK") or CACHE / "starling-peers").resolve()
# An abstract socket, which the kernel frees at exit. tests/system/src/usage.rs takes the same lock.
LOCK_NAME = "\0starling-peers"
LOCK_TIMEOUT_SECS = 3600
LOCK_POLL_SECS = 10

os.environ["PATH"] = f"{WORK}/bin:{os.environ['PATH']}:/usr/sbin:/sbin"


def log(*words: object) -> None:
    print(time.strftime("%H:%M:%S"), *words, file=sys.stderr, flush=True)


def lock_machine() -> socket.socket:
    """Waits until no other measurement runs. Closing the result releases the lock."""
    lock = socket.socket(socket.AF_UNIX)
    for _ in range(LOCK_TIMEOUT_SECS // LOCK_POLL_SECS):
        try:
            lock.bind(LOCK_NAME)
            return lock
        except OSError:
            log("waiting for another measurement on this machine")
            time.sleep(LOCK_POLL_SECS)
    sys.exit(f"another measurement has held this machine for {LOCK_TIMEOUT_SECS} s")


def exit_on_signals() -> None:
    """Unwinds the stack at the first signal, and ignores later signals so that the cleanup can finish."""
    signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

    def unwind(number: int, _frame: object) -> None:
        for ignored in signals:
            signal.signal(ignored, signal.SIG_IGN)
        sys.exit(128 + number)

    for handled in signals:
        signal.signal(handled, unwind)
