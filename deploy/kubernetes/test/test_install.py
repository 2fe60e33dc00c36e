"""New nodes, nodes on which the agent cannot work, and uninstalls without working agents."""

import json
import shutil

import pytest
from cluster import NODES
from manifests import pod
from mesh import Mesh, wait
from steps import AGENTS, CNI_FILE, ORDERS, ROLLOUT, TRACES, UPGRADE, guide

pytestmark = pytest.mark.sequential

TAINT = "startup-taint.cluster-autoscaler.kubernetes.io/starling"
IMAGES = "ctr --namespace=k8s.io images"
PLAIN_CONFIG = "/etc/cni/net.d/00-a.conf"
DIRECT_CALL = "kubectl exec outside -- wget -T 5 -qO- http://orders.shop.svc.cluster.local/"
# Flags of mount(2).
READ_ONLY = 1
NO_EXEC = 8
REMOUNT = 32
BIND = 4096


def install(mesh: Mesh) -> None:
    values = f"gateway.enabled=false,controller.enabled=false,nodeAgent.minReadySeconds=1,nodeAgent.startupTaint={TAINT}"
    mesh.run(guide("Join the mesh of your VMs")[0].replace("--wait", f"--wait --set {values}"))


def call_in_agent(mesh: Mesh, call: str) -> None:
    """Calls the C library in the mount namespace of node2's agent, whose image has no `mount`."""
    script = f"""import ctypes, os, sys
libc = ctypes.CDLL(None, use_errno=True)
if libc.setns(os.open(sys.argv[1], os.O_RDONLY), 0) or libc.{call}:
    sys.exit(os.strerror(ctypes.get_errno()))"""
    mesh.run("python3 - /proc/$(pgrep -of '^/usr/bin/starling k8s node')/ns/mnt", "node2", script)


def remount(mesh: Mesh, path: str, flags: int) -> None:
    call_in_agent(mesh, f"mount(None, b'{path}', None, {REMOUNT | BIND | flags}, None)")


def expect_refusal(mesh: Mesh, cause: str) -> None:
    mesh.until(f"grep '{cause}' /var/log/pods/starling_starling-node-*/*/*.log", "node2", 180)
    assert not mesh.succeeds("grep -r starling /etc/cni/net.d || curl -sf http://127.0.0.1:4191/ready", "node2")


def replace_node(mesh: Mesh, image: str) -> None:
    """Boots node2 as a new node that lacks the image, and has a plain CNI configuration."""
    mesh.run(f"{IMAGES} tag {image} localhost/hidden:1 && {IMAGES} remove {image}", "node2")
    config = json.loads(mesh.run(f"cat {CNI_FILE}", "node2"))
    mesh["node2"].power_off()

    home = mesh["node2"].disk
    shutil.rmtree(home / "var/lib/cni")
    assert config["plugins"].pop() == {"type": "starling-cni"}
    (home / CNI_FILE.lstrip("/")).write_text(json.dumps(config))
    main_plugin = config.pop("plugins")[0]
    (home / PLAIN_CONFIG.lstrip("/")).write_text(json.dumps(config | main_plugin))

    mesh.run("kubectl delete node node2 && kubectl delete pods -A --field-selector spec.nodeName=node2 --force")
    mesh.power_on("node2")


def agent_image(mesh: Mesh) -> str:
    return str(mesh.get(AGENTS)["items"][0]["spec"]["containers"][0]["image"])


def protect_orders(mesh: Mesh) -> None:
    """Leaves shut ports on node1, and redirects on both nodes."""
    mesh.apply(pod("outside", "default", "sleep 10000", nodeName="node1"), pod("inside", "shop", "sleep 10000", nodeName="node2"))
    mesh.run("kubectl -n shop wait pod/inside --for=condition=Ready --timeout=2m")
    mesh.until(DIRECT_CALL)
    mesh.run(f"starling policy default deny --dir {mesh.files}/ca")


def break_agents(mesh: Mesh, option: str) -> None:
    """Replaces all agents by ones that cannot start."""
    mesh.run(ROLLOUT)
    mesh.until(f"! {DIRECT_CALL}")
    mesh.run(f"{UPGRADE} {option} && kubectl delete {AGENTS}")
    for node in NODES:
        assert "starling-pod" in mesh.run(TRACES, node)


def leftovers(mesh: Mesh, node: str) -> str:
    return mesh.run(f"{TRACES}; nft list tables | grep starling || :", node)


def expect_clean(mesh: Mesh, *nodes: str) -> None:
    for node in nodes:
        found = leftovers(mesh, node)
        assert not found, found
    mesh.until(f"{DIRECT_CALL} && {ORDERS} wget -T 5 -qO- http://orders/")


