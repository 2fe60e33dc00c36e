{{- $v := include "starling.values" . | fromYaml }}
{{- if $v.controller.enabled }}
{{ include "starling.account" (list . "controller") }}
---
{{ include "starling.role" (list . "controller" "ClusterRole") }}
  - { apiGroups: [""], resources: [namespaces], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
  - { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [get, list, watch] }
  - { apiGroups: [starling.mesh], resources: [authorizationpolicies, quotas, homes], verbs: [list, watch] }
  - { apiGroups: [starling.mesh], resources: [authorizationpolicies/status, quotas/status, homes/status], verbs: [patch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes, grpcroutes], verbs: [list, watch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes/status, grpcroutes/status], verbs: [patch] }
---
{{ include "starling.role" (list . "controller" "Role") }}
  - { apiGroups: [""], resources: [secrets, configmaps], resourceNames: [starling-controller], verbs: [get, create, patch] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [starling-route-backends], verbs: [create, patch] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [starling-refused-resources], verbs: [patch] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [starling-controller], verbs: [get, patch] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
{{- range $role, $verbs := dict "view" "get, list, watch" "admin" "create, update, patch, delete, deletecollection" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-resources-{{ $role }}
  labels: { rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true" }
rules:
  - { apiGroups: [starling.mesh], resources: [authorizationpolicies, quotas, homes], verbs: [{{ $verbs }}] }
{{- end }}
---
# The controller fills it for `starling check`.
apiVersion: v1
kind: ConfigMap
{{ include "starling.metadata" (list . "refused-resources" true) }}
---
apiVersion: apps/v1
kind: Deployment
{{ include "starling.metadata" (list . "controller" true) }}
  annotations: { {{ include "starling.leaveMesh" $v }} }
spec:
  replicas: {{ $v.controller.replicas }}
  # A controller that refuses its configuration must not replace one that works.
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "starling.selector" "controller" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "starling.selector" "controller" | nindent 8 }}
        starling.mesh/inject: disabled
    spec:
      {{- include "starling.pod" (list $v "controller") | nindent 6 }}
      {{- include "starling.spread" "controller" | nindent 6 }}
      containers:
        - name: controller
          {{- include "starling.restricted" $v | nindent 10 }}
          args:
            - k8s
            - controller
            - $(POD_NAME)
            {{- with $v.config }}
            - {{ printf "--config-text=%s" . | toJson }}
            {{- end }}
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: STARLING_MESH_ADVERTISE, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: STARLING_MESH_SEEDS, value: {{ join "," $v.seeds | quote }} }
            - { name: STARLING_NODE_SHARDS, value: "1" }
            - { name: STARLING_ADMIN_LISTEN, value: "off" }
            - { name: STARLING_IDENTITY_TOKEN_FILE, value: /var/run/secrets/starling/token }
            {{- include "starling.fingerprint" $v | nindent 12 }}
          volumeMounts:
            - { name: token, mountPath: /var/run/secrets/starling, readOnly: true }
            - { name: identity, mountPath: /etc/starling/identity }
            - { name: run, mountPath: /run/starling }
            - { name: data, mountPath: /var/lib/starling }
      volumes:
        - name: token
          projected:
            sources:
              - serviceAccountToken: { audience: {{ if $v.ownMesh }}starling{{ else }}"starling:{{ lower $v.fingerprint }}"{{ end }}, path: token }
        - { name: identity, emptyDir: { medium: Memory } }
        - { name: run, emptyDir: { medium: Memory } }
        - { name: data, emptyDir: { medium: Memory } }
{{- end }}
