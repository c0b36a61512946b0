{{- define "quorate.balancerContainer" -}}
{{ include "quorate.script" (list . "balancer") }}
ports:
  - {name: client, containerPort: 2379}
  - {name: http, containerPort: 8080}
  - {name: metrics, containerPort: 8404}
{{- /* New connections still arrive until every machine knows that this pod is ending. */}}
lifecycle: {preStop: {exec: {command: [sleep, "3"]}}}
env:
  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  - name: QUORATE_SEED
    {{ include "quorate.fromMembers" (list . "client-urls") }}
  {{- if .Values.webapp.enabled }}
  - {name: QUORATE_WEB_SERVICE, value: webapp}
  {{- end }}
  {{- include "quorate.serverTls" . | nindent 2 }}
  {{- include "quorate.clientTls" (list . "QUORATE_BACKEND_") | nindent 2 }}
{{- end }}

{{/* A web app needs no service: it announces its address in the store, where the balancers find it. */}}
{{- define "quorate.webappContainer" -}}
{{ include "quorate.script" (list . "web") }}
ports:
  - {name: metrics, containerPort: 3000}
env:
  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  - {name: QUORATE_WEB_CONSOLE, value: "http{{ if .Values.auth.client.secureTransport }}s{{ end }}://:2379/console/"}
  {{- /* Not the balancers: new ones wait for web apps before they are ready. */}}
  - name: QUORATE_ENDPOINTS
    {{ include "quorate.fromMembers" (list . "client-urls") }}
  {{- include "quorate.clientTls" (list . "QUORATE_WEB_") | nindent 2 }}
{{- end }}

{{- range $component := list "balancer" "webapp" }}
{{- $part := get $.Values $component }}
{{- $isBalancer := eq $component "balancer" }}
{{- $metadata := include "quorate.metadata" (dict "root" $ "component" $component "suffix" (print "-" $component)) }}
{{- $selector := include "quorate.selector" (list $ $component) | fromYaml | dict "matchLabels" | toJson }}
{{- if $part.enabled }}
---
apiVersion: apps/v1
kind: Deployment
{{ $metadata }}
spec:
  {{- if not $part.autoscaling.enabled }}
  replicas: {{ int $part.replicaCount }}
  {{- end }}
  selector: {{ $selector }}
  template:
    {{- $annotations := $isBalancer | ternary (include "quorate.scrape" (list $ 8404) | fromYaml) dict }}
    {{- include "quorate.podMetadata" (list $ $component $part $annotations) | nindent 4 }}
    spec:
      {{- include "quorate.podSpec" (list $ $part) | nindent 6 }}
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {{ $selector }}}
      containers:
        - name: quorate
          {{- include "quorate.container" (list $ $part) | nindent 10 }}
          {{- include (printf "quorate.%sContainer" $component) $ | nindent 10 }}
            {{- if $.Values.auth.rbac.create }}
            - {name: QUORATE_USER, value: {{ $component }}}
            {{- /* Unlike a variable, a file follows changes of the secret. */}}
            - {name: QUORATE_PASSWORD_FILE, value: /passwords/{{ $component }}}
            {{- end }}
            {{- with $part.extraEnvVars }}
            {{- include "quorate.render" (list $ .) | nindent 12 }}
            {{- end }}
          resources: {{ toJson $part.resources }}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 2}
          volumeMounts:
            {{- include "quorate.tmpMount" list | nindent 12 }}
            {{- include "quorate.clientTlsMount" $ | nindent 12 }}
            {{- if $.Values.auth.rbac.create }}
            - {name: passwords, mountPath: /passwords, readOnly: true}
            {{- end }}
      volumes:
        {{- if $.Values.auth.rbac.create }}
        - name: passwords
          secret:
            secretName: {{ include "quorate.passwordSecret" $ | quote }}
            items: [{key: {{ include "quorate.passwordKey" (list $ $component) | quote }}, path: {{ $component }}}]
        {{- end }}
        {{- include "quorate.tmpVolume" $ | nindent 8 }}
        {{- include "quorate.clientTlsVolume" (list $ $isBalancer) | nindent 8 }}
{{- if $.Values.pdb.create }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ $metadata }}
spec:
  maxUnavailable: 1
  selector: {{ $selector }}
{{- end }}
{{- if $part.autoscaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
{{ $metadata }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ include "quorate.fullname" $ }}-{{ $component }}}
  minReplicas: {{ int $part.autoscaling.minReplicas }}
  maxReplicas: {{ int $part.autoscaling.maxReplicas }}
  metrics:
    - type: Resource
      resource: {name: cpu, target: {type: Utilization, averageUtilization: {{ int $part.autoscaling.targetCPU }}}}
{{- end }}
{{- end }}
{{- end }}

{{- if .Values.balancer.enabled }}
{{- $service := .Values.balancer.service }}
---
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (dict "root" . "component" "balancer" "suffix" "-balancer" "annotations" $service.annotations) }}
spec:
  type: {{ $service.type }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- include "quorate.selector" (list . "balancer") | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: http, port: 8080, targetPort: http}
{{- end }}
