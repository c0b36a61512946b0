{{/* Names, labels and addresses. Templates that take a list get the root context first. */}}

{{- define "quorate.name" -}}
{{ .Values.nameOverride | default .Chart.Name }}
{{- end }}

{{- define "quorate.fullname" -}}
{{- $name := include "quorate.name" . -}}
{{ .Values.fullnameOverride | default (ternary .Release.Name (printf "%s-%s" .Release.Name $name) (contains $name .Release.Name)) }}
{{- end }}

{{- define "quorate.namespace" -}}
{{ .Values.namespaceOverride | default .Release.Namespace }}
{{- end }}

{{/* (list $ VALUE): the value as YAML, with its templates expanded. */}}
{{- define "quorate.render" -}}
{{- $value := index . 1 -}}
{{ tpl (kindIs "string" $value | ternary $value (toYaml $value)) (first .) }}
{{- end }}

{{/* (list $ MAP…): labels or annotations. The first map that has a key wins. */}}
{{- define "quorate.merged" -}}
{{- $all := dict -}}
{{- range $map := reverse (rest .) }}
{{- range $key, $value := $map }}{{ $_ := set $all $key (tpl (toString $value) (first $)) }}{{ end }}
{{- end -}}
{{ toYaml $all }}
{{- end }}

{{/* (list $ COMPONENT). Without a component, it selects all pods of the release. */}}
{{- define "quorate.selector" -}}
app.kubernetes.io/name: {{ include "quorate.name" (first .) | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- with index . 1 }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/* (dict "root" $ "component" C), and optionally "suffix", "name", "namespace", "labels" and "annotations". */}}
{{- define "quorate.metadata" -}}
{{- $root := .root -}}
{{- $own := include "quorate.selector" (list $root .component) | fromYaml -}}
{{- $_ := set $own "app.kubernetes.io/managed-by" $root.Release.Service -}}
{{- $_ := set $own "app.kubernetes.io/version" $root.Chart.AppVersion -}}
metadata:
  name: {{ .name | default (print (include "quorate.fullname" $root) (.suffix | default "")) | quote }}
  namespace: {{ .namespace | default (include "quorate.namespace" $root) | quote }}
  labels: {{- include "quorate.merged" (list $root $own .labels $root.Values.commonLabels) | nindent 4 }}
  {{- if or .annotations $root.Values.commonAnnotations }}
  annotations: {{- include "quorate.merged" (list $root .annotations $root.Values.commonAnnotations) | nindent 4 }}
  {{- end }}
{{- end }}

{{/* The domain of the nodes' host names. */}}
{{- define "quorate.domain" -}}
{{ include "quorate.fullname" . }}-headless.{{ include "quorate.namespace" . }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* (list $ POD KIND): the URL of a node for "client", "peer" or "metrics". Without a pod, where it listens. */}}
{{- define "quorate.url" -}}
{{- $root := first . }}{{ $pod := index . 1 }}{{ $kind := index . 2 -}}
{{- $host := empty $pod | ternary "0.0.0.0" (printf "%s.%s" $pod (include "quorate.domain" $root)) -}}
http{{ if dig $kind "secureTransport" false $root.Values.auth }}s{{ end }}://{{ $host }}:{{ get $root.Values.containerPorts $kind | int }}
{{- end }}

{{/* The value of a variable that comes from this key of the config map of members. (list $ KEY) */}}
{{- define "quorate.fromMembers" -}}
valueFrom: {configMapKeyRef: {name: {{ include "quorate.fullname" (first .) }}-members, key: {{ index . 1 }}}}
{{- end }}

{{- define "quorate.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (ternary (include "quorate.fullname" .) "default" .Values.serviceAccount.create) }}
{{- end }}

{{/* (list $ CLASS) */}}
{{- define "quorate.storageClass" -}}
{{- $global := (first .).Values.global -}}
{{- with $global.storageClass | default (index . 1) | default $global.defaultStorageClass -}}
storageClassName: {{ eq . "-" | ternary "" . | quote }}
{{- end }}
{{- end }}
