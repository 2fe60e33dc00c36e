"""What programs notice while hosts restart, are upgraded, reboot and get another name.

Each of three hosts runs an HTTP server, a Redis server, and a program that calls those of the two others ten times a second by name.
It also calls two services that all three hosts offer.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from installation import Packages, copy_identity, install, issue, join
from testnet import until
from testnet.machines import Machine, MachineNetwork

HTTP_PORT, REDIS_PORT = 8101, 8102
CALLER_LOG = "/var/log/caller"
# Calls go on for so long after an event, so that late failures count for it.
SETTLE_S = 5.0

# Calls a target ten times a second, and writes a line for each call: the time at its start, the target, and an error or "ok". HTTP calls have
# a connection each; Redis commands share one. As in redis-py and go-redis, it is opened again if it was closed while idle, or has failed.
CALLER = """
import select, socket, sys, threading, time, urllib.request
log = open("/var/log/caller", "a", buffering=1)
def http(host, _):
    assert urllib.request.urlopen(f"http://http-{host}.mesh/", timeout=10).read()
def redis(host, connection):
    if connection and select.select([connection], [], [], 0)[0]:
        connection = None
    connection = connection or socket.create_connection((f"redis-{host}.mesh", 6379), 10)
    connection.sendall(b"PING\\r\\n")
    response = connection.recv(100)
    assert response == b"+PONG\\r\\n", response[:40]
    return connection
def call(send, host):
    connection, due = None, time.time()
    while True:
        began, result = time.time(), "ok"
        try:
            connection = send(host, connection)
        except Exception as error:
            connection, result = None, repr(error).replace("\\n", " ")
        log.write(f"{began:.3f} {send.__name__}-{host} {result}\\n")
        due = max(due + 0.1, time.time())
        time.sleep(max(0, due - time.time()))
for host in sys.argv[1:]:
    for send in (http, redis):
        threading.Thread(target=call, args=(send, host)).start()
"""


def services(name: str) -> dict[str, tuple[int, int, str]]:
    """Name, port of the program, port of the callers, and protocol of each service of a host."""
    http, redis = (HTTP_PORT, 80, "http"), (REDIS_PORT, 6379, "tcp")
    return {f"http-{name}": http, f"redis-{name}": redis, "http-all": http, "redis-all": redis}


def configuration(name: str) -> str:
    text = ""
    for service, (program, port, protocol) in services(name).items():
        text += f'[[service]]\nname = "{service}"\naddress = "127.0.0.1:{program}"\nport = {port}\nprotocol = "{protocol}"\n'
    return text


def prepare(machine: Machine, others: list[str]) -> None:
    """Units of the servers. That of the caller starts with the host."""
    machine.write("/root/caller.py", CALLER)
    machine.shell("mkdir -p /srv/http && echo hello >/srv/http/index.html")
    # Debian's redis-tools has the server, under the name of another program.
    machine.shell("ln -sf /usr/bin/redis-check-rdb /usr/local/bin/redis-server")
    units = {
        "http": f"python3 -m http.server {HTTP_PORT} --bind 127.0.0.1 --directory /srv/http",
        "redis": f"/usr/local/bin/redis-server --port {REDIS_PORT} --save '' --protected-mode no",
        "caller": f"python3 /root/caller.py all {' '.join(others)}",
    }
    for unit, command in units.items():
        # Programs stop after the agent, as docs/reference/installation.md advises.
        order = "" if unit == "caller" else "[Unit]\\nBefore=starling.service\\n"
        text = f"{order}[Service]\\nExecStart=%s\\n[Install]\\nWantedBy=multi-user.target\\n"
        machine.shell(f"printf '{text}' \"{command}\" >/etc/systemd/system/{unit}.service")
    machine.shell("systemctl daemon-reload && systemctl --quiet enable --now http redis && systemctl --quiet enable caller")


def failures(machine: Machine, since: float) -> tuple[int, list[str]]:
    """Number of calls that began since then, and the failed ones."""
    calls = [line.split(" ", 2) for line in machine.shell(f"cat {CALLER_LOG}").splitlines()]
    recent = [call for call in calls if len(call) == 3 and float(call[0]) >= since]
    return len(recent), [f"{target}: {result}" for _, target, result in recent if result != "ok"]


def succeeds(machine: Machine) -> bool:
    """Whether the last second had calls, and all of them succeeded."""
    count, failed = failures(machine, time.time() - 1)
    return count > 20 and not failed


def settled(machines: list[Machine]) -> bool:
    return all(succeeds(machine) for machine in machines)


def measure(machines: list[Machine], events: dict[str, Callable[[Machine], object]]) -> int:
    """Runs each event on each host in turn, and prints the failed calls of each host, by target and error.

    Returns the number of those that may not fail: all but the calls of a host that reboots, and those to services of that host alone.
    """
    for machine in machines:
        machine.shell("systemctl start caller")
    until("all calls succeed", lambda: settled(machines), timeout=60)
    lost = 0
    print(f"{'event':20}" + "".join(f"{'calls lost by ' + machine.name:>18}" for machine in machines), flush=True)
    for event, act in events.items():
        for changed in machines:
            began = time.time()
            act(changed)
            until(f"all calls succeed after {event} of {changed.name}", lambda: settled(machines), timeout=90)
            time.sleep(SETTLE_S)
            row, details = f"{event + ' of ' + changed.name:20}", []
            for machine in machines:
                count, failed = failures(machine, began)
                row += f"{f'{len(failed)} of {count}':>18}"
                details += [f"    {machine.name}: {number} x {what}" for what, number in Counter(failed).most_common()]
                lost += sum(event != "reboot" or changed not in (machine, target(call, machines)) for call in failed)
            print("\n".join([row, *details]), flush=True)
    return lost


def target(call: str, machines: list[Machine]) -> Machine | None:
    """The host that a failed call was for; None if all of them offer its service."""
    name = call.partition(":")[0].partition("-")[2]
    return next((machine for machine in machines if machine.name == name), None)


def test_only_reboots_lose_calls(network: MachineNetwork, packages: Packages, starling: Path) -> None:
    machines = [network.add(name) for name in "abc"]
    for machine in machines:
        prepare(machine, [other.name for other in machines if other is not machine])
        install(machine, packages.older)
        join(starling, machine, network, services(machine.name), configuration(machine.name))

    def rename(machine: Machine) -> None:
        name = f"{machine.name}-renamed"
        issue(starling, network, name, services(machine.name))
        copy_identity(machine, network, name)
        machine.shell(f"hostname {name} && systemctl restart starling")

    events: dict[str, Callable[[Machine], object]] = {
        "restart": lambda machine: machine.shell("systemctl restart starling"),
        "upgrade": lambda machine: install(machine, packages.current),
        "reboot": network.reboot,
        "new name": rename,
    }
    assert measure(machines, events) == 0
