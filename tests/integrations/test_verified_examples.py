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


UNPORTING = {
    "hf_trainer": {
        "torchft_plus.integrations.transformers": "transformers",
        "resume_from_checkpoint=True": "",
    },
    "lightning_module": {"from torchft_plus": "# ", "FaultTolerantStrategy()": '"ddp"'},
    "accelerate_loop": {
        "torchft_plus.integrations.accelerate": "accelerate",
        'batch="constant",': "",
        "accelerator.load_state()": """
for inputs, targets in loader:
    with accelerator.accumulate(model):
        accelerator.backward(nn.functional.mse_loss(model(inputs), targets))
        optimizer.step()
        optimizer.zero_grad()
raise SystemExit""",
    },
}
"""The replacements that turn an example into its stock job."""


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("example", UNPORTING)
def test_a_rehearsal_finds_no_difference_from_the_stock_job(example, tmp_path):
    path = ROOT / f"docs/examples/{example}.py"
    text = path.read_text()
    for ours, stock in UNPORTING[example].items():
        text = text.replace(ours, stock)
    (tmp_path / "original.py").write_text(text)
    preload = json.dumps(["torchft_plus.preload", f"torchft_plus.{EXAMPLES[example][2]}"])
    options = ["--rehearse", "--replicas=2", "--autosave=saves", "--stock=original.py"]
    done = subprocess.run(
        [sys.executable, "-m", "torchft_plus", "verify", *options, f"--launch.preload={preload}", path],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=1700,
    )
    print(done.stdout, done.stderr[-3000:])
    assert done.returncode in (0, 5)  # The example may end before the last stage.
    assert done.stdout.count("steps 1 to 10") == 4 and "The stock job has the same" in done.stdout
