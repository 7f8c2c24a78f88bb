{{/* An object's header. Arguments: the root, apiVersion, kind, and the suffix of its name. */}}
{{- define "head" -}}
apiVersion: {{ index . 1 }}
kind: {{ index . 2 }}
metadata:
  name: {{ printf "%s-%s" (first .).Release.Name (index . 3) | quote }}
  labels:
    torchft-plus/run: {{ (first .).Release.Name | quote }}
{{- end }}

{{/* A JobSet's header. Arguments: the root, the suffix of its name. */}}
{{- define "jobSetHead" -}}
{{ include "head" (list (first .) "jobset.x-k8s.io/v1alpha2" "JobSet" (last .)) }}
    torchft-plus/digest: {{ include "digest" (first .) | quote }}
    {{- with (first .).Values.queue }}
    kueue.x-k8s.io/queue-name: {{ quote . }}
    {{- end }}
{{- end }}

{{/* Arguments: the root, the component. */}}
{{- define "labels" -}}
torchft-plus/run: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "runArguments" -}}
- /etc/torchft-plus/run/run.toml
{{- range .Values.arguments }}
- {{ toString . | replace "$" "$$" | quote }}
{{- end }}
- --launch.backend=kubernetes
- --fault_tolerance.lighthouse={{ .Release.Name }}-lighthouse:29510
{{- end }}

{{/* The volumes of launcher and hosts, each as [name, path, source]. */}}
{{- define "runVolumes" -}}
{{- if include "hasSecrets" . }}
- [run, /etc/torchft-plus/run, {secret: {secretName: {{ .Release.Name }}-run}}]
{{- else }}
- [run, /etc/torchft-plus/run, {configMap: {name: {{ .Release.Name }}-run}}]
{{- end }}
{{- with .Values.dataClaim }}
- [data, /data, {persistentVolumeClaim: {claimName: {{ quote . }}}}]
{{- end }}
{{- end }}

{{/* Merges the second mapping into the first, in place, by the rules of torchft_plus/tools/render/pod_patch.py. */}}
{{- define "merge" -}}
{{- $base := first . }}
{{- range $key, $value := last . }}
  {{- $old := get $base $key }}
  {{- if kindIs "invalid" $value }}
    {{- $_ := unset $base $key }}
  {{- else if and (has (kindOf $old) (list "map" "slice")) (ne (kindOf $old) (kindOf $value)) }}
    {{- fail (printf "%s in podPatches must be a %s" $key (ternary "mapping" "list" (kindIs "map" $old))) }}
  {{- else if kindIs "map" $value }}
    {{- $old = ternary $old dict (kindIs "map" $old) }}
    {{- include "merge" (list $old $value) }}
    {{- $_ := set $base $key $old }}
  {{- else if kindIs "slice" $old }}
    {{- range $item := $value }}
      {{- $identity := include "identity" $item }}
      {{- $found := false }}
      {{- range $old }}
        {{- if and $identity (not $found) (eq $identity (include "identity" .)) }}
          {{- $effects := and $item.effect .effect (ne (toJson $item.effect) (toJson .effect)) }}
          {{- $values := and $item.value .value (ne (toJson $item.value) (toJson .value)) }}
          {{- if not (and (hasKey $item "key") (or $effects $values)) }}
            {{- include "merge" (list . $item) }}
            {{- $found = true }}
          {{- end }}
        {{- end }}
      {{- end }}
      {{- if not $found }}{{ $old = append $old $item }}{{ end }}
    {{- end }}
    {{- $_ := set $base $key $old }}
  {{- else }}
    {{- $_ := set $base $key $value }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "identity" -}}
{{- if kindIs "map" . }}{{ .mountPath | default .name | default .key | default "" }}{{ end }}
{{- end }}

{{/* A variable from the pod's own fields, as JSON. Arguments: its name, the field's path. */}}
{{- define "field" -}}
{{ dict "name" (first .) "valueFrom" (dict "fieldRef" (dict "fieldPath" (last .))) | toJson }}
{{- end }}

