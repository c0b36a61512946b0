{{- include "quorate.check" . }}
{{- $name := include "quorate.fullname" . }}
{{- $size := include "quorate.size" . | int }}
{{- $founders := min $size 7 }}
{{- $clients := list }}{{ $peers := list }}{{ $members := list }}{{ $probes := list }}
{{- range until $size }}
{{- $pod := printf "%s-%d" $name . }}
{{- $clients = include "quorate.url" (list $ $pod "client") | append $clients }}
{{- $members = printf "%s=%s" $pod (include "quorate.url" (list $ $pod "peer")) | append $members }}
{{- end }}
{{- /* kubectl can add pods, and a node with an empty volume must find those too. Earlier charts let it add some to a single one. */}}
{{- range mul $founders 2 | add -1 | max 3 | int | until }}
{{- $pod := printf "%s-%d" $name . }}
{{- $peers = include "quorate.url" (list $ $pod "peer") | append $peers }}
{{- /* Only a member of a cluster has this check, with or without a quorum. */}}
{{- $probes = printf "%s/livez/running" (include "quorate.url" (list $ $pod "metrics")) | append $probes }}
{{- end }}
# What depends on the number of nodes. In their pods, it would restart them while they are scaled down, which costs the quorum.
apiVersion: v1
kind: ConfigMap
{{ include "quorate.metadata" (dict "root" . "component" "kv-node" "suffix" "-members") }}
data:
  {{- /* The first pods found the cluster, up to the limit of --bootstrap-expect. files/prepare.sh keeps the others from that. */}}
  count: {{ quote $founders }}
  size: {{ quote $size }}
  {{- with include "quorate.shrinking" . | fromYaml }}
  shrunk-from: {{ quote .from }}
  shrunk-to: {{ quote .to }}
  shrunk-at: {{ quote .at }}
  {{- end }}
  client-urls: {{ join "," $clients | quote }}
  peer-urls: {{ join "," $peers | quote }}
  members: {{ join "," $members | quote }}
  probe-urls: {{ join " " $probes | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "quorate.metadata" (dict "root" . "component" "kv-node") }}
