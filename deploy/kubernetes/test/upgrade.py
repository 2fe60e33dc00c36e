"""Upgrades of the node agents from the last release, upgrades that fail, and rollbacks."""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator

from load import FROM_POD, UPGRADE, agents, both_serve, finish_rollout, log_of, start_servers, under_load
from mesh import ROOT, Mesh, guide, pod, wait
from steps import NODES, step

RELEASE = "eefd3dbb"
ROLLBACK = "helm rollback starling -n starling"
PORT_IN_USE = ("--set nodeAgent.adminPort=9100", "cannot listen on 127.0.0.1:9100")
# Values, and what the log or the status of the new pod says about them.
BAD_VALUES = (
    PORT_IN_USE,
    ("--set-literal 'config=log.levl = 1'", "log.levl"),
    ("""--set-literal 'config=log.access = "/missing/access.log"'""", "keeps serving"),
    ("--set 'seeds={10.98.0.101:7999}'", "cannot join"),
    (f"--set fingerprint={'ab' * 32}", "cannot join"),
    ("--set cni.confDir=/etc/cni/missing.d", "cni.confDir"),
    ("--set nodeAgent.resources.requests.memory=48Mi,nodeAgent.resources.limits.memory=48Mi", "memory limit is 48Mi"),
    ("--set image.tag=missing", "ImagePull"),
)


def install(mesh: Mesh, chart: str, values: str = "") -> None:
    mesh.create_mesh()
    for vm in ("vm1", "vm2"):
        mesh.run(guide("Join the mesh of your VMs")[0].splitlines()[0], vm)
    mesh.run(f"""helm install starling {chart} -n starling --create-namespace --wait {values} --set nodeAgent.resources.requests.cpu=500m \\
            --set "seeds={{$SEEDS}},fingerprint=$(starling identity --fingerprint),webhook.enabled=false,gateway.enabled=false"
        kubectl create namespace shop && kubectl label namespace shop starling.mesh/inject=enabled""")
    mesh.until("kubectl -n shop get serviceaccount default")
    mesh.apply(pod("client", "shop", "sleep 10000"))
    start_servers(mesh)
    for node in NODES:
        occupy(mesh, node, "127.0.0.1:9100")


