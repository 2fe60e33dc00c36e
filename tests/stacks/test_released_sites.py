"""The public sites that releases store: the ACME account, certificates, and the owners of names."""

import sys

import pytest
from mesh import STARLING, Mesh
from pebble import Pebble, install_pebble
from test_public_sites import ECHO, SHOP, configure, register, serial, wait_for_site
from testnet import until
from testnet.releases import released


@pytest.fixture(params=["0.3.0", "0.4.0", "0.5.0"])
def mesh(request, tmp_path):
    install_pebble()
    binary = released(request.param)

    with Mesh(tmp_path, ca_binary=binary) as mesh:
        mesh.pebble = Pebble(mesh)
        host = mesh.add("a", ["public", "shop/*"], binary=binary)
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
    host.start_program(STARLING)

    until("check names the rival", lambda: "it stays with web.shop" in host.problems("sites"))
    assert serial(pebble, host, SHOP) == certificate

    pebble.point("new.example.com", host)
    register(mesh, "web.shop", SHOP, "new.example.com")
    for name in (SHOP, "new.example.com"):
        wait_for_site(pebble, host, name)
    assert pebble.certificates() == 2
    assert pebble.count("accounts in memory") == 1
