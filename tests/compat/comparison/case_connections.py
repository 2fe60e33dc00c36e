"""Cases: what belongs to one connection stays on it."""

from __future__ import annotations

import contextlib
import time

from case import Client, Found, Program, case, happens, plain, responding, tried
from http1 import Peer, request, response


@case(responding(lambda _, got: response(200, got.body)))
def half_closed_client(client: Client) -> Found:
    """A client that ends its side after the request, as `nc -N` does"""
    with client.connect() as peer:
        peer.send(request("POST", body=b"x"))
        peer.end_sending()
        return {"status": tried(lambda: peer.response().status)}


def notices(program: Program, peer: Peer) -> None:
    """Works until the client is gone."""
    peer.request()
    program.counts["begun"] += 1
    try:
        peer.rest()
    finally:
        program.counts["client gone"] += 1


@case(notices, haproxy="option abortonclose")
def client_that_gives_up(client: Client) -> Found:
    """A client disconnects while it waits: the program notices, and can stop its work"""
    with client.connect() as peer:
        peer.send(request())
        happens(lambda: client.program.counts["begun"] > 0, 5)
    return {"noticed": str(happens(lambda: client.program.counts["client gone"] > 0, 5))}


def tunnel(_program: Program, peer: Peer) -> None:
    """Switches to any protocol, greets at once, and returns lines in capitals."""
    got = peer.request()
    protocol = got.get("upgrade")
    if protocol.lower() in ("none", "tls/1.2"):
        peer.send(response(200, protocol.encode()))
        peer.send(response(200, peer.request().target.encode()))
        return
    accept = "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n" if protocol == "websocket" else ""
    peer.send(f"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n{accept}\r\n$ ")
    while True:
        peer.send(peer.until(b"\n").upper())


def upgrade(client: Client, protocol: str, body: bytes | None) -> Found:
    def input_and_output() -> str:
        peer.until(b"$ ")
        peer.send("whoami\n")
        return peer.until(b"\n").decode().strip()

    with client.connect() as peer:
        fields = [
            ("Connection", "Upgrade"),
            ("Upgrade", protocol),
            ("Sec-WebSocket-Version", "13"),
            ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ]
        peer.send(request("GET" if body is None else "POST", "/session", fields if protocol == "websocket" else fields[:2], body))
        status = tried(lambda: peer.response().status)
        return {"status": status, "tunnel": tried(input_and_output) if status == "101" else "none"}


@case(tunnel)
def upgrade_to_websocket(client: Client) -> Found:
    """A WebSocket whose program speaks at once"""
    return upgrade(client, "websocket", None)


@case(tunnel)
def upgrade_with_body(client: Client) -> Found:
    """POST with a body and `Upgrade: tcp` (docker exec)"""
    return upgrade(client, "tcp", b'{"Tty":true}')


@case(tunnel)
def upgrade_to_h2c_without_settings(client: Client) -> Found:
    """`Upgrade: h2c` without HTTP2-Settings, a tunnel like any other (docker build)"""
    return upgrade(client, "h2c", b"")


@case(tunnel)
def declined_upgrade(client: Client) -> Found:
    """The program ignores `Upgrade: TLS/1.2`, which some Java clients send with each request"""
    with client.connect() as peer:
        peer.send(request(fields=[("Connection", "Upgrade"), ("Upgrade", "TLS/1.2")]))
        declined = peer.response()
        peer.send(request(target="/next"))
        return {"status": declined.status, "program gets": declined.body.decode(), "next": tried(lambda: peer.response().body.decode())}


def intranet(_program: Program, peer: Peer) -> None:
    """Authenticates the connection: after a login, its next requests need no password."""
    user = ""
    while True:
        got = peer.request()
        scheme, _, token = got.get("authorization").partition(" ")
        if token == "dHlwZTM=":
            user = "anna"
        if user:
            peer.send(response(200, user.encode()))
        else:
            peer.send(response(401, b"", [("WWW-Authenticate", f"{scheme} dHlwZTI=" if token else got.target[1:])]))


def login(client: Client, scheme: str) -> Found:
    with client.connect() as anna:
        for token in ("", " dHlwZTE=", " dHlwZTM="):
            anna.send(request(target=f"/{scheme}", fields=[("Authorization", scheme + token)] if token else None))
            got = anna.response()
        strangers = sum(client.status(target=f"/{scheme}") == "200" for _ in range(12))
        anna.send(request(target=f"/{scheme}"))
        again = tried(lambda: anna.response().status)
    strangers += sum(client.status(target=f"/{scheme}") == "200" for _ in range(12))
    return {"login": f"{got.status}, then {again}", "strangers admitted": strangers}


@case(intranet)
def login_with_ntlm(client: Client) -> Found:
    """NTLM authenticates a connection: requests of others do not run in that user's name"""
    return login(client, "NTLM")


