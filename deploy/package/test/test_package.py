"""The package on fresh Debian machines with systemd, from installation to removal."""

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from installation import change_release, install, issue, join, start
from testnet import until
from testnet.machines import Machine, MachineNetwork

pytestmark = pytest.mark.sequential

# Services of each machine, with the ports of their programs.
SERVICES = {"a": {"web": 8001}, "b": {"orders": 8001}, "c": {"orders": 8001, "stock": 8002}, "d": {"client": 8001}}
SITE = "10.98.0.254"
# Port of a program on all addresses, which the configuration shuts.
SHUT = 8009

# Seconds until calls succeed and rules are back.
RECOVERY_TIMEOUT = 30
# Highest accepted result of `systemd-analyze security`.
MAX_EXPOSURE = 2.0

# 20 requests a second until stdin ends, half of them for a service with a single instance. Prints their number, and the failed ones.
LOAD = """
import itertools, json, sys, threading, time, urllib.request
failed, count, threads, ended = [], 0, [], threading.Event()
def request(service):
    start = time.time()
    try:
        assert urllib.request.urlopen(f"http://{service}.mesh/", timeout=10).read()
    except Exception as error:
        reason = getattr(error, "headers", {}).get("starling-error")
        failed.append(f"{service} after {time.time() - start:.1f} s: {error!r} {reason}")
services = itertools.cycle(["orders", "stock"])
threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
while not ended.wait(0.05):
    threads.append(threading.Thread(target=request, args=[next(services)])); threads[-1].start()
for thread in threads: thread.join()
print(json.dumps([len(threads), failed]))
"""

# All files but those that are no part of a package, and what else an installation may leave.
STATE = """
unrelated='/(proc|sys|run|tmp|root|var/(cache|log|tmp)|var/lib/(dpkg|apt|systemd/catalog)|etc/(passwd|group|shadow|gshadow|subuid|subgid)-)(/|$)'
find / -xdev | grep --invert-match --extended-regexp "^$unrelated" | sort
find /run /var/log -name '*starling*'
cat /etc/resolv.conf /etc/passwd /etc/group
nft list ruleset
"""


def configuration(name: str) -> str:
    """The services, an ingress on a privileged port and an access log."""
    text = '[log]\naccess = "/var/log/starling/access.log"\n'
    for service, port in SERVICES[name].items():
        text += f'[[service]]\nname = "{service}"\naddress = "127.0.0.1:{port}"\nport = 80\n'
    return text + f'[[ingress]]\naddress = "0.0.0.0:443"\nservice = "orders"\n[capture]\nshut = [{SHUT}]\n'


def prepare(machine: Machine) -> None:
    """Starts the programs that a host has before Starling."""
    for service, port in {**SERVICES[machine.name], "plain": SHUT}.items():
        bind = "0.0.0.0" if port == SHUT else "127.0.0.1"
        command = f"python3 -m http.server {port} --bind {bind} --directory /srv/{service}"
        machine.write(f"/etc/systemd/system/{service}.service", f"[Service]\nExecStart={command}\n[Install]\nWantedBy=multi-user.target\n")
        machine.shell(f"mkdir -p /srv/{service} && echo {service} on {machine.name} >/srv/{service}/index.html && systemctl --quiet enable --now {service}")


def configure(machine: Machine, network: MachineNetwork, starling: Path) -> None:
    join(starling, machine, network, SERVICES[machine.name], configuration(machine.name))


def get(machine: Machine, url: str) -> str:
    """Body of a response; empty if there is none."""
    return machine.shell(f"curl --silent --fail --max-time 3 {url}", check=False)


def calls(machine: Machine, *services: str) -> None:
    """Waits until the machine's programs reach services by name."""

    def reached(service: str) -> bool:
        return get(machine, f"http://{service}.mesh/").startswith(f"{service} on ")

    for service in services:
        until(f"{machine.name} reaches {service}", partial(reached, service), timeout=RECOVERY_TIMEOUT)


def shut(machine: Machine, other: Machine) -> bool:
    """Whether the program on all addresses is closed to another machine, and open to its own."""
    url = f"http://{machine.address}:{SHUT}/"
    return get(machine, url).startswith("plain on ") and not get(other, url)


def no_failed_unit(machine: Machine) -> None:
    """A failed unit is a fault of the package."""
    failed = machine.shell("systemctl list-units --failed --plain --no-legend")
    assert not failed, f"{machine.name}: {failed}"


