"""Steps and commands that several test modules share."""

import contextlib
import re
import shutil

from manifests import pod
from mesh import Mesh, wait
from programs import LATEST_RELEASE, released_binary
from testnet import ROOT

ORDERS = "kubectl -n shop exec deployment/orders -c orders --"
ROLLOUT = "kubectl -n starling rollout status daemonset/starling-node --timeout=3m"
AGENTS = "pods -n starling -l app.kubernetes.io/component=node"
UPGRADE = "helm upgrade starling deploy/kubernetes/chart -n starling --reuse-values"
SERVER = "echo $HOSTNAME >/index.html; exec httpd -f -p 80 -h /"
CNI_FILE = "/etc/cni/net.d/00-pods.conflist"
CNI_ENTRY = ', {"type": "starling-cni"}'
# Everything that a node agent leaves on its node.
TRACES = """grep -rl starling /etc/cni/net.d || :; find /opt/lib/cni /var/lib/cni -name '*starling*'
    for netns in /run/netns/*; do nsenter --net=$netns sh -c 'nft list tables; ip rule | grep fwmark' 2>/dev/null || :; done"""


def guide(heading: str, page: str = "kubernetes", language: str = "sh") -> list[str]:
    """The code blocks in a section of a page. `page` is relative to docs/guides."""
    text = (ROOT / f"docs/guides/{page}.md").read_text()
    section = text.split(f"## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"(?s)```{language}\n(.*?)```", section)


def join(mesh: Mesh) -> None:
    """Follows the guide: four commands to pods that respond to a VM by name, and call it."""
    mesh.create_mesh()
    install, calls = guide("Join the mesh of your VMs")
    mesh.run(install.splitlines()[0], "vm2")
    mesh.run(install)
    output = mesh.run(calls)
    assert "orders on orders-" in output and "web on vm" in output and "node" in output, output


def install_chart(mesh: Mesh, values: str) -> None:
    """Joins the mesh of the VMs, and labels no namespace."""
    mesh.create_mesh()
    trust, install, *_ = guide("Join the mesh of your VMs")[0].replace("\\\n", "").splitlines()
    mesh.run(trust, "vm2")
    mesh.run(f"{trust}\n{install} --set nodeAgent.minReadySeconds=1,{values}")


def run_job(mesh: Mesh, namespace: str) -> None:
    """A Job with calls completes, and its init container has the mesh and the cluster's DNS."""
    calls = "wget -qO- http://web.mesh/ && nslookup kubernetes.default.svc.cluster.local"
    template = pod("job", namespace, calls, restartPolicy="Never")
    template["spec"]["initContainers"] = [template["spec"]["containers"][0] | {"name": "init"}]
    spec = {"backoffLimit": 0, "template": {"spec": template["spec"]}}
    mesh.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": template["metadata"], "spec": spec})
    mesh.run(f"kubectl -n {namespace} wait job/job --for=condition=Complete --timeout=90s")


def downgrade_vm2(mesh: Mesh) -> None:
    shutil.copy(released_binary(LATEST_RELEASE), mesh.files / "released")
    mesh.until("! kill $(cat /run/starling.pid)", "vm2")
    mesh.run(f"setsid {mesh.files}/released agent >>/var/log/starling.log 2>&1 &", "vm2")


def wait_for_no_traces(mesh: Mesh, node: str) -> None:
    mesh.until(f'traces=$({TRACES}); echo "$traces"; [ -z "$traces" ]', node)


def check_of(mesh: Mesh, node: str) -> str:
    return mesh.attempt(f"kubectl -n starling exec {mesh.node_agent(node)} -- starling check").stdout


def ip_of(mesh: Mesh, name: str) -> str:
    return str(mesh.get(f"pod -n shop {name}")["status"]["podIP"])


def log_of(mesh: Mesh, name: str) -> str:
    """The output of the containers of a pod, each line with its time."""
    with contextlib.suppress(FileNotFoundError):
        return "".join(file.read_text() for file in sorted(mesh.disks.glob(f"node*/var/log/pods/*_{name}_*/*/*.log")))
    return ""


def status_of(mesh: Mesh, method: str) -> str:
    return mesh.run(f"curl -s -o /dev/null -w '%{{http_code}}' -X {method} http://orders.shop.mesh/")


def responses(mesh: Mesh, client: str, host: str, count: int = 8) -> set[str]:
    """The distinct results of some calls from a pod: a body, an HTTP status, or `refused`."""
    script = f"for i in $(seq {count}); do wget -T 5 -qO- http://{host}/ 2>/error || grep -o 'HTTP/1.1 ...' /error || echo refused; done"
    return set(mesh.run(f"kubectl -n shop exec -i {client} -c main -- sh", stdin=script).replace("HTTP/1.1 ", "").split())


def expect(mesh: Mesh, client: str, host: str, *expected: str) -> None:
    try:
        wait(f"{expected} from {host} for {client}", lambda: responses(mesh, client, host) == set(expected))
    except TimeoutError as error:
        error.add_note(f"got {responses(mesh, client, host)}")
        raise


def wait_for_states(mesh: Mesh, name: str, *states: str) -> None:
    wait(f"{name} is {states}", lambda: sorted(one["state"] for one in mesh.endpoints(name)) == sorted(states), timeout=180)


def sign(mesh: Mesh, command: str, documents: str = "") -> None:
    mesh.run(f"starling {command} --dir {mesh.files}/ca", stdin=documents)
