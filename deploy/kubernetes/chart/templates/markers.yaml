apiVersion: v1
kind: ConfigMap
{{ include "starling.metadata" (list . "capture-addresses" true) }}
data:
  purpose: By default, node agents capture cluster IPs and pod IPs if this object is as old as their DaemonSet. Do not recreate it.
---
apiVersion: v1
kind: ConfigMap
{{ include "starling.metadata" (list . "network-policies" true) }}
data:
  purpose: By default, node agents enforce NetworkPolicies if this object is as old as their DaemonSet. Do not recreate it.
---
apiVersion: v1
kind: ConfigMap
{{ include "starling.metadata" (list . "safeguards" true) }}
data:
  purpose: If an upgrade has added this object, sidecars only audit NetworkPolicies. Do not recreate it.
