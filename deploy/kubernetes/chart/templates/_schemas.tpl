{{/* Changes a schema so that the API server drops neither unknown nor empty keys. A rule that has lost its `from` allows everyone. */}}
{{- define "starling.keepAllKeys" -}}
{{- if or (hasKey . "properties") (not (or (hasKey . "type") (hasKey . "x-kubernetes-int-or-string"))) -}}
{{- $_ := set . "x-kubernetes-preserve-unknown-fields" true -}}
{{- end -}}
{{- range .properties -}}
{{- $_ := set . "nullable" true -}}
{{- include "starling.keepAllKeys" . -}}
{{- end -}}
{{- if hasKey . "items" }}{{ include "starling.keepAllKeys" .items }}{{ end -}}
{{- end }}

{{/*
One CEL validation for each object in a schema, which refuses unknown and empty keys.
`value` is the expression for the object, `path` its name in messages, and `before` and `after` enclose the condition.
*/}}
{{- define "starling.keyValidations" -}}
{{- $keys := keys .schema.properties | sortAlpha }}
{{- $condition := printf "%s.all(key, key in ['%s'] && %s[key] != null)" .value (join "', '" $keys) .value }}
- expression: {{ print .before $condition .after | quote }}
  message: {{ printf "%s has an unknown or empty key; known here: %s" .path (join ", " $keys) | quote }}
{{- range $key, $property := .schema.properties }}
{{- if dig "items" "properties" "" $property }}
{{- $list := printf "%s['%s']" $.value $key }}
{{- $entry := printf "of_%s" $key }}
{{- $before := printf "%s!('%s' in %s) || %s == null || %s.all(%s, " $.before $key $.value $list $list $entry }}
{{- include "starling.keyValidations" (dict "schema" $property.items "value" $entry "path" (printf "%s.%s[]" $.path $key) "before" $before "after" (print $.after ")")) }}
{{- end }}
{{- end }}
{{- end }}
