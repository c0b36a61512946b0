{{/* The number of nodes, and how it changes. What is installed is known only with an API server, so not to `helm template`. */}}

{{- define "quorate.installedMembers" -}}
{{ (lookup "v1" "ConfigMap" (include "quorate.namespace" .) (print (include "quorate.fullname" .) "-members")).data | default dict | toYaml }}
{{- end }}

{{/* The number of nodes before this upgrade, even if they are stopped; 0 for a new release. kubectl may have changed it. */}}
{{- define "quorate.installedSize" -}}
{{- $set := lookup "apps/v1" "StatefulSet" (include "quorate.namespace" .) (include "quorate.fullname" .) }}
{{- $members := include "quorate.installedMembers" . | fromYaml -}}
{{ ($set.spec).replicas | default $members.size | default $members.count | default 0 }}
{{- end }}

{{/* Whether kubectl or an autoscaler owns the number of replicas, so that server-side apply refuses to change it. */}}
{{- define "quorate.scaledWithKubectl" -}}
{{- $set := lookup "apps/v1" "StatefulSet" (include "quorate.namespace" .) (include "quorate.fullname" .) }}
{{- range ($set.metadata).managedFields }}{{ if eq (.subresource | default "") "scale" }}true{{ end }}{{ end }}
{{- end }}

{{/* The number of members. With replicaCount 0, they are only stopped. */}}
{{- define "quorate.size" -}}
{{ int .Values.replicaCount | default (include "quorate.installedSize" . | int) | default 3 }}
{{- end }}

{{/*
`from` how many nodes the release was scaled down, `to` how many, and `at` what time, while removed nodes may still be members: for
--reap-after, 10 minutes by default, and a margin. Otherwise nothing.

Scaling up keeps this record, because Helm writes the ConfigMap even if it then fails to change the StatefulSet.
*/}}
{{- define "quorate.shrinking" -}}
{{- $members := include "quorate.installedMembers" . | fromYaml }}
{{- $now := now | unixEpoch | int64 }}
{{- $at := get $members "shrunk-at" | int64 }}
{{- $installed := include "quorate.installedSize" . | int }}
{{- /* Whoever has scaled down with kubectl since has taken care of the members. */}}
{{- $isRecent := and (lt (sub $now $at) 900) (ge $installed (get $members "shrunk-to" | default $members.size | int)) }}
{{- $from := $isRecent | ternary (get $members "shrunk-from" | int) 0 | max $installed }}
{{- $size := include "quorate.size" . | int }}
{{- if or $isRecent (lt $size $from) -}}
from: "{{ $from }}"
to: "{{ min $size $installed }}"
at: "{{ lt $size $installed | ternary $now $at }}"
{{- end }}
{{- end }}
