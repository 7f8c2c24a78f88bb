"""TorchTitan needs nothing of the support for scripts and frameworks: it recovers and resumes in a copy that lacks it.

Its other commands work there too. ``test_verified_configs.py`` runs ``verify`` and the rehearsal in such a copy.
"""

import functools
import json
import os
import subprocess
import sys

import pytest
from cluster import ROOT
from support import forks
from support.event_logs import events_in
from without_scripting import copy_without_scripting

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.titan, pytest.mark.timeout(900)]


@pytest.mark.long
def test_torchtitan_survives_a_kill_and_resumes(tmp_path):
    copy_without_scripting(tmp_path / "source")
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "source")}
    assets.make(tmp_path, count=400)
    text = (ROOT / "configs/llama3_debug_cpu.toml").read_text().replace("at_step = 12", "at_step = 2")
    (tmp_path / "run.toml").write_text(text)

    def python(*arguments, start=subprocess.run):
        command = [sys.executable, *arguments]
        done = start(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=800)
        return done.returncode, done.stdout + done.stderr

    def flags(name, steps):
        settings = {
            "job.dump_folder": tmp_path / "dump",
            "model.hf_assets_path": tmp_path / "tokenizer",
            "training.dataset_path": tmp_path / "text",
            "training.seq_len": 16,
            "training.steps": steps,
            "checkpoint.enable": "true",
            "checkpoint.last_save_model_only": "false",
            "launch.replicas": 2,
            "launch.folder": tmp_path / name,
            "fault_tolerance.min_replica_size": 2,  # The run cannot end before its victim has returned.
        }
        return [f"--{key}={value}" for key, value in settings.items()]

    def run(name, steps):
        status, output = python("-m", "torchft_plus", "run", "run.toml", *flags(name, steps))
        assert status == 0, output[-6000:]
        events = events_in(tmp_path / name / "events/replica_0.0.jsonl")
        commits = [event["step"] for event in events if event["kind"] == "commit"]
        return json.loads((tmp_path / name / "summary.json").read_text()), commits

    forked = functools.partial(forks.run, preload=forks.TORCH)  # It has imported none of the product.
    for start in (subprocess.run, forked):
        status, output = python("-m", "torchft_plus.data", start=start)
        assert status == 1 and output.startswith("scripting/ has been deleted\n"), output
    status, output = python("-m", "torchft_plus", "check", "run.toml", *flags("first", 8), start=forked)
    assert status == 0, output
    status, output = python("-m", "torchft_plus.gpu_check", "--help", start=forked)
    assert status == 0, output
    summary, _ = run("first", 8)
    assert [failure["healed"] for failure in summary["failures"]] == [True]
    assert summary["digests"]["compared"] and not summary["digests"]["unequal"]
    summary, commits = run("second", 10)
    assert commits == [9, 10] and not summary["failures"]
