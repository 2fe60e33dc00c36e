"""No CoreDNS, colliding imports, lost data, a new signing key, a blocked port, and programs that rewrite the CNI configuration."""

import json

import pytest
from cluster import NODES
from manifests import Manifest, account, pod, service
from mesh import Mesh
from steps import CNI_ENTRY, CNI_FILE, SERVER, check_of, ip_of, join

pytestmark = pytest.mark.sequential

WORKER = "kubectl -n shop exec worker --"


def importing(name: str, target: str) -> Manifest:
    metadata = {"name": name, "annotations": {"starling.mesh/import": target}}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": 80}]}}


def direct_call(mesh: Mesh) -> str:
    return f"kubectl exec outside -- wget -T 2 -qO- http://{ip_of(mesh, 'worker')}/"


def test_pods_and_vms_call_each_other(mesh):
    join(mesh)


def test_account_with_a_dot_calls_under_its_own_name(mesh):
    worker = pod("worker", "shop", SERVER, {"app": "worker"}, serviceAccountName="app.worker", nodeName="node2")
    outside = pod("outside", "default", "sleep 1000", nodeName="node1")
    mesh.apply(account("app.worker", "shop"), service("worker", "shop", {"app": "worker"}, http=80), worker, outside)
    mesh.until(f"{WORKER} wget -T 5 -qO- http://web.mesh/")
    mesh.until("starling edges | grep app-worker--f0abcb232ff1f805.shop")


def test_mesh_names_resolve_without_coredns(mesh):
    mesh.run("""kubectl -n kube-system scale deployment coredns --replicas=0
        kubectl -n kube-system wait pod -l k8s-app=kube-dns --for=delete --timeout=90s""")
    mesh.run(f"{WORKER} timeout 20 wget -qO- http://web.mesh/ http://orders.shop.mesh/")
    mesh.run("kubectl -n kube-system scale deployment coredns --replicas=1")


def test_import_keeps_its_port_after_a_hash_collision(mesh):
    mesh.apply(importing("web", "web"))
    mesh.until("kubectl exec outside -- wget -T 2 -qO- http://web/ | grep 'web on vm'")
    before = mesh.get("endpointslice web-starling")["ports"]
    mesh.apply(importing("billing-137", "orders.shop"))
    mesh.until("kubectl exec outside -- wget -T 2 -qO- http://billing-137/ | grep 'orders on'")
    assert mesh.get("endpointslice web-starling")["ports"] == before


def test_rollout_keeps_spread_and_import_ports(mesh):
    """After a rollout, gateways and webhooks are on both nodes, and imports have their ports."""
    before = mesh.get("endpointslice web-starling")["ports"]
    mesh.run("kubectl -n starling rollout restart deployment starling-gateway starling-webhook")
    for name in ("gateway", "webhook"):
        mesh.run(f"kubectl -n starling rollout status deployment starling-{name} --timeout=3m")
        pods = mesh.get(f"pods -n starling -l app.kubernetes.io/component={name}")["items"]
        assert {one["spec"]["nodeName"] for one in pods if "deletionTimestamp" not in one["metadata"]} == set(NODES)
    assert mesh.get("endpointslice web-starling")["ports"] == before


def test_isolated_agent_without_data_fails_closed(mesh):
    """An isolated agent without its data opens no port, releases no pod, and is not ready."""
    direct = direct_call(mesh)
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


def test_isolated_agent_serves_once_it_reaches_a_member(mesh):
    direct = direct_call(mesh)
    mesh.run("nft delete table inet cut", "node2")
    mesh.until("kubectl -n shop exec held -- wget -T 2 -qO- http://web.mesh/", seconds=180)
    assert not mesh.succeeds(direct)
    mesh.run("kubectl -n shop delete pod held worker --wait=false")


def test_pods_join_after_the_signing_key_changes(mesh):
    """After the cluster has changed its signing key, a sidecar joins and a captured pod starts."""
    mesh.run("""cd /etc/kubernetes/pki && openssl genrsa -out sa.key 2048 && openssl rsa -in sa.key -pubout >>sa.pub
        kill -KILL $(pidof kube-apiserver)""", "control")
    mesh.until("[ $(kubectl get --raw /openid/v1/jwks | grep -o '\"kid\"' | wc -l) = 2 ]")
    script = "wget -T 5 -qO- http://web.mesh/; sleep 1000"
    mesh.run("starling inject -f - | kubectl apply -f -", stdin=json.dumps(pod("injected", "default", script)))
    mesh.apply(pod("captured", "shop", script, nodeName="node2"))
    mesh.until("kubectl logs injected -c main | grep 'web on vm' && kubectl -n shop logs captured | grep 'web on vm'")


def test_check_names_a_blocked_port(mesh):
    sidecar = mesh.get("pod injected")
    mesh.run(f"iptables -I FORWARD -d {sidecar['status']['podIP']} -p tcp --dport 7947 -j DROP", sidecar["spec"]["nodeName"])
    mesh.until("(starling check || :) | grep -A 1 'TCP does not reach .*injected' | grep 7947")


def test_pods_are_captured_after_a_boot_resets_the_cni_configuration(mesh):
    mesh["node2"].power_off()
    file = mesh["node2"].disk / CNI_FILE.lstrip("/")
    file.write_text(file.read_text().replace(CNI_ENTRY, ""))
    assert "starling" not in file.read_text()
    mesh.power_on("node2")
    mesh.until("kubectl -n shop exec captured -- wget -T 2 -qO- http://web.mesh/", seconds=180)
    mesh.until(f"grep starling-cni {CNI_FILE}", "node2")


def test_agent_whose_cni_entry_does_not_last_is_not_ready(mesh):
    """An agent whose CNI entry does not last is not ready, and names the setting of Cilium."""
    mesh.until(f"sed -i 's/{CNI_ENTRY}//' {CNI_FILE}; ! curl -sf http://127.0.0.1:4191/ready", "node1")
    assert "cni.exclusive=false" in check_of(mesh, "node1")
