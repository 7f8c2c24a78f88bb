"""A Kubernetes cluster for one test, with real kubelets. It needs root, and cgroups of version 1.

- ``control_plane``: etcd, the API server, the controller manager and the scheduler.
- ``nodes``: each node's kubelet, containerd, runc and kube-proxy, and CoreDNS. ``images`` has their images.
- ``job_sets`` and ``add_ons``: the controllers of JobSet and Kueue where they are present, or else a stand-in for JobSet's.
- ``meshes``: a stand-in for Monarch's operator.
- ``cluster`` connects them, and has the user's commands and the faults. ``pods`` remembers the pods and their logs.
- ``terminal`` runs the commands of the guide.
- ``programs``, ``network`` and ``cgroups`` isolate it. Each program has its own namespaces, with no route out and with the
  machine's kernel settings read-only, and dies with the test's process.

Nothing enforces a NetworkPolicy, and there is no registry and no device plugin.
"""
