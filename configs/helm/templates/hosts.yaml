{{ include "head" (list . "policy/v1" "PodDisruptionBudget" "hosts") }}
spec:
  minAvailable: {{ mul (sub .Values.groups 1) .Values.hostsPerGroup }}
  selector:
    matchLabels: {{- include "labels" (list . "host") | nindent 6 }}
{{- $one := .Values.restartJob }}
{{- range $group := until (ternary 1 (int .Values.groups) $one) }}
---
{{ include "head" (list $ "jobset.x-k8s.io/v1alpha2" "JobSet" (ternary "groups" (printf "g%d" $group) $one)) }}
    {{- with $.Values.queue }}
    kueue.x-k8s.io/queue-name: {{ quote . }}
    {{- end }}
spec:
  replicatedJobs:
    - name: hosts
      replicas: {{ ternary $.Values.groups 1 $one }}
      template:
        spec:
          completionMode: Indexed
          completions: {{ $.Values.hostsPerGroup }}
          parallelism: {{ $.Values.hostsPerGroup }}
          backoffLimit: 2147483647
          podReplacementPolicy: TerminatingOrFailed
          template: {{ include "hostPod" (list $ (ternary "" $group $one)) }}
{{- end }}
