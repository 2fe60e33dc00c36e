{{- $v := include "starling.values" . | fromYaml }}
{{- if and $v.nodeAgent.startupTaint (not $v.webhook.enabled) }}{{ fail "nodeAgent.startupTaint needs the webhook, which removes the taint" }}{{ end }}
{{- if not (has $v.webhook.placementFailurePolicy (list "Ignore" "Fail" "auto")) }}{{ fail "webhook.placementFailurePolicy must be Ignore, Fail or auto" }}{{ end }}
{{- $networkPolicies := toString $v.webhook.networkPolicies }}
{{- if not (has $networkPolicies (list "enforce" "audit" "ignore")) }}{{ fail "webhook.networkPolicies must be enforce, audit, ignore or auto" }}{{ end }}
{{- if and (eq $networkPolicies "enforce") (eq $v.nodeAgent.networkPolicies "ignore") $v.nodeAgent.enabled }}
{{- fail "webhook.networkPolicies=enforce would deny the pods of node agents while nodeAgent.networkPolicies is ignore" }}
{{- end }}
{{- if $v.webhook.enabled }}
{{- $hasGuard := and $v.nodeAgent.enabled (eq $v.webhook.placementFailurePolicy "auto") }}
{{- $modes := ternary (list "sidecar") (list "sidecar" "enabled") $v.nodeAgent.enabled }}
{{ include "starling.account" (list . "webhook") }}
---
{{ include "starling.role" (list . "webhook" "ClusterRole") }}
  - { apiGroups: [""], resources: [services, pods, namespaces], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [pods, namespaces], verbs: [get] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list] }
  {{- if $v.nodeAgent.startupTaint }}
  - { apiGroups: [""], resources: [nodes], verbs: [watch, update] }
  {{- end }}
  {{- if not $v.nodeAgent.enabled }}
  # Warns on Services whose annotations need node agents.
  - { apiGroups: [""], resources: [events], verbs: [create] }
  {{- end }}
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [starling-webhook]
    verbs: [get, list, watch, update]
---
{{ include "starling.role" (list . "webhook" "Role") }}
  - { apiGroups: [""], resources: [secrets], resourceNames: [starling-webhook], verbs: [get, create, patch] }
  {{- if $v.nodeAgent.enabled }}
  - { apiGroups: [""], resources: [configmaps], resourceNames: [starling-network-policies], verbs: [patch] }
  # Takes retired node agents out of their DaemonSet, whose rollout would otherwise wait for them.
  - { apiGroups: [""], resources: [pods], verbs: [patch] }
  {{- end }}
  # A replica that shares its node with another one evicts itself.
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create] }
  - { apiGroups: [apps], resources: [daemonsets], resourceNames: [starling-node], verbs: [get] }
---
apiVersion: v1
kind: Service
{{ include "starling.metadata" (list . "webhook" true) }}
spec:
  selector:
    {{- include "starling.selector" "webhook" | nindent 4 }}
  ports: [{ name: https, port: 443, targetPort: {{ $v.webhook.port }} }, { name: sidecars, port: 4190 }]
---
{{ include "starling.disruptionBudget" (list . "webhook") }}
---
apiVersion: apps/v1
kind: Deployment
{{ include "starling.metadata" (list . "webhook" true) }}
  annotations: { {{ include "starling.leaveMesh" $v }} }
spec:
  replicas: {{ $v.webhook.replicas }}
  selector:
    matchLabels:
      {{- include "starling.selector" "webhook" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "starling.selector" "webhook" | nindent 8 }}
    spec:
      {{- include "starling.pod" (list $v "webhook") | nindent 6 }}
      {{- include "starling.spread" "webhook" | nindent 6 }}
      containers:
        - name: webhook
          {{- include "starling.restricted" $v | nindent 10 }}
          args:
            - webhook
            - --port={{ $v.webhook.port }}
            - --image={{ $v.image }}
            - --seed={{ join "," $v.seeds }}
            - --fingerprint=$(STARLING_IDENTITY_FINGERPRINT)
            - --suffix={{ $v.suffix }}
            - --webhook=starling-webhook.{{ .Release.Namespace }}.svc.{{ $v.clusterDomain }}
            - --capture-addresses={{ $v.nodeAgent.captureAddresses }}
            - --network-policies={{ $networkPolicies }}
            {{- with $v.webhook.sidecar }}
            - {{ printf "--container=%s" (toJson .) | toJson }}
            {{- end }}
            {{- range $v.imagePullSecrets }}
            - --image-pull-secret={{ .name }}
            {{- end }}
            {{- with $v.nodeAgent.startupTaint }}
            - --startup-taint={{ . }}
            {{- end }}
            {{- with $v.config }}
            - {{ printf "--config-text=%s" . | toJson }}
            {{- end }}
          env:
            {{- include "starling.fingerprint" $v | nindent 12 }}
          readinessProbe: { tcpSocket: { port: {{ $v.webhook.port }} }, periodSeconds: 2 }
          lifecycle: { preStop: { sleep: { seconds: 3 } } }
          volumeMounts: [{ name: tmp, mountPath: /tmp }]
      volumes: [{ name: tmp, emptyDir: { medium: Memory } }]
