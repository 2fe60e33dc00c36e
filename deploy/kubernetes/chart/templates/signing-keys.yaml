{{- $v := include "starling.values" . | fromYaml }}
{{- if and $v.publishSigningKeys (not $v.ownMesh) }}
# Enrollers outside the cluster download its public keys from /openid/v1/jwks.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
{{ include "starling.metadata" (list . "signing-keys" false) }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:service-account-issuer-discovery" }
subjects: [{ apiGroup: rbac.authorization.k8s.io, kind: Group, name: "system:unauthenticated" }]
{{- end }}
