import os
import subprocess

import pytest
from hosts import Mesh


@pytest.fixture(scope="session", autouse=True)
def resolver(tmp_path_factory):
    """Lets clients in this process resolve names at the agent of the host whose network they have entered."""
    if os.getppid() != 1:
        pytest.exit("use tests/stacks/run, which isolates the tests from this machine", returncode=2)

    file = tmp_path_factory.mktemp("resolver") / "resolv.conf"
    file.write_text("nameserver 127.77.0.53\n")
    subprocess.run(["mount", "--bind", file, "/etc/resolv.conf"], check=True)


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        yield mesh


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item):
    """Adds the end of each program's log to a failure."""
    report = (yield).get_result()
    if report.failed and "mesh" in item.funcargs:
        for log in sorted(item.funcargs["mesh"].directory.glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()
            report.sections.append((str(log), "\n".join(lines[-12:])))
