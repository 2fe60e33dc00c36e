"""Open TCP connections while systemd restarts and stops their agents. The test holds both ends of each connection."""

import contextlib
import socket
from collections import namedtuple

import pytest
from installation import install, join, paused_connections
from testnet import MAX_WAIT_SECONDS, ROOT, CommandFailed, until

pytestmark = pytest.mark.sequential
either_agent = pytest.mark.parametrize("side", ["client", "server"])

PORT = 7000
TAKEN_PORT = 7001
# The grace period is longer than any wait of a test, so no expected reset is due to its end.
COMMON = 'outage_grace = "10m"\n'
SERVICE = f'[[service]]\nname = "db"\naddress = "127.0.0.1:{PORT}"\nprotocol = "tcp"\n'
# With cgroup v1, a host also sees the units of the other hosts.
CHILD_OF_AGENT = """trap 'echo interrupted; exit' INT
    unit=$(systemctl show --value --property=ControlGroup starling)
    echo $$ | tee $(find /sys/fs/cgroup -path "*$unit/cgroup.procs") >/dev/null && echo started && read"""
MAIN_PID = "systemctl show --value --property=MainPID starling"

Connection = namedtuple("Connection", ["client", "server"])


def assert_open(client, server):
    for sender, receiver in (client, server), (server, client):
        sender.sendall(b"x")
        assert receiver.recv(100) == b"x"


def assert_reset(*ends):
    for end in ends:
        with pytest.raises(ConnectionResetError):
            end.recv(100)


def accept_client(listener):
    """Skips the agent's probes, which send nothing."""
    while True:
        server, _ = listener.accept()
        server.settimeout(MAX_WAIT_SECONDS)
        with contextlib.suppress(ConnectionResetError):
            if server.recv(1):
                return server
        server.close()


@pytest.fixture(scope="module")
def listener(network, packages, starling):
    client = network.add("client")
    server = network.add("server")
    with server.network():
        listener = socket.create_server(("127.0.0.1", PORT), backlog=socket.SOMAXCONN)
    listener.settimeout(MAX_WAIT_SECONDS)

    for machine, configuration in (client, COMMON), (server, COMMON + SERVICE):
        install(machine, packages.current)
        join(starling, machine, network, ["db"], configuration)

    with listener:
        yield listener


@pytest.fixture
def connection(network, listener):
    machine = network["client"]
    until("db is ready", lambda: machine.shell("starling endpoints db | grep -w ready"), CommandFailed)
    address = machine.shell("getent ahostsv4 db.mesh").split()[0]
    with machine.network():
        client = socket.create_connection((address, PORT), MAX_WAIT_SECONDS)

    client.sendall(b"x")
    with client, accept_client(listener) as server:
        assert_open(client, server)
        yield Connection(client, server)


@either_agent
def test_connection_survives_restarts(network, connection, side):
    for _ in range(2):
        network[side].shell("systemctl restart starling")

        assert_open(*connection)
        assert paused_connections(network[side], "resumed") == 1


def test_restart_does_not_interrupt_a_child_of_the_agent(network, listener):
    """The agent reacts to the signal by asking the installed binary whether it can resume connections."""
    machine = network["client"]
    child = machine.spawn("bash", "-c", CHILD_OF_AGENT)
    assert child.stdout.readline() == "started\n"

    machine.shell("systemctl restart starling")
    child.wait(MAX_WAIT_SECONDS)
    assert child.stdout.read() == ""


@either_agent
def test_stop_resets_the_connection(network, connection, side):
    network[side].shell("systemctl stop starling")
    assert_reset(*connection)

    network[side].shell("systemctl start starling")


@either_agent
def test_restart_with_a_broken_configuration_resets_the_connection(network, connection, side):
    machine = network[side]
    machine.write("/etc/starling/conf.d/broken.toml", "log.levl = 1")
    machine.shell("! systemctl restart starling")
    assert_reset(getattr(connection, side))

    # The other agent waits for this one until the grace period ends.
    machine.shell("rm /etc/starling/conf.d/broken.toml && systemctl restart starling")
    assert_reset(*set(connection) - {getattr(connection, side)})


@pytest.fixture
def other_program(network, listener):
    with network["server"].network():
        taken = socket.create_server(("127.0.0.1", TAKEN_PORT))
    with taken:
        yield


@pytest.mark.usefixtures("other_program")
@pytest.mark.parametrize(("text", "mode", "cause"), [
    ("log.levl = 1", 644, "log.levl: unknown key"),
    ('log.level = "info"', 600, "Permission denied"),
    (f'[[listener]]\naddress = "127.0.0.1:{TAKEN_PORT}"\nservice = "db"', 644, "cannot listen on"),
], ids=["typo", "unreadable", "taken-port"])
def test_upgrade_keeps_the_agent_while_the_next_one_could_not_start(network, connection, text, mode, cause):
    machine = network["server"]
    machine.write("/etc/starling/conf.d/broken.toml", text)
    machine.shell(f"chmod {mode} /etc/starling/conf.d/broken.toml")
    process = machine.shell(MAIN_PID)
    machine.copy(ROOT / "deploy/package/activate.sh", "/root/activate.sh")

    for upgrade in "DEBIAN_FRONTEND=noninteractive apt-get install -y --reinstall /root/starling.deb", "! sh /root/activate.sh upgrade":
        output = machine.shell(f"{upgrade} 2>&1")
        assert cause in output and "THE OLD VERSION IS STILL RUNNING" in output
        assert machine.shell(MAIN_PID) == process
    assert "could not start again" in machine.shell("! starling check")

    machine.shell("rm /etc/starling/conf.d/broken.toml && dpkg-reconfigure starling")
    assert machine.shell(MAIN_PID) != process
    assert_open(*connection)


@either_agent
def test_downgrade_resets_the_connection(network, packages, connection, side):
    install(network[side], packages.released)
    assert_reset(*connection)
    network[side].shell("systemctl is-active starling")

    install(network[side], packages.current)


def test_restart_into_a_released_binary_resets_the_connection(network, packages, connection):
    """Without the package's scripts, nothing stops the unit first."""
    machine = network["client"]
    machine.copy(packages.released, "/root/released.deb")
    machine.shell("cd /root && dpkg-deb --extract released.deb released && mv released/usr/bin/starling /usr/bin && systemctl restart starling")
    assert_reset(*connection)
