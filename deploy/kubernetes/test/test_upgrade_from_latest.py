"""An upgrade from the latest release and back, under load and with an open TCP connection."""

import pytest
from load import FROM_POD, agents, finish_rollout, under_load
from programs import LATEST_RELEASE
from steps import UPGRADE
from upgrades import ROLLBACK, install_release

pytestmark = pytest.mark.sequential


def released_agents(mesh):
    return sum(agent["spec"]["containers"][0]["image"].endswith(LATEST_RELEASE) for agent in agents(mesh).values())


def test_latest_release_installs(mesh):
    install_release(mesh, LATEST_RELEASE, "--set nodeAgent.minReadySeconds=1")


def test_upgrade_and_rollback_fail_no_call(mesh):
    with under_load(mesh, from_pod=f"{FROM_POD} session=db"):
        for command, expected in ((f"{UPGRADE} --set image.tag=", 0), (ROLLBACK, 2)):
            mesh.run(command)
            finish_rollout(mesh)
            assert released_agents(mesh) == expected
