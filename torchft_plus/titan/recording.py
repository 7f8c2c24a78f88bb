"""Shows the recorder of ``verify`` TorchTitan's steps, batches and losses.

The stock job runs this too, so it imports nothing else of the plugin.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from torchft_plus.core.process.recorder_notes import TOTAL_STEPS
from torchft_plus.core.recording import measures
from torchft_plus.core.recording.loops import around
from torchft_plus.core.recording.recorder import RECORDER, Framework, Recorder, skip

_NO_LOSS = -1.0
"""What TorchTitan returns in the stages of a pipeline before the last."""


def patch(module: Any) -> None:
    """Patch a module of torchtitan that has just been imported, if this version runs its steps there."""
    _watch_titan(RECORDER, module)


def _watch_titan(recorder: Recorder, module: Any) -> None:
    """Wrap the forward and backward of 0.4's engine, or of an earlier version's trainer."""
    has_engine = module.__name__ == "torchtitan.training_engine"
    owner = module.TrainingEngine if has_engine else getattr(module, "Trainer", None)
    name = "forward_backward" if has_engine else "forward_backward_step"
    if getattr(owner, "__module__", "") != module.__name__ or not hasattr(owner, name):
        return
    framework = Framework(
        lambda trainer: trainer.num_completed_steps if has_engine else trainer.step - 1,
        lambda trainer: {TOTAL_STEPS: _training_of(trainer).steps},
        lambda trainer: setattr(_training_of(trainer), "steps", framework.steps_done(trainer) + 1),
        lambda trainer: setattr(getattr(trainer, "checkpointer", None) or SimpleNamespace(), "save", skip),
        sums_losses=True,
    )
    coming: Iterator[object] = iter(())

    def micro_batch(stock: Any, *args: Any, **named: Any) -> Any:
        with recorder.forward(next(coming, None)):
            return stock(*args, **named)

    @around(owner, name)
    def _(stock: Any, trainer: Any, **named: Any) -> Any:
        nonlocal coming
        recorder.follow_trainer(framework, trainer)
        batches = named["microbatch_groups"] if has_engine else [named["labels"]]
        prints = list(map(measures.print_of, batches)) if recorder.is_noting else []
        coming = itertools.cycle(batches)  # The check for silent corruption repeats them.
        result = stock(trainer, **named) if has_engine else micro_batch(stock, trainer, **named)
        if prints:
            loss = measures.local(result.loss if has_engine else result)
            recorder.unseen = prints
            recorder.backward_ended([] if float(loss) == _NO_LOSS * len(batches) else [loss])
        return result

    # The engine takes all micro-batches of a step at once. Without these methods, dropout is reported as not compared.
    for inner in ("_non_pp_forward_backward_microbatch", "_pp_forward_backward_microbatch_group"):
        if has_engine and hasattr(owner, inner):
            around(owner, inner)(micro_batch)


def _training_of(trainer: Any) -> Any:
    return (getattr(trainer, "job_config", None) or trainer.config).training