def install_release(mesh: Mesh) -> None:
    image = f"localhost/starling:{RELEASE}"
    if subprocess.run(["buildah", "inspect", "--type=image", image], capture_output=True, check=False).returncode:
        binary = subprocess.check_output([ROOT / "tests/compat/released", RELEASE], text=True).strip()
        subprocess.check_output([ROOT / "deploy/image/build", "--binary", binary, "--tag", image])
    mesh.cluster("load", image)

    chart = subprocess.check_output(["git", "archive", RELEASE, "deploy/kubernetes/chart"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", mesh.files], input=chart, check=True)
    # Longer than the 6 s after which its pods are not ready.
    drain = """--set-literal 'config=defaults.drain_timeout = "15s"'"""
    install(mesh, f"{mesh.files}/deploy/kubernetes/chart", f"--set image.tag={RELEASE} {drain}")


def occupy(mesh: Mesh, node: str, address: str) -> None:
    mesh.run(f"setsid /opt/bin/busybox httpd -p {address} -h /var/tmp >/dev/null 2>&1", node)


@contextlib.contextmanager
def stopped_upgrade(mesh: Mesh, command: str, undo: str = ROLLBACK) -> Iterator[tuple[str, str]]:
    """Yields the old and the new pod of the first node. Then expects the other node untouched, and the old containers still in place."""
    before = agents(mesh)
    drains = {name: log_of(mesh, name).count("Replaced") for name in before}
    mesh.run(f"""{command}
        generation=$(kubectl -n starling get daemonset/starling-node -o jsonpath={{.metadata.generation}})
        kubectl -n starling wait daemonset/starling-node --for=jsonpath={{.status.observedGeneration}}=$generation --timeout=90s""")

    # Each node whose pod is younger than `minReadySeconds` gets a new pod at once.
    _, new = min(wait("a new pod", lambda: [(agent["metadata"]["creationTimestamp"], name) for name, agent in agents(mesh).items() if name not in before]))
    node = wait("its node", lambda: agents(mesh)[new]["spec"].get("nodeName"))
    old, other = sorted(before, key=lambda name: before[name]["spec"]["nodeName"] != node)
    yield old, new

    assert log_of(mesh, other).count("Replaced") == drains[other]
    both_serve(mesh)
    mesh.run(undo)
    finish_rollout(mesh)
    after = agents(mesh)
    assert after.keys() == before.keys()
    for agent in after.values():
        (container,) = agent["status"]["containerStatuses"]
        assert container["ready"] and container["restartCount"] == 0 and "deletionTimestamp" not in agent["metadata"], agent


def test_refused(mesh: Mesh, values: str, cause: str) -> None:
    with step(f"no handover with {values}"), stopped_upgrade(mesh, f"{UPGRADE} --set image.tag=,controller.enabled=false {values}") as (old, new):
        if cause == "ImagePull":
            mesh.until(f"kubectl -n starling get pod {new} | grep {cause}")
        else:
            wait(cause, lambda: cause in log_of(mesh, new))
        assert "Replaced" not in log_of(mesh, old)


def ordinary_call(mesh: Mesh) -> str:
    return mesh.run("kubectl -n shop exec client -- wget -qO- http://echo:8080/")


def part(mesh: Mesh) -> None:
    with step(f"the chart and the image of {RELEASE}"):
        install_release(mesh)
        refused = mesh.attempt("starling --kube status")
        assert refused.returncode == 1 and "too old" in refused.stderr, refused

    with under_load(mesh, "bad upgrades stop at the first node", may_bypass=True):
        for values, cause in BAD_VALUES:
            test_refused(mesh, values, cause)

    with under_load(mesh, "an upgrade with a busy connection, one node at a time", from_pod=f"{FROM_POD} session=db-tcp.shop.mesh.", may_bypass=True):
        released = json.loads(mesh.run("helm status starling -n starling -o json"))["version"]
        mesh.run(f"{UPGRADE} --set image.tag=")
        finish_rollout(mesh)

        first, second = sorted(agents(mesh).values(), key=lambda agent: agent["metadata"]["creationTimestamp"])
        ready = next(condition["lastTransitionTime"] for condition in first["status"]["conditions"] if condition["type"] == "Ready")
        asked = next(line for line in log_of(mesh, second["metadata"]["name"]).splitlines() if "previous agent to drain" in line)
        assert ready < asked.split()[3], (ready, asked)
        assert ordinary_call(mesh) == "direct"

    with under_load(mesh, "the capture of Service addresses is turned on", may_bypass=True):
        mesh.run(f"{UPGRADE} --set nodeAgent.captureAddresses=true,nodeAgent.minReadySeconds=1")
        finish_rollout(mesh)
        wait("a captured call", lambda: ordinary_call(mesh) == "meshed")

    with under_load(mesh, f"a rollback to {RELEASE}", may_bypass=True):
        mesh.run(f"{ROLLBACK} {released}")
        finish_rollout(mesh)
        assert all(agent["spec"]["containers"][0]["image"].endswith(RELEASE) for agent in agents(mesh).values())
        assert ordinary_call(mesh) == "direct"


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


def part_fallback(mesh: Mesh) -> None:
    with step("the chart"):
        install(mesh, "deploy/kubernetes/chart")

    with under_load(mesh, "a port is in use"):
        test_refused(mesh, *PORT_IN_USE)

    # The new agent attributes this port to the old one, so it fails only after the handover.
    for node in NODES:
        occupy(mesh, node, "127.0.0.2:4191")
    with under_load(mesh, "the new agent cannot start"), fallback(mesh, f"{UPGRADE} --set nodeAgent.adminAddress=0.0.0.0") as new:
        wait("the error", lambda: "0.0.0.0:4191" in log_of(mesh, new))

    killed = f"{UPGRADE} --set nodeAgent.shards=1,nodeAgent.minReadySeconds=600"
    with step("the new agent is killed when it is ready, as by a memory limit"), fallback(mesh, killed) as new:
        mesh.run(f"kubectl -n starling wait pod/{new} --for=condition=Ready --timeout=90s")
        agent = agents(mesh)[new]
        container = agent["status"]["containerStatuses"][0]["containerID"].split("//")[1]
        mesh.run(f"ctr --namespace=k8s.io tasks kill --signal=KILL {container}", agent["spec"]["nodeName"])

    patch = {"spec": {"template": {"spec": {"volumes": [{"name": "netns", "hostPath": {"path": "/run/no-netns"}}]}}}}
    command = f"kubectl -n starling patch daemonset/starling-node -p '{json.dumps(patch)}'"
    with step("the new agent runs, but cannot capture"), fallback(mesh, command, "kubectl -n starling rollout undo daemonset/starling-node") as new:
        wait("the end of its probation", lambda: "so the previous agent serves again" in log_of(mesh, new), 120)
