"""A client for `starling chaos search`, which uses the JSON gateway of the etcd member on its host.

With the argument `serializable`, that member answers reads by itself, without asking the leader.
"""

import base64
import json
import sys
import urllib.request
from typing import Any

SERIALIZABLE = sys.argv[1:] == ["serializable"]
TIMEOUT_SECONDS = 1


def post(method: str, body: dict[str, Any]) -> dict[str, Any]:
    url = f"http://127.0.0.1:2379/v3/kv/{method}"
    with urllib.request.urlopen(url, json.dumps(body).encode(), TIMEOUT_SECONDS) as response:
        result: dict[str, Any] = json.load(response)
    return result


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def values(query: dict[str, Any]) -> str:
    return " ".join(base64.b64decode(entry["value"]).decode() for entry in post("range", query).get("kvs", []))


def call(request: list[str]) -> str:
    match request:
        case ["read", key]:
            return "ok " + values({"key": encode(key), "serializable": SERIALIZABLE})
        case ["write", key, value]:
            post("put", {"key": encode(key), "value": encode(value)})
        case ["cas", key, old, new]:
            compare = {"key": encode(key), "target": "VALUE", "value": encode(old)}
            put = {"request_put": {"key": encode(key), "value": encode(new)}}
            return "ok" if post("txn", {"compare": [compare], "success": [put]}).get("succeeded") else "fail"
        case ["add", key, value]:
            post("put", {"key": encode(f"{key}/{value}"), "value": encode(value)})
        case ["list", key]:
            # "0" is the character after "/".
            return "ok " + values({"key": encode(f"{key}/"), "range_end": encode(f"{key}0")})
    return "ok"


for line in sys.stdin:
    number, *request = line.split()
    try:
        answer = call(request)
    except OSError as error:
        answer = f"unknown {error!r}"
    print(number, answer, flush=True)