{{/* A patched pod template, as JSON. Arguments: the root, the component, its container, its volumes, its spec. */}}
{{- define "pod" -}}
{{- $root := first . }}
{{- $component := index . 1 }}
{{- $container := index . 2 }}
{{- $volumes := index . 3 }}
{{- $secret := $root.Values.tokenSecret | default (printf "%s-token" $root.Release.Name) }}
{{- $env := list (dict "name" "TORCHFT_PLUS_TOKEN" "valueFrom" (dict "secretKeyRef" (dict "name" $secret "key" "token"))) }}
{{- $digest := include "digest" $root }}
{{- $key := dict "name" (printf "%s-run" $root.Release.Name) "key" (print "settings-" $digest) }}
{{- $env = append $env (dict "name" "MANIFEST_DIGEST" "valueFrom" (dict "configMapKeyRef" $key)) }}
{{- if and $root.Values.secretArguments (ne $component "lighthouse") }}
  {{- $arguments := dict "secretKeyRef" (dict "name" (printf "%s-run" $root.Release.Name) "key" "arguments") }}
  {{- $env = append $env (dict "name" "TORCHFT_PLUS_SECRET_ARGUMENTS" "valueFrom" $arguments) }}
{{- end }}
{{- with $root.Values.tlsSecret }}
  {{- $tls := "/etc/torchft-plus/tls" }}
  {{- $volumes = append $volumes (list "tls" $tls (dict "secret" (dict "secretName" . "defaultMode" 288))) }}
  {{- range list (list "CERT" "tls.crt") (list "KEY" "tls.key") (list "CA" "ca.crt") }}
    {{- $env = append $env (dict "name" (print "TORCHFT_PLUS_TLS_" (first .)) "value" (print $tls "/" (last .))) }}
  {{- end }}
{{- end }}
{{- $mounts := list }}
{{- $sources := list }}
{{- range $volumes }}
  {{- $mounts = append $mounts (dict "name" (index . 0) "mountPath" (index . 1)) }}
  {{- $sources = append $sources (set (deepCopy (index . 2)) "name" (index . 0)) }}
{{- end }}
{{- $tolerations := list }}
{{- range list "unreachable" "not-ready" }}
  {{- $tolerations = append $tolerations
    (dict "key" (print "node.kubernetes.io/" .) "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" (ternary 1800 15 (eq $component "host"))) }}
{{- end }}
{{- $_ := set $container "env" (concat $env ($container.env | default list)) }}
{{- $_ := set $container "volumeMounts" $mounts }}
{{- $pod := dict
  "metadata" (dict
    "labels" (merge (include "labels" (list $root $component) | fromYaml)
      (dict "torchft-plus/digest" $digest "sidecar.istio.io/inject" "false"))
    "annotations" (dict "linkerd.io/inject" "disabled"))
  "spec" (set (set (index . 4) "volumes" $sources) "tolerations" $tolerations)
  "container" (merge $container (dict
    "image" (required "image is not set: set it to an image with torch and torchft-plus" $root.Values.image)
    "command" (list "python" "-m" "torchft_plus")
    "terminationMessagePolicy" "FallbackToLogsOnError")) }}
{{- range $patch := $root.Values.podPatches }}
  {{- range keys (omit $patch "all" "host" "worker" "launcher" "lighthouse") }}
    {{- fail (printf "podPatches has the unknown key %q: use all, host, worker, launcher, lighthouse" .) }}
  {{- end }}
  {{- range list "all" $component }}
    {{- $section := get $patch . | default dict | toJson | fromJson }}
    {{- range keys (omit $section "metadata" "spec" "container") }}
      {{- fail (printf "podPatches has the unknown key %q: use metadata, spec, container" .) }}
    {{- end }}
    {{- include "merge" (list $pod $section) }}
  {{- end }}
{{- end }}
{{- range $pod.spec.containers }}
  {{- $_ := set $pod.spec "initContainers" (append ($pod.spec.initContainers | default list) (set . "restartPolicy" "Always")) }}
{{- end }}
{{- $_ := set $pod.spec "containers" (list $pod.container) }}
{{- /* Kueue turns 8 into "8" when it admits a JobSet. A later server-side apply of the number would conflict with that. */}}
{{- range concat ($pod.spec.initContainers | default list) $pod.spec.containers }}
  {{- range $quantities := pick (.resources | default dict) "requests" "limits" }}
    {{- range $name, $quantity := $quantities }}
      {{- if regexMatch "^[0-9]+$" (toJson $quantity) }}{{ $_ := set $quantities $name (toJson $quantity) }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and $pod.spec.hostNetwork (not $pod.spec.dnsPolicy) }}
  {{- $_ := set $pod.spec "dnsPolicy" "ClusterFirstWithHostNet" }}
{{- end }}
{{- omit $pod "container" | toJson }}
{{- end }}

