"""An upgrade that skips the previous release is refused, and the old agents keep serving."""

import shutil

import pytest
from load import agents, both_serve, under_load
from mesh import wait
from programs import LATEST_RELEASE, REFUSED_RELEASE, released_binary
from steps import UPGRADE, log_of
from upgrades import install_release, stopped_upgrade

pytestmark = [pytest.mark.sequential, pytest.mark.usefixtures("vms_with_the_latest_release")]

STEP = "is 0.4.0; upgrade the chart to 0.5.0 first"
REVISIONS = "helm history starling -n starling -o json"


@pytest.fixture(scope="module")
def vms_with_the_latest_release(mesh):
    """The current program would not admit the old node agents."""
    link = mesh.files / "bin/starling"
    link.unlink()
    link.symlink_to(shutil.copy(released_binary(LATEST_RELEASE), mesh.files / "released"))
    yield
    link.unlink()
    link.symlink_to(mesh.binary)


def test_old_release_installs(mesh):
    install_release(mesh, REFUSED_RELEASE, "--set nodeAgent.minReadySeconds=1")


def test_helm_refuses_before_it_changes_anything(mesh):
    before = (mesh.run(REVISIONS), agents(mesh).keys())

    refused = mesh.attempt(f"{UPGRADE} --set image.tag=")

    assert refused.returncode and f"the installed chart {STEP}" in refused.stderr, refused
    assert (mesh.run(REVISIONS), agents(mesh).keys()) == before
    both_serve(mesh)


def test_new_node_agent_leaves_the_old_one_serving(mesh):
    """Tools that use `helm template` pass the chart's check."""
    version = "$(sed -n 's/^appVersion: //p' deploy/kubernetes/chart/Chart.yaml)"
    command = f"kubectl -n starling set image daemonset/starling-node agent=localhost/starling:{version}"
    undo = "kubectl -n starling rollout undo daemonset/starling-node"

    with under_load(mesh, from_pod="post=echo.mesh. post=db lasting=db"), stopped_upgrade(mesh, command, undo) as (old, new):
        wait("a repeated refusal", lambda: log_of(mesh, new).count(f"the running agent {STEP}") >= 2)
        assert "Replaced" not in log_of(mesh, old)
