{{- $name := include "sagedb.name" . }}
{{- $domain := include "sagedb.domain" . }}
{{- $scheme := include "sagedb.scheme" . }}
{{- $archive := .Values.archive }}
{{- $nodes := list }}
{{- range until (int .Values.replicas) }}
  {{- $nodes = append $nodes (printf "%s-%d.%s:4000" $name . $domain) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "sagedb.metadata" . | nindent 2 }}
  annotations:
    sagedb/shards: {{ quote .Values.shards }} # for validate.yaml
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel # no node is ready before a majority is up
  selector:
    matchLabels: {{- include "sagedb.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "sagedb.selector" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      serviceAccountName: {{ .Values.serviceAccountName | default "default" }}
      automountServiceAccountToken: false
      enableServiceLinks: false # keeps SAGE_PORT=tcp://… out of the environment
      terminationGracePeriodSeconds: 40
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000 # a new volume belongs to root
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- if .Values.spread.hosts }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "sagedb.selector" . | nindent 18 }}
      {{- end }}
      {{- if .Values.spread.zones }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule # a volume ties its pod to the first zone for good
          labelSelector:
            matchLabels: {{- include "sagedb.selector" . | nindent 14 }}
      {{- end }}
      containers:
        - name: sage
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          command: [sage, node]
          args:
            - --join={{ join "," $nodes }}
            - --advertise=$(POD).{{ $domain }}:4000
            - --data=/data
            - --shards={{ .Values.shards }}
            {{- with .Values.clusterPort }}
            - --redis-cluster-port={{ . }}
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          ports:
            - { name: main, containerPort: 4000 }
            {{- if .Values.clusterPort }}
            {{- range until (int .Values.shards) }}
            - { name: cluster-{{ add1 . }}, containerPort: {{ add $.Values.clusterPort . }} }
            {{- end }}
            {{- end }}
          readinessProbe:
            httpGet: { path: /ready, port: main, scheme: {{ upper $scheme }} }
            periodSeconds: 2
          livenessProbe: # not /ready: a node that waits for others must not be restarted
            httpGet: { path: /health, port: main, scheme: {{ upper $scheme }} }
            failureThreshold: 6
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
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
