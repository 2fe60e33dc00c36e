"""Commands that start and stop the test's applications, as units or as containers."""

import json
import shlex

from engines import IMAGE

from .model import BROKEN_VERSION, CLIENTS, ORDERS_NAMES, Instance

# The agent identifies a calling service by its user. Debian has these.
USERS = {"shop": "www-data", "batch": "backup", "web": "list"}
SERVING_USER = "news"
PORTS = {"shop": 7000, "batch": 7000, "web": 7100, "db": 5432, "orders": 8000, "sales": 8100, "stock": 8200, "ledger": 5432}
# The image has only BusyBox, so containers use the host's Python.
PYTHON_MOUNTS = [f"{path}:{path}:ro" for path in ("/usr", "/lib", "/lib64")]


def unit_name(instance):
    return f"{instance.service}-{instance.version}" if instance.version else instance.service


def port(instance):
    return PORTS[instance.service] + int(instance.version or 0)


def command(instance, database_name):
    words = f"/usr/bin/python3 /run/shared/program.py {instance.service} --host {instance.host} --port {port(instance)}".split()
    if instance.version:
        words += ["--version", instance.version]
    if instance.version == BROKEN_VERSION:
        words.append("--is-broken")
    if instance.service in CLIENTS.values():
        words += ["--database", database_name]
        if instance.host == "a":
            words.append("--polls")
    return words


def write_unit(shell, host, name, run, is_ready):
    text = f'run="{run}" is_ready="{is_ready}"'
    shell.run(host, f"echo {shlex.quote(text)} >/etc/units/{name}")


def start_unit(shell, instance, *options):
    user = USERS.get(instance.service, SERVING_USER)
    run = f"setpriv --reuid={user} --regid={user} --clear-groups {shlex.join([*command(instance, 'db.mesh'), *options])}"
    write_unit(shell, instance.host, unit_name(instance), run, f"nc -z 127.0.0.1 {port(instance)}")
    shell.run(instance.host, f"systemctl start {unit_name(instance)}")


def configuration(instance):
    """The `[[service]]` of a program that has no releases."""
    lines = ["[[service]]", f'name = "{instance.service}"', f'address = "127.0.0.1:{port(instance)}"']
    if instance.service in ("db", "ledger"):
        return [*lines, 'protocol = "tcp"']
    # Some clients are containers with a volume. The previous release knows this label, but not the key `replicated`.
    return [*lines, 'labels = { "starling.mesh/replicated" = "true" }', "port = 80", f'user = "{USERS.get(instance.service, SERVING_USER)}"']


def register(shell, instance):
    options = f"--address 127.0.0.1:{port(instance)} --port 80 --label version={instance.version}"
    shell.run(instance.host, f"starling register {instance.service} --instance {instance.host}-{instance.version} {options}")


def database_protocol(shell) -> str:
    return (shell.testbed.directory / "database-protocol").read_text()


def register_database(shell, host):
    shell.run(host, f"starling register db --address 127.0.0.1:{PORTS['db']} --protocol {database_protocol(shell)}")


def local_endpoints(shell, host, service):
    endpoints = json.loads(shell.query(host, f"starling endpoints {service} -o json").stdout or "[]")
    return [endpoint for endpoint in endpoints if endpoint["node"] == host]


def register_again(shell, model, host):
    """What a deployment tool does after a host has lost its registrations, or has got old ones back."""
    if model.has_engine(host):
        return
    for instance in model.orders(host):
        register(shell, instance)

    wanted = {(instance.service, f"{host}-{instance.version}") for instance in model.orders(host)}
    for service in ORDERS_NAMES:
        for endpoint in local_endpoints(shell, host, service):
            if (service, endpoint["instance"]) not in wanted:
                shell.run(host, f"starling deregister {service} --instance {endpoint['instance']}")

    if host not in model.database_hosts():
        if local_endpoints(shell, host, "db"):
            shell.run(host, "starling deregister db")
    elif not model.has_configured_database(host):
        register_database(shell, host)


def compose(instance):
    return f"docker-compose --project-name default --file /etc/compose/{unit_name(instance)}.json"


def compose_service(shell, instance: Instance, warm_up: int = 0, binds_early: bool = False) -> dict:
    labels = {"starling.enable": "true", "starling.private": "false", "starling.service": instance.service, "starling.port": f"80:{port(instance)}"}
    service = {
        "image": IMAGE,
        # Containers call the database by its Compose name.
        "command": command(instance, "db"),
        "volumes": [*PYTHON_MOUNTS, "/run/shared:/run/shared"],
        "labels": labels,
        "restart": "always",
        "stop_grace_period": "30s",
    }

    if instance.version:
        labels["starling.version"] = instance.version
    if instance.service == "db":
        labels.update({"starling.port": str(port(instance)), "starling.protocol": database_protocol(shell)})
    else:
        # The shared directory counts as a volume.
        labels["starling.replicated"] = "true"
        service["depends_on"] = ["db"]
    if warm_up:
        service["command"] += ["--warm-up", str(warm_up), *["--binds-early"] * binds_early]
        service["healthcheck"] = {"test": f"wget -q -O - http://127.0.0.1:{port(instance)}/", "interval": "3s", "start_period": "1m"}
    return service


def compose_up(shell, instance, warm_up=0, binds_early=False):
    services = {"db": compose_service(shell, Instance("db", instance.host)), unit_name(instance): compose_service(shell, instance, warm_up, binds_early)}
    text = json.dumps({"services": services})
    shell.run(instance.host, f"echo {shlex.quote(text)} >/etc/compose/{unit_name(instance)}.json")
    shell.run(instance.host, f"{compose(instance)} up --detach --force-recreate --no-deps {unit_name(instance)}")


def start_dependencies(shell, instance: Instance) -> None:
    """Omits `--no-deps`, so that `depends_on` starts a database."""
    host = instance.host
    shell.run(host, f"{compose(instance)} up --detach {unit_name(instance)} && cp /etc/compose/{unit_name(instance)}.json /etc/compose/db.json")


def wait_until_ready(shell, host, instance):
    is_ready = f'.node == "{instance.host}" and .labels.version == "{instance.version}" and .state == "ready"'
    shell.wait(host, f"starling endpoints {instance.service} -o json | jq -en 'input | any({is_ready})'")


def add(shell, model, instance):
    """Starts an instance of `orders`."""
    if model.has_engine(instance.host):
        compose_up(shell, instance)
        wait_until_ready(shell, instance.host, instance)
    else:
        start_unit(shell, instance)
        register(shell, instance)


def remove(shell, model, instance):
    if model.has_engine(instance.host):
        shell.run(instance.host, f"{compose(instance)} rm --stop --force {unit_name(instance)}")
    else:
        shell.run(instance.host, f"starling deregister {instance.service} --instance {instance.host}-{instance.version}")
        shell.run(instance.host, f"systemctl stop {unit_name(instance)} && rm /etc/units/{unit_name(instance)}")


def start_database(shell, model, host):
    if model.has_engine(host):
        compose_up(shell, Instance("db", host))
        return

    start_unit(shell, Instance("db", host))
    if not model.has_configured_database(host):
        register_database(shell, host)


def control_database(shell, model, host, verb):
    """Stops or starts a copy, and keeps its container or its registration."""
    manager = compose(Instance("db", host)) if model.has_engine(host) else "systemctl"
    shell.run(host, f"{manager} {verb} db")


def remove_database(shell, model, host):
    if model.has_engine(host):
        remove(shell, model, Instance("db", host))
    else:
        shell.run(host, "starling deregister db")
        shell.run(host, "systemctl stop db && rm /etc/units/db")
