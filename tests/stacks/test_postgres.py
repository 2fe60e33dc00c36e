import contextlib
import select
import signal
import time

import psycopg2
import pytest
import web
from etcd_cluster import etcdctl, start_etcd
from patroni_cluster import HOST_NAME, WRITE, Cluster, connect, execute, query
from testnet import CommandFailed, Repeating, until

# The window in docs/guides/databases.md, with the default health check settings.
DEMOTION_WINDOW_SECONDS = 6
OUTAGE_SECONDS = 10


@pytest.fixture(scope="module")
def cluster(mesh):
    return Cluster(mesh)


@pytest.fixture(autouse=True)
def primary(cluster):
    """The primary at the start of a test. Until the cluster has recovered, new connections to db.mesh must avoid replicas."""
    last_writable = {}

    def probe():
        started = time.monotonic()
        try:
            name, is_replica = query(cluster.app, "db.mesh", f"select json_build_array({HOST_NAME}, pg_is_in_recovery())")
        except psycopg2.DatabaseError:
            return None

        if is_replica:
            was_just_demoted = started < last_writable.get(name, 0) + DEMOTION_WINDOW_SECONDS
            is_being_promoted = name in [host.name for host in cluster.having("primary")]
            assert was_just_demoted or is_being_promoted, f"db.mesh reached the replica {name}"
        else:
            last_writable[name] = time.monotonic()
        return name

    first = cluster.settle()
    with Repeating(probe, interval=0.1) as probes:
        until("a probe reaches the primary", lambda: first.name in probes.next_results(1))
        yield first

        last = cluster.settle()
        until("a probe reaches the primary", lambda: last.name in probes.next_results(1))


def open_pool(cluster, primary):
    pool = [connect(cluster.app, "db.mesh") for _ in range(5)]
    assert {execute(session, WRITE) for session in pool} == {primary.name}
    return pool


def assert_closed(sessions):
    """Idle sessions must end without sending anything."""
    until("the sessions have ended", lambda: len(select.select(sessions, [], [], 0)[0]) == len(sessions))
    for session in sessions:
        with pytest.raises(psycopg2.DatabaseError):
            execute(session, "select 1")


def wait_for_failover(cluster, old):
    until("another member accepts writes", lambda: query(cluster.app, "db.mesh", WRITE) != old.name, psycopg2.DatabaseError)


def test_writes_reach_the_primary_and_reads_the_replicas(cluster, primary):
    assert {query(cluster.app, "db.mesh", WRITE) for _ in range(20)} == {primary.name}

    readers = set()

    def read():
        readers.update(query(cluster.app, "db-read.mesh", f"select {HOST_NAME}") for _ in range(20))
        return len(readers) >= 2

    until("reads have reached two members", read)
    assert primary.name not in readers


def test_instance_name_reaches_that_member_in_any_role(cluster):
    for host in cluster.members:
        assert query(cluster.app, f"{host.name}.db.default.mesh", f"select {HOST_NAME}") == host.name


def test_application_may_not_call_patroni(cluster, primary):
    for server in "db.mesh", f"{primary.name}.db.default.mesh":
        assert web.request(cluster.app, f"http://{server}:8008/config")[0] == 403


def test_password_is_required_even_if_postgres_trusts_localhost(cluster):
    for host in cluster.members:
        rules = host.path("/var/lib/postgresql/db/pg_hba.conf")
        rules.write_text("host all all 127.0.0.1/32 trust\n" + rules.read_text())
        query(host, "127.0.0.1", "select pg_reload_conf()")
        until("localhost is trusted", lambda host=host: query(host, "127.0.0.1", "select 1", password="wrong"), psycopg2.OperationalError)

    for server in "db.mesh", "db-read.mesh", "a.db.default.mesh":
        with pytest.raises(psycopg2.OperationalError, match="password authentication failed"):
            connect(cluster.app, server, password="wrong")


def test_switchover_ends_pooled_sessions_and_the_next_write_succeeds(mesh, cluster, primary):
    pool = open_pool(cluster, primary)
    reader = connect(cluster.app, "db-read.mesh")
    successor = mesh[execute(reader, f"select {HOST_NAME}")]

    until("Patroni accepts the switchover", lambda: cluster.switch_over(primary, successor))
    until("the successor is promoted", lambda: query(successor, "127.0.0.1", "select not pg_is_in_recovery()"))

    assert query(cluster.app, "db.mesh", WRITE) == successor.name
    assert_closed([*pool, reader])


@pytest.mark.parametrize("side", ["client", "primary"])
def test_open_transaction_survives_a_short_outage(cluster, primary, side):
    with contextlib.closing(connect(cluster.app, "db.mesh")) as session:
        before = execute(session, "select count(*) from writes")
        execute(session, "begin")
        execute(session, WRITE)

        # One session is idle during the outage, and another one has a statement in flight.
        busy = connect(cluster.app, "db.mesh")
        with contextlib.closing(busy), Repeating(lambda: execute(busy, "select 1"), interval=0.1) as statements:
            with (cluster.app if side == "client" else primary).disconnected():
                time.sleep(OUTAGE_SECONDS)
            statements.next_results(3)

        execute(session, WRITE)
        execute(session, "commit")
        assert execute(session, "select count(*) from writes") == before + 2


def test_restart_of_each_agent_keeps_the_primary(cluster, primary):
    for host in [*cluster.members, cluster.app]:
        host.stop("agent")
        host.start_agent()

        assert cluster.settle() is primary
        assert query(cluster.app, "db.mesh", WRITE) == primary.name


def test_crash_of_the_primary_moves_writes(cluster, primary):
    pool = open_pool(cluster, primary)

    primary.crash()
    wait_for_failover(cluster, primary)
    assert_closed(pool)

    primary.start_agent()
    start_etcd(primary)
    cluster.start_patroni(primary)


def test_cut_cable_ends_sessions_once_there_is_a_new_primary(cluster, primary):
    # The default grace period would end the sessions at about the same time as the failover.
    for host in cluster.app, primary:
        host.write("/etc/starling/conf.d/grace.toml", 'mesh.outage_grace = "10m"')
        host.stop("agent", signal.SIGKILL)
        host.start_agent()

    assert cluster.settle() is primary
    pool = open_pool(cluster, primary)

    with primary.disconnected():
        wait_for_failover(cluster, primary)
        assert_closed(pool)

        # With its stale view, Patroni 3.0.2 may overwrite the new leader's lock (patroni/patroni#2689).
        primary.stop("patroni", signal.SIGKILL)

    until("its etcd member has caught up", lambda: etcdctl(primary, "127.0.0.1", "put", "back", "yes"), CommandFailed)
    cluster.start_patroni(primary)


def test_primary_without_patroni_loses_its_sessions(cluster, primary):
    pool = open_pool(cluster, primary)

    primary.stop("patroni", signal.SIGKILL)
    assert_closed(pool)
    assert query(primary, "127.0.0.1", "select pg_is_in_recovery()") is False
    with pytest.raises(psycopg2.OperationalError):
        connect(cluster.app, "db.mesh")

    cluster.start_patroni(primary)
