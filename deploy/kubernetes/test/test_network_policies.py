"""NetworkPolicies allow the same calls before and after the label. enforcer.py stands in for the network plugin."""

import json
import re

import pytest
from enforcer import enforce
from manifests import PORT_SERVER, cilium_definition, cilium_policy, network_policy, pod, policy, service
from mesh import Mesh, wait
from steps import ROLLOUT, UPGRADE, check_of, expect, guide, install_chart, responses, sign

pytestmark = pytest.mark.sequential

# Namespace and node. The label `app` is the name up to its dash.
PODS = {
    "front": ("shop", "node1"),
    "cart": ("shop", "node2"),
    "db-1": ("shop", "node1"),
    "db-2": ("shop", "node2"),
    "tool": ("team", "node1"),
    "locked": ("team", "node2"),
    "outsider": ("default", "node2"),
}
SERVICES = {"front": "shop", "cart": "shop", "db": "shop", "tool": "team"}
TEAM = {"namespaceSelector": {"matchLabels": {"team": "yes"}}}


def app(name):
    return {"podSelector": {"matchLabels": {"app": name}}}


def policies():
    other_nodes = {"cidr": "10.244.0.0/16", "except": ["10.244.1.0/24"]}
    not_front = {"podSelector": {"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["front"]}]}}
    return [
        network_policy("deny-all", "shop", {}, ingress=[]),
        network_policy("front", "shop", {"app": "front"}, ingress=[{"ports": [{"port": 8080}]}, {"from": [{"ipBlock": other_nodes}]}]),
        network_policy("cart", "shop", {"app": "cart"}, ingress=[{"from": [app("front"), TEAM], "ports": [{"port": "web"}]}]),
        network_policy("db", "shop", {"app": "db"}, ingress=[{"from": [not_front], "ports": [{"port": 5000, "endPort": 6000}]}, {"from": [TEAM | app("tool")]}]),
        network_policy("cart-out", "shop", {"app": "cart"}, egress=[{"to": [app("db")]}, {"to": [TEAM], "ports": [{"port": "web"}]}]),
        network_policy("locked", "team", {"app": "locked"}, egress=[]),
    ]


def reachability(mesh: Mesh) -> dict[str, bool]:
    """Whether each pod gets a response from each port of each Service and of each other pod."""
    addresses = {one["metadata"]["name"]: one["status"]["podIP"] for one in mesh.get("pods -A")["items"] if one["metadata"]["name"] in PODS}
    cluster_ips = {one["metadata"]["name"]: one["spec"]["clusterIP"] for one in mesh.get("services -A")["items"]}

    table = {}
    for caller, (caller_namespace, _) in PODS.items():
        targets = {f"{name}:{port}": f"{ip}:{port}" for name, ip in addresses.items() if name != caller for port in (5432, 8080, 9090)}
        # kube-proxy may lead a pod back to itself, where network plugins differ.
        targets |= {f"service/{name}:{port}": f"{cluster_ips[name]}:{port}" for name in SERVICES if not caller.startswith(name) for port in (80, 5432)}

        script = "\n".join(f"wget -T 10 -qO /dev/null http://{address}/ 2>/dev/null; echo $?" for address in targets.values())
        codes = mesh.run(f"kubectl -n {caller_namespace} exec -i {caller} -- sh", stdin=script).split()
        table |= {f"{caller} -> {target}": code == "0" for target, code in zip(targets, codes, strict=True)}
    return table


@pytest.fixture(scope="module")
def before(mesh):
    return reachability(mesh)


def test_cluster_runs_with_network_policies(mesh):
    install_chart(mesh, "controller.enabled=false,gateway.enabled=false,webhook.enabled=false")
    mesh.create_namespace("shop")
    mesh.create_namespace("team", {"team": "yes"})

    manifests = []
    for name, (own_namespace, node) in PODS.items():
        manifests.append(pod(name, own_namespace, PORT_SERVER, {"app": name.split("-")[0]}, nodeName=node))
        manifests[-1]["spec"]["containers"][0] |= {"ports": [{"name": "web", "containerPort": 8080}], "readinessProbe": {"tcpSocket": {"port": 9090}, "periodSeconds": 2}}
    for name, own_namespace in SERVICES.items():
        manifests.append(service(name, own_namespace, {"app": name}, http=80, tcp=5432))
        manifests[-1]["spec"]["ports"][0]["targetPort"] = "web"

    mesh.apply(*manifests, *policies())
    mesh.run("kubectl wait pods -A -l app --for=condition=Ready --timeout=3m")
    wait("kube-proxy knows all Services", lambda: all(reachability(mesh).values()))
    enforce(mesh)


def test_policies_forbid_some_calls_without_the_mesh(before):
    print(f"{sum(before.values())} of {len(before)} calls pass")
    assert before["cart -> service/db:5432"] and before["tool -> db-2:9090"] and before["cart -> service/tool:80"]
    assert not any(before[call] for call in ("front -> db-1:5432", "cart -> tool:9090", "locked -> service/front:80", "outsider -> cart:8080"))


def test_preview_names_calls_and_policies(mesh):
    command, _ = guide("Label a namespace", "kubernetes-traffic")
    output = mesh.run(command)
    assert "the mesh will enforce these NetworkPolicies: cart, cart-out, db, deny-all, front" in output, output

    calls = json.loads(mesh.run(f"{command.strip()} -o json"))["calls"]
    assert {(call["service"], call["port"], call["path"]) for call in calls} == {(f"{name}.shop", port, "mesh") for name in ("front", "cart", "db") for port in (80, 5432)}
    assert mesh.attempt("starling --kube plan --label missing").returncode == 4


def test_label_changes_no_result(mesh, before):
    mesh.run("kubectl label namespace shop team starling.mesh/inject=enabled")
    for caller in ("front", "cart", "db-1", "db-2"):
        mesh.until(f"kubectl -n shop exec {caller} -- nslookup -type=a tool.team.mesh.")
    expect(mesh, "front", "db", "403")

    assert reachability(mesh) == before
    assert "shop/front -> shop/db-1 port 5432 (ingress)" in check_of(mesh, "node1")
    assert "team/locked -> shop/front port 8080 (egress)" in check_of(mesh, "node1")


def test_vms_match_only_addresses_and_rules_without_peers(mesh):
    status = "curl -s -m 5 -o /dev/null -w '%{http_code}' http://NAME.shop.mesh/"
    assert [mesh.run(status.replace("NAME", name)) for name in ("front", "cart")] == ["200", "403"]
    assert responses(mesh, "cart", "web.mesh.") == {"403"}

    vms = {"ipBlock": {"cidr": "10.98.0.96/28"}}
    mesh.apply(network_policy("vms", "shop", {"app": "cart"}, ingress=[{"from": [vms]}], egress=[{"to": [vms], "ports": [{"port": 80}]}]))
    mesh.until("curl -sf http://cart.shop.mesh/ && kubectl -n shop exec cart -- wget -qO- http://web.mesh./")
    mesh.run("kubectl -n shop delete networkpolicy vms")


def test_new_labels_of_pods_and_namespaces_apply(mesh):
    call = "kubectl -n team exec tool -- wget -qO- http://db.shop/"
    for change, undo in (("-n team label pod tool --overwrite app=other", "-n team label pod tool --overwrite app=tool"), ("label namespace team team-", "label namespace team team=yes")):
        mesh.run(f"kubectl {change}")
        mesh.until(f"({call} 2>&1 || :) | grep 403")
        mesh.run(f"kubectl {undo}")
        mesh.until(call)


def test_plugin_policy_closes_its_namespace_until_a_rule_allows_the_call(mesh):
    """The CRD comes after the agents have started. Only the object exists: no plugin enforces it."""
    call = "curl -s -m 5 http://front.shop.mesh/"
    mesh.apply(cilium_definition("CiliumNetworkPolicy", "Namespaced"), cilium_definition("CiliumClusterwideNetworkPolicy", "Cluster"))
    mesh.run("kubectl wait crd --all --for=condition=Established")
    mesh.apply(cilium_policy("lock", "shop", "ingress"))

    mesh.until(f"{call} | grep 'cannot evaluate CiliumNetworkPolicy shop/lock'")
    mesh.until("kubectl -n shop get events --field-selector reason=MeshCallsRestricted | grep ciliumnetworkpolicy/lock")
    assert "all calls to db.shop, front.shop are refused" in check_of(mesh, "node1")
    assert "cannot evaluate CiliumNetworkPolicy shop/lock" in mesh.run("starling --kube plan --label shop")
    mesh.run("curl -sf -m 5 http://tool.team.mesh/")

    (advised,) = re.findall("`(kubectl .*?)`", mesh.run(call))
    mesh.run(advised)
    mesh.until(f"{call} -f")
    mesh.run(advised.replace("=true", "-"))
    mesh.until(f"! {call} -f")

    for_vms = json.loads(policy("front")) | {"spec": {"services": ["front"], "rules": [{"from": [{"service": "web.default"}]}]}}
    sign(mesh, "apply -f -", json.dumps(for_vms))
    mesh.until(f"{call} -f")
    sign(mesh, "delete AuthorizationPolicy shop/front")
    mesh.run("kubectl -n shop delete ciliumnetworkpolicy lock")


def test_cluster_wide_plugin_policy_restricts_the_calls_of_pods(mesh):
    mesh.until("kubectl -n shop exec front -- wget -qO- http://web.mesh./")
    mesh.apply(cilium_policy("no-egress", None, "egress"))
    expect(mesh, "front", "web.mesh.", "403")
    mesh.until("kubectl get events --field-selector reason=MeshCallsRestricted | grep ciliumclusterwidenetworkpolicy/no-egress")

    rule = {"services": ["web"], "rules": [{"from": [{"service": "default.shop"}]}]}
    sign(mesh, "apply -f -", json.dumps({"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": "web"}, "spec": rule}))
    mesh.until("kubectl -n shop exec front -- wget -qO- http://web.mesh./")
    sign(mesh, "delete AuthorizationPolicy default/web")
    expect(mesh, "front", "web.mesh.", "403")

    mesh.run("kubectl delete crd --all")
    mesh.until("kubectl -n shop exec front -- wget -qO- http://web.mesh./")


def test_agent_enforces_after_a_restart_without_the_api_server(mesh, before):
    process = mesh.run("pgrep -f '^/usr/bin/starling k8s node'", "node2")
    mesh.run("pkill -STOP -x kube-apiserver", "control")
    mesh.run(f"kill -KILL {process}", "node2")
    mesh.until(f"[ ! -e /proc/{process} ] && curl -sf http://127.0.0.1:4191/ready", "node2")

    mesh.until("curl -s -m 2 -o /dev/null -w '%{http_code}' http://cart.shop.mesh/ | grep 403")
    mesh.run("pkill -CONT -x kube-apiserver", "control")
    mesh.until("kubectl get nodes")
    wait("the same table", lambda: reachability(mesh) == before)


def test_age_of_objects_changes_no_setting(mesh):
    """0.5.0 would only audit, and no longer capture addresses."""
    mesh.run(f"""kubectl -n starling delete configmap starling-capture-addresses starling-network-policies
        {UPGRADE} --set nodeAgent.captureAddresses=auto,nodeAgent.networkPolicies=auto
        kubectl -n starling rollout restart daemonset/starling-node && {ROLLOUT}""")

    expect(mesh, "front", "db", "403")


def test_audit_lets_calls_pass_and_check_names_the_policies(mesh):
    mesh.run(f"helm upgrade starling deploy/kubernetes/chart -n starling --reuse-values --set nodeAgent.networkPolicies=audit && {ROLLOUT}")
    mesh.until("kubectl -n shop exec front -- wget -qO- http://db-1.db.shop.mesh:5432/")

    report = check_of(mesh, "node1")
    assert "bypass shop/cart, shop/cart-out, shop/db, shop/deny-all, shop/front, team/locked" in report, report
    assert "would deny these recent calls: shop/front -> shop/db-1 port 5432 (ingress)" in report, report
    assert "will bypass these NetworkPolicies" in mesh.run("starling --kube plan --label shop")
