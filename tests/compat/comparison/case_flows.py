"""Cases: TCP connections and UDP datagrams of any protocol."""

from __future__ import annotations

import contextlib
import selectors
import socket
import time

from case import Client, Found, Program, case, tried
from http1 import Address, Ended, Peer

# More than the streams that one connection between two nodes has (1,024).
CONNECTIONS = 1_060
# More than the flows that node a may keep.
QUERIES = 300


def echo(_program: Program, peer: Peer) -> None:
    while True:
        peer.more()
        peer.send(peer.take(len(peer.unread)))


def echoed(peer: Peer) -> str:
    return tried(lambda: peer.take(1).decode())


@case(echo, protocol="tcp", alone="first")
def many_tcp_connections(client: Client) -> Found:
    """1,060 open connections, each of which gets a response"""
    late = 0
    with contextlib.ExitStack() as connections:
        for _ in range(CONNECTIONS):
            peer = connections.enter_context(client.connect(2))
            peer.send("x")
            late += echoed(peer) != "x"
            if late == 5:
                break
    return {"no response in 2 s": late}


def sum_up(_program: Program, peer: Peer) -> None:
    """Greets, reads everything, and returns its length."""
    peer.send("ready\n")
    peer.send(str(len(peer.rest())))


@case(sum_up, protocol="tcp")
def half_closed_tcp(client: Client) -> Found:
    """The program speaks first; the client ends its side, and gets the response"""
    with client.connect() as peer:
        greeting = tried(lambda: peer.until(b"\n").decode().strip())
        peer.send(b"x" * 500_000)
        peer.end_sending()
        return {"greeting": greeting, "response": tried(lambda: peer.rest().decode())}


def resets(_program: Program, peer: Peer) -> None:
    peer.until(b"\n")
    peer.reset()


@case(resets, protocol="tcp")
def reset_tcp(client: Client) -> Found:
    """The program resets a connection: the client must not take it for an ordinary end"""
    with client.connect() as peer:
        peer.send("hello\n")
        try:
            return {"end": f"ordinary, after {len(peer.rest())} bytes"}
        except Ended as end:
            return {"end": str(end)}


@case(echo, protocol="tcp")
def idle_tcp(client: Client) -> Found:
    """A connection that is idle for 30 s"""
    with client.connect() as peer:
        time.sleep(30)
        peer.send("x")
        return {"response": echoed(peer)}


def names(_program: Program, peer: Peer) -> None:
    """Sends datagrams back; one that begins with "later" after 5 s."""
    with selectors.DefaultSelector() as selector:
        selector.register(peer.socket, selectors.EVENT_READ)
        waiting: list[tuple[float, bytes, Address]] = []
        while True:
            if selector.select(0.5 if waiting else None):
                data, sender = peer.socket.recvfrom(65_536)
                if data.startswith(b"later"):
                    waiting.append((time.monotonic() + 5, data, sender))
                else:
                    peer.socket.sendto(data, sender)
            while waiting and waiting[0][0] < time.monotonic():
                _, data, sender = waiting.pop(0)
                peer.socket.sendto(data, sender)


def query(client: Client, data: bytes, timeout_s: float) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as flow:
        flow.settimeout(timeout_s)
        flow.sendto(data, client.address)
        try:
            return flow.recv(65_536) == data
        except OSError:
            return False


@case(names, protocol="udp")
def udp_queries_from_new_sockets(client: Client) -> Found:
    """300 queries, each from a new socket, as resolvers send them"""
    failed = 0
    for _ in range(QUERIES):
        # One datagram may get lost.
        failed += not any(query(client, b"?", 0.3) for _ in range(2))
        if failed == 10:
            break
    return {"no response": failed}


@case(names, protocol="udp")
def udp_datagrams(client: Client) -> Found:
    """Datagrams of 1 to 9,000 bytes, and a response after 5 s"""
    found: Found = {f"{size} bytes": int(not any(query(client, b"x" * size, 1) for _ in range(3))) for size in (1, 1_400, 4_000, 9_000)}
    return found | {"late response": int(not query(client, b"later", 8))}
