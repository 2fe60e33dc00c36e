"""A link between the cluster's own mesh and a separate mesh of two VMs. First the VMs dial a load balancer, and then the cluster dials them."""

import json

import pytest
from load import start_servers, under_load
from manifests import annotated, network_policy, pod, service
from mesh import Mesh, wait
from steps import SERVER, UPGRADE, check_of, expect, guide, log_of, responses, sign

pytestmark = pytest.mark.sequential

BEHIND_NAT = True

VMS = ("vm1", "vm2")
LOAD_BALANCER = "10.98.1.1"
ECHO = ("echo", "echo-grpc", "echo-tcp")
GATEWAY_LABELS = {"app.kubernetes.io/component": "link"}
GATEWAY_ROLLOUT = "kubectl -n starling rollout status deployment/starling-link --timeout=4m"
MESHED = {"starling.mesh/inject": "enabled"}
# At these ports, the VMs call the cluster's `echo` under a name. Their other calls come from `web`.
CALLERS = {"front": 9001, "cart": 9002, "stranger": 9003}
WEB = "web.default-at-west.mesh"
TO_PODS = "get=echo.shop-at-east.mesh. post=echo.shop-at-east.mesh. grpc=echo-grpc.shop-at-east.mesh. tcp=echo-tcp.shop-at-east.mesh."
TO_VMS = "get=echo.default-at-west.mesh. post=echo.default-at-west.mesh. grpc=echo-grpc.default-at-west.mesh. tcp=echo-tcp.default-at-west.mesh."


def document(kind: str, metadata: dict[str, str], **spec: object) -> str:
    return json.dumps({"apiVersion": "starling/v1", "kind": kind, "metadata": metadata, "spec": spec})


def sign_in_cluster(mesh: Mesh, command: str, documents: str = "") -> None:
    mesh.run(f"starling --kube {command} --dir /var/tmp/CA", stdin=documents)


def apply_links(mesh: Mesh, cluster_dials: list[str], vms_dial: list[str]) -> None:
    """The cluster is east, and the VMs are west."""
    of_pods = [f"{name}.shop" for name in ECHO]
    of_vms = [*ECHO, "web"]

    exports = [{"service": name, "from": ["front", "cart", "web"]} for name in of_pods]
    spec = {"gateways": ["starling-link-*"], "dial": cluster_dials, "exports": exports, "imports": of_vms}
    sign_in_cluster(mesh, "apply -f -", document("MeshLink", {"name": "west"}, fingerprint=mesh.run("starling identity --fingerprint"), **spec))

    exports = [{"service": name, "from": ["default.shop"]} for name in of_vms]
    spec = {"gateways": ["vm*"], "dial": vms_dial, "exports": exports, "imports": of_pods}
    sign(mesh, "apply -f -", document("MeshLink", {"name": "east"}, fingerprint=mesh.run("starling --kube identity --fingerprint"), **spec))


def gateway_pods(mesh: Mesh) -> dict[str, str]:
    """The node of each."""
    return {one["metadata"]["name"]: one["spec"]["nodeName"] for one in mesh.get("pods -n starling -l app.kubernetes.io/component=link")["items"]}


def wait_for_all_pairs(mesh: Mesh) -> None:
    mesh.run(GATEWAY_ROLLOUT)
    wait("only two gateway pods remain", lambda: len(gateway_pods(mesh)) == 2, interval=1)
    pods = {f"{name}.starling.pod" for name in gateway_pods(mesh)}

    def peers() -> list[set[str]]:
        (link,) = json.loads(mesh.run("starling links -o json"))
        return [set(gateway["peers"]) for gateway in link["gateways"]]

    wait("each VM is connected to both pods", lambda: peers() == [pods, pods], interval=1)


def expect_statuses(mesh: Mesh, **statuses: int) -> None:
    for caller, status in statuses.items():
        mesh.until(f"for i in $(seq 8); do curl -so /dev/null -w '%{{http_code}}' 127.0.0.1:{CALLERS[caller]} | grep {status}; done")


def replace_gateways_under_load(mesh: Mesh) -> None:
    with under_load(mesh, TO_PODS, TO_VMS):
        mesh.run(f"kubectl -n starling delete pod {min(gateway_pods(mesh))}")
        wait_for_all_pairs(mesh)

        mesh.run("kubectl -n starling rollout restart deployment/starling-link")
        wait_for_all_pairs(mesh)


@pytest.fixture(scope="module", autouse=True)
def two_meshes(mesh):
    install = guide("Install a standalone mesh")[0].strip()
    notes = mesh.run(f"{install} --set gateway.enabled=false,controller.enabled=false,webhook.replicas=1,nodeAgent.minReadySeconds=1")
    export = next(paragraph for paragraph in notes.split("\n\n") if "mkdir -m 700 CA" in paragraph)
    mesh.run(f"cd /var/tmp\n{export}")

    config = "[mesh]\nlink_port = 7948\n"
    for caller, port in CALLERS.items():
        config += f'[[listener]]\naddress = "127.0.0.1:{port}"\nservice = "echo.shop-at-east"\nsource = "{caller}"\n'
    for vm in VMS:
        mesh.run("mkdir -p /etc/starling/conf.d && cat >/etc/starling/conf.d/link.toml", vm, config)
    mesh.create_mesh()

    mesh.create_namespace("shop", MESHED)
    mesh.apply(pod("client", "shop", "sleep 10000", {"app": "client"}))
    start_servers(mesh)