---
# The replicas add their certificates as `caBundle`.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
{{ include "starling.metadata" (list . "webhook" false) }}
  annotations:
    # Otherwise AKS rewrites the selectors, which then conflict with the next upgrade.
    admissions.enforcer/disabled: "true"
    starling.mesh/mesh: {{ quote $v.mesh }}
    {{- include "starling.leaveMesh" $v | nindent 4 }}
webhooks:
  {{- $labelled := dict "key" "starling.mesh/inject" "operator" "In" "values" $modes }}
  {{- $unlabelled := dict "key" "starling.mesh/inject" "operator" "DoesNotExist" }}
  {{- $others := dict "key" "kubernetes.io/metadata.name" "operator" "NotIn" "values" (list "kube-system" .Release.Namespace) }}
  {{- range $name, $selectors := dict "namespace" (list (list $others $labelled) $unlabelled) "pod" (list (list $others) $labelled) }}
  - name: {{ $name }}.sidecar.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    timeoutSeconds: 5
    clientConfig: { service: { name: starling-webhook, namespace: {{ $.Release.Namespace }}, path: /inject } }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }]
    namespaceSelector: { matchExpressions: {{ first $selectors | toJson }} }
    objectSelector: { matchExpressions: [{{ last $selectors | toJson }}] }
  {{- end }}
  {{- if $v.nodeAgent.enabled }}
  {{- /* A binding lacks the labels of its pod, so the webhook also sees those of unlabelled namespaces. */}}
  {{- $entries := dict "namespace" (eq $v.webhook.placementFailurePolicy "Fail" | ternary "Fail" "Ignore") "pod" "Ignore" }}
  {{- if $hasGuard }}{{ $_ := set $entries "guard" "Fail" }}{{ end }}
  {{- range $name, $failurePolicy := $entries }}
  - name: {{ $name }}.placement.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: {{ $failurePolicy }}
    timeoutSeconds: {{ eq $name "pod" | ternary 2 10 }}
    clientConfig: { service: { name: starling-webhook, namespace: {{ $.Release.Namespace }}, path: /place } }
    {{- /* The replicas give the guard these rules once a probe has reached them. */}}
    {{- if ne $name "guard" }}
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods, pods/binding] }]
    {{- end }}
    matchConditions:
      - { name: names-a-node, expression: "request.kind.kind == 'Binding' || has(object.spec.nodeName)" }
      {{- if eq $failurePolicy "Fail" }}
      # False once the webhook's Role is gone, so that this object blocks no pod if it outlives the installation.
      - name: is-installed
        expression: >-
          authorizer.serviceAccount('{{ $.Release.Namespace }}', 'starling-webhook').group('').resource('configmaps')
          .namespace('{{ $.Release.Namespace }}').name('starling-network-policies').check('patch').allowed()
      {{- end }}
    namespaceSelector:
      matchExpressions: [{{ toJson $others }}, { key: starling.mesh/inject, operator: {{ eq $name "pod" | ternary "NotIn" "In" }}, values: [enabled] }]
  {{- end }}
  - name: headroom.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    timeoutSeconds: 2
    clientConfig: { service: { name: starling-webhook, namespace: {{ .Release.Namespace }}, path: /headroom } }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }]
    namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: {{ .Release.Namespace | quote }} } }
    objectSelector: { matchLabels: { app.kubernetes.io/component: node } }
  {{- end }}
  {{- if $hasGuard }}
  - name: probe.placement.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    timeoutSeconds: 2
    clientConfig: { service: { name: starling-webhook, namespace: {{ .Release.Namespace }}, path: /place } }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [configmaps] }]
    matchConditions:
      - { name: is-probe, expression: "request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:starling-webhook'" }
    namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: {{ .Release.Namespace | quote }} } }
  {{- end }}
{{- end }}
