"""A host's agent is taken over while it exchanges streams and requests with a host of this or the previous release."""

import http.client
import itertools
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import web
from mesh import STARLING, Mesh
from testnet import MAX_WAIT_SECONDS, until
from testnet.releases import PREVIOUS, released

# GET sends a token every 50 ms. POST prints its path.
PROGRAM = r"""
import http.server, os, time
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.send_response(200); self.send_header("Transfer-Encoding", "chunked"); self.end_headers()
        while True: self.wfile.write(b"1\r\nx\r\n"); time.sleep(0.05)
    def do_POST(self):
        os.write(1, f"ran {self.path}\n".encode())
        self.send_response(200); self.send_header("Content-Length", "0"); self.end_headers()
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer.request_queue_size = 64
http.server.ThreadingHTTPServer(("127.0.0.1", 8080), Handler).serve_forever()
"""
POST_INTERVAL = 0.05
# As in a large mesh, whose catalog takes long to load.
START_DELAY = 3


@pytest.fixture(params=["current", PREVIOUS])
def mesh(request, tmp_path):
    binary = STARLING if request.param == "current" else released(request.param)

    with Mesh(tmp_path, ca_binary=binary) as mesh:
        for host in mesh.add("peer", ["peer"], binary=binary), mesh.add("own", ["own"]):
            host.write("/etc/starling/conf.d/service.toml", f'[[service]]\nname = "{host.name}"\naddress = "127.0.0.1:8080"\nport = 80')
            host.start("program", sys.executable, "-c", PROGRAM)
            host.start_agent()

        for caller, server in itertools.permutations(mesh.hosts.values()):
            until("the program responds", lambda caller=caller, server=server: post(caller, server, "first") == 200, web.ERRORS)
        yield mesh


def post(caller, server, name):
    return web.request(caller, f"http://{server.name}.mesh/{name}", "POST")[0]


def keep_posting(caller, server, is_done):
    """Returns the duration of each request."""
    durations = []
    while not is_done.wait(POST_INTERVAL):
        began = time.monotonic()
        assert post(caller, server, len(durations)) == 200
        durations.append(time.monotonic() - began)
    return durations


def keep_reading(caller, server, is_open, is_done):
    """Returns the longest pause."""
    with caller.network():
        connection = http.client.HTTPConnection(f"{server.name}.mesh", timeout=MAX_WAIT_SECONDS)
        connection.request("GET", "/")
    with connection.getresponse() as response:
        is_open.wait(MAX_WAIT_SECONDS)
        pauses = []
        while not is_done.is_set():
            began = time.monotonic()
            assert response.read(1) == b"x"
            pauses.append(time.monotonic() - began)
    connection.close()
    return max(pauses)


def take_over(host, previous, name, delay):
    successor = host.start(name, "starling", "agent", "--take-over")
    while successor.poll() is None and "the next process takes over" not in host.log(previous):
        time.sleep(0.001)

    successor.send_signal(signal.SIGSTOP)
    time.sleep(delay)
    successor.send_signal(signal.SIGCONT)
    until(f"{name} is ready", lambda: " ready " in host.log(name))


def test_streams_and_requests_continue_in_both_directions(mesh):
    own = mesh["own"]
    directions = list(itertools.permutations(mesh.hosts.values()))
    is_open = threading.Barrier(len(directions) + 1)
    is_done = threading.Event()

    with ThreadPoolExecutor(4) as executor:
        streams = [executor.submit(keep_reading, *direction, is_open, is_done) for direction in directions]
        posts = [executor.submit(keep_posting, *direction, is_done) for direction in directions]
        try:
            is_open.wait(MAX_WAIT_SECONDS)
            take_over(own, "agent", "second", START_DELAY)
            take_over(own, "second", "third", 0)
            # It has no stream, and exits after the time for stragglers.
            assert own.programs["second"].wait(MAX_WAIT_SECONDS) == 0
            assert own.programs["agent"].poll() is None
        finally:
            is_done.set()

    for (caller, server), stream, requests in zip(directions, streams, posts, strict=True):
        durations = requests.result()
        print(f"{caller.name}: slowest of {len(durations)} POSTs {max(durations):.3f} s, longest pause of the stream {stream.result():.3f} s")
        runs = [line for line in server.log("program").splitlines() if line.startswith("ran") and "first" not in line]
        assert runs == [f"ran /{number}" for number in range(len(durations))]

    assert own.programs["agent"].wait(MAX_WAIT_SECONDS) == 0
    assert "clone" not in mesh["peer"].log() + mesh["peer"].attempt("starling", "check").stdout
