"""Cases: a client gets the response that the program has sent, as soon as it was sent."""

from __future__ import annotations

import gzip
import time
from collections.abc import Callable

from case import Client, Found, Program, Serve, case, responding, tried
from http1 import Ended, Message, Peer, chunk, request, response

LATE_S = 0.5


def sending(*pieces: bytes | float, end: Callable[[Peer], None] | None = None) -> Serve:
    """Responds to each request with these bytes, and waits for so many seconds between them."""

    def serve(_program: Program, peer: Peer) -> None:
        while True:
            peer.request()
            for piece in pieces:
                if isinstance(piece, bytes):
                    peer.send(piece)
                else:
                    time.sleep(piece)
            if end:
                end(peer)
                return

    return serve


@case(responding(lambda _, got: b"HTTP/1.1 200 OK\r\nContent-Length: 50000000\r\n\r\n" if got.method == "HEAD" else response()))
def head_with_length(client: Client) -> Found:
    """HEAD of a large file: its content-length, and the connection goes on"""
    with client.connect() as peer:
        peer.send(request("HEAD", "/file"))
        length = tried(lambda: peer.response("HEAD").get("content-length"))
        peer.send(request())
        return {"length": length, "next": tried(lambda: peer.response().status)}


def empty(_program: Program, got: Message) -> bytes:
    if got.target == "/204":
        return b'HTTP/1.1 204 No Content\r\nETag: "a"\r\n\r\n'
    if got.target == "/304":
        return b'HTTP/1.1 304 Not Modified\r\nETag: "a"\r\nContent-Length: 5000\r\n\r\n'
    return response()


@case(responding(empty))
def responses_without_body(client: Client) -> Found:
    """204, and 304 with the content-length of the file: the connection goes on"""
    with client.connect() as peer:
        found: Found = {}
        for target in ("/204", "/304", "/200"):
            peer.send(request(target=target))
            found[target] = tried(
                lambda: f"{(got := peer.response()).status} etag {got.get('etag')}, transfer-encoding {got.get('transfer-encoding')}"
            )
        return found


