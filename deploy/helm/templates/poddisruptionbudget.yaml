apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "sagedb.name" . }}
  {{- include "sagedb.metadata" (list $ dict) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "sagedb.selector" . | nindent 6 }}
