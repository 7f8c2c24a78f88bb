# The release name is the run's name. `torchft-plus kubernetes FILE --values` prints these from a run file.
#
# Only lighthouseReplicas can change in an upgrade. For any other change, or another version of the chart, uninstall the
# release and install it again. The chart refuses such an upgrade before it touches anything.
#
# Argo CD and `helm template` render the chart without seeing the cluster. With them:
# - Set tokenSecret. Otherwise each rendering has a new token, which the immutable Secret refuses.
# - With maxGroups, add the JobSets' /spec/suspend to ignoreDifferences, and set RespectIgnoreDifferences=true.
#   Otherwise a sync suspends the groups that `scale` has added, until the launcher resumes them.
# - A change is refused only by the API server, one object at a time.
image: ""                       # with torch, this package and your code: see configs/Dockerfile
runFile: ""                     # the text of the run file: --set-file runFile=my_run.toml
arguments: []                   # its overrides, such as --training.steps=1000
secretArguments: []             # those that set variables, such as --launch.env.NAME=value, which go into a Secret

groups: 2                       # launch.replicas, and the spares in whole groups
minGroups: 1                    # fault_tolerance.min_replica_size: Kueue admits that many groups together
maxGroups: 0                    # the same for launch.max_replicas, if that is set
hostsPerGroup: 1                # launch.hosts_per_replica
gpusPerHost: 0
gpuResource: nvidia.com/gpu     # or amd.com/gpu
hostCpus: 1                     # requests of each host's pod
hostMemory: 2Gi
hostGraceSeconds: 1845          # launch.stop_grace_s + busy_timeout_ms + 30
dataClaim: ""                   # a ReadWriteMany claim for data and checkpoints, mounted at /data
runClaim: ""                    # a ReadWriteMany claim for the run folder; by default dataClaim
workerPools: []                 # each [[launch.workers]] with hosts, as {name, hosts, gpus, cpus, memory} with one pod's requests
podPatches: []                  # the contents of files such as configs/kubernetes/rdma.yaml, applied in order

lighthouseArguments: []         # such as --min-replicas=2
lighthouseReplicas: 1           # additional replicas are standbys

token: ""                       # by default a random one, which an upgrade keeps
tokenSecret: ""                 # or your own Secret with the key "token"
tlsSecret: ""                   # a Secret with tls.crt, tls.key and ca.crt, as cert-manager creates it

restartJob: false               # one JobSet for all groups, which Kueue admits together
queue: ""                       # Kueue's LocalQueue
topology: ""                    # the node label of the domain within which Kueue places each group
