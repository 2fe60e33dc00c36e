"""Calls to ordinary Service names: partly meshed Services, wait loops, and labelling under load."""

import json
from typing import Any

import pytest
from manifests import OUTSIDE, Manifest, annotated, app, pod, policy, server, service
from mesh import Mesh, wait
from steps import check_of, expect, join, log_of, responses, sign

pytestmark = pytest.mark.sequential

FRONT = "kubectl -n shop exec front --"
WEB = {"app": "web"}
# Greets each client, and then echoes.
GREETER = "exec nc -ll -p 2525 -e sh -c 'echo hello; exec cat'"
# Keeps one connection busy until /stop exists.
SESSION = "(until [ -e /stop ]; do echo busy; sleep 0.2; done; echo last; until grep -q last /$0; do sleep 0.2; done) | nc greeter.shop.svc.cluster.local 2525 >/$0"


def service_with(name: str, selector: dict[str, str] | None, **spec: Any) -> Manifest:
    manifest = service(name, "shop", selector, http=8080)
    manifest["spec"] |= spec
    return manifest


def route(name: str, namespace: str, backend: str) -> str:
    spec = {"parentRefs": [{"group": "", "kind": "Service", "name": name}], "rules": [{"backendRefs": [{"name": backend, "port": 8080}]}]}
    return json.dumps({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "metadata": {"name": name, "namespace": namespace}, "spec": spec})


def redirects(mesh: Mesh, name: str, namespace: str = "shop") -> bool:
    """Whether some pod of node1 redirects the cluster IP of a Service."""
    sets = mesh.run("for netns in /run/netns/*; do nsenter --net=$netns nft list set inet starling-pod services || :; done", "node1")
    return f"{mesh.get(f'service -n {namespace} {name}')['spec']['clusterIP']} . " in sets


def test_pods_and_vms_call_each_other(mesh):
    join(mesh)


def test_only_services_with_meshed_pods_are_redirected(mesh):
    mesh.run("kubectl -n shop delete deployment orders; kubectl -n shop create serviceaccount front; kubectl create namespace late")
    mesh.apply(
        server("web-1", WEB | {"pod": "web-1"}, nodeName="node1"),
        server("web-2", WEB | {"pod": "web-2"}, nodeName="node2"),
        server("plain", WEB | OUTSIDE, nodeName="node2"),
        pod("greeter", "shop", GREETER, {"app": "greeter"}, nodeName="node2"),
        pod("front", "shop", "sleep 10000", nodeName="node1", serviceAccountName="front"),
        service_with("web", WEB),
        service_with("plain", OUTSIDE),
        service_with("second", {"pod": "web-2"}),
        service_with("greeter", {"app": "greeter"}, ports=[{"port": 2525}]),
    )
    mesh.run("kubectl -n shop wait pod web-1 web-2 plain greeter front --for=condition=Ready --timeout=4m")

    expect(mesh, "front", "plain:8080", "plain:8080")
    wait("the redirect", lambda: redirects(mesh, "web"))
    assert not redirects(mesh, "plain") and not redirects(mesh, "kubernetes", "default")
    assert "cluster IPs and pod IPs" in check_of(mesh, "node1")


def test_partly_meshed_service_reaches_all_pods(mesh):
    """A partly meshed Service reaches all its pods under a policy, which rejects direct calls from here on."""
    sign(mesh, "apply -f -", policy("web", "front"))
    sign(mesh, "apply -f -", policy("greeter", "front"))
    expect(mesh, "plain", "second:8080", "refused")

    assert responses(mesh, "front", "web:8080", 80) == {"web-1:8080", "web-2:8080", "plain:8080"}
    assert responses(mesh, "web-1", "second.shop.svc.cluster.local:8080") == {"403"}
    mesh.until("starling edges | grep front.shop | grep web.shop")


def test_services_behave_as_without_the_mesh(mesh):
    """Any Host header, a server that speaks first, a pod's own Service, local traffic and session affinity work."""
    assert mesh.run(f"{FRONT} wget -qO- --header 'Host: web.mesh' http://second:8080/") == "web-2:8080"
    mesh.until(f"{FRONT} sh -c 'sleep 1 | nc greeter 2525' | grep hello")

    sign(mesh, "apply -f -", policy("web", "front", "default"))
    expect(mesh, "web-2", "second:8080", "web-2:8080")

    mesh.apply(service_with("near", WEB, internalTrafficPolicy="Local"), service_with("sticky", WEB, sessionAffinity="ClientIP"))
    expect(mesh, "front", "near:8080", "web-1:8080")
    assert responses(mesh, "front", "near:8080", 20) == {"web-1:8080"}
    wait("one pod", lambda: responses(mesh, "front", "sticky:8080", 20) in ({"web-1:8080"}, {"web-2:8080"}, {"plain:8080"}))


