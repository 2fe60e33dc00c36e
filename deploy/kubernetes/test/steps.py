"""Steps and commands that several parts of the cluster tests share."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator

from mesh import Mesh, guide

NODES = ("node1", "node2")
ORDERS = "kubectl -n shop exec deployment/orders -c orders --"
ROLLOUT = "kubectl -n starling rollout status daemonset/starling-node --timeout=3m"
SERVER = "echo $HOSTNAME >/index.html; exec httpd -f -p 80 -h /"
CNI_FILE = "/etc/cni/net.d/00-pods.conflist"
CNI_ENTRY = ', {"type": "starling-cni"}'
# Everything that a node agent leaves on its node.
TRACES = """grep -rl starling /etc/cni/net.d || :; find /opt/lib/cni /var/lib/cni -name '*starling*'
    for netns in /run/netns/*; do nsenter --net=$netns sh -c 'nft list tables; ip rule | grep fwmark' 2>/dev/null || :; done"""
# Steps with failed calls. The following ones still run.
FAILURES: list[str] = []


@contextlib.contextmanager
def step(what: str) -> Iterator[None]:
    start = time.monotonic()
    yield
    print(f"ok {time.monotonic() - start:6.1f} s  {what}", flush=True)


def join(mesh: Mesh) -> None:
    with step("four commands to pods that answer a VM by name, and call it"):
        mesh.create_mesh()
        install, calls = guide("Join the mesh of your VMs")
        mesh.run(install.splitlines()[0], "vm2")
        mesh.run(install)
        output = mesh.run(calls)
        assert "orders on orders-" in output and "web on vm" in output and "node" in output, output


def check_of(mesh: Mesh, node: str) -> str:
    return mesh.attempt(f"kubectl -n starling exec {mesh.node_agent(node)} -- starling check").stdout


def is_well(mesh: Mesh, node: str) -> bool:
    return bool(re.fullmatch(r"(ok .*\n| .*\n)+", check_of(mesh, node)))
