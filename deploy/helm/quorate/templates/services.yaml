# For the nodes: resolves to all of them, ready or not, because they find each other before there is a cluster.
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (dict "root" . "component" "kv-node" "suffix" "-headless" "annotations" .Values.service.headless.annotations) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" (list . "kv-node") | nindent 4 }}
  ports:
    {{- range $port, $number := .Values.containerPorts }}
    - {name: {{ $port }}, port: {{ int $number }}}
    {{- end }}
{{- $service := .Values.service }}
{{- if $service.enabled }}
---
# For clients: the nodes that are ready.
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (dict "root" . "component" "kv-node" "annotations" $service.annotations) }}
spec:
  {{- $keys := list "type" "clusterIP" "externalIPs" "sessionAffinity" "sessionAffinityConfig" }}
  {{- if ne $service.type "ClusterIP" }}{{ $keys = append $keys "externalTrafficPolicy" }}{{ end }}
  {{- if eq $service.type "LoadBalancer" }}
  {{- $keys = concat $keys (list "loadBalancerClass" "loadBalancerIP" "loadBalancerSourceRanges") }}
  {{- end }}
  {{- range $key := $keys }}
  {{- with get $service $key }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector: {{- include "quorate.selector" (list . "kv-node") | nindent 4 }}
  ports:
    - name: {{ $service.clientPortNameOverride | default "client" | quote }}
      port: {{ $service.port | default $service.ports.client | int }}
      targetPort: client
      {{- if and (ne $service.type "ClusterIP") $service.nodePorts.client }}
      nodePort: {{ int $service.nodePorts.client }}
      {{- end }}
    {{- with $service.extraPorts }}
    {{- include "quorate.render" (list $ .) | nindent 4 }}
    {{- end }}
{{- end }}
