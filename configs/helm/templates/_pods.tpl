{{/* The head of an object. Arguments: the root, apiVersion, kind, the end of its name. */}}
{{- define "head" -}}
apiVersion: {{ index . 1 }}
kind: {{ index . 2 }}
metadata:
  name: {{ (first .).Release.Name }}-{{ index . 3 }}
  labels:
    torchft-plus/run: {{ (first .).Release.Name | quote }}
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
- [run, /etc/torchft-plus/run, {configMap: {name: {{ .Release.Name }}-run}}]
{{- with .Values.dataClaim }}
- [data, /data, {persistentVolumeClaim: {claimName: {{ quote . }}}}]
{{- end }}
{{- end }}

{{/* What all pods have in their spec. Arguments: the root, the container, its further variables, its volumes. */}}
{{- define "pod" -}}
{{- $root := first . }}
{{- $volumes := index . 3 }}
{{- $tls := "/etc/torchft-plus/tls" }}
{{- with $root.Values.tlsSecret }}
{{- $volumes = append $volumes (list "tls" $tls (dict "secret" (dict "secretName" . "defaultMode" 288))) }}
{{- end -}}
containers:
  - image: {{ required "image is not set: name one with torch and torchft-plus" $root.Values.image | quote }}
    command: [python, -m, torchft_plus]
    {{- toYaml (index . 1) | nindent 4 }}
    env:
      - name: TORCHFT_PLUS_TOKEN
        valueFrom:
          secretKeyRef:
            name: {{ $root.Values.tokenSecret | default (printf "%s-token" $root.Release.Name) | quote }}
            key: token
      {{- if $root.Values.tlsSecret }}
      - {name: TORCHFT_PLUS_TLS_CERT, value: {{ $tls }}/tls.crt}
      - {name: TORCHFT_PLUS_TLS_KEY, value: {{ $tls }}/tls.key}
      - {name: TORCHFT_PLUS_TLS_CA, value: {{ $tls }}/ca.crt}
      {{- end }}
      {{- range index . 2 }}
      - {{ toJson . }}
      {{- end }}
    volumeMounts: [{{ range $volumes }}{{ dict "name" (index . 0) "mountPath" (index . 1) | toJson }}, {{ end }}]
volumes: [{{ range $volumes }}{{ merge (dict "name" (index . 0)) (index . 2) | toJson }}, {{ end }}]
tolerations:
  {{- range list "unreachable" "not-ready" }}
  - {key: node.kubernetes.io/{{ . }}, operator: Exists, effect: NoExecute, tolerationSeconds: 15}
  {{- end }}
{{- end }}

{{/* Arguments: the container's name, the exit statuses that end its Job. */}}
{{- define "failsOn" -}}
podReplacementPolicy: Failed
podFailurePolicy:
  rules:
    - action: FailJob
      onExitCodes: {containerName: {{ first . }}, operator: In, values: {{ toJson (last .) }}}
{{- end }}
