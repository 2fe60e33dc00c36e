import sys

import pytest
from installation import Packages
from testnet import run
from testnet.machines import MachineNetwork

# Responds to every query for an address with 10.98.0.254.
DNS_SERVER = """
import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind(("10.98.0.254", 53))
while True:
    query, client = s.recvfrom(2000)
    end = query.index(0, 12) + 5
    found = query[end - 3] == 1
    record = b"\\xc0\\x0c\\0\\1\\0\\1\\0\\0\\0\\1\\0\\4" + socket.inet_aton("10.98.0.254") if found else b""
    s.sendto(query[:2] + b"\\x81\\x80\\0\\1" + bytes([0, found]) + bytes(4) + query[12:end] + record, client)
"""


@pytest.fixture(scope="module")
def network(starling):
    with MachineNetwork() as network:
        run(starling, "ca", "init", "--dir", network.directory / "ca", "--trust-domain", "package.example")
        network.switch.start("dns", sys.executable, "-c", DNS_SERVER)
        yield network


@pytest.fixture(scope="module")
def packages(starling, network):
    return Packages(starling, network.directory)