{{/* The hosts' pod template, as JSON. Arguments: the root, the group's number, or "" for NAME-groups. */}}
{{- define "hostPod" -}}
{{- $values := (first .).Values }}
{{- $host := dict "name" (last .) "cpus" $values.hostCpus "memory" $values.hostMemory "gpus" $values.gpusPerHost }}
{{- $pod := include "agentPod" (list (first .) "host" $host) | fromJson }}
{{- if not (hasKey $pod.spec "topologySpreadConstraints") }}
  {{- $selector := dict "matchLabels" (include "labels" (list (first .) "host") | fromYaml) }}
  {{- $_ := set $pod.spec "topologySpreadConstraints" (list
    (dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway" "labelSelector" $selector)) }}
{{- end }}
{{- with $values.topology }}
  {{- $annotations := dict "kueue.x-k8s.io/podset-preferred-topology" . }}
  {{- if eq (toString $host.name) "" }}
    {{- $_ := set $annotations "kueue.x-k8s.io/podset-slice-required-topology" . }}
    {{- $_ := set $annotations "kueue.x-k8s.io/podset-slice-size" (toString $values.hostsPerGroup) }}
  {{- end }}
  {{- include "merge" (list $pod.metadata (dict "annotations" $annotations)) }}
{{- end }}
{{- toJson $pod }}
{{- end }}

{{/* An agent's pod template, as JSON. Arguments: the root, the component, and a mapping like those of workerPools. */}}
{{- define "agentPod" -}}
{{- $root := first . }}
{{- $size := last . }}
{{- $group := toString $size.name }}
{{- $values := $root.Values }}
{{- $own := list "--host=host-$(GROUP)-$(HOST)" (printf "--launcher=%s-launcher:29520" $root.Release.Name)
  "--folder=/var/lib/torchft-plus" }}
{{- $index := include "field" (list "GROUP" "metadata.annotations['jobset.sigs.k8s.io/job-index']") | fromJson }}
{{- $host := include "field" (list "HOST" "metadata.annotations['batch.kubernetes.io/job-completion-index']") | fromJson }}
{{- $uid := include "field" (list "TORCHFT_PLUS_POD_UID" "metadata.uid") | fromJson }}
{{- $isAdmitted := "import os; raise SystemExit(not os.path.exists('/var/lib/torchft-plus/admitted'))" }}
{{- $container := dict
  "name" "agent"
  "args" (concat (list "agent") (include "runArguments" $root | fromYamlArray) $own)
  "env" (list (ternary $index (dict "name" "GROUP" "value" $group) (empty $group)) $host $uid)
  "startupProbe" (dict "exec" (dict "command" (list "python" "-S" "-c" $isAdmitted))
    "periodSeconds" 2 "timeoutSeconds" 10 "failureThreshold" 2147483647)
  "resources" (dict "requests" (dict "cpu" (toString $size.cpus) "memory" $size.memory)) }}
{{- if $size.gpus }}
  {{- $_ := set $container.resources "limits" (dict $values.gpuResource $size.gpus) }}
{{- end }}
{{- $volumes := concat (include "runVolumes" $root | fromYamlArray) (list
  (list "folder" "/var/lib/torchft-plus" (dict "emptyDir" dict))
  (list "shm" "/dev/shm" (dict "emptyDir" (dict "medium" "Memory")))) }}
{{- $spec := dict
  "automountServiceAccountToken" false "restartPolicy" "Never" "terminationGracePeriodSeconds" $values.hostGraceSeconds }}
{{- $pod := include "pod" (list $root (index . 1) $container $volumes $spec) | fromJson }}
{{- with $group }}{{ $_ := set $pod.metadata.labels "torchft-plus/group" . }}{{ end }}
{{- toJson $pod }}
{{- end }}
