"""`starling inject` in the namespace `shop`, and the webhook in `jobs`: probes, debug copies and Service names."""

import json
from typing import Any

import pytest
from local_trust import assert_mesh_callers_are_remote_clients
from manifests import Manifest, account, network_policy, pod, service
from mesh import SEEDS, Mesh, wait
from steps import ORDERS, SERVER, guide, run_job

pytestmark = pytest.mark.sequential

BEHIND_NAT = True
# Its page /cgi-bin/host fails without the right `Host`.
HOST_SERVER = """mkdir -p /www/cgi-bin; echo $HOSTNAME >/www/index.html; cat >/www/cgi-bin/host <<'END'
#!/bin/sh
[ "$HTTP_HOST" = shop.example ] && status='200 OK' || status='400 Bad Request'
printf 'HTTP/1.1 %s\\r\\n\\r\\n' "$status"
END
chmod +x /www/cgi-bin/host; exec httpd -f -p 80 -h /www"""
WORKER = "kubectl -n jobs exec worker -c main --"
CALL_BOUND = f"{WORKER} wget -T 5 -qO- http://bound.jobs.mesh:8080/"
BOUND_STATUS = "curl -s -m 5 -o /dev/null -w '%{http_code}' http://bound.jobs.mesh/ | grep "
BOUND_CHECK = "(kubectl -n jobs exec bound -c starling -- starling check || :) | grep "


