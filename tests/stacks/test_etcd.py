import pytest
from etcd_cluster import etcdctl, member_status, start_etcd
from mesh import MEMBERS
from testnet import CommandFailed, until


def put(host, key):
    until(f"etcd stores '{key}'", lambda: etcdctl(host, "etcd.mesh", "put", key, "stored"), CommandFailed)


def assert_stored(host, key):
    reply = until(f"{host.name} has a quorum", lambda: etcdctl(host, "127.0.0.1", "get", key), CommandFailed)
    assert reply.split() == [key, "stored"]


def is_leader(host):
    status = member_status(host)
    return status.get("leader") == status["header"]["member_id"]


@pytest.fixture(scope="module")
def members(mesh):
    a, b, c = (mesh.add(name, ["etcd"], ["etcd/etcd.toml"]) for name in MEMBERS)
    a.start_agent()
    b.start_agent()
    mesh.deny_by_default("etcd")

    # No member is healthy without a quorum, and the name of the third one does not exist yet.
    a.wait_for_endpoints("etcd", ready=0)
    start_etcd(a)
    start_etcd(b)
    put(a, "early")

    c.start_agent()
    start_etcd(c)
    a.wait_for_endpoints("etcd", ready=3)
    return [a, b, c]


def test_cluster_forms_with_a_late_member(members):
    for host in members:
        assert_stored(host, "early")


def test_other_user_on_a_member_host_is_denied(members):
    for server in "etcd.mesh", "b.etcd.default.mesh":
        assert etcdctl(members[0], server, "get", "early")
        with pytest.raises(CommandFailed):
            etcdctl(members[0], server, "get", "early", user="root")


def test_crashed_leader_is_replaced_and_catches_up(members):
    leader = until("there is a leader", lambda: next(filter(is_leader, members), None))
    survivor = next(host for host in members if host is not leader)

    leader.crash()
    put(survivor, "failover")

    leader.start_agent()
    start_etcd(leader)
    assert_stored(leader, "failover")
