"""Stored splits of all releases keep their meaning, and the previous release follows the splits that today's `starling split` writes."""

import contextlib
import json

import pytest
import web
from mesh import STARLING, Mesh
from testnet import until
from testnet.installing import install_packages
from testnet.releases import PREVIOUS, released

# Each version runs on the host of that name.
VERSIONS = "abc"
NO_VERSION = set()


class MixedMesh(Mesh):
    """Three versions of `web`. The hosts `new` and `old` only call them."""

    def deploy(self, *versions):
        """Leaves exactly these versions with an instance."""
        for version in VERSIONS:
            service = f'[[service]]\nname = "web"\naddress = "127.0.0.1:8080"\nport = 80\nlabels.version = "{version}"'
            self[version].write("/etc/starling/conf.d/web.toml", service if version in versions else "")
            self[version].run("starling", "reload")

        for caller in "new", "old":
            self[caller].wait_for_endpoints("web", ready=len(versions))

    def split(self, host, *arguments):
        """Returns the route, once both callers have it."""
        route = self[host].run("starling", "split", "web", *arguments, "--dir", self.ca)
        until("both callers have the route", lambda: self.rules("new") == self.rules("old"))
        return route

    def rules(self, host):
        route = self[host].attempt("starling", "get", "HTTPRoute", "web", "-o", "json").stdout
        return route and json.loads(route)["spec"]["rules"]

    def expect(self, caller, versions):
        """Waits until these versions, and no others, serve all requests. Without versions, the mesh must fail the request."""

        def is_met():
            responses = {web.request(self[caller], "http://web.mesh/") for _ in range(40 if versions else 1)}
            return responses == {(200, version) for version in versions} if versions else all(status >= 500 for status, _ in responses)

        until(f"the versions {sorted(versions)} serve {caller}", is_met)


@contextlib.contextmanager
def mixed_mesh(directory, old_binary, new_binary):
    """Only the host `old` runs `old_binary`."""
    install_packages("nginx")

    with MixedMesh(directory, ca_binary=old_binary) as mesh:
        for version in VERSIONS:
            web.start_nginx(mesh.add(version, ["web"], binary=new_binary), version, 8080)
        mesh.add("new", [], binary=new_binary)
        mesh.add("old", [], binary=old_binary)

        for host in mesh.hosts.values():
            host.start_agent()
        mesh.deploy(*VERSIONS)
        yield mesh


@pytest.mark.parametrize("signer", ["new", "old"])
@pytest.mark.parametrize("options", [[], ["--finish"]], ids=["ordinary", "finished"])
def test_previous_and_current_release_follow_the_splits_of_each_other(tmp_path, signer, options):
    with mixed_mesh(tmp_path, released(PREVIOUS), STARLING) as mesh:
        mesh.deploy("a", "b")
        for chosen, retired in "ab", "ba":
            route = mesh.split(signer, f"{chosen}=100%", f"{retired}=0%", *options)
            assert "OtherVersions" in route
            assert ("finished-" in route) == bool(options)
            for caller in "new", "old":
                mesh.expect(caller, {chosen})

        for running, serving in ("abc", {"b", "c"} if options else {"b"}), ("ac", {"c"}), ("a", {"a"} if options else NO_VERSION):
            mesh.deploy(*running)
            for caller in "new", "old":
                mesh.expect(caller, serving)


@pytest.mark.parametrize(("release", "has_other_versions"), [("0.2b", False), ("0.2c", False), ("0.3.0", False), ("0.4.0", True), ("0.5.0", True)])
def test_stored_split_keeps_its_meaning_until_it_is_finished(tmp_path, release, has_other_versions):
    binary = released(release)

    with mixed_mesh(tmp_path, binary, binary) as mesh:
        mesh.split("old", "a=50", "b=50")
        mesh.split("old", "a=0", "b=100")
        mesh.upgrade_with_full_stop()

        for running, serving in ("abc", {"b"}), ("ac", {"c"} if has_other_versions else NO_VERSION), ("a", NO_VERSION), ("ab", {"b"}):
            mesh.deploy(*running)
            mesh.expect("new", serving)

        mesh.split("new", "b=100%", "--finish")
        for running, serving in ("abc", {"b", "c"}), ("ac", {"c"}), ("a", {"a"}):
            mesh.deploy(*running)
            mesh.expect("new", serving)


def test_stored_split_stays_finished(tmp_path):
    binary = released("0.5.0")

    with mixed_mesh(tmp_path, binary, binary) as mesh:
        mesh.deploy("a", "b")
        mesh.split("old", "a=0%", "b=100%", "--finish")
        mesh.upgrade_with_full_stop()

        for running, serving in ("abc", {"b", "c"}), ("a", {"a"}):
            mesh.deploy(*running)
            mesh.expect("new", serving)


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0"])
@pytest.mark.parametrize(
    ("edit", "chosen", "banned"),
    [(["a=100%", "b=0%"], "a", "b"), (["b=100%", "c=0%"], "b", "c")],
    ids=["weights", "new-version"],
)
def test_finished_split_that_an_old_command_has_edited_stays_ordinary(tmp_path, release, edit, chosen, banned):
    """These commands keep the mark of 0.5.0, whose hash then no longer fits."""
    with mixed_mesh(tmp_path, released(release), released("0.5.0")) as mesh:
        mesh.deploy("a", "b")
        mesh.split("new", "a=0%", "b=100%", "--finish")
        mesh.deploy("a", "b", "c")
        mesh.expect("new", {"b", "c"})

        mesh.split("old", *edit)
        mesh.upgrade_with_full_stop()
        mesh.deploy("a", "b", "c")
        mesh.expect("new", {chosen})

        mesh.deploy(banned)
        mesh.expect("new", NO_VERSION)
