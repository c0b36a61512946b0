{{- $rbac := .Values.auth.rbac }}
{{- $name := include "quorate.fullname" . }}
{{- if and $rbac.create (not $rbac.existingSecret) }}
---
apiVersion: v1
kind: Secret
{{- /* The volumes outlast the release, and nobody could log in to their data without the passwords. */}}
{{ include "quorate.metadata" (dict "root" . "component" "kv-node" "annotations" (dict "helm.sh/resource-policy" "keep")) }}
{{- if and (include "quorate.isOffline" .) (not $rbac.rootPassword) }}
# These passwords are new at each rendering, and replacing them would lock out all users. Set auth.rbac.existingSecret instead.
immutable: true
{{- else if (lookup "v1" "Secret" (include "quorate.namespace" .) $name).immutable }}
# Kubernetes refuses to take this back.
immutable: true
{{- end }}
data:
  {{- range $user := list "root" "balancer" "webapp" }}
  {{- $key := include "quorate.passwordKey" (list $ $user) }}
  {{- $given := eq $user "root" | ternary $rbac.rootPassword "" | b64enc }}
  {{- /* Derived from root's, so that they are the same at each rendering. */}}
  {{- $new := empty $rbac.rootPassword | ternary (randAlphaNum 32) (derivePassword 1 "maximum" $rbac.rootPassword $user "quorate" | sha256sum | trunc 32) }}
  {{ quote $key }}: {{ $given | default (include "quorate.installed" (list $ $name $key)) | default (b64enc $new) | quote }}
  {{- end }}
{{- end }}
{{- $key := .Values.auth.token.privateKey }}
{{- if and (include "quorate.signsTokens" .) (not $key.existingSecret) }}
---
apiVersion: v1
kind: Secret
{{ include "quorate.metadata" (dict "root" . "component" "kv-node" "suffix" "-jwt-token") }}
data:
  {{- with include "quorate.installed" (list . (print $name "-jwt-token") $key.filename) }}
  {{ quote $key.filename }}: {{ quote . }}
  {{- else }}
  {{ quote $key.filename }}: {{ genPrivateKey "rsa" | b64enc | quote }}
  {{- end }}
{{- end }}
{{- if .Values.serviceAccount.create }}
{{- with .Values.serviceAccount }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "quorate.metadata" (dict "root" $ "component" "" "name" .name "labels" .labels "annotations" .annotations) }}
automountServiceAccountToken: {{ .automountServiceAccountToken }}
{{- end }}
{{- end }}
