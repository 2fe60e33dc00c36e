"""docs/guides/production.md as it is written, through a real sshd and under load, and the later life of its hosts."""

import json
import re
import textwrap
from dataclasses import dataclass

import pytest
from first_mesh import USER, pattern
from installation import install
from testnet import ROOT, until
from testnet.machines import Machine

GUIDE = ROOT / "docs/guides/production.md"
BLOCK = re.compile(r"(?ms)^ *```(\w+)\n(.*?)^ *```$")
CA = "--dir starling-ca"
# A container may not write to the audit log.
NO_AUDIT = "sudo: unable to send audit message: Operation not permitted\n"

SERVER = """
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_response(200); self.send_header("content-length", "0"); self.end_headers()
    do_POST = do_GET
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer((sys.argv[1], 8080), Handler).serve_forever()
"""
# GETs on new connections, and POSTs on one that must stay open. Writes a line for each result.
LOAD = """
import http.client, time
def status(connection, method, body):
    try:
        connection.request(method, "/", body)
        response = connection.getresponse()
        response.read()
        return response.status
    except Exception as error:
        return repr(error)
kept = http.client.HTTPConnection("orders.mesh", timeout=30)
with open("/run/results", "w", buffering=1) as results:
    while True:
        print(status(http.client.HTTPConnection("orders.mesh", timeout=30), "GET", None), status(kept, "POST", "x"), sep="\\n", file=results)
        time.sleep(0.05)
"""


@dataclass
class Site:
    laptop: Machine
    hosts: dict[str, Machine]
    # The variables that the guide has exported so far.
    exports: str = ""

    def run(self, commands, code=0):
        """Output of commands that the user runs on the laptop."""
        script = f"exec 2>&1; set -e -o pipefail; {self.exports}{commands}"
        result = self.laptop.attempt("runuser", "--login", USER, "--shell=/bin/bash", "--command", script)
        output = result.stdout.replace(NO_AUDIT, "")

        print(f"$ {commands}\n{output}")
        assert result.returncode == code, output
        return output


def start_program(machine, name, script, *arguments):
    machine.write(f"/srv/{name}.py", script)
    machine.run("systemd-run", f"--unit={name}", "python3", f"/srv/{name}.py", *arguments)


def status(machine, url="http://orders.mesh/"):
    return machine.shell(f"curl --silent --max-time 5 --output /dev/null --write-out '%{{http_code}}' {url}", check=False)


@pytest.fixture(scope="module")
def site(network, packages):
    """The mesh at the start of the guide."""
    laptop, *hosts = (network.add(name, programs=["openssh-server"]) for name in ["laptop", *"abcd"])
    site = Site(laptop, {host.name: host for host in hosts})
    for machine in [laptop, *hosts]:
        machine.shell(f"useradd --create-home --shell /bin/bash {USER}")
        install(machine, packages.current)

    key = site.run("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519 && cat ~/.ssh/id_ed25519.pub")
    names = "".join(f"Host {host.name}\n  HostName {host.address}\n" for host in hosts)
    options = "Host *\n  StrictHostKeyChecking accept-new\n  LogLevel ERROR\n"
    # These settings suit a terminal, and would break a tunnel.
    interactive = f"Host interactive\n  HostName {hosts[0].address}\n  RequestTTY force\n  RemoteCommand tmux\n"
    laptop.write(f"/home/{USER}/.ssh/config", names + interactive + options)
    for host in hosts:
        host.write("/etc/ssh/authorized_keys", key)
        host.write("/etc/ssh/sshd_config.d/keys.conf", "AuthorizedKeysFile /etc/ssh/authorized_keys\n")
        host.shell(f"echo '{USER} ALL=NOPASSWD: ALL' >/etc/sudoers.d/{USER} && systemctl restart ssh")

    a, b, c, d = hosts
    token = a.shell("starling init -o name")
    for host, service, address in [(b, "orders", "127.0.0.1"), (c, "web", "127.0.0.1"), (d, "orders", "0.0.0.0")]:
        start_program(host, service, SERVER, address)
        host.shell(f"echo {token} | starling join - --start && starling register {service} --address 127.0.0.1:8080 --port 80")
    until("both instances serve", lambda: c.shell("starling endpoints orders", check=False).count(" ready ") == 2 and status(c) == "200")
    return site


