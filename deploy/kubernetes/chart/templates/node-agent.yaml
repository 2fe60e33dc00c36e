{{- $v := include "starling.values" . | fromYaml }}
{{- if $v.nodeAgent.enabled }}
{{- if not (has $v.nodeAgent.pluginPolicies (list "restrict" "bypass")) }}{{ fail "nodeAgent.pluginPolicies must be restrict or bypass" }}{{ end }}
{{- if not (has $v.nodeAgent.updateStrategy (list "RollingUpdate" "OnDelete")) }}{{ fail "nodeAgent.updateStrategy must be RollingUpdate or OnDelete" }}{{ end }}
{{- $drainSeconds := toString $v.nodeAgent.drainSeconds }}
{{- if not (regexMatch "^([1-9][0-9]{0,3})?$" $drainSeconds) }}{{ fail "nodeAgent.drainSeconds must be a number from 1 to 9999" }}{{ end }}
{{- $upgradeGraceSeconds := toString $v.nodeAgent.upgradeGraceSeconds }}
{{- if not (regexMatch "^([1-9][0-9]{0,4})?$" $upgradeGraceSeconds) }}{{ fail "nodeAgent.upgradeGraceSeconds must be a number from 1 to 99999" }}{{ end }}
{{- $stopSeconds := $drainSeconds | default 25 | add 30 }}
{{ include "starling.account" (list . "node") }}
---
# A node agent only reads, and creates events: a node that is broken into changes nothing on others.
{{ include "starling.role" (list . "node" "ClusterRole") }}
  - { apiGroups: [""], resources: [pods, services, namespaces], verbs: [list, watch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch] }
  # Where one of these may apply, a mesh call needs an Allow rule.
  - { apiGroups: [cilium.io], resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies], verbs: [list, watch] }
  - { apiGroups: [crd.projectcalico.org], resources: [networkpolicies, globalnetworkpolicies], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.aws], resources: [applicationnetworkpolicies, clusternetworkpolicies], verbs: [list, watch] }
  - { apiGroups: [policy.networking.k8s.io], resources: [adminnetworkpolicies, baselineadminnetworkpolicies, clusternetworkpolicies], verbs: [list, watch] }
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
  - { apiGroups: [""], resources: [namespaces], resourceNames: [{{ .Release.Namespace }}], verbs: [get] }
---
{{ include "starling.role" (list . "node" "Role") }}
  - { apiGroups: [""], resources: [configmaps], resourceNames: [starling-route-backends, starling-refused-resources], verbs: [list, watch] }
  - { apiGroups: [apps], resources: [daemonsets], resourceNames: [starling-node], verbs: [get] }
{{- if hasPrefix "system-" $v.nodeAgent.priorityClassName }}
---
# GKE admits this priority class only in a namespace with a quota for it.
apiVersion: v1
kind: ResourceQuota
{{ include "starling.metadata" (list . "node" true) }}
spec:
  hard: { pods: 1M }
  scopeSelector:
    matchExpressions: [{ scopeName: PriorityClass, operator: In, values: [{{ $v.nodeAgent.priorityClassName }}] }]
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
{{ include "starling.metadata" (list . "node" true) }}
  annotations: { {{ include "starling.leaveMesh" $v }} }
