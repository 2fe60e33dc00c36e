"""The guides' steps for an ingress controller and for metrics, with Traefik and Prometheus already running in the cluster."""

import json
import re

import pytest
from manifests import account, node_program, pod, server, service
from mesh import Mesh, wait
from resources import expect, resource, route_definition
from steps import guide, install_chart
from testnet import run
from testnet.installing import INSTALL_TIMEOUT, cached

pytestmark = pytest.mark.sequential

PREVIEW, LABEL, NATIVE_LB, PROTECT, STATUS = guide("Use an existing ingress controller", "kubernetes-traffic")
(EXPOSE_METRICS,) = guide("Scrape the agents", "kubernetes-operations")
(AGENT_JOB,) = guide("Scrape the agents", "kubernetes-operations", "yaml")
SITE = "http://10.98.0.11:30080"
PROMETHEUS_CONFIG = f"""global: {{ scrape_interval: 2s }}
{AGENT_JOB}
  - job_name: shop
    metrics_path: /metrics
    kubernetes_sd_configs: [{{ role: pod, namespaces: {{ names: [shop] }} }}]
    relabel_configs: [{{ source_labels: [__meta_kubernetes_pod_ip], target_label: __address__, replacement: "$1:9090" }}]
"""


def install_programs(prefix):
    run("micromamba", "create", "--yes", "--quiet", "--no-rc", f"--prefix={prefix}", "--channel=conda-forge", "traefik=3.7.1", "prometheus=2.34.0", timeout=INSTALL_TIMEOUT)


def program(name: str, own_namespace: str, directory, *arguments: str):
    """A pod with a program of `directory`, and an account that may read the cluster."""
    manifest = pod(name, own_namespace, "", {"app": name}, serviceAccountName=name, **node_program(f"/app/bin/{name}", *arguments))
    manifest["spec"]["volumes"][-1]["hostPath"]["path"] = str(directory)
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"}
    subject = {"kind": "ServiceAccount", "name": name, "namespace": own_namespace}
    binding = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": name}, "roleRef": role, "subjects": [subject]}
    return [account(name, own_namespace), binding, manifest]


def node_port(name: str, own_namespace: str, app: str, port: int, number: int):
    manifest = service(name, own_namespace, {"app": app}, http=port)
    manifest["spec"]["type"] = "NodePort"
    manifest["spec"]["ports"][0]["nodePort"] = number
    return manifest


def site(mesh: Mesh, path: str = "/", count: int = 20, method: str = "GET") -> set[str]:
    """The distinct statuses, and the pods that responded."""
    output = mesh.attempt(f"curl -s -m 10 -X {method} -w ' %{{http_code}}\\n' '{SITE}{path}?[1-{count}]'").stdout
    return set(re.findall(r"frontend-v\d|(?<= )\d{3}$", output, re.MULTILINE))


def scrapes(mesh: Mesh, job: str) -> list[str]:
    targets = json.loads(mesh.attempt("curl -s -m 10 http://10.98.0.11:30090/api/v1/targets").stdout or "{}").get("data", {}).get("activeTargets", [])
    return [target["health"] for target in targets if target["labels"]["job"] == job]


