"""Pods as named instances with several ports: DNS, aliases, policies and the blast radius."""

import json

import pytest
from manifests import DB_PORTS, OUTSIDE, app, pod, server, service
from mesh import Mesh
from steps import downgrade_vm2, expect, join, responses, sign, wait_for_states

pytestmark = pytest.mark.sequential

ORDERS = {"orders-0": "node1", "orders-1": "node1", "orders-2": "node1", "orders-3": "node2"}
POLICIES = """
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: orders, namespace: shop }
spec: { services: [orders], rules: [{ from: [{ service: front.shop }] }, { to: [{ paths: [/public] }] }] }
---
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: db, namespace: shop }
spec: { services: [db], rules: [{ from: [{ service: front.shop }, { service: db.shop }] }] }
"""
ALIAS_POLICY = """
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: sql, namespace: shop }
spec: { services: [db-tcp-sql], rules: [{ from: [{ service: other.shop }] }] }
"""
ROUTE = """
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: orders, namespace: shop }
spec: { parentRefs: [{ group: "", kind: Service, name: orders }], rules: [{ backendRefs: [{ name: orders-v2, port: 8080 }] }] }
"""


def expect_warning(mesh: Mesh, text: str) -> None:
    mesh.until(f"(kubectl -n starling exec {mesh.node_agent('node1')} -- starling check || :) | grep '{text}'")


def test_pods_and_vms_call_each_other(mesh):
    join(mesh)


def test_problems_and_blast_radius_count_pods_not_nodes(mesh):
    mesh.apply(*(server(name, {"app": "orders", "pod": name}, nodeName=node) for name, node in ORDERS.items()))
    mesh.run("kubectl -n shop delete deployment orders --cascade=foreground")
    wait_for_states(mesh, "orders.shop", *["ready"] * 4)

    # The refusal names one service. For a minute after the first test, that is web, whose only caller is on node1.
    partition = f"starling chaos partition nodes=node1.starling.pod --for 3s --dir {mesh.files}/ca"
    mesh.until(f"! refusal=$({partition} 2>&1) && grep '3 of 4 endpoints cut off' <<<$refusal", seconds=150)

    for name in list(ORDERS)[:3]:
        mesh.run(f"kubectl -n shop exec {name} -- rm /8080/ready")
        mesh.until(f"starling stat --mesh -o json | grep headline | tee /dev/stderr | grep '3 of 4.*{name}'")
        mesh.run(f"starling endpoints orders.shop | grep 'unhealthy.*{name}' && kubectl -n shop exec {name} -- touch /8080/ready")


