"""Redis 8 and PostgreSQL with settings that trust localhost, and nobody else."""

from pathlib import Path

from testnet.installing import install_packages

PREFIX = "/run/redis"
REDIS = f"{PREFIX}/bin/redis-server --save '' --dir /tmp"
REDIS_REFUSAL = "protected mode"
POSTGRES_REFUSAL = "no pg_hba.conf entry"


def install_postgres():
    """Returns the directory of the server's programs."""
    install_packages("postgresql")
    return max(Path("/usr/lib/postgresql").glob("*/bin"))


def add_redis(host, prefix):
    host.run("mkdir", PREFIX)
    host.run("mount", "--bind", prefix, PREFIX)


def create_postgres(host, programs, name="postgres"):
    """Returns the command of a server with the rules that `initdb` writes."""
    directory = f"/run/{name}"
    host.run("install", "-d", "-o", "postgres", directory)

    as_postgres = "/usr/bin/setpriv --reuid=postgres --regid=postgres --clear-groups"
    host.run("sh", "-c", f"cd /; {as_postgres} {programs}/initdb --no-sync --auth=trust {directory}/data")
    return f"{as_postgres} {programs}/postgres -D {directory}/data -k {directory} -c listen_addresses='*' -c dynamic_shared_memory_type=mmap"


def output(host, *command):
    result = host.attempt(*command)
    return result.stdout + result.stderr


def ask_redis(host, address):
    return output(host, f"{PREFIX}/bin/redis-cli", "-h", address, "set", "key", "value")


def ask_postgres(host, address):
    return output(host, "psql", "--host", address, "--username=postgres", "--no-password", "-Atc", "select 'logged in'")
