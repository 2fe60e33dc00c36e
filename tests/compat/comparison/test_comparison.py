"""Sends the same requests directly, through HAProxy and through Starling, which must not be worse than the direct connection."""

import importlib
import resource
import shutil
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
from case import CASES, Case, Client, Found
from proxies import HOSTS, PROGRAMS, Haproxy, Starling, programs
from table import Row, problems, rows, table
from testnet import Host, replaced_file

# Most cases wait; more of them at a time would make each other late.
MAX_PARALLEL_CASES = 16

for group in ("requests", "responses", "connections", "http2", "instances", "flows", "agents"):
    importlib.import_module(f"case_{group}")


def result(run: Future[Found]) -> Found:
    """A failure is a result, too."""
    error = run.exception()
    return {"failure": f"{type(error).__name__} {error}"} if error else run.result()


def compare(case: Case, haproxy: Haproxy, starling: Starling) -> list[Row]:
    """Runs a case directly and through both proxies at once."""
    own = programs(case)
    with ThreadPoolExecutor(3) as pool:
        direct = pool.submit(case.run, Client("direct", own[0].address, own))
        through_starling = pool.submit(case.run, starling.client(case))
        client = haproxy.client(case)
        through_haproxy = pool.submit(case.run, client) if client else None

    assert not direct.exception(), f"{case.name} fails without a proxy, so it compares nothing"
    return rows(case.name, result(direct), result(through_haproxy) if through_haproxy else None, result(through_starling))


@pytest.fixture(scope="module")
def kit(open_kit, tmp_path_factory):
    """In a network of its own, with a copy of /etc/hosts that the cases may change."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    logs = tmp_path_factory.mktemp("comparison")
    with Host("a", logs) as host, host.network(), replaced_file(HOSTS, shutil.copy(HOSTS, logs)), open_kit(logs) as kit:
        host.ip(*(f"address add {address}/32 dev lo" for address in PROGRAMS))
        yield kit


@pytest.fixture(scope="module")
def comparisons(kit, selected_parameters):
    cases = [CASES[parameters["name"]] for parameters in selected_parameters]
    haproxy = Haproxy(kit, cases)
    starling = Starling(kit, cases)

    comparisons = {}
    for alone in ("first", "", "last"):
        with ThreadPoolExecutor(1 if alone else MAX_PARALLEL_CASES) as pool:
            comparisons |= {case.name: pool.submit(compare, case, haproxy, starling) for case in cases if case.alone == alone}
    yield comparisons

    print("", *table([row for comparison in comparisons.values() if not comparison.exception() for row in comparison.result()]), sep="\n")
    assert starling.close() == [], "a node has panicked or exited"


@pytest.mark.parametrize("name", CASES)
def test_mesh_is_no_worse(comparisons, name):
    found = problems(comparisons[name].result())
    assert not found, "\n".join([CASES[name].about, *found])
