{{- /* A schema can only drop an unknown key, and refuses it only if the client asks for that. */}}
{{- $v := include "starling.values" . | fromYaml }}
{{- if and $v.admissionPolicy $v.controller.enabled }}
{{- $schemas := .Files.Get "schemas.yaml" | fromYaml }}
{{- range $kind, $plural := dict "AuthorizationPolicy" "authorizationpolicies" "Quota" "quotas" "Home" "homes" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
{{ include "starling.metadata" (list $ $plural false) }}
  annotations: { admissions.enforcer/disabled: "true" }
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules: [{ apiGroups: [starling.mesh], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [{{ $plural }}] }]
  matchConditions:
    # A stored resource with an unknown key must still be able to lose its finalizers.
    - { name: changes-spec, expression: "oldObject == null || object.spec != oldObject.spec" }
  variables:
    - { name: spec, expression: dyn(object.spec) }
  validations:
    {{- include "starling.keyValidations" (dict "schema" (get $schemas $kind) "value" "variables.spec" "path" "spec" "before" "" "after" "") | trim | nindent 4 }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
{{ include "starling.metadata" (list $ $plural false) }}
  annotations: { admissions.enforcer/disabled: "true" }
spec:
  policyName: starling-{{ $plural }}
  validationActions: [Deny]
{{- end }}
{{- end }}
