"""An application of the test: an HTTP service, a TCP database or a client. It records each call and each write in the journal."""

import argparse
import contextlib
import http.client
import http.server
import itertools
import json
import os
import random
import signal
import socket
import socketserver
import threading
import time
import uuid
from pathlib import Path

SHARED = Path("/run/shared")
IS_HTTP_STORE = (SHARED / "database-protocol").read_text() == "http"
# Longer than the longest restart and `mesh.outage_grace`. It only ends a call that hangs.
CALL_TIMEOUT = 90
CALL_INTERVAL = 0.3
PAUSE_SECONDS = 1.5
LONG_POLL_SECONDS = 6
# After SIGTERM, new requests are still served for this time, while the agent learns of the stop.
STOP_DELAY = 1

parser = argparse.ArgumentParser()
parser.add_argument("service")
parser.add_argument("--host", required=True)
parser.add_argument("--port", type=int, required=True)
parser.add_argument("--version", default="")
parser.add_argument("--is-broken", action="store_true", help="respond with 500")
parser.add_argument("--warm-up", type=int, default=0, help="seconds until the first start can serve")
parser.add_argument("--binds-early", action="store_true", help="respond with 503 during the warm-up")
parser.add_argument("--database", help="the name by which this client calls the database")
parser.add_argument("--polls", action="store_true", help="hold a long poll")
parser.add_argument("--calls-linked-mesh", action="store_true")
options = parser.parse_args()

journal = (SHARED / "journal.jsonl").open("ab", buffering=0)
is_warm = threading.Event()
is_stopping = threading.Event()
open_requests = set()


def record(**fields):
    journal.write(f"{json.dumps(fields)}\n".encode())


@contextlib.contextmanager
def recorded_call(service, kind):
    call = {"id": uuid.uuid4().hex, "host": options.host, "caller": options.service, "service": service, "kind": kind, "start": time.monotonic()}
    try:
        yield call
    except (OSError, ValueError, http.client.HTTPException) as error:
        call["error"] = f"{type(error).__name__}: {error}"
    record(**call, end=time.monotonic())


def request(service, kind):
    if service == "orders":
        service = (SHARED / "orders-name").read_text().strip()

    with recorded_call(service, kind) as call, contextlib.closing(http.client.HTTPConnection(f"{service}.mesh", timeout=CALL_TIMEOUT)) as connection:
        connection.request("POST" if kind == "post" else "GET", f"/{kind}", headers={"Call-Id": call["id"]})
        response = connection.getresponse()
        call["server"] = response.getheader("Served-By", "")
        call["version"] = response.getheader("Version", "")

        body = response.read().decode()
        if response.status != 200 or body != "begin end":
            call["error"] = f"{response.status} {body}"


def connect_to_database(name):
    if IS_HTTP_STORE:
        return http.client.HTTPConnection(name, 5432, timeout=CALL_TIMEOUT)
    with socket.create_connection((name, 5432), CALL_TIMEOUT) as connection:
        return connection.makefile("rw", buffering=1)


def write(connection, call):
    if IS_HTTP_STORE:
        connection.request("POST", "/", headers={"Call-Id": call["id"]})
        response = connection.getresponse()
        body = response.read().decode()
        if response.status != 200:
            raise ConnectionError(f"{response.status} {body}")
        call["server"] = response.getheader("Served-By")
        return

    connection.write(f"{call['id']}\n")
    connection.flush()
    if not (line := connection.readline()):
        raise ConnectionError("closed without a response")
    call["server"] = line.strip()


def write_once():
    with recorded_call("db", "write") as call, contextlib.closing(connect_to_database(options.database)) as connection:
        write(connection, call)


def hold_connection(service, name):
    connection = None
    while True:
        with recorded_call(service, "held") as call:
            connection = connection or connect_to_database(name)
            write(connection, call)

        if connection and "error" in call:
            with contextlib.suppress(OSError):
                connection.close()
            connection = None
        time.sleep(1)


def hold_long_poll():
    while True:
        request("orders", "poll")
        time.sleep(1)


def in_background(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def send_calls():
    """Calls do not wait for each other, so one that hangs does not lower the load."""
    for call in itertools.cycle([(request, "orders", "get"), (request, "web", "post"), (request, "orders", "post"), (write_once,)]):
        in_background(*call)
        if random.random() < 0.02:
            in_background(request, "orders", "pause")
        time.sleep(random.uniform(0.5, 1.5) * CALL_INTERVAL)


def call_linked_mesh():
    in_background(hold_connection, "ledger.default-at-west", "ledger.default-at-west.mesh")
    for kind in itertools.cycle(["get", "post"]):
        in_background(request, "stock.default-at-west", kind)
        time.sleep(random.uniform(1, 2) * CALL_INTERVAL)


class Service(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        open_requests.add(self)
        try:
            with contextlib.suppress(ConnectionError):
                self.respond()
        finally:
            open_requests.remove(self)

    def do_POST(self):
        record(run=self.headers["Call-Id"], service=options.service, server=options.host)
        self.do_GET()

    def respond(self):
        if options.service == "web":
            time.sleep(random.uniform(0.1, 1))
            request("orders", "post")
        if self.path == "/poll":
            time.sleep(LONG_POLL_SECONDS)

        status = 500 if options.is_broken else 200
        self.send_response(status if is_warm.is_set() else 503)
        self.send_header("Served-By", options.host)
        self.send_header("Version", options.version)
        self.send_header("Transfer-Encoding", "chunked")
        if is_stopping.is_set():
            self.send_header("Connection", "close")
        self.end_headers()

        self.wfile.write(b"6\r\nbegin \r\n")
        if self.path == "/pause":
            time.sleep(PAUSE_SECONDS)
        self.wfile.write(b"3\r\nend\r\n0\r\n\r\n")

    def log_message(self, *_):
        pass


class Database(socketserver.StreamRequestHandler):
    def handle(self):
        with contextlib.suppress(ConnectionError):
            for line in self.rfile:
                record(run=line.decode().strip(), service=options.service, server=options.host)
                self.wfile.write(f"{options.host}\n".encode())


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 256


def warm_up():
    """Only the first start of a container is slow."""
    marker = Path("/is-warm")
    if options.warm_up and not marker.exists():
        marker.touch()
        time.sleep(options.warm_up)
    is_warm.set()


def main():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    in_background(warm_up)
    if not options.binds_early:
        is_warm.wait()

    server = Server(("0.0.0.0", options.port), Database if options.service in ("db", "ledger") and not IS_HTTP_STORE else Service)
    in_background(server.serve_forever)
    if options.database:
        in_background(send_calls)
        in_background(hold_connection, "db", options.database)
    if options.calls_linked_mesh:
        in_background(call_linked_mesh)
    if options.polls:
        in_background(hold_long_poll)

    signal.sigwait({signal.SIGTERM})
    is_stopping.set()
    time.sleep(STOP_DELAY)
    while open_requests:
        time.sleep(0.05)
    os._exit(0)


main()
