# Nodes of an existing mesh, such as 10.0.0.1:7947. Without any, the cluster makes a mesh of its own.
seeds: []
# Fingerprint of that mesh: `starling identity --fingerprint` on one of its hosts.
fingerprint: ""
# To move an installed cluster to another mesh, name the one that it leaves: its fingerprint, or `standalone`.
leaveMesh: []
# Lets the API server refuse such a move without leaveMesh, also from Argo CD, kubectl and `helm rollback`.
# It then also refuses policies, quotas and homes with unknown keys.
admissionPolicy: true
# With seeds: let everyone read the public keys that sign pod tokens, so that enrollers get new ones by themselves.
publishSigningKeys: true

image:
  repository: localhost/starling
  # Default: the version of the chart.
  tag: ""
# Pods with a sidecar get them too, so copy these Secrets to their namespaces.
imagePullSecrets: []

# TOML that is added to the configuration of all agents.
config: ""
# Domain of the mesh, as `dns.suffix` on its other hosts.
suffix: mesh
clusterDomain: cluster.local

# One agent on each node, for pods with the label starling.mesh/inject=enabled.
nodeAgent:
  enabled: true
  # Send calls to ordinary Service names, cluster IPs and pod IPs through the mesh.
  captureAddresses: true
  # NetworkPolicies for calls through the mesh: enforce, audit (only `starling check` reports them) or ignore.
  networkPolicies: enforce
  # The mesh cannot evaluate admin policies, or those of Calico, Cilium and EKS. Where one may apply, a mesh call needs an
  # Allow rule (restrict), or passes (bypass).
  pluginPolicies: restrict
  # Ports of the node. Open the first two between all hosts of the mesh.
  gossipPort: 7946
  quicPort: 7947
  adminPort: 4191
  # 0.0.0.0 lets Prometheus read /metrics.
  adminAddress: 127.0.0.1
  # Worker threads.
  shards: 2
  # Seconds for which a new agent must be ready before an upgrade continues. Until then, the old one can take the node back.
  minReadySeconds: 10
  # Nodes that are upgraded at a time: a number, or a percentage such as 2%.
  maxSurge: 1
  # RollingUpdate, or OnDelete: an agent is replaced only when you delete its pod, as while draining its node.
  updateStrategy: RollingUpdate
  # Seconds that open requests get when an agent stops without a takeover. Default: `defaults.drain_timeout`, which is 25.
  drainSeconds: ""
  # Seconds that they get after the next agent has taken over. Default: `node.upgrade_grace`, which is 3600.
  upgradeGraceSeconds: ""
  # Key of a taint with which your nodes register. The webhook removes it once the node's agent is ready.
  startupTaint: ""
  # On nodes that enforce SELinux: { type: spc_t }.
  seLinuxOptions: {}
  priorityClassName: system-node-critical
  nodeSelector: {}
  tolerations:
    - operator: Exists
  resources:
    requests: { cpu: 200m, memory: 96Mi }

# Directories of the nodes.
cni:
  confDir: /etc/cni/net.d
  # Default: /opt/cni/bin or /opt/lib/cni, whichever has the main plugin.
  binDir: ""
  kubeletDir: /var/lib/kubelet

# Adds sidecars to pods with the label starling.mesh/inject=sidecar; without node agents also to those with `enabled`.
# With node agents, it keeps labelled pods off nodes whose agent is not ready.
webhook:
  enabled: true
  # While no replica responds, pods of labelled namespaces go to any node (Ignore) or to none (Fail).
  # auto is Fail once the API server has reached the webhook.
  placementFailurePolicy: auto
  # The API server must reach this port of the pods. Private GKE clusters allow only 443 and 10250.
  port: 10250
  replicas: 2
  # NetworkPolicies for calls to sidecars: enforce, audit, ignore, or auto for the value of nodeAgent.networkPolicies.
  networkPolicies: auto
  # Merged into the container of each new sidecar, such as { resources: { limits: { memory: 512Mi } } }. Lists are appended.
  sidecar: {}

# Serves Services with the annotation starling.mesh/import. Needs node agents.
gateway:
  enabled: true
  replicas: 2

# Gateways to other meshes. A MeshLink lists them as `gateways: ["starling-link-*"]`.
linkGateway:
  # Names of those MeshLinks. Without any, no gateway runs.
  links: []
  replicas: 2
  # Worker threads.
  shards: 1
  # Seconds that a new gateway gets to connect before a rollout stops an old one.
  minReadySeconds: 15
  resources:
    requests: { cpu: 100m, memory: 64Mi }
    limits: { memory: 512Mi }
  # Lets other meshes dial this cluster, over TCP. Without it, the gateways only dial.
  service:
    enabled: false
    # LoadBalancer, NodePort or ClusterIP.
    type: LoadBalancer
    port: 7948
    annotations: {}
    # Addresses that may connect, such as 203.0.113.0/24. Default: all.
    loadBalancerSourceRanges: []

# Publishes HTTPRoute, GRPCRoute, AuthorizationPolicy, Quota and Home resources, in the namespaces of `starling k8s allow`.
controller:
  enabled: true
  # No request needs the controller. Further replicas stand by.
  replicas: 1

# The two enrollers of a cluster without seeds.
enroller:
  # Also run them in a mesh that this cluster has joined, with the identities in the Secrets starling-enroller-0 and -1. Seeds are then optional.
  enabled: false
  # What node agents may run and call as, like `starling k8s trust --service`. Default: all services.
  services: []
  trustDomain: cluster.local
  # They use UDP 7950 and 7951, and UDP and TCP 7960 and 7961, of their nodes. Gossip does not pass the NAT of pod networks.
  hostNetwork: true
  resources:
    requests: { cpu: 10m, memory: 48Mi }
    limits: { memory: 512Mi }
