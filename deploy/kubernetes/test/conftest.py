"""Tests of the chart and the Kubernetes guides. Each module begins with an empty cluster, and its tests build on each other.

    .ci/pytest deploy/kubernetes/test/test_agent.py
    .ci/pytest deploy/kubernetes/test --cluster=names

`-s` shows the measurements, and `--pdb` keeps the cluster after a failure. Several runs can share a machine.
"""

import contextlib
import os
import shutil

import cgroups
import programs
import pytest
from shared_cluster import CLUSTERS, SharedCluster, place_of
from testnet.installing import cached

REQUIRED_PROGRAMS = ("buildah", "ip", "iptables", "micromamba", "nft")


def pytest_addoption(parser):
    parser.addoption("--cluster", choices=CLUSTERS, help="run only the modules that share this cluster")
    parser.addoption("--image", help="name or archive of an image with $STARLING_BIN and the tag of the chart; by default, one is built")
    parser.addoption("--rate", type=int, default=200, help="calls a second in each direction; on two cores, 200 need a release build")


def pytest_collection_modifyitems(config, items):
    items.sort(key=lambda item: place_of(item.path))
    if cluster := config.getoption("cluster"):
        items[:] = [item for item in items if place_of(item.path).cluster == cluster]


def unmet_requirement():
    if os.geteuid() != 0:
        return "root"
    if missing := [program for program in REQUIRED_PROGRAMS if not shutil.which(program)]:
        return ", ".join(missing)
    return cgroups.unmet_requirement()


@pytest.fixture(scope="session", autouse=True)
def kubernetes_programs():
    if requirement := unmet_requirement():
        pytest.skip(f"the test cluster needs {requirement}")
    cached(programs.TOOLS.name, programs.download)


@pytest.fixture(scope="session")
def image(pytestconfig, starling):
    return pytestconfig.getoption("image") or programs.build_image(starling)


@pytest.fixture(scope="session")
def shared_cluster(pytestconfig, tmp_path_factory, starling, image):
    with contextlib.closing(SharedCluster(tmp_path_factory.mktemp, starling, image, pytestconfig.getoption("rate"))) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def mesh(request, shared_cluster):
    """A cluster that has the image. A module with `BEHIND_NAT = True` gets pods that the VMs cannot reach."""
    failures = request.session.testsfailed
    yield shared_cluster.empty(place_of(request.path).cluster, nat=getattr(request.module, "BEHIND_NAT", False))

    # A failed test may have left anything.
    if request.session.testsfailed > failures:
        shared_cluster.close()


@pytest.fixture(autouse=True)
def no_failed_calls(mesh):
    """Calls that fail under load leave the cluster usable. They are an error of the teardown, so the following tests still run."""
    mesh.failed_calls.clear()
    yield
    assert not mesh.failed_calls
