{{/* The values as YAML. `helm upgrade --reuse-values` leaves out those that the last version lacked. */}}
{{- define "starling.values" -}}
{{- $values := mergeOverwrite (.Files.Get "defaults.yaml" | fromYaml) (deepCopy .Values) -}}
{{- if kindIs "string" $values.seeds }}{{ $_ := set $values "seeds" (splitList "," $values.seeds | compact) }}{{ end -}}
{{- if and (or $values.seeds $values.fingerprint) (not (regexMatch "^[0-9a-fA-F]{64}$" (toString $values.fingerprint))) -}}
{{- fail "seeds need the fingerprint of their mesh: --set fingerprint=$(starling identity --fingerprint)" -}}
{{- end -}}
{{- if and $values.fingerprint (not $values.seeds) (not $values.enroller.enabled) }}{{ fail "a fingerprint needs seeds: --set seeds='{10.0.0.1:7947}'" }}{{ end -}}
{{- if kindIs "string" $values.linkGateway.links }}{{ $_ := set $values.linkGateway "links" (splitList "," $values.linkGateway.links) }}{{ end -}}
{{- $_ := set $values.linkGateway "links" ($values.linkGateway.links | default list | toStrings | compact) -}}
{{- if kindIs "map" $values.image -}}
{{- $_ := set $values "image" (printf "%s:%v" $values.image.repository ($values.image.tag | default .Chart.AppVersion)) -}}
{{- end -}}
{{- /* `--reuse-values` keeps the `auto` of an earlier chart, which means the default. */ -}}
{{- range $key, $default := dict "captureAddresses" "true" "networkPolicies" "enforce" -}}
{{- $value := toString (get $values.nodeAgent $key) -}}
{{- $_ := set $values.nodeAgent $key (eq $value "auto" | ternary $default $value) -}}
{{- end -}}
{{- if eq (toString $values.webhook.networkPolicies) "auto" }}{{ $_ := set $values.webhook "networkPolicies" $values.nodeAgent.networkPolicies }}{{ end -}}
{{- if not (has $values.nodeAgent.captureAddresses (list "true" "false")) }}{{ fail "nodeAgent.captureAddresses must be true or false" }}{{ end -}}
{{- if not (has $values.nodeAgent.networkPolicies (list "enforce" "audit" "ignore")) }}{{ fail "nodeAgent.networkPolicies must be enforce, audit or ignore" }}{{ end -}}
{{- $_ := set $values "ownMesh" (not $values.fingerprint) -}}
{{- $_ := set $values "mesh" ($values.fingerprint | default "standalone" | toString | lower) -}}
{{- $_ := set $values "leaveMesh" ($values.leaveMesh | default list | join "," | lower) -}}
{{- if not (regexMatch "^((standalone|[0-9a-f]{64})(,|$))*$" $values.leaveMesh) -}}
{{- fail "leaveMesh must name the mesh that the cluster leaves: its fingerprint, or `standalone`" -}}
{{- end -}}
{{- $_ := set $values "hasEnrollers" (or $values.ownMesh $values.enroller.enabled) -}}
{{- if $values.hasEnrollers -}}
{{- $domain := printf "starling-enroller.%s.svc.%s" .Release.Namespace $values.clusterDomain -}}
{{- $enrollers := list (printf "dns:starling-enroller-0.%s:7960" $domain) (printf "dns:starling-enroller-1.%s:7961" $domain) -}}
{{- $_ := set $values "seeds" (concat ($values.seeds | default list) $enrollers) -}}
{{- end -}}
{{- toYaml $values -}}
{{- end }}

{{/* Name and labels of an object. Arguments: root, component, and whether it has a namespace. */}}
{{- define "starling.metadata" -}}
{{- $root := index . 0 -}}
metadata:
  name: starling-{{ index . 1 }}
  {{- if index . 2 }}
  namespace: {{ $root.Release.Namespace }}
  {{- end }}
  labels:
    {{- include "starling.selector" (index . 1) | nindent 4 }}
    app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
{{- end }}

{{- define "starling.selector" -}}
app.kubernetes.io/name: starling
app.kubernetes.io/component: {{ . }}
{{- end }}

{{- define "starling.account" -}}
apiVersion: v1
kind: ServiceAccount
{{ include "starling.metadata" (append . true) }}
{{- end }}

{{/* A role for the account of a component, which ends with its `rules:`. Arguments: root, component, Role or ClusterRole. */}}
{{- define "starling.role" -}}
{{- $kind := index . 2 -}}
{{- $metadata := include "starling.metadata" (list (index . 0) (index . 1) (eq $kind "Role")) -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
{{ $metadata }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: starling-{{ index . 1 }} }
subjects: [{ kind: ServiceAccount, name: starling-{{ index . 1 }}, namespace: {{ (index . 0).Release.Namespace }} }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
{{ $metadata }}
rules:
{{- end }}

{{/* Fields of each pod. Arguments: values, component. */}}
{{- define "starling.pod" -}}
serviceAccountName: starling-{{ index . 1 }}
enableServiceLinks: false
{{- with (index . 0).imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- $tolerations := list }}
{{- /* These pods must run before the startup taint can be removed. */}}
{{- if and (index . 0).nodeAgent.startupTaint (has (index . 1) (list "bootstrap" "enroller" "webhook")) }}
{{- $tolerations = append $tolerations (dict "key" (index . 0).nodeAgent.startupTaint "operator" "Exists") }}
{{- end }}
{{- /* Labelled pods wait for the webhook, so the replicas of a lost node are not given the usual five minutes. */}}
{{- range $state := eq (index . 1) "webhook" | ternary (list "not-ready" "unreachable") list }}
{{- $tolerations = append $tolerations (dict "key" (print "node.kubernetes.io/" $state) "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 5) }}
{{- end }}
{{- with $tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Replicas of a component run on different nodes. Pods that a rollout replaces and tainted nodes do not count. */}}
{{- define "starling.spread" -}}
nodeSelector: { kubernetes.io/os: linux }
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: DoNotSchedule
    nodeTaintsPolicy: Honor
    matchLabelKeys: [pod-template-hash]
    labelSelector:
      matchLabels:
        {{- include "starling.selector" . | nindent 8 }}
{{- end }}

{{/* Drains evict one replica of a component at a time. A replica that is not ready never blocks them. Arguments: root, component. */}}
{{- define "starling.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "starling.metadata" (append . true) }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "starling.selector" (index . 1) | nindent 6 }}
{{- end }}

{{/* Fields of a container that passes the Pod Security level `restricted`. */}}
{{- define "starling.restricted" -}}
image: {{ .image | quote }}
resources:
  requests: { cpu: 10m, memory: 48Mi }
  limits: { memory: 512Mi }
{{ include "starling.securityContext" . }}
{{- end }}

{{- define "starling.securityContext" -}}
securityContext:
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "starling.fingerprint" -}}
- name: STARLING_IDENTITY_FINGERPRINT
  {{- if .ownMesh }}
  valueFrom: { secretKeyRef: { name: starling-enrollers, key: fingerprint } }
  {{- else }}
  value: {{ .fingerprint | quote }}
  {{- end }}
{{- end }}
