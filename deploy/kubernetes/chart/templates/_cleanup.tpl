{{/* Metadata of the cleanup hook's objects. Arguments: root, Helm events, weight, and whether it has a namespace. */}}
{{- define "starling.cleanupMetadata" -}}
{{ include "starling.metadata" (list (index . 0) "cleanup" (index . 3)) }}
  annotations:
    helm.sh/hook: {{ index . 1 }}
    helm.sh/hook-weight: {{ index . 2 | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/* The pod that cleans one node. It has no owner and no token: on a node that is off, it outlives the Job. */}}
{{- define "starling.cleanupPod" -}}
apiVersion: v1
kind: Pod
metadata:
  generateName: starling-clean-node-
  labels:
    {{- include "starling.selector" "clean-node" | nindent 4 }}
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  imagePullSecrets: {{ toJson .imagePullSecrets }}
  hostNetwork: true
  nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") .nodeAgent.nodeSelector | toJson }}
  tolerations: [{ operator: Exists }]
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  containers:
    - name: clean-node
      image: {{ .image | quote }}
      args:
        - k8s
        - clean-node
        - --cni-conf-dir={{ .cni.confDir }}
        {{- with .cni.binDir }}
        - --cni-bin-dir={{ . }}
        {{- end }}
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        runAsUser: 0
        runAsGroup: 0
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL], add: [SYS_ADMIN, NET_ADMIN, DAC_OVERRIDE] }
        seccompProfile: { type: RuntimeDefault }
        appArmorProfile: { type: Unconfined }
        {{- with .nodeAgent.seLinuxOptions }}
        seLinuxOptions: {{ toJson . }}
        {{- end }}
      volumeMounts:
        - { name: netns, mountPath: /run/netns, mountPropagation: HostToContainer }
        - { name: cni-state, mountPath: /var/lib/cni }
        - { name: cni-conf, mountPath: {{ .cni.confDir }} }
        - { name: cni-bin, mountPath: {{ .cni.binDir | default "/opt" }} }
  volumes:
    - { name: netns, hostPath: { path: /var/run/netns, type: DirectoryOrCreate } }
    - { name: cni-state, hostPath: { path: /var/lib/cni, type: DirectoryOrCreate } }
    - { name: cni-conf, hostPath: { path: {{ .cni.confDir }} } }
    - { name: cni-bin, hostPath: { path: {{ .cni.binDir | default "/opt" }} } }
{{- end }}
