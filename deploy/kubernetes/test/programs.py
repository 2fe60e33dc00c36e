"""The programs of Kubernetes, and container images."""

import hashlib
import io
import json
import shutil
import tarfile
import tempfile
from pathlib import Path

from testnet import CACHE, ROOT, run
from testnet.installing import INSTALL_TIMEOUT, bootstrap_debian

VERSION = "1.34.3"
TOOLS = CACHE / f"kubernetes-{VERSION}"
CONDA_PACKAGES = [f"kubernetes-{part}={VERSION}" for part in ("server", "node", "client")]
CONDA_PACKAGES += ["kubernetes-helm=4.2.0", "cni-plugins=1.3.0", "coredns=1.8.4", "runc=1.4.1"]
# Of this release, whatever the host's is: Kubernetes wants etcd 3.5. The programs need glibc 2.34.
DEBIAN = "trixie"
DEBIAN_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
DEBIAN_PACKAGES = "containerd,etcd-server,catatonit,busybox-static"
DEBIAN_PROGRAMS = ("containerd", "ctr", "containerd-shim-runc-v2", "etcd", "catatonit", "busybox")
LATEST_RELEASE = (ROOT / "tests/compat/releases.txt").read_text().split()[-1]
# 0.4.0, from which there is no direct upgrade.
REFUSED_RELEASE = "cbb3dd22"


def download(prefix: Path) -> None:
    with tempfile.TemporaryDirectory(dir=CACHE) as work:
        options = ["--yes", "--no-rc", f"--root-prefix={work}/conda", f"--prefix={prefix}", "--channel=conda-forge"]
        run("micromamba", "create", *options, *CONDA_PACKAGES, timeout=INSTALL_TIMEOUT)

        bootstrap_debian(DEBIAN, Path(work, "debian"), "--variant=extract", f"--keyring={DEBIAN_KEYRING}", f"--include={DEBIAN_PACKAGES}")
        for program in DEBIAN_PROGRAMS:
            shutil.copy2(f"{work}/debian/usr/bin/{program}", prefix / "bin")


def released_binary(commit: str) -> Path:
    return Path(run(ROOT / "tests/compat/released", commit, timeout=INSTALL_TIMEOUT).strip())


def build_image(binary: Path, *options: str) -> str:
    """Returns the name of a new image of Starling."""
    return run(ROOT / "deploy/image/build", "--binary", binary, *options, timeout=INSTALL_TIMEOUT).splitlines()[-1]


def write_base_images(archive: Path) -> None:
    """Writes a docker-archive of localhost/pause:1, coredns:1.8.4 and busybox:1, each with one static program."""

    def add(tar: tarfile.TarFile, path: str, data: bytes = b"", link: str = "") -> None:
        entry = tarfile.TarInfo(path)
        entry.size, entry.mode, entry.linkname, entry.type = len(data), 0o755, link, tarfile.SYMTYPE if link else tarfile.REGTYPE
        tar.addfile(entry, io.BytesIO(data))

    applets = [applet for applet in run(TOOLS / "bin/busybox", "--list").split() if applet != "busybox"]
    manifest = []
    with tarfile.open(archive, mode="w") as tar:
        for name, program, *arguments in (("pause:1", "catatonit", "-P"), ("coredns:1.8.4", "coredns"), ("busybox:1", "busybox")):
            layer = io.BytesIO()
            with tarfile.open(fileobj=layer, mode="w") as files:
                add(files, f"bin/{program}", (TOOLS / "bin" / program).read_bytes())
                for applet in applets if program == "busybox" else ():
                    add(files, f"bin/{applet}", link=program)
            digest = hashlib.sha256(layer.getvalue()).hexdigest()
            settings = {"Env": ["PATH=/bin"], "Entrypoint": [f"/bin/{program}", *arguments]}
            config = {"architecture": "amd64", "os": "linux", "config": settings, "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]}}
            add(tar, f"{program}.tar", layer.getvalue())
            add(tar, f"{program}.json", json.dumps(config).encode())
            manifest.append({"Config": f"{program}.json", "RepoTags": [f"localhost/{name}", name], "Layers": [f"{program}.tar"]})
        add(tar, "manifest.json", json.dumps(manifest).encode())
