# Runs monarch_kubernetes.py in a pod (docs/clusters/hosts.md). The cluster needs Monarch's operator.
# As it stands, it starts the reference experiment on 32 nodes of 8 AMD GPUs. Change the lines marked "yours".
# For a second run in the namespace, replace "my-run" throughout.
apiVersion: v1
kind: PodTemplate
metadata:
  name: my-run-worker
  labels: {torchft-plus/monarch: my-run}       # The script copies these to each mesh.
template:
  metadata:
    labels: {torchft-plus/monarch: my-run}
    # For RDMA, add the annotation, resource, capability and variables of kubernetes/rdma.yaml.
  spec:
    automountServiceAccountToken: false
    # As process 1, Monarch's worker would ignore SIGTERM, and would not reap the agents that have exited.
    shareProcessNamespace: true
    terminationGracePeriodSeconds: 1950        # launch.stop_grace_s + busy_timeout_ms + 30
    tolerations:
      - {key: amd.com/gpu, operator: Exists, effect: NoSchedule}
      - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
    containers:
      - name: worker
        image: example.org/train:1             # yours
        command:
          - python
          - -uc
          - |
            import os
            from monarch.actor import run_worker_loop_forever
            run_worker_loop_forever(address=f"tcp://{os.environ['POD_IP']}:26600", ca="trust_all_connections")
        env:
          - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        lifecycle:
          preStop:
            # Kubernetes signals only the worker. This lets the group leave first, and save if it is the last.
            exec:
              command: [sh, -c, 'pkill -of "$0"; pidwait -of "$0" || true', "torchft_plus [a]gent"]
        resources:
          limits: {amd.com/gpu: 8}             # yours
        volumeMounts:
          - {name: data, mountPath: /data}
          - {name: shm, mountPath: /dev/shm}
    volumes:
      - {name: data, persistentVolumeClaim: {claimName: data}}   # yours, with ReadWriteMany
      - {name: shm, emptyDir: {medium: Memory}}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: my-run-launcher
  labels: {torchft-plus/monarch: my-run}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: my-run-launcher
  labels: {torchft-plus/monarch: my-run}
rules:
  - {apiGroups: [monarch.pytorch.org], resources: [monarchmeshes], verbs: [create, get, delete]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
  - {apiGroups: [""], resources: [podtemplates], resourceNames: [my-run-worker], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: my-run-launcher
  labels: {torchft-plus/monarch: my-run}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: my-run-launcher}
subjects:
  - {kind: ServiceAccount, name: my-run-launcher}
---
# Monarch's worker runs the code of any client that reaches it, so only the run's own pods may.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: my-run-monarch
  labels: {torchft-plus/monarch: my-run}
spec:
  podSelector: {matchLabels: {torchft-plus/monarch: my-run}}
  ingress:
    - from:
        - podSelector: {matchLabels: {torchft-plus/monarch: my-run}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: my-run-launcher
  labels: {torchft-plus/monarch: my-run}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {torchft-plus/monarch: my-run}
      annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: "false"}
    spec:
      serviceAccountName: my-run-launcher
      restartPolicy: Never
      shareProcessNamespace: true              # As process 1, the script would ignore SIGTERM while it starts.
      terminationGracePeriodSeconds: 1950      # On SIGTERM, the groups save and the meshes are deleted.
      containers:
        - name: launcher
          image: example.org/train:1           # yours
          command: [python, -u, configs/monarch_kubernetes.py, my-run-worker]
          args:
            - configs/recipes/reference_mi355_kubernetes.toml   # yours, in the image or under /data
            - --launch.folder=/data/runs/$(POD_NAME)
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources:
            requests: {cpu: 1, memory: 6Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: data}}   # yours
