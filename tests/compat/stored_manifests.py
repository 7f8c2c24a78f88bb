"""Writes the Kubernetes manifests, Helm values and batch scripts that a release prints, which later ones must still run.

    PYTHONPATH=CHECKOUT python tests/compat/stored_manifests.py tests/compat/fixtures/RELEASE

The run "demo" has two small groups, and room for a third. It uses the image example.org/train:1 and the claim "data",
and its ranks run ``python /data/train.py /data``.

The batch scripts are for one group and a chain of two jobs. A test replaces their @PYTHON@ and @DIRECTORY@.
"""

import contextlib
import io
import os
import sys
import tempfile
from pathlib import Path
from unittest import mock

from torchft_plus.cli import main

RUN_FILE = """\
[fault_tolerance]
enable = true

[launch]
replicas = 2
max_replicas = 3
command = ["python", "/data/train.py", "/data"]
"""
PATCH = """\
all:
  container:
    resources: {requests: {cpu: 100m, memory: 100Mi}}
host:
  container:
    volumeMounts: [{name: data, subPath: outputs, mountPath: /workspace/outputs}]
"""
OPTIONS = ["--name=demo", "--image=example.org/train:1", "--data-claim=data", "--pod-patch=patch.yaml"]
SLURM_RUN_FILE = """\
[fault_tolerance]
enable = true

[launch]
replicas = 1
command = ["python", "train.py"]
folder = "run"
stop_grace_s = 100
"""


def write(target: Path, *options: str) -> None:
    with target.open("w") as file, contextlib.redirect_stdout(file):
        assert main(["kubernetes", "run.toml", "--no-check", *OPTIONS, *options]) == 0


def write_batch_script(target: Path, *options: str) -> None:
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        assert main(["slurm", "run.toml", "--name=run", "--max-jobs=2", *options]) == 0
    target.write_text(
        printed.getvalue().replace(sys.executable, "@PYTHON@").replace(os.getcwd(), "@DIRECTORY@")
    )


if __name__ == "__main__":
    fixtures = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as folder, mock.patch("secrets.token_hex", lambda size: "00" * size):
        os.chdir(folder)
        Path("run.toml").write_text(RUN_FILE)
        Path("patch.yaml").write_text(PATCH)
        write(fixtures / "kubernetes_manifests.yaml")
        write(fixtures / "kubernetes_values.yaml", "--values")
        Path("run.toml").write_text(SLURM_RUN_FILE)
        Path("train.py").touch()
        write_batch_script(fixtures / "slurm_one_job.sh")
        write_batch_script(fixtures / "slurm_two_jobs.sh", "--for-launcher=--partition=batch")
