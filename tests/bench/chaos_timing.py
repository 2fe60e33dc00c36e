#!/usr/bin/env python3
"""Measures how soon a fault acts on an open connection between two nodes, and how soon Ctrl-C ends it.

Run it on the virtual hosts of examples/chaos/first: the host b-1 calls `db`, which only zone a has.
"""
import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from datetime import datetime

ROUNDS = 5
PARTITION = ["partition", "zone=a", "zone=b"]
PARTITION_SECONDS = 3
# Seconds before Ctrl-C. After the longer time, the zones list each other as down.
CASES = [(["abort", "db"], 1), (PARTITION, 1), (PARTITION, 15)]


def chaos(*arguments: str) -> list[str]:
    return ["starling", "chaos", *arguments]


def succeeds() -> bool:
    try:
        with urllib.request.urlopen("http://db.mesh/", timeout=0.2):
            return True
    except OSError:
        return False


def wait_for(success: bool) -> float:
    """The start time of the first request with this result."""
    while True:
        start = time.time()
        if succeeds() == success:
            return start
        time.sleep(0.01)


def begin_delay() -> float:
    """Seconds from the planned start of a partition to the first request that fails."""
    command = chaos(*PARTITION, "--for", f"{PARTITION_SECONDS}s", "--detach", "-o", "json")
    until = datetime.fromisoformat(json.loads(subprocess.run(command, check=True, capture_output=True).stdout)["until"])
    delay = wait_for(False) - (until.timestamp() - PARTITION_SECONDS)
    wait_for(True)
    return delay


def end_delay(fault: list[str], seconds: int) -> float:
    """Seconds from SIGINT to the first request that succeeds."""
    with subprocess.Popen(chaos(*fault, "--for", "1m"), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as command:
        wait_for(False)
        time.sleep(seconds)
        start = time.time()
        command.send_signal(signal.SIGINT)
        return wait_for(True) - start


def main() -> None:
    if os.environ.get("CHAOS_HOST") != "b-1":
        os.execvp("starling", ["starling", "chaos", "exec", "--host", "b-1", os.path.abspath(sys.argv[0])])
    wait_for(True)
    print(f"start of a partition: at most {max(begin_delay() for _ in range(ROUNDS)):.2f} s late")
    for fault, seconds in CASES:
        print(f"Ctrl-C after {seconds} s of {fault[0]}: at most {max(end_delay(fault, seconds) for _ in range(ROUNDS)):.2f} s")


if __name__ == "__main__":
    main()
