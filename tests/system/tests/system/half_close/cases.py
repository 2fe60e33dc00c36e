"""CASE PORT MARKER [ADDRESS]: the server of a case, or with an address its client. Both print the length of the request.

The client creates the file MARKER when it has half-closed, and the server's delay begins then. In the case `restart`, the
test creates it to make the client half-close, and the client removes it after the delay.
"""

import socket
import sys
import time
from pathlib import Path

DELAY = 28
REQUEST = b"POST / HTTP/1.1\r\nHost: service\r\nContent-Length: 4\r\n\r\nbody"
HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n"
BODY = b"hello"
CASE = sys.argv[1]
PORT = int(sys.argv[2])
MARKER = Path(sys.argv[3])


def wait_for_marker():
    while not MARKER.exists():
        time.sleep(0.1)


def delay_in(*cases):
    if CASE in cases:
        wait_for_marker()
        time.sleep(DELAY)


def read_request(connection):
    """Returns its length, without the fields that the mesh adds."""
    reader = connection.makefile("rb")
    if CASE not in ("late-head", "late-body"):
        return len(reader.read())

    while reader.readline().strip():
        pass
    assert reader.read(4) == b"body"
    return len(REQUEST)


def serve():
    listener = socket.create_server(("", PORT), backlog=0)
    if CASE == "late-accept":
        with socket.create_connection(("127.0.0.1", PORT)):
            delay_in("late-accept")
            listener.accept()

    connection, _ = listener.accept()
    delay_in("late-read", "late-read-of-closed")
    print(read_request(connection))
    if CASE == "late-read-of-closed":
        return

    delay_in("late-response", "late-head")
    connection.sendall(HEAD)
    delay_in("late-body")
    connection.sendall(BODY)


def agent_reads(connection):
    """Whether the agent empties its socket within a second."""
    port = f":{connection.getsockname()[1]:04X}"
    deadline = time.monotonic() + 1
    while time.monotonic() < deadline:
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
        if all(row[4].endswith(":00000000") for row in rows if row[2].endswith(port)):
            return True
    return False


def fill_path(connection):
    """Sends until the agent stops reading, so that the end of the data waits in its socket. Returns the length."""
    chunk = bytes(32 << 10)
    length = 0
    while agent_reads(connection):
        connection.sendall(chunk)
        length += len(chunk)
    return length


def call(address):
    connection = socket.create_connection((address, PORT), timeout=3 * DELAY)
    connection.sendall(REQUEST)
    print(len(REQUEST) + (fill_path(connection) if CASE.startswith("late-read") else 0))
    if CASE == "restart":
        wait_for_marker()

    connection.shutdown(socket.SHUT_WR)
    MARKER.touch()
    if CASE == "late-read-of-closed":
        return

    if CASE == "restart":
        time.sleep(DELAY)
        MARKER.unlink()

    response = connection.makefile("rb").read()
    assert response.endswith(BODY), response


if len(sys.argv) > 4:
    call(sys.argv[4])
else:
    serve()