spec:
  selector:
    matchLabels:
      {{- include "starling.selector" "node" | nindent 6 }}
  # The new agent takes the sockets of the pods from the old one. So the pods declare no ports, which would conflict.
  updateStrategy:
    type: {{ $v.nodeAgent.updateStrategy }}
    rollingUpdate: { maxSurge: {{ $v.nodeAgent.maxSurge }}, maxUnavailable: 0 }
  minReadySeconds: {{ $v.nodeAgent.minReadySeconds }}
  template:
    metadata:
      labels:
        {{- include "starling.selector" "node" | nindent 8 }}
        # The image has `starling k8s cleanup`.
        starling.mesh/cleanup: supported
    spec:
      {{- include "starling.pod" (list $v "node") | nindent 6 }}
      hostNetwork: true
      dnsPolicy: {{ if $v.hasEnrollers }}ClusterFirstWithHostNet{{ else }}Default{{ end }}
      priorityClassName: {{ $v.nodeAgent.priorityClassName | quote }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") $v.nodeAgent.nodeSelector | toJson }}
      {{- $tolerations := $v.nodeAgent.tolerations | default list }}
      {{- with $v.nodeAgent.startupTaint }}{{ $tolerations = append $tolerations (dict "key" . "operator" "Exists") }}{{ end }}
      tolerations: {{ toJson $tolerations }}
      # A replaced agent finishes its open calls while its pod terminates.
      terminationGracePeriodSeconds: {{ $upgradeGraceSeconds | default 3600 | add 30 | max $stopSeconds }}
      containers:
        - name: agent
          image: {{ $v.image | quote }}
          args:
            - k8s
            - node
            - --node-name=$(NODE_NAME)
            - --cni-conf-dir={{ $v.cni.confDir }}
            {{- with $v.cni.binDir }}
            - --cni-bin-dir={{ . }}
            {{- end }}
            - --kubelet-dir={{ $v.cni.kubeletDir }}
            - --capture-addresses={{ $v.nodeAgent.captureAddresses }}
            - --network-policies={{ $v.nodeAgent.networkPolicies }}
            {{- if eq $v.nodeAgent.pluginPolicies "bypass" }}
            - --plugin-policies=bypass
            {{- end }}
            {{- with $v.config }}
            - {{ printf "--config-text=%s" . | toJson }}
            {{- end }}
          env:
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: STARLING_MESH_ADVERTISE, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: STARLING_MESH_SEEDS, value: {{ join "," $v.seeds | quote }} }
            - { name: STARLING_MESH_GOSSIP_PORT, value: {{ $v.nodeAgent.gossipPort | quote }} }
            - { name: STARLING_MESH_QUIC_PORT, value: {{ $v.nodeAgent.quicPort | quote }} }
            - { name: STARLING_NODE_SHARDS, value: {{ $v.nodeAgent.shards | quote }} }
            - { name: STARLING_ADMIN_LISTEN, value: "{{ $v.nodeAgent.adminAddress }}:{{ $v.nodeAgent.adminPort }}" }
            - { name: STARLING_DNS_SUFFIX, value: {{ $v.suffix | quote }} }
            {{- with $drainSeconds }}
            - { name: STARLING_DEFAULTS_DRAIN_TIMEOUT, value: {{ . }}s }
            {{- end }}
            {{- with $upgradeGraceSeconds }}
            - { name: STARLING_NODE_UPGRADE_GRACE, value: {{ . }}s }
            {{- end }}
            - { name: STARLING_IDENTITY_TOKEN_FILE, value: /var/run/secrets/starling/token }
            {{- include "starling.fingerprint" $v | nindent 12 }}
          # The admin socket belongs to this pod. Until it exists, the previous agent would answer the other probes.
          startupProbe: { exec: { command: [starling, status] }, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: {{ $drainSeconds | default 25 | add 575 }}, terminationGracePeriodSeconds: {{ $stopSeconds }} }
          # Kubernetes deletes a replaced pod that is not ready, so it must stay ready until its successor has served or failed.
          readinessProbe: { httpGet: { host: 127.0.0.1, port: {{ $v.nodeAgent.adminPort }}, path: /ready }, periodSeconds: 2, failureThreshold: 30 }
          livenessProbe: { httpGet: { host: 127.0.0.1, port: {{ $v.nodeAgent.adminPort }}, path: /live }, failureThreshold: 6, terminationGracePeriodSeconds: {{ $stopSeconds }} }
          resources: {{ toJson $v.nodeAgent.resources }}
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
            # To enter the network namespace of a pod, and to add rules and sockets there. CNI directories may belong to other users.
            capabilities: { drop: [ALL], add: [SYS_ADMIN, NET_ADMIN, NET_BIND_SERVICE, DAC_OVERRIDE] }
            seccompProfile: { type: RuntimeDefault }
            appArmorProfile: { type: Unconfined }
            {{- with $v.nodeAgent.seLinuxOptions }}
            seLinuxOptions: {{ toJson . }}
            {{- end }}
          volumeMounts:
            - { name: starling-node-token, mountPath: /var/run/secrets/starling, readOnly: true }
            - { name: run, mountPath: /run/starling }
            - { name: netns, mountPath: /run/netns, mountPropagation: HostToContainer }
            - { name: cni-state, mountPath: /var/lib/cni }
            - { name: cni-conf, mountPath: {{ $v.cni.confDir }} }
            - { name: cni-bin, mountPath: {{ $v.cni.binDir | default "/opt" }} }
      volumes:
        # The CNI plugin looks for a volume of this name.
        - name: starling-node-token
          projected:
            sources:
              - serviceAccountToken: { audience: {{ if $v.ownMesh }}starling{{ else }}"starling:{{ lower $v.fingerprint }}"{{ end }}, path: token }
        - { name: run, emptyDir: { medium: Memory } }
        - { name: netns, hostPath: { path: /var/run/netns, type: DirectoryOrCreate } }
        - { name: cni-state, hostPath: { path: /var/lib/cni, type: DirectoryOrCreate } }
        - { name: cni-conf, hostPath: { path: {{ $v.cni.confDir }} } }
        - { name: cni-bin, hostPath: { path: {{ $v.cni.binDir | default "/opt" }} } }
{{- end }}
