{{/* The jobs that guard the creation of the cluster, and rollbacks. */}}

{{/*
Whether this revision may create the cluster: it is the first one, or the job of an earlier one still waits, for example because
the image was wrong.
*/}}
{{- define "quorate.mayBootstrap" -}}
{{- $isPending := .Release.IsInstall }}
{{- if .Release.IsUpgrade }}
{{- $selector := include "quorate.selector" (list . "bootstrap") | fromYaml }}
{{- range (lookup "batch/v1" "Job" (include "quorate.namespace" .) "").items }}
{{- $labels := pick (.metadata.labels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" }}
{{- if and (deepEqual $labels $selector) (not (.status).succeeded) }}{{ $isPending = true }}{{ end }}
{{- end }}
{{- end }}
{{- /* After --reuse-values from an earlier chart, the value is missing. */ -}}
{{ if and $isPending (ne (toString (.Values.bootstrap).enabled) "false") }}true{{ end }}
{{- end }}

{{/* (list $ NAME): the pod of a job that runs files/NAME.sh. It ends with the list `env`, to which the caller can add. */}}
{{- define "quorate.jobPod" -}}
{{- $root := first . }}{{ $name := index . 1 -}}
{{ include "quorate.podMetadata" (list $root $name (pick $root.Values "podLabels") dict) }}
spec:
  {{- include "quorate.podSpec" (list $root (pick $root.Values "nodeSelector" "tolerations" "priorityClassName" "runtimeClassName")) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: quorate
      {{- include "quorate.container" (list $root dict) | nindent 6 }}
      {{- include "quorate.script" (list $root $name) | nindent 6 }}
      resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 128Mi}}
      env:
        - name: PROBE_URLS
          {{ include "quorate.fromMembers" (list $root "probe-urls") }}
{{- end }}
