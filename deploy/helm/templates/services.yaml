apiVersion: v1
kind: Service
metadata:
  name: {{ include "sagedb.name" . }}
  {{- include "sagedb.metadata" (list $ dict) | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- if eq .Values.service.type "LoadBalancer" }}
  {{- include "sagedb.loadBalancer" .Values.service | nindent 2 }}
  {{- end }}
  selector: {{- include "sagedb.selector" . | nindent 4 }}
  ports:
    - name: main
      port: 4000
      {{- with .Values.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
    {{- with .Values.sentinelPort }}
    - { name: sentinel, port: {{ . }} }
    {{- end }}
    {{- with .Values.clusterPort }}
    - { name: cluster, port: {{ . }} } # only a seed: clients then connect to the pods
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "sagedb.name" . }}-nodes
  {{- include "sagedb.metadata" (list $ (dict "app.kubernetes.io/component" "nodes")) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other before any is ready
  selector: {{- include "sagedb.selector" . | nindent 4 }}
  ports:
    - { name: main, port: 4000 }
{{- if .Values.external.domain }}
{{- range until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "sagedb.name" $) . }}
{{- $host := dict "external-dns.alpha.kubernetes.io/hostname" (print $pod "." $.Values.external.domain) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}-external
  {{- include "sagedb.metadata" (list $ dict) | nindent 2 }}
  annotations: {{ merge $host $.Values.external.annotations | toJson }}
spec:
  type: LoadBalancer
  {{- include "sagedb.loadBalancer" $.Values.external | nindent 2 }}
  publishNotReadyAddresses: true # a node that is not ready may still lead a shard
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - { name: main, port: 4000 }
    {{- with $.Values.sentinelPort }}
    - { name: sentinel, port: {{ . }} }
    {{- end }}
    {{- if $.Values.clusterPort }}
    {{- range until (int $.Values.shards) }}
    - { name: cluster-{{ add1 . }}, port: {{ add $.Values.clusterPort . }} }
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
