"""The command line and the dashboard on a machine that has only a kubeconfig and a key. These steps belong to the part `own`."""

from __future__ import annotations

import json
import re
import shlex

from mesh import ROOT, Mesh, pod, wait
from steps import NODES, ROLLOUT, step

HOME = "/var/tmp/laptop"
USER = 65534
API_SERVER = "10.98.0.1"
POLICY = """apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: orders, namespace: shop }
spec: { services: [orders], rules: [{ from: [{ service: nobody }] }] }
"""
SETUP = f"""mkdir -p {HOME}/bin {HOME}/.kube && cd {HOME}
    touch bin/starling && mount --bind "$(command -v starling)" bin/starling && ln -s "$(command -v cat)" bin/cat
    cp /etc/kubernetes/admin.conf .kube/config && kubectl create serviceaccount viewer
    nft 'add table ip laptop; add chain ip laptop output {{ type filter hook output priority 0; }}
        add rule ip laptop output meta skuid {USER} ip daddr != {{ {API_SERVER}, 127.0.0.1 }} reject'"""


class Laptop:
    """An ordinary user of vm2, without an agent or kubectl, who reaches only the API server."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh
        mesh.run(SETUP, "vm2")
        mesh.run(f"base64 -d | tar -xC {HOME}", "vm2", mesh.run("tar -cC /var/tmp CA | base64"))
        mesh.run(f"cd {HOME} && chown {USER} . && chown -R {USER} CA .kube", "vm2")
        self.write("policy.yaml", POLICY)

        certificate = mesh.run("""cd /etc/kubernetes/pki
            openssl req -x509 -newkey rsa:2048 -nodes -keyout /run/alice.key -subj /O=mesh-admins/CN=alice -CA ca.crt -CAkey ca.key""", "control")
        self.add_context("alice", clientCertificateData=certificate, clientKeyData=mesh.run("cat /run/alice.key", "control"))
        self.add_context("viewer", token=mesh.run("kubectl create token viewer"))
        self.add_context("expired", token="expired")

    def add_context(self, name: str, **credentials: str) -> None:
        """Writes a kubeconfig with a credential plugin. It takes the cluster from the main one."""
        version = "client.authentication.k8s.io/v1"
        self.write(f"{name}.json", json.dumps({"apiVersion": version, "kind": "ExecCredential", "status": credentials}))
        cluster = self.mesh.run("kubectl config view -o 'jsonpath={.clusters[0].name}'")
        user = {"exec": {"apiVersion": version, "command": "cat", "args": [f"{name}.json"], "interactiveMode": "IfAvailable"}}
        contexts = [{"name": name, "context": {"cluster": cluster, "user": name}}]
        self.write(name, json.dumps({"current-context": name, "contexts": contexts, "users": [{"name": name, "user": user}]}))

    @staticmethod
    def command(script: str) -> str:
        variables = f"HOME={HOME} PATH={HOME}/bin KUBECONFIG=alice:viewer:expired:.kube/config STARLING_KUBE=1 STARLING_REMOTE_KEY=CA/admin.key"
        return f"setpriv --reuid {USER} --regid {USER} --clear-groups env -iC {HOME} {variables} /bin/sh -ec {shlex.quote(script)}"

    def run(self, script: str, stdin: str = "") -> str:
        return self.mesh.run(self.command(script), "vm2", stdin)

    def write(self, file: str, text: str) -> None:
        self.run(f"cat >{file}", text)

    def fails(self, script: str, code: int, *parts: str) -> None:
        done = self.mesh.attempt(self.command(script), "vm2")
        assert done.returncode == code and all(part in done.stderr for part in parts), (script, done.returncode, done.stderr)

    def start(self, arguments: str, expected: str) -> str:
        """Runs a command in the background, with its output in a file of its name. Returns the process id."""
        file = f"{HOME}/{arguments.split()[0]}"
        pid = self.mesh.run(f"setsid {self.command(f'exec starling {arguments}')} >{file} 2>&1 & echo $!", "vm2")
        self.mesh.until(f"cat {file} && grep -q '{expected}' {file}", "vm2")
        return pid


def guide_blocks() -> list[str]:
    return re.findall(r"(?s)```sh\n(.*?)```", (ROOT / "docs/guides/kubeconfig.md").read_text())


def expect_status(mesh: Mesh, status: int) -> None:
    mesh.until(f"curl -so /dev/null -w '%{{http_code}}' http://orders.shop.mesh/ | grep {status}")


def test_rights(mesh: Mesh, laptop: Laptop) -> None:
    with step("a kubeconfig is used only on request, and RBAC decides who gets in"):
        laptop.fails("unset STARLING_KUBE KUBECONFIG; starling status", 3, "no agent answers at /run/starling/admin.sock", "add --kube")
        laptop.fails("starling status", 5, '"alice" cannot list', "pods/exec")
        laptop.fails("starling status --context expired", 5, "invalid or expired")

        mesh.run("kubectl -n starling create rolebinding viewer --clusterrole view --serviceaccount default:viewer")
        mesh.run(guide_blocks()[1])
        mesh.until(laptop.command("starling status"), "vm2")
        laptop.fails("starling status --context viewer", 5, "cannot connect to pod", "forbidden")

        for name in (*NODES, "starling-enroller-1"):
            assert name in laptop.run(f"starling identity --kube-node {name} -o name")
        laptop.fails("starling status --kube-node node3", 4, "node1, node2")
        assert laptop.run("unset KUBECONFIG; starling k8s trust") == mesh.run("starling k8s trust")


def test_commands(mesh: Mesh, laptop: Laptop) -> None:
    with step("`plan`, `apply`, `split`, `undo`, `admin` and `chaos` work with only a kubeconfig and a key"):
        assert "GET /" in laptop.run(guide_blocks()[0])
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

    with step("so do the commands that read"):
        for line, part in {"edges": "orders.shop", "why orders.shop": "v1", "token list": "vm1", "status --remote vm1": "vm1"}.items():
            assert part in laptop.run(f"starling {line}"), line
        laptop.run("starling get HTTPRoute -o yaml | starling delete -f - --key editor")


def test_rollout(mesh: Mesh, laptop: Laptop) -> None:
    with step("the dashboard, `tap`, `logs -f` and `members -w` survive a rollout of the agents"):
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

    with step("killed commands leave no relay behind"):
        for node in NODES:
            mesh.until("! grep -qszx 'rela[y]' /proc/[0-9]*/cmdline", node, 150)


def test_with_node_agents(mesh: Mesh) -> Laptop:
    laptop = Laptop(mesh)
    test_rights(mesh, laptop)
    test_commands(mesh, laptop)
    test_rollout(mesh, laptop)
    return laptop


def test_without_node_agents(mesh: Mesh, laptop: Laptop) -> None:
    """Needs a cluster without an installation."""
    starling = "starling --kubeconfig .kube/config"
    with step("an installation in another namespace, without node agents, is reached through an enroller or a sidecar"):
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
