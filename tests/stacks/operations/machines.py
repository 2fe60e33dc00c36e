"""Commands that set up the hosts, as users do: with `starling init`, tokens and `starling join --start`."""

import json
import shlex

from container_hosts import AGENT, CONNECTOR
from engines import CONTAINERD_CONFIG, DOCKER_CONFIG, IMAGE

from . import links, programs
from .administration import ROLES, AddKey, export
from .files import BackUp
from .model import CLIENTS, DATABASE_HOSTS, GATEWAYS, HOSTS, ORDERS_HOSTS, ORDERS_NAMES, PARTNER, SPARE_SERVICES, Instance


def token_file(host, number):
    return f"token-{host}-{number}"


def create_token(shell, model, via, host, spares, number=None):
    """Returns the token's file. By default, it follows the tokens that the model has for the host."""
    services = {CLIENTS[host]} | {instance.service for instance in model.instances if instance.host == host} | spares
    if host in ORDERS_HOSTS:
        services |= set(ORDERS_NAMES)
    if host in DATABASE_HOSTS:
        services.add("db")
    if model.profile == "links" and host in GATEWAYS:
        services.add("'*-at-west/*'")

    file = token_file(host, len(model.hosts[host].tokens) if number is None else number)
    options = " ".join(f"--service {service}" for service in sorted(services))
    shell.run(via, f"starling token create --name {host} {options} --uses 50 --ttl 30d --dir ca >{file}")
    return file


def write_file(shell, host, path, text):
    shell.run(host, f"echo {shlex.quote(text)} | install -D -m 644 /dev/stdin {path}")


def start_docker(shell, host):
    # Without `dns`, Docker would replace the host's resolver on loopback with public ones.
    write_file(shell, host, "/etc/docker/daemon.json", json.dumps(DOCKER_CONFIG | {"dns": [shell.testbed.switch.address]}))
    write_file(shell, host, "/etc/containerd/config.toml", CONTAINERD_CONFIG)
    programs.write_unit(shell, host, "containerd", "containerd", f"test -e {DOCKER_CONFIG['containerd']}")
    programs.write_unit(shell, host, "docker", "dockerd", "docker info")
    programs.write_unit(shell, host, "starling-containers", f"setpriv {' '.join(CONNECTOR)} starling containers --user nobody", "true")

    shell.run(host, "systemctl start containerd && systemctl start starling-containers && systemctl start docker")
    shell.run(host, f"mkdir /etc/compose && docker import image.tar {IMAGE}")


def install_agent(shell, host, configuration_lines):
    write_file(shell, host, "/etc/starling/starling.toml", "\n".join(["node.shards = 2", *configuration_lines]))
    agent = f"env SUPERVISE_AGENT=true setpriv {' '.join(AGENT)} /usr/bin/python3 /run/shared/service_manager.py starling agent"
    programs.write_unit(shell, host, "starling", agent, "starling status")


def provision(shell, model, host, join_command):
    """Boots a new machine, lets it join, and starts the programs that the model has for it."""
    shell.create(host, model.hosts[host].address_number)
    client = Instance(CLIENTS[host], host)
    fixed = [client, *(instance for instance in model.instances_of("web") if instance.host == host)]

    lines = []
    if not model.has_engine(host):
        lines += [line for instance in fixed for line in programs.configuration(instance)]
    if model.has_configured_database(host):
        lines += programs.configuration(Instance("db", host))
    install_agent(shell, host, lines)
    shell.run(host, join_command)

    if model.has_engine(host):
        start_docker(shell, host)
    for instance in fixed:
        if model.has_engine(host):
            programs.compose_up(shell, instance)
        else:
            programs.start_unit(shell, instance, *["--calls-linked-mesh"] * (model.profile == "links" and instance == client))
    if host in model.database_hosts():
        programs.start_database(shell, model, host)
    for instance in model.orders(host):
        programs.add(shell, model, instance)


def create_linked_mesh(shell, model):
    instances = [Instance(service, PARTNER) for service in links.EXPORTS]
    shell.create(PARTNER, links.PARTNER_ADDRESS_NUMBER)
    install_agent(shell, PARTNER, [f"mesh.link_port = {links.LINK_PORT}", *(line for instance in instances for line in programs.configuration(instance))])
    shell.run(PARTNER, f"starling init --dir {links.PARTNER_CA}")
    for instance in instances:
        programs.start_unit(shell, instance)

    links.apply_exports(shell, model.linked_callers)
    links.apply_imports(shell, "a")


def create_mesh(shell, model):
    provision(shell, model, "a", "starling init --dir ca")
    for host in HOSTS[1:]:
        token = create_token(shell, model, "a", host, SPARE_SERVICES, number=0)
        provision(shell, model, host, f"starling join - --start <{token}")

    if model.profile == "links":
        create_linked_mesh(shell, model)

    # With these, the first step can already remove a key, sign offline or restore a backup.
    for key in ROLES:
        AddKey("a", key).run(shell, model)
    export(shell, "a")
    BackUp().run(shell, model)
