{{- if .Values.disasterRecovery.enabled }}
{{- $name := include "quorate.fullname" . }}
{{- $job := .Values.disasterRecovery.cronjob }}
{{- $claim := .Values.disasterRecovery.pvc }}
apiVersion: batch/v1
kind: CronJob
{{ include "quorate.metadata" (dict "root" . "component" "backup" "suffix" "-backup") }}
spec:
  schedule: {{ quote $job.schedule }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: {{ int $job.historyLimit }}
  jobTemplate:
    spec:
      {{- /* A job that hangs would prevent all later ones. */}}
      activeDeadlineSeconds: 3600
      template:
        {{- include "quorate.podMetadata" (list . "backup" $job dict) | nindent 8 }}
        spec:
          {{- include "quorate.podSpec" (list . $job) | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: quorate
              {{- include "quorate.container" (list . $job) | nindent 14 }}
              {{- include "quorate.script" (list . "backup") | nindent 14 }}
              resources: {{ $job.resources | default (dict "requests" (dict "cpu" "50m" "memory" "64Mi")) | toJson }}
              env:
                - {name: BACKUPS, value: {{ quote $job.snapshotsDir }}}
                - {name: PREFIX, value: {{ quote $name }}}
                - {name: KEEP, value: {{ int $job.snapshotHistoryLimit | quote }}}
                - name: NODES
                  {{ include "quorate.fromMembers" (list . "client-urls") }}
                {{- include "quorate.clientTls" (list . "ETCDCTL_") | nindent 16 }}
                {{- include "quorate.login" (list . "root" "ETCDCTL_") | nindent 16 }}
              volumeMounts:
                - {name: backups, mountPath: {{ quote $job.snapshotsDir }}, subPath: {{ tpl $claim.subPath . | quote }}}
                {{- include "quorate.tmpMount" list | nindent 16 }}
                {{- include "quorate.clientTlsMount" . | nindent 16 }}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: {{ tpl $claim.existingClaim . | default (print $name "-backup") | quote }}}
            {{- include "quorate.clientTlsVolume" (list . false) | nindent 12 }}
            {{- include "quorate.tmpVolume" . | nindent 12 }}
{{- if not $claim.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
{{ include "quorate.metadata" (dict "root" . "component" "backup" "suffix" "-backup" "annotations" (dict "helm.sh/resource-policy" "keep")) }}
spec:
  accessModes: {{ toJson $claim.accessModes }}
  resources: {requests: {storage: {{ quote $claim.size }}}}
  {{- include "quorate.storageClass" (list . $claim.storageClassName) | nindent 2 }}
{{- end }}
{{- end }}