def same_state(machine: Machine, before: str) -> None:
    """After a purge, everything is as it was."""
    changed = set(before.splitlines()) ^ set(machine.shell(STATE).splitlines())
    assert not changed, f"left on {machine.name}, or lost: {sorted(changed)}"


@contextmanager
def load(machine: Machine) -> Iterator[None]:
    """Requests while the block runs, none of which may fail."""
    client = machine.spawn("python3", "-c", LOAD)
    try:
        yield
    finally:
        output, _ = client.communicate(timeout=60)
    count, failed = json.loads(output)
    assert count and not failed, f"{len(failed)} of {count} requests from {machine.name} failed: {failed[:3]}"


def on_all(machines: list[Machine], work: Callable[[Machine], object]) -> None:
    """Does the same on all machines at once."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(work, machines))


@pytest.fixture(scope="module", autouse=True)
def original_state(network):
    """Boots the machines, and returns the state of each before Starling."""
    machines = [network.add(name) for name in SERVICES]
    on_all(machines, prepare)
    return {machine: machine.shell(STATE) for machine in machines}


@pytest.fixture(scope="module")
def a(network):
    return network["a"]


@pytest.fixture(scope="module")
def b(network):
    return network["b"]


@pytest.fixture(scope="module")
def c(network):
    return network["c"]


@pytest.fixture(scope="module")
def d(network):
    return network["d"]


def test_installation_without_an_identity_leaves_hardened_units_and_none_failed(a, b, c, packages):
    on_all([a, b, c], lambda machine: install(machine, packages.older))
    on_all([a, b, c], no_failed_unit)
    exposure = a.shell("systemd-analyze security starling.service").splitlines()[-1]
    assert float(exposure.split(":")[1].split()[0]) < MAX_EXPOSURE, exposure
    shown = a.shell("systemctl show --property=MemoryMax,OOMScoreAdjust starling.service")
    limits = dict(line.split("=") for line in shown.splitlines())
    assert limits["MemoryMax"] != "infinity" and limits["OOMScoreAdjust"] == "-500", limits


def test_ordinary_user_runs_the_demo(a):
    a.shell("cd / && setpriv --reuid nobody --regid nogroup --clear-groups starling demo", timeout=300)


def test_started_hosts_call_by_name_and_serve_port_443(a, b, c, network, starling):
    on_all([a, b, c], lambda machine: configure(machine, network, starling))
    on_all([a, b, c], lambda machine: calls(machine, "web", "orders", "stock"))
    assert get(a, "http://10.98.0.2:443/").startswith("orders on ")


def test_rules_outlast_the_nftables_service(a, b):
    """nftables.service flushes all rules on each of these, and the redirect comes back."""
    for action in ("start", "reload", "restart", "stop"):
        a.shell(f"systemctl {action} nftables")
        calls(a, "orders")
    until("the port of a is shut", lambda: shut(a, b))


def test_flushed_rules_return_unless_capture_was_uninstalled(a, b):
    a.shell("nft flush ruleset")
    until("the port of a is shut again", lambda: shut(a, b), timeout=RECOVERY_TIMEOUT)
    calls(a, "orders")
    a.shell("starling capture uninstall")
    until("an uninstallation is final", lambda: "no longer find services" in a.shell("journalctl --unit starling --since -1min"), timeout=60)
    assert not get(a, "http://orders.mesh/")
    a.shell("systemctl reload starling-capture")


def test_host_serves_after_a_reboot_with_a_late_network(a, b, network):
    network.reboot(b)
    calls(b, "web", "orders")
    until("b serves again", lambda: get(a, "http://10.98.0.2:443/"))
    no_failed_unit(b)
    assert shut(b, a)
    assert "network-pre.target" in b.shell("systemctl show --property=Before starling-shut.service")


def test_reload_opens_a_port(a, b):
    b.shell("sed -i '/^shut = /d' /etc/starling/starling.toml && systemctl reload starling")
    until("the port of b is open", lambda: get(a, f"http://{b.address}:{SHUT}/"))


def test_reload_adds_a_service(a, b, network, starling):
    """The README's steps: a renewed identity, which root copied without regard to the owner, and a changed configuration."""
    issue(starling, network, a.name, [*SERVICES[a.name], "news"])
    a.copy(network.directory / f"identity-{a.name}", "/root/renewed")
    port = next(iter(SERVICES[a.name].values()))
    a.shell(f'printf \'[[service]]\nname = "news"\naddress = "127.0.0.1:{port}"\nport = 80\n\' >>/etc/starling/starling.toml')
    a.shell("cp /root/renewed/* /etc/starling/identity/ && systemctl reload starling")
    until("b reaches the new service", lambda: get(b, "http://news.mesh/"))


