{{- $all := max .Values.groups .Values.maxGroups }}
{{- $onDemand := and (gt (int .Values.maxGroups) 0) (not .Values.queue) (not .Values.restartJob) }}
{{ include "head" (list . "policy/v1" "PodDisruptionBudget" "hosts") }}
spec:
  minAvailable: {{ mul (sub (ternary .Values.groups $all $onDemand) 1) .Values.hostsPerGroup }}
  selector:
    matchLabels: {{- include "labels" (list . "host") | nindent 6 }}
{{- $one := .Values.restartJob }}
{{- range $group := until (ternary 1 (int $all) $one) }}
---
{{ include "head" (list $ "jobset.x-k8s.io/v1alpha2" "JobSet" (ternary "groups" (printf "g%d" $group) $one)) }}
    {{- with $.Values.queue }}
    kueue.x-k8s.io/queue-name: {{ quote . }}
    {{- end }}
    {{- if $onDemand }}
    torchft-plus/on-demand: {{ quote $group }}
    {{- end }}
spec:
  {{- if $onDemand }}
  suspend: {{ ge $group (int $.Values.groups) }}
  {{- end }}
  replicatedJobs:
    - name: hosts
      replicas: {{ ternary $all 1 $one }}
      template:
        spec:
          completionMode: Indexed
          completions: {{ $.Values.hostsPerGroup }}
          parallelism: {{ $.Values.hostsPerGroup }}
          backoffLimit: 2147483647
          podReplacementPolicy: TerminatingOrFailed
          template: {{ include "hostPod" (list $ (ternary "" $group $one)) }}
{{- end }}
{{- range $index, $pool := .Values.workerPools }}
---
{{ include "head" (list $ "jobset.x-k8s.io/v1alpha2" "JobSet" (printf "w%d" $index)) }}
    app.kubernetes.io/component: worker
    {{- with $.Values.queue }}
    kueue.x-k8s.io/queue-name: {{ quote . }}
    {{- end }}
spec:
  replicatedJobs:
    - name: hosts
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          completions: {{ $pool.hosts }}
          parallelism: {{ $pool.hosts }}
          backoffLimit: 2147483647
          podReplacementPolicy: TerminatingOrFailed
          template: {{ include "agentPod" (list $ "worker" $pool) }}
{{- end }}
