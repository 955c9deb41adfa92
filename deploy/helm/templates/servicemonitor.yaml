{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "sagedb.name" . }}
{{- /* The same targets and instance labels as /metrics/targets: each node, and each of its replicas. */}}
{{- $prefixes := list "" }}
{{- range until (int .Values.shards) }}
  {{- $prefixes = append $prefixes (printf "/shards/shard-%d" (add1 .)) }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- include "sagedb.metadata" (list $ .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "sagedb.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    {{- range $prefixes }}
    - port: main
      path: {{ . }}/metrics
      scheme: {{ include "sagedb.scheme" $ }}
      interval: {{ $.Values.serviceMonitor.interval }}
      {{- if not $.Values.insecure }}
      authorization:
        credentials: { name: {{ include "sagedb.usersSecret" $ }}, key: metrics-password }
      tlsConfig:
        serverName: {{ $name }}-0.{{ include "sagedb.domain" $ }} # an internal name, so not the public certificate
        ca:
          secret: { name: {{ include "sagedb.tlsSecret" $ }}, key: ca.crt }
      {{- end }}
      relabelings:
        - targetLabel: job
          replacement: {{ $.Release.Namespace }}/{{ $name }}{{ if not (contains "sage" $name) }}-sage{{ end }} # the alerts look for "sage"
        - targetLabel: instance
          sourceLabels: [__meta_kubernetes_pod_name]
          replacement: ${1}.{{ include "sagedb.domain" $ }}:4000{{ . }}
    {{- end }}
{{- end }}
