"""Measures the time from a switchover request to the first write on the new primary. All clients see the same switchovers."""

import contextlib
import random
import statistics
import time

import psycopg2
from patroni_cluster import WRITE, Cluster, connect, execute
from testnet import Repeating, until

SWITCHOVERS = 15
WRITE_INTERVAL_SECONDS = 0.05


class Writer:
    """Writes over one session, and reconnects after an error."""

    def __init__(self, host, server, **options):
        self.connect = lambda: connect(host, server, **options)
        self.session = None

    def __call__(self):
        try:
            self.session = self.session or self.connect()
            return execute(self.session, WRITE), time.monotonic()
        except psycopg2.Error:
            self.session = None
            return None, time.monotonic()


def start_haproxy(cluster):
    """Both ports have Starling's default interval, timeout and thresholds. Port 5001 also reacts to failures as Starling does."""
    servers = "\n".join(f"server {host.name} {host.address}:5432 check port 8008" for host in cluster.members)
    cluster.app.write("/run/haproxy.cfg", f"""
        defaults
            mode tcp
            timeout connect 1s
            timeout check 1s
            timeout client 30m
            timeout server 30m
            option httpchk GET /primary
            default-server inter 2s fall 3 rise 2 on-marked-down shutdown-sessions
        listen plain
            bind 127.0.0.1:5000
            {servers}
        listen tuned
            bind 127.0.0.1:5001
            retries 0
            default-server fastinter 250ms downinter 500ms observe layer4 error-limit 3 on-error mark-down
            {servers}\n""")
    cluster.app.start("haproxy", "haproxy", "-f", "/run/haproxy.cfg")


def first_write(client, host, since):
    return until(f"a write reaches {host.name}", lambda: next((at for name, at in client.results if name == host.name and at > since), None))


def test_writes_resume_no_later_than_through_haproxy(mesh):
    cluster = Cluster(mesh, ["PATRONI_POSTGRESQL_LISTEN=0.0.0.0:5432", "PATRONI_RESTAPI_LISTEN=0.0.0.0:8008"])
    start_haproxy(cluster)
    writers = {
        "Starling": Writer(cluster.app, "db.mesh"),
        "HAProxy": Writer(cluster.app, "127.0.0.1", port=5000),
        "HAProxy, tuned": Writer(cluster.app, "127.0.0.1", port=5001),
    }
    delays = {name: [] for name in writers}

    with contextlib.ExitStack() as stack:
        clients = {name: stack.enter_context(Repeating(writer, WRITE_INTERVAL_SECONDS)) for name, writer in writers.items()}

        while len(delays["Starling"]) < SWITCHOVERS:
            old = cluster.settle()
            new = cluster.members[cluster.members.index(old) - 1]
            for client in clients.values():
                first_write(client, old, time.monotonic())

            # Otherwise each switchover would start at the same point of the slowest proxy's check interval.
            time.sleep(random.uniform(0, 2))

            requested = time.monotonic()
            if cluster.switch_over(old, new):
                for name, client in clients.items():
                    delays[name].append(first_write(client, new, requested) - requested)

    print("\n\n| proxy | median, s | fastest, s | slowest, s |\n| --- | ---: | ---: | ---: |")
    for name, seconds in delays.items():
        print(f"| {name} | {statistics.median(seconds):.2f} | {min(seconds):.2f} | {max(seconds):.2f} |")
    for name, seconds in delays.items():
        print(f"{name}:", *(f"{delay:.2f}" for delay in seconds))

    assert statistics.median(delays["Starling"]) <= statistics.median(delays["HAProxy"])
