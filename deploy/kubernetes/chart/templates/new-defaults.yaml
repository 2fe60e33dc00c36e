{{- /* Without a flag, 0.5.0 turns a feature off if its marker is over 10 s younger than the installation. An upgrade must not turn it on unasked. */}}
{{- $v := include "starling.values" . | fromYaml }}
{{- $agents := lookup "apps/v1" "DaemonSet" .Release.Namespace "starling-node" }}
{{- $webhook := lookup "apps/v1" "Deployment" .Release.Namespace "starling-webhook" }}
{{- $first := $agents | default $webhook }}
{{- $capture := dict "key" "nodeAgent.captureAddresses" "value" $v.nodeAgent.captureAddresses "workload" $first "marker" "capture-addresses" }}
{{- $ofAgents := dict "key" "nodeAgent.networkPolicies" "value" $v.nodeAgent.networkPolicies "workload" $agents "marker" "network-policies" }}
{{- $ofSidecars := dict "key" "webhook.networkPolicies" "value" $v.webhook.networkPolicies "workload" $webhook "marker" "safeguards" }}
{{- $kept := list }}
{{- range list $capture $ofAgents $ofSidecars }}
{{- $isCapture := eq .marker "capture-addresses" }}
{{- $flag := ternary "--capture-addresses=" "--network-policies=" $isCapture }}
{{- if and .workload (has .value (list "true" "enforce")) (not (contains $flag (toJson .workload.spec.template.spec.containers))) }}
{{- $marker := lookup "v1" "ConfigMap" $.Release.Namespace (print "starling-" .marker) }}
{{- if $marker }}
{{- $created := toDate "2006-01-02T15:04:05Z07:00" $marker.metadata.creationTimestamp | unixEpoch }}
{{- $installed := toDate "2006-01-02T15:04:05Z07:00" $first.metadata.creationTimestamp | unixEpoch }}
{{- if and (gt (sub $created $installed) 10) (or $isCapture (lookup "networking.k8s.io/v1" "NetworkPolicy" "" "").items) }}
{{- $kept = append $kept (print .key "=" (ternary "false" "audit" $isCapture)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- with $kept }}
{{- fail (printf "this installation has features off that are now on by default, so calls that work could be refused; add `--set %s`, and change these values after the upgrade" (join "," .)) }}
{{- end }}
