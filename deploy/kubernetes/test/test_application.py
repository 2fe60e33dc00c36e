"""An unchanged application, from the label of its namespace to default deny, by the commands of the policy guides."""

import json
import re
import uuid
from typing import Any

import pytest
from cluster import HERE, NODES
from manifests import pod
from mesh import Mesh, wait
from steps import ROLLOUT, check_of, guide

pytestmark = pytest.mark.sequential

APPLY = f"kubectl apply -f {HERE}/application.yaml"
# Caller, called service and protocol, as the application writes them into its requests.
CALLS = {"front-orders-http", "orders-cart-http", "cart-db-http", "cart-db-sql", "db-db-http", "db-db-sql", "report-orders-http", "report-db-sql"}
POLICIES = """apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: orders, namespace: shop }
spec:
  services: [orders]
  rules: [{ from: [{ service: front }, { service: report }] }]
---
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: cart, namespace: shop }
spec:
  services: [cart]
  rules: [{ from: [{ service: orders }], to: [{ methods: [GET] }] }]
---
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: db, namespace: shop }
spec:
  services: [db]
  rules:
    - from: [{ service: cart }, { service: db }]
    - { from: [{ service: report }], to: [{ ports: [5432] }] }
    - { from: [{ service: default.monitoring }], to: [{ ports: [9090] }] }
"""
SCRAPE = """scrape() { for db in db-0 db-1; do wget -T 20 -qO /metrics http://$db.db.shop:9090/metrics || echo FAILED $db; done; }
    until [ -z "$(scrape)" ]; do sleep 1; done; while sleep 1; do scrape; echo round; done"""
NODE_PORT = 30080
PORTS = (80, 5432, 8080, 9090)


def commands(page: str, heading: str) -> list[str]:
    """The lines of the shell blocks in a section of a guide."""
    return "".join(guide(heading, page)).splitlines()


def follow(mesh: Mesh, command: str) -> str:
    """Runs a command beside `CA` and `policies.yaml`. Returns its output and its warnings."""
    return mesh.run(f"cd {mesh.files}; exec 2>&1; {command}")


def expect(output: str, pattern: str) -> None:
    assert re.search(pattern, output), f"no {pattern!r} in:\n{output}"


def keep_calling(mesh: Mesh) -> None:
    """Waits for two more rounds of each caller, and runs the Job again. No call may have failed so far."""

    def rounds() -> list[int]:
        logs = mesh.run("kubectl logs -n shop -l 'app in (front,orders,cart,db)' --prefix --tail=-1; kubectl logs -n monitoring --prefix prometheus")
        assert "FAILED" not in logs, re.findall(".*FAILED.*", logs)
        return [len(re.findall(rf"pod/{name}.*\] round", logs)) for name in ("front", "orders", "cart", "db-0", "db-1", "prometheus")]

    start = rounds()
    wait("two rounds of calls", lambda: all(now >= before + 2 for now, before in zip(rounds(), start)), timeout=180)

    mesh.run(f"kubectl -n shop delete job report; {APPLY}; kubectl -n shop wait job/report --for=jsonpath='{{.status.conditions[0].status}}'=True --timeout=3m")
    assert not mesh.get("job -n shop report")["status"].get("failed"), mesh.run("kubectl -n shop logs job/report")
    rounds()


def plaintext(mesh: Mesh) -> set[str]:
    """The application's messages that are readable between the nodes."""
    file = mesh.files / f"packets-{uuid.uuid4()}"
    pid = mesh.run(f"python3 -B {HERE}/packets.py eth0 {file} >/dev/null 2>&1 & echo $!", "node1")
    wait("the packet capture", file.exists)
    keep_calling(mesh)

    mesh.run(f"echo end-of-capture >/dev/udp/{node_ips(mesh)[0]}/9", "node2")
    wait("the last packet", lambda: b"end-of-capture" in file.read_bytes())
    mesh.run(f"kill {pid}", "node1")
    return set(re.findall(r"secret-([a-z-]+)", file.read_text("latin-1")))


def node_ips(mesh: Mesh) -> list[str]:
    return [node["status"]["addresses"][0]["address"] for node in mesh.get("nodes")["items"]]


@pytest.fixture(scope="module")
def ways(mesh: Mesh) -> set[str]:
    """Each name and address of the application, with each of its ports."""
    names = ["front", "orders", "cart", "public", "db", "db-0.db", "db-1.db"]
    hosts = {f"{name}.shop{suffix}" for name in names for suffix in ("", ".mesh")} | {"db-sql.shop.mesh", "orders", "orders.shop.svc.cluster.local"}
    hosts |= {service["spec"]["clusterIP"] for service in mesh.get("services -n shop")["items"]} - {"None"}
    for server in mesh.get("pods -n shop -l 'app in (front,orders,cart,db)'")["items"]:
        hosts |= {server["status"]["podIP"], f"{server['metadata']['name']}.{server['metadata']['labels']['app']}.shop.mesh"}
    return {f"{host}:{port}" for host in hosts for port in PORTS} | {f"{ip}:{NODE_PORT}" for ip in node_ips(mesh)}


