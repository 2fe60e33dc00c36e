"""Servers and callers for the tests under load."""

import contextlib
import re
import time
from collections.abc import Iterator

from cluster import HERE
from manifests import Manifest, app, pod, service
from mesh import Mesh, wait
from steps import AGENTS, ROLLOUT, log_of

# Targets of app.py. These may be repeated after a power failure.
TO_PODS = "get=echo.shop.mesh. grpc=echo-grpc.shop.mesh. tcp=echo-tcp.shop.mesh."
TO_VMS = "get=echo.mesh. grpc=echo-grpc.mesh. tcp=echo-tcp.mesh."
# `db` has one pod, so its calls must wait for the agent of node2.
FROM_VM = f"{TO_PODS} post=echo.shop.mesh. post=db.shop.mesh."
FROM_POD = f"{TO_VMS} post=echo.mesh. get=echo post=echo once=echo post=db once=db post=db-0.db-headless"
# Without a request, a pod gets no CPU time on a busy machine.
RESOURCES = {"requests": {"cpu": "50m"}}


def start_servers(mesh: Mesh) -> None:
    """Starts `echo` on both VMs and on both nodes, and `db` on node2."""
    for vm in ("vm1", "vm2"):
        mesh.run(f"""setsid /usr/bin/python3 -B {HERE}/app.py serve >/var/log/app.log 2>&1 &
            starling register echo --address 127.0.0.1:8080 --health /
            starling register echo-grpc --address 127.0.0.1:8081 --protocol grpc
            starling register echo-tcp --address 127.0.0.1:8082 --protocol tcp --label starling.mesh/replicated=true""", vm)

    server = app("serve", resources=RESOURCES, readinessProbe={"httpGet": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 5})
    labels = {"app": "echo"}
    spread = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": labels}}
    spec = server | {"topologySpreadConstraints": [spread | {"matchLabelKeys": ["pod-template-hash"]}]}
    spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}
    deployment = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "echo", "namespace": "shop"}, "spec": spec}
    mesh.apply(deployment, service("echo", "shop", labels, http=8080, grpc=8081, tcp=8082))

    labels = {"app": "db"}
    db = pod("db-0", "shop", "", labels, nodeName="node2", hostname="db-0", subdomain="db-headless", **server)
    headless = service("db-headless", "shop", labels, http=8080)
    headless["spec"]["clusterIP"] = "None"
    mesh.apply(db, headless, service("db", "shop", labels, http=8080, tcp=8082))
    mesh.run("kubectl -n shop rollout status deployment/echo --timeout=2m && kubectl -n shop wait pod/db-0 --for=condition=Ready --timeout=2m")


def both_serve(mesh: Mesh) -> None:
    names = ("echo.shop", "echo-grpc.shop", "echo-tcp.shop")
    wait("two endpoints of each service", lambda: all([one["state"] for one in mesh.endpoints(name)] == ["ready"] * 2 for name in names), timeout=180)


def agents(mesh: Mesh) -> dict[str, Manifest]:
    return {agent["metadata"]["name"]: agent for agent in mesh.get(AGENTS)["items"]}


def finish_rollout(mesh: Mesh) -> None:
    mesh.run(ROLLOUT)
    mesh.until(f"[ $(kubectl get {AGENTS} -o name | wc -l) = 2 ]")
    both_serve(mesh)


@contextlib.contextmanager
def under_load(mesh: Mesh, from_vm: str = FROM_VM, from_pod: str = FROM_POD, may_bypass: bool = False) -> Iterator[None]:
    """Calls from vm1, and from a pod on node1. The fixture `no_failed_calls` reports their failures."""
    log = mesh.disks / "vm1/var/log/calls.log"
    mesh.run(f"setsid /usr/bin/python3 -B {HERE}/app.py call {mesh.rate} {from_vm} >/var/log/calls.log 2>&1 & echo $! >/run/calls.pid")
    name = f"caller-{time.monotonic_ns()}"
    mesh.apply(pod(name, "shop", "", nodeName="node1", restartPolicy="Never", **app("call", str(mesh.rate), *from_pod.split(), resources=RESOURCES)))

    def outputs() -> list[str]:
        return [log.read_text(), log_of(mesh, name)]

    wait("both callers are ready", lambda: all("ready\n" in output for output in outputs()))
    yield

    mesh.run(f"kill $(cat /run/calls.pid); kubectl -n shop exec {name} -- kill 1 || :")
    wait("both callers have ended", lambda: all("done " in output for output in outputs()))
    for caller, output in zip(("from a VM", "from a pod"), outputs(), strict=True):
        failed = re.findall("failed .*" if may_bypass else "(?:failed|bypassed) .*", output.split("ready\n")[1])
        print(f"{caller}: {len(failed)} failed of {output.split('done ')[1].strip()}", *failed[:5], sep="\n    ", flush=True)
        mesh.failed_calls += [f"{caller}: {call}" for call in failed]
    mesh.run(f"kubectl -n shop delete pod {name} --wait=false")
