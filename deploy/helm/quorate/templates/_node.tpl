{{/* Parts of the pod of a node. */}}

{{- define "quorate.nodeEnv" -}}
{{- $auth := .Values.auth -}}
- {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: QUORATE_NAME, value: $(POD)}
{{- /* Since Kubernetes 1.35, pods have this label. */}}
- {name: QUORATE_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
- name: QUORATE_JOIN
  {{ include "quorate.fromMembers" (list . "peer-urls") }}
- {name: QUORATE_DATA_DIR, value: /var/lib/quorate}
{{- /* A member that was removed, such as by scaling down, can then join again with its old volume. */}}
- {name: QUORATE_SHARED_DATA_DIR, value: "true"}
- {name: QUORATE_LISTEN_CLIENT_URLS, value: {{ include "quorate.url" (list . "" "client") | quote }}}
- {name: QUORATE_LISTEN_PEER_URLS, value: {{ include "quorate.url" (list . "" "peer") | quote }}}
- {name: QUORATE_LISTEN_METRICS_URLS, value: {{ include "quorate.url" (list . "" "metrics") | quote }}}
- {name: QUORATE_ADVERTISE_CLIENT_URLS, value: {{ include "quorate.url" (list . "$(POD)" "client") | quote }}}
- {name: QUORATE_INITIAL_ADVERTISE_PEER_URLS, value: {{ include "quorate.url" (list . "$(POD)" "peer") | quote }}}
{{- $level := .Values.image.debug | default false | ternary "debug" .Values.logLevel }}
{{- if ne $level "info" }}
- {name: QUORATE_LOG_LEVEL, value: {{ quote $level }}}
{{- end }}
{{- if eq (toString .Values.compactWhenFull) "false" }}
- {name: QUORATE_COMPACT_WHEN_FULL, value: "false"}
{{- end }}
{{- range $name, $value := dict "AUTO_COMPACTION_MODE" .Values.autoCompactionMode "AUTO_COMPACTION_RETENTION" .Values.autoCompactionRetention "INITIAL_CLUSTER_TOKEN" .Values.initialClusterToken }}
{{- if $value }}
{{- /* A large number would be printed with an exponent. */}}
- {name: QUORATE_{{ $name }}, value: {{ kindIs "string" $value | ternary $value (int64 $value) | quote }}}
{{- end }}
{{- end }}
{{- if include "quorate.signsTokens" . }}
- {name: QUORATE_AUTH_TOKEN, value: "jwt,priv-key=/certs/token/key.pem,sign-method={{ $auth.token.signMethod }},ttl={{ $auth.token.ttl }}"}
{{- else if $auth.token.enabled }}
{{- $unit := regexFind "[smh]" $auth.token.ttl }}
- {name: QUORATE_AUTH_TOKEN_TTL, value: {{ trimSuffix $unit $auth.token.ttl | atoi | mul (get (dict "s" 1 "m" 60 "h" 3600) $unit) | quote }}}
{{- end }}
{{- if and $auth.rbac.create (or .Values.extraEnvVarsCM .Values.extraEnvVarsSecret) }}
{{- /* The chart sets root's password itself. With these, a node with a new volume would refuse to start. */}}
- {name: ETCD_ROOT_PASSWORD, value: ""}
- {name: ETCD_ROOT_PASSWORD_FILE, value: ""}
{{- end }}
{{ include "quorate.serverTls" . }}
{{- if include "quorate.verifiesClients" . }}
- {name: QUORATE_CLIENT_CERT_AUTH, value: {{ quote $auth.client.enableAuthentication }}}
{{- else if and $auth.client.secureTransport $auth.client.useAutoTLS }}
- {name: QUORATE_AUTO_TLS, value: "true"}
{{- end }}
{{- if include "quorate.hasCertificates" $auth.peer }}
- {name: QUORATE_PEER_CERT_FILE, value: /certs/peer/peer.pem}
- {name: QUORATE_PEER_KEY_FILE, value: /certs/peer/peer-key.pem}
- {name: QUORATE_PEER_TRUSTED_CA_FILE, value: /certs/peer/peer-ca.pem}
- {name: QUORATE_PEER_CLIENT_CERT_AUTH, value: "true"}
{{- if $auth.peer.crlFilename }}
- {name: QUORATE_PEER_CRL_FILE, value: /certs/peer/peer-crl.pem}
{{- end }}
{{- else if $auth.peer.secureTransport }}
- {name: QUORATE_PEER_AUTO_TLS, value: "true"}
{{- end }}
{{- /* For `kubectl exec POD -- quorate status`. */}}
- {name: ETCDCTL_ENDPOINTS, value: {{ include "quorate.url" (list . "$(POD)" "client") | quote }}}
{{ include "quorate.clientTls" (list . "ETCDCTL_") }}
{{- end }}

{{- define "quorate.nodeResources" -}}
{{- with .Values.resources -}}
resources: {{ toJson . }}
{{- else -}}
resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 2Gi}}
{{- end }}
{{- end }}

