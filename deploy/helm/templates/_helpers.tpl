{{- define "sagedb.name" -}}
{{- $suffix := .Values.nameOverride | default "sage" -}}
{{ .Values.fullnameOverride | default (ternary .Release.Name (print .Release.Name "-" $suffix) (contains $suffix .Release.Name)) }}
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
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Takes the context, and more labels. No value can replace those of the selector. */}}
{{- define "sagedb.labels" -}}
{{- $ := first . }}
{{- $own := include "sagedb.selector" $ | fromYaml }}
{{- merge $own (last . | default dict) $.Values.commonLabels | toJson }}
{{- end }}

{{/* Takes the context, and more labels. */}}
{{- define "sagedb.metadata" -}}
{{- $labels := merge (dict "app.kubernetes.io/managed-by" (first .).Release.Service) (last . | default dict) -}}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{ include "sagedb.labels" (list (first .) $labels) }}
{{- end }}

{{/* A map as JSON without its nulls, which Helm leaves in the values of a subchart. */}}
{{- define "sagedb.withoutNulls" -}}
{{- $kept := dict }}
{{- range $key, $value := . }}
  {{- if not (kindIs "invalid" $value) }}{{ $_ := set $kept $key $value }}{{ end }}
{{- end }}
{{- toJson $kept }}
{{- end }}

{{/* The fields of a Service of the type LoadBalancer. */}}
{{- define "sagedb.loadBalancer" -}}
loadBalancerSourceRanges: {{ toJson .loadBalancerSourceRanges }}
{{- with .loadBalancerClass }}
loadBalancerClass: {{ . }}
{{- end }}
{{- end }}

{{/* Takes a pod from `lookup`. Empty if the pod is missing, terminating or not ready. */}}
{{- define "sagedb.isReady" -}}
{{- if not (dig "metadata" "deletionTimestamp" "" .) }}
  {{- range dig "status" "conditions" list . }}
    {{- if and (eq .type "Ready") (eq .status "True") }}true{{ end }}
  {{- end }}
{{- end }}
{{- end }}
