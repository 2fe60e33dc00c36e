"""Hosts with an engine, a connector and an agent, as the package's units run them."""

import json
import shutil

import pytest
from engines import install_engines
from mesh import STARLING
from testnet import CommandFailed, until

# The privileges of the package's units.
AGENT = ["--reuid=nobody", "--regid=nogroup", "--clear-groups", "--inh-caps=+net_bind_service", "--ambient-caps=+net_bind_service"]
CONNECTOR = ["--regid=nogroup", "--clear-groups", "--bounding-set=-all,+sys_ptrace,+sys_admin,+net_bind_service,+net_raw,+net_admin"]


def engine_path():
    if not shutil.which("micromamba"):
        pytest.skip("installing Docker Compose needs micromamba")
    return install_engines()


def start_connector(host):
    host.start("connector", "setpriv", *CONNECTOR, "starling", "containers", "--user", "nobody")


def start_agent(host):
    host.start("agent", "setpriv", *AGENT, "starling", "agent")
    until(f"the agent of {host.name} responds", lambda: host.run("starling", "status"), CommandFailed)


def add_host(mesh, name, engine_type, search_path, services=("shop/*",), binary=STARLING):
    host = mesh.add(name, services, binary=binary)
    host.run("starling", "capture", "uninstall")
    host.write("/etc/starling/conf.d/range.toml", 'dns.vip_range = "240.77.0.0/16"')
    host.run("install", "-d", "-o", "nobody", "/var/lib/starling", "/run/starling")
    host.run("chown", "-R", "nobody", "/etc/starling/identity")
    host.run("starling", "capture", "install")

    engine = engine_type(host, search_path)
    start_connector(host)
    start_agent(host)
    return engine


def shut_down(engine):
    """Stops everything in the order of the units, and loses what a reboot loses."""
    engine.stop()
    engine.host.stop("agent")
    engine.host.stop("connector")
    engine.host.run("sh", "-c", "nft flush ruleset; rm -r /run/starling-containers")


def boot(engine):
    engine.host.run("starling", "capture", "install")
    start_connector(engine.host)
    start_agent(engine.host)
    engine.start()
    engine.start_restartable()


def instances(host, service):
    try:
        return {one["instance"]: one["state"] for one in json.loads(host.run("starling", "endpoints", service, "-o", "json"))}
    except CommandFailed as error:
        assert "no node offers" in str(error)
        return {}
