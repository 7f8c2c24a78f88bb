{{ include "head" (list . "v1" "Service" "lighthouse") }}
spec:
  selector: {{- include "labels" (list . "lighthouse") | nindent 4 }}
  ports: [{name: grpc, port: 29510}, {name: http, port: 29511}]
---
{{- $container := dict
  "name" "lighthouse"
  "args" (concat (list "lighthouse" (printf "--store=kubernetes://%s" .Release.Name)) .Values.lighthouseArguments)
  "ports" (list (dict "name" "grpc" "containerPort" 29510) (dict "name" "http" "containerPort" 29511))
  "resources" (dict "requests" (dict "cpu" "500m" "memory" "512Mi"))
  "readinessProbe" (dict (ternary "grpc" "tcpSocket" (empty .Values.tlsSecret)) (dict "port" 29510) "periodSeconds" 1) }}
{{- $terms := list }}
{{- range list (list "host" 100) (list "lighthouse" 25) }}
  {{- $selector := dict "matchLabels" (include "labels" (list $ (first .)) | fromYaml) }}
  {{- $term := dict "labelSelector" $selector "topologyKey" "kubernetes.io/hostname" }}
  {{- $terms = append $terms (dict "weight" (last .) "podAffinityTerm" $term) }}
{{- end }}
{{- $spec := dict
  "serviceAccountName" (printf "%s-lighthouse" .Release.Name)
  "affinity" (dict "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" $terms)) }}
{{- $labels := set (include "labels" (list . "lighthouse") | fromYaml) "torchft-plus/digest" (include "digest" .) }}
{{ include "head" (list . "apps/v1" "Deployment" "lighthouse") }}
spec:
  replicas: {{ .Values.lighthouseReplicas }}
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ toJson $labels }}
  template: {{ include "pod" (list . "lighthouse" $container list $spec) }}