@case(sending(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\n" + chunk(b"body") + b"0\r\nX-Sum: 42\r\n\r\n"))
def response_trailers(client: Client) -> Found:
    """Trailers after a chunked response"""
    got = client.call(fields=[("TE", "trailers"), ("Connection", "TE")])
    return {"body": got.body.decode(), "trailers": str([(name.lower(), value) for name, value in got.trailers])}


@case(sending(b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n", 1.0, response()))
def early_hints(client: Client) -> Found:
    """103 Early Hints arrive before the response"""
    began = time.monotonic()
    with client.connect() as peer:
        peer.send(request())
        hints = tried(lambda: f"{(got := peer.head()).status} {got.get('link')}")
        late = time.monotonic() - began > LATE_S
        return {"first": hints, "late": int(late), "then": tried(lambda: peer.response().status)}


@case(sending(b"HTTP/1.1 102 Processing\r\n\r\n", response()))
def processing(client: Client) -> Found:
    """102 Processing (WebDAV)"""
    got = client.call("MKCOL")
    return {"status": got.status, "interim": str(got.interim)}


def too_large(_program: Program, peer: Peer) -> None:
    peer.head()
    peer.send(response("413 Content Too Large", b"at most 1 MB", [("Connection", "close")]))
    # Programs read for a while, so that the response is not lost in a reset.
    peer.end_sending()
    peer.rest()


@case(too_large)
def early_response_to_upload(client: Client) -> Found:
    """413 while 20 MB are being sent"""
    with client.connect() as peer:
        try:
            peer.send(request("POST", fields=[("Content-Length", "20000000")]))
            for _ in range(200):
                peer.send(bytes(100_000))
        except OSError:
            pass
        return {"response": tried(lambda: f"{(got := peer.response()).status} {got.body.decode()}")}


PACKED = gzip.compress(b"text " * 1_000, mtime=0)
PACKED_FIELDS = {"Content-Encoding": "gzip", "ETag": 'W/"a-gzip"', "Vary": "Accept-Encoding", "Content-Type": "text/plain"}


@case(sending(response(200, PACKED, list(PACKED_FIELDS.items()))))
def compressed_response(client: Client) -> Found:
    """A compressed body, its length and its fields stay as they are"""
    got = client.call(fields=[("Accept-Encoding", "gzip")])
    found: Found = {"status": got.status, "same body": str(got.body == PACKED), "length": got.get("content-length")}
    return found | {name: got.get(name) for name in PACKED_FIELDS}


@case(sending(response(206, b"x" * 1_000, [("Content-Range", "bytes 0-999/50000"), ("Accept-Ranges", "bytes")])))
def partial_response(client: Client) -> Found:
    """206 with Content-Range"""
    got = client.call(fields=[("Range", "bytes=0-999")])
    return {"status": got.status, "range": got.get("content-range"), "length": str(len(got.body))}


COOKIES = ["a=1; Path=/; Expires=Wed, 21 Oct 2026 07:28:00 GMT", "b=2; HttpOnly", "a=3; Path=/x"]


@case(
    sending(
        response(200, b"", [("Set-Cookie", value) for value in COOKIES] + [("WWW-Authenticate", "Basic"), ("WWW-Authenticate", "Bearer")])
    )
)
def repeated_response_fields(client: Client) -> Found:
    """Several Set-Cookie and WWW-Authenticate fields stay apart and in order"""
    got = client.call()
    return {name: " | ".join(got.values(name)) for name in ("set-cookie", "www-authenticate")}


@case(sending(response(200, b"", [("Content-Security-Policy", "a" * 30_000)])))
def large_response_field(client: Client) -> Found:
    """A field of 30 KB"""
    return {"length": tried(lambda: str(len(client.call().get("content-security-policy"))))}


@case(responding(lambda _, got: response(got.target[1:].replace("-", " "))))
def unusual_status(client: Client) -> Found:
    """Status codes that are not registered"""
    return {status: client.status(target=f"/{status}-X") for status in ("299", "418", "499", "599", "999")}


@case(sending(response("400 Amount must be positive")))
def reason_phrase(client: Client) -> Found:
    """The reason phrase of a response, which old clients show to their users"""
    return {"status line": client.call().first}


@case(
    sending(
        response(
            200,
            b"x",
            [
                ("Server", "shop/1"),
                ("Date", "Wed, 21 Oct 2015 07:28:00 GMT"),
                ("Via", "1.1 cache"),
                ("Content-Disposition", 'attachment; filename="caf\xe9.txt"'),
            ],
        )
    )
)
def fields_of_the_program(client: Client) -> Found:
    """Server, Date, Via and a file name that is not ASCII"""
    got = client.call()
    return {name: got.get(name) for name in ("server", "date", "via", "content-disposition")}


@case(sending(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + b"x" * 300_000, end=Peer.end_sending))
def response_until_the_end(client: Client) -> Found:
    """A body without a length, which ends with the connection"""
    return {"length": tried(lambda: str(len(client.call().body)))}


def ends(client: Client) -> str:
    """How a body of 100 bytes ends, of which the program sends 50."""
    try:
        got = client.call()
    except (Ended, ConnectionError):
        return "broken off"
    except TimeoutError:
        return "no end"
    return f"status {got.status}" if got.status != "200" else f"taken for complete: {len(got.body)} bytes"


@case(sending(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n" + b"x" * 50, 0.5, end=Peer.end_sending))
def broken_response(client: Client) -> Found:
    """The program ends in the middle of a response with a length"""
    return {"response": ends(client)}


@case(sending(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunk(b"x" * 50), 0.5, end=Peer.end_sending))
def broken_chunked_response(client: Client) -> Found:
    """The program ends in the middle of a chunked response"""
    return {"response": ends(client)}


@case(
    sending(b"HTTP/1.1 200 OK\r\nConnection: upgrade\r\nUpgrade: h2\r\nTransfer-Encoding: chunked\r\n\r\n" + chunk(b"body") + b"0\r\n\r\n")
)
def offered_upgrade(client: Client) -> Found:
    """A chunked response that offers HTTP/2 with `Upgrade: h2`, as Apache sends it"""
    return {"response": tried(lambda: f"{(got := client.call()).status} {got.body.decode()}")}


@case(responding(lambda _, got: response(int(got.target[1:]), b"error" if got.target != "/200" else b"")))
def connection_after_errors(client: Client) -> Found:
    """A connection goes on after 404 and 500, and after a POST that failed"""
    with client.connect() as peer:
        statuses = []
        for method, status in (("GET", 404), ("POST", 500), ("GET", 500), ("GET", 200)):
            peer.send(request(method, f"/{status}", body=b"x" if method == "POST" else None))
            statuses.append(tried(lambda: peer.response().status))
        return {"status": " ".join(statuses)}


def events(_program: Program, peer: Peer) -> None:
    peer.request()
    peer.send("HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n")
    for _ in range(8):
        peer.send(chunk(b"data: %.6f\n\n" % time.time()))
        time.sleep(0.4)
    peer.send(b"0\r\n\r\n")


@case(events)
def server_sent_events(client: Client) -> Found:
    """Each event arrives when it was sent"""
    late = 0
    with client.connect() as peer:
        peer.send(request())
        status = peer.head().status
        for _ in range(8):
            sent = float(peer.until(b"\n\n").split(b"data: ")[1])
            late += time.time() - sent > LATE_S
            peer.take(2)
    return {"status": status, "late events": late}


@case(sending(25.0, response(200, b"news")))
def long_poll(client: Client) -> Found:
    """A response after 25 s"""
    return {"status": client.status(timeout_s=40)}


@case(sending(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf", 20.0, b"half"))
def pause_in_a_response(client: Client) -> Found:
    """A response that pauses for 20 s in the middle"""
    return {"body": tried(lambda: client.call(timeout_s=40).body.decode())}


@case(sending(response(200, b"x" * 10_000_000)))
def slow_reader(client: Client) -> Found:
    """A client that reads 10 MB with pauses"""
    with client.connect() as peer:
        peer.send(request())
        length = int(peer.head().get("content-length"))
        for _ in range(10):
            peer.take(400_000)
            time.sleep(0.3)
        return {"body": tried(lambda: str(len(peer.take(length - 4_000_000))))}
