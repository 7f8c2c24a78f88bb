# A pod patch that gives the hosts RDMA (docs/clusters/kubernetes.md):
#   torchft-plus kubernetes RUN.toml --image IMAGE --data-claim CLAIM --pod-patch configs/kubernetes/rdma.yaml
# It assumes Multus and the RDMA shared device plugin. The two names marked "yours" differ between clusters, and the
# image needs the NICs' user-space driver (libibverbs and its provider).
# The run's NetworkPolicy covers only the pod network. Whatever is attached to these networks can reach the hosts'
# unauthenticated gradient traffic, so use networks that only trusted jobs may attach to (docs/security.md).
host:
  metadata:
    annotations:
      # Yours: kubectl get network-attachment-definitions. List one network per NIC, separated by commas.
      k8s.v1.cni.cncf.io/networks: rdma-net
  spec:
    tolerations:
      - {key: amd.com/gpu, operator: Exists, effect: NoSchedule}
      - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  container:
    resources:
      limits:
        # Yours: see "Allocatable" in kubectl describe node.
        rdma/rdma_shared_device_a: 1
    securityContext:
      capabilities:
        add: [IPC_LOCK]   # RDMA pins memory.
    env:
      # NCCL and RCCL bootstrap over the pod network, and then send data over RDMA. The state of a returning group
      # takes the fastest of these interfaces. Multus names its own net1, net2 and so on.
      - {name: NCCL_SOCKET_IFNAME, value: "eth0,net"}
      # Fail if there is no RDMA device, instead of falling back to TCP.
      - {name: NCCL_NET, value: IB}
      # For gated data: kubectl create secret generic hugging-face --from-literal=token=...
      - name: HF_TOKEN
        valueFrom:
          secretKeyRef: {name: hugging-face, key: token, optional: true}
