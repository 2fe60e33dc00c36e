"""The guide from VMs into Kubernetes, under load and default deny. vm1 has the clients, and vm2 the database."""

import contextlib
import json
import re
from pathlib import Path

import pytest
from cluster import HERE, NODES
from load import RESOURCES
from manifests import account, app, deployment, network_policy, node_program, pod, service
from mesh import wait
from steps import guide, install_chart, log_of
from testnet import ROOT

pytestmark = pytest.mark.sequential

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"))
PATH = [{"name": "PATH", "value": f"{PROGRAMS}:/bin"}]
SETUP = f"""export PATH={PROGRAMS}:/bin; cd /var/lib/db
    initdb --no-sync . && printf 'local all all trust\\nhost all all all trust\\n' >pg_hba.conf
    pg_ctl -D . -o '-h 0.0.0.0 -c fsync=off' -l log start
    psql -c 'create role shop login' -c 'create database shop owner shop'"""
POD_SERVER = f"""echo postgres:x:70:70::/:/bin/sh >/etc/passwd; echo postgres:x:70: >/etc/group
    mkdir -p /var/lib /var/run; chmod 755 / /bin /etc /var /var/*; install -d -o postgres /var/lib/db /var/run/postgresql
    su postgres -c "{SETUP}"; exec sleep 10000"""
# Prints each row that the database has acknowledged. A connection takes several writes, so that some are open during a move.
WRITER = """step=0
    while [ ! -e /var/tmp/stop-writing ]; do
        step=$((step + 1))
        for n in 1 2 3 4 5 6 7 8; do echo "insert into writes values ('$HOSTNAME-$step-$n') returning id;"; sleep 0.2; done |
            PGCONNECT_TIMEOUT=3 psql -qAt -v ON_ERROR_STOP=1 -h db.mesh -U shop shop || :
    done
    echo ended"""
CALLS = ("get=orders.mesh.", "post=orders.mesh.", "once=orders.mesh.")
REGISTER_DB = "starling register db --address 127.0.0.1:5432 --protocol tcp"
PSQL_IN_POD = "kubectl -n shop exec db-0 -- psql"
VMS = ("vm1", "vm2")


def run(mesh, script, machine):
    """Runs a script beside the directory `CA`."""
    script = script.replace("deploy/", f"{ROOT}/deploy/")
    return mesh.run(f"export PATH={PROGRAMS}:$PATH; cd {mesh.files}\n{script}", machine)


def follow(mesh, heading, *machines):
    """Runs the code blocks of a section, each on its machines."""
    for block, names in zip(guide(heading, "kubernetes-migration"), machines, strict=True):
        for name in names.split():
            run(mesh, block, name)


def postgres(namespace):
    probe = {"exec": {"command": ["psql", "-U", "postgres", "-c", "select", "shop"]}, "periodSeconds": 2, "timeoutSeconds": 10}
    server = node_program("sh", "-ec", POD_SERVER, resources=RESOURCES, env=PATH, readinessProbe=probe)
    return pod("db-0", namespace, "", {"app": "db"}, nodeName="node2", **server), service("db", namespace, {"app": "db"}, postgresql=5432)


def nodes_of(mesh, name):
    return sorted(endpoint["node"] for endpoint in mesh.endpoints(name) if endpoint["state"] == "ready")


class Clients:
    """HTTP calls and database writes, from vm1 and from pods."""

    def __init__(self, mesh):
        self.mesh = mesh
        mesh.run(f"setsid /usr/bin/python3 -B {HERE}/app.py call {mesh.rate} {' '.join(CALLS)} >/var/log/calls.log 2>&1 & echo $! >/run/calls.pid")
        mesh.run(f"cat >/run/writer; PATH={PROGRAMS}:$PATH setsid bash /run/writer >/var/log/writes.log 2>&1 &", stdin=WRITER)

        caller = app("call", str(mesh.rate), *CALLS, resources=RESOURCES)
        writer = node_program("sh", "-c", WRITER, resources=RESOURCES, env=PATH)
        for name, spec in (("caller", caller), ("writer", writer)):
            mesh.apply(pod(name, "shop", "", nodeName="node1", restartPolicy="Never", serviceAccountName="front", **spec))
        wait("both callers are ready", lambda: all("ready\n" in output for output in self.calls()))
        self.expect_new_writes()

    def calls(self):
        return [(self.mesh.disks / "vm1/var/log/calls.log").read_text(), log_of(self.mesh, "caller")]

    def writes(self):
        outputs = [(self.mesh.disks / "vm1/var/log/writes.log").read_text(), log_of(self.mesh, "writer")]
        return [set(re.findall(r"\b\w+-\d+-\d$", output, re.MULTILINE)) for output in outputs]

    def expect_new_writes(self):
        before = self.writes()
        wait("both writers make progress", lambda: all(len(now - old) > 8 for now, old in zip(self.writes(), before, strict=True)))

    def expect_no_failed_request(self):
        assert not [line for output in self.calls() for line in re.findall("failed .*", output.split("ready\n")[1])]

    def expect_all_writes(self, psql, machine):
        """A write that had reached the wrong database would be missing."""
        acknowledged = set.union(*self.writes())
        stored = run(self.mesh, f"{psql} -U postgres -Atc 'select id from writes' shop", machine).split()
        assert not acknowledged - set(stored)

    @contextlib.contextmanager
    def undisturbed(self):
        yield
        self.expect_new_writes()
        self.expect_no_failed_request()


