# Written by deploy/kubernetes/render from values.yaml.
seeds: []
fingerprint: ""
leaveMesh: []
admissionPolicy: true
publishSigningKeys: true
image:
  repository: localhost/starling
  tag: ""
imagePullSecrets: []
config: ""
suffix: mesh
clusterDomain: cluster.local
nodeAgent:
  enabled: true
  captureAddresses: true
  networkPolicies: enforce
  pluginPolicies: restrict
  gossipPort: 7946
  quicPort: 7947
  adminPort: 4191
  adminAddress: 127.0.0.1
  shards: 2
  minReadySeconds: 10
  maxSurge: 1
  updateStrategy: RollingUpdate
  drainSeconds: ""
  upgradeGraceSeconds: ""
  startupTaint: ""
  seLinuxOptions: {}
  priorityClassName: system-node-critical
  nodeSelector: {}
  tolerations:
    - operator: Exists
  resources:
    requests: { cpu: 200m, memory: 96Mi }
cni:
  confDir: /etc/cni/net.d
  binDir: ""
  kubeletDir: /var/lib/kubelet
webhook:
  enabled: true
  placementFailurePolicy: auto
  port: 10250
  replicas: 2
  networkPolicies: auto
  sidecar: {}
gateway:
  enabled: true
  replicas: 2
linkGateway:
  links: []
  replicas: 2
  shards: 1
  minReadySeconds: 15
  resources:
    requests: { cpu: 100m, memory: 64Mi }
    limits: { memory: 512Mi }
  service:
    enabled: false
    type: LoadBalancer
    port: 7948
    annotations: {}
    loadBalancerSourceRanges: []
controller:
  enabled: true
  replicas: 1
enroller:
  enabled: false
  services: []
  trustDomain: cluster.local
  hostNetwork: true
  resources:
    requests: { cpu: 10m, memory: 48Mi }
    limits: { memory: 512Mi }
