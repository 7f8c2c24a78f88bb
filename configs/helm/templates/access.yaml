{{- $name := .Release.Name }}
{{- $joint := include "jointGroups" . | atoi }}
{{- $jobSets := ternary (list (printf "%s-groups" $name)) list (gt $joint 0) }}
{{- range untilStep $joint (int (max .Values.groups .Values.maxGroups)) 1 }}
  {{- $jobSets = append $jobSets (printf "%s-g%d" $name .) }}
{{- end }}
{{- range $index, $_ := .Values.workerPools }}
  {{- $jobSets = append $jobSets (printf "%s-w%d" $name $index) }}
{{- end }}
{{- /* Each rule is [API group, resource, verbs, names]. */}}
{{- $launcher := list
  (list "" "pods" "list watch delete" list)
  (list "" "events" "list" list)
  (list "jobset.x-k8s.io" "jobsets" "list watch" list)
  (list "jobset.x-k8s.io" "jobsets" "patch" $jobSets)
  (list "jobset.x-k8s.io" "jobsets/status" "patch" $jobSets)
  (list "batch" "jobs" "get patch" (list (printf "%s-launcher" $name)))
  (list "" "configmaps" "get" (list (printf "%s-run" $name)))
  (list "policy" "poddisruptionbudgets" "patch" (list (printf "%s-hosts" $name))) }}
{{- if .Values.queue }}
  {{- $launcher = append $launcher (list "kueue.x-k8s.io" "workloads" "list watch patch" list) }}
{{- end }}
{{- $lighthouse := list (list "coordination.k8s.io" "leases" "get create update" list) }}
{{- range $component, $table := dict "lighthouse" $lighthouse "launcher" $launcher }}
{{- $rules := list }}
{{- range $table }}
  {{- $rule := dict "apiGroups" (list (index . 0)) "resources" (list (index . 1)) "verbs" (splitList " " (index . 2)) }}
  {{- with last . }}{{ $_ := set $rule "resourceNames" . }}{{ end }}
  {{- $rules = append $rules $rule }}
{{- end }}
{{- $role := printf "%s-%s" $component (include "digestOf" $rules) }}
---
{{ include "head" (list $ "v1" "ServiceAccount" $component) }}
---
{{ include "head" (list $ "rbac.authorization.k8s.io/v1" "Role" $role) }}
rules: {{ toJson $rules }}
---
{{ include "head" (list $ "rbac.authorization.k8s.io/v1" "RoleBinding" $component) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-{{ $role }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}-{{ $component }}}]
{{- end }}
{{- $own := dict "matchLabels" (dict "torchft-plus/run" $name) | toJson }}
---
{{ include "head" (list . "networking.k8s.io/v1" "NetworkPolicy" "own-pods") }}
spec:
  podSelector: {{ $own }}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {{ $own }}}]
    - ports: [{port: http, protocol: TCP}]
{{- if (include "hostPod" (list . 0) | fromJson).spec.hostNetwork }}
---
{{ include "head" (list . "networking.k8s.io/v1" "NetworkPolicy" "host-network") }}
spec:
  podSelector: {{ $own }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: grpc, protocol: TCP}]
{{- end }}
