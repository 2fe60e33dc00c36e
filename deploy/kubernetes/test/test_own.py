"""A mesh of the cluster's own, the command line with only a kubeconfig, and a node that is off during the uninstall."""

import json
import re

import pytest
from cluster import NODES
from laptop import HOME, POLICY, Laptop
from manifests import pod
from mesh import Mesh, wait
from steps import ORDERS, ROLLOUT, guide, status_of, wait_for_no_traces

pytestmark = pytest.mark.sequential

BEHIND_NAT = True


@pytest.fixture(scope="module")
def laptop(mesh):
    return Laptop(mesh)


def expect_status(mesh: Mesh, status: int) -> None:
    mesh.until(f"curl -so /dev/null -w '%{{http_code}}' http://orders.shop.mesh/ | grep {status}")


def test_vm_joins_the_mesh_of_the_cluster(mesh):
    """A cluster makes a mesh of its own, and a VM joins it by the notes of the chart."""
    notes = mesh.run(*guide("Install a standalone mesh"))
    paragraphs = [paragraph for paragraph in notes.split("NOTES:")[1].split("\n\n") if paragraph.startswith("  ")]
    export, token, label, look = (f"cd /var/tmp\n{paragraph}" for paragraph in paragraphs)
    mesh.run(export)
    assert not mesh.succeeds("kubectl -n starling get secret starling-ca")
    mesh.run(f"({token}) | starling join -")
    assert mesh.run("head -n 1 /etc/starling/identity/seeds").endswith((":7960", ":7961")), "the first seed is no enroller"
    mesh.start_vm("vm1", '[[service]]\nname = "web"\naddress = "127.0.0.1:8000"\nport = 80\n')
    mesh.run(f"kubectl apply -f deploy/kubernetes/example.yaml\n{label.replace('NAME', 'shop')}")
    output = mesh.run(guide("Join the mesh of your VMs")[1])
    assert "orders on orders-" in output and "web on vm1" in output, output
    assert "orders.shop" in mesh.run(look)


def test_rbac_decides_who_gets_in(mesh, laptop):
    """A kubeconfig is used only on request, and RBAC decides who gets in."""
    laptop.fails("unset STARLING_KUBE KUBECONFIG; starling status", 3, "no agent answers at /run/starling/admin.sock", "add --kube")
    laptop.fails("starling status", 5, '"alice" cannot list', "pods/exec")
    laptop.fails("starling status --context expired", 5, "invalid or expired")

    mesh.run("kubectl -n starling create rolebinding viewer --clusterrole view --serviceaccount default:viewer")
    mesh.run(*guide("Grant access", "kubernetes-operations"))
    mesh.until(laptop.command("starling status"), "vm2")
    laptop.fails("starling status --context viewer", 5, "cannot connect to pod", "forbidden")

    for name in (*NODES, "starling-enroller-1"):
        assert name in laptop.run(f"starling identity --kube-node {name} -o name")
    laptop.fails("starling status --kube-node node3", 4, "node1, node2")
    assert laptop.run("unset KUBECONFIG; starling k8s trust") == mesh.run("starling k8s trust")


def test_changes_need_only_a_kubeconfig_and_a_key(mesh, laptop):
    assert "GET /" in laptop.run(*guide("Use a kubeconfig", "kubernetes-operations"))
    expect_status(mesh, 403)
    laptop.run("starling delete -f - --dir CA", POLICY)
    expect_status(mesh, 200)

    laptop.run("starling admin key editor; starling admin add alice editor.pub --role editor --namespace shop --dir CA")
    laptop.run("starling split orders.shop v1=100 --key editor")
    assert "orders" in mesh.run("starling get HTTPRoute")
    for start, status, end in (("apply -f policy.yaml", 403, "undo"), ("chaos abort orders.shop --status 418 --force --detach", 418, "chaos stop --all")):
        laptop.run(f"starling {start} --for 5m --dir CA")
        expect_status(mesh, status)
        laptop.run(f"starling {end} --dir CA")
        expect_status(mesh, 200)


def test_reading_commands_work_through_a_kubeconfig(mesh, laptop):
    for line, part in {"edges": "orders.shop", "why orders.shop": "v1", "token list": "vm1", "status --remote vm1": "vm1"}.items():
        assert part in laptop.run(f"starling {line}"), line
    laptop.run("starling get HTTPRoute -o yaml | starling delete -f - --key editor")


def test_streaming_commands_survive_a_rollout(mesh, laptop):
    """The dashboard, `tap`, `logs -f` and `members -w` survive a rollout of the agents."""
    commands = {"dashboard --no-open": "secret=", "tap orders.shop": "waiting", "logs -f orders.shop": "GET", "members -w": "vm1"}
    pids = [laptop.start(*command) for command in commands.items()]
    url, secret = mesh.run(f"grep secret= {HOME}/dashboard", "vm2").split("/#secret=")
    token = json.loads(mesh.run(f"curl -sSf -X POST --oauth2-bearer {secret} {url}/v1/session", "vm2"))["token"]
    get = f"curl -sS --fail-with-body --oauth2-bearer {token} {url}/v1/mesh"

    mesh.run(f"""kubectl -n starling rollout restart daemonset/starling-node
        {ROLLOUT} & rollout=$!
        while kill -0 $rollout 2>/dev/null; do {get} >/run/page || {{ cat /run/page; exit 1; }}; sleep 0.5; done
        wait $rollout""", "vm2")

    mesh.run("curl -s http://orders.shop.mesh/after-rollout")
    mesh.until(f"grep after-rollout {HOME}/tap && grep after-rollout {HOME}/logs && {get}/logs | grep after-rollout", "vm2")
    mesh.run(f"tail -n 3 {HOME}/members; for pid in {' '.join(pids)}; do kill -KILL $pid; done", "vm2")


