{{- /* Helm replaces enrollers, webhook and gateways at once, and the new ones refuse members before the previous release. */}}
{{- $previous := "0.5.0" }}
{{- $kinds := dict "node" "DaemonSet" "enroller" "StatefulSet" }}
{{- range list "node" "enroller" "webhook" "controller" "gateway" "link" }}
{{- $workload := lookup "apps/v1" (get $kinds . | default "Deployment") $.Release.Namespace (print "starling-" .) }}
{{- $installed := dig "metadata" "labels" "app.kubernetes.io/version" "" $workload }}
{{- /* A repackaged chart may have any text as its version. */}}
{{- if and (regexMatch "^[0-9]+\\.[0-9]+\\.[0-9]+$" $installed) (semverCompare (print "<" $previous) $installed) }}
{{- fail (printf "the installed chart is %s; upgrade the chart to %s first, and replace the pods that have sidecars" $installed $previous) }}
{{- end }}
{{- end }}