def reached(mesh: Mesh, client: str, ways: set[str]) -> set[str]:
    """The ways by which a pod gets a response, over HTTP or plain TCP."""
    attempt = "(wget -T 5 -qO- http://$0/ || echo query | timeout 5 nc ${0%:*} ${0#*:}) 2>&1 | grep -q secret-response && echo $0; :"
    return set(mesh.run(f"kubectl -n shop exec -i {client} -- xargs -n 1 -P 4 sh -c '{attempt}'", stdin="\n".join(ways)).split())


def call_node_port(mesh: Mesh) -> bool:
    return mesh.succeeds(f"curl -sf -m 20 http://{node_ips(mesh)[1]}:{NODE_PORT}/")


def planned(mesh: Mesh) -> list[dict[str, Any]]:
    return list(json.loads(mesh.run(f"cd {mesh.files}; starling plan -f policies.yaml --remote-key CA/admin.key -o json")))


def direct_callers(mesh: Mesh) -> set[str]:
    """`POD SERVICE:PORT`, and `open` for an open connection of `front`."""
    callers = set()
    for call in (change["direct"] for change in planned(mesh) if "direct" in change):
        caller = (call["pod"] or call["address"]).split("-")[0]
        callers.add(f"{caller} {call['dst']}:{call['port']}" + (" open" if call["open"] and caller == "shop/front" else ""))
    return callers


def missing_edges(mesh: Mesh) -> set[str]:
    missing = set(CALLS)
    for edge in json.loads(mesh.run("starling edges -o json"))["calls"]:
        pair = f"{edge['source']}-{edge['destination']}".replace(".shop", "")
        missing -= {f"{pair}-{kind}" for kind, count in (("http", "requests"), ("sql", "connections")) if edge[count]}
    return missing


def test_calls_are_plaintext_without_the_label(mesh):
    """Without the label, a packet capture between the nodes shows every call of the application."""
    mesh.create_mesh()
    trust, install = guide("Join the mesh of your VMs")[0].split("\nkubectl")[0].split("\n", 1)
    mesh.run(trust, "vm2")
    mesh.run(f"{trust}\n{install} --set nodeAgent.minReadySeconds=1 --set-string config='log.access=\"stdout\"'")
    (mesh.files / "CA").symlink_to("ca")
    (mesh.files / "policies.yaml").write_text(POLICIES)

    mesh.run(f"kubectl create namespace monitoring; {APPLY}")
    mesh.until("kubectl -n shop get serviceaccount default && kubectl -n monitoring get serviceaccount default")
    outsider = pod("outsider", "shop", "sleep 10000", {"starling.mesh/inject": "disabled"}, nodeName="node2")
    mesh.apply(pod("prometheus", "monitoring", SCRAPE), pod("denied", "shop", "sleep 10000", nodeName="node2"), outsider)
    mesh.until("kubectl -n shop get pod db-0 db-1")
    mesh.run("for namespace in shop monitoring; do kubectl -n $namespace wait pods -l app!=report --for=condition=Ready --timeout=3m; done")

    readable = plaintext(mesh)
    assert readable >= CALLS | {"response"}, readable

    mesh.run("kubectl -n shop exec deployment/front -- sh -c '(sleep 10000 | nc db-1.db 5432) >/dev/null 2>&1 &'")
    mesh.until("kubectl -n shop exec deployment/front -- netstat -tn | grep ':5432 .*ESTABLISHED'")


def test_label_encrypts_every_call(mesh):
    """After the label, the capture shows none of its plaintext, and `edges` shows every call."""
    mesh.run("kubectl label namespace shop starling.mesh/inject=enabled")
    wait("the calls of the running pods", lambda: all(call.startswith("report") for call in missing_edges(mesh)))
    keep_calling(mesh)

    readable = plaintext(mesh)
    assert not readable, readable
    wait("the calls of the Job", lambda: not missing_edges(mesh))


def test_plan_names_direct_callers(mesh):
    """`plan` on a VM names an unlabelled pod, an idle connection and a NodePort, but no probe and no mesh call."""
    expected = {"monitoring/prometheus db.shop:9090", "shop/front db.shop:5432 open"}
    wait("the direct callers", lambda: direct_callers(mesh) >= expected)
    for change in planned(mesh):
        assert "direct" in change and change["direct"]["address"] not in ("10.244.1.1", "10.244.2.1"), change

    spec = {"type": "NodePort", "selector": {"app": "orders"}, "ports": [{"port": 80, "targetPort": 8080, "nodePort": NODE_PORT}]}
    mesh.apply({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "public", "namespace": "shop"}, "spec": spec})
    wait("the NodePort", lambda: call_node_port(mesh) and "10.244.2.1 orders.shop:8080" in direct_callers(mesh))

    for command in commands("policy", "Write policies with tests"):
        follow(mesh, command)
    plans = commands("policy", "Preview the effect") + commands("policy", "Deny by default")[:1]
    for command in plans + commands("kubernetes-policy", "Find direct callers")[:1]:
        output = follow(mesh, command)
        expect(output, r"allowed +denied +monitoring/prometheus +db.shop +9090 +direct tcp")
        for hint in ("label the caller", "restart it", "NodePort"):
            expect(output, f"hint: .*{hint}")
    expect(check_of(mesh, "node1"), r"ok +direct .*monitoring/prometheus")


