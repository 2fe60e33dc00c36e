"""Settings with which Podman needs no systemd, and no overlay file system for its images."""

from pathlib import Path

from .host import Host

CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=20000:20000", "nproc=30000:30000"]
log_driver = "k8s-file"
[network]
network_backend = "netavark"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
"""


def storage_configuration(storage: Path) -> str:
    return f'[storage]\ndriver = "vfs"\ngraphroot = "{storage}/storage"\nrunroot = "{storage}/run"\n'


def configure_podman(host: Host, storage: Path = Path("/var/lib/containers")) -> None:
    host.write("/etc/containers/containers.conf", CONTAINERS_CONF)
    host.write("/etc/containers/storage.conf", storage_configuration(storage))