@pytest.fixture(scope="module")
def clients(mesh):
    install_chart(mesh, "gateway.enabled=false")
    (mesh.files / "CA").symlink_to("ca")
    for vm in VMS:
        mesh.run(f"setsid /usr/bin/python3 -B {HERE}/app.py serve >/var/log/app.log 2>&1 &", vm)
        mesh.until(guide("Move the HTTP service back", "kubernetes-migration")[0], vm)
    mesh.run("starling register front --address 127.0.0.1:8000 --user root")

    mesh.run("install -d -o postgres /var/lib/db /run/postgresql && runuser -u postgres -- sh -e >/dev/null", "vm2", SETUP)
    run(mesh, f"psql -U shop -c 'create table writes (id text)' && {REGISTER_DB}", "vm2")

    for name in ("orders", "db"):
        spec = {"services": [name], "rules": [{"from": [{"service": "front"}, {"service": "front.shop"}]}]}
        policy = {"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": name}, "spec": spec}
        mesh.run(f"starling apply -f - --dir {mesh.files}/ca", stdin=json.dumps(policy))
    run(mesh, "starling policy default deny --dir CA", "vm1")

    mesh.create_namespace("shop", {"starling.mesh/inject": "enabled"})
    mesh.apply(account("front", "shop"), account("orders", "shop"))
    return Clients(mesh)


def test_empty_database_with_the_same_name_keeps_to_itself(mesh, clients):
    """Also when the agents restart while the VM's database is withdrawn."""
    client = pod("client", "default", "", serviceAccountName="front", **node_program("sleep", "10000", env=PATH))
    mesh.apply(*postgres("default"), account("front", "default"), client)
    mesh.run("kubectl wait pod db-0 client --for=condition=Ready --timeout=3m")
    assert "will keep only its own calls" in mesh.run("starling --kube plan --label default")

    with clients.undisturbed():
        mesh.run("kubectl label namespace default starling.mesh/inject=enabled")
        mesh.until("starling endpoints db | grep 'held.*db-0'")
        mesh.until("(starling check || :) | grep 'warning *databases'")

        for host, tables in (("db.mesh", "1"), ("db", "0")):
            count = f"psql -h {host} -U shop -Atc \"select count(*) from pg_tables where tablename = 'writes'\""
            mesh.until(f"kubectl exec client -- {count}")
            assert set(mesh.run("kubectl exec -i client -- sh -e", stdin=f"for i in $(seq 20); do {count}; done").split()) == {tables}

        mesh.run("starling deregister db", "vm2")
        mesh.run("kubectl -n starling rollout restart daemonset && kubectl -n starling rollout status daemonset --timeout=4m")
        mesh.until("(starling check || :) | grep 'failed *databases'")
        mesh.run(REGISTER_DB, "vm2")

    mesh.run("kubectl delete pod/db-0 pod/client service/db && kubectl label namespace default starling.mesh/inject-")
    clients.expect_all_writes("psql", "vm2")


def test_share_for_pods_that_would_deny_it_is_refused(mesh, clients):
    server = app("serve", resources=RESOURCES, readinessProbe={"httpGet": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 5})
    orders = deployment(pod("orders", "shop", "", {"app": "orders"}, serviceAccountName="orders", **server))
    mesh.apply(orders, service("orders", "shop", {"app": "orders"}, http=8080), *postgres("shop"))
    mesh.run("kubectl -n shop wait pod -l app --for=condition=Ready --timeout=3m")
    wait("a ready pod", lambda: nodes_of(mesh, "orders.shop"))

    def refusal():
        result = mesh.attempt(f"starling split orders orders=90% orders.shop=10% --dir {mesh.files}/ca")
        assert result.returncode == 5, result
        return result.stderr

    def admit(*peers):
        mesh.apply(network_policy("orders", "shop", {"app": "orders"}, ingress=[{"from": list(peers)}]))

    assert "copy the policies of orders to the namespace shop" in refusal()
    follow(mesh, "Prepare the namespace", "vm1", "vm1")

    admit({"podSelector": {}})
    mesh.until("starling endpoints orders.shop -o wide | grep only-pods")
    assert "add an ipBlock" in refusal()
    assert "denies callers outside the cluster" in mesh.run("starling why orders.shop --from front GET /")

    admit({"podSelector": {}}, {"ipBlock": {"cidr": "10.98.0.0/24"}})
    mesh.until("! starling endpoints orders.shop -o wide | grep only-pods")
    clients.expect_no_failed_request()


