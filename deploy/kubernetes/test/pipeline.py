"""The rows of the pipeline matrix (node/tests/support/matrix.rs) for a pod of the mesh, and for the gateway."""

import json
import re

from manifests import app, pod, service
from mesh import Mesh, wait

SERVER = """
import http.server, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("x-program", sys.argv[2])
        self.send_header("x-received", repr(self.headers.items()))
        self.end_headers()

http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""
# Namespace of the client, its URL for a service, and the calling service.
WAYS = {"pod": ("shop", "http://{}.mesh", "default.shop"), "gateway": ("default", "http://{}", "starling-gateway.starling")}
# Options of curl. TCP has services of its own; routes, faults and headers do not apply to them.
PROTOCOLS = {"http1": "", "http2": "--http2-prior-knowledge", "grpc": "--http2-prior-knowledge -H content-type:application/grpc"}
SERVICES = ["plain", "guarded", "limited", "faulty", "routed", "canary", "tcp-plain", "tcp-guarded", "tcp-limited"]
# The other services use 8101. At the same address, they would inherit the policy and the quotas.
PORTS = {"canary": 8102, "guarded": 8103, "tcp-guarded": 8103, "routed": 8103, "limited": 8104, "tcp-limited": 8104}
DOCUMENTS = """
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: guarded }
spec: { services: [guarded, tcp-guarded, routed], rules: [{ to: [{ paths: [/open] }] }] }
---
apiVersion: starling/v1
kind: Quota
metadata: { name: limited }
spec: { service: limited, limits: [{ requests: 1, per: month, by: "header:x-cell" }] }
---
apiVersion: starling/v1
kind: Quota
metadata: { name: tcp-limited }
spec: { service: tcp-limited, limits: [{ requests: 0, per: month }] }
---
apiVersion: starling/v1
kind: Fault
metadata: { name: faulty }
spec: { services: [faulty], abort: { status: 503 }, for: 1h }
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: routed }
spec: { parentRefs: [{ group: "", kind: Service, name: routed }], rules: [{ backendRefs: [{ name: canary, port: 80 }] }] }
"""
# Service, path, and the program or error code that responds.
HTTP_CELLS = [
    ("guarded", "/open", "stable"),
    ("guarded", "/secret", "denied"),
    ("limited", "/open", "stable"),
    ("limited", "/open", "quota"),
    ("faulty", "/open", "fault"),
    ("routed", "/open", "canary"),
    ("routed", "/secret", "denied"),
]


def curl(way: str, name: str, path: str = "/open", options: str = "") -> str:
    namespace, url, _ = WAYS[way]
    return f"kubectl -n {namespace} exec client -- /usr/bin/curl -si -m 10 {options} {url.format(name)}{path}"


def set_up(mesh: Mesh) -> None:
    (mesh.files / "server.py").write_text(SERVER)
    for port, program in ((8101, "stable"), (8102, "canary"), (8103, "stable"), (8104, "stable")):
        mesh.run(f"setsid python3 {mesh.files}/server.py {port} {program} >/dev/null 2>&1 &")
        mesh.until(f"curl -sf http://127.0.0.1:{port}/")

    manifests = [pod("client", namespace, "", **app(command=["sleep", "1000"])) for namespace, _, _ in WAYS.values()]
    for name in SERVICES:
        protocol = "tcp" if name.startswith("tcp") else "http"
        mesh.run(f"starling register {name} --address 127.0.0.1:{PORTS.get(name, 8101)} --port 80 --protocol {protocol}")
        manifests.append(service(name, "default", None, http=80))
        manifests[-1]["metadata"]["annotations"] = {"starling.mesh/import": name}
    mesh.apply(*manifests)

    for way in WAYS:
        mesh.until(" && ".join(curl(way, name, options="-f") for name in SERVICES))
    mesh.run(f"starling apply --dir {mesh.files}/ca -f -", stdin=DOCUMENTS)


def check_way(mesh: Mesh, way: str) -> None:
    caller = WAYS[way][2]

    def counted(command: str, metric: str, name: str) -> str:
        """Output of a call that raises a metric of the serving node by one."""

        def count() -> int:
            lines = mesh.run("curl -sf http://127.0.0.1:4191/metrics").splitlines()
            return sum(int(line.split()[-1]) for line in lines if line.startswith(metric) and f'src="{caller}"' in line and f'dst="{name}"' in line)

        before = count()
        output = mesh.attempt(command).stdout
        wait(f"{metric} after {command}", lambda: count() == before + 1)
        return output

    for protocol, options in PROTOCOLS.items():
        forged = f"{options} -H starling-source:billing -H starling.source:billing"
        output = counted(curl(way, "plain", options=forged), "starling_requests_total", "plain")
        assert "ns/{1}/svc/{0}".format(*caller.split(".")) in output and "billing" not in output, (way, protocol, output)

        for name, path, expected in HTTP_CELLS:
            output = mesh.run(curl(way, name, path, f"{options} -H x-cell:{way}-{protocol}"))
            assert re.findall(r"(?m)^(?:starling-error|x-program): (\S+)", output) == [expected], (way, protocol, name, output)

    for name, path, expected in HTTP_CELLS:
        why = json.loads(mesh.run(f"starling why {name} --from {caller} GET {path} -o json"))
        reported = [why["allowed"], *(bool(why.get(key)) for key in ("quotas", "faults", "route"))]
        assert reported == [expected != "denied", name == "limited", name == "faulty", name == "routed"], (way, name, why)

    assert "stable" in counted(curl(way, "tcp-plain"), "starling_tcp_connections_total", "tcp-plain")
    for name in ("tcp-guarded", "tcp-limited"):
        assert counted(curl(way, name), "starling_errors_total", name) == "", (way, name)


def check_pipeline(mesh: Mesh) -> None:
    set_up(mesh)
    for way in WAYS:
        check_way(mesh, way)

    mesh.run(f"starling delete --dir {mesh.files}/ca -f -", stdin=DOCUMENTS)
    mesh.run(f"kubectl delete service {' '.join(SERVICES)}; kubectl delete pod -A --field-selector metadata.name=client")
    for name in SERVICES:
        mesh.run(f"starling deregister {name}")
