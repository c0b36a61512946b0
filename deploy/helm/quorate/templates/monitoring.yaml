{{- $cluster := printf "%s/%s" (include "quorate.namespace" .) (include "quorate.fullname" .) }}
{{- $monitor := .Values.metrics.podMonitor }}
{{- if $monitor.enabled }}
{{- range $component, $job := dict "kv-node" "quorate" "balancer" "quorate-balancer" }}
{{- if or (eq $component "kv-node") $.Values.balancer.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "quorate.metadata" (dict "root" $ "component" $component "suffix" (print "-" $component) "namespace" $monitor.namespace "labels" $monitor.additionalLabels) }}
spec:
  namespaceSelector: {matchNames: [{{ include "quorate.namespace" $ | quote }}]}
  selector:
    matchLabels: {{- include "quorate.selector" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ $monitor.interval }}
      scrapeTimeout: {{ $monitor.scrapeTimeout }}
      # The alerts and the dashboard need these labels.
      relabelings:
        - {targetLabel: job, replacement: {{ $job }}}
        - {targetLabel: cluster, replacement: {{ quote $cluster }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        {{- with $monitor.relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- $rule := .Values.metrics.prometheusRule }}
{{- if $rule.enabled }}
{{- $rules := .Files.Get "files/rules.yml" }}
{{- if $monitor.enabled }}
{{- /* Otherwise each release would also raise the alerts of all others. */}}
{{- $rules = regexReplaceAll `job="quorate(-balancer)?"` $rules (printf `${0}, cluster="%s"` $cluster) }}
{{- $rules = regexReplaceAll `(cluster:\w+:\w+) ` $rules (printf `${1}{cluster="%s"} ` $cluster) }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "quorate.metadata" (dict "root" . "component" "kv-node" "namespace" $rule.namespace "labels" $rule.additionalLabels) }}
spec:
  groups:
    {{- (fromYaml $rules).groups | toYaml | nindent 4 }}
    {{- if .Values.disasterRecovery.enabled }}
    {{- $job := printf `{namespace="%s", cronjob="%s-backup"}` (include "quorate.namespace" .) (include "quorate.fullname" .) }}
    - name: {{ include "quorate.fullname" . }}-backup
      rules:
        # The metrics come from kube-state-metrics. A job may run for an hour, and frequent jobs may always have one running.
        - alert: QuorateBackupsFail
          expr: >-
            max(kube_cronjob_status_last_schedule_time{{ $job }})
            unless max(kube_cronjob_status_last_successful_time{{ $job }}) >= max(kube_cronjob_status_last_schedule_time{{ $job }})
            unless max(kube_cronjob_status_last_successful_time{{ $job }}) > time() - 600
          for: 70m
          labels: {severity: warning, cluster: {{ quote $cluster }}, source: cronjob}
          annotations:
            runbook_url: docs/operating/runbooks.md#quoratebackupsfail
            summary: The backup job has not succeeded for more than an hour after it was due.
            description: The log or the events of the job's last pod say why. Check the free space on its volume.
    {{- end }}
    {{- with $rule.rules }}
    - name: {{ include "quorate.fullname" $ }}-extra
      rules: {{- include "quorate.render" (list $ .) | nindent 8 }}
    {{- end }}
{{- end }}

{{- with .Values.metrics.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
{{ include "quorate.metadata" (dict "root" $ "component" "kv-node" "suffix" "-dashboard" "namespace" .namespace "labels" .labels) }}
data:
  quorate.json: {{ $.Files.Get "files/dashboard.json" | quote }}
{{- end }}
{{- end }}