def test_each_port_of_each_pod_is_reached_by_name(mesh):
    """Each port of each pod of a StatefulSet is reached by name, also while the pod is not ready."""
    labels = {"app": "db"}
    template = {"metadata": {"labels": labels}, "spec": server("db", labels, serviceAccountName="db")["spec"]}
    spec = {"replicas": 2, "serviceName": "db-headless", "podManagementPolicy": "Parallel", "selector": {"matchLabels": labels}, "template": template}
    headless = service("db-headless", "shop", labels, **DB_PORTS)
    headless["spec"]["clusterIP"] = "None"

    mesh.run("for name in db front other; do kubectl -n shop create serviceaccount $name; done")
    mesh.apply(
        {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db", "namespace": "shop"}, "spec": spec},
        service("db", "shop", labels, **DB_PORTS),
        headless,
        pod("front", "shop", "", serviceAccountName="front", **app(command=["sleep", "10000"])),
        pod("other", "shop", "sleep 10000", serviceAccountName="other"),
        server("outside", OUTSIDE),
    )
    mesh.run("kubectl -n shop wait pod front other outside --for=condition=Ready --timeout=3m")
    wait_for_states(mesh, "db.shop", "ready", "ready")

    expect(mesh, "other", "db.shop.mesh", "db-0:8080", "db-1:8080")
    for host in ("db.shop.mesh:5432", "db-tcp-sql.shop.mesh"):
        expect(mesh, "other", host, "db-0:5432", "db-1:5432")

    mesh.run("kubectl -n shop exec db-1 -- rm /8080/ready")
    wait_for_states(mesh, "db.shop", "ready", "unhealthy")
    for port in DB_PORTS.values():
        expect(mesh, "db-0", f"db.shop.mesh:{port}", f"db-0:{port}")
        assert responses(mesh, "db-0", f"db-1.db.shop.mesh:{port}") == {f"db-1:{port}"}

    mesh.run("kubectl -n shop delete pod db-1")
    expect(mesh, "db-0", "db-1.db.shop.mesh:5432", "db-1:5432")


def test_pod_resolves_srv_records_and_cluster_names(mesh):
    """A pod gets SRV records and the names of the cluster, over UDP and TCP."""
    for transport in ("+notcp", "+tcp"):
        dig = f"kubectl -n shop exec front -- /usr/bin/dig {transport}"
        records = mesh.run(f"{dig} +short SRV _tcp-sql._tcp._instances.db.shop.mesh").splitlines()
        assert sorted(record.split()[2:] for record in records) == [["5432", f"db-{number}.db.shop.mesh."] for number in (0, 1)], records
        assert "NXDOMAIN" in mesh.run(f"{dig} db-7.db.shop.mesh")
        assert mesh.run(f"{dig} +short db.shop.svc.cluster.local") == mesh.get("service db -n shop")["spec"]["clusterIP"]


def test_imports_exports_and_sidecars_have_instance_names_and_all_ports(mesh):
    imported = service("second", "shop", None, **DB_PORTS)
    imported["metadata"]["annotations"] = {"starling.mesh/import": "db-1.db.shop"}
    exported = service("legacy", "shop", OUTSIDE, **DB_PORTS)
    exported["metadata"]["annotations"] = {"starling.mesh/export": "enabled"}
    mesh.apply(imported, exported)

    # The client has no nftables rules, so its sidecar must listen at each port.
    sidecars = [server("cache-0", {"app": "cache"}, serviceAccountName="cache"), pod("client", "shop", "sleep 10000")]
    manifests = {"apiVersion": "v1", "kind": "List", "items": [*sidecars, service("cache", "shop", {"app": "cache"}, **DB_PORTS)]}
    mesh.run("kubectl -n shop create serviceaccount cache && starling inject -f - | kubectl apply -f -", stdin=json.dumps(manifests))
    mesh.run("kubectl -n shop wait pod cache-0 client --for=condition=Ready --timeout=3m")

    for port in DB_PORTS.values():
        expect(mesh, "outside", f"second:{port}", f"db-1:{port}")
        expect(mesh, "other", f"outside.legacy.shop.mesh:{port}", f"outside:{port}")
        for host in ("cache", "cache-0.cache"):
            expect(mesh, "client", f"{host}.shop.mesh:{port}", f"cache-0:{port}")
    mesh.run("kubectl -n shop delete pod cache-0 client")


def test_service_settings_apply_or_are_reported(mesh):
    """A Service outranks an alias, session affinity holds, and `starling check` reports what the mesh does not follow."""
    mesh.apply(service("solo", "shop", {"pod": "orders-0"}, http=8080, tcp=5432))
    expect(mesh, "other", "solo-tcp.shop.mesh", "orders-0:5432")

    mesh.apply(service("solo-tcp", "shop", {"pod": "orders-3"}, tcp=9090))
    expect_warning(mesh, "no alias solo-tcp")
    expect(mesh, "other", "solo-tcp.shop.mesh", "orders-3:9090")
    expect(mesh, "other", "solo.shop.mesh:5432", "orders-0:5432")

    sticky = service("sticky", "shop", {"app": "orders"}, **DB_PORTS)
    sticky["spec"] |= {"sessionAffinity": "ClientIP", "internalTrafficPolicy": "Local"}
    mesh.apply(sticky)
    wait_for_states(mesh, "sticky.shop", *["ready"] * 4)
    expect_warning(mesh, "sticky: the mesh ignores internalTrafficPolicy")
    for port in DB_PORTS.values():
        (only,) = responses(mesh, "other", f"sticky.shop.mesh:{port}", 20)
        assert only.endswith(f":{port}"), only


def test_policy_covers_all_ports_names_and_routes(mesh):
    """A policy covers all ports, names and routes of its pods, and an alias keeps its own policy."""
    expect(mesh, "outside", "db:5432", "db-0:5432", "db-1:5432")
    sign(mesh, "apply -f -", POLICIES)
    for host in ("db", "db-headless", "db-0.db-headless"):
        expect(mesh, "other", f"{host}.shop.mesh:8080", "403")
    for host in ("db.shop.mesh", "db-tcp-sql.shop.mesh", "db-headless.shop.mesh", "db-headless-tcp-sql.shop.mesh"):
        expect(mesh, "front", f"{host}:5432", "db-0:5432", "db-1:5432")
        assert responses(mesh, "other", f"{host}:5432") == {"refused"}, host
    expect(mesh, "outside", "db:5432", "refused")
    expect(mesh, "db-0", "db-1.db.shop.mesh:5432", "db-1:5432")

    sign(mesh, "apply -f -", ALIAS_POLICY)
    expect(mesh, "other", "db-tcp-sql.shop.mesh", "db-0:5432", "db-1:5432")
    expect(mesh, "front", "db.shop.mesh:5432", "refused")

    mesh.apply(service("orders-v2", "shop", {"pod": "orders-3"}, http=8080))
    wait_for_states(mesh, "orders-v2.shop", "ready")
    sign(mesh, "apply -f -", ROUTE)
    expect(mesh, "front", "orders.shop.mesh", "orders-3:8080")
    for host in ("orders", "orders-v2"):
        assert responses(mesh, "other", f"{host}.shop.mesh") == {"403"}, host


def test_inserted_port_moves_no_calls(mesh):
    """A new first port moves no calls and opens no port, also in an upgraded mesh and for a released caller."""
    sign(mesh, "policy ports audit")
    patch = [{"op": "add", "path": "/spec/ports/0", "value": {"name": "metrics", "port": 9090}}]
    mesh.run(f"kubectl -n shop patch service orders --type=json -p '{json.dumps(patch)}'")
    for name in ORDERS:
        expect(mesh, "front", f"{name}.orders.shop.mesh:9090", f"{name}:9090")
    expect_warning(mesh, "orders: its default port stays 80")

    assert responses(mesh, "front", "orders.shop.mesh") == {"orders-3:8080"}
    assert responses(mesh, "outside", "orders") == {"refused"}
    assert responses(mesh, "other", "orders-http.shop.mesh") == {"403"}

    sign(mesh, "delete -f -", ROUTE)
    downgrade_vm2(mesh)
    mesh.until("curl -sf http://orders.shop.mesh/public", "vm2")
    for proxy in ("", "--proxy 127.0.0.1:4140"):
        mesh.run(f"for i in $(seq 20); do curl -sSf {proxy} http://orders.shop.mesh/public; done", "vm2")
