{{- $policy := .Values.networkPolicy }}
{{- $limitsIngress := hasKey $policy "ingress" }}
{{- $limitsEgress := hasKey $policy "egress" }}
{{- if or $limitsIngress $limitsEgress }}
{{- $pods := dict "matchLabels" (include "sagedb.selector" . | fromYaml) | toJson -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "sagedb.name" . }}
  {{- include "sagedb.metadata" (list $ $policy.labels) | nindent 2 }}
  annotations: {{ $policy.annotations | default dict | toJson }}
spec:
  podSelector: {{ $pods }}
  policyTypes: {{ list (ternary "Ingress" "" $limitsIngress) (ternary "Egress" "" $limitsEgress) | compact | toJson }}
  {{- if $limitsIngress }}
  ingress:
    - from: [{ podSelector: {{ $pods }} }]
    {{- range $policy.ingress }}
    - {{ toJson . }}
    {{- end }}
  {{- end }}
  {{- if $limitsEgress }}
  egress:
    - to: [{ podSelector: {{ $pods }} }]
    - ports: [{ port: 53, protocol: UDP }, { port: 53, protocol: TCP }]
    {{- range $policy.egress }}
    - {{ toJson . }}
    {{- end }}
  {{- end }}
{{- end }}
