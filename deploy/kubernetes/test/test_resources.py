"""Tests docs/guides/kubernetes-policy.md: routes, policies and quotas as Kubernetes resources."""

import json
import re

import pytest
from manifests import pod, service
from mesh import Mesh, wait
from resources import expect, policy, resource, route, route_definition
from steps import ORDERS, UPGRADE, check_of, guide, join, status_of

pytestmark = pytest.mark.sequential

(ALLOW,) = guide("Allow a namespace", "kubernetes-policy")
(CANARY,) = guide("Split traffic", "kubernetes-policy")
(PROTECT,) = guide("Apply policies and quotas", "kubernetes-policy")
(REPLACE,) = guide("Override a resource", "../reference/kubernetes")
CONTROLLER = "starling.mesh/controller"
POLICIES = "crd/authorizationpolicies.starling.mesh"
GET_ONLY = {"to": [{"methods": ["GET"]}]}
# Only the controller knows the methods.
MISSPELLED_METHOD = {"to": [{"methods": ["PTU"]}]}


def set_quota(mesh: Mesh, requests: int) -> str:
    """Returns once the controller has published the change, and so has had the chance to act on earlier ones."""
    mesh.apply(resource("Quota", "orders", service="orders", limits=[{"requests": requests, "per": "second"}]))
    return expect(mesh, "meshquota/orders", "Accepted")


def canary_calls(mesh: Mesh, calls: int) -> list[int]:
    """The number of calls that reach the canary, from a pod and from a VM."""
    of_pod = mesh.run(f"{ORDERS} sh -ec 'for i in $(seq {calls}); do wget -qO- http://orders; done'")
    of_vm = mesh.run(f"curl -sSf --fail-early 'http://orders.shop.mesh/?[1-{calls}]'", "vm2")
    return [output.count("canary") for output in (of_pod, of_vm)]


def test_pods_and_vms_call_each_other(mesh):
    join(mesh)


def test_route_without_permission_says_what_to_run(mesh):
    """With CRDs that come later, a route says what to run, and the route of another mesh is left alone."""
    mesh.apply(route_definition("HTTPRoute"), route_definition("GRPCRoute"))
    mesh.until("kubectl get httproutes,grpcroutes")
    mesh.apply(route("foreign", "foreign-v2", "default"), route("orders", "orders-v2"))
    assert ALLOW.strip() in expect(mesh, "httproute/orders", "NotAllowed")
    assert "status" not in mesh.get("httproute/foreign")
    assert not mesh.succeeds("starling get HTTPRoute shop/orders")


def test_route_may_precede_its_backend(mesh):
    """A route may precede its backend, and keeps the status of a Gateway."""
    foreign = {"controllerName": "example.com/gateway", "parentRef": {"name": "edge"}}
    mesh.run(f"kubectl -n shop patch httproute/orders --subresource=status --type=merge -p '{json.dumps({'status': {'parents': [foreign]}})}'")
    mesh.run(ALLOW.replace("shop", "shop preview").replace("CA", f"{mesh.files}/ca"))
    expect(mesh, "httproute/orders", "BackendNotFound")

    canary = service("orders-v2", "shop", {"app": "canary"}, http=80)
    mesh.apply(canary, pod("canary", "shop", "echo canary >/index.html; exec httpd -f -p 80 -h /", {"app": "canary"}))
    expect(mesh, "httproute/orders", "ResolvedRefs")
    mesh.until(f"curl -sf http://orders.shop.mesh/ && {ORDERS} wget -qO- http://orders | grep canary", "vm2")
    assert canary_calls(mesh, 30) == [30, 30]
    entries = mesh.get("-n shop httproute/orders")["status"]["parents"]
    assert entries[0] == foreign and [entry["controllerName"] for entry in entries[1:]] == [CONTROLLER], entries


def test_canary_splits_calls_of_pods_and_vms(mesh):
    mesh.run(CANARY)
    expect(mesh, "httproute/orders", "Accepted")
    counts = canary_calls(mesh, 200)
    print(f"{counts} of 200 calls")
    assert all(20 <= count <= 85 for count in counts), counts
    assert "Kubernetes resource" in mesh.attempt(f"starling split orders.shop v1=1 v2=1 --dir {mesh.files}/ca").stderr


