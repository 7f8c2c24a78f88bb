"""Runs the script whose diff docs/accelerate.md shows. The faults are injected from outside, so that it runs as printed."""

import os
import re
from pathlib import Path

import accelerate
from accelerate.optimizer import AcceleratedOptimizer

PAGE = Path(__file__).parents[2] / "docs/accelerate.md"


def script(ported):
    [diff] = re.findall(r"```diff\n(.*?)```", PAGE.read_text(), re.DOTALL)
    return "\n".join(line[1:] for line in diff.splitlines() if line[:1] != ("-" if ported else "+"))


def train(probe):
    """With the option "import_only", the original gets only the port's import."""
    os.chdir(probe.folder)
    text, names = script(ported=not (probe.is_stock or probe.options.get("import_only"))), {}
    if not probe.is_stock:
        text = text.replace("from accelerate import", "from torchft_plus.integrations.accelerate import")
        text = text.replace("if saved :=", "if saved := resumes and")
        names["resumes"] = probe.options.get("resumes", True)
        disturb(probe)
    exec(text, names)


def disturb(probe):
    stock = accelerate.Accelerator
    prepare, backward, step = stock.prepare, stock.backward, AcceleratedOptimizer.step

    def watched_prepare(accelerator, *objects):
        # The probe reads the step, which must not make the guards trust the script's counter.
        vars(accelerator._job.manager).pop("current_step", None)
        probe.training_begins(lambda: accelerator._job.manager)
        return prepare(accelerator, *objects)

    def watched_backward(accelerator, loss):
        if not accelerator._is_standing_in:
            probe.in_batch()
        backward(accelerator, loss)

    def watched_step(optimizer):
        step(optimizer)
        if optimizer.gradient_state.sync_gradients:
            probe.after_step()

    stock.prepare, stock.backward, AcceleratedOptimizer.step = watched_prepare, watched_backward, watched_step
