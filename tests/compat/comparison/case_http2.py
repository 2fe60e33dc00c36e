"""Cases over HTTP/2 with prior knowledge, gRPC among them."""

from __future__ import annotations

import threading
import time
from functools import partial

from case import Client, Found, Program, case, happens
from http2 import Http2, Stream, http2_client, message, serve

GRPC = [("content-type", "application/grpc"), ("te", "trailers")]
# Netty's default, above which it ends the connection.
MAX_HEADER_BYTES = 8_192
SETTINGS_MAX_CONCURRENT_STREAMS, SETTINGS_MAX_HEADER_LIST_SIZE = 3, 6


def shop(program: Program, http2: Http2, stream: Stream) -> None:
    """Responds after the seconds in the path."""
    path = stream.fields[":path"]
    if path == "/stalled":
        return
    http2.wait(lambda: stream.over, 60)
    program.counts["cookie " + stream.fields.get("cookie", "none")] += 1
    if path.startswith("/after/"):
        time.sleep(float(path.split("/")[2]))
    if path == "/broken":
        http2.headers(stream.number, [(":status", "200")])
        http2.data(stream.number, b"half")
        time.sleep(0.5)
        http2.cancel(stream.number, 2)
        return
    http2.reply(stream, 200, b"x")


@case(serve(shop), protocol="http2")
def http2_request(client: Client) -> Found:
    """HTTP/2 with prior knowledge, with the cookies in several fields"""
    with client.connect() as peer:
        got = http2_client(peer).call("POST", fields=[("cookie", "a=1"), ("cookie", "b=2")], body=b"x")
    return {"status": got.result, "cookies": " | ".join(client.program.counts)}


@case(serve(shop), protocol="http2")
def broken_http2_response(client: Client) -> Found:
    """The program resets a stream in the middle of a response"""
    with client.connect() as peer:
        got = http2_client(peer).call(path="/broken")
    return {"response": "broken off" if got.error is not None else f"taken for complete: {got.result}"}


def calls(program: Program, http2: Http2, stream: Stream) -> None:
    """gRPC methods by path."""
    method = stream.fields[":path"].split("/")[-1]
    if method == "Echo":
        # Returns each message as it arrives.
        http2.headers(stream.number, [(":status", "200"), *GRPC[:1]])
        while http2.wait(lambda: bool(stream.body) or stream.over, 30) and stream.error is None:
            with http2.changed:
                data, stream.body, ended = stream.body, b"", stream.ended
            if data:
                http2.data(stream.number, data)
            if ended:
                http2.headers(stream.number, [("grpc-status", "0")], end=True)
                return
        program.counts["cancelled"] += 1
    elif method == "Fails":
        http2.reply(
            stream, 200, message(b"one"), GRPC[:1], [("grpc-status", "9"), ("grpc-message", "no%20stock"), ("details-bin", "CAkSAm5v")]
        )
    elif method == "FailsAtOnce":
        http2.headers(stream.number, [(":status", "200"), *GRPC[:1], ("grpc-status", "5"), ("grpc-message", "not found")], end=True)


def grpc_result(stream: Stream) -> str:
    end = stream.trailers or stream.fields
    return f"{stream.result}, grpc-status {end.get('grpc-status')}, {end.get('grpc-message')}, {end.get('details-bin')}, {len(stream.body)} bytes"


@case(serve(calls), protocol="grpc")
def grpc_errors(client: Client) -> Found:
    """Errors of gRPC in trailers, with details, and in the headers"""
    with client.connect() as peer:
        http2 = http2_client(peer)
        return {
            method: grpc_result(http2.call("POST", f"/shop.Stock/{method}", GRPC, message(b"x"))) for method in ("Fails", "FailsAtOnce")
        }


def has(stream: Stream, count: int) -> bool:
    return len(stream.body) >= count


