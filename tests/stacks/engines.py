"""Docker or Podman on a test host, with Compose and one image."""

import json
import shutil

from testnet import ROOT, CommandFailed, attempt, run, until
from testnet.installing import APT_GET, INSTALL_TIMEOUT, cached, install_packages
from testnet.podman import configure_podman

COMPOSE_FILE = ROOT / "examples/compose/compose.yaml"
COMPOSE_VERSION = "5.5.1"
IMAGE = "localhost/busybox"

# The plugin `opt` would write to the machine's /opt.
CONTAINERD_CONFIG = 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]\n'
DOCKER_CONFIG = {
    "cgroup-parent": "/starling-test",
    "containerd": "/run/containerd/containerd.sock",
    "exec-opts": ["native.cgroupdriver=cgroupfs"],
    "storage-driver": "vfs",
}


def download_compose(directory):
    run("micromamba", "create", "--yes", "--prefix", directory, "--channel", "conda-forge", f"docker-compose={COMPOSE_VERSION}", timeout=INSTALL_TIMEOUT)


def unpack_docker(directory):
    """Installing these packages would start a daemon on this machine, or replace the Docker that it has."""
    directory.mkdir()
    run(*APT_GET, "update", "-qq", timeout=INSTALL_TIMEOUT)
    run("apt-get", "download", "containerd", "docker.io", cwd=directory, timeout=INSTALL_TIMEOUT)
    # Since Debian 13, the client is a package of its own.
    attempt("apt-get", "download", "docker-cli", cwd=directory, timeout=INSTALL_TIMEOUT)

    for package in directory.glob("*.deb"):
        run("dpkg-deb", "--extract", package, directory)
        package.unlink()


def install_engines():
    """Returns the directories of their programs, in the format of PATH."""
    install_packages("aardvark-dns", "busybox-static", "libdevmapper1.02.1")
    compose = cached(f"compose-{COMPOSE_VERSION}", download_compose)
    docker = cached("docker-1", unpack_docker)
    return f"{docker}/usr/sbin:{docker}/usr/bin:{compose}/bin"


def image_archive(directory):
    """A file system with only BusyBox."""
    programs = directory / "image/bin"
    programs.mkdir(parents=True, exist_ok=True)
    if not (programs / "busybox").exists():
        shutil.copy(shutil.which("busybox"), programs)
        for name in set(run("busybox", "--list").split()) - {"busybox"}:
            (programs / name).symlink_to("busybox")
    return shutil.make_archive(str(directory / "image"), "tar", programs.parent)


class Engine:
    def __init__(self, host, search_path):
        self.host = host

        # The user's own client configuration could select another engine.
        host.write("/run/client/config.json", "{}")
        host.environment.update(DOCKER_CONFIG="/run/client", DOCKER_HOST=f"unix://{self.socket}", PATH=f"{search_path}:{host.environment['PATH']}")

        self.configure()
        self.start()
        self.run("import", image_archive(host.logs), IMAGE)

    def start(self):
        self.host.start("engine", *self.command)
        until("the engine responds", lambda: self.host.run("curl", "-sf", "--unix-socket", self.socket, "http://engine/_ping"), CommandFailed)

    def run(self, *arguments):
        return self.host.run(self.program, *arguments).strip()

    def compose(self, *arguments, **variables):
        environment = [f"{name}={value}" for name, value in variables.items()]
        self.host.run("env", f"IMAGE={IMAGE}", *environment, "docker-compose", "--file", COMPOSE_FILE, *arguments)

    def start_service(self, name, labels, network, *options, script, detach=True):
        """Returns its output unless it is detached."""
        return self.create_service(name, labels, network, "--detach" if detach else "--rm", *options, script=script, command="run")

    def create_service(self, name, labels, network, *options, script, command="create"):
        """SERVICE.PROJECT gets the name, alias and labels that Compose would give it."""
        service, project = name.split(".")
        labels = {f"starling.{key}": value for key, value in labels.items()} | {"com.docker.compose.project": project, "com.docker.compose.service": service}
        flags = [f"--name={project}-{service}-1", f"--network={network}", f"--network-alias={service}", *(f"--label={key}={value}" for key, value in labels.items())]
        return self.run(command, *flags, *options, IMAGE, "sh", "-c", script)

    def start_container(self, name, labels, *options, script="exec sleep 3600"):
        flags = [f"--label=starling.{key}={value}" for key, value in labels.items()]
        self.run("run", "--detach", "--name", name, *flags, *options, IMAGE, "sh", "-c", script)

    def get(self, container, url):
        """The response to a request from a container, or the error."""
        return self.run("exec", container, "sh", "-c", f"timeout 20 wget -q -O - {url} 2>&1 || true")

    def inspect(self, container):
        return json.loads(self.run("inspect", container))[0]

    def hostname(self, container):
        return self.inspect(container)["Config"]["Hostname"]

    def address(self, container):
        return self.inspect(container)["NetworkSettings"]["Networks"]["shop_default"]["IPAddress"]

    def remove(self, *containers):
        for container in containers:
            self.run("rm", *self.remove_options, container)

    def remove_all(self):
        self.remove(*self.run("ps", "--all", "--quiet").split())


class Podman(Engine):
    program = "podman"
    command = ("podman", "system", "service", "--time", "0")
    socket = "/run/podman/podman.sock"
    remove_options = ("--force", "--time=0")

    def configure(self):
        configure_podman(self.host)

    def stop(self):
        self.run("stop", "--all")
        self.host.stop("engine")

    def start_restartable(self):
        """What podman-restart.service does."""
        self.run("start", "--all", "--filter=restart-policy=always")


class Docker(Engine):
    program = "docker"
    command = ("dockerd",)
    socket = "/run/docker.sock"
    remove_options = ("--force",)

    def configure(self):
        # Without `dns`, Docker would replace the host's resolver on loopback with public ones.
        self.host.write("/etc/docker/daemon.json", json.dumps(DOCKER_CONFIG | {"dns": [self.host.switch.address]}))
        self.host.write("/etc/containerd/config.toml", CONTAINERD_CONFIG)
        self.host.start("containerd", "containerd")
        until("containerd listens", self.host.path(DOCKER_CONFIG["containerd"]).exists)

    def stop(self):
        self.host.stop("engine")

    def start_restartable(self):
        """Docker does that itself."""
