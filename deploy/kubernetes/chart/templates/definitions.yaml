{{- /* These are templates, because `helm upgrade` ignores the directory crds. */}}
{{- $v := include "starling.values" . | fromYaml }}
{{- if $v.controller.enabled }}
{{- $policy := dict "kind" "AuthorizationPolicy" "plural" "authorizationpolicies" "singular" "authorizationpolicy" "shortNames" (list "meshpolicy") }}
{{- /* The singular "quota" would take `kubectl get quota` away from ResourceQuota. */}}
{{- $quota := dict "kind" "Quota" "plural" "quotas" "singular" "meshquota" }}
{{- $home := dict "kind" "Home" "plural" "homes" "singular" "home" "shortNames" (list "meshhome") }}
{{- $schemas := .Files.Get "schemas.yaml" | fromYaml }}
{{- range list $policy $quota $home }}
{{- $schema := get $schemas .kind }}
{{- include "starling.keepAllKeys" $schema }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {{ .plural }}.starling.mesh
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
spec:
  group: starling.mesh
  scope: Namespaced
  names: {{ set . "categories" (list "starling") | toJson }}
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
            spec: {{ toJson $schema }}
            status:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              # Flux takes a resource without a status for ready.
              default: { observedGeneration: -1 }
{{- end }}
{{- end }}
