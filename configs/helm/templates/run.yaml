{{- if gt (len .Release.Name) 36 }}
{{- fail "the release name has more than 36 characters, so the pod names would be too long: shorten it" }}
{{- end }}
{{- $runFile := required "runFile is not set: add the file that the printed values name, or give --set-file runFile=my_run.toml" .Values.runFile }}
{{- range .Values.arguments }}
  {{- if regexMatch `^--launch\.env\b` (toString .) }}
    {{- fail "arguments sets launch.env, whose values every pod's command line would show: move that to secretArguments, as --launch.env.NAME=value" }}
  {{- end }}
{{- end }}
{{- $digests := include "digests" . }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-run" .Release.Name) }}
  {{- $before := dig "data" "digests" "{}" . | fromJson }}
  {{- $now := fromJson $digests }}
  {{- if ne (get $before "appVersion") $now.appVersion }}
    {{- include "refuseChange" (list $ "another version of the chart has installed it, and only that version can upgrade it") }}
  {{- end }}
  {{- $changed := list }}
  {{- range $key, $digest := $now }}
    {{- if ne (get $before $key) $digest }}{{ $changed = append $changed $key }}{{ end }}
  {{- end }}
  {{- with $changed }}
    {{- include "refuseChange" (list $ (printf "it was installed with another value of %s" (join ", " .))) }}
  {{- end }}
{{- end }}
{{- if not .Values.tokenSecret }}
{{- $kept := dig "data" "token" "" (lookup "v1" "Secret" .Release.Namespace (printf "%s-token" .Release.Name)) | b64dec }}
{{- $token := .Values.token | default $kept | default (randAlphaNum 64) | toString }}
{{- if and $kept (ne $kept $token) }}
  {{- include "refuseChange" (list . "it was installed with another value of token") }}
{{- end }}
{{ include "head" (list . "v1" "Secret" "token") }}
type: torchft-plus/token
immutable: true
stringData:
  token: {{ quote $token }}
{{- end }}
{{- if include "hasSecrets" . }}
---
{{ include "head" (list . "v1" "Secret" "run") }}
type: torchft-plus/run
immutable: true
stringData:
  run.toml: {{ toJson $runFile }}
  arguments: {{ dict "arguments" .Values.secretArguments "format" 1 | toRawJson | toJson }}
{{- end }}
---
{{ include "head" (list . "v1" "ConfigMap" "run") }}
immutable: true
data:
  {{- if not (include "hasSecrets" .) }}
  run.toml: {{ toJson $runFile }}
  {{- end }}
  digests: {{ quote $digests }}
  settings-{{ include "digest" . }}: {{ include "digest" . | quote }}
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
