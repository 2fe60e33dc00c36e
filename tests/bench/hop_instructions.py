#!/usr/bin/env python3
"""hop_instructions.py STARLING [--routes] [--quota]: instructions that a request costs two nodes, as lines for tests/bench/instructions.

Two agents run under callgrind on loopback, with all on that is on by default and an access log. One connection sends one request after the other. Counted is what the
tasks that carry requests do, and QUIC's; not gossip and the like, which goes by time, and time passes slowly here.
With --routes, the service has a route with ten rules, and the request goes through a split of two versions.
With --quota, it has a rate limit for each caller.
"""
import json
import re
import subprocess
import sys
from pathlib import Path

from agents import Agents, free_port, give_up, listener, offer
from plain_http import Client, answers, serve

REQUESTS = 1_500
# The functions of each task, outermost first: a build may inline one.
TASKS = {
    "caller": [[r"starling_proxy::outbound::listener::serve_at.*\{\{closure\}\}"]],
    "server": [
        [r"starling_proxy::inbound::(server::)?serve_streams::\{\{closure\}\}", r"starling_proxy::inbound::(server::)?serve_stream::\{\{closure\}\}"],
        [r"starling_proxy::inbound::(server::)?serve::\{\{closure\}\}"],
    ],
}
OF_QUIC = [[r"<quinn::connection::ConnectionDriver as .*Future>::poll"], [r"<quinn::endpoint::EndpointDriver as .*Future>::poll"]]


def inclusive(profile, pattern):
    """Instructions within the functions of this name, with all that they call."""
    names, total, callee, in_call = {}, 0, "", False
    wanted = re.compile(f"^{pattern}$")
    caller = ""

    def name(text):
        number, _, known = text.partition(" ")
        return names.setdefault(number, known)

    for line in profile.read_text(errors="replace").splitlines():
        if line.startswith("fn="):
            caller = name(line[3:])
        elif line.startswith("cfn="):
            callee = name(line[4:])
        elif line.startswith("calls="):
            in_call = True
        elif in_call:
            in_call = False
            # What one of them calls of the others is in its own count.
            if wanted.match(callee) and not wanted.match(caller):
                total += int(line.split()[1])
    return total


def apply_route(agents: Agents) -> None:
    """Nine rules that the request does not match, by prefix or by header, and one that splits."""
    def backend(version: str, weight: int) -> dict[str, object]:
        return {"name": f"orders-{version}", "port": 80, "weight": weight}

    matches = [{"path": {"value": f"/area-{n}"}} if n else {"headers": [{"name": "x-test", "value": "1"}]} for n in range(9)]
    rules = [{"matches": [match], "backendRefs": [backend("v2", 1)]} for match in matches]
    spec = {"parentRefs": [{"kind": "Service", "name": "orders"}], "rules": [*rules, {"backendRefs": [backend("v1", 999_999), backend("v2", 1)]}]}
    apply(agents, "gateway.networking.k8s.io/v1", "HTTPRoute", spec)


def apply(agents: Agents, version: str, kind: str, spec: object) -> None:
    file = agents.work / "document.json"
    file.write_text(json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": "orders"}, "spec": spec}))
    agents.command("apply", "-f", str(file), "--force", "--dir", str(agents.work / "ca"), "--admin", str(agents.work / "caller/admin.sock"))


def count(agents):
    """Has the load counted, and nothing before it."""
    entry = free_port()
    service = offer("orders", serve()) + 'labels = { version = "v1" }\n'
    for name, services, more in (("caller", ["web"], listener(entry, "orders")), ("server", ["orders"], service)):
        callgrind = ["valgrind", "--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={agents.work}/{name}.out"]
        # A handshake under valgrind may be slow enough for the fallback to TCP.
        agents.start(name, services, f'mesh.carrier = "quic"\n{more}', within=callgrind)
    agents.wait_for("an answer", lambda: answers(entry))
    if "--routes" in sys.argv:
        apply_route(agents)
    if "--quota" in sys.argv:
        apply(agents, "starling/v1", "Quota", {"service": "orders", "limits": [{"requests": 1_000_000, "per": "second", "by": "caller"}]})
    client = Client(entry)
    for _ in range(200):
        client.get()

    def control(state):
        for agent in agents.running:
            subprocess.run(["callgrind_control", "-i", state, str(agent.pid)], check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    control("on")
    for _ in range(REQUESTS):
        if not client.get():
            give_up("a request failed")
    control("off")
    agents.end()


def of_task(profile: Path, functions: list[str]) -> int:
    """Instructions within the first of these functions that the profile has."""
    found = next(filter(None, (inclusive(profile, function) for function in functions)), 0)
    if not found:
        give_up(f"nothing of {functions} in {profile.name}: were the functions renamed, or inlined?")
    return found


def main():
    with Agents(sys.argv[1]) as agents:
        count(agents)
        for name, tasks in TASKS.items():
            for kind, counted in (("requests", tasks), ("quic", OF_QUIC)):
                instructions = sum(of_task(agents.work / f"{name}.out", functions) for functions in counted)
                print(f"hop {name}_{kind}\t{instructions // REQUESTS}")


if __name__ == "__main__":
    main()
