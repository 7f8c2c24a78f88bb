"""The overrides of variables that a printed batch script or manifest carries still reach the run."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.tools.commands.run_arguments import read_run_arguments
from torchft_plus.tools.commands.running import COMMANDS

FIXTURES = Path(__file__).with_name("fixtures")
RELEASES = sorted(path.parent.name for path in FIXTURES.glob("*/secret_arguments.json"))


@pytest.fixture(params=RELEASES)
def stored(request):
    return json.loads((FIXTURES / request.param / "secret_arguments.json").read_text())


def variables_of_run(environment, monkeypatch):
    monkeypatch.setattr(os, "environ", environment)
    options = read_run_arguments(COMMANDS["run"].parser(), ["--replicas=2", "--", "python", "train.py"])
    return RunFile.load(options.file, options.overrides).launch.env


def test_the_private_file_of_a_batch_script_is_read(stored, tmp_path, monkeypatch):
    file = tmp_path / stored["slurm"]["file"]
    file.parent.mkdir(parents=True)
    file.write_text(stored["slurm"]["text"])
    script = "\n".join([*stored["slurm"]["script"], "env -0"]).replace("@DIRECTORY@", ".")
    exported = subprocess.check_output(["bash", "-c", script], cwd=tmp_path, text=True)
    environment = dict(entry.split("=", 1) for entry in exported.split("\0") if entry)
    assert variables_of_run(environment, monkeypatch) == stored["values"]


def test_a_newer_format_is_refused(monkeypatch):
    with pytest.raises(ConfigError, match="TORCHFT_PLUS_SECRET_ARGUMENTS has format version 99"):
        variables_of_run({"TORCHFT_PLUS_SECRET_ARGUMENTS": '{"format": 99}'}, monkeypatch)


def test_the_secret_of_a_manifest_is_read(stored, monkeypatch):
    variable = stored["kubernetes"]["variable"]
    text = stored["kubernetes"]["stringData"][variable["valueFrom"]["secretKeyRef"]["key"]]
    assert variables_of_run({variable["name"]: text}, monkeypatch) == stored["values"]
