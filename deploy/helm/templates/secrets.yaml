{{- /* Generated once: an upgrade looks them up. They outlive the release, as the volumes do. */}}
{{- if not (or .Values.insecure .Values.tls.existingSecret) }}
{{- $secret := include "sagedb.tlsSecret" . }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  {{- include "sagedb.metadata" (list $ dict) | nindent 2 }}
  annotations: { helm.sh/resource-policy: keep }
type: kubernetes.io/tls
data:
  {{- with (lookup "v1" "Secret" .Release.Namespace $secret).data }}
  {{- toYaml . | nindent 2 }}
  {{- else }}
  {{- $name := include "sagedb.name" . }}
  {{- $service := print $name "." .Release.Namespace }}
  {{- $hosts := list "localhost" $name $service }}
  {{- range list (print $service ".svc") (print "*." (include "sagedb.domain" .)) }}
    {{- $hosts = concat $hosts (list . (print . "." $.Values.clusterDomain)) }}
  {{- end }}
  {{- with .Values.external.domain }}
    {{- $hosts = append $hosts (print "*." .) }}
  {{- end }}
  {{- $days := 3650 }}
  {{- $ca := genCA (print $name " CA") $days }}
  {{- $certificate := genSignedCert $name (list "127.0.0.1") $hosts $days $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
  {{- end }}
{{- end }}

{{- if not (or .Values.insecure .Values.users.existingSecret) }}
{{- $secret := include "sagedb.usersSecret" . }}
{{- $current := lookup "v1" "Secret" .Release.Namespace $secret }}
{{- /* Passwords of 32 characters or more are also bearer tokens. */}}
{{- $admin := dig "data" "admin-password" "" $current | b64dec | default (randAlphaNum 40) }}
{{- $metrics := dig "data" "metrics-password" "" $current | b64dec | default (randAlphaNum 40) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  {{- include "sagedb.metadata" (list $ dict) | nindent 2 }}
  annotations: { helm.sh/resource-policy: keep }
data:
  admin-password: {{ b64enc $admin }}
  metrics-password: {{ b64enc $metrics }}
  users.acl: {{ printf "user admin on #%s ~* &* +@all\nuser metrics on #%s\n" (sha256sum $admin) (sha256sum $metrics) | b64enc }}
{{- end }}
