"""The script whose diff docs/accelerate.md shows. Its batches are reported from outside, so that it runs as printed."""

import os
import re
from pathlib import Path

import accelerate

PAGE = Path(__file__).parents[3] / "docs/accelerate.md"


def script(ported):
    [diff] = re.findall(r"```diff\n(.*?)```", PAGE.read_text(), re.DOTALL)
    return "\n".join(line[1:] for line in diff.splitlines() if line[:1] != ("-" if ported else "+"))


def train(job):
    """With the variant "guide_import", the original gets only the port's import, and loads no checkpoint."""
    os.chdir(job.output)
    text = script(ported=job.is_ported and job.case.variant == "guide")
    if job.is_ported:
        text = text.replace("from accelerate import", "from torchft_plus.integrations.accelerate import")
        _report_batches(job)
    if job.case.variant == "guide_import":
        text = text.replace("if saved :=", "if saved := False and")
    exec(text, {})


def _report_batches(job):
    backward = accelerate.Accelerator.backward

    def reported_backward(accelerator, loss):
        if not accelerator._is_standing_in:
            manager = accelerator._job.manager
            # The guards would trust the script's counter if they noticed this call.
            job.report(type(manager).current_step(manager) + 1, [])
        backward(accelerator, loss)

    accelerate.Accelerator.backward = reported_backward
