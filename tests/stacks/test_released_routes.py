"""A caller on a released node follows the routes that today's `starling split` writes."""

import pytest
import web
from mesh import Mesh
from testnet import ROOT, run, until
from testnet.installing import INSTALL_TIMEOUT, install_packages


@pytest.mark.parametrize("release", ["eefd3dbb", "ed47b281", "cbb3dd22"])
def test_released_caller_follows_a_split(tmp_path, release):
    install_packages("nginx")
    released = run(ROOT / "tests/compat/released", release, timeout=INSTALL_TIMEOUT).strip()

    with Mesh(tmp_path, ca_binary=released) as mesh:
        for name in "ab":
            host = mesh.add(name, ["web"])
            host.write("/etc/starling/conf.d/web.toml", f'[[service]]\nname = "web"\naddress = "127.0.0.1:8080"\nport = 80\nlabels.version = "{name}"')
            web.start_nginx(host, name, 8080)
            host.start_agent()

        old = mesh.add("old", [], binary=released)
        old.start_agent()
        for host in mesh["a"], old:
            host.wait_for_endpoints("web", ready=2)

        for chosen, retired in "ab", "ba":
            route = mesh["a"].run("starling", "split", "web", f"{chosen}=100%", f"{retired}=0%", "--dir", mesh.ca)
            assert "OtherVersions" in route

            expected = {(200, chosen)}
            until(f"only {chosen} serves", lambda expected=expected: {web.request(old, "http://web.mesh/") for _ in range(20)} == expected)
