"""What other platforms do to a cluster: Calico's CNI results, OpenShift's users, a lost node, and Argo CD's way of deleting."""

import json

import pytest
from cluster import NODES
from manifests import pod
from mesh import wait
from steps import AGENTS, ROLLOUT, UPGRADE, install_chart

pytestmark = pytest.mark.sequential

RESTART = "kubectl -n starling rollout restart daemonset/starling-node"
ARMED = """kubectl get mutatingwebhookconfiguration starling-webhook -o json | jq -e '.webhooks[] | select(.name | startswith("guard")).rules'"""


def edit_results(mesh, change):
    """Changes the runtime's cached results for the pods' main interfaces."""
    paths = list(mesh.disks.glob("node*/var/lib/cni/results/*-eth0"))
    assert paths

    for path in paths:
        cached = json.loads(path.read_text())
        change(cached)
        path.write_text(json.dumps(cached))


def expect_both_pods(mesh):
    mesh.until("[ $(for i in $(seq 30); do curl -sSf http://orders.shop.mesh/; done | sort -u | wc -l) = 2 ]")


def webhook_nodes(mesh):
    pods = mesh.get("pods -n starling -l app.kubernetes.io/component=webhook")["items"]
    return sorted(one["spec"].get("nodeName", "") for one in pods if "deletionTimestamp" not in one["metadata"])


def test_pods_of_calico_stay_offered_after_an_agent_restart(mesh):
    install_chart(mesh, "gateway.enabled=false,controller.enabled=false")
    mesh.run("kubectl apply -f deploy/kubernetes/example.yaml && kubectl label namespace shop starling.mesh/inject=enabled")
    expect_both_pods(mesh)

    def as_calico(cached):
        cached.pop("netns", None)
        cached["result"]["interfaces"] = [{"name": "cali0123456789a"}]

    edit_results(mesh, as_calico)
    mesh.run(f"{RESTART} && {ROLLOUT}")
    mesh.until(f"[ $(kubectl get {AGENTS} -o name | wc -l) = 2 ]")
    expect_both_pods(mesh)


def test_pod_without_an_address_stops_a_rollout(mesh):
    def logs():
        return "".join(log.read_text() for log in mesh.disks.glob("node*/var/log/pods/starling_starling-node*/*/*"))

    edit_results(mesh, lambda cached: cached.update(saved=cached["result"].pop("ips")))
    mesh.run(RESTART)
    wait("the new agent gives up", lambda: "the previous agent serves again: shop/orders" in logs(), timeout=180)
    assert not mesh.succeeds("kubectl -n starling rollout status daemonset/starling-node --timeout=1s")

    edit_results(mesh, lambda cached: cached["result"].update(ips=cached.pop("saved")) if "saved" in cached else None)
    mesh.run(f"{RESTART} && {ROLLOUT}")
    expect_both_pods(mesh)


def test_sidecar_fits_the_limits_and_users_of_its_namespace(mesh):
    limits = {"cpu": "200m", "memory": "128Mi"}
    settings = json.dumps({"resources": {"requests": limits, "limits": limits}})
    mesh.run(f"""{UPGRADE} --set-json 'webhook.sidecar={settings}' --set 'imagePullSecrets[0].name=registry'
        kubectl -n starling rollout status deployment/starling-webhook --timeout=3m && {ROLLOUT}""")

    mesh.create_namespace("strict", {"starling.mesh/inject": "sidecar"})
    mesh.run("kubectl annotate namespace strict openshift.io/sa.scc.uid-range=1000620000/10000")
    spec = {"limits": [{"type": "Container", "min": {"cpu": "50m"}}]}
    mesh.apply({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "minimum", "namespace": "strict"}, "spec": spec})

    manifest = pod("app", "strict", "until wget -T 5 -qO- http://web.mesh/; do sleep 1; done", restartPolicy="Never")
    manifest["metadata"]["annotations"] = {"openshift.io/scc": "restricted-v2"}
    manifest["spec"]["containers"][0]["resources"] = {"limits": limits}
    mesh.apply(manifest)
    mesh.run("kubectl -n strict wait pod/app --for=jsonpath={.status.phase}=Succeeded --timeout=3m")

    created = mesh.get("pod app -n strict")
    assert created["status"]["qosClass"] == "Guaranteed"
    assert created["spec"]["imagePullSecrets"] == [{"name": "registry"}]
    assert created["spec"]["initContainers"][0]["securityContext"]["runAsUser"] == 1000629999


def test_webhook_replicas_spread_again_after_a_drain(mesh):
    mesh.run("kubectl cordon node1 && kubectl -n starling delete pods -l app.kubernetes.io/component=webhook --field-selector spec.nodeName=node1")
    wait("both replicas on node2", lambda: webhook_nodes(mesh) == ["node2", "node2"])
    mesh.run("kubectl uncordon node1")
    wait("a replica on each node", lambda: webhook_nodes(mesh) == list(NODES))


def test_labelled_pod_starts_soon_after_the_only_replica_is_lost(mesh):
    """Without the chart's tolerations, that takes six minutes."""
    mesh.run("kubectl -n starling scale deployment/starling-webhook --replicas=1")
    wait("one replica", lambda: len(webhook_nodes(mesh)) == 1)
    mesh.until(ARMED)
    (lost,) = webhook_nodes(mesh)
    (other,) = set(NODES) - {lost}

    mesh[lost].power_off()
    try:
        mesh.apply(pod("later", "shop", "sleep 1000", nodeSelector={"kubernetes.io/hostname": other}))
        mesh.run("kubectl -n shop wait pod/later --for=condition=Ready --timeout=3m")
    finally:
        mesh.power_on(lost)
    mesh.run(f"kubectl wait node/{lost} --for=condition=Ready --timeout=2m && {ROLLOUT}")


def test_configuration_that_outlives_the_webhook_blocks_no_pod(mesh):
    """Argo CD deletes in any order, and leaves objects that have an owner."""
    mesh.until(ARMED)
    assert "ownerReferences" not in mesh.get("mutatingwebhookconfiguration starling-webhook")["metadata"]

    mesh.run("kubectl -n starling delete rolebinding,role,serviceaccount,service,deployment starling-webhook")
    mesh.apply(pod("last", "shop", "sleep 1000"))
    mesh.run("kubectl -n shop wait pod/last --for=condition=Ready --timeout=2m")


def test_bootstrap_job_gets_a_new_name_with_a_new_template(mesh):
    template = "helm template starling deploy/kubernetes/chart --show-only templates/enrollers.yaml {} | grep 'name: starling-bootstrap-'"
    assert mesh.run(template.format("")) != mesh.run(template.format("--set nodeAgent.startupTaint=example"))
