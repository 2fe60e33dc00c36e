"""Steps of the part `faults`: DNS, accounts, the gateway, and a node agent that has lost its data."""

from __future__ import annotations

import json

from mesh import Manifest, Mesh, pod, service
from sidecars import account
from steps import NODES, SERVER, step

WORKER = "kubectl -n shop exec worker --"


def importing(name: str, target: str) -> Manifest:
    metadata = {"name": name, "annotations": {"starling.mesh/import": target}}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": 80}]}}


def test_account(mesh: Mesh) -> None:
    with step("a pod of the account `app.worker` starts, and calls under a name of its own"):
        worker = pod("worker", "shop", SERVER, {"app": "worker"}, serviceAccountName="app.worker", nodeName="node2")
        outside = pod("outside", "default", "sleep 1000", nodeName="node1")
        mesh.apply(account("app.worker", "shop"), service("worker", "shop", {"app": "worker"}, http=80), worker, outside)
        mesh.until(f"{WORKER} wget -T 5 -qO- http://web.mesh/")
        mesh.until("starling edges | grep app-worker--f0abcb232ff1f805.shop")


def test_without_coredns(mesh: Mesh) -> None:
    with step("mesh names resolve without CoreDNS"):
        mesh.run("""kubectl -n kube-system scale deployment coredns --replicas=0
            kubectl -n kube-system wait pod -l k8s-app=kube-dns --for=delete --timeout=90s""")
        mesh.run(f"{WORKER} timeout 20 wget -qO- http://web.mesh/ http://orders.shop.mesh/")
        mesh.run("kubectl -n kube-system scale deployment coredns --replicas=1")


def test_gateway(mesh: Mesh) -> None:
    with step("an import keeps its port when another one has the same hash"):
        mesh.apply(importing("web", "web"))
        mesh.until("kubectl exec outside -- wget -T 2 -qO- http://web/ | grep 'web on vm'")
        before = mesh.get("endpointslice web-starling")["ports"]
        mesh.apply(importing("billing-137", "orders.shop"))
        mesh.until("kubectl exec outside -- wget -T 2 -qO- http://billing-137/ | grep 'orders on'")
        assert mesh.get("endpointslice web-starling")["ports"] == before
    with step("after a rollout, gateways and webhooks are on both nodes, and imports have their ports"):
        mesh.run("kubectl -n starling rollout restart deployment starling-gateway starling-webhook")
        for name in ("gateway", "webhook"):
            mesh.run(f"kubectl -n starling rollout status deployment starling-{name} --timeout=3m")
            pods = mesh.get(f"pods -n starling -l app.kubernetes.io/component={name}")["items"]
            assert {one["spec"]["nodeName"] for one in pods if "deletionTimestamp" not in one["metadata"]} == set(NODES)
        assert mesh.get("endpointslice web-starling")["ports"] == before


def test_lost_data(mesh: Mesh) -> None:
    direct = f"kubectl exec outside -- wget -T 2 -qO- http://{mesh.get('pod worker -n shop')['status']['podIP']}/"
    with step("an isolated agent without its data opens no port, releases no pod, and is not ready"):
        mesh.run(direct)
        spec = {"services": ["worker"], "action": "Allow", "rules": [{"from": [{"service": "orders.shop"}]}]}
        policy = {"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": "worker", "namespace": "shop"}, "spec": spec}
        mesh.run(f"starling apply --dir {mesh.files}/ca -f -", stdin=json.dumps(policy))
        mesh.until(f"! {direct}")

        mesh.run("""nft 'add table inet cut; add chain inet cut input { type filter hook input priority 0; }
                add rule inet cut input th dport { 7946, 7947 } drop; add rule inet cut input th sport { 7946, 7947 } drop'
            agent=$(pgrep -f '^/usr/bin/starling k8s node')
            kill -STOP $agent; rm -r /var/lib/cni/starling/data; kill -KILL $agent""", "node2")
        mesh.until("curl -s http://127.0.0.1:4191/ready | grep policies", "node2")
        mesh.apply(pod("held", "shop", "sleep 1000", nodeName="node2"))
        mesh.until("kubectl -n shop describe pod held | grep 'policies yet'")
        assert not mesh.succeeds(direct)
    with step("it serves once it reaches a member"):
        mesh.run("nft delete table inet cut", "node2")
        mesh.until("kubectl -n shop exec held -- wget -T 2 -qO- http://web.mesh/", seconds=180)
        assert not mesh.succeeds(direct)
        mesh.run("kubectl -n shop delete pod held worker --wait=false")


def test_all(mesh: Mesh) -> None:
    test_account(mesh)
    test_without_coredns(mesh)
    test_gateway(mesh)
    test_lost_data(mesh)