def test_audit_reports_direct_callers(mesh):
    """An audit counts and logs direct callers, and `check` warns of them."""
    apply, metrics = commands("policy", "Audit")
    expect(follow(mesh, apply), "enforcing this change blocks .*monitoring/prometheus")
    mesh.until(f"""{metrics} | grep 'src="unknown",dst="db.shop",result="would-deny"'""", "node1")
    mesh.until(f"kubectl -n starling logs {mesh.node_agent('node1')} | grep 'would be denied: direct connection to port 9090'")

    _, why, check = commands("kubernetes-policy", "Find direct callers")
    wait("the audit of the idle connection", lambda: re.search(r"shop/front\S+ +5432/tcp +would-deny +open", follow(mesh, why)))
    expect(mesh.attempt(check.replace("NODE", "node1")).stdout, "audited policy would refuse .*monitoring/prometheus")
    keep_calling(mesh)


def test_guide_brings_direct_callers_into_the_mesh(mesh):
    old_front = mesh.run("kubectl -n shop get pods -l app=front -o name")
    for command in commands("kubernetes-policy", "Bring them into the mesh"):
        follow(mesh, command)
    mesh.run(f"kubectl -n shop wait {old_front} --for=delete --timeout=3m")

    mesh.until("starling edges | grep default.monitoring")
    wait("the end of the idle connection", lambda: "shop/front db.shop:5432 open" not in direct_callers(mesh))
    assert all("direct" in change for change in planned(mesh)), planned(mesh)


def test_any_pod_gets_in_before_the_policies(mesh, ways):
    known = {"front.shop:80", "db-0.db.shop:5432", "db-1.db.shop:9090", f"{node_ips(mesh)[1]}:{NODE_PORT}"}
    for client, expected in (("outsider", known), ("denied", known | {"db-sql.shop.mesh:5432", "public.shop.mesh:80"})):
        assert expected <= ways and reached(mesh, client, expected) == expected, client


def test_default_deny_fails_no_allowed_call(mesh):
    diff, apply = commands("policy", "Enforce")
    expect(mesh.attempt(f"cd {mesh.files}; {diff}").stdout, "Audit")
    expect(follow(mesh, apply), r"this change blocks .*orders.shop")
    for command in commands("policy", "Deny by default")[1:]:
        keep_calling(mesh)
        expect(follow(mesh, command), r"this change blocks .* -> front.shop")
    wait("default deny", lambda: not reached(mesh, "outsider", {"front.shop:80"}))


def test_denied_pod_gets_in_through_no_name_port_or_address(mesh, ways):
    direct_ways = {way for way in ways if ".mesh" not in way}
    for client, tried in (("denied", ways), ("outsider", direct_ways)):
        open_ways = reached(mesh, client, tried)
        assert not open_ways, (client, open_ways)
    assert not call_node_port(mesh)
    keep_calling(mesh)


def test_check_why_and_metrics_show_refused_callers(mesh):
    for node in NODES:
        expect(check_of(mesh, node), "a policy has refused direct connections: .*shop/outsider")
        mesh.run("""curl -s http://127.0.0.1:4191/metrics | grep 'starling_direct_connections_total{dst="db.shop",result="denied"}'""", node)

    why = follow(mesh, commands("kubernetes-policy", "Find direct callers")[1])
    expect(why, r"(?s)request +allowed.*even from allowed callers.*shop/outsider +5432/tcp +denied")


def test_open_port_admits_its_node_port(mesh):
    """An open port admits its NodePort, and is no longer reported."""
    for command in commands("kubernetes-policy", "Keep a port open"):
        follow(mesh, command)
    wait("the NodePort", lambda: call_node_port(mesh))
    wait("no caller of the open port", lambda: "8080/tcp" not in follow(mesh, "starling why orders.shop --from front.shop --remote-key CA/admin.key"))


def test_check_names_caller_refused_without_address_capture(mesh):
    """Without the capture of addresses, `check` names the allowed caller that a policy refuses."""
    mesh.run(f"helm upgrade starling deploy/kubernetes/chart -n starling --reuse-values --set nodeAgent.captureAddresses=false; {ROLLOUT}")
    wait("the refused caller", lambda: re.search(r"has refused .*shop/orders\S+ -> cart.shop.*\n.*captureAddresses", check_of(mesh, "node1")))
