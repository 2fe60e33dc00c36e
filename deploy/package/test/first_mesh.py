"""The commands of docs/getting-started.md, on two fresh machines."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime, timedelta

from testnet import ROOT, until
from testnet.machines import Machine

GUIDE = ROOT / "docs/getting-started.md"
# All that a repeated command must leave alone.
STATE = "find /etc/starling /var/lib/starling-ca -type f -exec sha256sum {} + 2>/dev/null | sort; systemctl show --property MainPID starling"


def command(start: str) -> str:
    """The line of the guide that begins like this."""
    line = next(line for line in GUIDE.read_text().splitlines() if line.startswith(start))
    return line.replace("sudo ", "")


def fails(machine: Machine, script: str) -> str:
    """The error of a command."""
    return machine.shell(f"if {script} 2>&1; then exit 1; fi")


def scenario(first: Machine, second: Machine) -> None:
    """The machines have the package, and `second` a web server at 127.0.0.1:8080."""
    first.shell("starling ca init --dir /tmp/other --trust-domain mesh.internal && starling ca enroller --dir /tmp/other --name x --service x --out /tmp/x")
    other = first.shell("starling token create --dir /tmp/other --name '*' --service x --seed 127.0.0.1:1 -o name")

    printed = first.shell(command("sudo starling init") + " 2>&1")
    assert "starling-recovery-v1." in printed and "/var/lib/starling-ca" in printed and "any service" in printed, printed
    found = re.search(r"echo \S+ \| sudo starling join - --start", printed)
    assert found, printed
    join = found[0].replace("sudo ", "")

    second.shell(join)
    second.shell(command("sudo starling register"))
    assert first.shell(command("curl http://orders.mesh/") + " --fail --silent")
    assert first.shell("getent hosts orders.mesh").startswith("240.77.")

    before = [first.shell(STATE), second.shell(STATE)]
    again = first.shell("starling init --ttl 1s -o json 2>&1")
    assert not json.loads(again)["changed"], again
    second.shell(join)
    second.shell(command("sudo starling register"))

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