@case(intranet)
def login_with_negotiate(client: Client) -> Found:
    """Negotiate (Kerberos) authenticates a connection, too"""
    return login(client, "Negotiate")


def forward_proxy(program: Program, peer: Peer) -> None:
    got = peer.request()
    program.requests.append(got)
    if got.method == "CONNECT":
        peer.send("HTTP/1.1 200 Connected\r\n\r\ntunnel\n")
        peer.rest()
    else:
        peer.send(response(200 if got.target.startswith("http://") else 400))


@case(forward_proxy, protocol="detect")
def forward_proxy_as_a_service(client: Client) -> Found:
    """`http_proxy` names a service, such as Squid: it gets CONNECT, and targets with their host"""
    with client.connect() as peer:
        peer.send("CONNECT shop.example:443 HTTP/1.1\r\nHost: shop.example:443\r\n\r\n")
        connect = tried(lambda: peer.head().status + " " + peer.until(b"\n").decode().strip())
    return {"GET": client.status(target="http://shop.example/"), "CONNECT": connect}


def impatient(program: Program, peer: Peer) -> None:
    """Closes a connection 50 ms after a response."""
    while True:
        got = peer.request()
        program.requests.append(got)
        peer.send(response())
        peer.socket.settimeout(0.05)
        try:
            peer.more()
        except TimeoutError:
            return


@case(impatient)
def short_keep_alive(client: Client) -> Found:
    """The program closes idle connections after 50 ms, while POSTs arrive every 40 to 60 ms"""
    failed = 0
    for number in range(150):
        failed += client.status("POST", body=b"x") != "200"
        time.sleep(0.04 + number % 20 / 1_000)
    return {"failed": failed, "run twice": max(0, len(client.program.requests) - 150)}


def late(program: Program, peer: Peer) -> None:
    """Processes a POST, and responds that its own upstream was late."""
    while True:
        got = peer.request()
        if got.method == "POST":
            program.requests.append(got)
            time.sleep(0.2)
            peer.send(response("408 Request Timeout", b"late", [("Connection", "close")]))
            return
        peer.send(response())


@case(late)
def post_with_status_408(client: Client) -> Found:
    """A program processes a POST and responds with 408 and Connection: close: it runs once"""
    for _ in range(20):
        client.status()
    status = client.status("POST", body=b"amount=1")
    return {"status": status, "runs": len(client.program.requests)}


def crashes(program: Program, peer: Peer) -> None:
    while True:
        got = peer.request()
        if got.method == "POST":
            program.requests.append(got)
            return
        peer.send(response())


@case(crashes)
def post_without_response(client: Client) -> Found:
    """A program ends the connection after it has read a POST: it runs once"""
    for _ in range(20):
        client.status()
    status = client.status("POST", body=b"amount=1")
    return {"failed": int(status == "200"), "runs": len(client.program.requests)}


def outside(client: Client, number: int = 0) -> str:
    """Beginning of a target: absolute for a proxy."""
    address, port = client.programs[number].address
    return f"http://{address}:{port}" if client.proxy else ""


@case(plain, plain, protocol="outside")
def another_host_after_upgrade(client: Client) -> Found:
    """Through an HTTP proxy: a host declines an upgrade, and the next request is for another host"""
    with client.connect() as peer:
        peer.send(request(target=outside(client) + "/", fields=[("Connection", "Upgrade"), ("Upgrade", "foo/1")]))
        first = tried(lambda: peer.response().status)
        with contextlib.ExitStack() as ended:
            same = peer if client.proxy else ended.enter_context(client.connect(address=client.programs[1].address))
            same.send(request(target=outside(client, 1) + "/", fields=[("Cookie", "secret")]))
            second = tried(lambda: same.response().status)
    strangers = [one for one in client.programs[0].requests if one.get("cookie") == "secret"]
    return {"status": f"{first} {second}", "cookies for the wrong host": len(strangers)}


@case(plain, protocol="outside")
def targets_outside(client: Client) -> Found:
    """Through an HTTP proxy: a query without a path, and OPTIONS for the server"""
    for method, target in (("GET", "?x=1"), ("OPTIONS", "")):
        client.status(method, (outside(client) or ("/" if target else "*")) + target)
    return {method: str([one.as_read for one in client.program.requests if one.method == method]) for method in ("GET", "OPTIONS")}


@case(plain, protocol="outside", haproxy="http-request del-header proxy-authorization")
def password_of_the_proxy(client: Client) -> Found:
    """Through an HTTP proxy: Proxy-Authorization is for the proxy alone"""
    status = client.status(target=outside(client) + "/", fields=[("Proxy-Authorization", "Basic c2VjcmV0")] if client.proxy else None)
    return {"status": status, "hosts that get it": sum(one.get("proxy-authorization") != "none" for one in client.program.requests)}
