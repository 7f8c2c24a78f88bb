{{- /* The launcher sets the budget's selector and minAvailable. */}}
{{ include "head" (list . "policy/v1" "PodDisruptionBudget" "hosts") }}
spec:
  unhealthyPodEvictionPolicy: AlwaysAllow
{{- $existing := dict }}
{{- if .Release.IsUpgrade }}
  {{- range (lookup "jobset.x-k8s.io/v1alpha2" "JobSet" .Release.Namespace "").items }}
    {{- $_ := set $existing .metadata.name . }}
  {{- end }}
{{- end }}
{{- $onDemand := and (gt (int .Values.maxGroups) 0) (not .Values.queue) (not .Values.restartJob) }}
{{- $joint := include "jointGroups" . | atoi }}
{{- if $joint }}
{{- $jobSet := get $existing (printf "%s-groups" .Release.Name) | default dict }}
---
{{ include "jobSetHead" (list . "groups") }}
spec:
  replicatedJobs: {{ include "replicatedJobs" (list $jobSet (include "hostPod" (list . "")) $joint .Values.hostsPerGroup) }}
{{- end }}
{{- range $group := untilStep $joint (int (max .Values.groups .Values.maxGroups)) 1 }}
{{- $jobSet := get $existing (printf "%s-g%d" $.Release.Name $group) | default dict }}
---
{{ include "jobSetHead" (list $ (printf "g%d" $group)) }}
    {{- if $onDemand }}
    torchft-plus/on-demand: {{ quote $group }}
    {{- end }}
spec:
  {{- /* A reserve starts suspended, and an upgrade leaves it running once the launcher has resumed it. */}}
  {{- $isResumed := and $jobSet (not (dig "spec" "suspend" false $jobSet)) }}
  {{- if and $onDemand (ge $group (int $.Values.groups)) (not $isResumed) }}
  suspend: true
  {{- end }}
  replicatedJobs: {{ include "replicatedJobs" (list $jobSet (include "hostPod" (list $ $group)) 1 $.Values.hostsPerGroup) }}
{{- end }}
{{- range $index, $pool := .Values.workerPools }}
{{- $jobSet := get $existing (printf "%s-w%d" $.Release.Name $index) | default dict }}
---
{{ include "jobSetHead" (list $ (printf "w%d" $index)) }}
    app.kubernetes.io/component: worker
spec:
  replicatedJobs: {{ include "replicatedJobs" (list $jobSet (include "agentPod" (list $ "worker" $pool)) 1 $pool.hosts) }}
{{- end }}
