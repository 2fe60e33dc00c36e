"""A machine that has only a kubeconfig and a key."""

import json
import shlex

from cluster import API_SERVER
from mesh import Mesh

HOME = "/var/tmp/laptop"
USER = 65534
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
