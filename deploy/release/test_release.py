"""Publishes two releases and a release candidate, and uses the site on fresh Debian machines as docs/guides/install.md says."""

import json
import os
import re
import sys
import tarfile
from pathlib import Path

import pytest
from testnet import CommandFailed, attempt, run, until
from testnet.installing import NEWEST_DEBIAN
from testnet.machines import Machine, MachineNetwork
from testnet.podman import storage_configuration

pytestmark = pytest.mark.sequential

HERE = Path(__file__).resolve().parent
URL = "http://10.98.0.254:8000"
PUBLISH_TIMEOUT = 600
FOREIGN_BINARY = os.environ.get("STARLING_FOREIGN_BIN")
SERVICE = '[[service]]\nname = "orders"\naddress = "127.0.0.1:8001"\nport = 80\n'


class Site:
    """The download site, and the authority of the mesh."""

    def __init__(self, binary: Path, network: MachineNetwork) -> None:
        self.binary, self.directory, self.ca = binary, network.directory / "download site", network.directory / "ca"

        storage = network.directory / "buildah.conf"
        storage.write_text(storage_configuration(network.directory / "buildah"))
        self.environment = os.environ | {
            "CONTAINERS_STORAGE_CONF": str(storage),
            "DPKG_DEB_COMPRESSOR_LEVEL": "1",
            "DPKG_DEB_COMPRESSOR_TYPE": "gzip",
            "XDG_CONFIG_HOME": str(network.directory),
        }

    def publish(self, *options: str | Path) -> None:
        run(HERE / "publish", self.directory, "--binary", self.binary, *options, env=self.environment, timeout=PUBLISH_TIMEOUT)

    def refusal(self, *options: str | Path) -> str:
        done = attempt(HERE / "publish", self.directory, "--binary", self.binary, *options, env=self.environment, timeout=PUBLISH_TIMEOUT)
        assert done.returncode == 1, done
        return done.stderr

    def version(self) -> str:
        return (self.directory / "latest").read_text().strip()

    def file(self, pattern: str) -> Path:
        return next((self.directory / self.version()).glob(pattern))

    def token(self, name: str) -> str:
        return run(self.binary, "token", "create", "--dir", self.ca, "--name", name, "--service", "orders", "--seed", "10.98.0.1:7947", "-o", "name").strip()


def update(machine: Machine, options: str = "") -> None:
    """`apt update`, which must not warn."""
    output = machine.shell(f"apt-get update --error-on=any {options} 2>&1")
    assert not any(line.startswith(("W:", "N:", "A:")) for line in output.splitlines()), output


def follow_guide(machine: Machine, keyword: str, answer: str) -> None:
    """Runs the installation guide's shell block that contains the keyword, and gives each command the answer as its input."""
    blocks = re.findall(r"(?s)```sh\n(.*?)```", (HERE / "../../docs/guides/install.md").read_text())
    [commands] = [block for block in blocks if keyword in block]
    for command in commands.replace("SITE", URL).replace("sudo ", "").splitlines():
        machine.shell(f"echo {answer} | ({command}\n)")


def wait_for_member(seed: Machine, name: str) -> None:
    until(f"{name} is a member", lambda: any(line.split()[0] == name and "alive" in line for line in seed.shell("starling members").splitlines()))


def verify_rpm(machine: Machine, site: Site) -> None:
    machine.copy(site.file("*.rpm"), "/root/starling.rpm")
    machine.shell(f"curl -fsSo /root/key {URL}/starling.asc && rpm --import /root/key")
    assert "signatures OK" in machine.shell("rpmkeys --checksig /root/starling.rpm")


def without_mirror(machine: Machine) -> Machine:
    machine.shell("rm -f /etc/apt/sources.list /etc/apt/apt.conf.d/*proxy*")
    return machine


@pytest.fixture(scope="module")
def network():
    with MachineNetwork() as network:
        yield network


