"""A real Kubernetes cluster: a control plane, two nodes, and two plain hosts beside them."""

import json
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Self

import cgroups
from programs import TOOLS, VERSION, write_base_images
from testnet import CommandFailed, Host, Network, Word, attempt, run, until

HERE = Path(__file__).resolve().parent
SUBNET = "10.98.0"
HOST_NUMBERS = {"control": 1, "node1": 11, "node2": 12, "vm1": 101, "vm2": 102}
API_SERVER = f"{SUBNET}.{HOST_NUMBERS['control']}"
NODES = ("node1", "node2")
PODS = "10.244.0.0/16"
MASQUERADE = f"""add table ip pods; add chain ip pods leave {{ type nat hook postrouting priority srcnat; }}
    add rule ip pods leave ip saddr {PODS} ip daddr != {PODS} masquerade"""


class ClusterHost(Host):
    """A host with its own processes and cgroups. Its /etc and /var are in the directory `disk`, and survive a power failure."""

    namespaces = (*Host.namespaces, "--pid", "--cgroup")

    def __init__(self, disk: Path, logs: Path) -> None:
        super().__init__(disk.name, logs)
        self.disk = disk
        self.groups: list[Path] = []
        self.environment["PATH"] = f"/opt/bin:{self.environment['PATH']}"
        self.environment |= {"HOME": "/var/tmp", "KUBECONFIG": "/etc/kubernetes/admin.conf"}

    def init_command(self) -> list[Word]:
        join_groups = "".join(f"echo $$ >{shlex.quote(str(group))}/cgroup.procs; " for group in self.groups)
        script = f'{join_groups}exec "$@" 2>{self.disk}/var/log/boot.log'
        unshare = ["unshare", *self.namespaces, "--propagation=slave", "--fork", "--mount-proc", "--wd=/"]
        return ["sh", "-ec", script, "sh", *unshare, "sh", HERE / "machine.sh", self.disk, self.name, self.address, TOOLS]

    def boot(self) -> None:
        for directory in ("etc", "work", "var/log"):
            (self.disk / directory).mkdir(parents=True, exist_ok=True)
        (self.disk / "etc/hostname").write_text(f"{self.name}\n")
        (self.disk / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        (self.disk / "etc/resolv.conf").write_text("")

        self.groups = cgroups.create(f"{self.disk.parent.name}-{self.name}")
        super().boot()
        for group in self.groups:
            cgroups.delegate(group)

    def start_services(self) -> None:
        assert self.init.stdin
        self.init.stdin.write(b"\n")
        self.init.stdin.flush()

    def power_off(self) -> None:
        super().power_off()
        for group in self.groups:
            cgroups.remove(group)
        run("cp", "--archive", "--no-target-directory", self.disk / "var/log", self.logs / self.name)

    def import_images(self, archive: Path) -> None:
        until(f"containerd runs on {self.name}", self.path("/run/containerd/containerd.sock").exists)
        self.run("ctr", "--namespace=k8s.io", "images", "import", archive)

    def report(self) -> Iterator[tuple[str, str]]:
        if logs := sorted(self.disk.glob("var/log/*.log")):
            yield str(self.logs / self.name), run("tail", "--verbose", "--lines=4", *logs)


class Cluster(Network[ClusterHost]):
    """With `nat`, pods leave by NAT and cannot be reached from outside, as in many clusters. The machines' logs end up in `directory`."""

    def __init__(self, directory: Path, nat: bool) -> None:
        super().__init__(directory, SUBNET)
        self.nat = nat

    def __enter__(self) -> Self:
        self.disks = self.temporary_directory("/var/tmp")
        # Machines have /tmp in common.
        self.files = self.temporary_directory("/tmp")
        return super().__enter__()

    def temporary_directory(self, parent: str) -> Path:
        return Path(self.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="starling-kubernetes-", dir=parent)))

    def up(self) -> None:
        # kube-proxy must see the packets between the pods of one node. The module may be built in.
        if shutil.which("modprobe"):
            attempt("modprobe", "br_netfilter")

        self.configure_control_plane()
        for node in NODES:
            self.configure_node(node)
        for name, number in HOST_NUMBERS.items():
            self.attach(ClusterHost(self.disks / name, self.directory), number)

        write_base_images(self.files / "base.tar")
        for node in NODES:
            self[node].import_images(self.files / "base.tar")

        self.retry_kubectl("get", "--raw=/readyz")
        self.retry_kubectl("apply", f"--filename={HERE}/addons.yaml")
        self.retry_kubectl("wait", "--for=condition=Ready", "--timeout=5s", "node", *NODES)
        self.retry_kubectl("--namespace=kube-system", "rollout", "status", "--timeout=5s", "deployment/coredns")
        self.retry_kubectl("get", "serviceaccount", "default")

    def retry_kubectl(self, *arguments: str) -> None:
        until("the cluster is ready", lambda: self["control"].run("kubectl", *arguments), CommandFailed)

    def connect(self, host: ClusterHost) -> None:
        """Also adds the machine's routes, and then starts its services."""
        super().connect(host)
        if host.name != "control":
            host.ip(f"route add default via {API_SERVER}")

        if self.nat and host.name.startswith("vm"):
            host.ip(f"route add unreachable {PODS}")
        else:
            host.ip(*(f"route add 10.244.{node[-1]}.0/24 via {SUBNET}.{HOST_NUMBERS[node]}" for node in NODES if node != host.name))

        if self.nat and host.name in NODES:
            host.run("nft", MASQUERADE)
        host.start_services()

    def power_on(self, name: str) -> None:
        self[name].boot()
        self.connect(self[name])

    def load_image(self, image: str) -> None:
        """Imports an archive, or an image of buildah, on all nodes."""
        archive = self.files / "image.tar"
        if Path(image).exists():
            shutil.copy(image, archive)
        else:
            run("buildah", "push", image, f"docker-archive:{archive}:{image}")

        for node in NODES:
            self[node].import_images(archive)
        archive.unlink()

    def kubeadm(self, *arguments: str) -> str:
        return run(TOOLS / "bin/kubeadm", *arguments, "--config", self.disks / "kubeadm.yaml")

    def kubeconfig(self, user: str, *groups: str) -> str:
        return self.kubeadm("kubeconfig", "user", f"--client-name={user}", *(f"--org={group}" for group in groups))

    def configure_control_plane(self) -> None:
        """Writes the certificates, the kubeconfigs of the control plane, and the administrator's for each machine."""
        etc = self.disks / "control/etc/kubernetes"
        version: dict[str, Any] = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        init = version | {"kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": API_SERVER}}
        # Otherwise kubeadm probes the container runtimes of this host.
        init["nodeRegistration"] = {"name": "control", "criSocket": "unix:///run/containerd/containerd.sock"}
        cluster = version | {"kind": "ClusterConfiguration", "kubernetesVersion": f"v{VERSION}", "certificatesDir": f"{etc}/pki"}
        cluster["etcd"] = {"external": {"endpoints": ["http://127.0.0.1:2379"]}}
        (self.disks / "kubeadm.yaml").write_text(f"{json.dumps(init)}\n---\n{json.dumps(cluster)}")

        self.kubeadm("init", "phase", "certs", "all")
        for component in ("scheduler", "controller-manager"):
            (etc / f"{component}.conf").write_text(self.kubeconfig(f"system:kube-{component}"))

        admin = self.kubeconfig("admin", "system:masters")
        for name in HOST_NUMBERS:
            (self.disks / name / "etc/kubernetes").mkdir(parents=True, exist_ok=True)
            (self.disks / name / "etc/kubernetes/admin.conf").write_text(admin)

    def configure_node(self, node: str) -> None:
        etc = self.disks / node / "etc"
        shutil.copytree(HERE / "node", etc, dirs_exist_ok=True)
        (etc / "kubernetes/kubelet.conf").write_text(self.kubeconfig(f"system:node:{node}", "system:nodes"))
        (etc / "kubernetes/proxy.conf").write_text(self.kubeconfig("system:kube-proxy"))
        (etc / "kubernetes/pki").mkdir()
        shutil.copy(self.disks / "control/etc/kubernetes/pki/ca.crt", etc / "kubernetes/pki")

        network = etc / "cni/net.d/00-pods.conflist"
        network.write_text(network.read_text().replace("NODE", node[-1]))
