{{- if include "quorate.mayBootstrap" . }}
{{- $pod := include "quorate.jobPod" (list . "bootstrap") }}
# Has an address only while the job runs. files/prepare.sh looks it up.
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (dict "root" . "component" "bootstrap" "suffix" "-bootstrap") }}
spec:
  clusterIP: None
  selector: {{- include "quorate.selector" (list . "bootstrap") | nindent 4 }}
---
# Not a hook: Helm would wait for it before it starts the nodes, or with --wait for the nodes before it starts the job.
apiVersion: batch/v1
kind: Job
{{- /* The pod of a job cannot be changed, so another pod needs another name. */}}
{{ include "quorate.metadata" (dict "root" . "component" "bootstrap" "suffix" (print "-bootstrap-" (sha256sum $pod | trunc 6))) }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