def test_route_without_service_parent_leaves_the_mesh(mesh):
    mesh.apply(route("rpc", "orders", kind="GRPCRoute"))
    expect(mesh, "grpcroute/rpc", "Accepted")
    mesh.run("starling get GRPCRoute shop/rpc")
    mesh.apply(resource("GRPCRoute", "rpc", parentRefs=[{"name": "edge"}]))
    mesh.until("! starling get GRPCRoute shop/rpc")
    wait("no status", lambda: not mesh.get("-n shop grpcroute/rpc")["status"]["parents"])


def test_invalid_edits_keep_the_last_good_version(mesh):
    """A policy and a quota take effect, and invalid edits keep the last good version."""
    apply = f"starling apply -f - --dir {mesh.files}/ca"
    mesh.run(PROTECT)
    assert not mesh.run("kubectl -n shop get quota -o name"), "`quota` must still mean ResourceQuota"
    assert "Kubernetes resource" in mesh.attempt(f"{apply} --for 1m", stdin=json.dumps(policy("orders", {"to": [{"methods": ["PUT"]}]}))).stderr

    mesh.apply(policy("orders", MISSPELLED_METHOD))
    message = expect(mesh, "meshpolicy/orders", "Invalid")
    assert "spec.rules[0].to[0].methods[0]" in message and "revision 1 stays in effect" in message, message
    mesh.until("kubectl -n shop get events --field-selector reason=Invalid | grep PTU")
    wait("check fails", lambda: re.search("failed +resources +AuthorizationPolicy shop/orders", check_of(mesh, "node1")))
    assert [status_of(mesh, "GET"), status_of(mesh, "PUT")] == ["200", "403"]

    mesh.apply(policy("orders", GET_ONLY), policy("old", GET_ONLY))
    expect(mesh, "meshpolicy/old", "Accepted")
    wait("check passes", lambda: "shop/orders is refused" not in check_of(mesh, "node1"))


@pytest.mark.parametrize(("manifest", "cause"), [
    (policy("bad", {"form": [{"service": "front"}]}), "spec.rules[] has an unknown or empty key; known here: from, to"),
    (policy("bad", {"from": None}), "spec.rules[] has an unknown or empty key"),
    (policy("bad", {"to": [{"path": ["/"]}]}), "spec.rules[].to[] has an unknown or empty key"),
    (policy("bad", {"from": []}), "spec.rules[0].from"),
    (resource("AuthorizationPolicy", "bad", services=["bad"], action="deny"), "spec.action"),
    (resource("Quota", "bad", service="bad", limits=[{"requests": "many", "per": "second"}]), "spec.limits[0].requests"),
    (resource("Home", "bad", places=[{"node": "vm1"}]), "spec.places[] has an unknown or empty key"),
])
def test_api_server_refuses_an_invalid_resource_even_without_client_validation(mesh, manifest, cause):
    refused = mesh.attempt("kubectl create --validate=false -f -", stdin=json.dumps(manifest))

    assert refused.returncode and cause in refused.stderr, refused


def test_api_server_accepts_all_forms_of_a_quota_and_explains_keys(mesh):
    overrides = [{"values": [["front", "GET"]], "requests": "unlimited"}, {"values": [["cart", "GET"]], "requests": 5, "burst": 9}]
    limits = [{"requests": 10**12, "per": "second", "by": ["caller", "method"], "overrides": overrides}, {"requests": 0, "per": "day", "by": "caller", **GET_ONLY}]
    quota = resource("Quota", "all", service="orders", limits=limits, trustedHops=1)

    stored = json.loads(mesh.run("kubectl create --dry-run=server -o json -f -", stdin=json.dumps(quota)))
    assert stored["spec"] == quota["spec"]
    assert "Ports that clients call" in mesh.run("kubectl explain meshpolicy.spec.rules.to.ports")


def test_unknown_key_reaches_the_controller_without_the_admission_policy(mesh):
    """If the API server dropped the key, the rule would allow every caller."""
    mesh.run("kubectl delete validatingadmissionpolicybinding starling-authorizationpolicies")
    for key, value in (("form", [{"service": "front"}]), ("from", None)):
        manifest = json.dumps(policy("typo", {key: value, **GET_ONLY}))
        mesh.until(f"echo '{manifest}' | kubectl create --validate=false -f -")
        assert f"spec.rules[0].{key}" in expect(mesh, "meshpolicy/typo", "Invalid")
        mesh.run("kubectl -n shop delete meshpolicy/typo")