def test_chart_installs_on_tainted_nodes(mesh):
    """The chart installs although all nodes have the startup taint, and has a quota for its agents."""
    mesh.create_mesh()
    mesh.run(guide("Join the mesh of your VMs")[0].splitlines()[0], "vm2")
    mesh.run(f"kubectl taint nodes --all {TAINT}:NoSchedule")
    install(mesh)
    mesh.run("kubectl -n shop rollout status deployment/orders --timeout=3m")
    mesh.run("kubectl -n starling wait quota/starling-node --for=jsonpath={.status.used.pods}=2")


def test_labelled_pods_stay_off_a_node_without_an_agent(mesh):
    """Labelled pods stay off a new node without an agent, and other pods start."""
    selector = {"kubernetes.io/hostname": "node2"}
    replace_node(mesh, agent_image(mesh))
    for name, placement in (("scheduled", {"nodeSelector": selector}), ("pinned", {"nodeName": "node2"})):
        template = pod(name, "shop", "wget -qO- http://web.mesh/", restartPolicy="Never")
        spec = {"backoffLimit": 0, "template": {"spec": template["spec"] | placement}}
        mesh.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": template["metadata"], "spec": spec})
    mesh.apply(pod("unlabelled", "default", "sleep 1000", nodeSelector=selector))

    mesh.run("kubectl wait pod/unlabelled --for=condition=Ready --timeout=3m")
    for name in ("scheduled", "pinned"):
        mesh.until(f"kubectl -n shop get events | grep '{name}.*node2 has no ready pod'")
    assert not mesh.get("pods -n shop --field-selector spec.nodeName=node2")["items"]


def test_agent_names_what_the_node_lacks(mesh):
    """The agent names a plain .conf, read-only and noexec directories and a lack of nftables, and adds no entry."""
    mesh.run(f"{IMAGES} tag localhost/hidden:1 {agent_image(mesh)}", "node2")
    mesh.run(f"kubectl taint node node2 {TAINT}:NoSchedule && kubectl delete {AGENTS} --field-selector spec.nodeName=node2")
    expect_refusal(mesh, "no list of plugins")

    remount(mesh, "/etc/cni/net.d", READ_ONLY)
    remount(mesh, "/opt/lib/cni", NO_EXEC)
    call_in_agent(mesh, f"mount(b'/dev/null', b'/usr/sbin/nft', None, {BIND}, None)")
    mesh.run(f"rm {PLAIN_CONFIG}", "node2")
    expect_refusal(mesh, "Read-only file system")

    remount(mesh, "/etc/cni/net.d", 0)
    expect_refusal(mesh, "mounted noexec")

    remount(mesh, "/opt/lib/cni", 0)
    expect_refusal(mesh, "nftables does not work")
    assert TAINT in str(mesh.get("node node2")["spec"])


def test_repaired_node_loses_its_taint(mesh):
    """Without a shell, and with links as on k3s, the node loses its taint and the Jobs complete."""
    mesh.run("cp /opt/lib/cni/bridge /var/lib/bridge && ln -sf /var/lib/bridge /opt/lib/cni/bridge", "node2")
    mesh.run("mount --bind /dev/null /bin/sh && ! /bin/sh -c :", "node2")
    call_in_agent(mesh, "umount(b'/usr/sbin/nft')")
    mesh.run("kubectl -n shop wait job/scheduled job/pinned --for=condition=Complete --timeout=4m")
    mesh.run("umount /bin/sh", "node2")


def test_uninstall_cleans_up_after_a_bad_image(mesh):
    """helm uninstall cleans up after a bad image, and does not wait for an unreachable node."""
    protect_orders(mesh)
    break_agents(mesh, "--set image.tag=missing")
    # The cordon sends the Job to the node that has just failed.
    mesh.run("kubectl cordon node1")
    mesh.run("kill -STOP $(pidof kubelet)", "node2")
    mesh.run("""helm uninstall starling -n starling --wait &
        until kubectl -n starling get pods -l job-name=starling-cleanup -o name | grep . || ! kill -0 $!; do sleep 1; done
        kubectl uncordon node1 && wait $!""")
    expect_clean(mesh, "node1")


def test_unreachable_node_is_cleaned_when_it_returns(mesh):
    assert "starling-pod" in leftovers(mesh, "node2")
    mesh.run("kill -CONT $(pidof kubelet)", "node2")
    wait("a clean node", lambda: not leftovers(mesh, "node2"), timeout=180)
    mesh.until("kubectl -n shop exec inside -- wget -T 5 -qO- http://orders/")


def test_disabling_node_agents_cleans_up_after_crashes(mesh):
    """nodeAgent.enabled=false cleans up after agents that keep crashing."""
    install(mesh)
    break_agents(mesh, "--set config=invalid")
    mesh.run(f"{UPGRADE} --set config=,nodeAgent.enabled=false")
    expect_clean(mesh, *NODES)


def test_cleanup_manifest_works_without_helm(mesh):
    mesh.run(f"{UPGRADE} --set nodeAgent.enabled=true")
    break_agents(mesh, "--set config=invalid")
    mesh.run(guide("Uninstall without Helm", "kubernetes-operations")[0])
    expect_clean(mesh, *NODES)
