# A pod patch for a namespace that enforces the Pod Security level "restricted" (docs/clusters/kubernetes.md).
# The ranks cannot write to the image's working directory, so point all outputs at /data or /tmp.
all:
  spec:
    securityContext:
      runAsNonRoot: true
      runAsUser: 1000
      fsGroup: 1000
      fsGroupChangePolicy: OnRootMismatch
      seccompProfile: {type: RuntimeDefault}
  container:
    securityContext:
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
    env:
      # The user has no entry in /etc/passwd, and torch.compile needs a name and a home for its caches.
      - {name: USER, value: trainer}
      - {name: HOME, value: /tmp}
host: &gpus
  spec:
    securityContext:
      # AMD's /dev/kfd and /dev/dri belong to the node's groups "video" and "render". Debian and Ubuntu give "video" the
      # number 44. That of "render" differs between nodes' systems: see `stat -c %g /dev/kfd /dev/dri/*` on a node.
      supplementalGroups: [44, 109]
worker: *gpus
