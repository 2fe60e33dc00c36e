{{- $v := include "starling.values" . | fromYaml }}
{{- $captureAddresses := toString $v.nodeAgent.captureAddresses }}
{{- if not (has $captureAddresses (list "true" "false" "auto")) }}{{ fail "nodeAgent.captureAddresses must be true, false or auto" }}{{ end }}
{{ include "starling.account" (list . "node") }}
