"""Calls in each direction during rollouts, upgrades, and failures of a node and of the API server."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator

from mesh import HERE, Manifest, Mesh, app, pod, service, wait
from steps import FAILURES, ROLLOUT, join, step

# Targets of app.py. These may be repeated after a power failure.
TO_PODS = "get=echo.shop.mesh. grpc=echo-grpc.shop.mesh. tcp=echo-tcp.shop.mesh."
TO_VMS = "get=echo.mesh. grpc=echo-grpc.mesh. tcp=echo-tcp.mesh."
# `db` has one pod, so its calls must wait for the agent of node2.
FROM_VM = f"{TO_PODS} post=echo.shop.mesh. post=db.shop.mesh."
FROM_POD = f"{TO_VMS} post=echo.mesh. get=echo post=echo once=echo post=db once=db post=db-0.db-headless"
# Without a request, a pod gets no CPU time on a busy machine.
RESOURCES = {"requests": {"cpu": "50m"}}
AGENTS = "pods -n starling -l app.kubernetes.io/component=node"
UPGRADE = "helm upgrade starling deploy/kubernetes/chart -n starling --reuse-values"


def start_servers(mesh: Mesh) -> None:
    """Starts `echo` on both VMs and on both nodes, and `db` on node2."""
    for vm in ("vm1", "vm2"):
        mesh.run(f"""setsid /usr/bin/python3 -B {HERE}/app.py serve >/var/log/app.log 2>&1 &
            starling register echo --address 127.0.0.1:8080 --health /
            starling register echo-grpc --address 127.0.0.1:8081 --protocol grpc
            starling register echo-tcp --address 127.0.0.1:8082 --protocol tcp""", vm)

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
    wait("two endpoints of each service", lambda: all([one["state"] for one in mesh.endpoints(name)] == ["ready"] * 2 for name in names), 180)


def agents(mesh: Mesh) -> dict[str, Manifest]:
    return {agent["metadata"]["name"]: agent for agent in mesh.get(AGENTS)["items"]}


def finish_rollout(mesh: Mesh) -> None:
    mesh.run(ROLLOUT)
    mesh.until(f"[ $(kubectl get {AGENTS} -o name | wc -l) = 2 ]")
    both_serve(mesh)


def log_of(mesh: Mesh, name: str) -> str:
    """The output of the containers of a pod, each line with its time."""
    with contextlib.suppress(FileNotFoundError):
        return "".join(file.read_text() for file in sorted(mesh.dir.glob(f"node*/var/log/pods/*_{name}_*/*/*.log")))
    return ""


@contextlib.contextmanager
def under_load(mesh: Mesh, what: str, from_vm: str = FROM_VM, from_pod: str = FROM_POD, may_bypass: bool = False) -> Iterator[None]:
    """Calls from vm1, and from a pod on node1."""
    log = mesh.dir / "vm1/var/log/calls.log"
    mesh.run(f"setsid /usr/bin/python3 -B {HERE}/app.py call {mesh.rate} {from_vm} >/var/log/calls.log 2>&1 & echo $! >/run/calls.pid")
    name = f"caller-{time.monotonic_ns()}"
    mesh.apply(pod(name, "shop", "", nodeName="node1", restartPolicy="Never", **app("call", str(mesh.rate), *from_pod.split(), resources=RESOURCES)))

    def outputs() -> list[str]:
        return [log.read_text(), log_of(mesh, name)]

    wait("both callers are ready", lambda: all("ready\n" in output for output in outputs()))
    with step(what):
        yield
        mesh.run(f"kill $(cat /run/calls.pid); kubectl -n shop exec {name} -- kill 1 || :")
        wait("both callers have ended", lambda: all("done " in output for output in outputs()))
        for caller, output in zip(("from a VM", "from a pod"), outputs(), strict=True):
            failed = re.findall("failed .*" if may_bypass else "(?:failed|bypassed) .*", output.split("ready\n")[1])
            print(f"{'':13}{caller}: {len(failed)} failed of {output.split('done ')[1].strip()}", *failed[:5], sep="\n    ", flush=True)
            if failed:
                FAILURES.append(f"{what}: {caller}")
    mesh.run(f"kubectl -n shop delete pod {name} --wait=false")


def test_busy_upgrade(mesh: Mesh) -> None:
    with under_load(mesh, "an upgrade with a busy connection drains one node at a time, where pods still start", from_pod=f"{FROM_POD} session=db"):
        old = agents(mesh)
        mesh.run(f"{UPGRADE} --set nodeAgent.shards=1")
        (first,) = wait("an agent drains", lambda: [name for name in old if "draining successor" in log_of(mesh, name)])
        (second,) = old.keys() - {first}

        script = "wget -qO- http://echo:8080/ && echo; sleep 1000"
        mesh.apply(pod("late", "shop", script, nodeName=old[first]["spec"]["nodeName"]))
        wait("a new pod calls", lambda: "meshed" in log_of(mesh, "late"))
        assert "standing by" not in log_of(mesh, first), "the pod has waited for the drain"

        wait("the end of the drain", lambda: "standing by" in log_of(mesh, first))
        assert "draining successor" not in log_of(mesh, second)
        assert "were cut" in log_of(mesh, first), "the busy connection was not captured"
        finish_rollout(mesh)
        mesh.run("kubectl -n shop exec late -- wget -qO- http://echo:8080/ | grep meshed")


def test_api_outage(mesh: Mesh) -> None:
    # After the outage, Kubernetes marks all pods as unready for a moment, which would interrupt its own DNS.
    mesh.run("""kubectl -n kube-system patch service kube-dns -p '{"spec": {"publishNotReadyAddresses": true}}'""")

    # The kubelet may take longer to restart a container than calls wait for the only pod of `db`.
    from_pod = f"{TO_VMS} get=echo post=echo once=echo"
    with under_load(mesh, "the API server is away for a minute, and a node agent restarts meanwhile", f"{TO_PODS} post=echo.shop.mesh.", from_pod):
        # The controllers of `control` run on; all that depend on the API server lose it.
        block = "nft add table ip away; nft add chain ip away in '{ type filter hook input priority 0; }'; nft add rule ip away in tcp dport 6443 drop"
        mesh.run(block, "control")
        end = time.monotonic() + 60
        process = mesh.run("pgrep -of '^/usr/bin/starling k8s node'", "node2")
        mesh.run(f"kill {process}", "node2")
        mesh.until(f"[ ! -e /proc/{process} ] && curl -sf http://127.0.0.1:4191/ready", "node2")
        both_serve(mesh)
        wait("the minute is over", lambda: time.monotonic() > end)

        mesh.run("nft delete table ip away", "control")
        mesh.run("kubectl wait nodes --all --for=condition=Ready --timeout=2m")
        finish_rollout(mesh)


def test_uninstall(mesh: Mesh) -> None:
    from_pod = "get=echo post=echo once=echo post=db post=db-0.db-headless"
    with under_load(mesh, "an uninstall moves HTTP clients to direct connections", TO_VMS, from_pod, may_bypass=True):
        mesh.run("helm uninstall starling -n starling --wait")


def part(mesh: Mesh) -> None:
    join(mesh)
    mesh.run("kubectl -n shop delete deployment orders")
    start_servers(mesh)

    with under_load(mesh, "a rollout"):
        mesh.run("kubectl -n shop rollout restart deployment/echo && kubectl -n shop rollout status deployment/echo --timeout=2m")
        both_serve(mesh)
    test_busy_upgrade(mesh)
    with under_load(mesh, "the pod of the caller's node agent is deleted"):
        mesh.run(f"kubectl -n starling delete pod {mesh.node_agent('node1')}")
        finish_rollout(mesh)
        assert "previous agent to drain" in log_of(mesh, mesh.node_agent("node1")), "the node was without an agent"
    test_api_outage(mesh)

    # The node may have processed a call. The mesh knows only of HTTP's GET that it is safe to repeat.
    route = "".join(f'[[route]]\nservice = "echo-{protocol}.shop"\nrepeatable = true\n' for protocol in ("grpc", "tcp"))
    mesh.run("cat >/etc/starling/conf.d/route.toml && starling reload", stdin=route)
    with under_load(mesh, "a node loses power and boots", TO_PODS, TO_VMS):
        mesh.cluster("stop", "node2")
        mesh.until("starling members | grep 'node2.* down'")
        mesh.cluster("start", "node2")
        mesh.until("starling members | grep 'node2.* alive'", seconds=180)
        both_serve(mesh)

    mesh.until("curl -sf -m 2 http://db.shop.mesh:8080/")
    mesh.run("kubectl -n shop wait pod/db-0 --for=condition=Ready --timeout=2m")
    test_uninstall(mesh)
