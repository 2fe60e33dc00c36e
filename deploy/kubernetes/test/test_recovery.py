"""A mesh of the cluster's own after the loss of all nodes, and after a reinstallation."""

import shutil

import pytest
from cluster import HERE, HOST_NUMBERS, NODES, SUBNET
from manifests import account, deployment, pod, service
from mesh import Mesh, wait
from resources import expect, policy
from steps import CNI_FILE, SERVER, guide, log_of

pytestmark = pytest.mark.sequential

INSTALL = guide("Install a standalone mesh")[0].strip() + " --set gateway.enabled=false,webhook.replicas=1"
CALLS = "while :; do wget -T 2 -qO- http://db.shop.svc.cluster.local./ 2>&1 || echo failed; sleep 0.2; done"
STARLING = "cd /var/tmp; starling --kube"
# The comments list certificates, which new nodes replace.
DOCUMENTS = f"{STARLING} get all --signed | grep -v '^#'"


def logs(mesh: Mesh, caller: str) -> str:
    return log_of(mesh, f"{caller}-*")


def expect_only_front_is_served(mesh: Mesh) -> None:
    """Waits for new calls of all three callers."""
    for caller, result in (("front", "db-"), ("other", "403"), ("outsider", "failed")):
        count = logs(mesh, caller).count(result)
        wait(f"{result} for {caller}", lambda caller=caller, result=result, count=count: logs(mesh, caller).count(result) > count + 5, timeout=300)


def expect_same_documents(mesh: Mesh, documents: str) -> None:
    wait("the documents", lambda: mesh.attempt(DOCUMENTS).stdout.strip() == documents)
    expect(mesh, "meshpolicy/db", "Accepted")


def replace_nodes(mesh: Mesh, numbers: dict[str, int]) -> None:
    """Only the images and the logs of a node remain. It gets the address with this number."""
    for node in NODES:
        mesh[node].power_off()
        for directory in ("var/lib/cni", "var/lib/kubelet", "var/tmp"):
            shutil.rmtree(mesh[node].disk / directory)
        (mesh[node].disk / CNI_FILE.lstrip("/")).write_text((HERE / "node/cni/net.d/00-pods.conflist").read_text().replace("NODE", node[-1]))
    mesh.run("kubectl delete nodes --all && kubectl delete pods -A --all --force")

    for node, number in numbers.items():
        mesh[node].address = f"{SUBNET}.{number}"
        for host in ("control", "vm1"):
            mesh[host].ip(f"route replace 10.244.{node[-1]}.0/24 via {mesh[node].address}")
    for node in NODES:
        mesh.power_on(node)


@pytest.fixture(scope="module")
def documents(mesh):
    return mesh.run(DOCUMENTS)


def test_mesh_gets_policies_and_a_revocation(mesh):
    notes = mesh.run(INSTALL)
    mesh.run("cd /var/tmp\n" + next(paragraph for paragraph in notes.split("\n\n") if "get secret starling-ca" in paragraph))
    mesh.create_namespace("shop", {"starling.mesh/inject": "enabled"})
    mesh.apply(account("front", "shop"))
    mesh.until(f"{STARLING} k8s allow shop --dir CA")
    mesh.apply(policy("db", {"from": [{"service": "front.shop"}]}))
    expect(mesh, "meshpolicy/db", "Accepted")

    mesh.run(f"({STARLING} token create --dir CA --name vm2) >{mesh.files}/token")
    mesh.run(f"starling join - <{mesh.files}/token", "vm2")
    mesh.start_vm("vm2", "")
    mesh.until(f"{STARLING} revoke vm2 --dir CA")
    mesh.run(f"{STARLING} policy default deny --dir CA")

    callers = [pod("front", "shop", CALLS, serviceAccountName="front"), pod("other", "shop", CALLS), pod("outsider", "default", CALLS)]
    mesh.apply(service("db", "shop", {"app": "db"}, http=80), *map(deployment, [pod("db", "shop", SERVER, {"app": "db"}), *callers]))
    expect_only_front_is_served(mesh)


def test_no_denied_call_passes_while_all_nodes_are_replaced(mesh, documents):
    assert "ok" in mesh.attempt(f"{STARLING} check --kube-node starling-enroller-0 | grep backup").stdout
    mesh.until("kubectl get mutatingwebhookconfiguration starling-webhook -o json | jq -e '.webhooks[] | select(.name | startswith(\"guard\")).rules'")
    replace_nodes(mesh, {})

    expect_only_front_is_served(mesh)
    assert "db-" not in logs(mesh, "other") + logs(mesh, "outsider")
    expect_same_documents(mesh, documents)


def test_reinstallation_keeps_the_documents(mesh, documents):
    mesh.run("helm uninstall starling -n starling --wait")
    wait("the enrollers are gone", lambda: not mesh.get("pods -n starling")["items"])
    mesh.run(f"{INSTALL} --timeout 8m")

    expect_only_front_is_served(mesh)
    expect_same_documents(mesh, documents)


def test_vm_is_found_again_by_nodes_with_new_addresses(mesh, monkeypatch):
    mesh.run(f"({STARLING} token create --dir CA --name vm1 --service web) | starling join -")
    mesh.start_vm("vm1", '[[service]]\nname = "web"\naddress = "127.0.0.1:8000"\nport = 80\n')
    mesh.until("kubectl -n starling get secret starling-backup -o json | jq -r '.data | with_entries(select(.key | endswith(\"hosts\")))[] | @base64d' | grep vm1")

    numbers = {node: HOST_NUMBERS[node] + 10 for node in NODES}
    for node, number in numbers.items():
        monkeypatch.setitem(HOST_NUMBERS, node, number)
    replace_nodes(mesh, numbers)

    mesh.until(f"{STARLING} endpoints web | grep vm1 && starling members | grep 'node1.*alive *{SUBNET}.21'", seconds=300)
    mesh.until("curl -s -m 2 -o /dev/null -w '%{http_code}' http://db.shop.mesh/ | grep 403", seconds=300)
