import json

import pytest
import web
from etcd_cluster import member_status, start_etcd
from mesh import MEMBERS
from testnet import until


def series(monitor, metric):
    status, body = web.request(monitor, f"http://127.0.0.1:9090/api/v1/query?query={metric}")
    return json.loads(body)["data"]["result"] if status == 200 else []


def wait_for_targets(monitor, **expected):
    def targets():
        return {target["metric"]["node"]: int(target["value"][1]) for target in series(monitor, "up")}

    until(f"the metric 'up' is {expected}", lambda: targets() == expected, web.ERRORS)


@pytest.fixture(scope="module")
def monitor(mesh):
    a, b, c = (mesh.add(name, ["etcd"], ["etcd/etcd.toml"]) for name in MEMBERS)
    monitor = mesh.add("monitor", ["prometheus"], ["prometheus/prometheus.toml", "prometheus/prometheus.yml"])
    for host in a, b, monitor:
        host.start_agent()
    mesh.deny_by_default("etcd", "prometheus")

    start_etcd(a)
    start_etcd(b)
    monitor.start("prometheus", "prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/var/lib/prometheus")
    wait_for_targets(monitor, a=1, b=1)

    c.start_agent()
    start_etcd(c)
    wait_for_targets(monitor, a=1, b=1, c=1)
    return monitor


def test_each_target_has_the_metrics_of_its_own_instance(mesh, monitor):
    # The range includes all scrapes, so one that reached another member would add a series.
    scraped = [(found["metric"]["instance"], int(found["metric"]["server_id"], 16)) for found in series(monitor, "etcd_server_id[1h]")]
    assert sorted(scraped) == [(f"{name}.etcd.default.mesh:2381", member_status(mesh[name])["header"]["member_id"]) for name in MEMBERS]


def test_prometheus_may_only_read_metrics(monitor):
    assert web.request(monitor, "http://a.etcd.default.mesh:2381/health")[0] == 403
    with pytest.raises(ConnectionError):
        web.request(monitor, "http://a.etcd.default.mesh:2379/metrics")


def test_failed_instances_stay_targets_and_an_unhealthy_one_is_scraped(mesh, monitor):
    mesh["b"].stop("etcd")
    mesh["c"].crash()

    monitor.wait_for_endpoints("etcd", ready=0)
    until("a reports the loss of its leader", lambda: [found["value"][1] for found in series(monitor, "etcd_server_has_leader")] == ["0"])
    wait_for_targets(monitor, a=1, b=0, c=0)
