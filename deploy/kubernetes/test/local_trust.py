"""Pods with Redis 8 and PostgreSQL, whose default settings trust localhost and nobody else."""

from pathlib import Path

from manifests import account, node_program, pod, service
from mesh import Mesh
from testnet.redis8 import install_redis

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"))
POSTGRES_SERVER = f"""echo postgres:x:70:70::/:/bin/sh >/etc/passwd; echo postgres:x:70: >/etc/group
    chmod 755 / /bin /etc; install -d -o postgres /data
    su postgres -c '{POSTGRES}/initdb --no-sync --auth=trust /data'
    exec su postgres -c '{POSTGRES}/postgres -D /data -h 0.0.0.0 -k /data'"""


def assert_mesh_callers_are_remote_clients(mesh: Mesh, namespace: str) -> None:
    prefix = install_redis()
    redis = node_program("/redis/bin/redis-server", "--save", "", ports=[{"containerPort": 6379}])
    redis["containers"][0]["volumeMounts"].append({"name": "redis", "mountPath": "/redis", "readOnly": True})
    redis["volumes"].append({"name": "redis", "hostPath": {"path": str(prefix)}})
    postgres = node_program("sh", "-ec", POSTGRES_SERVER, ports=[{"containerPort": 5432}])

    for name, spec, port in ("local-redis", redis, 6379), ("local-postgres", postgres, 5432):
        labels = {"app": name}
        mesh.apply(account(name, namespace), service(name, namespace, labels, tcp=port), pod(name, namespace, "", labels, serviceAccountName=name, **spec))

    ask_redis = f"{prefix}/bin/redis-cli -h local-redis.{namespace}.mesh set key value"
    ask_postgres = f"{POSTGRES}/psql --username=postgres --no-password --host=local-postgres.{namespace}.mesh --command=select"
    for command, refusal in (ask_redis, "protected mode"), (ask_postgres, "no pg_hba.conf entry"):
        mesh.until(f"({command} 2>&1 || :) | grep '{refusal}'", seconds=180)

    mesh.run(f"kubectl -n {namespace} exec local-redis -c main -- /redis/bin/redis-cli set key value | grep OK")
    mesh.run(f"kubectl -n {namespace} exec local-postgres -c main -- {POSTGRES}/psql --username=postgres --host=127.0.0.1 --command=select")
    mesh.run(f"kubectl -n {namespace} delete pod,service local-redis local-postgres")
