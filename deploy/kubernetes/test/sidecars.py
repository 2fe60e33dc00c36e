"""Steps of the part `sidecar` that need the webhook. The namespace `jobs` gets sidecars, and `shop` has `orders`."""

from __future__ import annotations

from typing import Any

from mesh import Manifest, Mesh, pod, service, wait
from steps import step

# Its page /cgi-bin/host fails without the right `Host`.
SERVER = """mkdir -p /www/cgi-bin; echo $HOSTNAME >/www/index.html; cat >/www/cgi-bin/host <<'END'
#!/bin/sh
[ "$HTTP_HOST" = shop.example ] && status='200 OK' || status='400 Bad Request'
printf 'HTTP/1.1 %s\\r\\n\\r\\n' "$status"
END
chmod +x /www/cgi-bin/host; exec httpd -f -p 80 -h /www"""
WORKER = "kubectl -n jobs exec worker -c main --"


def account(name: str, namespace: str) -> Manifest:
    return {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name, "namespace": namespace}}


def server(name: str, **probe: Any) -> Manifest:
    manifest = pod(name, "jobs", SERVER, {"app": name}, serviceAccountName=name)
    timing = {"periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 5}
    manifest["spec"]["containers"][0] |= {"ports": [{"containerPort": 80}], "readinessProbe": probe | timing}
    return manifest


def connects_to(client: str, host: str, prefix: str) -> str:
    """A command that succeeds if the call does, at an address with this prefix."""
    return f"kubectl -n jobs exec {client} -c main -- wget -T 5 -O- http://{host}/ 2>&1 | grep -F '({prefix}'"


def states(mesh: Mesh, name: str) -> list[str]:
    return [endpoint["state"] for endpoint in mesh.endpoints(name)]


def test_probes(mesh: Mesh) -> None:
    with step("a sidecar is healthy if its probe needs `Host`, and follows a probe that runs a command"):
        for name in ("host", "command"):
            mesh.apply(account(name, "jobs"), service(name, "jobs", {"app": name}, http=80))
        request = {"path": "/cgi-bin/host", "port": 80, "httpHeaders": [{"name": "Host", "value": "shop.example"}]}
        mesh.apply(server("host", httpGet=request), server("command", exec={"command": ["test", "-e", "/ready"]}))

        mesh.until("kubectl -n jobs exec command -c main -- wget -qO- http://127.0.0.1/", seconds=180)
        for change, state in (("touch", "ready"), ("rm", "unhealthy")):
            mesh.run(f"kubectl -n jobs exec command -c main -- {change} /ready")
            wait(f"the state {state}", lambda state=state: states(mesh, "command.jobs") == [state])  # type: ignore[misc]
        assert not mesh.succeeds("curl -sf -m 10 http://command.jobs.mesh/")
        mesh.run("kubectl -n jobs delete pod command --wait=false && kubectl -n jobs wait pod/host --for=condition=Ready --timeout=90s")
        wait("a healthy endpoint", lambda: states(mesh, "host.jobs") == ["ready"])


def test_debug_copy(mesh: Mesh) -> None:
    with step("a copy by `kubectl debug` calls the mesh as its service account, and gets no calls"):
        mesh.run("kubectl -n jobs debug host --copy-to=copy --image=busybox:1 --container=debug --profile=general -- sleep 1000")
        mesh.until("kubectl -n jobs exec copy -c debug -- sh -c 'http_proxy=http://127.0.0.1:4140 wget -T 5 -qO- http://web.mesh/'")
        mesh.until("kubectl -n jobs exec copy -c starling -- starling edges | grep 'host.jobs.*web'")
        assert len(mesh.endpoints("host.jobs")) == 1
        mesh.run("kubectl -n jobs delete pod copy --wait=false")


def test_blue_green(mesh: Mesh) -> None:
    def color(name: str) -> Manifest:
        manifest = pod(name, "jobs", SERVER.replace("-p 80", "-p 8080"), {"color": name}, serviceAccountName="shop")
        manifest["spec"]["containers"][0]["ports"] = [{"containerPort": 8080}]
        return manifest

    with step("sidecars that are older than their Service get its port, and follow its selector"):
        mesh.apply(account("shop", "jobs"), color("blue"), color("green"))
        mesh.run("kubectl -n jobs wait pod blue green --for=condition=Ready --timeout=3m")

        for name in ("blue", "green"):
            manifest = service("shop", "jobs", {"color": name}, http=80)
            manifest["spec"]["ports"][0]["targetPort"] = 8080
            mesh.apply(manifest)
            mesh.until(f'[ "$(for i in $(seq 20); do curl -s http://shop.jobs.mesh/; done | sort -u)" = {name} ]')
            mesh.until(connects_to("same-port", "shop", "127.77."))
        mesh.run("kubectl -n jobs delete pod blue green --wait=false")


def test_service_names(mesh: Mesh) -> None:
    with step("a pod of the account `app.worker` calls a Service name through the mesh, from its first call on"):
        script = "wget -O- http://orders.shop/; sleep 1000"
        worker = pod("worker", "jobs", script, serviceAccountName="app.worker")
        worker["spec"]["containers"][0]["ports"] = [{"containerPort": 9000}]
        mesh.apply(account("app.worker", "jobs"), worker)
        mesh.until("kubectl -n jobs logs worker -c main | grep 'orders on'")
        assert "(127.77." in mesh.run("kubectl -n jobs logs worker -c main")
        mesh.until("kubectl -n jobs exec worker -c starling -- starling edges | grep 'app-worker--f0abcb232ff1f805.jobs.*orders.shop'")
        mesh.until(connects_to("worker", "host", "127.77."))
    with step("a pod that uses the port itself calls directly, unless it has `capture: nftables`"):
        mesh.run(connects_to("host", "orders.shop", "10.96."))
        mesh.until(connects_to("same-port", "orders.shop.svc.cluster.local", "127.77."))
    with step("a partly meshed Service gets calls at all its pods"):
        mesh.apply(pod("plain", "jobs", SERVER, {"app": "host", "starling.mesh/inject": "disabled"}))
        for name in ("plain", "host"):
            mesh.until(f"{WORKER} wget -T 5 -qO- http://host/ | grep {name}")
        mesh.run("kubectl -n jobs delete pod plain --wait=false")
        mesh.until(connects_to("worker", "host", "127.77."))
    with step("without the webhook, known Service names stay in the mesh, and others resolve"):
        mesh.run("""kubectl -n starling scale deployment starling-webhook --replicas=0
            kubectl -n starling wait pod -l app.kubernetes.io/component=webhook --for=delete --timeout=90s""")
        mesh.run(connects_to("worker", "host", "127.77."))
        mesh.until(f"{WORKER} nslookup -type=a kubernetes.default.svc.cluster.local | grep -w 10.96.0.1")
    with step("with `captureAddresses=false`, Service names are direct"):
        mesh.run("helm upgrade starling deploy/kubernetes/chart -n starling --reuse-values --set nodeAgent.captureAddresses=false,webhook.replicas=0")
        mesh.run("kubectl -n starling scale deployment starling-webhook --replicas=1")
        mesh.until(connects_to("worker", "host", "10.96."))


def test_with_webhook(mesh: Mesh) -> None:
    test_probes(mesh)
    test_debug_copy(mesh)
    test_blue_green(mesh)
    test_service_names(mesh)
