{{- /* The rules that values.schema.json cannot express or explain. Renders nothing. */}}
{{- $name := include "sagedb.name" . }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) }}
  {{- fail (printf "%s must be a DNS label of at most 52 characters; set fullnameOverride" $name) }}
{{- end }}

{{- with .Values }}
  {{- if and .insecure (or .tls.existingSecret .tls.publicSecret .users.existingSecret) }}
    {{- fail "insecure disables TLS and users; unset it or the secrets" }}
  {{- end }}
  {{- if not ((.resources).limits).memory }}
    {{- fail "set resources.limits.memory; otherwise the server takes half of the machine's memory" }}
  {{- end }}
  {{- $first := int .clusterPort }}
  {{- $last := add $first .shards -1 }}
  {{- if and $first (or (lt $first 1024) (gt $last 65535) (and (le $first 4000) (ge $last 4000))) }}
    {{- fail (printf "clusterPort takes ports %d to %d; stay within 1024 to 65535, and avoid 4000" $first $last) }}
  {{- end }}
  {{- $sentinel := int .sentinelPort }}
  {{- if and $sentinel (or (lt $sentinel 1024) (eq $sentinel 4000) (and (ge $sentinel $first) (le $sentinel $last))) }}
    {{- fail "sentinelPort must be at least 1024, and neither 4000 nor a cluster port" }}
  {{- end }}
  {{- if and .service.nodePort (eq .service.type "ClusterIP") }}
    {{- fail "service.nodePort needs another service.type" }}
  {{- end }}
  {{- if and .archive.url .archive.existingClaim }}
    {{- fail "set only one of archive.url and archive.existingClaim" }}
  {{- end }}
  {{- if and (or .archive.keySecret .archive.credentialsSecret) (not (or .archive.url .archive.existingClaim)) }}
    {{- fail "the archive has secrets but no destination; set archive.url or archive.existingClaim" }}
  {{- end }}
  {{- range .extraArgs }}
    {{- if regexMatch "^--(join|advertise|port|data|shards|redis-cluster-port|sentinel-port|insecure|users|tls-[a-z-]+|archive[a-z-]*)(=|$)" . }}
      {{- fail (printf "the chart manages %s; remove it from extraArgs" .) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- if le (mul 2 $.Values.replicas) (int .spec.replicas) }}
    {{- fail (printf "replicas=%v is no majority of the current %v nodes; see docs/kubernetes.md" $.Values.replicas .spec.replicas) }}
  {{- end }}
  {{- $shards := dig "annotations" "sagedb/shards" 1 .metadata | int }}
  {{- if lt (int $.Values.shards) $shards }}
    {{- fail (printf "shards cannot decrease from %d; use `sage ring remove` instead" $shards) }}
  {{- end }}

  {{- /* With podManagementPolicy Parallel, a rollout deletes the last pod even if another one is not ready. */}}
  {{- $changesPods := ne (dig "annotations" "sagedb/pod-hash" "" .metadata) (include "sagedb.pod" $ | sha256sum) }}
  {{- $endsRepair := eq (dig "updateStrategy" "type" "" .spec) "OnDelete" }}
  {{- $isRepair := eq (int $.Values.repairRevision) $.Release.Revision }}
  {{- if and (or $changesPods $endsRepair) (not $isRepair) }}
    {{- $ready := list }}
    {{- $unready := list }}
    {{- /* Pods that this upgrade adds or removes are no members, and so are not ready. */}}
    {{- range until (min $.Values.replicas .spec.replicas | int) }}
      {{- $pod := printf "%s-%d" $name . }}
      {{- if include "sagedb.isReady" (lookup "v1" "Pod" $.Release.Namespace $pod) }}
        {{- $ready = append $ready $pod }}
      {{- else }}
        {{- $unready = append $unready $pod }}
      {{- end }}
    {{- end }}
    {{- /* If no pod is ready, a rollout has nothing to interrupt. */}}
    {{- if and $ready $unready }}
      {{- $problem := printf "not ready: %s; a rollout could stop a majority" (join ", " $unready) }}
      {{- fail (printf "%s; wait, or if this upgrade is the repair, add --set repairRevision=%d and then delete the pods that are not ready; see docs/kubernetes.md" $problem $.Release.Revision) }}
    {{- end }}
  {{- end }}
{{- end }}