def test_wait_loop_ends_with_a_ready_pod(mesh):
    """`nc -z` waits for a ready pod, unless the Service publishes the others."""
    mesh.apply(service_with("early", {"pod": "web-2"}, publishNotReadyAddresses=True))
    mesh.run("kubectl -n shop exec web-2 -- rm /8080/ready")
    mesh.until(f"{FRONT} sh -c '! nc second 8080 -e true'")
    expect(mesh, "front", "early:8080", "web-2:8080")

    loop = f"{FRONT} timeout 90 sh -c 'until nc second 8080 -e true; do sleep 0.02; done; wget -qO- http://second:8080/'"
    assert mesh.run(f"kubectl -n shop exec web-2 -- touch /8080/ready & {loop}") == "web-2:8080"


def test_services_without_selector_go_through_the_mesh(mesh):
    """A route's parent is routed, an import carries the caller's identity, and an external name may be a mesh name."""
    alias = service_with("alias", None, type="ExternalName", externalName="second.shop.mesh")
    mesh.apply(service_with("parent", None), annotated(service_with("imported", None), "import", "second.shop"), alias)
    sign(mesh, "apply -f -", route("parent", "shop", "second"))

    expect(mesh, "front", "alias:8080", "web-2:8080")
    expect(mesh, "front", "alias.shop.svc.cluster.local:8080", "web-2:8080")
    expect(mesh, "front", "parent:8080", "web-2:8080")
    expect(mesh, "front", "imported:8080", "web-2:8080")
    expect(mesh, "plain", "imported:8080", "403")


def test_labelling_and_unlabelling_fail_no_call(mesh):
    """Labelling and unlabelling a namespace fails no request, and ends no TCP connection."""
    sign(mesh, "delete AuthorizationPolicy shop/greeter")
    services = [service(name, "late", {"app": "echo"}, http=8080, tcp=8082) for name in ("echo", "routed")]
    mesh.apply(pod("echo", "late", "", {"app": "echo"}, nodeName="node2", **app("serve")), *services)
    ip = wait("an address", lambda: mesh.get("pod -n late echo")["status"].get("podIP"))
    host = "echo.late.svc.cluster.local"
    targets = [f"post={host}", f"once={host}", f"tcp={host}", f"post={ip}", f"once={ip}"]
    targets += [f"{kind}=routed.late.svc.cluster.local" for kind in ("post", "once", "tcp")]

    def start_caller(namespace: str) -> None:
        mesh.apply(pod(f"from-{namespace}", namespace, "", nodeName="node1", restartPolicy="Never", **app("call", "20", *targets)))
        wait("its first calls", lambda: "ready\n" in log_of(mesh, f"from-{namespace}"))

    client = "kubectl -n late exec -i from-late --"

    def start_session(name: str) -> None:
        mesh.run(f"{client} sh -c 'script=$(cat); sh -c \"$script\" {name} >/dev/null 2>&1 &'", stdin=SESSION)
        mesh.until(f"{client} grep busy /{name}")

    start_caller("late")
    start_session("direct")
    mesh.run("kubectl label namespace late starling.mesh/inject=enabled")
    mesh.until(f"{client} wget -qO- http://{host}:8080/ | grep meshed")
    sign(mesh, "apply -f -", route("routed", "late", "echo"))
    start_session("meshed")
    start_caller("shop")
    assert "bypassed" not in log_of(mesh, "from-shop")

    mesh.run("kubectl label namespace late starling.mesh/inject-")
    mesh.until(f"{FRONT} wget -qO- http://{host}:8080/ | grep direct")
    # Kept-alive connections must outlast the time for which a node serves a withdrawn pod.
    wait("direct calls", lambda: log_of(mesh, "from-shop").count("bypassed") > 160)
    mesh.run(f"{client} touch /stop")
    mesh.until(f"{client} sh -c 'grep last /direct && grep last /meshed'")

    names = ("late", "shop")
    for namespace in names:
        mesh.attempt(f"kubectl -n {namespace} exec from-{namespace} -- kill 1")
    wait("both callers have ended", lambda: all("done " in log_of(mesh, f"from-{name}") for name in names))
    failed = [(name, line) for name in names for line in log_of(mesh, f"from-{name}").splitlines() if " F failed " in line]
    assert not failed, failed


def test_flushed_set_is_restored(mesh):
    """A flushed set is restored, and the chart refuses a wrong value."""
    mesh.run("for netns in /run/netns/*; do nsenter --net=$netns nft flush set inet starling-pod services || :; done", "node1")
    expect(mesh, "front", "second:8080", "web-2:8080")
    assert "must be true or false" in mesh.attempt("helm template deploy/kubernetes/chart --set nodeAgent.captureAddresses=off").stderr
