# A pod patch that keeps what a script writes to ./outputs, which would otherwise be deleted with its pod.
# The files go to outputs/ on the claim of --data-claim. /workspace is the working directory of configs/Dockerfile.
host:
  container:
    volumeMounts:
      - {name: data, subPath: outputs, mountPath: /workspace/outputs}
