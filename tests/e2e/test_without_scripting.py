"""TorchTitan needs nothing of the support for scripts and frameworks: its commands work in a copy that lacks it.

``test_verified_configs.py`` runs ``verify`` and the rehearsal in such a copy, which kill groups and resume the job.
"""

import functools
import os
import subprocess
import sys

import pytest
from cluster import ROOT
from support import forks
from without_scripting import copy_without_scripting

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.titan, pytest.mark.timeout(900)]


@pytest.mark.long
def test_check_and_gpu_check_work_without_scripting(tmp_path):
    copy_without_scripting(tmp_path / "source")
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "source")}
    assets.make(tmp_path, count=400)
    (tmp_path / "run.toml").write_text((ROOT / "configs/llama3_debug_cpu.toml").read_text())

    def python(*arguments, start):
        command = [sys.executable, *arguments]
        done = start(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=800)
        return done.returncode, done.stdout + done.stderr

    settings = {
        "job.dump_folder": tmp_path / "dump",
        "model.hf_assets_path": tmp_path / "tokenizer",
        "training.dataset_path": tmp_path / "text",
        "checkpoint.enable": "true",
        "launch.folder": tmp_path / "run",
    }
    flags = [f"--{key}={value}" for key, value in settings.items()]
    forked = functools.partial(forks.run, preload=forks.TORCH)  # It has imported none of the product.
    for start in (subprocess.run, forked):
        status, output = python("-m", "torchft_plus.data", start=start)
        assert status == 1 and output.startswith("scripting/ has been deleted\n"), output
    status, output = python("-m", "torchft_plus", "check", "run.toml", *flags, start=forked)
    assert status == 0, output
    status, output = python("-m", "torchft_plus.gpu_check", "--help", start=forked)
    assert status == 0, output
