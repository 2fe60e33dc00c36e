"""The command line of tests/compat/compare, inside a network namespace of its own."""

from __future__ import annotations

import argparse
import contextlib
import fnmatch
import importlib
import os
import pathlib
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import Future, ThreadPoolExecutor

from case import CASES, Case, Client, Found
from proxies import HOSTS, PROGRAMS, Haproxy, Starling, programs
from table import Row, report, rows

sys.path.append(str(pathlib.Path(__file__).parent.parent))
from kit import Kit  # type: ignore[import-not-found]
from places import Places  # type: ignore[import-not-found]
from processes import Processes, Trouble  # type: ignore[import-not-found]

# Most cases wait; more of them at a time would make each other late.
MAX_PARALLEL_CASES = 16
GROUPS = "requests", "responses", "connections", "http2", "instances", "flows", "agents"


def say(words: str) -> None:
    sys.stderr.write(f"{words}\n")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/compat/compare")
    parser.add_argument("cases", nargs="*")
    parser.add_argument("--list", action="store_true")
    parser.add_argument("--keep", type=pathlib.Path)
    return parser.parse_args()


def prepare(work: pathlib.Path) -> None:
    """The namespace gets its addresses, and a copy of /etc/hosts that the run may change."""
    hosts = work / "hosts"
    shutil.copy(HOSTS, hosts)
    for command in (
        ["ip", "link", "set", "lo", "up"],
        *(["ip", "address", "add", f"{address}/32", "dev", "lo"] for address in PROGRAMS),
        ["mount", "--bind", str(hosts), str(HOSTS)],
    ):
        subprocess.run(command, check=True)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def result(run: Future[Found]) -> Found:
    """A failure is a result, too."""
    error = run.exception()
    return {"failure": f"{type(error).__name__} {error}"} if error else run.result()


def compare(case: Case, haproxy: Haproxy, starling: Starling) -> list[Row]:
    """Runs a case directly and through both proxies at once."""
    own = programs(case)
    began = time.monotonic()
    with ThreadPoolExecutor(3) as pool:
        direct = pool.submit(case.run, Client("direct", own[0].address, own))
        through_starling = pool.submit(case.run, starling.client(case))
        client = haproxy.client(case)
        through_haproxy = pool.submit(case.run, client) if client else None
    say(f"{case.name}: {time.monotonic() - began:.1f} s")
    if error := direct.exception():
        raise Trouble(f"{case.name} fails without a proxy, so it compares nothing: {error!r}")
    return rows(case.name, result(direct), result(through_haproxy) if through_haproxy else None, result(through_starling))


def measure(kit: Kit, cases: list[Case]) -> tuple[list[Row], list[str]]:
    """The results, and what the nodes did wrong beside them."""
    haproxy, starling = Haproxy(kit, cases), Starling(kit, cases)
    found = []
    for alone in ("first", "", "last"):
        with ThreadPoolExecutor(1 if alone else MAX_PARALLEL_CASES) as pool:
            for of_case in pool.map(lambda case: compare(case, haproxy, starling), [case for case in cases if case.alone == alone]):
                found += of_case
    return found, starling.close()


def main() -> int:
    options = arguments()
    for group in GROUPS:
        importlib.import_module(f"case_{group}")
    if options.list:
        for case in CASES.values():
            print(f"{case.name:36}{case.about}")
        return 0
    cases = [case for case in CASES.values() if not options.cases or any(fnmatch.fnmatch(case.name, wanted) for wanted in options.cases)]
    if not cases:
        say(f"tests/compat/compare: no case {' '.join(options.cases)}; --list shows all")
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(130))
    work = pathlib.Path(tempfile.mkdtemp(prefix="starling-compare-"))
    work.chmod(0o755)
    processes = Processes(work)
    try:
        prepare(work)
        kit = Kit(pathlib.Path(os.environ["STARLING_BIN"]), work, processes, Places(), (True, True), say)
        found, troubles = measure(kit, cases)
        for words in troubles:
            say(words)
        return 1 if report(found, print) + len(troubles) else 0
    except Trouble as trouble:
        say(f"tests/compat/compare: {trouble}")
        return 1
    finally:
        processes.close()
        if options.keep:
            with contextlib.suppress(shutil.Error):
                shutil.copytree(work, options.keep, dirs_exist_ok=True, ignore=shutil.ignore_patterns("identity", "data", "*.sock", "ca"))
        shutil.rmtree(work, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