def server(name: str, **probe: Any) -> Manifest:
    manifest = pod(name, "jobs", HOST_SERVER, {"app": name}, serviceAccountName=name)
    timing = {"periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 5}
    manifest["spec"]["containers"][0] |= {"ports": [{"containerPort": 80}], "readinessProbe": probe | timing}
    return manifest


def color(name: str) -> Manifest:
    manifest = pod(name, "jobs", HOST_SERVER.replace("-p 80", "-p 8080"), {"color": name}, serviceAccountName="shop")
    manifest["spec"]["containers"][0]["ports"] = [{"containerPort": 8080}]
    return manifest


def connects_to(client: str, host: str, prefix: str) -> str:
    """A command that succeeds if the call does, at an address with this prefix."""
    return f"kubectl -n jobs exec {client} -c main -- wget -T 5 -O- http://{host}/ 2>&1 | grep -F '({prefix}'"


def states(mesh: Mesh, name: str) -> list[str]:
    return [endpoint["state"] for endpoint in mesh.endpoints(name)]


def expect_calls(mesh: Mesh) -> None:
    mesh.run("kubectl -n shop rollout status deployment/orders --timeout=3m")
    wait("two endpoints", lambda: [one["state"] for one in mesh.endpoints("orders.shop")] == ["ready"] * 2)
    for vm in ("vm1", "vm2"):
        assert mesh.run("for i in $(seq 30); do curl -sSf http://orders.shop.mesh/; done | sort -u | wc -l", vm) == "2"
    assert "web on vm" in mesh.run(f"{ORDERS} wget -qO- http://web.mesh/")


def test_injected_pods_and_vms_call_each_other(mesh):
    """Injected pods pass `restricted` and a quota, answer VMs that cannot dial them, and call them."""
    mesh.create_mesh()
    for vm in ("vm1", "vm2"):
        mesh.run(guide("Join the mesh of your VMs")[0].splitlines()[0], vm)
    mesh.run("""kubectl create namespace shop --save-config && kubectl label namespace shop pod-security.kubernetes.io/enforce=restricted
        kubectl -n shop create quota limits --hard limits.cpu=10,limits.memory=10Gi""")
    mesh.run(*guide("Use sidecars"))
    expect_calls(mesh)
    log = mesh.run("kubectl -n shop logs deployment/orders -c starling")
    assert "chown" not in log and "chmod" not in log, log


def test_sidecars_start_after_a_boot_without_an_enroller(mesh):
    node = mesh.get("pods -n shop")["items"][0]["spec"]["nodeName"]
    before = {member["id"] for member in json.loads(mesh.run("starling members -o json"))}
    for vm in ("vm1", "vm2"):
        mesh.run("kill -STOP $(cat /run/starling.pid)", vm)

    mesh[node].power_off()
    mesh.power_on(node)
    mesh.until("pgrep -f '^httpd -f -p 8080'", node, 180)

    for vm in ("vm1", "vm2"):
        mesh.run("kill -CONT $(cat /run/starling.pid)", vm)
    for vm in ("vm1", "vm2"):
        mesh.until("[ $(for i in $(seq 30); do curl -sSf http://orders.shop.mesh/; done | sort -u | wc -l) = 2 ]", vm)
    expect_calls(mesh)
    assert {member["id"] for member in json.loads(mesh.run("starling members -o json"))} == before


def test_webhook_adds_sidecars(mesh):
    """The webhook adds sidecars, also after its configuration is replaced."""
    mesh.run(f"""helm install starling deploy/kubernetes/chart -n starling --create-namespace --wait --set nodeAgent.enabled=false \\
        --set seeds='{{{SEEDS}}}' --set fingerprint=$(starling identity --fingerprint)
        kubectl create namespace jobs && kubectl label namespace jobs starling.mesh/inject=enabled
        kubectl patch mutatingwebhookconfiguration starling-webhook --type=json -p '[{{"op": "remove", "path": "/webhooks/0/clientConfig/caBundle"}}]'""")
    mesh.until("kubectl -n jobs run test --image=busybox:1 --dry-run=server -o yaml | grep starling.mesh/sidecar")


def test_export_without_node_agents_gets_a_warning_event(mesh):
    mesh.apply(service("primary", "jobs", None, postgresql=5432))
    mesh.run("kubectl -n jobs annotate service primary starling.mesh/export=enabled")
    mesh.until("kubectl -n jobs describe service primary | grep 'sidecars ignore starling.mesh/export'")
    mesh.run("kubectl -n jobs delete service primary")


def test_job_with_calls_completes(mesh):
    run_job(mesh, "jobs")


def test_programs_that_trust_localhost_refuse_mesh_callers(mesh):
    assert_mesh_callers_are_remote_clients(mesh, "jobs")


def test_nftables_capture_allows_calls_to_the_own_port(mesh):
    """With `capture: nftables`, a program on port 80 calls a service on port 80."""
    same = pod("same-port", "jobs", SERVER)
    same["metadata"]["annotations"] = {"starling.mesh/capture": "nftables"}
    mesh.apply(same)
    mesh.until("kubectl -n jobs exec same-port -c main -- wget -T 2 -qO- http://web.mesh/ | grep 'web on vm'")


def test_sidecar_follows_readiness_probes(mesh):
    """A sidecar is healthy if its probe needs `Host`, and follows a probe that runs a command."""
    for name in ("host", "command"):
        mesh.apply(account(name, "jobs"), service(name, "jobs", {"app": name}, http=80))
    request = {"path": "/cgi-bin/host", "port": 80, "httpHeaders": [{"name": "Host", "value": "shop.example"}]}
    mesh.apply(server("host", httpGet=request), server("command", exec={"command": ["test", "-e", "/ready"]}))

    mesh.until("kubectl -n jobs exec command -c main -- wget -qO- http://127.0.0.1/", seconds=180)
    for change, state in (("touch", "ready"), ("rm", "unhealthy")):
        mesh.run(f"kubectl -n jobs exec command -c main -- {change} /ready")
        wait(f"the state {state}", lambda state=state: states(mesh, "command.jobs") == [state])
    assert not mesh.succeeds("curl -sf -m 10 http://command.jobs.mesh/")
    mesh.run("kubectl -n jobs delete pod command --wait=false && kubectl -n jobs wait pod/host --for=condition=Ready --timeout=90s")
    wait("a healthy endpoint", lambda: states(mesh, "host.jobs") == ["ready"])


def test_debug_copy_gets_no_calls(mesh):
    """A copy by `kubectl debug` calls the mesh as its service account, and gets no calls."""
    mesh.run("kubectl -n jobs debug host --copy-to=copy --image=busybox:1 --container=debug --profile=general -- sleep 1000")
    mesh.until("kubectl -n jobs exec copy -c debug -- sh -c 'http_proxy=http://127.0.0.1:4140 wget -T 5 -qO- http://web.mesh/'")
    mesh.until("kubectl -n jobs exec copy -c starling -- starling edges | grep 'host.jobs.*web'")
    assert len(mesh.endpoints("host.jobs")) == 1
    mesh.run("kubectl -n jobs delete pod copy --wait=false")


def test_sidecars_follow_a_later_service(mesh):
    """Sidecars that are older than their Service get its port, and follow its selector."""
    mesh.apply(account("shop", "jobs"), color("blue"), color("green"))
    mesh.run("kubectl -n jobs wait pod blue green --for=condition=Ready --timeout=3m")

    for name in ("blue", "green"):
        manifest = service("shop", "jobs", {"color": name}, http=80)
        manifest["spec"]["ports"][0]["targetPort"] = 8080
        mesh.apply(manifest)
        mesh.until(f'[ "$(for i in $(seq 20); do curl -s http://shop.jobs.mesh/; done | sort -u)" = {name} ]')
        mesh.until(connects_to("same-port", "shop", "127.77."))
    mesh.run("kubectl -n jobs delete pod blue green --wait=false")


def test_first_call_to_a_service_name_is_meshed(mesh):
    """A pod of the account `app.worker` calls a Service name through the mesh, from its first call on."""
    script = "wget -O- http://orders.shop/; sleep 1000"
    worker = pod("worker", "jobs", script, serviceAccountName="app.worker")
    worker["spec"]["containers"][0]["ports"] = [{"containerPort": 9000}]
    mesh.apply(account("app.worker", "jobs"), worker)
    mesh.until("kubectl -n jobs logs worker -c main | grep 'orders on'")
    assert "(127.77." in mesh.run("kubectl -n jobs logs worker -c main")
    mesh.until("kubectl -n jobs exec worker -c starling -- starling edges | grep 'app-worker--f0abcb232ff1f805.jobs.*orders.shop'")
    mesh.until(connects_to("worker", "host", "127.77."))


def test_pod_that_uses_the_port_calls_directly(mesh):
    """A pod that uses the port itself calls directly, unless it has `capture: nftables`."""
    mesh.run(connects_to("host", "orders.shop", "10.96."))
    mesh.until(connects_to("same-port", "orders.shop.svc.cluster.local", "127.77."))


def test_partly_meshed_service_reaches_all_pods(mesh):
    mesh.apply(pod("plain", "jobs", HOST_SERVER, {"app": "host", "starling.mesh/inject": "disabled"}))
    for name in ("plain", "host"):
        mesh.until(f"{WORKER} wget -T 5 -qO- http://host/ | grep {name}")
    mesh.run("kubectl -n jobs delete pod plain --wait=false")
    mesh.until(connects_to("worker", "host", "127.77."))


def test_program_may_listen_only_on_its_pod_ip(mesh):
    manifest = pod("bound", "jobs", SERVER.replace("-p 80", "-p $(hostname -i):8080"), {"app": "bound"}, serviceAccountName="bound")
    mesh.apply(account("bound", "jobs"), service("bound", "jobs", {"app": "bound"}, http=8080), manifest)
    mesh.until("curl -sf http://bound.jobs.mesh/ | grep bound")
    mesh.until(CALL_BOUND)


def test_call_leaves_a_declared_port_to_the_program(mesh):
    script = "wget -T 5 -qO- http://bound.jobs.mesh:8080/; httpd -p 8080 -h /"
    manifest = pod("declaring", "jobs", script, restartPolicy="Never")
    manifest["spec"]["containers"][0]["ports"] = [{"containerPort": 8080}]
    mesh.apply(manifest)
    mesh.run("kubectl -n jobs wait pod/declaring --for=jsonpath={.status.phase}=Succeeded --timeout=2m")


def test_sidecar_behind_nat_applies_network_policies(mesh):
    def admit(*peers):
        mesh.apply(network_policy("bound", "jobs", {"app": "bound"}, ingress=[{"from": [peer]} for peer in peers]))

    admit()
    mesh.until(BOUND_STATUS + "403")
    assert not mesh.succeeds(CALL_BOUND)

    admit({"ipBlock": {"cidr": "10.98.0.101/32"}})
    mesh.until(BOUND_STATUS + "200")
    mesh.until(BOUND_STATUS + "403", "vm2")

    admit({"podSelector": {}})
    mesh.until(CALL_BOUND)
    mesh.until(BOUND_STATUS + "403")
    mesh.until(BOUND_CHECK + "'10.98.0.101 -> jobs/bound port 8080'")


def test_service_names_work_without_the_webhook(mesh):
    """Without the webhook, known Service names stay in the mesh, others resolve, and a restarted sidecar keeps its NetworkPolicies."""
    mesh.run("""kubectl -n starling scale deployment starling-webhook --replicas=0
        kubectl -n starling wait pod -l app.kubernetes.io/component=webhook --for=delete --timeout=90s""")
    mesh.run(connects_to("worker", "host", "127.77."))
    mesh.until(f"{WORKER} nslookup -type=a kubernetes.default.svc.cluster.local | grep -w 10.96.0.1")

    mesh.run("pkill -KILL -f 'starling [a]gent.*name = .bound'", mesh.get("pod bound -n jobs")["spec"]["nodeName"])
    mesh.run("kubectl -n jobs wait pod/bound --for=jsonpath={.status.initContainerStatuses[0].restartCount}=1 --timeout=90s")
    mesh.until(BOUND_CHECK + "'their changes are not seen'")
    mesh.until(CALL_BOUND)
    mesh.until(BOUND_STATUS + "403")


def test_service_names_are_direct_without_address_capture(mesh):
    mesh.run("helm upgrade starling deploy/kubernetes/chart -n starling --reuse-values --set nodeAgent.captureAddresses=false,webhook.replicas=0")
    mesh.run("kubectl -n starling scale deployment starling-webhook --replicas=1")
    mesh.until(connects_to("worker", "host", "10.96."))
