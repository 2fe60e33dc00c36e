"""Third-party test suites run directly and through a pair of nodes, and are compared test by test."""

import importlib
import json
from pathlib import Path

import install
import page
import pytest
from outcomes import FAILED, Expectations, compare
from testnet import ROOT

PAGE = ROOT / "docs/reference/compatibility.md"
SUITES = sorted(file.stem for file in Path(__file__).with_name("suites").glob("*.py"))


@pytest.fixture(scope="module")
def measured():
    """The verdicts by suite. After all suites, the page must have no other rows."""
    measured = {}
    yield measured

    if len(measured) == len(SUITES):
        assert page.differences(PAGE, [verdict for verdicts in measured.values() for verdict in verdicts], whole=True) == []


def describe(verdict):
    yield page.line(verdict)
    for side, outcomes in (("directly", verdict.row.direct), ("through the mesh", verdict.row.mesh)):
        yield from (f"  fails {side}: {test}: {outcome.why}" for test, outcome in (outcomes or {}).items() if outcome.status == FAILED)


@pytest.mark.parametrize("name", SUITES)
def test_mesh_breaks_nothing(name, open_kit, measured, tmp_path, pytestconfig):
    suite = importlib.import_module(f"suites.{name}")
    install.programs(suite.PROGRAMS, print)
    with open_kit(tmp_path) as kit:
        kit.limit_s = suite.LIMIT_S
        suite.run(kit)

    verdicts = [compare(row, Expectations()) for row in kit.rows]
    (tmp_path / "results.json").write_text(json.dumps([page.document(verdict) for verdict in verdicts], indent=1))
    for verdict in verdicts:
        print(*describe(verdict), sep="\n")

    assert kit.ends == [], "a node has panicked or exited"
    if pytestconfig.getoption("side"):
        pytest.skip("only one side has run")

    assert verdicts
    for verdict in verdicts:
        assert verdict.broken == [], f"{verdict.row.way}: these tests fail only through the mesh"
        assert verdict.stale == [], f"{verdict.row.way}: these tests no longer differ; remove them from expected.toml"

    if pytestconfig.getoption("write_page"):
        page.write(PAGE, verdicts)
    differences = page.differences(PAGE, verdicts, whole=False)
    assert not differences, "\n".join(differences)
    measured[name] = verdicts
