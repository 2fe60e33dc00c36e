"""The commands of docs/getting-started.md, as they are written, on two fresh machines."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from testnet import ROOT, until
from testnet.machines import Machine

GUIDE = ROOT / "docs/getting-started.md"
# The text before a block of commands, the commands, and their output if the guide shows it.
STEP = re.compile(r"(?s)(.*?)```sh\n(.*?)```\n(?:\n```text\n(.*?)```)?")
HOSTS = re.compile(r"[Oo]n (?:host (a|b)|(both) hosts)[^.]*:")
USER = "alice"
# All that a repeated command must leave alone.
STATE = "find /etc/starling /var/lib/starling-ca -type f -exec sha256sum {} + 2>/dev/null | sort; systemctl show --property MainPID starling"


@dataclass
class Step:
    hosts: str  # empty for the build machine
    commands: str
    output: str


def steps() -> list[Step]:
    """Each block runs on the hosts that the text has named last."""
    found = []
    hosts = ""
    for text, commands, output in STEP.findall(GUIDE.read_text()):
        for one, both in HOSTS.findall(text):
            hosts = "ab" if both else one
        found.append(Step(hosts, commands, output))
    return found


def pattern(line: str) -> str:
    """Numbers and spacing may differ from the guide, and `...` stands for any text."""
    words = (re.sub(r"\d+", r"\\d+", re.escape(word)) for word in line.split())
    return re.sub(r"(\\\.){3,}", ".*", r"\s+".join(words))


def as_user(machine: Machine, commands: str) -> str:
    return machine.run("runuser", "--login", USER, "--command", f"exec 2>&1; set -e; {commands}")


def follow_guide(first: Machine, second: Machine, package: Path) -> str:
    """Runs all steps after the build, as a user with sudo. Returns the join token."""
    machines = {"a": first, "b": second}
    for machine in machines.values():
        machine.shell(f"useradd --create-home {USER} && echo '{USER} ALL=NOPASSWD: ALL' >/etc/sudoers.d/{USER}")
        machine.copy(package, f"/home/{USER}/{package.name}")

    token = ""
    for step in steps():
        for host in step.hosts:
            printed = as_user(machines[host], step.commands.replace("TOKEN", token))
            print(f"{host}$ {step.commands}{printed}")

            for line in step.output.splitlines():
                assert re.search(pattern(line), printed), f"the output lacks: {line}"
            if join := re.search(r"echo (\S+) \| sudo starling join - --start", printed):
                token = join[1]
            if "http.server" in step.commands:
                until("the web server listens", lambda: second.shell("curl --silent http://127.0.0.1:8080/", check=False))
    return token


def fails(machine: Machine, script: str) -> str:
    """The error of a command."""
    return machine.shell(f"if {script} 2>&1; then exit 1; fi")


def repeat_commands(first: Machine, second: Machine, token: str, other: str) -> None:
    """After the guide, its commands change nothing, and the token of an `other` mesh is refused."""
    assert first.shell("getent hosts orders.mesh").startswith("240.77.")

    before = [first.shell(STATE), second.shell(STATE)]
    again = first.shell("starling init --ttl 1s -o json 2>&1")
    assert not json.loads(again)["changed"], again
    for step in steps():
        if "starling join" in step.commands or "starling register" in step.commands:
            as_user(second, step.commands.replace("TOKEN", token))

    expired = json.loads(again)["token"]
    expires = datetime.fromisoformat(json.loads(again)["expires"])
    until("the token has expired", lambda: datetime.now(UTC) > expires + timedelta(seconds=1))
    assert not json.loads(second.shell(f"echo {expired} | starling join - --start -o json"))["changed"]
    assert "already the node" in fails(first, "starling init --trust-domain other.example")
    assert "token create" in second.shell("starling init")
    assert "another mesh" in fails(second, f"echo {other} | starling join - --start --force")
    assert [first.shell(STATE), second.shell(STATE)] == before

    for machine in (first, second):
        assert machine.shell("systemctl is-active starling-containers") == "active"

    first.shell("apt-get purge -y starling && test -e /var/lib/starling-ca/ca.key && ! ip route show table local | grep 240.77")
