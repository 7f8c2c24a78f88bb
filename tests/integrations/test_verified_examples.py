"""``torchft-plus verify`` finds the documented examples safe."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
EXAMPLES = {
    "plain_pytorch": ("plain_pytorch", 100, "preload"),
    "train": ("train", 100, "preload"),
    "hf_trainer": ("frameworks", 210, "integrations.transformers"),
    "accelerate_loop": ("frameworks", 420, "integrations.accelerate"),
    "lightning_module": ("frameworks", 300, "integrations.lightning"),
    "grpo": ("grpo", 105, "rl.trl"),
}
"""For each script: its run file, a step after its first checkpoint, and what to import only once."""


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("example", EXAMPLES)
def test_the_example_is_safe(example, tmp_path):
    config, steps, module = EXAMPLES[example]
    command = [
        sys.executable,
        "-m",
        "torchft_plus",
        "verify",
        ROOT / f"configs/{config}.toml",
        f"--steps={steps}",
    ]
    command += ["--launch.command", json.dumps(["python", str(ROOT / f"docs/examples/{example}.py")])]
    command += ["--launch.preload", json.dumps(["torchft_plus.preload", f"torchft_plus.{module}"])]
    if example == "grpo":  # TRL's own metrics cover only the writer's group.
        command += [f"--ignore={one}" for one in ("completions", "*reward*", "entropy", "num_tokens")]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=1700
    )
    print(done.stdout, done.stderr[-3000:])
    assert done.returncode == 0
