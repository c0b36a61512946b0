{{- /* The output of `helm template` has no rollback, and kubectl would apply a hook like any other object. */}}
{{- if not (include "quorate.isOffline" .) }}
{{- $name := include "quorate.fullname" . }}
{{- $size := include "quorate.size" . | int }}
{{- $hook := dict "helm.sh/hook" "pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" "helm.sh/hook-output-log-policy" "hook-failed" }}
# A rollback renders no templates, so it skips their checks. It does run the hooks of the revision to which it returns.
apiVersion: batch/v1
kind: Job
{{ include "quorate.metadata" (dict "root" . "component" "rollback" "suffix" "-rollback" "annotations" $hook) }}
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template:
    {{- include "quorate.jobPod" (list . "rollback") | nindent 4 }}
            - {name: RELEASE, value: {{ quote .Release.Name }}}
            - {name: NAMESPACE, value: {{ quote .Release.Namespace }}}
            - {name: TARGET_SIZE, value: {{ quote $size }}}
            - {name: FIRST_SURPLUS_HOST, value: {{ printf "%s-%d.%s." $name $size (include "quorate.domain" .) | quote }}}
            - {name: MAY_BOOTSTRAP, value: {{ include "quorate.mayBootstrap" . | quote }}}
            - name: INSTALLED_SIZE
              {{ include "quorate.fromMembers" (list . "size") }}
            {{- range $variable, $key := dict "SHRUNK_FROM" "shrunk-from" "SHRUNK_AT" "shrunk-at" }}
            - name: {{ $variable }}
              valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: {{ $key }}, optional: true}}
            {{- end }}
{{- end }}
