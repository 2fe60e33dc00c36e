"""Incidents in a shop of gunicorn and PostgreSQL. `--capture=no` prints the headlines and the clients' counts."""

import contextlib
import hashlib
import json
import re
import signal
from pathlib import Path

import pytest
from incident_mesh import POSTGRES, REQUESTS_PER_SECOND, Shop
from testnet import Repeating, run, until
from testnet.installing import INSTALL_TIMEOUT, cached


@pytest.fixture(scope="session")
def python():
    requirements = Path(__file__).with_name("incident_requirements.txt")

    def create(directory):
        run("python3", "-m", "venv", directory)
        run(directory / "bin/pip", "install", "--requirement", requirements, timeout=INSTALL_TIMEOUT)

    return cached(f"incidents-{hashlib.sha256(requirements.read_bytes()).hexdigest()[:16]}", create) / "bin/python"


@pytest.fixture(scope="module")
def shop(mesh, python):
    shop = Shop(mesh, python)
    with shop.clients() as load:
        # The usual latencies are known after one whole bucket of the history.
        load.next_results(22 * REQUESTS_PER_SECOND)
    return shop


@contextlib.contextmanager
def slow_queries(shop, seconds, one_of):
    shop.sql(f"UPDATE delay SET seconds = {seconds}, one_of = {one_of}")
    yield
    shop.sql("UPDATE delay SET seconds = 0")


@contextlib.contextmanager
def locked_table(shop):
    shop.mesh["d"].start("lock", POSTGRES / "psql", "-c", "BEGIN; LOCK delay; SELECT pg_sleep(600)", user="postgres")
    yield
    shop.mesh["d"].stop("lock", signal.SIGINT)


@contextlib.contextmanager
def missing_table(shop):
    shop.sql("ALTER TABLE delay RENAME TO gone")
    yield
    shop.sql("ALTER TABLE gone RENAME TO delay")


@contextlib.contextmanager
def stopped_database(shop):
    shop.mesh["d"].stop("postgres", signal.SIGINT)
    yield
    shop.start_database()


@contextlib.contextmanager
def faulty_program(shop, hosts, fault):
    for host in hosts:
        shop.mesh[host].write(f"/run/faults/{fault}", "")
    yield
    for host in hosts:
        shop.mesh[host].path(f"/run/faults/{fault}").unlink()


@contextlib.contextmanager
def dead_host(shop, host):
    shop.mesh[host].crash()
    with shop.mesh[host].disconnected():
        yield
    shop.boot(host)


@contextlib.contextmanager
def document(shop, kind, spec):
    shop.mesh["a"].write("/run/drill.yaml", json.dumps({"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": "drill"}, "spec": spec}))
    shop.starling("apply", "-f", "/run/drill.yaml", "--dir", shop.mesh.ca)
    yield
    shop.starling("delete", kind, "drill", "--dir", shop.mesh.ca)


def quota(shop, service):
    return document(shop, "Quota", {"service": service, "limits": [{"requests": 2, "per": "second"}]})


DENY = {"services": ["orders"], "action": "Deny", "rules": [{"from": [{"service": "front"}]}]}
DELAY = {"services": ["orders"], "delay": {"by": "600ms"}, "for": "10m"}
SLOW_DATABASE = "db .*: its program on host d responds slowly"

# The incident, its arguments, and the headline.
INCIDENTS = {
    "slow database": (slow_queries, [0.7, 1], SLOW_DATABASE),
    "database beyond the timeout": (slow_queries, [3, 3], SLOW_DATABASE),
    "bad instance": (faulty_program, ["c", "errors"], "orders .*: its program on host c "),
    "policy denial": (document, ["AuthorizationPolicy", DENY], "front cannot call orders: .*default/drill"),
    "quota on front": (quota, ["front"], "the ingress loses .* to front: a quota .*default/drill"),
    "quota on orders": (quota, ["orders"], "front loses .* to orders: a quota .*default/drill"),
    "locked table": (locked_table, [], SLOW_DATABASE),
    "missing table": (missing_table, [], "orders .*; the cause is unknown"),
    "slow program": (faulty_program, ["bc", "slow"], "orders .*: its program on hosts b, c responds slowly$"),
    "broken downloads": (faulty_program, ["bc", "cut"], "orders .*: its program on hosts b, c closes connections"),
    "stalled downloads": (faulty_program, ["bc", "stall"], "orders lets .* time out"),
    "injected delay": (document, ["Fault", DELAY], "orders .*: the fault default/drill is injected"),
    "stopped database": (stopped_database, [], "db .*: its program on host d accepts no connections"),
    "dead host of orders": (dead_host, ["c"], "orders .*: host c does not respond"),
    "dead host of the database": (dead_host, ["d"], "db .*: host d does not respond"),
}


def test_plain_ingress_is_shown_as_such(shop):
    row = shop.row("front")
    assert (row["source"], row["ingress"], row["encrypted"]) == ("unknown", True, False)


def test_sdk_records_each_request_as_one_whole_trace(shop):
    spans = {span["context"]["span_id"]: span for span in shop.spans()}

    def depth(span):
        return 1 + (depth(spans[span["parent_id"]]) if span["parent_id"] else 0)

    # A hedged request has two spans at that depth.
    assert len({span["context"]["trace_id"] for span in spans.values() if depth(span) == 3}) == shop.sent


def test_404s_long_polls_streams_and_lost_hedges_stay_green(shop):
    paths = ["/cached/{}"] * 7 + ["/orders/{}", "/missing/{}", "/poll", "/events"]
    before = shop.unsuccessful

    with shop.clients(paths, rate=30) as load, Repeating(shop.headline, 1) as headlines:
        until("requests were hedged", lambda: shop.row("orders")["retries"] >= 3)
        load.next_results(450)

    assert (set(headlines.results), shop.unsuccessful) == ({None}, before)
    assert shop.row("orders")["success"] == 1
    assert shop.row("front")["streams"] > 0


@pytest.mark.parametrize("name", INCIDENTS)
def test_headline_names_the_cause_and_the_counts_agree(shop, name):
    incident, arguments, expected = INCIDENTS[name]
    sent, unsuccessful = shop.sent, shop.unsuccessful

    with shop.clients() as load:
        with incident(shop, *arguments), Repeating(shop.headline, 1) as headlines:
            until("there is a headline", lambda: any(headlines.results))
            headlines.next_results(16)

        # The diagnosis looks back for ten seconds, so the next incident begins after as many healthy ones.
        until("the shop has recovered", lambda: all(call.result() for call in load.next_results(11 * REQUESTS_PER_SECOND)) and not shop.headline())

    print(f"\n{shop.unsuccessful - unsuccessful} of {shop.sent - sent} requests were unsuccessful", *dict.fromkeys(headlines.results), sep="\n  ")

    # The first headlines may lack details, but must not blame another service.
    first = next(index for index, headline in enumerate(headlines.results) if headline)
    for headline in headlines.results[first:]:
        assert headline, "the headline turned green"
        assert headline.split()[0] == expected.split()[0] or headline.endswith("the cause is unknown")
    for headline in headlines.results[-5:]:
        assert re.match(expected, headline)