def test_identity_may_be_behind_a_link(a, c):
    """Another `identity.dir`, as docs/reference/installation.md describes it. Root has copied the files there."""
    c.shell("mkdir /srv/identity && cp /root/identity/* /srv/identity && chmod 600 /srv/identity/*.key /srv/identity/group.keys")
    c.shell("rm -r /etc/starling/identity && ln -s /srv/identity /etc/starling/identity && systemctl restart starling")
    calls(a, "stock")


def test_access_log_continues_after_rotation(a):
    assert a.shell("cat /var/log/starling/access.log")
    a.shell("logrotate --force /etc/logrotate.d/starling && test -s /var/log/starling/access.log.1")

    def continues() -> str:
        get(a, "http://orders.mesh/")
        return a.shell("cat /var/log/starling/access.log", check=False)

    until("the access log continues", continues)


def test_rolling_upgrade_and_rollback_fail_no_request(a, b, c, packages):
    # The lines that the upgrade from the previous release asks for.
    for machine in a, b, c:
        machine.write("/etc/starling/conf.d/upgrade.toml", '[defaults]\nsource_address = "per-node"\n')
        machine.shell(f"sed -i '/^\\[\\[ingress/a source = \"{next(iter(SERVICES[machine.name]))}\"' /etc/starling/starling.toml")
        machine.shell("systemctl reload starling-shut && systemctl reload starling")

    steps = [(install, packages.current), (change_release, packages.previous), (change_release, packages.current)]

    with load(a):
        for change, package in steps:
            for machine in (b, c, a):
                change(machine, package)
                machine.shell("starling check --wait --timeout 30s")


def test_systemd_resolved_resolves_mesh_names_and_others(d, network, packages, starling, original_state):
    """A host whose programs ask systemd-resolved, which knows its DNS server by the link."""
    d.shell("systemctl --quiet enable --now systemd-resolved && ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf")
    d.shell(f"resolvectl dns eth0 {SITE}")
    assert SITE in d.shell("getent ahostsv4 other.example")
    original_state[d] = d.shell(STATE)

    install(d, packages.current)
    configure(d, network, starling)
    calls(d, "orders")
    assert SITE in d.shell("getent ahostsv4 another.example")


def test_host_returns_after_removal_and_installation(b, packages):
    b.shell('apt-get remove -y starling && test -z "$(nft list ruleset)$(grep 127.77 /etc/resolv.conf)"')
    install(b, packages.current)
    calls(b, "orders")


def test_purge_leaves_nothing(b, d, original_state):
    d.shell("mount --bind /var/lib/starling /var/lib/starling")
    for machine in (b, d):
        machine.shell("apt-get purge -y starling")
    d.shell("umount /var/lib/starling && rmdir /var/lib/starling")

    for machine in (b, d):
        same_state(machine, original_state[machine])


def test_enroller_renews_certificates(a, c, network):
    """Its unit allows the agent to write the certificates that it renews."""
    a.copy(network.directory / "ca", "/root/ca")
    a.shell(f"starling ca enroller --dir /root/ca --name {a.name} --service '*/*' --out /etc/starling/identity")
    a.shell("starling identity --renew")
    assert json.loads(a.shell("starling identity -o json"))["issuer"] == a.name

    until("c renews its certificate behind the link", lambda: c.shell("starling identity --renew", check=False))
    assert "problem" not in json.loads(c.shell("starling identity -o json"))


def test_archive_installs_joins_and_leaves_nothing(a, b, network, packages, original_state):
    """The same files without dpkg, and an identity from a token."""
    b.copy(packages.archive, "/root/starling.tar.gz")
    b.shell("cd /root && tar xf starling.tar.gz && starling-*/install.sh")
    services = " ".join(f"--service {service}" for service in SERVICES[b.name])
    token = a.shell(f"starling token create --dir /root/ca --name {b.name} {services}")
    b.shell(f"starling join {token}")
    start(b, network, configuration(b.name))
    calls(b, "orders")
    b.shell("/usr/share/starling/uninstall.sh --purge")
    same_state(b, original_state[b])
