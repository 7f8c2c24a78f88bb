"""Writes how a release's batch scripts and manifests carry the overrides of variables, which later ones must still read.

    PYTHONPATH=CHECKOUT python tests/compat/stored_secrets.py tests/compat/fixtures/RELEASE

Of each, only the parts that carry them are kept. A test replaces the script's @DIRECTORY@.
"""

import contextlib
import io
import json
import os
import sys
import tempfile
from pathlib import Path

import yaml

from torchft_plus.cli import main

FILE = "secret_arguments.json"
VALUES = {"PLAIN": "value", "ODD": "--a=b 'c' \"d\" $(e) \\ \N{SNOWMAN}\nf"}
RUN = ["--name=demo", "--no-check", "--replicas=2", "--gpus-per-rank=1"]
RUN += [*(f"--launch.env.{name}={value}" for name, value in VALUES.items()), "--", "python", "train.py"]


def printed(*words: str) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as text:
        assert main([*words, *RUN]) == 0
    return text.getvalue()


def of_slurm() -> dict:
    script = printed("slurm").replace(os.getcwd(), "@DIRECTORY@")
    (file,) = Path().glob(".torchft_plus/secrets/*.json")
    lines = [line for line in script.splitlines() if "SECRET_ARGUMENTS" in line]
    return {"script": lines, "file": str(file), "text": file.read_text()}


def of_kubernetes() -> dict:
    objects = list(yaml.safe_load_all(printed("kubernetes", "--image=example.org/train:1")))
    (secret,) = (one for one in objects if one.get("type") == "torchft-plus/run")
    (job,) = (one for one in objects if one["kind"] == "Job")
    (container,) = job["spec"]["template"]["spec"]["containers"]
    name = secret["metadata"]["name"]
    (variable,) = (
        one
        for one in container["env"]
        if one.get("valueFrom", {}).get("secretKeyRef", {}).get("name") == name
    )
    return {"variable": variable, "stringData": secret["stringData"]}


if __name__ == "__main__":
    target = Path(sys.argv[1]).resolve() / FILE
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        stored = {"values": VALUES, "slurm": of_slurm(), "kubernetes": of_kubernetes()}
    target.parent.mkdir(exist_ok=True)
    target.write_text(json.dumps(stored, indent=1) + "\n")
