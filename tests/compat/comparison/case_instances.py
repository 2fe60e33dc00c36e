"""Cases: slow, dead and restarting instances. A direct client uses the first instance."""

from __future__ import annotations

import threading
import time

from case import Client, Found, Program, case, happens, plain, responding, silent, together
from http1 import Message, Peer, response


def chat(program: Program, message: Message) -> bytes:
    """Knows only the sessions that it has begun itself."""
    session = message.get("cookie").partition("io=")[2].partition(";")[0]
    if session:
        return response(200 if session == str(id(program)) else 400)
    return response(200, b"", [("Set-Cookie", f"io={id(program)}; Path=/")])


@case(responding(chat), responding(chat), settings='split_by = "cookie:io"', haproxy="cookie at insert indirect nocache")
def session_at_one_instance(client: Client) -> Found:
    """Sessions that only one of two instances knows (Socket.IO by long polling)"""
    lost = 0
    for _ in range(8):
        cookies = "; ".join(value.split(";")[0] for value in client.call().values("set-cookie"))
        lost += sum(client.status(fields=[("Cookie", cookies)]) != "200" for _ in range(10))
    return {"requests without their session": lost}


def after(_program: Program, message: Message) -> bytes:
    """Responds after the seconds in the path."""
    time.sleep(float(message.target[1:] or 0))
    return response()


ROUTE = '[service.route]\ntimeout = "3s"'


@case(responding(after), responding(after), settings=ROUTE, haproxy="timeout server 3s")
def request_that_uses_its_timeout(client: Client) -> Found:
    """A GET that takes 2 of 3 s, after quick ones"""
    statuses = []
    for _ in range(2):
        end = time.monotonic() + 2
        while time.monotonic() < end:
            client.status()
            time.sleep(0.05)
        statuses.append(client.status(target="/2"))
    return {"status": " ".join(statuses)}


def store(program: Program, message: Message) -> bytes:
    """Deletes a record at once, and what belongs to it during 3 s."""
    if message.method == "DELETE":
        if program.counts[message.target]:
            return response(404)
        program.counts[message.target] = 1
        time.sleep(3)
    return response(200)


@case(responding(store), responding(store))
def slow_delete(client: Client) -> Found:
    """A DELETE that takes 3 s, with two instances and one store"""
    for _ in range(20):
        client.status()
    return {"status": " ".join(client.status("DELETE", f"/{number}") for number in range(3))}


@case(plain, None)
def dead_instance(client: Client) -> Found:
    """One of two instances has never been started"""
    return {"failed": sum(client.status(method, body=b"x") != "200" for _ in range(30) for method in ("GET", "POST"))}


def freezes(program: Program, peer: Peer) -> None:
    """Responds until the case freezes it."""
    while True:
        peer.request()
        happens(lambda: not program.counts["frozen"], 60)
        peer.send(response())


@case(plain, freezes, settings='health = { http = "/", interval = "500ms" }\nroute = { try_timeout = "2s" }', haproxy="option httpchk GET /")
def frozen_instance(client: Client) -> Found:
    """One of two instances stops responding while requests arrive, with a try_timeout"""
    for _ in range(20):
        client.status()
    client.program.counts["frozen"] = 1
    failed = slow = 0
    for _ in range(60):
        began = time.monotonic()
        failed += client.status() != "200"
        slow += time.monotonic() - began > 5
        time.sleep(0.05)
    client.program.counts["frozen"] = 0
    return {"failed": failed, "slower than 5 s": slow}


@case(plain)
def program_that_restarts(client: Client) -> Found:
    """The only instance is down for 0.5 s while requests arrive"""
    for _ in range(5):
        client.status()
    client.program.stop()
    timer = threading.Timer(0.5, client.program.start)
    timer.start()
    failed = 0

    def call(number: int) -> None:
        nonlocal failed
        time.sleep(number * 0.05)
        failed += client.status("GET" if number % 2 else "POST", body=None if number % 2 else b"x") != "200"

    together(20, call)
    return {"failed": failed}


@case(responding(after))
def slow_responses_of_an_idle_program(client: Client) -> Found:
    """30 callers of a program that takes 1.2 s because it waits for others, after quick requests"""
    for _ in range(120):
        client.status()
    failed, end = 0, time.monotonic() + 12

    def call(number: int) -> None:
        nonlocal failed
        time.sleep(number * 0.04)
        while time.monotonic() < end:
            if client.status(target="/1.2", fields=[("starling-timeout", "2s")]) != "200":
                failed += 1
                time.sleep(1)

    together(30, call)
    return {"failed": failed}


@case(responding(after))
def many_long_polls(client: Client) -> Found:
    """200 requests that wait for 4 s at the same time, after quick ones"""
    for _ in range(50):
        client.status()
    failed = 0

    def call(_number: int) -> None:
        nonlocal failed
        failed += client.status(target="/4", timeout_s=15) != "200"

    together(200, call)
    return {"failed": failed}


@case(plain, silent, protocol="egress")
def silent_address_outside(client: Client) -> Found:
    """A host outside with two addresses, of which the first one drops all packets"""
    return {"status": " ".join(client.status(timeout_s=15) for _ in range(2))}