def test_gateways_get_certificates_for_their_links_only(mesh):
    """The same upgrade tells the enrollers of the link, so the gateways must wait for them."""
    assert not gateway_pods(mesh)
    mesh.run(guide("Link gateways", "../reference/kubernetes")[0])
    mesh.run("kubectl -n starling rollout status statefulset --timeout=3m")

    assert sorted(gateway_pods(mesh).values()) == ["node1", "node2"]
    assert mesh.get("poddisruptionbudget -n starling starling-link")["status"]["disruptionsAllowed"] == 1
    for name in gateway_pods(mesh):
        assert json.loads(mesh.run(f"starling identity --kube-node {name} -o json"))["services"] == ["ns/*-at-west/svc/*"]


def test_vms_reach_both_gateways_through_one_address(mesh):
    # As a cloud's controller would. kube-proxy then balances that address.
    status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": LOAD_BALANCER}]}}})
    mesh.run(f"kubectl -n starling patch service starling-link --subresource=status --patch '{status}'")
    for vm, node in zip(VMS, ("node1", "node2"), strict=True):
        mesh[vm].ip(f"route add {LOAD_BALANCER} via {mesh[node].address}")

    apply_links(mesh, cluster_dials=[], vms_dial=[f"{LOAD_BALANCER}:7948"])
    wait_for_all_pairs(mesh)
    expect_statuses(mesh, front=200, stranger=403)
    expect(mesh, "client", WEB, "web", "on", *VMS)


def test_policy_names_the_foreign_caller(mesh):
    rules = [{"from": [{"service": "front.default-at-west"}, {"service": "cart.default"}]}]
    policy = document("AuthorizationPolicy", {"name": "echo", "namespace": "shop"}, services=["echo"], rules=rules)

    sign_in_cluster(mesh, "apply -f -", policy)
    expect_statuses(mesh, cart=403, front=200)

    sign_in_cluster(mesh, "delete -f -", policy)
    expect_statuses(mesh, cart=200)


def test_network_policies_select_the_gateway_pods(mesh):
    def admit(labels):
        peers = [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "starling"}}, "podSelector": {"matchLabels": labels}}]
        mesh.apply(network_policy("echo", "shop", {"app": "echo"}, ingress=[{"from": peers, "ports": [{"port": 8080}]}]))
        mesh.apply(network_policy("client", "shop", {"app": "client"}, egress=[{"to": peers, "ports": [{"port": 80}]}]))

    admit({"app.kubernetes.io/component": "node"})
    expect_statuses(mesh, front=403)
    expect(mesh, "client", WEB, "403")

    admit(GATEWAY_LABELS)
    expect_statuses(mesh, front=200)
    expect(mesh, "client", WEB, "web", "on", *VMS)
    mesh.run("kubectl -n shop delete networkpolicies --all")


def test_new_pod_in_a_namespace_of_the_link_is_refused(mesh):
    refusal = "the namespace default-at-west is reserved for a linked mesh"
    mesh.create_namespace("default-at-west", MESHED)
    mesh.apply(
        annotated(service("web", "default-at-west", {"app": "web"}, http=80), "export", "enabled"),
        pod("captured", "default-at-west", SERVER, {"app": "web"}, nodeName="node1"),
        pod("exported", "default-at-west", SERVER, {"app": "web", "starling.mesh/inject": "disabled"}, nodeName="node1"),
        pod("injected", "default-at-west", SERVER, {"starling.mesh/inject": "sidecar"}),
    )

    mesh.until(f"kubectl -n default-at-west describe pod captured | grep '{refusal}'")
    wait("the node agent reports the export", lambda: f"exported: web is not offered: {refusal}" in check_of(mesh, "node1"))
    wait("the enrollers refuse the sidecar", lambda: refusal in log_of(mesh, "injected"))
    assert responses(mesh, "client", WEB) <= {"web", "on", *VMS}
    mesh.run("kubectl delete namespace default-at-west --wait=false")


def test_running_pod_loses_its_name_while_a_link_has_it(mesh):
    call = "kubectl -n work-at-home exec early -- timeout 3 wget -qO- http://echo.shop.mesh.:8080/"
    mesh.create_namespace("work-at-home", MESHED)
    mesh.apply(pod("early", "work-at-home", "sleep 10000", nodeName="node1"))
    mesh.until(call)

    sign_in_cluster(mesh, "apply -f - --force", document("MeshLink", {"name": "home"}, fingerprint="ab" * 32, gateways=["starling-link-*"]))
    wait("the node agent reports the pod", lambda: "work-at-home is reserved" in check_of(mesh, "node1"))
    assert not mesh.succeeds(call)

    sign_in_cluster(mesh, "delete MeshLink home")
    mesh.until(call)


def test_replacing_gateways_behind_the_load_balancer_fails_no_call(mesh):
    replace_gateways_under_load(mesh)


def test_replacing_gateways_that_dial_fails_no_call(mesh):
    apply_links(mesh, cluster_dials=[f"{mesh[vm].address}:7948" for vm in VMS], vms_dial=[])
    mesh.run(f"{UPGRADE} --set linkGateway.service.enabled=false,linkGateway.minReadySeconds=5")
    wait_for_all_pairs(mesh)
    assert not mesh.succeeds("kubectl -n starling get service starling-link")

    replace_gateways_under_load(mesh)