{{- define "quorate.nodeAffinity" -}}
{{- $nodes := include "quorate.selector" (list . "kv-node") | fromYaml | dict "matchLabels" }}
{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $nodes | toJson }}
podAntiAffinity:
  {{- if eq .Values.podAntiAffinityPreset "hard" }}
  requiredDuringSchedulingIgnoredDuringExecution: [{{ $apart }}]
  {{- else }}
  preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ $apart }}}]
  {{- end }}
{{- $preset := .Values.nodeAffinityPreset }}
{{- $term := dict "matchExpressions" (list (dict "key" $preset.key "operator" "In" "values" $preset.values)) | toJson }}
{{- if eq $preset.type "hard" }}
nodeAffinity:
  requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{{ $term }}]}
{{- else if eq $preset.type "soft" }}
nodeAffinity:
  preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {{ $term }}}]
{{- end }}
{{- end }}

{{/* deploy/kubernetes/base/kv-node.yaml explains these constraints. */}}
{{- define "quorate.nodeSpread" -}}
{{- $name := include "quorate.fullname" . -}}
{{- if not (or .Values.podAntiAffinityPreset .Values.affinity.podAntiAffinity) -}}
- maxSkew: 1
  topologyKey: kubernetes.io/hostname
  whenUnsatisfiable: DoNotSchedule
  labelSelector:
    matchExpressions:
      - {key: statefulset.kubernetes.io/pod-name, operator: In, values: [{{ $name }}-0, {{ $name }}-1, {{ $name }}-2]}
{{- end }}
- maxSkew: 1
  topologyKey: topology.kubernetes.io/zone
  whenUnsatisfiable: ScheduleAnyway
  labelSelector:
    matchLabels: {{- include "quorate.selector" (list . "kv-node") | nindent 6 }}
{{- end }}

{{- define "quorate.restores" -}}
{{ if or .Values.startFromSnapshot.enabled .Values.startFromArchive.enabled }}true{{ end }}
{{- end }}

{{/* A large number would be printed with an exponent. */}}
{{- define "quorate.archivePoint" -}}
{{ with .Values.startFromArchive.to }}{{ kindIs "string" . | ternary . (int64 .) }}{{ end }}
{{- end }}

{{- define "quorate.extraEnvFrom" -}}
{{- if or .Values.extraEnvVarsCM .Values.extraEnvVarsSecret -}}
envFrom:
  {{- with .Values.extraEnvVarsCM }}
  - configMapRef: {name: {{ tpl . $ | quote }}}
  {{- end }}
  {{- with .Values.extraEnvVarsSecret }}
  - secretRef: {name: {{ tpl . $ | quote }}}
  {{- end }}
{{- end }}
{{- end }}

