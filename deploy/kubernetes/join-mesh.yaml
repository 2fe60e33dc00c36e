# Written by deploy/kubernetes/render from the chart.
apiVersion: v1
kind: Namespace
metadata:
  name: starling
  labels: { pod-security.kubernetes.io/enforce: privileged }
---
# Refuses an object that would move the cluster to another mesh, or Starling to another namespace.
# The API server evaluates it once for each pod of the binding.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: starling-mesh.starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: mesh
  annotations: { argocd.argoproj.io/sync-wave: "-2", admissions.enforcer/disabled: "true" }
spec:
  failurePolicy: Fail
  paramKind: { apiVersion: v1, kind: Pod }
  matchConstraints:
    objectSelector: { matchLabels: { app.kubernetes.io/name: starling } }
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [daemonsets, deployments, statefulsets]
        resourceNames: [starling-node, starling-webhook, starling-controller, starling-enroller, starling-link]
      - { apiGroups: [batch], apiVersions: [v1], operations: [CREATE], resources: [jobs] }
      - { apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [configmaps], resourceNames: [starling-mesh] }
      - apiGroups: [admissionregistration.k8s.io]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [mutatingwebhookconfigurations]
        resourceNames: [starling-webhook]
      - { apiGroups: [rbac.authorization.k8s.io], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [clusterrolebindings] }
  matchConditions:
    - { name: is-no-other-job, expression: "request.kind.kind != 'Job' || request.name.startsWith('starling-bootstrap')" }
    - name: is-no-other-binding
      expression: >-
        request.kind.kind != 'ClusterRoleBinding' ||
        request.name == 'starling-' + object.metadata.labels[?'app.kubernetes.io/component'].orValue('')
  variables:
    - name: next
      expression: >-
        object == null ? '' :
        request.kind.group in ['apps', 'batch'] ?
        (dyn(object).spec.template.spec.containers.map(c,
          c.?env.orValue([]).filter(e, e.name == 'STARLING_IDENTITY_FINGERPRINT' && has(e.value)).map(e, string(e.value)) +
          c.?args.orValue([]).filter(a, a.matches('^--fingerprint=[^$]')).map(a, string(a).split('=')[1])
        ).filter(found, size(found) > 0) + [['standalone']])[0][0].lowerAscii() :
        string(object.metadata.?annotations[?'starling.mesh/mesh'].orValue(''))
    - name: previous
      expression: >-
        oldObject == null ? '' :
        request.kind.group in ['apps', 'batch'] ?
        (dyn(oldObject).spec.template.spec.containers.map(c,
          c.?env.orValue([]).filter(e, e.name == 'STARLING_IDENTITY_FINGERPRINT' && has(e.value)).map(e, string(e.value)) +
          c.?args.orValue([]).filter(a, a.matches('^--fingerprint=[^$]')).map(a, string(a).split('=')[1])
        ).filter(found, size(found) > 0) + [['standalone']])[0][0].lowerAscii() :
        string(oldObject.metadata.?annotations[?'starling.mesh/mesh'].orValue(''))
    - name: current
      expression: >-
        (params.spec.containers.map(c,
          c.?env.orValue([]).filter(e, e.name == 'STARLING_IDENTITY_FINGERPRINT' && has(e.value)).map(e, string(e.value)) +
          c.?args.orValue([]).filter(a, a.matches('^--fingerprint=[^$]')).map(a, string(a).split('=')[1])
        ).filter(found, size(found) > 0) + [['standalone']])[0][0].lowerAscii()
    # A pod of a standalone mesh stays pending if that mesh was never created.
    - name: isMember
      expression: >-
        !has(params.metadata.deletionTimestamp) &&
        (params.status.phase == 'Running' || params.status.phase == 'Pending' && variables.current != 'standalone')
    - name: isInOtherNamespace
      expression: >-
        params.metadata.namespace != string(
        request.kind.kind == 'ClusterRoleBinding' ? dyn(object).?subjects[?0].?namespace.orValue(params.metadata.namespace) :
        request.kind.kind == 'MutatingWebhookConfiguration' ?
        dyn(object).?webhooks[?0].?clientConfig.?service.?namespace.orValue(params.metadata.namespace) :
        dyn(request.namespace))
  validations:
    # Other namespaces may have gateways of their own, which need no object of the whole cluster.
    - expression: >-
        !variables.isInOtherNamespace || !variables.isMember ||
        request.name in ['starling-mesh', 'starling-link'] || params.metadata.labels['app.kubernetes.io/component'] == 'link'
      messageExpression: >-
        'Starling is installed in the namespace ' + params.metadata.namespace + ', and this object belongs to another one. ' +
        'Add --namespace ' + params.metadata.namespace + ', or uninstall Starling there first'
    - expression: >-
        variables.isInOtherNamespace ||
        variables.next in ['', variables.previous] || !variables.isMember || variables.current == variables.next ||
        variables.current in object.metadata.?annotations[?'starling.mesh/leave-mesh'].orValue('').lowerAscii().split(',')
      messageExpression: >-
        'this cluster is in the mesh ' + variables.current + ', and this object would move it to the mesh ' + variables.next +
        '. To stay, restore `seeds` and `fingerprint`. To move on purpose, add ' + variables.current +
        ' to the value leaveMesh, or to each `leave-mesh` in the plain manifests'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: starling-mesh.starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: mesh
  annotations: { argocd.argoproj.io/sync-wave: "-2", admissions.enforcer/disabled: "true" }