@pytest.fixture(scope="module")
def site(starling, network):
    site = Site(starling, network)
    site.publish("--url", URL)
    network.switch.start("site", sys.executable, "-m", "http.server", "8000", "--directory", site.directory)
    until("the site responds", lambda: network.switch.run("curl", "-sf", URL), CommandFailed)
    return site


@pytest.fixture(scope="module")
def a(network):
    return without_mirror(network.add("a"))


@pytest.fixture(scope="module")
def b(network):
    return without_mirror(network.add("b", NEWEST_DEBIAN))


def test_checksums_are_complete_and_signed(site, network):
    key, keyring, sums = site.directory / "starling.asc", network.directory / "starling.gpg", site.file("SHA256SUMS")
    run("gpg", "--homedir", network.directory, "--output", keyring, "--dearmor", key)
    # RHEL 9 refuses SHA-1. In OpenPGP, the digest algorithm 10 is SHA-512.
    assert set(re.findall(r"digest algo (\d+)", run("gpg", "--homedir", network.directory, "--list-packets", key))) == {"10"}
    run("gpgv", "--keyring", keyring, f"{sums}.asc", sums)
    checked = run("env", "--chdir", sums.parent, "sha256sum", "--check", sums)
    assert len(checked.splitlines()) == len(list(sums.parent.iterdir())) - 2 == 6, checked
    assert f"appVersion: {site.version().replace('+', '-')}" in run("tar", "-xOf", site.file("starling-chart-*"), "starling/Chart.yaml")
    notices = site.file("THIRD-PARTY.txt").read_text()
    assert "\nquinn " in notices and "\nnftables " in notices


def test_three_commands_make_a_fresh_debian_a_member(a, b, site, network):
    run(site.binary, "ca", "init", "--dir", site.ca, "--trust-domain", "release.example")
    run(site.binary, "ca", "enroller", "--dir", site.ca, "--name", "a", "--service", "*/*", "--out", network.directory / "identity")
    follow_guide(a, "SITE/starling.sources", "y")
    update(a)
    a.copy(network.directory / "identity", "/etc/starling/identity")
    a.shell("systemctl start starling")
    b.shell(f"! curl -fsS {URL}/starling.sh | head -c -20 | sh && test ! -e /etc/apt/sources.list.d/starling.sources")
    follow_guide(b, "SITE/starling.sh", site.token("b"))
    wait_for_member(a, "b")


def test_published_version_is_not_replaced_and_no_other_key_signs(site, network):
    assert "is already in" in site.refusal()
    key = network.directory / "starling/release.key"
    assert key.stat().st_mode & 0o077 == 0
    gpg = ["gpg", "--homedir", network.directory, "--batch"]
    run(*gpg, "--passphrase", "", "--quick-generate-key", "other", "ed25519", "sign")
    run(*gpg, "--output", network.directory / "other.key", "--export-secret-keys")
    run("gpgconf", "--homedir", network.directory, "--kill", "all")
    assert "signed with another key" in site.refusal("--revision", "2", "--key", network.directory / "other.key")


def test_mirror_with_the_old_release_file_still_works(a, site):
    release = site.directory / "apt/dists/stable/InRelease"
    old = release.read_bytes()
    site.publish("--revision", "2")
    new = release.read_bytes()
    release.write_bytes(old)
    a.shell("rm -r /var/lib/apt/lists/*")
    update(a)
    release.write_bytes(new)


def test_apt_upgrade_keeps_an_edited_configuration(a, b, site):
    b.shell(f"echo '{SERVICE}' >>/etc/starling/starling.toml && systemd-run python3 -m http.server --bind 127.0.0.1 8001")
    assert b.shell("cat /var/lib/dpkg/info/starling.conffiles") == "/etc/logrotate.d/starling"
    update(b, "--audit")
    b.shell("apt-get upgrade -y </dev/null")
    assert b.shell("dpkg-query --show --showformat '${Version}' starling") == site.version().replace("-", "~")
    until("the upgraded host serves", lambda: a.shell("curl -sf http://orders.mesh/", check=False))


