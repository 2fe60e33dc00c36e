"""A test cluster with a mesh of VMs beside it, and the manifests of test pods."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
SEEDS = "10.98.0.101:7947,10.98.0.102:7947"
VM_CONFIG = f"""
[mesh]
seeds = {json.dumps(SEEDS.split(","))}
[node]
shards = 1
[[service]]
name = "web"
address = "127.0.0.1:8000"
port = 80
"""
T = TypeVar("T")
Manifest = dict[str, Any]


def wait(what: str, condition: Callable[[], T], seconds: float = 90) -> T:
    """First true value of the condition; an exception if there is none in time."""
    end = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > end:
            raise TimeoutError(f"not within {seconds:.0f} s: {what}")
        time.sleep(0.1)
    return value


def guide(heading: str) -> list[str]:
    """The shell blocks of a section of the guide."""
    section = (ROOT / "docs/guides/kubernetes.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"(?s)```sh\n(.*?)```", section)


class Mesh:
    """Two nodes and two VMs. Commands run on vm1 by default, in the root of the repository."""

    def __init__(self, binary: Path, images: list[str], nat: bool, rate: int) -> None:
        self.binary, self.images, self.nat, self.rate = binary, images, nat, rate
        # Machines have /tmp in common.
        self.files = Path(tempfile.mkdtemp(prefix="starling-kubernetes-", dir="/tmp"))
        self.dir = Path(os.environ.get("CLUSTER_DIR", f"/var/tmp/{self.files.name}"))

    def cluster(self, *arguments: str | Path, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        command = [str(word) for word in (HERE / "cluster", "--dir", self.dir, *arguments)]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=600)
        if check and done.returncode:
            raise RuntimeError(f"exit {done.returncode} of {shlex.join(command[3:])[-600:]}\n{(done.stdout + done.stderr)[-3000:]}")
        return done

    def attempt(self, script: str, machine: str = "vm1", stdin: str = "", check: bool = False) -> subprocess.CompletedProcess[str]:
        start = f"export PATH={self.files}/bin:$PATH SEEDS={SEEDS} HOME=/var/tmp; cd {shlex.quote(str(ROOT))}\n"
        return self.cluster("exec", machine, "bash", "-eo", "pipefail", "-c", start + script, stdin=stdin, check=check)

    def run(self, script: str, machine: str = "vm1", stdin: str = "") -> str:
        return self.attempt(script, machine, stdin, check=True).stdout.strip()

    def succeeds(self, script: str, machine: str = "vm1") -> bool:
        return self.attempt(script, machine).returncode == 0

    def until(self, script: str, machine: str = "vm1", seconds: float = 90) -> None:
        """Repeats a command until it succeeds."""
        loop = f"until bash -eo pipefail -c {shlex.quote(script)} >/dev/null 2>&1; do sleep 0.1; done"
        self.run(f"timeout {seconds} bash -c {shlex.quote(loop)} || {{ {script}; }}", machine)

    def apply(self, *manifests: Manifest) -> None:
        self.run("kubectl apply -f -", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests}))

    def get(self, what: str) -> Any:
        return json.loads(self.run(f"kubectl get {what} -o json"))

    def endpoints(self, service: str) -> list[dict[str, Any]]:
        return list(json.loads(self.attempt(f"starling endpoints {service} -o json").stdout or "[]"))

    def node_agent(self, node: str) -> str:
        pods = self.get(f"pods -n starling -l app.kubernetes.io/component=node --field-selector spec.nodeName={node}")
        return str(max(pods["items"], key=lambda pod: pod["metadata"]["creationTimestamp"])["metadata"]["name"])

    def up(self) -> None:
        (self.files / "bin").mkdir()
        (self.files / "bin/starling").symlink_to(self.binary)
        # The machines have only root.
        (self.files / "bin/sudo").symlink_to("/usr/bin/env")
        self.cluster("up", "--nodes=2", "--vms=2", *(["--nat"] if self.nat else []))
        for image in self.images:
            self.cluster("load", image)

    def down(self) -> None:
        self.cluster("down")
        shutil.rmtree(self.files)

    def create_mesh(self) -> None:
        """Makes both VMs enrollers with the service `web`."""
        self.run(f"starling ca init --dir {self.files}/ca --trust-domain demo.example")
        for vm in ("vm1", "vm2"):
            self.run(f"starling ca enroller --dir {self.files}/ca --name {vm} --service '*/*' --out /etc/starling/identity", vm)
        for vm in ("vm1", "vm2"):
            self.start_vm(vm, VM_CONFIG)

    def start_vm(self, vm: str, config: str) -> None:
        script = f"""mkdir -p /etc/starling/conf.d /run/www && cat >/etc/starling/starling.toml && echo web on {vm} >/run/www/index.html
            setsid /opt/bin/busybox httpd -p 127.0.0.1:8000 -h /run/www >/dev/null 2>&1
            setsid starling agent >>/var/log/starling.log 2>&1 & echo $! >/run/starling.pid"""
        self.run(script, vm, config)
        self.until("starling status && starling capture install", vm)

    def diagnose(self) -> None:
        script = """kubectl get pods -A -o wide; kubectl get events -A --field-selector type=Warning | tail -n 8
            for pod in $(kubectl get pods -n starling -o name); do echo "== $pod"; kubectl logs -n starling --tail=8 $pod || :; done
            starling members; tail -n 8 /var/log/starling.log"""
        done = self.attempt(script)
        print(done.stdout, done.stderr)


def pod(name: str, namespace: str, script: str, labels: dict[str, str] | None = None, **spec: Any) -> Manifest:
    """A pod with a shell."""
    container = {"name": "main", "image": "busybox:1", "command": ["sh", "-c", script]}
    metadata = {"name": name, "namespace": namespace, "labels": labels or {}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container], "terminationGracePeriodSeconds": 1, **spec}}


def app(*arguments: str, **fields: Any) -> Manifest:
    """Spec of a pod that runs app.py with the Python of its node."""
    paths = {"usr": "/usr", "lib": "/usr/lib", "lib64": "/usr/lib64", "app": str(HERE)}
    mounts = [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in paths]
    container = {"name": "main", "image": "busybox:1", "command": ["/usr/bin/python3", "-B", "/app/app.py", *arguments], "volumeMounts": mounts}
    return {"containers": [container | fields], "volumes": [{"name": name, "hostPath": {"path": path}} for name, path in paths.items()]}


def service(name: str, namespace: str, selector: dict[str, str] | None, **ports: int) -> Manifest:
    spec = {"selector": selector, "ports": [{"name": port, "port": number} for port, number in ports.items()]}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": namespace}, "spec": spec}
