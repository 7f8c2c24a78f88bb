"""Writes the parts of a script whose spelling must not matter, as one module for each value of the trait ``spelling``."""

import functools
import re
import textwrap

from differential.jobs import CURRICULUM_STEP
from differential.traits import VALUES

_CLASSES = {
    "TrainerPenalty": """
        def compute_loss(self, model, *arguments, **named):
            loss = super().compute_loss(model, *arguments, **named)
            if model.training and <self.accelerator.sync_gradients>:
                return loss + 0.2 * loss.square()
            return loss
    """,
    "LightningPenalty": """
        def training_step(self, batch, batch_idx):
            loss = super().training_step(batch)
            if (batch_idx + 1) % <self.trainer.accumulate_grad_batches> == 0:
                return loss + 0.2 * loss.square()
            return loss
    """,
    # These two do not pass the number of the epoch, so a call that is predicted gives another order.
    # Lightning's first call comes too late for its epoch, whose pass has already begun.
    "LightningEpochs": """
        def on_train_epoch_start(self):
            <self.trainer.train_dataloader.dataset.set_epoch>(7 * self.current_epoch + 1)
    """,
    "SamplerEpochs": """
        def __init__(self, loader):
            self.loader = loader

        def begin(self, epoch):
            <self.loader.sampler.set_epoch>(7 * epoch)
    """,
    "Curriculum": f"""
        def __init__(self, samples):
            self.samples = samples

        def follow(self, steps_done):
            <self.samples>.level = int(steps_done >= {CURRICULUM_STEP})
    """,
    # Its state leaves out the scheduler.
    "SchedulerHolder": """
        def __init__(self, scheduler):
            self.scheduler = scheduler
            self.best = 9.0

        def step(self):
            <self.scheduler.step>()

        def state_dict(self):
            return {"best": self.best}

        def load_state_dict(self, state):
            self.best = state["best"]
    """,
}
"""The body of each class. The spelling decides how it reaches the expression in angle brackets."""


def write(folder):
    """Write ``script_SPELLING.py`` for each spelling, and ``script_utils.py``, which is the helper module."""
    (folder / "script_utils.py").write_text("\n".join(map(_getter, _CLASSES)))
    for spelling in VALUES["spelling"]:
        (folder / f"script_{spelling}.py").write_text(_module(spelling))


def _module(spelling):
    classes = "\n".join(_class(name, spelling) for name in _CLASSES)
    if spelling == "helper":
        return f"import script_utils\n\n{classes}"
    if spelling == "main":
        names = ", ".join(_CLASSES)
        body = "\n".join([*map(_getter, _CLASSES), classes, f"return {names}"])
        return f"def main():\n{_indent(body)}\n\n{names} = main()\n"
    return classes


def _class(name, spelling):
    expression = _expression(name)
    use = {
        "inline": expression,
        "method": f"self.get_{name}()",
        "property": f"self.get_{name}",
        "helper": f"script_utils.get_{name}(self)",
        "getattr": functools.reduce("getattr({}, {!r})".format, expression.split(".")),
        "main": f"get_{name}(self)",
    }[spelling]
    member = {"method": _getter(name), "property": f"@property\n{_getter(name)}"}.get(spelling, "")
    body = textwrap.dedent(_CLASSES[name]).replace(f"<{expression}>", use)
    return f"class {name}:{_indent(body)}\n{_indent(member)}"


def _expression(name):
    [expression] = re.findall(r"<(self[\w.]+)>", _CLASSES[name])
    return expression


def _getter(name):
    return f"def get_{name}(self):\n    return {_expression(name)}\n"


def _indent(text):
    return textwrap.indent(text, "    ")
