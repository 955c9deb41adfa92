apiVersion: v1
kind: Service
metadata:
  name: {{ include "sagedb.name" . }}
  {{- include "sagedb.metadata" . | nindent 2 }}
spec:
  selector: {{- include "sagedb.selector" . | nindent 4 }}
  ports:
    - { name: main, port: 4000 }
    {{- with .Values.clusterPort }}
    - { name: cluster, port: {{ . }} } # only a seed: clients then connect to the pods
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "sagedb.name" . }}-nodes
  {{- include "sagedb.metadata" . | nindent 2 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other before any is ready
  selector: {{- include "sagedb.selector" . | nindent 4 }}
  ports:
    - { name: main, port: 4000 }