def test_rpm_is_signed_and_joins_calls_and_uninstalls(a, b, site, network):
    c = network.add("c")
    verify_rpm(b, site)
    verify_rpm(c, site)
    # The RPM database of a Debian machine knows none of the installed libraries.
    c.shell("rpm --install --nodeps /root/starling.rpm")
    c.shell(f"echo {site.token(c.name)} | starling join - && systemctl start starling")
    wait_for_member(a, c.name)
    until("a call by name succeeds", lambda: c.shell("curl -sf http://orders.mesh/", check=False))
    c.shell('rpm --erase starling && test ! -e /usr/bin/starling && test -z "$(nft list ruleset)$(pgrep -x starling)"')


def test_image_joins_and_calls_without_root_and_read_only(a, site, network):
    switch = network.switch
    image = switch.run("podman", "load", "--quiet", "--input", site.file("starling-image-*")).split()[-1]
    config = json.loads(switch.run("podman", "inspect", image))[0]["Config"]
    assert config["User"] == "65532:65532" and site.version().startswith(config["Labels"]["org.opencontainers.image.version"])

    # The container shares the network of the switch, as it would that of a host.
    podman = ["podman", "run", "--rm", "--read-only", "--cap-drop=ALL", "--network=host"]
    assert switch.run(*podman, "--entrypoint=nft", image, "--version").startswith("nftables")
    assert not switch.attempt(*podman, "--entrypoint=sh", image, "-c", "echo shell").stdout

    switch.ip(f"route add default via {a.address}")
    try:
        switch.run(*podman, "--detach", "--name=image", "--env=STARLING_PROXY_HTTP=127.0.0.1:4140", f"--env=STARLING_JOIN={site.token('container')}", image)
        wait_for_member(a, "container")
        until("a call passes the container", lambda: switch.run("curl", "-sf", "--proxy", "http://127.0.0.1:4140", "http://orders.mesh/"), CommandFailed)
    finally:
        switch.attempt("podman", "rm", "--force", "--time=0", "image")


def test_release_candidate_is_neither_stable_nor_latest(a, site, network):
    """The program gets another version of the same length."""
    stable = site.version()
    version = run(site.binary, "version", "-o", "name").strip()
    candidate = "9-" + "c" * (len(version) - 2)
    program = network.directory / "candidate"
    program.write_bytes(site.binary.read_bytes().replace(version.encode(), candidate.encode()))
    program.chmod(0o755)
    run(HERE / "publish", site.directory, "--binary", program, env=site.environment, timeout=PUBLISH_TIMEOUT)

    def offered() -> str:
        update(a)
        return a.shell("apt-cache policy starling | sed -n 's/ *Candidate: //p'")

    assert site.version() == stable and offered() == stable
    a.shell("sed -i 's/^Suites: stable/Suites: testing/' /etc/apt/sources.list.d/starling.sources")
    assert offered() == candidate.replace("-", "~")


@pytest.mark.skipif(not FOREIGN_BINARY, reason="STARLING_FOREIGN_BIN must name the same version for the other architecture")
def test_both_architectures_get_packages_and_one_image(site):
    site.publish("--binary", FOREIGN_BINARY, "--revision", "3")
    for architecture, cpu in (("amd64", "x86_64"), ("arm64", "aarch64")):
        assert run("dpkg-deb", "--field", site.file(f"*_{architecture}.deb"), "Architecture").strip() == architecture
        assert run("rpm", "--query", "--nosignature", "--queryformat", "%{ARCH}", "--package", site.file(f"*.{cpu}.rpm")) == cpu
        assert f"Version: {site.version()}" in (site.directory / f"apt/dists/stable/main/binary-{architecture}/Packages").read_text()

    with tarfile.open(site.file("*.oci.tar")) as archive:
        digest = json.load(archive.extractfile("index.json"))["manifests"][0]["digest"]
        index = json.load(archive.extractfile(f"blobs/{digest.replace(':', '/')}"))
    assert sorted(image["platform"]["architecture"] for image in index["manifests"]) == ["amd64", "arm64"]
