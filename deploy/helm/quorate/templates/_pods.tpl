{{/* What all pods have in common. PART is the section of the values that describes a kind of pod. */}}

{{/* (list $ COMPONENT PART ANNOTATIONS) */}}
{{- define "quorate.podMetadata" -}}
{{- $root := first . }}{{ $part := index . 2 -}}
{{- $selector := include "quorate.selector" (list $root (index . 1)) | fromYaml -}}
{{- /* The cluster autoscaler would otherwise keep every machine that has a pod with an emptyDir. */ -}}
{{- $evictable := dict "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "quorate-tmp" -}}
metadata:
  labels: {{- include "quorate.merged" (list $root $selector $part.podLabels $root.Values.commonLabels) | nindent 4 }}
  annotations: {{- include "quorate.merged" (list $root $part.podAnnotations (index . 3) $evictable) | nindent 4 }}
{{- end }}

{{/* (list $ PORT) */}}
{{- define "quorate.scrape" -}}
{{- if (first .).Values.metrics.enabled -}}
prometheus.io/scrape: "true"
prometheus.io/port: {{ index . 1 | int | quote }}
{{- end }}
{{- end }}

{{/* (list $ PART KEY) */}}
{{- define "quorate.securityContext" -}}
{{- $root := first . }}{{ $key := index . 2 -}}
{{- $context := mergeOverwrite (deepCopy (get $root.Values $key)) (get (index . 1) $key | default dict) -}}
{{- $adapt := $root.Values.global.compatibility.openshift.adaptSecurityContext -}}
{{- if or (eq $adapt "force") (and (eq $adapt "auto") ($root.Capabilities.APIVersions.Has "security.openshift.io/v1")) }}
{{- $context = omit $context "fsGroup" "runAsUser" "runAsGroup" }}
{{- end -}}
securityContext: {{ $context.enabled | ternary (omit $context "enabled") dict | toJson }}
{{- end }}

{{/* (list $ PART) */}}
{{- define "quorate.podSpec" -}}
{{- $root := first . }}{{ $part := index . 1 -}}
serviceAccountName: {{ $part.serviceAccountName | default (include "quorate.serviceAccount" $root) | quote }}
automountServiceAccountToken: {{ $root.Values.automountServiceAccountToken }}
{{- /* Kubernetes would set variables such as QUORATE_PORT, which look like settings. */}}
enableServiceLinks: false
{{ include "quorate.securityContext" (list $root $part "podSecurityContext") }}
{{- with concat $root.Values.global.imagePullSecrets $root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - {{ kindIs "string" . | ternary (dict "name" .) . | toJson }}
  {{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "affinity" "priorityClassName" "schedulerName" "runtimeClassName" "hostAliases" "shareProcessNamespace" "terminationGracePeriodSeconds" }}
{{- with get $part $key }}
{{ $key }}: {{- include "quorate.render" (list $root .) | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* (list $ PART) */}}
{{- define "quorate.container" -}}
{{- $root := first . }}{{ $image := $root.Values.image -}}
{{- $name := list ($root.Values.global.imageRegistry | default $image.registry) $image.repository | compact | join "/" -}}
image: "{{ $name }}{{ with $image.digest }}@{{ . }}{{ else }}:{{ $image.tag | default $root.Chart.AppVersion }}{{ end }}"
imagePullPolicy: {{ $image.pullPolicy }}
{{ include "quorate.securityContext" (list $root (index . 1) "containerSecurityContext") }}
{{- end }}

{{/* The root file system is read-only. Temporary files can be as large as a backup, so they are kept on disk. */}}
{{- define "quorate.tmpVolume" -}}
- {name: quorate-tmp, emptyDir: {}}
{{- end }}

{{/* Takes the user's mounts for the container. One at /tmp takes precedence, because Kubernetes rejects duplicates. */}}
{{- define "quorate.tmpMount" -}}
{{- $paths := list -}}
{{- range . }}{{ $paths = append $paths (clean (toString .mountPath)) }}{{ end -}}
{{- if not (has "/tmp" $paths) -}}
- {name: quorate-tmp, mountPath: /tmp}
{{- end }}
{{- end }}

{{/* (list $ NAME): runs a script of the folder files. Kubernetes expands $(NAME) in commands, and turns $$ into $. */}}
{{- define "quorate.script" -}}
command:
  - sh
  - -c
  - |
    {{- (first .).Files.Get (printf "files/%s.sh" (index . 1)) | replace "$(" "$$(" | trim | nindent 4 }}
{{- end }}

{{/* (list $ KIND PATH), where KIND is liveness, readiness or startup. */}}
{{- define "quorate.probe" -}}
{{- $root := first . }}{{ $kind := index . 1 -}}
{{- $probe := get $root.Values (print $kind "Probe") -}}
{{- with get $root.Values (print "custom" (title $kind) "Probe") -}}
{{ $kind }}Probe: {{- include "quorate.render" (list $root .) | nindent 2 }}
{{- else }}
{{- if $probe.enabled -}}
{{ $kind }}Probe: {{ set (omit $probe "enabled") "httpGet" (dict "path" (index . 2) "port" "metrics") | toJson }}
{{- end }}
{{- end }}
{{- end }}
