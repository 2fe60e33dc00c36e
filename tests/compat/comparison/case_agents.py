"""Cases in which a proxy itself is reloaded, stopped or measured. They run alone."""

from __future__ import annotations

import threading
import time

from case import Client, Found, Program, case, happens, responding
from http1 import Ended, Peer, chunk, request, response

MAX_MIB = 10


def sink(_program: Program, peer: Peer) -> None:
    """Responds to a request at once, and reads its body."""
    peer.head()
    peer.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunk(b"."))
    while True:
        peer.unread = b""
        peer.more()


@case(sink, alone="first")
def memory_of_open_streams(client: Client) -> Found:
    """50 open requests whose clients send single bytes, beside large uploads: memory above 10 MiB"""
    if not client.control:
        return {"MiB": 0}

    def post(length: int) -> Peer:
        peer = client.connect()
        peer.send(request("POST", fields=[("Content-Length", str(length))]))
        peer.until(b"\r\n.\r\n")
        return peer

    slow, bulk = [post(1_000) for _ in range(50)], [post(1 << 30)]
    before = client.control.memory_mib()
    for _ in range(20):
        for number, peer in enumerate(slow):
            peer.send("x")
            # Each byte arrives by itself.
            time.sleep(0.002)
            bulk[number % len(bulk)].send(bytes(65_536))
            time.sleep(0.002)
    time.sleep(1)
    grown = client.control.memory_mib() - before
    for peer in (*slow, *bulk):
        peer.reset()
    return {"MiB": round(grown) if grown > MAX_MIB else 0}


@case(
    responding(lambda _program, _message: response(200, b"old")),
    responding(lambda _program, _message: response(200, b"new")),
    protocol="ingress",
    alone="last",
)
def route_after_reload(client: Client) -> Found:
    """A route leads to another service after a reload, also for clients that keep their connection"""
    with client.connect() as peer:
        peer.send(request())
        peer.response()
        if not client.control:
            return {"kept connection": "new"}
        client.control.move("route-after-reload")
        happens(lambda: client.call().body == b"new", 10)
        time.sleep(1)
        for _ in range(2):
            # A connection that was closed is opened again, as every client does.
            try:
                peer.send(request())
                body = peer.response().body.decode()
            except (Ended, OSError):
                body = client.call().body.decode()
        return {"kept connection": body}


def leaving(_program: Program, peer: Peer) -> None:
    """Serves one request per connection; /busy takes 8 s."""
    got = peer.request()
    time.sleep(8 if got.target == "/busy" else 0)
    peer.send(response(fields=[("Connection", "close")]))


@case(leaving, alone="last")
def attempts_while_a_host_stops(client: Client) -> Found:
    """A program takes no more connections, and the proxy of its host is stopping: attempts a second for one GET, above 25"""
    if not client.control:
        return {"attempts a second": 0}
    client.status()
    busy = threading.Thread(target=client.status, args=("GET", "/busy"), kwargs={"timeout_s": 15})
    busy.start()
    time.sleep(0.5)
    client.program.stop()
    client.control.stop_serving()
    time.sleep(1)
    before, began = client.control.attempts("attempts-while-a-host-stops"), time.monotonic()
    client.status(timeout_s=8)
    rate = (client.control.attempts("attempts-while-a-host-stops") - before) / max(1.0, time.monotonic() - began)
    busy.join()
    return {"attempts a second": round(rate) if rate > 25 else 0}
