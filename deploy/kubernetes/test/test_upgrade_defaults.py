"""An upgrade from 0.5.0 stops while its defaults would refuse calls that work, and passes with the remedies that it names."""

import json
import re

import pytest
from load import agents, finish_rollout
from manifests import cilium_definition, cilium_policy, network_policy
from mesh import wait
from programs import LATEST_RELEASE
from steps import ROLLOUT, UPGRADE, check_of, log_of, sign
from upgrades import ROLLBACK, install_release, stopped_upgrade

pytestmark = pytest.mark.sequential

KEPT = "nodeAgent.captureAddresses=false,nodeAgent.networkPolicies=audit"
MARKERS = "configmap starling-capture-addresses starling-network-policies"
# A tool that uses `helm template` passes the chart's check.
NEW_IMAGE = "kubectl -n starling set image daemonset/starling-node agent=localhost/starling:$(sed -n 's/^appVersion: //p' deploy/kubernetes/chart/Chart.yaml)"
UNDO = "kubectl -n starling rollout undo daemonset/starling-node"
CALL_DB = "kubectl -n shop exec client -- wget -qO- http://db.shop.mesh:8080/"
CALL_ECHO = "curl -sSf --fail-early 'http://echo.shop.mesh:8080/?[1-40]'"


def allow_policy(*callers):
    spec = {"services": ["store"], "rules": [{"from": [{"service": caller}]} for caller in callers]}
    return json.dumps({"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": "store"}, "spec": spec})


def refusal(mesh, text):
    """The line with `text` in the log of a new agent."""
    logs = "".join(log_of(mesh, name) for name in agents(mesh))
    return next((line for line in logs.splitlines() if "the previous agent keeps serving" in line and text in line), None)


def test_latest_release_installs(mesh):
    install_release(mesh, LATEST_RELEASE, "--set nodeAgent.minReadySeconds=1")


def test_new_agents_name_the_calls_that_they_would_refuse(mesh):
    mesh.run("kubectl annotate namespace default starling.mesh/served-from=shop && kubectl -n shop annotate service db starling.mesh/also-serves=store")
    mesh.until("starling endpoints store")
    sign(mesh, "apply -f -", allow_policy("web"))
    mesh.apply(cilium_definition("CiliumNetworkPolicy", "Namespaced"))
    mesh.run("kubectl wait crd --all --for=condition=Established")
    mesh.apply(cilium_policy("lock", "shop", "ingress"))
    mesh.run(f"{CALL_DB} && {CALL_ECHO}")

    mesh.run(f"{UPGRADE} --set image.tag=")
    line = wait("a refusal", lambda: refusal(mesh, "-> echo.shop"))
    mesh.run(f"{CALL_DB} && {CALL_ECHO}")

    mesh.run(re.findall("`(kubectl .*?)`", line)[0])
    wait("the refusal of node2", lambda: refusal(mesh, "add the rule { from: [{ service: default.shop }] }"))
    mesh.run(CALL_DB)

    sign(mesh, "apply -f -", allow_policy("web", "default.shop"))
    finish_rollout(mesh)
    mesh.run(f"{CALL_DB} && {CALL_ECHO}")


def test_second_name_inherits_the_policy_after_the_upgrade(mesh):
    sign(mesh, "apply -f -", allow_policy("web"))
    mesh.until(f"({CALL_DB} 2>&1 || :) | grep 403")
    sign(mesh, "delete AuthorizationPolicy default/store")


def test_rollback_keeps_the_features_on(mesh):
    mesh.run(ROLLBACK)
    finish_rollout(mesh)

    report = check_of(mesh, "node1")
    assert "cluster IPs and pod IPs" in report and re.search("network-policies +enforced", report), report


def test_helm_names_the_values_of_an_installation_that_is_older_than_its_markers(mesh):
    mesh.apply(network_policy("deny-all", "shop", {}, ingress=[]))
    mesh.run(f"""kubectl -n starling get {MARKERS} -o json | kubectl replace --force -f -
        kubectl -n starling rollout restart daemonset/starling-node && {ROLLOUT}""")
    finish_rollout(mesh)
    mesh.until(CALL_DB)

    refused = mesh.attempt(f"{UPGRADE} --set image.tag=")

    assert refused.returncode and f"add `--set {KEPT}`" in refused.stderr, refused


def test_new_agent_names_the_values_too(mesh):
    with stopped_upgrade(mesh, NEW_IMAGE, UNDO):
        line = wait("a refusal", lambda: refusal(mesh, "nodeAgent.networkPolicies=audit"))
        assert "nodeAgent.captureAddresses=false" in line


def test_upgrade_passes_with_those_values(mesh):
    # Helm would otherwise report a conflict with the fields that kubectl has changed.
    mesh.run(f"{UPGRADE} --force-conflicts --set image.tag=,{KEPT}")
    finish_rollout(mesh)

    mesh.run(CALL_DB)
