"""An upgrade from the latest release and back, under load and with open TCP connections."""

import pytest
from load import FROM_POD, FROM_VM, agents, finish_rollout, under_load
from programs import LATEST_RELEASE
from steps import UPGRADE, log_of
from upgrades import ROLLBACK, install_release

pytestmark = pytest.mark.sequential


def released_agents(mesh):
    return sum(agent["spec"]["containers"][0]["image"].endswith(LATEST_RELEASE) for agent in agents(mesh).values())


def test_latest_release_installs(mesh):
    install_release(mesh, LATEST_RELEASE, "--set nodeAgent.minReadySeconds=1")


def test_upgrade_and_rollback_fail_no_call_and_reset_no_connection(mesh):
    with under_load(mesh, f"{FROM_VM} lasting=db-tcp.shop.mesh.", f"{FROM_POD} lasting=db lasting=echo-tcp.mesh."):
        for command, expected in ((f"{UPGRADE} --set image.tag=", 0), (ROLLBACK, 2)):
            mesh.run(command)
            finish_rollout(mesh)
            assert released_agents(mesh) == expected
            for name in agents(mesh):
                assert "taking over from the previous agent" in log_of(mesh, name), name
