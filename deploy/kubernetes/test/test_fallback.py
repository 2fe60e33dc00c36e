"""New node agents that fail after the handover."""

import contextlib
import json
from collections.abc import Iterator

import pytest
from cluster import NODES
from load import agents, under_load
from manifests import pod
from mesh import Mesh, wait
from steps import UPGRADE, log_of
from upgrades import PORT_IN_USE, ROLLBACK, expect_no_handover, install, occupy, stopped_upgrade

pytestmark = pytest.mark.sequential


@contextlib.contextmanager
def fallback(mesh: Mesh, command: str, undo: str = ROLLBACK) -> Iterator[str]:
    """Yields the new pod. Then expects that the old agent has resumed once, and that the restarted new one leaves it alone."""
    resumed = {name: log_of(mesh, name).count("serves again") for name in agents(mesh)}
    with stopped_upgrade(mesh, command, undo) as (old, new):
        yield new
        wait("the new agent gives up", lambda: "this container has restarted" in log_of(mesh, new))
        mesh.until(f"kubectl -n starling exec {old} -- starling status")
        assert log_of(mesh, old).count("serves again") == resumed[old] + 1
        mesh.until(f"(kubectl -n starling exec {old} -- starling check || :) | grep '{new} has not taken over'")

        node = agents(mesh)[old]["spec"]["nodeName"]
        mesh.apply(pod(f"after-{new}", "shop", "wget -qO- http://web.mesh/", nodeName=node, restartPolicy="Never"))
        wait("a new pod calls", lambda: "web on vm" in log_of(mesh, f"after-{new}"))


def test_chart_installs(mesh):
    install(mesh, "deploy/kubernetes/chart")


def test_port_in_use_prevents_the_handover(mesh):
    with under_load(mesh):
        expect_no_handover(mesh, *PORT_IN_USE)


def test_old_agent_resumes_if_the_new_one_cannot_start(mesh):
    # The new agent attributes this port to the old one, so it fails only after the handover.
    for node in NODES:
        occupy(mesh, node, "127.0.0.2:4191")
    with under_load(mesh), fallback(mesh, f"{UPGRADE} --set nodeAgent.adminAddress=0.0.0.0") as new:
        wait("the error", lambda: "0.0.0.0:4191" in log_of(mesh, new))


def test_old_agent_resumes_if_the_new_one_is_killed(mesh):
    """The new agent is killed when it is ready, as by a memory limit."""
    killed = f"{UPGRADE} --set nodeAgent.shards=1,nodeAgent.minReadySeconds=600"
    with fallback(mesh, killed) as new:
        mesh.run(f"kubectl -n starling wait pod/{new} --for=condition=Ready --timeout=90s")
        agent = agents(mesh)[new]
        container = agent["status"]["containerStatuses"][0]["containerID"].split("//")[1]
        mesh.run(f"ctr --namespace=k8s.io tasks kill --signal=KILL {container}", agent["spec"]["nodeName"])


def test_old_agent_resumes_if_the_new_one_cannot_capture(mesh):
    patch = {"spec": {"template": {"spec": {"volumes": [{"name": "netns", "hostPath": {"path": "/run/no-netns"}}]}}}}
    command = f"kubectl -n starling patch daemonset/starling-node -p '{json.dumps(patch)}'"
    with fallback(mesh, command, "kubectl -n starling rollout undo daemonset/starling-node") as new:
        wait("the end of its probation", lambda: "so the previous agent serves again" in log_of(mesh, new), timeout=120)
