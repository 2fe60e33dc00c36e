{{- /* 0.5.0 takes its defaults from the age of these objects. A rollback that had to create them again would turn its features off. */}}
{{- range list "capture-addresses" "network-policies" "safeguards" }}
---
apiVersion: v1
kind: ConfigMap
{{ include "starling.metadata" (list $ . true) }}
data:
  purpose: A rollback to 0.5.0 needs the creation time of this object.
{{- end }}
