{{/* Always contains "sage", which the alert rules look for in the name of the job. */}}
{{- define "sagedb.name" -}}
{{ .Release.Name }}{{ if not (contains "sage" .Release.Name) }}-sage{{ end }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "sagedb.domain" -}}
{{ include "sagedb.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "sagedb.scheme" -}}
{{ if .Values.insecure }}http{{ else }}https{{ end }}
{{- end }}

{{- define "sagedb.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "sagedb.name" .) "-tls") }}
{{- end }}

{{- define "sagedb.usersSecret" -}}
{{ .Values.users.existingSecret | default (print (include "sagedb.name" .) "-users") }}
{{- end }}

{{- define "sagedb.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Ends with the labels, so that a caller can append more. */}}
{{- define "sagedb.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "sagedb.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}
