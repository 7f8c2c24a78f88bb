{{- $name := printf "%s-launcher" .Release.Name }}
{{ include "head" (list . "v1" "Service" "launcher") }}
spec:
  selector: {{- include "labels" (list . "launcher") | nindent 4 }}
  ports: [{name: grpc, port: 29520}]
---
{{- $claim := .Values.runClaim | default .Values.dataClaim }}
{{- if not $claim }}
{{ include "head" (list . "v1" "PersistentVolumeClaim" "launcher") }}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 4Gi}}
{{- end }}
---
{{- $volumes := include "runVolumes" . | fromYamlArray }}
{{- $root := "/data" }}
{{- if or (not $claim) (ne $claim .Values.dataClaim) }}
{{- $root = "/var/lib/torchft-plus" }}
{{- $volumes = append $volumes (list "folder" $root (dict "persistentVolumeClaim" (dict "claimName" ($claim | default $name)))) }}
{{- end }}
{{- $folder := ternary "run" (printf "runs/%s-${TORCHFT_PLUS_RUN_UID}" .Release.Name) (empty $claim) }}
{{- $own := list "--launch.bind=0.0.0.0:29520" (printf "--launch.address=%s" $name) "--launch.adopt=true"
  (printf "--launch.folder=%s/%s" $root $folder) }}
{{- $container := dict
  "name" "launcher"
  "args" (concat (list "run") (include "runArguments" . | fromYamlArray) $own)
  "env" (list (dict "name" "TORCHFT_PLUS_RUN" "value" .Release.Name))
  "ports" (list (dict "name" "grpc" "containerPort" 29520))
  "resources" (dict "requests" (dict "cpu" "1" "memory" "1Gi")) }}
{{ include "head" (list . "batch/v1" "Job" "launcher") }}
spec:
  podReplacementPolicy: TerminatingOrFailed
  template: {{ include "pod" (list . "launcher" $container $volumes (dict "serviceAccountName" $name "restartPolicy" "Never")) }}
