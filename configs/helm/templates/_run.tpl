{{/* A short hash of its argument, as in torchft_plus/tools/render/kubernetes_values.py. */}}
{{- define "digestOf" -}}
{{ toRawJson . | sha256sum | trunc 10 }}
{{- end }}

{{/* JSON with a hash of each value that is fixed during a run. Another release may make other objects from them. */}}
{{- define "digests" -}}
{{- $digests := dict "appVersion" (include "digestOf" .Chart.AppVersion) }}
{{- range list "image" "runFile" "arguments" "groups" "minGroups" "maxGroups" "hostsPerGroup" "gpusPerHost" "gpuResource"
  "hostCpus" "hostMemory" "hostGraceSeconds" "dataClaim" "runClaim" "workerPools" "podPatches" "lighthouseArguments"
  "secretArguments" "tokenSecret" "tlsSecret" "restartJob" "queue" "topology" }}
  {{- $_ := set $digests . (include "digestOf" (get $.Values .)) }}
{{- end }}
{{- toRawJson $digests }}
{{- end }}

{{- define "digest" -}}
{{ include "digestOf" (include "digests" .) }}
{{- end }}

{{/* Not empty if the run may set variables. Its file is then in the Secret NAME-run, instead of the ConfigMap. */}}
{{- define "hasSecrets" -}}
{{- if or .Values.secretArguments (regexMatch `\benv\b` .Values.runFile) }}true{{ end }}
{{- end }}

{{/* The number of groups, from group 0 on, that share the JobSet NAME-groups. */}}
{{- define "jointGroups" -}}
{{- $all := max .Values.groups .Values.maxGroups }}
{{- if .Values.restartJob }}{{ $all }}
{{- else if and .Values.queue (gt (int .Values.minGroups) 1) }}{{ min .Values.minGroups $all }}
{{- else }}0
{{- end }}
{{- end }}

{{/* Stops Helm before it has touched an object. Arguments: the root, the reason. */}}
{{- define "refuseChange" -}}
{{- $name := (first .).Release.Name }}
{{- $namespace := (first .).Release.Namespace }}
{{- fail (join " " (list
  (printf "the run %s cannot be changed in place, because %s. Nothing was touched. To make the change," $name (last .))
  (printf "run `helm uninstall -n %s %s`, wait until the groups have saved and their pods are gone," $namespace $name)
  (printf "run `kubectl delete leases -n %s -l torchft-plus/store=%s`, and install again." $namespace $name)
  "A job with checkpoints then resumes from the newest.")) }}
{{- end }}

{{/* A JobSet's replicatedJobs, as JSON. Arguments: the existing JobSet or an empty mapping, the pod template as JSON,
the number of Jobs, and the number of pods in each. */}}
{{- define "replicatedJobs" -}}
{{- $pod := index . 1 | fromJson }}
{{- $job := dict "completionMode" "Indexed" "completions" (last .) "parallelism" (last .) "backoffLimit" 2147483647
  "podReplacementPolicy" "TerminatingOrFailed" "template" $pod }}
{{- $jobs := list (dict "name" "hosts" "replicas" (index . 2) "template" (dict "metadata" dict "spec" $job)) }}
{{- /* Kueue adds to these two when it admits a JobSet. Each has one owner, so our version would be a conflict. */}}
{{- with dig "spec" "replicatedJobs" list (first .) }}
  {{- $existing := pick (first .).template.spec.template.spec "nodeSelector" "tolerations" }}
  {{- if ne (toJson $existing) (toJson (pick $pod.spec "nodeSelector" "tolerations")) }}
    {{- $jobs = . }}
  {{- end }}
{{- end }}
{{- toJson $jobs }}
{{- end }}
