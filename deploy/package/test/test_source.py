"""The two ways from the source to a program, with release builds. Both run the demo outside the checkout."""

import os
import shutil

import pytest
from first_mesh import as_user, follow_guide, steps
from testnet import ROOT, run

BUILD_TIMEOUT = 2 * 3600
DEMO_TIMEOUT = 300
USER_ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "CARGO_TARGET_DIR"}


@pytest.fixture
def clone(tmp_path):
    clone = tmp_path / "starling"
    run("git", "clone", "--quiet", ROOT, clone)
    yield clone
    shutil.rmtree(clone, ignore_errors=True)


def test_package_of_getting_started_forms_a_mesh_and_runs_the_demo(clone, network):
    (build,) = (step for step in steps() if not step.hosts)
    run("sh", "-ec", build.commands, cwd=clone, env=USER_ENVIRONMENT, timeout=BUILD_TIMEOUT)
    (package,) = clone.glob("target/package/starling_*.deb")

    a = network.add("a")
    follow_guide(a, network.add("b"), package)
    assert "Results at the client" in as_user(a, "starling demo")


def test_cargo_install_runs_the_demo_without_the_clone(clone, tmp_path):
    install = ["cargo", "install", "--locked", "--git", clone.as_uri(), "starling", "--root", tmp_path]
    run(*install, cwd=tmp_path, env=USER_ENVIRONMENT, timeout=BUILD_TIMEOUT)
    shutil.rmtree(clone)

    assert "Results at the client" in run(tmp_path / "bin/starling", "demo", cwd=tmp_path, timeout=DEMO_TIMEOUT)