@pytest.fixture(scope="module")
def production(site):
    """The mesh after the guide, and the results of the requests during it."""
    client = site.hosts["c"]
    start_program(client, "load", LOAD)
    until("the load runs", lambda: client.shell("cat /run/results", check=False))

    blocks = [(kind, textwrap.dedent(text)) for kind, text in BLOCK.findall(GUIDE.read_text())]
    for (kind, text), (next_kind, next_text) in zip(blocks, [*blocks[1:], ("", "")], strict=True):
        shown = next_text if next_kind == "text" else ""
        if kind == "yaml":
            site.run(f"mkdir policies; cat >policies/orders.yaml <<'END'\n{text}END")
        elif text.startswith("export "):
            site.exports += text
        elif kind == "sh":
            printed = site.run(text, code=int("\nfailed " in shown))
            for line in shown.splitlines():
                assert re.search(pattern(line), printed), f"the output lacks: {line}"

    # The enroller of step 5 is enough.
    site.hosts["a"].shell("systemctl stop starling")
    assert "issuer b" in re.sub(" +", " ", site.run("starling --admin ssh://c identity --renew"))
    site.hosts["a"].shell("systemctl start starling")

    return client.shell("systemctl stop load && cat /run/results").splitlines()


def test_guide_fails_no_allowed_request_and_blocks_all_others(site, production):
    a, _, c, d = site.hosts.values()

    assert len(production) > 100
    assert set(production) == {"200"}
    assert [status(a), status(d), status(c, f"http://{d.address}:8080/")] == ["403", "403", "000"]
    assert not a.shell("find / -xdev -name admin.key -o -name ca.key -o -name ci.key")


def test_steps_can_be_repeated(site, production):
    site.run(f"starling --admin ssh://b ca enroller --service '*/*' {CA}")
    joined = site.run(f"starling token create --name c --service web {CA} | ssh c sudo starling join - --start -o json")

    assert not json.loads(joined)["changed"]
    assert "unchanged" in site.run("starling apply -f - --source git --prune --key ci.key <policies/orders.yaml")
    assert "--key" in site.run("starling check --production", code=1)
    site.run("starling check --wait --production --key starling-ca/admin.key")


def test_command_logs_in_once_whatever_the_settings_for_terminals(site, production):
    def logins():
        return site.hosts["a"].shell("journalctl --sync; journalctl --unit ssh").count("Accepted publickey")

    before = logins()
    site.run("starling --admin ssh://interactive plan -f policies --key starling-ca/admin.key")
    assert logins() == before + 1


def test_each_obstacle_has_its_message_and_exit_code(site, production):
    a = site.hosts["a"]
    a.shell("useradd --create-home guest && useradd --create-home --shell /bin/bash noisy")
    a.write("/home/noisy/.bashrc", "echo Welcome to host a\n")
    a.write("/etc/sudoers.d/noisy", "noisy ALL=NOPASSWD: /usr/bin/starling k8s relay --admin /run/starling/admin.sock\n")

    for address, code, message in [
        ("guest@a", 5, "may not open /run/starling/admin.sock on a"),
        ("noisy@a", 1, "startup files must print nothing"),
        ("missing@a", 3, "ssh cannot log in to a"),
        ("a/tmp/;touch injected;", 3, "no agent answers at /tmp/;touch injected; on a"),
        ("-oProxyCommand=id", 2, "is no host name"),
    ]:
        assert message in site.run(f"starling --admin 'ssh://{address}' status", code=code)
    assert not a.shell("find /home -name injected")

    # That one rule of sudoers is enough.
    a.shell("rm /home/noisy/.bashrc")
    site.run("starling --admin ssh://noisy@a status")
    assert "ssh HOST sudo starling" in site.run("starling capture status", code=2)


def test_narrower_token_takes_no_running_service_away(site, production):
    refused = site.run(f"starling token create --name b --service web {CA} | ssh b sudo starling join - --start", code=1)

    assert "this host runs orders" in refused
    assert site.hosts["b"].shell("starling identity -o json").count("ns/*/svc/*") == 1


def test_calls_work_after_the_address_range_is_purged_or_changed(site, production):
    c = site.hosts["c"]

    def address():
        return c.shell("getent hosts orders.mesh", check=False) if status(c) == "200" else ""

    c.shell("rm -r /etc/starling/conf.d && systemctl restart starling")
    until("the copy has kept the range", lambda: address().startswith("240.77."))

    for prefix in ("127.77.", "240.78."):
        c.write("/etc/starling/starling.toml", f"dns.vip_range = '{prefix}0.0/16'\n")
        c.shell("systemctl restart starling")
        until("the rules have followed", lambda prefix=prefix: f"{prefix}0.0/16" in c.shell("nft list ruleset") and address().startswith(prefix))


def test_flushed_rules_return_after_a_dhcp_client_has_rewritten_resolv_conf(site, production, network):
    d = site.hosts["d"]
    d.shell(f"echo nameserver {network.switch.address} >/etc/resolv.conf && nft flush ruleset")

    until("the rules are back", lambda: "redirect" in d.shell("nft list ruleset"))


def test_repeated_join_fails_on_a_revoked_host(site, production):
    d = site.hosts["d"]
    token = site.run(f"starling token create --name d --service orders {CA}").strip()
    site.run(f"starling revoke d {CA}")
    until("d is refused", lambda: "with a new token" in d.shell("starling check", check=False))

    assert "has shut this host out" in site.run(f"echo {token} | ssh d sudo starling join - --start", code=5)
