"""Cases: a program gets the request that the client has sent."""

from __future__ import annotations

import contextlib
import hashlib
import time

from case import Client, Found, Program, case, plain, tried
from http1 import Fields, Peer, chunk, request, response

METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND", "PURGE"]


@case(plain)
def methods_without_body(client: Client) -> Found:
    """Each method without a body reaches the program without one"""
    found: Found = {}
    for method in METHODS:
        # RFC 9110, section 8.6: these should have a length of 0, which a proxy may add.
        same = ("none", "0") if method in ("POST", "PUT", "PATCH") else ("none",)
        status = client.status(method, f"/{method}")
        got = [one for one in client.program.requests if one.target == f"/{method}"]
        found[method] = f"{status} {[(one.method, 'no body' if one.get('content-length') in same else 'body') for one in got]}"
    return found


@case(plain)
def methods_with_body(client: Client) -> Found:
    """Each method with a body, also GET (searches) and DELETE"""
    found: Found = {}
    for method in METHODS:
        status = client.status(method, f"/{method}", body=b'{"query":{}}')
        found[method] = f"{status} {[(one.method, one.body) for one in client.program.requests if one.target == f'/{method}']}"
    return found


@case(plain)
def chunked_request(client: Client) -> Found:
    """An upload without content-length, with trailers"""
    with client.connect() as peer:
        peer.send("POST / HTTP/1.1\r\nHost: shop.example\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\n")
        peer.send(chunk(b"first") + chunk(b"second") + b"0\r\nX-Sum: 42\r\n\r\n")
        status = tried(lambda: peer.response().status)
    got = client.program.requests[0]
    return {"status": status, "body": got.body.decode(), "trailers": str([(name.lower(), value) for name, value in got.trailers])}


@case(plain)
def large_upload(client: Client) -> Found:
    """10 MB arrive unchanged"""
    body = hashlib.sha256(b"seed").digest() * 312_500
    status = client.status("PUT", body=body, timeout_s=60)
    return {"status": status, "same": str([one.body == body for one in client.program.requests])}


def first_piece(program: Program, peer: Peer) -> None:
    message = peer.head()
    peer.take(5)
    peer.send("HTTP/1.1 103 Early Hints\r\n\r\n")
    peer.take(int(message.get("content-length")) - 5)
    peer.send(response())


@case(first_piece)
def upload_in_pieces(client: Client) -> Found:
    """The program reads the first piece of an upload before the client sends the second"""
    with client.connect() as peer:
        peer.send("POST / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 10\r\n\r\n12345")
        first = tried(lambda: peer.head().status)
        peer.send("67890")
        return {"first piece": first, "status": tried(lambda: peer.response().status)}


def continues(program: Program, peer: Peer) -> None:
    message = peer.head()
    if message.target == "/refused":
        peer.send(response("417 Expectation Failed", fields=[("Connection", "close")]))
        return
    program.counts[f"expect {message.get('expect')}"] += 1
    peer.send("HTTP/1.1 100 Continue\r\n\r\n")
    program.requests.append(peer.request_body(message))
    peer.send(response())


@case(continues)
def expect_continue(client: Client) -> Found:
    """Expect: 100-continue: the body is sent after the program's 100"""
    with client.connect() as peer:
        peer.send("PUT / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n")
        first = tried(lambda: peer.head().status)
        peer.send("body")
        status = tried(lambda: peer.response().status)
    return {"first": first, "status": status, "body": str([one.body for one in client.program.requests])}


@case(continues)
def expect_continue_refused(client: Client) -> Found:
    """Expect: 100-continue: the program refuses, and no body is sent"""
    with client.connect() as peer:
        peer.send("PUT /refused HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 4000000\r\nExpect: 100-continue\r\n\r\n")
        return {"first": tried(lambda: peer.head().status)}


@case(plain)
def large_request_field(client: Client) -> Found:
    """A field of 12 KB and one of 40 KB, such as Kerberos tickets of users in many groups"""
    found: Found = {}
    for size in (12_000, 40_000):
        status = client.status(target=f"/{size}", fields=[("Authorization", "Negotiate " + "A" * size)])
        found[f"{size} bytes"] = (
            f"{status} {[len(one.get('authorization')) for one in client.program.requests if one.target == f'/{size}']}"
        )
    return found


@case(plain)
def many_cookies(client: Client) -> Found:
    """120 cookies, and cookies in two fields"""
    cookies = "; ".join(f"name{number}=value-{number}" for number in range(120))
    status = client.status(fields=[("Cookie", cookies), ("Cookie", "last=1")])
    got = [";".join(one.values("cookie")).replace(" ", "") for one in client.program.requests]
    return {"status": status, "same": str(got == [f"{cookies};last=1".replace(" ", "")])}


@case(plain)
def many_request_fields(client: Client) -> Found:
    """90 fields, with their order"""
    fields: Fields = [(f"x-field-{number}", str(number)) for number in range(90)]
    status = client.status(fields=fields)
    return {
        "status": status,
        "same": str([[one for one in got.fields if one[0].lower().startswith("x-field")] == fields for got in client.program.requests]),
    }


TARGETS = [
    "/a%2Fb",
    "/a%2fb",
    "/%7Euser",
    "/a//b",
    "/a/../b",
    "/a/./b",
    "/a%2E%2E/b",
    "/a;v=1/b",
    "/a+b%20c",
    "/caf%C3%A9",
    "/a%00b",
    "/a%zz",
    "/?a=b?c=d&&e",
    "/?q=a%26b",
    "/?url=http://x.example/a//b",
    "/a\\b",
    "/a|b",
    "/?filter[name]={x}",
    '/?q="x"',
    "/?",
    "//host/path",
    "/:80",
    "/@user",
    "/" + "a" * 7_000,
]


