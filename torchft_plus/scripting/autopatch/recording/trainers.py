"""Watches the trainers of transformers, Lightning and TorchTitan, which know their batches, steps and settings."""

from __future__ import annotations

import functools
import itertools
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any

from torchft_plus.core.process.recorder_notes import TOTAL_STEPS
from torchft_plus.core.process.verify_orders import stock_group_size
from torchft_plus.scripting.autopatch.recording import measures
from torchft_plus.scripting.autopatch.recording.loops import around
from torchft_plus.scripting.autopatch.recording.recorder import Framework, Recorder, end_process

_OF_ONE_PROCESS = ("_dir", "run_name", "local_rank", "token", "disable_tqdm", "resume_from_checkpoint")
"""The endings of Trainer's arguments that rightly differ between two runs or two processes."""
_NO_LOSS = -1.0
"""What TorchTitan returns in the stages of a pipeline before the last."""


def _forward(recorder: Recorder, batch: object, run: Callable[[], Any]) -> Any:
    with recorder.forward(batch) as prints:
        if prints:
            recorder.unseen = prints
        return run()


def watch_trainer(recorder: Recorder, owner: Any) -> None:
    """Patch ``transformers.Trainer``."""
    framework = Framework(
        lambda trainer: trainer.state.global_step,
        _of_trainer,
        _stop_trainer,
        lambda trainer: vars(trainer).update(_save_checkpoint=_skip, _finalize_training=end_process),
    )

    @around(owner, "training_step")
    def _(stock: Any, trainer: Any, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        recorder.follow_trainer(framework, trainer)
        return _forward(recorder, inputs, lambda: stock(trainer, model, inputs, *args, **kwargs))


def watch_lightning(recorder: Recorder, module: Any) -> None:
    """Patch the module of the ``Trainer`` of either package of Lightning."""
    framework = Framework(
        lambda trainer: trainer.global_step,
        _of_lightning,
        _stop_lightning,
        lambda trainer: vars(trainer.strategy).update(
            save_checkpoint=_skip, remove_checkpoint=_skip, on_train_end=end_process
        ),
    )

    def training_step(model: Any, batch: object, run: Callable[[], Any]) -> Any:
        recorder.follow_trainer(framework, model.trainer)
        if not model.automatic_optimization:
            recorder.give_up("with manual optimization, the updates run within training_step")
        return _forward(recorder, batch, run)

    # Our strategy calls only the redirection, and that of a single device has none.
    @around(module.Strategy, "training_step")
    def _(stock: Any, strategy: Any, *args: Any, **kwargs: Any) -> Any:
        return training_step(strategy.lightning_module, args[:1], lambda: stock(strategy, *args, **kwargs))

    @around(sys.modules[module.Strategy.__module__]._ForwardRedirection, "__call__")
    def _(stock: Any, self: Any, wrapper: Any, model: Any, method: str, *args: Any, **kwargs: Any) -> Any:
        run = functools.partial(stock, self, wrapper, model, method, *args, **kwargs)
        return training_step(model, args[:1], run) if method == "training_step" else run()

    if stock_group_size():
        _use_all_ranks(module._AcceleratorConnector)


def watch_titan(recorder: Recorder, module: Any) -> None:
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
        lambda trainer: setattr(getattr(trainer, "checkpointer", None) or SimpleNamespace(), "save", _skip),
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


def _skip(*_: Any, **__: Any) -> None:
    pass


def _of_trainer(trainer: Any) -> Mapping[str, object]:
    named = {
        name: value
        for name, value in vars(trainer.args).items()
        if isinstance(value, int | float | str)
        and not (name.startswith("_") or name.endswith(_OF_ONE_PROCESS))
    }
    return named | {TOTAL_STEPS: trainer.state.max_steps}


def _stop_trainer(trainer: Any) -> None:
    callback: Any = sys.modules["transformers"].TrainerCallback

    class Stop(callback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            control.should_training_stop = True

    trainer.add_callback(Stop)


def _of_lightning(trainer: Any) -> Mapping[str, object]:
    names = ("accumulate_grad_batches", "max_epochs", "max_steps", "gradient_clip_val")
    rates = [
        group.get("initial_lr", group.get("lr", 0))
        for one in trainer.optimizers
        for group in one.param_groups
    ]
    return {name: getattr(trainer, name) for name in names} | {
        TOTAL_STEPS: trainer.estimated_stepping_batches,
        "learning rates": list(map(float, rates)),
    }


def _stop_lightning(trainer: Any) -> None:
    trainer.fit_loop.epoch_loop.max_steps = trainer.global_step + 1


def _use_all_ranks(connector: Any) -> None:
    """The script's ``devices`` describe one group, but the stock job has the ranks of all."""
    initialize = connector.__init__

    @functools.wraps(initialize)
    def on_all_ranks(self: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("devices", "auto") in ("auto", -1, "-1", stock_group_size()):
            per_host = int(os.environ["LOCAL_WORLD_SIZE"])
            kwargs |= {"devices": per_host, "num_nodes": int(os.environ["WORLD_SIZE"]) // per_host}
        initialize(self, *args, **kwargs)

    connector.__init__ = on_all_ranks
