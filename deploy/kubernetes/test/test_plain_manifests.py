"""Changes of the mesh without Helm's access to the cluster: plain manifests, and `helm template` as Argo CD uses it."""

import json

import pytest
from cluster import NODES
from manifests import pod
from mesh import Mesh, wait
from programs import LATEST_RELEASE
from steps import AGENTS, ORDERS, ROLLOUT, guide, log_of
from upgrades import create_trusting_mesh, load_release

pytestmark = pytest.mark.sequential

TEMPLATE = "helm template starling -n starling --no-hooks"
CHART = "deploy/kubernetes/chart"
JOIN = '--set "seeds={$SEEDS},fingerprint=$(starling identity --fingerprint)"'
SMALL = "--set gateway.enabled=false,nodeAgent.minReadySeconds=1"
OWN_MESH = "deploy/kubernetes/own-mesh.yaml"
REMOVE_POLICY = "kubectl delete validatingadmissionpolicybinding,validatingadmissionpolicy starling-mesh.starling"


def apply_wave(wave: str, options: str = "") -> str:
    """A command that applies one of Argo CD's sync waves of the chart without values."""
    select = f'select(.metadata.annotations["argocd.argoproj.io/sync-wave"] == {json.dumps(wave)})'
    return f"{TEMPLATE} {CHART} | kubectl create --dry-run=client -o json -f - | jq '{select}' | kubectl apply {options} -f -"


def expect_calls(mesh: Mesh) -> None:
    mesh.until(f"curl -sSf http://orders.shop.mesh/ && {ORDERS} wget -T 5 -qO- http://web.mesh/")


def expect_new_pod_in_the_mesh(mesh: Mesh, name: str) -> None:
    mesh.apply(pod(name, "shop", "until wget -T 5 -qO- http://web.mesh/; do sleep 1; done", restartPolicy="Never"))
    wait("a call from a new pod", lambda: "web on vm" in log_of(mesh, name))


def expect_own_mesh_is_refused(mesh: Mesh) -> None:
    refused = mesh.attempt(f"kubectl apply -f {OWN_MESH}")
    for name in ("starling-node", "starling-webhook", "starling-controller", "starling-enroller", "starling-bootstrap-"):
        assert any(f'"{name}' in line and "leave-mesh" in line and "denied request" in line for line in refused.stderr.splitlines()), (name, refused)
    assert not mesh.get("statefulsets,jobs -n starling")["items"]


def test_released_manifests_join_a_mesh(mesh):
    create_trusting_mesh(mesh)
    mesh.run(f"""kubectl create namespace starling --save-config
        {TEMPLATE} {load_release(mesh, LATEST_RELEASE)} {JOIN} {SMALL} | kubectl apply -f -
        {ROLLOUT} && kubectl -n starling rollout status deployment --timeout=3m
        kubectl apply -f deploy/kubernetes/example.yaml && kubectl label namespace shop starling.mesh/inject=enabled""")
    expect_calls(mesh)


def test_sync_without_values_stops_before_the_main_wave(mesh):
    mesh.run(apply_wave("-2"))
    mesh.until(f"({apply_wave('-1', '--dry-run=server')} 2>&1 || :) | grep 'is in the mesh.*leaveMesh'")

    mesh.run(REMOVE_POLICY)
    mesh.until(apply_wave("-1", "--dry-run=server"))


def test_no_mesh_is_created_if_the_policy_comes_too_late(mesh):
    """`helm template` puts the policy last, so an installation without the policy gets it too late."""
    before = {agent["metadata"]["name"] for agent in mesh.get(AGENTS)["items"]}
    mesh.run(f"{TEMPLATE} {CHART} {SMALL} | kubectl apply -f -")

    wait("the Job refuses", lambda: "set leaveMesh=" in log_of(mesh, "starling-bootstrap-*"))
    assert not mesh.succeeds("kubectl -n starling get secret starling-ca")
    assert before < {agent["metadata"]["name"] for agent in mesh.get(AGENTS)["items"]}
    expect_calls(mesh)
    expect_new_pod_in_the_mesh(mesh, "meanwhile")


def test_right_values_repair_the_installation(mesh):
    mesh.run(f"""{TEMPLATE} {CHART} {JOIN} {SMALL} | kubectl apply -f -
        kubectl -n starling delete statefulsets,jobs --all
        {ROLLOUT} && kubectl -n starling rollout status deployment --timeout=3m""")
    expect_calls(mesh)


@pytest.mark.parametrize("values", ["", JOIN], ids=["standalone", "joined"])
def test_forgotten_namespace_starts_no_second_installation(mesh, values):
    manifests = f"helm template starling {CHART} --no-hooks {SMALL} {values}"
    bindings = "clusterrolebindings,mutatingwebhookconfigurations -l app.kubernetes.io/name=starling"
    before = mesh.get(bindings)

    # The first apply must not disable the policy for the second one.
    for _ in range(2):
        refused = mesh.attempt(f"{manifests} | kubectl apply -f -")
        assert "Add --namespace starling" in refused.stderr, refused

    assert mesh.get(bindings) == before
    assert not mesh.get("daemonsets,deployments,statefulsets,jobs -n default -l app.kubernetes.io/name=starling")["items"]
    expect_new_pod_in_the_mesh(mesh, f"beside-{'joined' if values else 'standalone'}")

    mesh.run("kubectl delete validatingadmissionpolicybinding,validatingadmissionpolicy starling-mesh.default")


def test_rebooted_node_stays_after_the_wrong_manifests(mesh):
    expect_own_mesh_is_refused(mesh)

    mesh["node2"].power_off()
    mesh.power_on("node2")
    mesh.until('[ "$(starling --kube-node node2 identity --fingerprint)" = "$(starling identity --fingerprint)" ]', seconds=180)
    expect_new_pod_in_the_mesh(mesh, "after-reboot")


def test_new_sidecars_stay_after_the_wrong_manifests(mesh):
    """Without node agents, the wrong manifests would add them, and take the label `enabled` from the webhook."""
    mesh.run(f"{TEMPLATE} {CHART} {JOIN} --set nodeAgent.enabled=false | kubectl apply -f -")
    mesh.run(guide("Uninstall without Helm", "kubernetes-operations")[0])

    expect_own_mesh_is_refused(mesh)
    assert not mesh.get("daemonsets -n starling")["items"]
    mesh.until("kubectl -n shop run test --image=busybox:1 --dry-run=server -o yaml | grep starling.mesh/sidecar")
    expect_new_pod_in_the_mesh(mesh, "with-sidecar")


def test_edited_manifests_move_the_cluster(mesh):
    joined = mesh.run("starling identity --fingerprint")
    mesh.run(f"""sed 's/leave-mesh: ""/leave-mesh: "{joined}"/' {OWN_MESH} | kubectl apply -f -
        kubectl -n starling rollout status statefulset --timeout=3m && {ROLLOUT}""")
    for node in NODES:
        assert mesh.run(f"starling --kube-node {node} identity --fingerprint") != joined


def test_policy_that_outlives_the_installation_refuses_nothing(mesh):
    """Argo CD deletes in any order."""
    mesh.run("kubectl -n starling delete daemonsets,deployments,statefulsets,jobs --all")
    mesh.until(f"{TEMPLATE} {CHART} {JOIN} | kubectl apply --dry-run=server -f -")

    mesh.run(guide("Uninstall without Helm", "kubernetes-operations")[0])
    mesh.run(f"kubectl delete -f {OWN_MESH} --ignore-not-found --wait=false && kubectl delete clusterrolebinding starling-signing-keys")