spec:
  serviceName: {{ $name }}-headless
  replicas: {{ int .Values.replicaCount }}
  podManagementPolicy: Parallel
  updateStrategy: {{ toJson .Values.updateStrategy }}
  {{- if .Values.persistentVolumeClaimRetentionPolicy.enabled }}
  persistentVolumeClaimRetentionPolicy: {{ omit .Values.persistentVolumeClaimRetentionPolicy "enabled" | toJson }}
  {{- end }}
  selector:
    matchLabels: {{- include "quorate.selector" (list . "kv-node") | nindent 6 }}
  template:
    {{- $annotations := include "quorate.scrape" (list . .Values.containerPorts.metrics) | fromYaml }}
    {{- if .Values.metrics.enabled }}{{ $annotations = mergeOverwrite $annotations .Values.metrics.podAnnotations }}{{ end }}
    {{- $_ := set $annotations "kubectl.kubernetes.io/default-container" "quorate" }}
    {{- include "quorate.podMetadata" (list . "kv-node" .Values $annotations) | nindent 4 }}
    spec:
      {{- $affinity := include "quorate.nodeAffinity" . | fromYaml }}
      {{- range $kind, $rules := .Values.affinity }}{{ $_ := set $affinity $kind $rules }}{{ end }}
      {{- include "quorate.podSpec" (list . (set (omit .Values "affinity") "affinity" $affinity)) | nindent 6 }}
      topologySpreadConstraints:
        {{- include "quorate.render" (list . (.Values.topologySpreadConstraints | default (include "quorate.nodeSpread" .))) | nindent 8 }}
      initContainers:
        {{- with .Values.initContainers }}
        {{- include "quorate.render" (list $ .) | nindent 8 }}
        {{- end }}
        - {{ include "quorate.prepareContainer" . | indent 10 | trim }}
      containers:
        - name: quorate
          {{- include "quorate.container" (list . dict) | nindent 10 }}
          {{- include "quorate.nodeResources" . | nindent 10 }}
          {{- include "quorate.script" (list . "start") | nindent 10 }}
          env:
            {{- include "quorate.nodeEnv" . | nindent 12 }}
            {{- with .Values.extraEnvVars }}
            {{- include "quorate.render" (list $ .) | nindent 12 }}
            {{- end }}
          {{- include "quorate.extraEnvFrom" . | nindent 10 }}
          ports:
            {{- range $port, $number := .Values.containerPorts }}
            - {name: {{ $port }}, containerPort: {{ int $number }}}
            {{- end }}
          {{- include "quorate.probe" (list . "startup" "/livez") | nindent 10 }}
          {{- include "quorate.probe" (list . "liveness" "/livez") | nindent 10 }}
          {{- include "quorate.probe" (list . "readiness" "/readyz?exclude=standby") | nindent 10 }}
          {{- with .Values.lifecycleHooks }}
          lifecycle: {{- include "quorate.render" (list $ .) | nindent 12 }}
          {{- else }}
          {{- /* Clients of the service still connect here until every machine knows that this pod is ending. */}}
          lifecycle: {preStop: {exec: {command: [sleep, "3"]}}}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            {{- include "quorate.tmpMount" .Values.extraVolumeMounts | nindent 12 }}
            {{- include "quorate.clientTlsMount" . | nindent 12 }}
            {{- if include "quorate.hasCertificates" .Values.auth.peer }}
            - {name: peer-certs, mountPath: /certs/peer, readOnly: true}
            {{- end }}
            {{- if include "quorate.signsTokens" . }}
            - {name: token-key, mountPath: /certs/token, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- include "quorate.render" (list $ .) | nindent 12 }}
            {{- end }}
        {{- if .Values.auth.rbac.create }}
        - {{ include "quorate.usersContainer" . | indent 10 | trim }}
        {{- end }}
        {{- with .Values.sidecars }}
        {{- include "quorate.render" (list $ .) | nindent 8 }}
        {{- end }}
      volumes: {{- include "quorate.nodeVolumes" . | nindent 8 }}
  {{- if or .Values.persistence.enabled .Values.extraVolumeClaimTemplates }}
  volumeClaimTemplates:
    {{- with .Values.persistence }}
    {{- if .enabled }}
    - metadata:
        name: data
        {{- with .labels }}
        labels: {{- include "quorate.merged" (list $ .) | nindent 10 }}
        {{- end }}
        {{- with .annotations }}
        annotations: {{- include "quorate.merged" (list $ .) | nindent 10 }}
        {{- end }}
      spec:
        accessModes: {{ empty .accessMode | ternary .accessModes (list .accessMode) | toJson }}
        resources: {requests: {storage: {{ quote .size }}}}
        {{- include "quorate.storageClass" (list $ .storageClass) | nindent 8 }}
        {{- with .selector }}
        selector: {{- include "quorate.render" (list $ .) | nindent 10 }}
        {{- end }}
    {{- end }}
    {{- end }}
    {{- with .Values.extraVolumeClaimTemplates }}
    {{- include "quorate.render" (list $ .) | nindent 4 }}
    {{- end }}
  {{- end }}
{{- if .Values.pdb.create }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "quorate.metadata" (dict "root" . "component" "kv-node") }}
spec:
  {{- with .Values.pdb }}
  {{- if ne (toString .maxUnavailable) "" }}
  maxUnavailable: {{ .maxUnavailable }}
  {{- else if ne (toString .minAvailable) "" }}
  minAvailable: {{ .minAvailable }}
  {{- else }}
  maxUnavailable: 1
  {{- end }}
  {{- end }}
  selector:
    matchLabels: {{- include "quorate.selector" (list . "kv-node") | nindent 6 }}
{{- end }}
