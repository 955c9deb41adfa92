{{- $name := include "sagedb.name" . }}
{{- $pod := include "sagedb.pod" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "sagedb.metadata" (list $ dict) | nindent 2 }}
  {{- /* validate.yaml reads these at the next upgrade. */}}
  {{- $own := dict "sagedb/shards" (toString .Values.shards) "sagedb/pod-hash" (sha256sum $pod) }}
  annotations: {{ merge $own .Values.workloadAnnotations | toJson }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel # no node is ready before a majority is up
  {{- if eq (int .Values.repairRevision) .Release.Revision }}
  updateStrategy: { type: OnDelete, rollingUpdate: null } # the operator chooses which pod restarts
  {{- else }}
  updateStrategy: { type: RollingUpdate, rollingUpdate: { partition: 0 } } # a repair can remove only what Helm has set
  {{- end }}
  selector:
    matchLabels: {{- include "sagedb.selector" . | nindent 6 }}
  template: {{- $pod | nindent 4 }}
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
