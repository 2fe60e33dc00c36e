"""A rolling upgrade of the package under a RabbitMQ cluster on all hosts, and PostgreSQL on host a."""

import hashlib
import itertools

import pytest
from installation import change_release, install, join, paused_connections
from testnet import MAX_WAIT_SECONDS, ROOT, CommandFailed, run, until
from testnet.rabbitmq import configure_broker, is_one_cluster
from testnet.releases import COMMITS, PREVIOUS

pytestmark = pytest.mark.sequential

PROGRAMS = ["postgresql", "rabbitmq-server"]
DB = '[[service]]\nname = "db"\naddress = "127.0.0.1:5432"\nsource_address = "per-node"\nprotocol = "tcp"\n'
URL = "postgresql://postgres@db.mesh/postgres?sslmode=disable"
PSQL = ["psql", "--quiet", "--no-align", "--tuples-only", "--set=ON_ERROR_STOP=1"]
# With 1 KiB each, they exceed all buffers between the server and pg_dump.
ROWS = 100_000


def query(server, statement):
    """Bypasses the mesh."""
    return server.run(*PSQL, "--command", statement, user="postgres").strip()


def digest(lines):
    """Leaves out the random key of each dump."""
    return hashlib.sha256("".join(line for line in lines if not line.startswith(("\\restrict", "\\unrestrict"))).encode()).hexdigest()


@pytest.fixture(scope="module")
def machines(network, packages, starling):
    released_example = run("git", "show", f"{COMMITS[PREVIOUS]}:examples/clusters/rabbitmq/rabbit.toml", cwd=ROOT)
    machines = [network.add(name, programs=PROGRAMS) for name in "abc"]
    for machine in machines:
        install(machine, packages.previous)
        machine.write("/etc/starling/conf.d/rabbit.toml", released_example)
        join(starling, machine, network, ["db", "rabbit"], DB if machine.name == "a" else "")
    return machines


def test_databases_start(machines):
    server = machines[0]
    server.shell("sed -i '$a host all all all trust' /etc/postgresql/*/main/pg_hba.conf && systemctl start postgresql")
    query(server, f"create table filler as select n, repeat(md5(n::text), 32) from generate_series(1, {ROWS}) n; create table writes (moment text)")

    for machine in machines:
        configure_broker(machine)
        machine.shell("systemctl daemon-reload && systemctl stop epmd.socket epmd && systemctl start rabbitmq-server")
    assert is_one_cluster(machines)

    for machine in machines:
        until(f"{machine.name} reaches PostgreSQL", lambda machine=machine: machine.run(*PSQL, URL, "--command=select 1"), CommandFailed)


def test_transactions_and_a_dump_survive_the_upgrade_of_every_host(machines, packages):
    server = machines[0]
    expected = digest(server.run("pg_dump", user="postgres").splitlines(keepends=True))
    dump = machines[1].spawn("timeout", "15m", "pg_dump", URL)

    sessions = [machine.spawn(*PSQL, URL) for machine in machines]
    for number, session in enumerate(sessions):
        print(f"begin; select pg_advisory_xact_lock({number}); insert into writes values ('before');", file=session.stdin, flush=True)
    locks = "select count(*) from pg_locks where locktype = 'advisory'"
    until("all sessions hold their locks", lambda: query(server, locks) == "3")

    dumped = []
    for machine in machines:
        dumped += itertools.islice(dump.stdout, ROWS // 10)
        change_release(machine, packages.current)
        machine.shell("starling check --wait --timeout 60s")
        until(f"{machine.name} has resumed connections", lambda machine=machine: paused_connections(machine, "resumed"))

    assert query(server, "select count(*) from pg_stat_progress_copy") == "1", "the server is no longer sending the dump"
    assert digest([*dumped, *dump.stdout]) == expected
    assert dump.wait() == 0

    assert query(server, locks) == "3"
    for session in sessions:
        session.communicate("insert into writes values ('after'); commit;", timeout=MAX_WAIT_SECONDS)
        assert session.returncode == 0
    assert query(server, "select count(*) from writes") == "6"


def test_upgrade_has_caused_no_partition_and_no_reset(machines):
    assert is_one_cluster(machines)
    for machine in machines:
        assert paused_connections(machine, "reset") == 0


def test_broker_that_stops_with_its_agent_rejoins(machines):
    """As at a reboot, systemd orders the two units."""
    machines[1].shell("systemctl stop starling rabbitmq-server && systemctl start starling rabbitmq-server")
    assert is_one_cluster(machines)
