"""Drives `starling chaos toxiproxy` with Toxiproxy's clients. They ship no tests, so our own cases call each of their methods."""

import re
from pathlib import Path

import install
import pytest
from testnet import CommandFailed, Host, Network, until

CLIENTS = Path(__file__).with_name("clients")
# The clients expect this port.
ADDRESS = "127.0.0.1:8474"


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path) as network:
        yield network


@pytest.fixture
def host(network, starling):
    host = network.attach(Host("a", network.directory))
    host.start("server", starling, "chaos", "toxiproxy", "--listen", ADDRESS)
    until("the server responds", lambda: host.run("curl", "-sf", f"http://{ADDRESS}/version"), CommandFailed)
    return host


def test_every_method_of_the_node_client_works(host):
    host.environment["NODE_PATH"] = str(install.npm(print) / "node_modules")
    output = host.run(install.find("node"), "--test-reporter=tap", CLIENTS / "toxiproxy_cases.js")
    assert re.search(r"(?m)^ok \d+", output), output


def test_every_method_of_the_python_client_works(host):
    result = host.attempt(install.venv(print), "-B", CLIENTS / "toxiproxy_cases.py", "--verbose")
    assert result.returncode == 0 and " ... ok" in result.stderr, result.stderr
