"""Upgrades of an installation that has features off, under load, after bad upgrades that must leave its agents alone."""

import json

import pytest
from load import FROM_POD, agents, finish_rollout, under_load
from manifests import network_policy
from mesh import Mesh, wait
from programs import LATEST_RELEASE
from steps import UPGRADE, check_of, log_of
from upgrades import PORT_IN_USE, ROLLBACK, expect_no_handover, install_release

pytestmark = pytest.mark.sequential

# Values, and what the log or the status of the new pod says about them.
BAD_VALUES = (
    PORT_IN_USE,
    ("--set-literal 'config=log.levl = 1'", "log.levl"),
    ("""--set-literal 'config=log.access = "/missing/access.log"'""", "keeps serving"),
    ("--set 'seeds={10.98.0.101:7999}'", "cannot join"),
    ("--set cni.confDir=/etc/cni/missing.d", "cni.confDir"),
    ("--set image.tag=missing", "ImagePull"),
)


def ordinary_call(mesh: Mesh) -> str:
    return mesh.run("kubectl -n shop exec client -- wget -qO- http://echo:8080/")


@pytest.fixture(scope="module")
def released_revision(mesh):
    """The Helm revision at the first use of this fixture, which precedes the upgrade."""
    return json.loads(mesh.run("helm status starling -n starling -o json"))["version"]


def test_latest_release_installs(mesh):
    install_release(mesh, LATEST_RELEASE, "--set nodeAgent.captureAddresses=false,nodeAgent.networkPolicies=audit")
    # As the guide of 0.2b recommends.
    mesh.apply(network_policy("deny-all", "shop", {}, ingress=[]))


def test_bad_upgrades_stop_at_the_first_node(mesh):
    with under_load(mesh, may_bypass=True):
        for values, cause in BAD_VALUES:
            expect_no_handover(mesh, values, cause)


@pytest.mark.usefixtures("released_revision")
def test_busy_upgrade_takes_one_node_at_a_time(mesh):
    with under_load(mesh, from_pod=f"{FROM_POD} session=db-tcp.shop.mesh.", may_bypass=True):
        mesh.run(f"{UPGRADE} --set image.tag=")
        finish_rollout(mesh)

        first, second = sorted(agents(mesh).values(), key=lambda agent: agent["metadata"]["creationTimestamp"])
        ready = next(condition["lastTransitionTime"] for condition in first["status"]["conditions"] if condition["type"] == "Ready")
        asked = next(line for line in log_of(mesh, second["metadata"]["name"]).splitlines() if "taking over from the previous agent" in line)
        assert ready < asked.split()[3], (ready, asked)
        assert ordinary_call(mesh) == "direct"

    report = check_of(mesh, "node1")
    assert "bypass shop/deny-all" in report and "nodeAgent.networkPolicies=enforce" in report, report


def test_turning_on_address_capture_fails_no_call(mesh):
    with under_load(mesh, may_bypass=True):
        mesh.run(f"{UPGRADE} --set nodeAgent.captureAddresses=true,nodeAgent.minReadySeconds=1")
        finish_rollout(mesh)
        wait("a captured call", lambda: ordinary_call(mesh) == "meshed")


def test_rollback_fails_no_call(mesh, released_revision):
    with under_load(mesh, may_bypass=True):
        mesh.run(f"{ROLLBACK} {released_revision}")
        finish_rollout(mesh)
        assert all(agent["spec"]["containers"][0]["image"].endswith(LATEST_RELEASE) for agent in agents(mesh).values())
        assert ordinary_call(mesh) == "direct"
