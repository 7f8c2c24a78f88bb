all:
  spec:
    imagePullSecrets: [{name: registry}]
worker:
  metadata:
    labels: {sidecar.istio.io/inject: "true"}
    annotations: {linkerd.io/inject: null}
  spec:
    nodeSelector: {example.org/pool: rollout}
host:
  metadata:
    labels: {team: ours}
  spec:
    hostNetwork: true
    nodeSelector: {example.org/gpu: mi355}
    tolerations:
      - {key: node.kubernetes.io/unreachable, tolerationSeconds: 0}
      - {operator: Exists, effect: NoSchedule}
      - {key: dedicated, value: gpu, effect: NoSchedule}
      - {key: dedicated, value: gpu, effect: NoExecute}
      - {key: dedicated, value: training, effect: NoSchedule}
    volumes:
      - {name: shm, emptyDir: {sizeLimit: 64Gi}}
      - {name: shared, nfs: {server: nfs.example.org, path: /export}}
    initContainers:
      - {name: setup, image: example.org/setup}
    containers:
      - {name: exporter, image: example.org/exporter}
  container:
    resources:
      requests: {cpu: "96", memory: null}
    volumeMounts:
      - {name: shared, mountPath: /a, subPath: a}
      - {name: shared, mountPath: /b, subPath: b}
lighthouse:
  container:
    env: [{name: OTEL_SDK_DISABLED, value: "no"}]
