"""What each host's zygote preloads in ``reference_experiment.py``.

It narrows the debug model, follows the test's pace, and records the weights that a group brings to each sync.
"""

import os
import time
from pathlib import Path

import torchft_plus.titan.preload  # noqa: F401 - It prepares TorchTitan for CPUs.

# isort: split
import torch
from safetensors.torch import save_file
from tiny_llama import narrow_layers, narrow_rest
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.optim.optimizer import register_optimizer_step_post_hook
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.tests.models import llama3

FOLDER = Path(__file__).parent
WINDOW = 5


def narrow_model(*arguments, build=llama3.build_model_config, **named):
    with narrow_layers():
        return narrow_rest(build(*arguments, **named))


def record(engine, step):
    [model] = engine.model_parts
    weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    copies = {name: tensor.contiguous().clone() for name, tensor in weights.items()}
    save_file(copies, FOLDER / "windows" / f"{os.environ['REPLICA_ID']}.{step}")


def watched_step(engine, optim_step=TrainingEngine.optim_step):
    began = time.monotonic()
    while time.monotonic() - began < float((FOLDER / "pace").read_text()):
        time.sleep(0.05)
    step = engine.num_completed_steps + 1
    if step == 1:
        record(engine, 0)

    def after_update(optimizer, *_):
        if step % WINDOW == 0 and isinstance(optimizer, torch.optim.AdamW):
            record(engine, step)

    with register_optimizer_step_post_hook(after_update):
        return optim_step(engine)


llama3.build_model_config = narrow_model
TrainingEngine.optim_step = watched_step