def test_http_service_moves_there_and_back_and_there_again(mesh, clients):
    with clients.undisturbed():
        follow(mesh, "Move the HTTP service", "vm1", "vm1", "vm1 vm2")
        clients.expect_new_writes()
        follow(mesh, "Move the HTTP service back", "vm1 vm2", "vm1")
        clients.expect_new_writes()
        follow(mesh, "Move the HTTP service", "vm1", "vm1", "vm1 vm2")

        for vm in VMS:
            mesh.run("pkill -f '[a]pp.py serve'", vm)
    assert mesh.run("curl -s -m 5 -o /dev/null -w '%{http_code}' http://orders.mesh:8080/", "vm2") == "403"


def test_database_moves_there_and_back_and_there_again(mesh, clients):
    to_pod = ("Move the database", ("vm1", "vm2", "vm1"), "node2.starling.pod", PSQL_IN_POD)
    back = ("Move the database back", ("vm2",), "vm2", "psql")

    # A mistake that is undone leaves nothing behind.
    mesh.run(guide("Move the database", "kubernetes-migration")[0] + "kubectl -n shop annotate service db starling.mesh/also-serves=db")
    mesh.until("starling endpoints db | grep held")
    mesh.run("kubectl -n shop annotate service db starling.mesh/also-serves-")
    mesh.until("! starling endpoints db | grep held")

    for heading, machines, node, psql in (to_pod, back, to_pod):
        with clients.undisturbed():
            follow(mesh, heading, *machines)
            wait(f"only {node} offers db", lambda node=node: nodes_of(mesh, "db") == [node])
        clients.expect_all_writes(psql, "vm2")


def test_new_sidecar_holds_an_empty_database_while_the_real_one_is_away(mesh, clients):
    empty, empty_service = postgres("default")
    empty["metadata"]["labels"]["starling.mesh/inject"] = "sidecar"
    empty["spec"]["serviceAccountName"] = "db"

    with clients.undisturbed():
        mesh.run("kubectl -n shop annotate service db starling.mesh/also-serves-")
        mesh.until("! starling endpoints db")
        mesh.apply(account("db", "default"), empty_service, empty)
        mesh.until("kubectl logs db-0 -c starling | grep 'gets no calls'")
        mesh.run("kubectl wait pod/db-0 --for=condition=Ready --timeout=3m && starling endpoints db | grep held")
        mesh.run("kubectl -n shop annotate service db starling.mesh/also-serves=db")

    mesh.run("kubectl delete pod/db-0 service/db")
    clients.expect_all_writes(PSQL_IN_POD, "vm2")


def test_mesh_works_without_its_last_vm(mesh, clients):
    add_enrollers, renew, remove_vms = guide("Retire the last VM", "kubernetes-migration")
    with clients.undisturbed():
        run(mesh, add_enrollers, "vm1")

    mesh.run("kill $(cat /run/calls.pid); touch /var/tmp/stop-writing")
    mesh.until("grep done /var/log/calls.log && grep ended /var/log/writes.log")
    for vm in VMS:
        mesh[vm].power_off()

    try:
        run(mesh, renew, "control")
        mesh.until("[ $(starling --kube members | grep -cE '^vm. +down') = 2 ]", "control")
        run(mesh, remove_vms, "control")
        for node in NODES:
            run(mesh, f"starling --kube-node {node} identity --renew | grep 'issuer.*starling-enroller-'", "control")

        for name, mode in (("captured", "enabled"), ("injected", "sidecar")):
            script = "until wget -T 5 -qO- http://orders.mesh:8080/; do sleep 1; done"
            manifest = pod(name, "shop", script, {"starling.mesh/inject": mode}, restartPolicy="Never", serviceAccountName="front")
            mesh.run("kubectl apply -f -", "control", json.dumps(manifest))
        mesh.run("kubectl -n shop wait pod captured injected --for=jsonpath={.status.phase}=Succeeded --timeout=3m", "control")

        clients.expect_no_failed_request()
        clients.expect_all_writes(PSQL_IN_POD, "control")
    finally:
        for vm in VMS:
            mesh.power_on(vm)
