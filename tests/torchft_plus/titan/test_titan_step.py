"""What the adapters assume about one step of torchtitan, beyond names and signatures. Run it first on a new version."""

from __future__ import annotations

import json
import re

import pytest
from titan_runs import Runs

from torchft_plus.titan import versions

pytestmark = [pytest.mark.titan, pytest.mark.e2e, pytest.mark.timeout(300)]
PER_STEP = r"^\.engine\.loss$|\.cached_state_dict\."
"""Tensors that are overwritten before each use: the loss, and the checkpointer's copies of fused weights."""


@pytest.mark.parametrize("model", ["llama3", pytest.param("deepseek_v3", marks=pytest.mark.long)])
def test_a_step_has_the_expected_order_and_changes_only_registered_tensors(tmp_path, model):
    runs = Runs(tmp_path)
    try:
        runs.text += "[checkpoint]\nenable = true\ninterval = 2\n"
        runs.start_lighthouse(expected=1)
        arguments = (
            "--model.name",
            model,
            "--training.global_batch_size",
            "2",
            "--checkpoint.no_last_save_model_only",
        )
        process = runs.start("group", 2, *arguments, TITAN_WATCH=str(tmp_path / "step.json"), TITAN_EMA="1")
        assert process.wait(200) == 0, runs.tails()
    finally:
        runs.close()
    step = json.loads((tmp_path / "step.json").read_text())
    assert [(one["steps_wanted"], one["steps_per_commit"]) for one in runs.events("replica_0", "plan")] == [
        (2, 1)
    ]
    assert [(one["step"], one["grad_norm"] > 0) for one in runs.events("replica_0", "metrics")] == [
        (1, True),
        (2, True),
    ]
    ema = ["ema"] if versions.check_installed() >= (0, 4) else []
    update = ["clip", "optimizer", *ema, "schedule"]
    assert step["order"] == ["quorum", *["forward", "backward"] * 2, "vote", *update, "log", "checkpoint"]
    for part in ("weight", "exp_avg_sq", *["ema_params"] * len(ema), *["expert_bias"] * (model != "llama3")):
        assert any(part in path for path in step["changed"]), f"the watcher saw no change of {part}"
    assert [path for path in step["unregistered"] if not re.search(PER_STEP, path)] == []
