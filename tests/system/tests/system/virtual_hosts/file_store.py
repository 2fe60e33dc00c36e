"""A client of a correct store, which is a directory that all hosts share. Its argument names a flaw of the client."""

import fcntl
import os
import pathlib
import sys
import time

flaw = sys.argv[1]
lock = open("store.lock", "a")  # noqa: SIM115
cache = {}


def call(operation, key, *values):
    file = pathlib.Path(f"store-{key}")
    stored = file.read_text() if file.exists() else ""
    if operation == "read" and flaw == "cache" and os.path.exists("paused"):
        return "ok " + cache.setdefault(key, stored)
    if operation in ("read", "list"):
        return f"ok {stored.encode()}" if flaw == "bytes" else f"ok {stored}"
    if operation == "cas" and stored != values[0]:
        return "fail"

    # A client that is killed must not leave half a file.
    pathlib.Path("store.new").write_text(f"{stored} {values[0]}" if operation == "add" else values[-1])
    os.replace("store.new", file)
    return "ok"


for count, line in enumerate(sys.stdin, 1):
    number, *request = line.split()
    fcntl.flock(lock, fcntl.LOCK_EX)
    answer = call(*request)
    fcntl.flock(lock, fcntl.LOCK_UN)

    if flaw == "noise":
        print(f"<script>{count} ok 7\n{count} ok 7\n")
        sys.stdout.buffer.write(b"\xff\n")
    if count == 8 and flaw == "hang":
        time.sleep(600)
    if count == 8 and flaw == "exit":
        # Half an answer, which would say that the key is missing.
        print(number, "ok", end="", flush=True)
        sys.exit("<script>crash")
    print(number, answer, flush=True)
