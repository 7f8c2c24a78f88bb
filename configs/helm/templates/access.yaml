{{- if gt (len .Release.Name) 36 }}
{{- fail "the release name has more than 36 characters, so the pod names would be too long: shorten it" }}
{{- end }}
{{- if not .Values.tokenSecret }}
{{- $kept := dig "data" "token" "" (lookup "v1" "Secret" .Release.Namespace (printf "%s-token" .Release.Name)) }}
{{ include "head" (list . "v1" "Secret" "token") }}
stringData:
  token: {{ .Values.token | default (b64dec $kept) | default (randAlphaNum 64) | quote }}
{{- end }}
---
{{ include "head" (list . "v1" "ConfigMap" "run") }}
data:
  run.toml: {{ required "runFile is not set: give --set-file runFile=my_run.toml" .Values.runFile | toJson }}
{{- /* The common case of checkpoints inside a container. `torchft-plus kubernetes --values` checks all cases. */}}
{{- $file := dict }}
{{- if semverCompare ">=3.17.0-0" .Capabilities.HelmVersion.Version }}
  {{- /* Older versions cannot even parse a template that names fromToml. */}}
  {{- $file = tpl "{{ fromToml .Values.runFile | toJson }}" . | fromJson }}
{{- end }}
{{- $launch := $file.launch | default dict }}
{{- $overridden := regexMatch "checkpoint|dump.folder|launch.(command|module)" (join " " .Values.arguments) }}
{{- $writes := and (dig "checkpoint" "enable" false $file) (not (dig "checkpoint" "load_only" false $file)) }}
{{- if and $writes (not (or $overridden $file.run $launch.command $launch.module)) }}
  {{- $folder := dig "checkpoint" "folder" "checkpoint" $file }}
  {{- if not (regexMatch "^[/$]|://" $folder) }}
    {{- $folder = printf "%s/%s" (dig "job" "dump_folder" "outputs" $file) $folder }}
  {{- end }}
  {{- $agent := first (include "hostPod" (list . 0) | fromJson).spec.containers }}
  {{- if and $agent.workingDir (not (regexMatch "^[/$]|://" $folder)) }}
    {{- $folder = printf "%s/%s" $agent.workingDir $folder }}
  {{- end }}
  {{- $isMounted := or (contains "://" $folder) (hasPrefix "$" $folder) }}
  {{- range $agent.volumeMounts }}
    {{- $isOwn := has .name (list "run" "folder" "shm" "tls") }}
    {{- $isMounted = or $isMounted (and (not $isOwn) (hasPrefix (print (clean .mountPath) "/") (print (clean $folder) "/"))) }}
  {{- end }}
  {{- if not $isMounted }}
    {{- fail (printf "checkpoints would be written to %s inside a container: set dataClaim, and put job.dump_folder under /data" $folder) }}
  {{- end }}
{{- end }}
{{- $rules := dict
  "lighthouse" (list
    (dict "apiGroups" (list "coordination.k8s.io") "resources" (list "leases") "verbs" (list "get" "create" "update")))
  "launcher" (list
    (dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "list" "delete"))
    (dict "apiGroups" (list "jobset.x-k8s.io") "resources" (list "jobsets") "verbs" (list "list" "deletecollection"))
    (dict "apiGroups" (list "batch") "resources" (list "jobs") "verbs" (list "get" "patch")
      "resourceNames" (list (printf "%s-launcher" .Release.Name)))
    (dict "apiGroups" (list "") "resources" (list "configmaps") "verbs" (list "get")
      "resourceNames" (list (printf "%s-run" .Release.Name)))) }}
{{- if and (gt (int .Values.maxGroups) 0) (not .Values.queue) (not .Values.restartJob) }}
  {{- $jobSets := list }}
  {{- range until (int (max .Values.groups .Values.maxGroups)) }}
    {{- $jobSets = append $jobSets (printf "%s-g%d" $.Release.Name .) }}
  {{- end }}
  {{- $_ := set $rules "launcher" (concat $rules.launcher (list
    (dict "apiGroups" (list "jobset.x-k8s.io") "resources" (list "jobsets") "verbs" (list "patch") "resourceNames" $jobSets)
    (dict "apiGroups" (list "policy") "resources" (list "poddisruptionbudgets") "verbs" (list "patch")
      "resourceNames" (list (printf "%s-hosts" .Release.Name))))) }}
{{- end }}
{{- range $component, $rule := $rules }}
---
{{ include "head" (list $ "v1" "ServiceAccount" $component) }}
---
{{ include "head" (list $ "rbac.authorization.k8s.io/v1" "Role" $component) }}
rules: {{ toJson $rule }}
---
{{ include "head" (list $ "rbac.authorization.k8s.io/v1" "RoleBinding" $component) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $.Release.Name }}-{{ $component }}}
subjects: [{kind: ServiceAccount, name: {{ $.Release.Name }}-{{ $component }}}]
{{- end }}
---
{{ include "head" (list . "networking.k8s.io/v1" "NetworkPolicy" "own-pods") }}
spec:
  podSelector: {matchLabels: {torchft-plus/run: {{ quote .Release.Name }}}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {torchft-plus/run: {{ quote .Release.Name }}}}}]
    - ports: [{port: http}{{ if (include "hostPod" (list . 0) | fromJson).spec.hostNetwork }}, {port: grpc}{{ end }}]