{{- define "quorate.prepareContainer" -}}
{{- $archive := .Values.startFromArchive -}}
name: prepare
{{ include "quorate.container" (list . dict) }}
{{ include "quorate.nodeResources" . }}
{{ include "quorate.script" (list . "prepare") }}
env:
  - {name: DATA, value: /var/lib/quorate}
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - name: FOUNDERS
    {{ include "quorate.fromMembers" (list . "count") }}
  - name: PROBE_URLS
    {{ include "quorate.fromMembers" (list . "probe-urls") }}
  - {name: BOOTSTRAP_HOST, value: {{ printf "%s-bootstrap.%s.svc.%s." (include "quorate.fullname" .) (include "quorate.namespace" .) .Values.clusterDomain | quote }}}
  {{- if not .Values.persistence.enabled }}
  - {name: IS_EPHEMERAL, value: "true"}
  {{- end }}
  {{- if .Values.startFromSnapshot.enabled }}
  - {name: SNAPSHOT, value: {{ print "/snapshot/" .Values.startFromSnapshot.snapshotFilename | quote }}}
  {{- else if $archive.enabled }}
  - {name: SNAPSHOT, value: {{ quote $archive.url }}}
  - {name: TO, value: {{ include "quorate.archivePoint" . | quote }}}
  {{- with $archive.timeline }}
  - {name: TIMELINE, value: {{ int . | quote }}}
  {{- end }}
  {{- if $archive.bumpRevision }}
  - {name: COMPACT, value: "true"}
  {{- end }}
  {{- end }}
  {{- if include "quorate.restores" . }}
  - {name: PEER_URL, value: {{ include "quorate.url" (list . "$(POD)" "peer") | quote }}}
  - name: MEMBERS
    {{ include "quorate.fromMembers" (list . "members") }}
  {{- end }}
{{- if $archive.enabled }}
  {{- with .Values.extraEnvVars }}
  {{- include "quorate.render" (list $ .) | nindent 2 }}
  {{- end }}
{{ include "quorate.extraEnvFrom" . }}
{{- end }}
volumeMounts:
  - {name: data, mountPath: /var/lib/quorate}
  {{- include "quorate.tmpMount" ($archive.enabled | ternary .Values.extraVolumeMounts list) | nindent 2 }}
  {{- if .Values.startFromSnapshot.enabled }}
  - {name: snapshot, mountPath: /snapshot, readOnly: true}
  {{- else if and $archive.enabled .Values.extraVolumeMounts }}
  {{- include "quorate.render" (list . .Values.extraVolumeMounts) | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "quorate.usersContainer" -}}
name: users
{{ include "quorate.container" (list . dict) }}
resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 128Mi}}
{{ include "quorate.script" (list . "users") }}
env:
  - {name: PASSWORDS, value: /passwords}
  - {name: READY, value: /run/users/ready}
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: ETCDCTL_ENDPOINTS, value: {{ include "quorate.url" (list . "$(POD)" "client") | quote }}}
  {{- include "quorate.clientTls" (list . "ETCDCTL_") | nindent 2 }}
{{- /* Unlike a readiness probe, it ends after its first success. */}}
startupProbe: {exec: {command: [test, -e, /run/users/ready]}, periodSeconds: 1, timeoutSeconds: 3, failureThreshold: 86400}
volumeMounts:
  - {name: passwords, mountPath: /passwords, readOnly: true}
  - {name: users, mountPath: /run/users}
  {{- include "quorate.tmpMount" list | nindent 2 }}
  {{- include "quorate.clientTlsMount" . | nindent 2 }}
{{- end }}

{{- define "quorate.nodeVolumes" -}}
{{- $auth := .Values.auth -}}
{{ include "quorate.tmpVolume" . }}
{{ include "quorate.clientTlsVolume" (list . true) }}
{{- if include "quorate.hasCertificates" $auth.peer }}
- name: peer-certs
  secret:
    secretName: {{ tpl $auth.peer.existingSecret . | quote }}
    items:
      - {key: {{ quote $auth.peer.certFilename }}, path: peer.pem}
      - {key: {{ quote $auth.peer.certKeyFilename }}, path: peer-key.pem}
      - {key: {{ $auth.peer.caFilename | default "ca.crt" | quote }}, path: peer-ca.pem}
      {{- with $auth.peer.crlFilename }}
      - {key: {{ quote . }}, path: peer-crl.pem}
      {{- end }}
{{- end }}
{{- if include "quorate.signsTokens" . }}
- name: token-key
  secret:
    secretName: {{ tpl $auth.token.privateKey.existingSecret . | default (print (include "quorate.fullname" .) "-jwt-token") | quote }}
    items: [{key: {{ quote $auth.token.privateKey.filename }}, path: key.pem}]
{{- end }}
{{- if $auth.rbac.create }}
- {name: users, emptyDir: {}}
- name: passwords
  secret:
    secretName: {{ include "quorate.passwordSecret" . | quote }}
    items:
      {{- range $user, $exists := dict "root" true "balancer" .Values.balancer.enabled "webapp" .Values.webapp.enabled }}
      {{- if $exists }}
      - {key: {{ include "quorate.passwordKey" (list $ $user) | quote }}, path: {{ $user }}}
      {{- end }}
      {{- end }}
{{- end }}
{{- if .Values.startFromSnapshot.enabled }}
- name: snapshot
  persistentVolumeClaim: {claimName: {{ tpl .Values.startFromSnapshot.existingClaim . | quote }}, readOnly: true}
{{- end }}
{{- if not .Values.persistence.enabled }}
- {name: data, emptyDir: {}}
{{- end }}
{{- with .Values.extraVolumes }}
{{ include "quorate.render" (list $ .) }}
{{- end }}
{{- end }}