def test_controller_catches_up_and_reverts_nothing(mesh):
    """Without the controller, traffic and `starling apply` work; it then catches up, and reverts nothing."""
    apply = f"starling apply -f - --dir {mesh.files}/ca"
    mesh.run(f"{UPGRADE} --set controller.enabled=false")
    mesh.until('[ -z "$(kubectl -n starling get pods -o name -l app.kubernetes.io/component=controller)" ]')
    mesh.run("kubectl -n shop delete meshpolicy/old && starling get AuthorizationPolicy shop/old")
    assert all(canary_calls(mesh, 60))
    mesh.run(apply, stdin=json.dumps(policy("orders", {"to": [{"methods": ["HEAD"]}]})))

    mesh.run(f"{UPGRADE} --set controller.enabled=true --set controller.replicas=2")
    assert REPLACE.split()[-1] in expect(mesh, "meshpolicy/orders", "Conflict")
    assert status_of(mesh, "GET") == "403"
    assert mesh.run("starling members | grep starling-controller | grep -c alive") == "1"
    assert "revision 1 is in effect" in expect(mesh, "meshquota/orders", "Accepted")

    mesh.run(REPLACE)
    expect(mesh, "meshpolicy/orders", "Accepted")
    assert status_of(mesh, "GET") == "200"
    mesh.until("! starling get AuthorizationPolicy shop/old")


def test_policy_lasts_as_long_as_its_namespace(mesh):
    held = {"name": "preview", "finalizers": ["example.com/hold"]}
    mesh.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": held}, policy("app", GET_ONLY, "preview"))
    mesh.until("starling get AuthorizationPolicy preview/app")
    mesh.run("kubectl delete namespace preview --wait=false")
    mesh.until("! kubectl -n preview get meshpolicy/app")
    set_quota(mesh, 900)
    mesh.run("starling get AuthorizationPolicy preview/app")
    mesh.run("""kubectl patch namespace preview --type=merge -p '{"metadata": {"finalizers": null}}'""")
    mesh.until("! starling get AuthorizationPolicy preview/app")


def test_renamed_policy_stays_until_its_successor_is_valid(mesh):
    mesh.apply(policy("before", GET_ONLY))
    expect(mesh, "meshpolicy/before", "Accepted")
    mesh.apply(policy("after", MISSPELLED_METHOD))
    mesh.run("kubectl -n shop delete meshpolicy/before")
    wait("the status says so", lambda: "shop/before waits" in expect(mesh, "meshpolicy/after", "Invalid"))
    mesh.run("starling get AuthorizationPolicy shop/before")
    mesh.apply(policy("after", GET_ONLY))
    mesh.until("! starling get AuthorizationPolicy shop/before")


def test_deleting_the_crd_opens_no_service(mesh):
    """Deleting the CRD opens no service, and `helm upgrade` installs it."""
    held_policy = policy("held", GET_ONLY)
    held_policy["metadata"]["finalizers"] = ["example.com/hold"]
    mesh.apply(held_policy)
    mesh.run(f"kubectl delete {POLICIES} --wait=false")
    mesh.until("! kubectl -n shop get meshpolicy/orders")
    set_quota(mesh, 800)
    mesh.run("""kubectl -n shop patch meshpolicy/held --type=merge -p '{"metadata": {"finalizers": null}}'""")
    mesh.until(f"! kubectl get {POLICIES}")

    mesh.run(UPGRADE)
    mesh.until("kubectl get authorizationpolicies")
    mesh.apply(policy("new", GET_ONLY))
    expect(mesh, "meshpolicy/new", "Accepted")
    assert status_of(mesh, "PUT") == "403"


def test_unreachable_member_does_not_block_the_status(mesh):
    mesh.run("kill -STOP $(cat /run/starling.pid)", "vm2")
    message = set_quota(mesh, 0)
    assert re.search("not yet known to .*vm2", message), message
    assert status_of(mesh, "GET") == "429"
    mesh.run("kill -CONT $(cat /run/starling.pid)", "vm2")


def test_uninstall_keeps_resources_and_documents(mesh):
    mesh.run("helm uninstall starling -n starling --wait")
    mesh.run("starling get AuthorizationPolicy shop/new")
    assert "uninstalled" in expect(mesh, "meshpolicy/new", "Pending")