@case(plain)
def odd_targets(client: Client) -> Found:
    """Paths and queries reach the program as they are"""
    found: Found = {}
    for target in TARGETS:
        status = client.status(target=target)
        got = client.program.requests.pop().target if client.program.requests else "nothing"
        found[target[:30]] = status if got == target else f"{status}, {got[:60]}"
    return found


@case(plain)
def non_ascii_target(client: Client) -> Found:
    """UTF-8 in a path without percent-encoding, as scripts send it"""
    status = client.status(target="/café")
    return {"status": status, "target": str([one.target for one in client.program.requests])}


@case(plain)
def absolute_target(client: Client) -> Found:
    """GET http://shop.example/x: the program gets the path and the host"""
    status = client.status(target="http://shop.example/x")
    return {"status": status, "request": str([(one.as_read, one.get("host")) for one in client.program.requests])}


@case(plain)
def options_for_the_server(client: Client) -> Found:
    """OPTIONS *"""
    status = client.status("OPTIONS", "*")
    return {"status": status, "request": str([one.as_read for one in client.program.requests])}


@case(plain)
def repeated_request_fields(client: Client) -> Found:
    """Fields with one name keep their order and their values"""
    status = client.status(fields=[("X-Part", "b"), ("Accept", "text/html"), ("X-Part", "a, c"), ("Accept", "*/*")])
    return {"status": status, **{name: str([one.get(name) for one in client.program.requests]) for name in ("x-part", "accept")}}


@case(plain)
def odd_field_values(client: Client) -> Found:
    """Field values that are empty, not ASCII, quoted, or have several spaces"""
    values = {"X-Empty": "", "X-Latin": "caf\xe9", "X-Utf8": "caf\xc3\xa9", "X-Quoted": '"a, b"; c="d\\"e"', "X-Spaces": "a  b\tc"}
    found: Found = {"status": client.status(fields=list(values.items()))}
    return found | {name: str([one.values(name) for one in client.program.requests]) for name in values}


@case(plain)
def odd_field_names(client: Client) -> Found:
    """Field names with an underscore, a dot and other characters that tokens may have"""
    names = ["X_Api_Key", "x.trace.id", "X-~!#$%&'*+^`|"]
    found: Found = {"status": client.status(fields=[(name, "1") for name in names])}
    return found | {name: str([one.get(name) for one in client.program.requests]) for name in names}


@case(plain, haproxy="option h1-case-adjust-bogus-server")
def letter_case_of_field_names(client: Client) -> Found:
    """Programs that compare field names byte by byte get `SOAPAction` as it was sent"""
    status = client.status("POST", fields=[("SOAPAction", "order")], body=b"x")
    return {
        "status": status,
        "name": str([name for one in client.program.requests for name, _ in one.fields if name.lower() == "soapaction"]),
    }


OLD = "GET / HTTP/1.0\r\nUser-Agent: ab\r\n"


def stream(program: Program, peer: Peer) -> None:
    """A response of unknown length, framed for the version of the request."""
    message = peer.request()
    program.requests.append(message)
    if message.first.endswith("1.0"):
        peer.send("HTTP/1.0 200 OK\r\n\r\nbody")
    else:
        peer.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunk(b"body") + b"0\r\n\r\n")


@case(stream)
def http_1_0_client(client: Client) -> Found:
    """HTTP/1.0 without Host: the response is not chunked, and the connection ends"""
    with client.connect() as peer:
        peer.send(OLD + "\r\n")
        return {"response": tried(lambda: (got := peer.rest()).split(b" ")[1].decode() + " " + got.partition(b"\r\n\r\n")[2].decode())}


@case(plain)
def http_1_0_keep_alive(client: Client) -> Found:
    """HTTP/1.0 with Connection: keep-alive, as ApacheBench sends it: two requests on one connection"""
    with client.connect() as peer:
        found: Found = {}
        for number in ("first", "second"):
            with contextlib.suppress(OSError):
                peer.send(OLD + "Connection: keep-alive\r\n\r\n")
            found[number] = tried(lambda: peer.response().status)
        return found


@case(plain)
def fields_about_the_client(client: Client) -> Found:
    """Forwarding fields that another proxy has set reach the program"""
    fields = {
        "X-Forwarded-For": "192.0.2.7",
        "X-Forwarded-Proto": "https",
        "X-Forwarded-Host": "www.shop.example",
        "Forwarded": "for=192.0.2.7",
        "X-Real-IP": "192.0.2.7",
    }
    found: Found = {"status": client.status(fields=list(fields.items()))}
    return found | {name: str([one.get(name) for one in client.program.requests]) for name in fields}


@case(plain)
def fields_that_nobody_sent(client: Client) -> Found:
    """Fields that the program gets and the client has not sent"""
    client.status()
    names = sorted({name.lower() for one in client.program.requests for name, _ in one.fields} - {"host"})
    return {"added": " ".join(names) or "none"}


@case(plain)
def slow_request_head(client: Client) -> Found:
    """A client that needs 3 s for its request line and fields"""
    with client.connect() as peer:
        for piece in ("GET / HT", "TP/1.1\r\nHost: sh", "op.example\r\n\r\n"):
            peer.send(piece)
            time.sleep(1)
        return {"status": tried(lambda: peer.response().status)}


@case(plain)
def pipelined_requests(client: Client) -> Found:
    """Four requests in one packet get their responses in order"""
    with client.connect() as peer:
        peer.send(b"".join(request(target=f"/{number}") for number in range(4)))
        statuses = tried(lambda: " ".join(peer.response().status for _ in range(4)))
    return {"status": statuses, "requests": " ".join(sorted(one.target for one in client.program.requests))}