def test_killed_commands_leave_no_relay(mesh):
    for node in NODES:
        mesh.until("! grep -qszx 'rela[y]' /proc/[0-9]*/cmdline", node, 150)


def test_second_run_of_the_job_keeps_the_mesh(mesh):
    before = mesh.get("secret starling-enrollers -n starling")["data"]
    mesh.run("kubectl -n starling delete jobs --all && helm upgrade starling deploy/kubernetes/chart -n starling --wait --wait-for-jobs")
    assert mesh.get("secret starling-enrollers -n starling")["data"] == before


def test_logs_contain_no_token_or_key(mesh):
    """At the level `trace`, no log has a token or key, also after refused joins."""
    mesh.run(f"""helm upgrade starling deploy/kubernetes/chart -n starling --wait --set-literal 'config=log.level = "trace"'
        kubectl -n starling rollout status statefulset --timeout=3m && {ROLLOUT}""")
    name = mesh.get("pods -n shop")["items"][0]["metadata"]["name"]
    create = f"kubectl -n shop create token orders --bound-object-kind Pod --bound-object-name {name}"
    valid, fingerprint = mesh.run(f"{create} --audience starling"), mesh.run("starling identity --fingerprint")
    seed = mesh.get("pod starling-enroller-0 -n starling")["status"]["hostIP"]
    agent = f"""cat >/run/token; timeout 30 starling agent --set log.level=trace --set identity.token_file=/run/token \\
        --set identity.fingerprint={fingerprint} --set mesh.seeds={seed}:7960 2>&1"""
    logs = [mesh.attempt(agent, "vm2", token).stdout for token in (mesh.run(create), valid[:-8], valid[1:], f"Bearer {valid}")]
    assert all("service account token" in log for log in logs), logs
    logs += [mesh.run("cat /var/log/pods/starling_*/*/*.log", node) for node in NODES]
    assert all(re.search("DEBUG|TRACE", log) for log in logs[-2:])
    assert not re.findall(r".{0,80}(?:eyJ|PRIVATE KEY|starling-join-v1)", "".join(logs))


def test_mesh_returns_after_a_power_failure_of_all_nodes(mesh):
    for node in NODES:
        mesh[node].power_off()
    for node in NODES:
        mesh.power_on(node)
    mesh.until(f"{ORDERS} wget -T 2 -qO- http://web.mesh/ && curl -sf -m 2 http://orders.shop.mesh/", seconds=180)
    mesh.until("[ $(starling members | grep -v starling-controller | grep -c alive) = 5 ]", seconds=180)


def test_one_command_lets_kubectl_manage_policies(mesh):
    (allow,) = guide("Allow a namespace", "kubernetes-policy")
    (protect,) = guide("Apply policies and quotas", "kubernetes-policy")
    mesh.run(f"cd /var/tmp\n{allow}{protect}")
    assert status_of(mesh, "PUT") == "403"
    mesh.until("starling members | grep 'starling-controller.*alive'")
    mesh.until("! (starling check || :) | grep starling-controller")  # It is behind NAT.
    mesh.run("kubectl -n shop delete starling --all")
    mesh.until("! starling get AuthorizationPolicy shop/orders && ! starling get Quota shop/orders")


def test_node_that_missed_the_uninstall_starts_pods(mesh):
    mesh["node2"].power_off()
    mesh.run("helm uninstall starling -n starling")
    mesh.power_on("node2")
    mesh.apply(pod("later", "shop", "sleep 1000", nodeName="node2"))
    mesh.run("kubectl -n shop wait pod/later --for=condition=Ready --timeout=3m")
    wait_for_no_traces(mesh, "node2")


def test_kubeconfig_works_without_node_agents(mesh, laptop):
    """An installation in another namespace, without node agents, is reached through an enroller or a sidecar."""
    starling = "starling --kubeconfig .kube/config"
    wait("the agents are gone", lambda: not mesh.get("pods -n starling -l 'app.kubernetes.io/component in (node,enroller)'")["items"])
    mesh.run("""kubectl cordon node1 node2
        helm install starling deploy/kubernetes/chart -n mesh --create-namespace --take-ownership \\
            --set nodeAgent.enabled=false --set enroller.hostNetwork=false""")
    mesh.until("kubectl -n mesh get pod starling-enroller-0")
    laptop.fails(f"{starling} status", 3, "no agent is installed in the namespace starling", "found: mesh")
    laptop.fails(f"{starling} status --kube-namespace mesh", 3, "no agent in the namespace mesh is ready")

    mesh.run("kubectl uncordon node1 node2 && kubectl -n mesh rollout status statefulset --timeout=3m")
    injected = laptop.run(f"{starling} --kube-namespace mesh inject -f -", json.dumps(pod("injected", "default", "sleep 1000")))
    assert "dns:starling-enroller-0.starling-enroller.mesh." in injected, injected
    mesh.run("kubectl apply -f - && kubectl wait pod/injected --for=condition=Ready --timeout=3m", stdin=injected)
    assert "injected" in laptop.run(f"{starling} --kube-namespace default identity -o name")