spec:
  policyName: starling-mesh.starling
  validationActions: [Deny]
  paramRef:
    namespace: starling
    selector:
      matchLabels: { app.kubernetes.io/name: starling }
      matchExpressions: [{ key: app.kubernetes.io/component, operator: In, values: ["node","webhook","controller","enroller","link"] }]
    parameterNotFoundAction: Allow
---
# GKE admits this priority class only in a namespace with a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: starling-node
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.5.0"
spec:
  hard: { pods: 1M }
  scopeSelector:
    matchExpressions: [{ scopeName: PriorityClass, operator: In, values: [system-node-critical] }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: starling-gateway
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.5.0"
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: starling
      app.kubernetes.io/component: gateway
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: starling-webhook
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
    app.kubernetes.io/version: "0.5.0"
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: starling
      app.kubernetes.io/component: webhook
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: starling-controller
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.5.0"
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: starling-gateway
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.5.0"
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: starling-node
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.5.0"
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: starling-webhook
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
    app.kubernetes.io/version: "0.5.0"
---
# The controller fills it for `starling check`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: starling-refused-resources
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: refused-resources
    app.kubernetes.io/version: "0.5.0"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: starling-capture-addresses
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: capture-addresses
    app.kubernetes.io/version: "0.5.0"
data:
  purpose: A rollback to 0.5.0 needs the creation time of this object.
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: starling-network-policies
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: network-policies
    app.kubernetes.io/version: "0.5.0"
data:
  purpose: A rollback to 0.5.0 needs the creation time of this object.
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: starling-safeguards
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: safeguards
    app.kubernetes.io/version: "0.5.0"
data:
  purpose: A rollback to 0.5.0 needs the creation time of this object.
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: starling-mesh
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: mesh
    app.kubernetes.io/version: "0.5.0"
  annotations:
    starling.mesh/mesh: "FINGERPRINT"
    starling.mesh/leave-mesh: ""
    # If the admission policy refuses this object, Argo CD changes no other one.
    argocd.argoproj.io/sync-wave: "-1"
data:
  leave-mesh: ""
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: authorizationpolicies.starling.mesh
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
spec:
  group: starling.mesh
  scope: Namespaced
  names: {"categories":["starling"],"kind":"AuthorizationPolicy","plural":"authorizationpolicies","shortNames":["meshpolicy"],"singular":"authorizationpolicy"}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status' }
        - { name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason' }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
        - { name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message' }
      schema:
        openAPIV3Schema:
          type: object
          x-kubernetes-preserve-unknown-fields: true
          required: [spec]
          properties:
            spec: {"description":"Restricts who can call services.","properties":{"action":{"description":"Effect of a matching rule. The default is Allow.","enum":["Allow","Deny"],"nullable":true,"type":"string"},"mode":{"description":"Audit counts and logs decisions without enforcing them. The default is Enforce.","enum":["Enforce","Audit"],"nullable":true,"type":"string"},"replaces":{"description":"In Audit mode, the name of the enforced policy that this one would replace.","nullable":true,"type":"string"},"rules":{"description":"The policy matches if any rule matches. An Allow policy without rules allows nothing.","items":{"properties":{"from":{"description":"Callers, of which one must match. Omit the key for any caller.","items":{"properties":{"service":{"description":"A service account or service (front), one in another namespace (orders.bank), or a pattern (batch/*).","nullable":true,"type":"string"}},"required":["service"],"type":"object","x-kubernetes-preserve-unknown-fields":true},"minItems":1,"nullable":true,"type":"array"},"to":{"description":"Requests. A request must meet all conditions of one entry. Omit the key for any request.","items":{"properties":{"methods":{"description":"HTTP methods, in upper case.","items":{"type":"string"},"minItems":1,"nullable":true,"type":"array"},"paths":{"description":"Paths such as /items, /items/* or *.js. For gRPC, use /package.Service/Method.","items":{"type":"string"},"minItems":1,"nullable":true,"type":"array"},"ports":{"description":"Ports that clients call, not those that the program listens on.","items":{"maximum":65535,"minimum":1,"type":"integer"},"minItems":1,"nullable":true,"type":"array"}},"type":"object","x-kubernetes-preserve-unknown-fields":true},"minItems":1,"nullable":true,"type":"array"}},"type":"object","x-kubernetes-preserve-unknown-fields":true},"nullable":true,"type":"array"},"services":{"description":"Services to protect, in the policy's namespace. Accepts names and patterns, such as orders, or* and *.","items":{"type":"string"},"minItems":1,"nullable":true,"type":"array"},"tests":{"description":"Calls with their expected results. A change that breaks one is refused.","items":{"properties":{"expect":{"description":"Expected result.","enum":["allowed","denied"],"nullable":true,"type":"string"},"from":{"description":"Calling service.","nullable":true,"type":"string"},"port":{"description":"Called port.","maximum":65535,"minimum":1,"nullable":true,"type":"integer"},"request":{"description":"Method and path, such as GET /items/1. The default is a TCP connection.","nullable":true,"type":"string"},"to":{"description":"Called service. The default is the first of services.","nullable":true,"type":"string"}},"required":["from","expect"],"type":"object","x-kubernetes-preserve-unknown-fields":true},"nullable":true,"type":"array"}},"required":["services"],"type":"object","x-kubernetes-preserve-unknown-fields":true}
            status:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              # Flux takes a resource without a status for ready.
              default: { observedGeneration: -1 }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: quotas.starling.mesh
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
spec:
  group: starling.mesh
  scope: Namespaced
  names: {"categories":["starling"],"kind":"Quota","plural":"quotas","singular":"meshquota"}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status' }
        - { name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason' }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
        - { name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message' }
      schema:
        openAPIV3Schema:
          type: object
          x-kubernetes-preserve-unknown-fields: true
          required: [spec]
          properties:
            spec: {"description":"Limits the requests to one service.","properties":{"headers":{"description":"The responses that get the x-ratelimit headers. The default is Refusals.","enum":["Refusals","Always"],"nullable":true,"type":"string"},"limits":{"description":"A request passes only if every limit that matches it admits it.","items":{"properties":{"burst":{"description":"Number of requests that a rate admits at once after a quiet time.","minimum":0,"nullable":true,"type":"integer"},"by":{"description":"An attribute, such as caller or header:NAME, or a list of up to 8. Each value has its own limit.","nullable":true,"x-kubernetes-preserve-unknown-fields":true},"from":{"description":"Callers, of which one must match. Omit the key for any caller.","items":{"properties":{"service":{"description":"A service account or service (front), one in another namespace (orders.bank), or a pattern (batch/*).","nullable":true,"type":"string"}},"required":["service"],"type":"object","x-kubernetes-preserve-unknown-fields":true},"minItems":1,"nullable":true,"type":"array"},"name":{"description":"Name in `starling usage`, logs and metrics.","nullable":true,"type":"string"},"overrides":{"description":"Different limits for some values of `by`.","items":{"properties":{"burst":{"description":"Burst for each value.","minimum":0,"nullable":true,"type":"integer"},"requests":{"description":"Limit for each value, or unlimited.","nullable":true,"x-kubernetes-int-or-string":true},"values":{"description":"Values of `by`. If `by` lists several attributes, each entry is a list.","items":{"x-kubernetes-preserve-unknown-fields":true},"minItems":1,"nullable":true,"type":"array"}},"required":["values","requests"],"type":"object","x-kubernetes-preserve-unknown-fields":true},"nullable":true,"type":"array"},"per":{"description":"The value second sets a rate. The others set an amount per calendar window in UTC.","enum":["second","minute","hour","day","month"],"nullable":true,"type":"string"},"requests":{"description":"Requests per period. 0 refuses all.","minimum":0,"nullable":true,"type":"integer"},"to":{"description":"Requests. A request must meet all conditions of one entry. Omit the key for any request.","items":{"properties":{"methods":{"description":"HTTP methods, in upper case.","items":{"type":"string"},"minItems":1,"nullable":true,"type":"array"},"paths":{"description":"Paths such as /items, /items/* or *.js. For gRPC, use /package.Service/Method.","items":{"type":"string"},"minItems":1,"nullable":true,"type":"array"},"ports":{"description":"Ports that clients call, not those that the program listens on.","items":{"maximum":65535,"minimum":1,"type":"integer"},"minItems":1,"nullable":true,"type":"array"}},"type":"object","x-kubernetes-preserve-unknown-fields":true},"minItems":1,"nullable":true,"type":"array"}},"required":["requests","per"],"type":"object","x-kubernetes-preserve-unknown-fields":true},"maxItems":32,"minItems":1,"nullable":true,"type":"array"},"mode":{"description":"Audit counts and logs the requests that Enforce would refuse. The default is Enforce.","enum":["Enforce","Audit"],"nullable":true,"type":"string"},"partition":{"description":"Division of a limit between nodes that do not reach each other. The default is Majority.","enum":["Majority","Share","Full"],"nullable":true,"type":"string"},"service":{"description":"A service in the quota's namespace, with all its ports and instances.","nullable":true,"type":"string"},"trustedHops":{"description":"Number of proxies in front of the ingress, used to find the client's address.","maximum":255,"minimum":0,"nullable":true,"type":"integer"}},"required":["service","limits"],"type":"object","x-kubernetes-preserve-unknown-fields":true}
            status:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              # Flux takes a resource without a status for ready.
              default: { observedGeneration: -1 }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: homes.starling.mesh
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
spec:
  group: starling.mesh
  scope: Namespaced
  names: {"categories":["starling"],"kind":"Home","plural":"homes","shortNames":["meshhome"],"singular":"home"}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status' }
        - { name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason' }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
        - { name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message' }
      schema:
        openAPIV3Schema:
          type: object
          x-kubernetes-preserve-unknown-fields: true
          required: [spec]
          properties:
            spec: {"description":"The places whose instances serve the service with this resource's name.","properties":{"anywhere":{"description":"Every instance serves. Replaces places.","nullable":true,"type":"boolean"},"places":{"description":"Hosts and Services. Each place has either host or service.","items":{"properties":{"cluster":{"description":"ID of the Service's cluster, in quotes. The controller adds it.","nullable":true,"type":"string"},"host":{"description":"The programs and containers of the host with this name.","nullable":true,"type":"string"},"service":{"description":"The pods of a Service, as NAME or NAMESPACE/NAME.","nullable":true,"type":"string"}},"type":"object","x-kubernetes-preserve-unknown-fields":true},"maxItems":64,"nullable":true,"type":"array"}},"type":"object","x-kubernetes-preserve-unknown-fields":true}
            status:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              # Flux takes a resource without a status for ready.
              default: { observedGeneration: -1 }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-controller
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.5.0"
rules:
  - { apiGroups: [""], resources: [namespaces], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
  - { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [get, list, watch] }
  - { apiGroups: [starling.mesh], resources: [authorizationpolicies, quotas, homes], verbs: [list, watch] }
  - { apiGroups: [starling.mesh], resources: [authorizationpolicies/status, quotas/status, homes/status], verbs: [patch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes, grpcroutes], verbs: [list, watch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes/status, grpcroutes/status], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-resources-admin
  labels: { rbac.authorization.k8s.io/aggregate-to-admin: "true" }
rules:
  - { apiGroups: [starling.mesh], resources: [authorizationpolicies, quotas, homes], verbs: [create, update, patch, delete, deletecollection] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-resources-view
  labels: { rbac.authorization.k8s.io/aggregate-to-view: "true" }
rules:
  - { apiGroups: [starling.mesh], resources: [authorizationpolicies, quotas, homes], verbs: [get, list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-gateway
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.5.0"
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch, create, patch, delete] }
  - { apiGroups: [rbac.authorization.k8s.io], resources: [clusterroles], resourceNames: [starling-gateway], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-node
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.5.0"
rules:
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
  - { apiGroups: [""], resources: [namespaces], resourceNames: [starling], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-webhook
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
    app.kubernetes.io/version: "0.5.0"
rules:
  - { apiGroups: [""], resources: [services, pods, namespaces], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [pods, namespaces], verbs: [get] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list] }
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [starling-webhook]
    verbs: [get, list, watch, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: starling-controller
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: starling-controller }
subjects: [{ kind: ServiceAccount, name: starling-controller, namespace: starling }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: starling-gateway
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: starling-gateway }
subjects: [{ kind: ServiceAccount, name: starling-gateway, namespace: starling }]
---
# A node agent only reads, and creates events: a node that is broken into changes nothing on others.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: starling-node
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: starling-node }
subjects: [{ kind: ServiceAccount, name: starling-node, namespace: starling }]
---
# Enrollers outside the cluster download its public keys from /openid/v1/jwks.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: starling-signing-keys
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: signing-keys
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:service-account-issuer-discovery" }
subjects: [{ apiGroup: rbac.authorization.k8s.io, kind: Group, name: "system:unauthenticated" }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: starling-webhook
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: starling-webhook }
subjects: [{ kind: ServiceAccount, name: starling-webhook, namespace: starling }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: starling-controller
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.5.0"
rules:
  - { apiGroups: [""], resources: [secrets, configmaps], resourceNames: [starling-controller], verbs: [get, create, patch] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [starling-route-backends], verbs: [create, patch] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [starling-refused-resources], verbs: [patch] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [starling-controller], verbs: [get, patch] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: starling-node
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.5.0"
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [starling-route-backends, starling-refused-resources], verbs: [list, watch] }
  - { apiGroups: [apps], resources: [daemonsets], resourceNames: [starling-node], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: starling-webhook
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
    app.kubernetes.io/version: "0.5.0"
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [starling-webhook], verbs: [get, create, patch] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [starling-network-policies], verbs: [patch] }
  # Takes retired node agents out of their DaemonSet, whose rollout would otherwise wait for them.
  - { apiGroups: [""], resources: [pods], verbs: [patch] }
  # A replica that shares its node with another one evicts itself.
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create] }
  - { apiGroups: [apps], resources: [daemonsets], resourceNames: [starling-node], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: starling-controller
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: starling-controller }
subjects: [{ kind: ServiceAccount, name: starling-controller, namespace: starling }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: starling-node
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: starling-node }
subjects: [{ kind: ServiceAccount, name: starling-node, namespace: starling }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: starling-webhook
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
    app.kubernetes.io/version: "0.5.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: starling-webhook }
subjects: [{ kind: ServiceAccount, name: starling-webhook, namespace: starling }]
---
# The replicas read each other's addresses from its EndpointSlices.
apiVersion: v1
kind: Service
metadata:
  name: starling-gateway
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.5.0"
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: gateway
---
apiVersion: v1
kind: Service
metadata:
  name: starling-webhook
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
    app.kubernetes.io/version: "0.5.0"
spec:
  selector:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
  ports: [{ name: https, port: 443, targetPort: 10250 }, { name: sidecars, port: 4190 }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: starling-node
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.5.0"
  annotations: { starling.mesh/leave-mesh: "" }
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: starling
      app.kubernetes.io/component: node
  # The new agent takes the sockets of the pods from the old one. So the pods declare no ports, which would conflict.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  minReadySeconds: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/name: starling
        app.kubernetes.io/component: node
        # The image has `starling k8s cleanup`.
        starling.mesh/cleanup: supported
    spec:
      serviceAccountName: starling-node
      enableServiceLinks: false
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: "system-node-critical"
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      # A replaced agent finishes its open calls while its pod terminates.
      terminationGracePeriodSeconds: 3630
      containers:
        - name: agent
          image: "localhost/starling:0.5.0"
          args:
            - k8s
            - node
            - --node-name=$(NODE_NAME)
            - --cni-conf-dir=/etc/cni/net.d
            - --kubelet-dir=/var/lib/kubelet
            - --capture-addresses=true
            - --network-policies=enforce
          env:
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: STARLING_MESH_ADVERTISE, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: STARLING_MESH_SEEDS, value: "SEEDS" }
            - { name: STARLING_MESH_GOSSIP_PORT, value: "7946" }
            - { name: STARLING_MESH_QUIC_PORT, value: "7947" }
            - { name: STARLING_NODE_SHARDS, value: "2" }
            - { name: STARLING_ADMIN_LISTEN, value: "127.0.0.1:4191" }
            - { name: STARLING_DNS_SUFFIX, value: "mesh" }
            - { name: STARLING_IDENTITY_TOKEN_FILE, value: /var/run/secrets/starling/token }
            - name: STARLING_IDENTITY_FINGERPRINT
              value: "FINGERPRINT"
          # The admin socket belongs to this pod. Until it exists, the previous agent would answer the other probes.
          startupProbe: { exec: { command: [starling, status] }, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 600, terminationGracePeriodSeconds: 55 }
          # Kubernetes deletes a replaced pod that is not ready, so it must stay ready until its successor has served or failed.
          readinessProbe: { httpGet: { host: 127.0.0.1, port: 4191, path: /ready }, periodSeconds: 2, failureThreshold: 30 }
          livenessProbe: { httpGet: { host: 127.0.0.1, port: 4191, path: /live }, failureThreshold: 6, terminationGracePeriodSeconds: 55 }
          resources: {"requests":{"cpu":"200m","memory":"96Mi"}}
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
            # To enter the network namespace of a pod, and to add rules and sockets there. CNI directories may belong to other users.
            capabilities: { drop: [ALL], add: [SYS_ADMIN, NET_ADMIN, NET_BIND_SERVICE, DAC_OVERRIDE] }
            seccompProfile: { type: RuntimeDefault }
            appArmorProfile: { type: Unconfined }
          volumeMounts:
            - { name: starling-node-token, mountPath: /var/run/secrets/starling, readOnly: true }
            - { name: run, mountPath: /run/starling }
            - { name: netns, mountPath: /run/netns, mountPropagation: HostToContainer }
            - { name: cni-state, mountPath: /var/lib/cni }
            - { name: cni-conf, mountPath: /etc/cni/net.d }
            - { name: cni-bin, mountPath: /opt }
      volumes:
        # The CNI plugin looks for a volume of this name.
        - name: starling-node-token
          projected:
            sources:
              - serviceAccountToken: { audience: "starling:FINGERPRINT", path: token }
        - { name: run, emptyDir: { medium: Memory } }
        - { name: netns, hostPath: { path: /var/run/netns, type: DirectoryOrCreate } }
        - { name: cni-state, hostPath: { path: /var/lib/cni, type: DirectoryOrCreate } }
        - { name: cni-conf, hostPath: { path: /etc/cni/net.d } }
        - { name: cni-bin, hostPath: { path: /opt } }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: starling-controller
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.5.0"
  annotations: { starling.mesh/leave-mesh: "" }
spec:
  replicas: 1
  # A controller that refuses its configuration must not replace one that works.
  minReadySeconds: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: starling
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: starling
        app.kubernetes.io/component: controller
        starling.mesh/inject: disabled
    spec:
      serviceAccountName: starling-controller
      enableServiceLinks: false
      nodeSelector: { kubernetes.io/os: linux }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: starling
              app.kubernetes.io/component: controller
      containers:
        - name: controller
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
            - controller
            - $(POD_NAME)
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: STARLING_MESH_ADVERTISE, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: STARLING_MESH_SEEDS, value: "SEEDS" }
            - { name: STARLING_NODE_SHARDS, value: "1" }
            - { name: STARLING_ADMIN_LISTEN, value: "off" }
            - { name: STARLING_IDENTITY_TOKEN_FILE, value: /var/run/secrets/starling/token }
            - name: STARLING_IDENTITY_FINGERPRINT
              value: "FINGERPRINT"
          volumeMounts:
            - { name: token, mountPath: /var/run/secrets/starling, readOnly: true }
            - { name: identity, mountPath: /etc/starling/identity }
            - { name: run, mountPath: /run/starling }
            - { name: data, mountPath: /var/lib/starling }
      volumes:
        - name: token
          projected:
            sources:
              - serviceAccountToken: { audience: "starling:FINGERPRINT", path: token }
        - { name: identity, emptyDir: { medium: Memory } }
        - { name: run, emptyDir: { medium: Memory } }
        - { name: data, emptyDir: { medium: Memory } }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: starling-gateway
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.5.0"
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: starling
      app.kubernetes.io/component: gateway
  template:
    metadata:
      labels:
        app.kubernetes.io/name: starling
        app.kubernetes.io/component: gateway
        starling.mesh/inject: enabled
    spec:
      serviceAccountName: starling-gateway
      enableServiceLinks: false
      nodeSelector: { kubernetes.io/os: linux }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: starling
              app.kubernetes.io/component: gateway
      # Names of the mesh skip the search domains.
      dnsConfig: { options: [{ name: ndots, value: "1" }] }
      containers:
        - name: gateway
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
          args: [k8s, gateway, --suffix=mesh]
          readinessProbe: { tcpSocket: { port: 4191 }, periodSeconds: 2 }
          # Until kube-proxy has removed the pod.
          lifecycle: { preStop: { sleep: { seconds: 3 } } }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: starling-webhook
  namespace: starling
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
    app.kubernetes.io/version: "0.5.0"
  annotations: { starling.mesh/leave-mesh: "" }
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: starling
      app.kubernetes.io/component: webhook
  template:
    metadata:
      labels:
        app.kubernetes.io/name: starling
        app.kubernetes.io/component: webhook
    spec:
      serviceAccountName: starling-webhook
      enableServiceLinks: false
      tolerations: [{"effect":"NoExecute","key":"node.kubernetes.io/not-ready","operator":"Exists","tolerationSeconds":5},{"effect":"NoExecute","key":"node.kubernetes.io/unreachable","operator":"Exists","tolerationSeconds":5}]
      nodeSelector: { kubernetes.io/os: linux }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: starling
              app.kubernetes.io/component: webhook
      containers:
        - name: webhook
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
            - webhook
            - --port=10250
            - --image=localhost/starling:0.5.0
            - --seed=SEEDS
            - --fingerprint=$(STARLING_IDENTITY_FINGERPRINT)
            - --suffix=mesh
            - --webhook=starling-webhook.starling.svc.cluster.local
            - --capture-addresses=true
            - --network-policies=enforce
          env:
            - name: STARLING_IDENTITY_FINGERPRINT
              value: "FINGERPRINT"
          readinessProbe: { tcpSocket: { port: 10250 }, periodSeconds: 2 }
          lifecycle: { preStop: { sleep: { seconds: 3 } } }
          volumeMounts: [{ name: tmp, mountPath: /tmp }]
      volumes: [{ name: tmp, emptyDir: { medium: Memory } }]
---
# The replicas add their certificates as `caBundle`.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: starling-webhook
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: webhook
    app.kubernetes.io/version: "0.5.0"
  annotations:
    # Otherwise AKS rewrites the selectors, which then conflict with the next upgrade.
    admissions.enforcer/disabled: "true"
    starling.mesh/mesh: "FINGERPRINT"
    starling.mesh/leave-mesh: ""
webhooks:
  - name: namespace.sidecar.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    timeoutSeconds: 5
    clientConfig: { service: { name: starling-webhook, namespace: starling, path: /inject } }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }]
    namespaceSelector: { matchExpressions: [{"key":"kubernetes.io/metadata.name","operator":"NotIn","values":["kube-system","starling"]},{"key":"starling.mesh/inject","operator":"In","values":["sidecar"]}] }
    objectSelector: { matchExpressions: [{"key":"starling.mesh/inject","operator":"DoesNotExist"}] }
  - name: pod.sidecar.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    timeoutSeconds: 5
    clientConfig: { service: { name: starling-webhook, namespace: starling, path: /inject } }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }]
    namespaceSelector: { matchExpressions: [{"key":"kubernetes.io/metadata.name","operator":"NotIn","values":["kube-system","starling"]}] }
    objectSelector: { matchExpressions: [{"key":"starling.mesh/inject","operator":"In","values":["sidecar"]}] }
  - name: guard.placement.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    timeoutSeconds: 10
    clientConfig: { service: { name: starling-webhook, namespace: starling, path: /place } }
    matchConditions:
      - { name: names-a-node, expression: "request.kind.kind == 'Binding' || has(object.spec.nodeName)" }
      # False once the webhook's Role is gone, so that this object blocks no pod if it outlives the installation.
      - name: is-installed
        expression: >-
          authorizer.serviceAccount('starling', 'starling-webhook').group('').resource('configmaps')
          .namespace('starling').name('starling-network-policies').check('patch').allowed()
    namespaceSelector:
      matchExpressions: [{"key":"kubernetes.io/metadata.name","operator":"NotIn","values":["kube-system","starling"]}, { key: starling.mesh/inject, operator: In, values: [enabled] }]
  - name: namespace.placement.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    timeoutSeconds: 10
    clientConfig: { service: { name: starling-webhook, namespace: starling, path: /place } }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods, pods/binding] }]
    matchConditions:
      - { name: names-a-node, expression: "request.kind.kind == 'Binding' || has(object.spec.nodeName)" }
    namespaceSelector:
      matchExpressions: [{"key":"kubernetes.io/metadata.name","operator":"NotIn","values":["kube-system","starling"]}, { key: starling.mesh/inject, operator: In, values: [enabled] }]
  - name: pod.placement.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    timeoutSeconds: 2
    clientConfig: { service: { name: starling-webhook, namespace: starling, path: /place } }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods, pods/binding] }]
    matchConditions:
      - { name: names-a-node, expression: "request.kind.kind == 'Binding' || has(object.spec.nodeName)" }
    namespaceSelector:
      matchExpressions: [{"key":"kubernetes.io/metadata.name","operator":"NotIn","values":["kube-system","starling"]}, { key: starling.mesh/inject, operator: NotIn, values: [enabled] }]
  - name: headroom.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    timeoutSeconds: 2
    clientConfig: { service: { name: starling-webhook, namespace: starling, path: /headroom } }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }]
    namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: "starling" } }
    objectSelector: { matchLabels: { app.kubernetes.io/component: node } }
  - name: probe.placement.starling.mesh
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    timeoutSeconds: 2
    clientConfig: { service: { name: starling-webhook, namespace: starling, path: /place } }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [configmaps] }]
    matchConditions:
      - { name: is-probe, expression: "request.userInfo.username == 'system:serviceaccount:starling:starling-webhook'" }
    namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: "starling" } }
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: starling-authorizationpolicies
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: authorizationpolicies
    app.kubernetes.io/version: "0.5.0"
  annotations: { admissions.enforcer/disabled: "true" }
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules: [{ apiGroups: [starling.mesh], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [authorizationpolicies] }]
  matchConditions:
    # A stored resource with an unknown key must still be able to lose its finalizers.
    - { name: changes-spec, expression: "oldObject == null || object.spec != oldObject.spec" }
  variables:
    - { name: spec, expression: dyn(object.spec) }
  validations:
    - expression: "variables.spec.all(key, key in ['action', 'mode', 'replaces', 'rules', 'services', 'tests'] && variables.spec[key] != null)"
      message: "spec has an unknown or empty key; known here: action, mode, replaces, rules, services, tests"
    - expression: "!('rules' in variables.spec) || variables.spec['rules'] == null || variables.spec['rules'].all(of_rules, of_rules.all(key, key in ['from', 'to'] && of_rules[key] != null))"
      message: "spec.rules[] has an unknown or empty key; known here: from, to"
    - expression: "!('rules' in variables.spec) || variables.spec['rules'] == null || variables.spec['rules'].all(of_rules, !('from' in of_rules) || of_rules['from'] == null || of_rules['from'].all(of_from, of_from.all(key, key in ['service'] && of_from[key] != null)))"
      message: "spec.rules[].from[] has an unknown or empty key; known here: service"
    - expression: "!('rules' in variables.spec) || variables.spec['rules'] == null || variables.spec['rules'].all(of_rules, !('to' in of_rules) || of_rules['to'] == null || of_rules['to'].all(of_to, of_to.all(key, key in ['methods', 'paths', 'ports'] && of_to[key] != null)))"
      message: "spec.rules[].to[] has an unknown or empty key; known here: methods, paths, ports"
    - expression: "!('tests' in variables.spec) || variables.spec['tests'] == null || variables.spec['tests'].all(of_tests, of_tests.all(key, key in ['expect', 'from', 'port', 'request', 'to'] && of_tests[key] != null))"
      message: "spec.tests[] has an unknown or empty key; known here: expect, from, port, request, to"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: starling-homes
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: homes
    app.kubernetes.io/version: "0.5.0"
  annotations: { admissions.enforcer/disabled: "true" }
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules: [{ apiGroups: [starling.mesh], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [homes] }]
  matchConditions:
    # A stored resource with an unknown key must still be able to lose its finalizers.
    - { name: changes-spec, expression: "oldObject == null || object.spec != oldObject.spec" }
  variables:
    - { name: spec, expression: dyn(object.spec) }
  validations:
    - expression: "variables.spec.all(key, key in ['anywhere', 'places'] && variables.spec[key] != null)"
      message: "spec has an unknown or empty key; known here: anywhere, places"
    - expression: "!('places' in variables.spec) || variables.spec['places'] == null || variables.spec['places'].all(of_places, of_places.all(key, key in ['cluster', 'host', 'service'] && of_places[key] != null))"
      message: "spec.places[] has an unknown or empty key; known here: cluster, host, service"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: starling-quotas
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: quotas
    app.kubernetes.io/version: "0.5.0"
  annotations: { admissions.enforcer/disabled: "true" }
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules: [{ apiGroups: [starling.mesh], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [quotas] }]
  matchConditions:
    # A stored resource with an unknown key must still be able to lose its finalizers.
    - { name: changes-spec, expression: "oldObject == null || object.spec != oldObject.spec" }
  variables:
    - { name: spec, expression: dyn(object.spec) }
  validations:
    - expression: "variables.spec.all(key, key in ['headers', 'limits', 'mode', 'partition', 'service', 'trustedHops'] && variables.spec[key] != null)"
      message: "spec has an unknown or empty key; known here: headers, limits, mode, partition, service, trustedHops"
    - expression: "!('limits' in variables.spec) || variables.spec['limits'] == null || variables.spec['limits'].all(of_limits, of_limits.all(key, key in ['burst', 'by', 'from', 'name', 'overrides', 'per', 'requests', 'to'] && of_limits[key] != null))"
      message: "spec.limits[] has an unknown or empty key; known here: burst, by, from, name, overrides, per, requests, to"
    - expression: "!('limits' in variables.spec) || variables.spec['limits'] == null || variables.spec['limits'].all(of_limits, !('from' in of_limits) || of_limits['from'] == null || of_limits['from'].all(of_from, of_from.all(key, key in ['service'] && of_from[key] != null)))"
      message: "spec.limits[].from[] has an unknown or empty key; known here: service"
    - expression: "!('limits' in variables.spec) || variables.spec['limits'] == null || variables.spec['limits'].all(of_limits, !('overrides' in of_limits) || of_limits['overrides'] == null || of_limits['overrides'].all(of_overrides, of_overrides.all(key, key in ['burst', 'requests', 'values'] && of_overrides[key] != null)))"
      message: "spec.limits[].overrides[] has an unknown or empty key; known here: burst, requests, values"
    - expression: "!('limits' in variables.spec) || variables.spec['limits'] == null || variables.spec['limits'].all(of_limits, !('to' in of_limits) || of_limits['to'] == null || of_limits['to'].all(of_to, of_to.all(key, key in ['methods', 'paths', 'ports'] && of_to[key] != null)))"
      message: "spec.limits[].to[] has an unknown or empty key; known here: methods, paths, ports"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: starling-authorizationpolicies
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: authorizationpolicies
    app.kubernetes.io/version: "0.5.0"
  annotations: { admissions.enforcer/disabled: "true" }
spec:
  policyName: starling-authorizationpolicies
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: starling-homes
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: homes
    app.kubernetes.io/version: "0.5.0"
  annotations: { admissions.enforcer/disabled: "true" }
spec:
  policyName: starling-homes
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: starling-quotas
  labels:
    app.kubernetes.io/name: starling
    app.kubernetes.io/component: quotas
    app.kubernetes.io/version: "0.5.0"
  annotations: { admissions.enforcer/disabled: "true" }
spec:
  policyName: starling-quotas
  validationActions: [Deny]
