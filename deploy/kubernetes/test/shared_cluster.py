"""Test modules take turns on a cluster, which is emptied between them. That needs less CPU time than a new one."""

import contextlib
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from cluster import NODES
from mesh import Mesh
from steps import wait_for_no_traces

# The modules of each cluster, in their order. Only the last one may change the control plane or the nodes for good.
CLUSTERS = {
    "agent": ("agent", "load", "faults"),
    "application": ("application", "peers", "database", "install"),
    "chart": ("mesh_changes", "plain_manifests", "drains"),
    "links": ("links",),
    "migration": ("platforms", "migration"),
    "names": ("names", "ports", "pod_ips", "recovery"),
    "services": ("services", "ingress", "resources", "network_policies"),
    "sidecar": ("sidecar", "own"),
    "upgrade": ("upgrade_from_latest", "upgrade_refused", "upgrade_defaults", "fallback", "upgrade"),
}

REMOVE_OBJECTS = """
namespaces=$(kubectl get namespaces -o name | cut -d / -f 2 | grep -vxE 'default|kube-.*|starling' || :)
for namespace in $namespaces; do kubectl delete namespace $namespace --wait=false; done
for namespace in $namespaces default; do kubectl -n $namespace delete deployments,statefulsets,jobs,pods --all --now --wait=false; done
kubectl delete services --field-selector metadata.name!=kubernetes

helm uninstall starling -n starling --wait --ignore-not-found
kubectl delete namespaces $namespaces starling --ignore-not-found
kubectl delete customresourcedefinitions --all
kubectl delete pods --all
"""


class Place(NamedTuple):
    cluster: str
    turn: int


class Running(NamedTuple):
    name: str
    nat: bool
    mesh: Mesh


def place_of(module: Path) -> Place:
    name = module.stem.removeprefix("test_")
    for cluster, modules in CLUSTERS.items():
        if name in modules:
            return Place(cluster, modules.index(name))
    raise LookupError(f"add {name} to CLUSTERS in {__file__}")


class SharedCluster:
    """At most one running cluster."""

    def __init__(self, new_directory: Callable[[str], Path], binary: Path, image: str, rate: int) -> None:
        self.new_directory = new_directory
        self.binary = binary
        self.image = image
        self.rate = rate
        self.running: Running | None = None
        self.cleanup = contextlib.ExitStack()

    def empty(self, name: str, nat: bool) -> Mesh:
        """A cluster without Starling and without workloads, and VMs without a mesh."""
        if self.running and (self.running.name, self.running.nat) != (name, nat):
            self.close()
        previous = self.running.mesh if self.running else None
        mesh = previous or self.cleanup.enter_context(Mesh(self.new_directory(name), self.binary, nat, self.rate))

        try:
            if previous:
                reset(mesh)
            else:
                mesh.up()
                mesh.load_image(self.image)
        except Exception:
            for section in mesh.report():
                print(*section, sep="\n")
            self.close()
            raise

        self.running = Running(name, nat, mesh)
        return mesh

    def close(self) -> None:
        self.running = None
        self.cleanup.close()


def reset(mesh: Mesh) -> None:
    mesh.run(REMOVE_OBJECTS)
    for node in NODES:
        wait_for_no_traces(mesh, node)
        # The servers of `upgrades.occupy`.
        mesh.attempt("pkill -f '^/opt/bin/busybox httpd'", node)

    for vm in ("vm1", "vm2"):
        mesh[vm].power_off()
        shutil.rmtree(mesh[vm].disk / "var")
        shutil.rmtree(mesh[vm].disk / "etc/starling", ignore_errors=True)
        mesh.power_on(vm)

    mesh.run(f"find {mesh.files} -mindepth 1 -maxdepth 1 ! -name bin -exec rm -r {{}} +")
