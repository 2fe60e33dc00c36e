"""Manifests of test pods, Services and policies."""

import json
from typing import Any

from cluster import HERE

Manifest = dict[str, Any]

# Each port responds with the name of the pod and its own number.
PORT_SERVER = """for port in 5432 8080 9090; do mkdir /$port; echo $HOSTNAME:$port >/$port/index.html; httpd -p $port -h /$port; done
    touch /8080/ready /8080/public; sleep 10000"""
DB_PORTS = {"http": 8080, "tcp-sql": 5432}
OUTSIDE = {"starling.mesh/inject": "disabled"}


def pod(name: str, namespace: str, script: str, labels: dict[str, str] | None = None, **spec: Any) -> Manifest:
    """A pod with a shell."""
    container = {"name": "main", "image": "busybox:1", "command": ["sh", "-c", script]}
    metadata = {"name": name, "namespace": namespace, "labels": labels or {}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container], "terminationGracePeriodSeconds": 1, **spec}}


def app(*arguments: str, **fields: Any) -> Manifest:
    """Spec of a pod that runs app.py with the Python of its node."""
    return node_program("/usr/bin/python3", "-B", "/app/app.py", *arguments, **fields)


def node_program(*command: str, **fields: Any) -> Manifest:
    """Spec of a pod that has the programs of its node."""
    paths = {"usr": "/usr", "lib": "/usr/lib", "lib64": "/usr/lib64", "app": str(HERE)}
    mounts = [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in paths]
    container = {"name": "main", "image": "busybox:1", "command": list(command), "volumeMounts": mounts}
    return {"containers": [container | fields], "volumes": [{"name": name, "hostPath": {"path": path}} for name, path in paths.items()]}


def service(name: str, namespace: str, selector: dict[str, str] | None, **ports: int) -> Manifest:
    spec = {"selector": selector, "ports": [{"name": port, "port": number} for port, number in ports.items()]}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": namespace}, "spec": spec}


def server(name: str, labels: dict[str, str], **spec: str) -> Manifest:
    manifest = pod(name, "shop", PORT_SERVER, labels, **spec)
    probe = {"httpGet": {"path": "/ready", "port": 8080}, "periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 5}
    manifest["spec"]["containers"][0]["readinessProbe"] = probe
    return manifest


def account(name: str, namespace: str) -> Manifest:
    return {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name, "namespace": namespace}}


def annotated(manifest: Manifest, key: str, value: str) -> Manifest:
    manifest["metadata"]["annotations"] = {f"starling.mesh/{key}": value}
    return manifest


def policy(name: str, *callers: str, action: str = "Allow") -> str:
    spec = {"services": [name], "action": action, "rules": [{"from": [{"service": f"{caller}.shop"} for caller in callers]}]}
    return json.dumps({"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": name, "namespace": "shop"}, "spec": spec})


def deployment(template: Manifest) -> Manifest:
    """A Deployment with one copy of a pod."""
    name = template["metadata"]["name"]
    labels = template["metadata"]["labels"] | {"deployment": name}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": template["spec"]}}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": template["metadata"], "spec": spec}


def volume(claim: str, namespace: str) -> tuple[Manifest, Manifest]:
    """A claim, and its volume in a directory of the node. The cluster has no provisioner."""
    name = f"{namespace}-{claim}"
    size = {"storage": "1Gi"}
    common = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}

    volume_spec = common | {"capacity": size, "hostPath": {"path": f"/var/lib/volumes/{name}", "type": "DirectoryOrCreate"}}
    claim_spec = common | {"resources": {"requests": size}, "volumeName": name}
    return (
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": volume_spec},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim, "namespace": namespace}, "spec": claim_spec},
    )


def stateful_set(template: Manifest) -> tuple[Manifest, ...]:
    """A StatefulSet with one copy of a pod, which has a volume at /data."""
    metadata = template["metadata"]
    storage, claim = volume(f"data-{metadata['name']}-0", metadata["namespace"])
    template["spec"]["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]

    spec = {
        "serviceName": metadata["name"],
        "selector": {"matchLabels": metadata["labels"]},
        "template": {"metadata": {"labels": metadata["labels"]}, "spec": template["spec"]},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim["spec"]}],
    }
    return storage, claim, {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": spec}


def network_policy(name: str, namespace: str, selector: dict[str, str], **directions: list[Manifest]) -> Manifest:
    spec = {"podSelector": {"matchLabels": selector}, "policyTypes": [direction.capitalize() for direction in directions], **directions}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name, "namespace": namespace}, "spec": spec}


def cilium_definition(kind: str, scope: str) -> Manifest:
    """A minimal CRD for one of Cilium's kinds of policies."""
    plural = f"{kind.lower().removesuffix('y')}ies"
    version = {"name": "v2", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}}
    spec = {"group": "cilium.io", "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]}
    return {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": f"{plural}.cilium.io"}, "spec": spec}


def cilium_policy(name: str, namespace: str | None, direction: str) -> Manifest:
    """Denies all traffic in one direction. Without a namespace, it covers the cluster."""
    kind = "CiliumNetworkPolicy" if namespace else "CiliumClusterwideNetworkPolicy"
    return {"apiVersion": "cilium.io/v2", "kind": kind, "metadata": {"name": name, "namespace": namespace}, "spec": {"endpointSelector": {}, direction: [{}]}}
