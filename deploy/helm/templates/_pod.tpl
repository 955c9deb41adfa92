{{/* The template of the pods. */}}
{{- define "sagedb.pod" -}}
{{- $name := include "sagedb.name" . }}
{{- $domain := include "sagedb.domain" . }}
{{- $scheme := include "sagedb.scheme" . }}
{{- $archive := .Values.archive }}
{{- $nodes := list }}
{{- range until (int .Values.replicas) }}
  {{- $nodes = append $nodes (printf "%s-%d.%s:4000" $name . $domain) }}
{{- end }}
{{- $pods := dict "matchLabels" (include "sagedb.selector" . | fromYaml) }}
{{- $affinity := deepCopy .Values.affinity }}
{{- if and .Values.spread.hosts (not $affinity.podAntiAffinity) }}
  {{- $hosts := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $pods }}
  {{- $_ := set $affinity "podAntiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $hosts)) }}
{{- end }}
{{- $constraints := .Values.topologySpreadConstraints }}
{{- if .Values.spread.zones }}
  {{- /* DoNotSchedule, because a volume ties its pod to the first zone for good. */}}
  {{- $zones := dict "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "whenUnsatisfiable" "DoNotSchedule" "labelSelector" $pods }}
  {{- $constraints = append $constraints $zones }}
{{- end }}
{{- $pullSecrets := list }}
{{- range concat .Values.imagePullSecrets ((.Values.global).imagePullSecrets | default list) }}
  {{- $pullSecrets = append $pullSecrets (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end -}}
metadata:
  labels: {{ include "sagedb.labels" (list $ .Values.podLabels) }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  serviceAccountName: {{ .Values.serviceAccountName | default "default" }}
  automountServiceAccountToken: false
  enableServiceLinks: false # keeps SAGE_PORT=tcp://… out of the environment
  terminationGracePeriodSeconds: 40
  imagePullSecrets: {{ toJson $pullSecrets }}
  priorityClassName: {{ quote .Values.priorityClassName }}
  securityContext: {{ include "sagedb.withoutNulls" .Values.podSecurityContext }}
  nodeSelector: {{ toJson .Values.nodeSelector }}
  tolerations: {{ toJson .Values.tolerations }}
  affinity: {{ toJson $affinity }}
  topologySpreadConstraints: {{ toJson $constraints }}
  containers:
    - name: sage
      image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [sage, node]
      args:
        - --join={{ join "," $nodes }}
        - --advertise=$(POD).{{ $domain }}:4000
        - --data=/data
        - --shards={{ .Values.shards }}
        {{- with .Values.sentinelPort }}
        - --sentinel-port={{ . }}
        {{- end }}
        {{- with .Values.clusterPort }}
        - --redis-cluster-port={{ . }}
        {{- end }}
        {{- with .Values.external.domain }}
        - --redis-announce=$(POD).{{ . }}:4000
        {{- end }}
        {{- if .Values.tls.publicSecret }}
        - --tls-public-cert=/etc/sage/public/tls.crt
        - --tls-public-key=/etc/sage/public/tls.key
        {{- end }}
        {{- if .Values.insecure }}
        - --insecure
        {{- else }}
        - --tls-cert=/etc/sage/tls/tls.crt
        - --tls-key=/etc/sage/tls/tls.key
        - --users=/etc/sage/users/users.acl
        {{- end }}
        {{- if or $archive.url $archive.existingClaim }}
        - --archive={{ $archive.url | default "/archive" }}
        - --archive-retention={{ $archive.retention }}
        {{- end }}
        {{- range .Values.extraArgs }}
        - {{ quote . }}
        {{- end }}
      env: # also for commands run by `kubectl exec`
        - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
        - name: SAGE_ZONE # empty unless Kubernetes copies the label from the machine
          valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
        - { name: SAGE_URL, value: "{{ $scheme }}://$(POD).{{ $domain }}:4000" }
        {{- if not .Values.insecure }}
        - { name: SAGE_TLS_CA, value: /etc/sage/tls/ca.crt }
        - { name: SAGE_TOKEN_FILE, value: /etc/sage/users/admin-password }
        {{- end }}
        {{- if $archive.keySecret }}
        - { name: SAGE_ARCHIVE_KEY, value: /etc/sage/archive/archive.key }
        {{- end }}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
      {{- with $archive.credentialsSecret }}
      envFrom:
        - secretRef: { name: {{ . }} }
      {{- end }}
      resources: {{ toJson .Values.resources }}
      securityContext: {{ include "sagedb.withoutNulls" .Values.securityContext }}
      ports:
        - { name: main, containerPort: 4000 }
        {{- with .Values.sentinelPort }}
        - { name: sentinel, containerPort: {{ . }} }
        {{- end }}
        {{- if .Values.clusterPort }}
        {{- range until (int .Values.shards) }}
        - { name: cluster-{{ add1 . }}, containerPort: {{ add $.Values.clusterPort . }} }
        {{- end }}
        {{- end }}
      {{- /* Only readiness depends on others: a node that waits for them must not be restarted. */}}
      {{- range $kind, $path := dict "startupProbe" "/health" "livenessProbe" "/health" "readinessProbe" "/ready" }}
      {{- $probe := get $.Values $kind }}
      {{- if $probe.enabled }}
      {{- $request := dict "httpGet" (dict "path" $path "port" "main" "scheme" (upper $scheme)) }}
      {{ $kind }}: {{ $probe.customProbe | default (merge $request (omit $probe "enabled" "customProbe")) | toJson }}
      {{- end }}
      {{- end }}
      lifecycle:
        preStop: # until the Service stops routing clients here
          exec: { command: [sleep, "5"] }
      volumeMounts:
        - { name: data, mountPath: /data }
        - { name: tmp, mountPath: /tmp } # for `sage restore`
        {{- if not .Values.insecure }}
        - { name: tls, mountPath: /etc/sage/tls }
        - { name: users, mountPath: /etc/sage/users }
        {{- end }}
        {{- if $archive.existingClaim }}
        - { name: archive, mountPath: /archive }
        {{- end }}
        {{- if $archive.keySecret }}
        - { name: archive-key, mountPath: /etc/sage/archive }
        {{- end }}
        {{- if .Values.tls.publicSecret }}
        - { name: public-tls, mountPath: /etc/sage/public }
        {{- end }}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - { name: tmp, emptyDir: {} }
    {{- if not .Values.insecure }}
    - { name: tls, secret: { secretName: {{ include "sagedb.tlsSecret" . }}, defaultMode: 0440 } }
    - { name: users, secret: { secretName: {{ include "sagedb.usersSecret" . }}, defaultMode: 0440 } }
    {{- end }}
    {{- with $archive.existingClaim }}
    - { name: archive, persistentVolumeClaim: { claimName: {{ . }} } }
    {{- end }}
    {{- with $archive.keySecret }}
    - { name: archive-key, secret: { secretName: {{ . }}, defaultMode: 0440 } }
    {{- end }}
    {{- with .Values.tls.publicSecret }}
    - { name: public-tls, secret: { secretName: {{ . }}, defaultMode: 0440 } }
    {{- end }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
