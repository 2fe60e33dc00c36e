"""Open PostgreSQL transactions while the node agents are replaced."""

from pathlib import Path

import pytest
from cluster import NODES
from load import RESOURCES, agents
from local_trust import assert_mesh_callers_are_remote_clients
from manifests import node_program, pod, service
from mesh import wait
from steps import ROLLOUT, UPGRADE, join

pytestmark = pytest.mark.sequential

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"))
PSQL = f"{PROGRAMS}/psql --username=postgres --quiet --no-align --tuples-only --set=ON_ERROR_STOP=1"
SERVER = f"""echo postgres:x:70:70::/:/bin/sh >/etc/passwd; echo postgres:x:70: >/etc/group
    chmod 755 / /bin /etc; install -d -o postgres /data
    su postgres -c '{PROGRAMS}/initdb --no-sync /data'
    echo host all all all trust >/data/pg_hba.conf
    exec su postgres -c '{PROGRAMS}/postgres -D /data -h 0.0.0.0 -k /data'"""
LOCKS = "select count(*) from pg_locks where locktype = 'advisory'"


def transaction(server):
    """A script that keeps a transaction open until /var/run/commit exists."""
    return f"""{{
        echo "begin; select pg_advisory_xact_lock(pg_backend_pid()); insert into writes values ('before');"
        until [ -e /var/run/commit ]; do sleep 1; done
        echo "insert into writes values ('after'); commit;"
    }} | {PSQL} --host={server}"""


def query(mesh, statement):
    """Bypasses the mesh."""
    return mesh.run(f"kubectl -n shop exec -i db -- {PSQL} --host=127.0.0.1", stdin=statement)


def test_postgres_serves_a_vm(mesh):
    join(mesh)
    labels = {"app": "db"}
    server = node_program("sh", "-ec", SERVER, resources=RESOURCES)
    mesh.apply(pod("db", "shop", "", labels, nodeName="node2", **server), service("db", "shop", labels, tcp=5432))
    mesh.until(f"{PSQL} --host=db.shop.mesh --command='create table writes (moment text)'", seconds=180)


def test_programs_that_trust_localhost_refuse_mesh_callers(mesh):
    assert_mesh_callers_are_remote_clients(mesh, "shop")


def test_transactions_survive_helm_upgrade(mesh):
    """The clients are a VM, a pod on the server's node, and a pod on the other node."""
    mesh["vm1"].start("psql", "sh", "-c", transaction("db.shop.mesh"))
    for node in NODES:
        client = node_program("sh", "-c", transaction("db") + "; sleep 10000", resources=RESOURCES)
        mesh.apply(pod(f"client-{node}", "shop", "", nodeName=node, restartPolicy="Never", **client))
    wait("all sessions hold their locks", lambda: query(mesh, LOCKS) == "3")

    old = agents(mesh)
    mesh.run(f"{UPGRADE} --set nodeAgent.shards=1,nodeAgent.minReadySeconds=1 && {ROLLOUT}")
    wait("the old agents are gone", lambda: old.keys().isdisjoint(agents(mesh)))
    assert query(mesh, LOCKS) == "3"

    mesh.run("touch /var/run/commit")
    for node in NODES:
        mesh.run(f"kubectl -n shop exec client-{node} -- touch /var/run/commit")
    wait("all transactions have committed", lambda: query(mesh, "select count(*) from writes") == "6")

    # Connections that bypass the mesh would also survive.
    for node in NODES:
        mesh.run("""curl -s http://127.0.0.1:4191/metrics | grep '^starling_paused_connections_total{result="resumed"} [1-9]'""", node)