@case(serve(calls), protocol="grpc")
def grpc_stream(client: Client) -> Found:
    """A stream in both directions: the response to each message arrives before the next is sent"""
    with client.connect() as peer:
        http2, piece = http2_client(peer), message(b"x" * 100)
        stream = http2.request("POST", "/shop.Stock/Echo", GRPC, end=False)
        silent = 0
        for _ in range(5):
            expected = len(stream.body) + len(piece)
            http2.data(stream.number, piece)
            silent += not http2.wait(partial(has, stream, expected), 2)
        http2.data(stream.number, b"", end=True)
        http2.wait(lambda: stream.over)
        return {"no response": silent, "result": grpc_result(stream)}


@case(serve(calls), protocol="grpc")
def cancelled_grpc_call(client: Client) -> Found:
    """A client cancels a stream: the program notices"""
    with client.connect() as peer:
        http2 = http2_client(peer)
        stream = http2.request("POST", "/shop.Stock/Echo", GRPC, message(b"x"), end=False)
        http2.wait(lambda: bool(stream.body))
        http2.cancel(stream.number)
        return {"noticed": str(happens(lambda: client.program.counts["cancelled"] > 0, 5))}


@case(serve(shop), protocol="grpc")
def url_as_authority(client: Client) -> Found:
    """`:authority: http://etcd.example:2379`, as etcdctl 3.4 sends it"""
    with client.connect() as peer:
        http2 = http2_client(peer)
        stream = http2.request("POST", "/etcdserverpb.Maintenance/Status", GRPC, message(b""), authority="http://etcd.example:2379")
        http2.wait(lambda: stream.over)
        return {"status": stream.result}


@case(serve(shop), protocol="http2")
def malformed_field_beside_others(client: Client) -> Found:
    """A control character in a field of one request, beside five others on the connection"""
    with client.connect() as peer:
        http2 = http2_client(peer)
        others = [http2.request(path="/after/2") for _ in range(5)]
        time.sleep(0.5)
        http2.call(fields=[("x-name", "a\x7fb")])
        http2.wait(lambda: all(one.over for one in others))
        return {"others that failed": sum(one.result != "200" for one in others)}


def strict(_program: Program, http2: Http2, stream: Stream) -> None:
    """Ends the connection of a client whose headers are too large, as Netty does."""
    if sum(len(name) + len(value) + 32 for name, value in stream.fields.items()) > MAX_HEADER_BYTES:
        http2.close()
    else:
        time.sleep(0.005)
        http2.reply(stream)


@case(serve(strict, {SETTINGS_MAX_HEADER_LIST_SIZE: MAX_HEADER_BYTES}), protocol="http2", alone="first")
def large_header_beside_others(client: Client) -> Found:
    """One caller sends 12 KB of headers to a program that takes 8 KB; others have connections of their own"""
    failed, stop = 0, threading.Event()

    def post() -> None:
        nonlocal failed
        with client.connect() as peer:
            caller = http2_client(peer)
            while not stop.is_set():
                failed += caller.call("POST", body=b"x").result != "200"

    others = [threading.Thread(target=post) for _ in range(8)]
    for one in others:
        one.start()
    for _ in range(40):
        time.sleep(0.03)
        with client.connect() as peer:
            http2_client(peer).call("POST", fields=[("x-token", "XZ" * 6_000)], body=b"x")
    stop.set()
    for one in others:
        one.join()
    return {"others that failed": failed}


@case(serve(shop, unread="/stalled"), protocol="http2")
def requests_beside_stalled_uploads(client: Client) -> Found:
    """100 uploads that the program does not read, and small POSTs on the same connection"""
    with client.connect() as peer:
        http2 = http2_client(peer)
        stalled = [http2.request("POST", "/stalled", end=False) for _ in range(90)]
        idle_rounds = 0
        while idle_rounds < 10:
            idle_rounds = 0 if sum(http2.fill(one.number, 65_536) for one in stalled) else idle_rounds + 1
            time.sleep(0.1)
        return {"no response": sum(http2.call("POST", body=b"x", timeout_s=2).result != "200" for _ in range(5))}
