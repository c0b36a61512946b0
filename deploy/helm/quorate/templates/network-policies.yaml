{{- define "quorate.allowedClients" -}}
{{- $policy := .Values.networkPolicy -}}
{{- if not $policy.allowExternal -}}
from:
  - podSelector:
      matchLabels: {{- include "quorate.selector" (list . "") | nindent 8 }}
  - podSelector:
      matchLabels: { {{- include "quorate.fullname" . }}-client: "true"}
  {{- with $policy.ingressNSMatchLabels }}
  - namespaceSelector: {matchLabels: {{ toJson . }}}
    podSelector: {matchLabels: {{ toJson $policy.ingressNSPodMatchLabels }}}
  {{- end }}
{{- end }}
{{- end }}

{{- $policy := .Values.networkPolicy }}
{{- $nodes := include "quorate.selector" (list . "kv-node") | fromYaml | dict "matchLabels" | toJson }}
{{- if $policy.enabled }}
# Members can read and change all data, so only nodes may connect to the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "quorate.metadata" (dict "root" . "component" "kv-node") }}
spec:
  podSelector: {{ $nodes }}
  policyTypes: [Ingress{{ if not $policy.allowExternalEgress }}, Egress{{ end }}]
  ingress:
    - ports: [{port: peer}]
      from: [{podSelector: {{ $nodes }}}]
    - ports: [{port: metrics}]
    - ports: [{port: client}]
      {{- include "quorate.allowedClients" . | nindent 6 }}
    {{- with $policy.extraIngress }}
    {{- include "quorate.render" (list $ .) | nindent 4 }}
    {{- end }}
  {{- if not $policy.allowExternalEgress }}
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - to: [{podSelector: {{ $nodes }}}]
    {{- with $policy.extraEgress }}
    {{- include "quorate.render" (list $ .) | nindent 4 }}
    {{- end }}
  {{- end }}
{{- if and .Values.balancer.enabled (not $policy.allowExternal) }}
---
# Otherwise the balancers would be a way around the policy of the nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "quorate.metadata" (dict "root" . "component" "balancer" "suffix" "-balancer") }}
spec:
  podSelector:
    matchLabels: {{- include "quorate.selector" (list . "balancer") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: http}, {port: metrics}]
    - ports: [{port: client}]
      {{- include "quorate.allowedClients" . | nindent 6 }}
    {{- with $policy.extraIngress }}
    {{- include "quorate.render" (list $ .) | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
