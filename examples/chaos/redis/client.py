"""A client for `starling chaos search`, which asks the Sentinel on its host for the primary. Needs Debian's python3-redis."""

import sys

import redis  # type: ignore[import-not-found]

COMPARE_AND_SET = "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('set', KEYS[1], ARGV[2])"

sentinel = redis.Sentinel([("127.0.0.1", 26379)], socket_timeout=1)
primary = sentinel.master_for("main", socket_timeout=1, decode_responses=True)


def call(request: list[str]) -> str:
    match request:
        case ["read", key]:
            return f"ok {primary.get(key) or ''}"
        case ["write", key, value]:
            primary.set(key, value)
        case ["cas", key, old, new]:
            return "ok" if primary.eval(COMPARE_AND_SET, 1, key, old, new) else "fail"
        case ["add", key, value]:
            primary.sadd(key, value)
        case ["list", key]:
            return "ok " + " ".join(primary.smembers(key))
    return "ok"


for line in sys.stdin:
    number, *request = line.split()
    try:
        answer = call(request)
    except redis.RedisError as error:
        answer = f"unknown {error!r}"
    print(number, answer, flush=True)
