"""A Kubernetes cluster for one test, in network namespaces that have no route out. It needs root.

- ``control_plane``: the real etcd, API server, controller manager, scheduler and kube-proxy.
- ``nodes``, ``pod_spec`` and ``sandbox`` stand in for the kubelets and the container runtime, because a kubelet changes
  the sysctls and cgroups of the whole machine.
- ``job_sets`` stands in for the JobSet controller.
- ``cluster`` connects them, and has the user's commands.

Nothing enforces a NetworkPolicy, a resource limit or a seccomp profile. Service names come from /etc/hosts, not from DNS.
"""
