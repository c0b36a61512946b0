{{/* Passwords and certificates. A pod gets only those files of a secret that it needs. */}}

{{- define "quorate.passwordSecret" -}}
{{ tpl .Values.auth.rbac.existingSecret . | default (include "quorate.fullname" .) }}
{{- end }}

{{/* (list $ USER) */}}
{{- define "quorate.passwordKey" -}}
{{- if eq (index . 1) "root" -}}
{{ (first .).Values.auth.rbac.existingSecretPasswordKey | default "etcd-root-password" }}
{{- else -}}
{{ index . 1 }}-password
{{- end }}
{{- end }}

{{/* (list $ USER PREFIX): the variables with which a client logs in. */}}
{{- define "quorate.login" -}}
{{- $root := first . }}{{ $user := index . 1 }}{{ $prefix := index . 2 -}}
{{- if $root.Values.auth.rbac.create -}}
- {name: {{ $prefix }}USER, value: {{ $user }}}
- name: {{ $prefix }}PASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ include "quorate.passwordSecret" $root | quote }}
      key: {{ include "quorate.passwordKey" (list $root $user) | quote }}
{{- end }}
{{- end }}

{{/* (list $ NAME KEY): what an installed secret has, in base64. */}}
{{- define "quorate.installed" -}}
{{ lookup "v1" "Secret" (include "quorate.namespace" (first .)) (index . 1) | dig "data" (index . 2) "" }}
{{- end }}

{{/* Whether Helm cannot see what is installed, as with `helm template` and Argo CD. Every namespace has this account, and
that of the release may not exist yet. The service is older than any account, but not everybody may read it. */}}
{{- define "quorate.isOffline" -}}
{{- $namespace := include "quorate.namespace" . -}}
{{ if not (or (lookup "v1" "ServiceAccount" $namespace "default") (lookup "v1" "Service" "default" "kubernetes")) }}true{{ end }}
{{- end }}

{{/* Takes auth.client or auth.peer. */}}
{{- define "quorate.hasCertificates" -}}
{{ if and .secureTransport (not .useAutoTLS) }}true{{ end }}
{{- end }}

{{- define "quorate.verifiesClients" -}}
{{ with .Values.auth.client }}{{ if and .secureTransport (or .enableAuthentication .caFilename) }}true{{ end }}{{ end }}
{{- end }}

{{/* The variables with which nodes and balancers serve clients. */}}
{{- define "quorate.serverTls" -}}
{{- if include "quorate.hasCertificates" .Values.auth.client -}}
- {name: QUORATE_CERT_FILE, value: /certs/client/server.pem}
- {name: QUORATE_KEY_FILE, value: /certs/client/server-key.pem}
{{- if include "quorate.verifiesClients" . }}
- {name: QUORATE_TRUSTED_CA_FILE, value: /certs/client/client-ca.pem}
{{- if .Values.auth.client.crlFilename }}
- {name: QUORATE_CLIENT_CRL_FILE, value: /certs/client/client-crl.pem}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* (list $ PREFIX): the variables with which a client connects to the nodes. */}}
{{- define "quorate.clientTls" -}}
{{- $root := first . }}{{ $prefix := index . 1 -}}
{{- if include "quorate.hasCertificates" $root.Values.auth.client -}}
- {name: {{ $prefix }}CACERT, value: /certs/client/server-ca.pem}
{{- if include "quorate.verifiesClients" $root }}
- {name: {{ $prefix }}CERT, value: /certs/client/client.pem}
- {name: {{ $prefix }}KEY, value: /certs/client/client-key.pem}
{{- end }}
{{- else if $root.Values.auth.client.secureTransport -}}
- {name: {{ $prefix }}INSECURE_SKIP_TLS_VERIFY, value: "true"}
{{- end }}
{{- end }}

{{- define "quorate.clientTlsMount" -}}
{{- if include "quorate.hasCertificates" .Values.auth.client -}}
- {name: client-certs, mountPath: /certs/client, readOnly: true}
{{- end }}
{{- end }}

{{/* (list $ IS_SERVER) */}}
{{- define "quorate.clientTlsVolume" -}}
{{- $root := first . }}{{ $tls := $root.Values.auth.client }}{{ $ca := $tls.caFilename | default "ca.crt" -}}
{{- if include "quorate.hasCertificates" $tls -}}
- name: client-certs
  secret:
    secretName: {{ tpl $tls.existingSecret $root | quote }}
    items:
      - {key: {{ $tls.serverCaFilename | default $ca | quote }}, path: server-ca.pem}
      {{- if index . 1 }}
      - {key: {{ quote $tls.certFilename }}, path: server.pem}
      - {key: {{ quote $tls.certKeyFilename }}, path: server-key.pem}
      {{- with $tls.crlFilename }}
      - {key: {{ quote . }}, path: client-crl.pem}
      {{- end }}
      {{- end }}
      {{- if include "quorate.verifiesClients" $root }}
      - {key: {{ quote $ca }}, path: client-ca.pem}
      - {key: {{ $tls.clientCertFilename | default $tls.certFilename | quote }}, path: client.pem}
      - {key: {{ $tls.clientKeyFilename | default $tls.certKeyFilename | quote }}, path: client-key.pem}
      {{- end }}
{{- end }}
{{- end }}

{{- define "quorate.signsTokens" -}}
{{ if and .Values.auth.token.enabled (eq .Values.auth.token.type "jwt") }}true{{ end }}
{{- end }}
