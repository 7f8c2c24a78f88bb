"""Writes the Kubernetes manifests and Helm values that a release prints, which must keep running with later images.

    PYTHONPATH=CHECKOUT python tests/compat/stored_manifests.py tests/compat/fixtures/RELEASE

The run "demo" has two small groups, and room for a third. It uses the image example.org/train:1 and the claim "data",
and its ranks run ``python /data/train.py /data``.
"""

import contextlib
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


def write(target: Path, *options: str) -> None:
    with target.open("w") as file, contextlib.redirect_stdout(file):
        assert main(["kubernetes", "run.toml", "--no-check", *OPTIONS, *options]) == 0


if __name__ == "__main__":
    fixtures = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as folder, mock.patch("secrets.token_hex", lambda size: "00" * size):
        os.chdir(folder)
        Path("run.toml").write_text(RUN_FILE)
        Path("patch.yaml").write_text(PATCH)
        write(fixtures / "kubernetes_manifests.yaml")
        write(fixtures / "kubernetes_values.yaml", "--values")
