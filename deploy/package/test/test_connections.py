"""Open TCP connections and HTTP streams while systemd restarts and stops their agents. The test holds both ends of each connection."""

import contextlib
import socket
from collections import namedtuple

import pytest
from installation import agent_status, change_release, configure, copy_identity, install, issue, join, paused_connections
from testnet import MAX_WAIT_SECONDS, ROOT, CommandFailed, until

pytestmark = pytest.mark.sequential
either_agent = pytest.mark.parametrize("side", ["client", "server"])

PORT = 7000
TAKEN_PORT = 7001
# The grace period is longer than any wait of a test, so no expected reset is due to its end.
COMMON = 'outage_grace = "10m"\n[defaults]\ndrain_timeout = "2s"\nsource_address = "per-node"\n'
SERVICE = "".join(f'[[service]]\nname = "{name}"\naddress = "127.0.0.1:{PORT}"\nprotocol = "{protocol}"\n' for name, protocol in [("db", "tcp"), ("events", "http")])
BROKEN = "/etc/starling/conf.d/broken.toml"
CHUNK = b"1\r\nx\r\n"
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


def assert_streams(client, server):
    server.sendall(CHUNK)
    received = b""
    while not received.endswith(CHUNK):
        received += client.recv(1000) or pytest.fail(f"the stream has ended after {received}")


def agents(machine):
    """The number of agents and stubs."""
    return int(machine.shell("cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' ' | grep -o '/usr/bin/starling [a]gent' | wc -l"))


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
        join(starling, machine, network, ["db", "events"], configuration)

    with listener:
        yield listener


def connect(machine, service):
    until(f"{service} is ready", lambda: machine.shell(f"starling endpoints {service} | grep -w ready"), CommandFailed)
    address = machine.shell(f"getent ahostsv4 {service}.mesh").split()[0]
    with machine.network():
        return socket.create_connection((address, PORT), MAX_WAIT_SECONDS)


@pytest.fixture
def connection(network, listener):
    client = connect(network["client"], "db")
    client.sendall(b"x")
    with client, accept_client(listener) as server:
        assert_open(client, server)
        yield Connection(client, server)


