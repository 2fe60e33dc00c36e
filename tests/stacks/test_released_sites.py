"""The public sites that formats 5 and 6 store: the ACME account, certificates, and the owners of names."""

import sys

import pytest
from mesh import STARLING, Mesh
from pebble import Pebble, install_pebble
from test_public_sites import ECHO, SHOP, configure, register, serial, wait_for_site
from testnet import ROOT, run, until
from testnet.installing import INSTALL_TIMEOUT


@pytest.fixture(params=["ed47b281", "cbb3dd22"])
def mesh(request, tmp_path):
    install_pebble()
    released = run(ROOT / "tests/compat/released", request.param, timeout=INSTALL_TIMEOUT).strip()

    with Mesh(tmp_path, ca_binary=released) as mesh:
        mesh.pebble = Pebble(mesh)
        host = mesh.add("a", ["public", "shop/*"], binary=released)
        configure(host, mesh.pebble.keys_for(host))
        host.start_agent()
        host.start("echo", sys.executable, "-c", ECHO)
        yield mesh


def test_upgraded_ingress_keeps_its_account_certificates_and_owners(mesh):
    host = mesh["a"]
    pebble = mesh.pebble
    pebble.point(SHOP, host)
    register(mesh, "web.shop", SHOP)
    wait_for_site(pebble, host, SHOP)
    certificate = serial(pebble, host, SHOP)

    # From now on, only the stored owners say that the name belongs to web.shop.
    register(mesh, "rival.shop", SHOP, port=8081)
    host.stop("agent")
    host.run("mount", "--bind", STARLING, "/run/bin/starling")
    host.start_agent()

    until("check names the rival", lambda: "it stays with web.shop" in host.problems("sites"))
    assert serial(pebble, host, SHOP) == certificate

    pebble.point("new.example.com", host)
    register(mesh, "web.shop", SHOP, "new.example.com")
    for name in (SHOP, "new.example.com"):
        wait_for_site(pebble, host, name)
    assert pebble.certificates() == 2
    assert pebble.count("accounts in memory") == 1