def test_site_and_scrapes_work_without_the_label(mesh):
    programs = cached("ingress-1", install_programs)
    install_chart(mesh, "gateway.enabled=false,webhook.enabled=false")
    for name in ("traefik", "monitoring", "shop"):
        mesh.create_namespace(name)

    prometheus = program("prometheus", "monitoring", programs, "--config.file=/config/prometheus.yml", "--storage.tsdb.path=/data")
    prometheus[-1]["spec"]["volumes"].append({"name": "config", "configMap": {"name": "prometheus"}})
    prometheus[-1]["spec"]["containers"][0]["volumeMounts"].append({"name": "config", "mountPath": "/config"})
    config = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "prometheus", "namespace": "monitoring"}, "data": {"prometheus.yml": PROMETHEUS_CONFIG}}
    options = ["--entrypoints.web.address=:8000", "--providers.kubernetesingress", "--global.checknewversion=false"]

    pods = [server(f"frontend-{version}", {"app": "frontend", "version": version}) for version in ("v1", "v2")]
    for one in pods:
        one["spec"]["containers"][0]["command"][-1] = "mkdir /9090; echo 'orders 1' >/9090/metrics; " + one["spec"]["containers"][0]["command"][-1]
    backend = {"service": {"name": "frontend", "port": {"number": 8080}}}
    ingress = {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "site", "namespace": "shop"}}
    ingress["spec"] = {"rules": [{"http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}]}

    mesh.apply(*program("traefik", "traefik", programs, *options), node_port("traefik", "traefik", "traefik", 8000, 30080))
    mesh.apply(*prometheus, config, node_port("prometheus", "monitoring", "prometheus", 9090, 30090), route_definition("HTTPRoute"))
    mesh.apply(*pods, service("frontend", "shop", {"app": "frontend"}, http=8080), ingress)
    wait("the site", lambda: site(mesh) == {"200", "frontend-v1", "frontend-v2"}, timeout=240)
    wait("the scrapes", lambda: scrapes(mesh, "shop") == ["up", "up"])
    mesh.until(f"starling --kube k8s allow shop --dir {mesh.files}/ca")


def test_quota_says_that_it_does_not_count_the_unlabelled_controller(mesh):
    assert "frontend.shop" in mesh.run(PREVIEW)
    mesh.run("kubectl label namespace shop starling.mesh/inject=enabled")
    mesh.apply(resource("Quota", "frontend", service="frontend", limits=[{"requests": 5, "per": "minute"}]))

    wait("the warning", lambda: site(mesh) and "does not count direct connections: " in expect(mesh, "meshquota/frontend", "Accepted"))
    mesh.run("kubectl -n shop delete meshquota/frontend")


def test_policy_names_the_callers_that_it_cuts_off(mesh):
    mesh.run(PROTECT)
    for caller in ("traefik/traefik -> frontend.shop (8080/tcp)", "monitoring/prometheus -> frontend.shop (9090/tcp)"):
        wait(caller, lambda caller=caller: site(mesh, count=2) and caller in mesh.run(STATUS))

    assert "label the caller" in expect(mesh, "meshpolicy/frontend", "Accepted")
    mesh.until("kubectl -n shop get events --field-selector type=Warning,involvedObject.kind=AuthorizationPolicy | grep traefik/traefik")
    assert "will refuse unlabelled callers" in mesh.run("starling --kube plan --label shop")


def test_labelled_controller_and_prometheus_pass_the_policy(mesh):
    mesh.run(LABEL)
    wait("the site", lambda: site(mesh) == {"200", "frontend-v1", "frontend-v2"})
    wait("the scrapes", lambda: scrapes(mesh, "shop") == ["up", "up"])
    assert site(mesh, "/admin/users") == site(mesh, "/admin/users", method="POST") == {"403"}


def test_route_applies_once_the_controller_calls_the_cluster_ip(mesh):
    backends = [{"name": "frontend-v1", "port": 8080, "weight": 0}, {"name": "frontend-v2", "port": 8080}]
    mesh.apply(resource("HTTPRoute", "frontend", parentRefs=[{"group": "", "kind": "Service", "name": "frontend"}], rules=[{"backendRefs": backends}]))
    expect(mesh, "httproute/frontend", "Accepted")
    assert "frontend-v1" in site(mesh)

    mesh.run(NATIVE_LB)
    wait("only the new version", lambda: site(mesh) == {"200", "frontend-v2"})


def test_prometheus_scrapes_the_agents(mesh):
    mesh.run(EXPOSE_METRICS)
    wait("both agents", lambda: scrapes(mesh, "starling") == ["up", "up"], timeout=240)
    assert site(mesh) == {"200", "frontend-v2"}
