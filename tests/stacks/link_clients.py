"""HTTP clients for the servers of link_programs.py. Each request has an ID, which the programs log."""

import contextlib
import http.client
import itertools
import json
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import web
from testnet import MAX_WAIT_SECONDS, Repeating

REQUESTS_PER_SECOND = 20


@dataclass
class Call:
    id: str
    method: str
    status: int | None  # None: no complete response.
    body: str
    seconds: float
    headers: http.client.HTTPMessage | None = field(default=None, repr=False)

    def received(self, header):
        assert self.status == 200, self
        return json.loads(self.body)[header]

    @property
    def program(self):
        """Such as `west/a`."""
        return self.received("program")

    @property
    def site(self):
        return self.program.split("/")[0]

    @property
    def error(self):
        return self.status, self.headers and self.headers["starling-error"]


@contextlib.contextmanager
def connect(host, server):
    with host.network(), contextlib.closing(http.client.HTTPConnection(server, timeout=MAX_WAIT_SECONDS)) as connection:
        yield connection


def send(connection, path="/", method="GET", headers=None):
    request_id = uuid.uuid4().hex
    start = time.monotonic()
    response = None
    try:
        connection.request(method, path, b"order" if method == "POST" else None, {"x-id": request_id, **(headers or {})})
        response = connection.getresponse()
        return Call(request_id, method, response.status, response.read().decode(), time.monotonic() - start, response.headers)
    except web.ERRORS as error:
        return Call(request_id, method, None, f"{error!r} {'during' if response else 'before'} the response", time.monotonic() - start)


def call(host, service, path="/", method="GET", headers=None):
    with connect(host, f"{service}.mesh") as connection:
        return send(connection, path, method, headers)


class Load:
    """Sends requests at a fixed rate, however long they take. `calls` has the results after the context."""

    def __init__(self, host, service, path="/work", methods=("GET", "POST")):
        self.methods = methods
        upcoming = itertools.cycle(methods)
        self.executor = ThreadPoolExecutor(200)
        self.sender = Repeating(lambda: self.executor.submit(call, host, service, path, next(upcoming)), 1 / REQUESTS_PER_SECOND)

    def __enter__(self):
        self.sender.__enter__()
        self.run_for(1)
        return self

    def __exit__(self, *_):
        with self.executor:
            self.sender.__exit__()
        self.calls = [future.result() for future in self.sender.results]

    def run_for(self, seconds):
        self.sender.next_results(seconds * REQUESTS_PER_SECOND)

    def wait_for_gets(self):
        """Waits until the GET requests that were sent so far have ended."""
        for future, method in zip(list(self.sender.results), itertools.cycle(self.methods)):
            if method == "GET":
                future.result()

    def slowest(self, method):
        return max(call.seconds for call in self.calls if call.method == method)

    def failures(self, method=None):
        return [call for call in self.calls if call.status != 200 and method in (None, call.method)]
