"""Helm never moves a cluster to another mesh by accident, and does so with `leaveMesh`."""

import json

import pytest
from cluster import NODES
from load import finish_rollout, under_load
from manifests import pod
from mesh import Mesh, wait
from programs import LATEST_RELEASE
from steps import AGENTS, ROLLOUT, UPGRADE, ip_of, sign
from upgrades import ROLLBACK, install_release

pytestmark = pytest.mark.sequential

CHART = "starling deploy/kubernetes/chart -n starling"
ACCIDENT = f"helm upgrade {CHART} --set nodeAgent.adminAddress=0.0.0.0"
JOIN = '--set "seeds={$SEEDS},fingerprint=$(starling identity --fingerprint)"'
CALLS = {"from_vm": "post=echo.shop.mesh. post=db.shop.mesh.", "from_pod": "post=echo.mesh. post=db"}


@pytest.fixture(scope="module")
def fingerprint(mesh):
    return mesh.run("starling identity --fingerprint")


def allow_all(name: str, namespace: str, *services: str) -> str:
    spec = {"services": services, "action": "Allow", "rules": [{}]}
    return json.dumps({"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": name, "namespace": namespace}, "spec": spec})


def installation(mesh: Mesh) -> set[tuple[str, str, int]]:
    """Helm keeps each revision in a Secret, so this includes them."""
    objects = mesh.get("daemonsets,deployments,statefulsets,jobs,secrets,serviceaccounts -n starling")["items"]
    return {(item["kind"], item["metadata"]["name"], item["metadata"].get("generation", 0)) for item in objects}


def expect_refusal(mesh: Mesh, command: str, current: str) -> None:
    before = installation(mesh)
    refused = mesh.attempt(command)
    assert refused.returncode and f"is in the mesh {current}" in refused.stderr and "leaveMesh" in refused.stderr, refused
    assert installation(mesh) == before


def expect_default_deny(mesh: Mesh) -> None:
    mesh.until("(kubectl -n shop exec client -- wget -T 5 -qO- http://web.mesh/ 2>&1 || :) | grep 403")
    mesh.until(f"! kubectl exec outside -- wget -T 2 -qO- http://{ip_of(mesh, 'db-0')}:8080/")


def wait_for_mesh(mesh: Mesh, fingerprint: str) -> None:
    mesh.run(f"{ROLLOUT} && kubectl -n starling rollout status deployment --timeout=3m")
    mesh.until(f"[ $(kubectl get {AGENTS} -o name | wc -l) = 2 ]")
    for node in NODES:
        assert mesh.run(f"starling --kube-node {node} identity --fingerprint") == fingerprint


def wait_for_standalone_mesh(mesh: Mesh) -> str:
    mesh.run("kubectl -n starling rollout status statefulset --timeout=3m")
    fingerprint = mesh.run("kubectl -n starling get secret starling-enrollers -o jsonpath={.data.fingerprint} | base64 -d")
    wait_for_mesh(mesh, fingerprint)
    return fingerprint


def test_released_chart_joins_a_mesh_with_default_deny(mesh):
    install_release(mesh, LATEST_RELEASE, "--set nodeAgent.minReadySeconds=1")
    mesh.apply(pod("outside", "default", "sleep 10000"))
    mesh.until(f"kubectl exec outside -- wget -T 2 -qO- http://{ip_of(mesh, 'db-0')}:8080/")

    sign(mesh, "apply -f -", allow_all("open", "shop", "echo", "db"))
    sign(mesh, "apply -f -", allow_all("open", "default", "echo"))
    sign(mesh, "policy default deny")
    expect_default_deny(mesh)


def test_upgrade_without_values_changes_nothing(mesh, fingerprint):
    """The first refusal meets the released installation. The right values then upgrade it."""
    with under_load(mesh, **CALLS):
        expect_refusal(mesh, ACCIDENT, fingerprint)
        expect_default_deny(mesh)

        mesh.run(f"{ACCIDENT} --reuse-values --set image.tag=,webhook.enabled=true")
        finish_rollout(mesh)
        expect_refusal(mesh, ACCIDENT, fingerprint)
        expect_default_deny(mesh)


