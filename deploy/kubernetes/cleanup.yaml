# Written by deploy/kubernetes/render from the chart. Apply it after deleting the DaemonSet starling-node.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: starling-cleanup
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/version: "0.5.0"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-cleanup
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/version: "0.5.0"
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [list, watch] }
  - { apiGroups: [starling.mesh], resources: [authorizationpolicies, quotas, homes], verbs: [list] }
  - { apiGroups: [starling.mesh], resources: [authorizationpolicies/status, quotas/status, homes/status], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: starling-cleanup
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: starling-cleanup }
subjects: [{ kind: ServiceAccount, name: starling-cleanup, namespace: starling }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: starling-cleanup
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/version: "0.5.0"
rules:
  - { apiGroups: [""], resources: [pods], verbs: [list, watch, create, delete] }
  - { apiGroups: [apps], resources: [daemonsets], resourceNames: [starling-node], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: starling-cleanup
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: starling-cleanup }
subjects: [{ kind: ServiceAccount, name: starling-cleanup, namespace: starling }]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: starling-cleanup
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/version: "0.5.0"
spec:
  activeDeadlineSeconds: 280
  backoffLimit: 2
  template:
    spec:
      serviceAccountName: starling-cleanup
      enableServiceLinks: false
      # A broken CNI plugin must not prevent its own removal.
      hostNetwork: true
      nodeSelector: { kubernetes.io/os: linux }
      restartPolicy: Never
      # The pod may land on a node that has just failed, and a Job does not complete while it has a terminating pod.
      terminationGracePeriodSeconds: 0
      tolerations:
        - { key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0 }
        - { key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 0 }
      containers:
        - name: cleanup
          image: "localhost/starling:0.5.0"
          resources:
            requests: { cpu: 10m, memory: 48Mi }
            limits: { memory: 512Mi }
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          args:
            - k8s
            - cleanup
            - |
              {
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {
                  "generateName": "starling-clean-node-",
                  "labels": {
                    "app.kubernetes.io/component": "clean-node",
                    "app.kubernetes.io/name": "starling"
                  }
                },
                "spec": {
                  "automountServiceAccountToken": false,
                  "containers": [
                    {
                      "args": [
                        "k8s",
                        "clean-node",
                        "--cni-conf-dir=/etc/cni/net.d"
                      ],
                      "image": "localhost/starling:0.5.0",
                      "name": "clean-node",
                      "securityContext": {
                        "appArmorProfile": {
                          "type": "Unconfined"
                        },
                        "capabilities": {
                          "add": [
                            "SYS_ADMIN",
                            "NET_ADMIN",
                            "DAC_OVERRIDE"
                          ],
                          "drop": [
                            "ALL"
                          ]
                        },
                        "readOnlyRootFilesystem": true,
                        "runAsGroup": 0,
                        "runAsUser": 0,
                        "seccompProfile": {
                          "type": "RuntimeDefault"
                        }
                      },
                      "terminationMessagePolicy": "FallbackToLogsOnError",
                      "volumeMounts": [
                        {
                          "mountPath": "/run/netns",
                          "mountPropagation": "HostToContainer",
                          "name": "netns"
                        },
                        {
                          "mountPath": "/var/lib/cni",
                          "name": "cni-state"
                        },
                        {
                          "mountPath": "/etc/cni/net.d",
                          "name": "cni-conf"
                        },
                        {
                          "mountPath": "/opt",
                          "name": "cni-bin"
                        }
                      ]
                    }
                  ],
                  "enableServiceLinks": false,
                  "hostNetwork": true,
                  "imagePullSecrets": [],
                  "nodeSelector": {
                    "kubernetes.io/os": "linux"
                  },
                  "restartPolicy": "Never",
                  "terminationGracePeriodSeconds": 0,
                  "tolerations": [
                    {
                      "operator": "Exists"
                    }
                  ],
                  "volumes": [
                    {
                      "hostPath": {
                        "path": "/var/run/netns",
                        "type": "DirectoryOrCreate"
                      },
                      "name": "netns"
                    },
                    {
                      "hostPath": {
                        "path": "/var/lib/cni",
                        "type": "DirectoryOrCreate"
                      },
                      "name": "cni-state"
                    },
                    {
                      "hostPath": {
                        "path": "/etc/cni/net.d"
                      },
                      "name": "cni-conf"
                    },
                    {
                      "hostPath": {
                        "path": "/opt"
                      },
                      "name": "cni-bin"
                    }
                  ]
                }
              }
