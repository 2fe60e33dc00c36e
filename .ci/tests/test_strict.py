"""Skipped checks are shown as IGNORED, and fail a run with CI_STRICT=true."""

import os
import re

import pytest
from testnet import ROOT, attempt

PASSES = "def test_passes(): pass\n"
FAILS = "def test_fails(): assert False\n"
SKIPS = "def test_skips(): pytest.skip('no such engine')\n"


@pytest.fixture
def run_step(tmp_path):
    """Returns the result in the summary, and the exit status of the script."""

    def run_step(command, tests, strict):
        file = tmp_path / "test_example.py"
        file.write_text(f"import pytest\n{tests}")

        script = f"""set -euo pipefail; source .ci/common.sh; results={tmp_path}/results
            without_programs() {{ PATH=/none $@; }}
            begin; step example {command}; finish"""
        result = attempt("bash", "-c", script, "script", file, cwd=ROOT, env=os.environ | {"CI_STRICT": strict})
        return re.search(r"(?m)^(\w+) +\d+ s  example$", result.stderr)[1], result.returncode

    return run_step


@pytest.mark.parametrize(
    ("command", "tests"),
    [
        pytest.param("sh -c 'exit 77'", "", id="check"),
        pytest.param("without_programs with_tool absent=1", "", id="lint"),
        pytest.param('.ci/pytest "$1"', PASSES + SKIPS, id="test"),
        pytest.param('.ci/pytest "$1"', "pytest.importorskip('absent')", id="module"),
    ],
)
def test_skip_fails_only_a_strict_run(run_step, command, tests):
    assert run_step(command, tests, strict="false") == ("IGNORED", 0)
    assert run_step(command, tests, strict="true") == ("IGNORED", 1)


def test_strict_run_without_skips_passes(run_step):
    assert run_step('.ci/pytest "$1"', PASSES, strict="true") == ("passed", 0)


def test_skip_does_not_hide_a_failure(run_step):
    assert run_step('.ci/pytest "$1"', FAILS + SKIPS, strict="false") == ("FAILED", 1)


def test_release_workflow_runs_both_workflows_strictly():
    workflow = (ROOT / ".github/workflows/release.yml").read_text()
    assert re.findall(r"workflows/(\w+)\.yml\s+with:\s+(\w+): true", workflow) == [("ci", "strict"), ("extended", "release")]
    assert "strict: ${{ inputs.release }}" in (ROOT / ".github/workflows/extended.yml").read_text()