def test_other_fingerprint_needs_the_name_of_the_current_mesh(mesh, fingerprint):
    for leave in ("", "standalone", "cd" * 32):
        expect_refusal(mesh, f"{UPGRADE} --set fingerprint={'ab' * 32},leaveMesh={leave}", fingerprint)
    assert "leaveMesh must name the mesh" in mesh.attempt(f"{UPGRADE} --set leaveMesh=true").stderr
    mesh.run(f"{UPGRADE} --dry-run=server --set fingerprint={fingerprint.upper()}")


def test_api_server_refuses_only_edits_that_change_the_mesh(mesh, fingerprint):
    for workload in ("daemonset/starling-node", "deployment/starling-webhook", "deployment/starling-controller"):
        edit = f"kubectl -n starling set env {workload}"
        expect_refusal(mesh, f"{edit} STARLING_IDENTITY_FINGERPRINT={'ab' * 32}", fingerprint)
        mesh.run(f"{edit} TZ=UTC --dry-run=server")


def test_leave_mesh_moves_the_cluster(mesh, fingerprint):
    mesh.run(f"{UPGRADE} --set-json 'seeds=[]' --set 'fingerprint=,leaveMesh={{{fingerprint}}}'")
    assert wait_for_standalone_mesh(mesh) != fingerprint


def test_rollback_does_not_cross_a_move(mesh):
    revision = json.loads(mesh.run("helm status starling -n starling -o json"))["version"]
    standalone = wait_for_standalone_mesh(mesh)

    # The first revision has the released chart.
    for target in (revision - 1, 1):
        refused = mesh.attempt(f"{ROLLBACK} {target}")
        assert refused.returncode and "add standalone to the value leaveMesh" in refused.stderr, refused
        mesh.run(f"{ROLLBACK} {revision}")
        assert wait_for_standalone_mesh(mesh) == standalone


def test_leave_mesh_permits_no_later_move(mesh, fingerprint):
    expect_refusal(mesh, f"{UPGRADE} {JOIN}", "standalone")
    mesh.run(f"{UPGRADE} {JOIN} --set leaveMesh=standalone")
    wait_for_mesh(mesh, fingerprint)
    expect_default_deny(mesh)

    expect_refusal(mesh, f"{UPGRADE} --set-json 'seeds=[]' --set fingerprint=", fingerprint)
    expect_refusal(mesh, ACCIDENT, fingerprint)


def test_new_installation_may_choose_any_mesh_and_is_guarded(mesh):
    mesh.run(f"""helm uninstall starling -n starling --wait
        helm install {CHART} --set gateway.enabled=false,nodeAgent.minReadySeconds=1,enroller.resources.limits.memory=1Gi""")
    wait_for_standalone_mesh(mesh)

    refused = mesh.attempt(f"helm template {CHART} --no-hooks {JOIN} | kubectl apply --dry-run=server -f -")
    assert "is in the mesh standalone" in refused.stderr, refused


def test_enrollers_get_their_resources(mesh):
    (container,) = mesh.get("pod starling-enroller-0 -n starling")["spec"]["containers"]
    assert container["resources"] == {"limits": {"memory": "1Gi"}, "requests": {"cpu": "10m", "memory": "48Mi"}}


def test_standalone_mesh_survives_an_upgrade_without_values(mesh):
    before = wait_for_standalone_mesh(mesh)
    notes = mesh.run("helm get notes starling -n starling")
    mesh.run("cd /var/tmp\n" + next(paragraph for paragraph in notes.split("\n\n") if "get secret starling-ca" in paragraph))
    mesh.run("starling --kube policy default deny --dir /var/tmp/CA")
    direct_call = f"kubectl exec outside -- wget -T 2 -qO- http://{ip_of(mesh, 'db-0')}:8080/"
    wait("a protected pod", lambda: not mesh.succeeds(direct_call))

    mesh.run(f"{ACCIDENT},nodeAgent.minReadySeconds=1")
    assert wait_for_standalone_mesh(mesh) == before
    assert not mesh.succeeds(direct_call)