@pytest.fixture
def stream(network, listener):
    client = connect(network["client"], "events")
    client.sendall(b"GET / HTTP/1.1\r\nhost: events\r\n\r\n")
    with client, accept_client(listener) as server:
        server.sendall(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")
        assert_streams(client, server)
        yield Connection(client, server)


@either_agent
def test_connection_survives_restarts(network, connection, side):
    for _ in range(2):
        network[side].shell("systemctl restart starling")

        until("the new agent has the connection", lambda: paused_connections(network[side], "resumed") == 1)
        assert_open(*connection)


@either_agent
def test_stop_resets_the_connection(network, connection, side):
    network[side].shell("systemctl stop starling")
    assert_reset(*connection)

    network[side].shell("systemctl start starling")


@either_agent
def test_connection_survives_a_restart_with_a_broken_configuration(network, connection, side):
    machine = network[side]
    machine.write(BROKEN, "log.levl = 1")
    machine.shell("! systemctl restart starling")
    assert_open(*connection)

    machine.shell(f"rm {BROKEN} && systemctl restart starling")
    assert_open(*connection)


def test_stop_during_failing_starts_leaves_no_agent(network, connection):
    machine = network["client"]
    machine.write(BROKEN, "log.levl = 1")
    machine.shell("! systemctl restart starling")
    machine.shell("systemctl stop starling")

    until("all agents have ended", lambda: agents(machine) == 0)
    assert_reset(*connection)
    machine.shell(f"rm {BROKEN} && systemctl start starling")


@either_agent
def test_stream_survives_apt_and_restarts_until_the_stop(network, stream, side):
    machine = network[side]
    machine.shell("DEBIAN_FRONTEND=noninteractive apt-get install -y --reinstall /root/starling.deb")
    assert_streams(*stream)

    # As needrestart does after apt.
    machine.shell("systemctl daemon-reexec && systemctl restart starling")
    until("only the first agent is retired", lambda: machine.shell("starling status").count("retired") == 1)
    assert_streams(*stream)

    machine.shell("systemctl stop starling")
    assert agents(machine) == 0
    machine.shell("systemctl start starling")


def test_stream_survives_a_crash_of_the_successor(network, stream):
    machine = network["server"]
    machine.shell("systemctl restart starling")
    stub = machine.shell(MAIN_PID)

    machine.shell(f"kill -KILL $(cat /proc/{stub.strip()}/task/*/children)")
    until("the next agent runs", lambda: machine.shell(MAIN_PID) != stub and "retired" in machine.shell("starling status"), CommandFailed)
    assert_streams(*stream)


def test_watchdog_kills_the_agent_and_not_only_the_stub(network, listener):
    machine = network["client"]
    until("no agent is retired", lambda: agents(machine) == 2)
    agent = machine.shell(f"cat /proc/$({MAIN_PID})/task/*/children").strip()

    machine.shell(f"kill -STOP {agent} && kill -ABRT $({MAIN_PID})")
    until("the next agent runs", lambda: machine.shell(f"test ! -e /proc/{agent} && starling status"), CommandFailed)


@pytest.mark.parametrize("setting", ["node.shards = 3", 'node.data_dir = "/var/lib/starling/other"'], ids=["shards", "data-dir"])
def test_setting_that_prevents_a_takeover_restarts_the_agent(network, listener, setting):
    machine = network["client"]
    machine.write("/etc/starling/conf.d/setting.toml", setting)

    for command in "true", "rm /etc/starling/conf.d/setting.toml":
        machine.shell(f"{command} && systemctl restart starling")
        until("only the stub and its agent run", lambda: agents(machine) == 2)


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
    machine.write(BROKEN, text)
    machine.shell(f"chmod {mode} {BROKEN}")
    process = machine.shell(MAIN_PID)
    machine.copy(ROOT / "deploy/package/activate.sh", "/root/activate.sh")

    for upgrade in "DEBIAN_FRONTEND=noninteractive apt-get install -y --reinstall /root/starling.deb", "! sh /root/activate.sh upgrade":
        output = machine.shell(f"{upgrade} 2>&1")
        assert cause in output and "THE OLD VERSION IS STILL RUNNING" in output
        assert machine.shell(MAIN_PID) == process
    assert "could not start again" in machine.shell("! starling check")

    machine.shell(f"rm {BROKEN} && dpkg-reconfigure starling")
    assert machine.shell(MAIN_PID) != process
    assert_open(*connection)


@either_agent
def test_connection_and_stream_survive_a_rollback_and_the_upgrade(network, packages, connection, stream, side):
    for package in packages.previous, packages.current:
        change_release(network[side], package)
        assert_open(*connection)
        assert_streams(*stream)


def test_upgrade_keeps_the_previous_release_while_a_new_default_could_refuse_calls(network, packages, connection):
    machine = network["server"]
    change_release(machine, packages.previous)
    machine.shell("sed -i 's/^source_address/#&/' /etc/starling/starling.toml && starling reload")
    process = machine.shell(MAIN_PID)

    machine.copy(packages.current, "/root/starling.deb")
    output = machine.shell("DEBIAN_FRONTEND=noninteractive apt-get install -y /root/starling.deb 2>&1")
    assert 'source_address = "per-node"' in output and "THE OLD VERSION IS STILL RUNNING" in output
    assert machine.shell(MAIN_PID) == process
    assert_open(*connection)

    machine.shell("sed -i 's/^#source_address/source_address/' /etc/starling/starling.toml && dpkg-reconfigure starling")
    assert machine.shell(MAIN_PID) != process
    assert_open(*connection)


def test_upgrade_is_refused_while_an_old_agent_runs(network, packages, listener, starling):
    machine = network.add("laggard")
    install(machine, packages.refused)
    issue(starling, network, machine.name, ["late"])
    copy_identity(machine, network, machine.name)
    # It has no seeds yet, because an agent that the members refuse never becomes active.
    machine.shell("systemctl start starling")
    machine.copy(packages.archive, "/root/starling.tar.gz")
    files = "sha256sum /usr/bin/starling /usr/lib/systemd/system/starling*.service && dpkg-query --show starling"
    before = machine.shell(files)
    process = machine.shell(MAIN_PID)

    assert "0.5.0 first" in machine.shell("cd /root && tar xf starling.tar.gz && ! starling-*/install.sh 2>&1")
    assert machine.shell(MAIN_PID) == process

    # After a refusal, dpkg runs the postinst of 0.4.0, which restarts its agent.
    with pytest.raises(CommandFailed, match=r"0\.5\.0 first"):
        install(machine, packages.current)
    assert machine.shell(files) == before
    assert '"0.4.0"' in until("the old agent responds", lambda: agent_status(machine), CommandFailed)

    machine.shell("systemctl stop starling")
    configure(machine, network, "")
    install(machine, packages.current)
    until("the host is a member", lambda: machine.shell("starling endpoints db | grep -w ready"), CommandFailed)


def test_upgrade_is_refused_while_an_old_member_is_up(network, packages, starling):
    """Otherwise the next reboot would start the new program, and cut the host off from that member."""
    host = network.add("early")
    laggard = network.add("behind")
    for machine, package in (host, packages.previous), (laggard, packages.refused):
        install(machine, package)
        issue(starling, network, machine.name, ["late"])
        copy_identity(machine, network, machine.name)
    # The two form a mesh of their own, since the other machines would refuse the laggard.
    laggard.write("/etc/starling/starling.toml", f'[mesh]\nseeds = ["{host.address}:7947"]\n')
    for machine in host, laggard:
        machine.shell("systemctl start starling")
    until("the laggard is a member", lambda: host.shell("starling members -o wide | grep -F 0.4.0"), CommandFailed)
    program = host.shell("sha256sum /usr/bin/starling")

    with pytest.raises(CommandFailed, match=r"NOT UPGRADED: behind runs 0\.4\.0, and this release"):
        install(host, packages.current)
    assert host.shell("sha256sum /usr/bin/starling") == program

    laggard.shell("systemctl stop starling")
    until("the laggard is not up", lambda: host.shell("starling members behind | grep -wE 'left|down'"), CommandFailed)
    change_release(host, packages.current)
