"""Shows the recorder of ``verify`` the trainers of transformers and Lightning, which know their batches, steps and settings."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Mapping
from typing import Any

from torchft_plus.core.process.recorder_notes import TOTAL_STEPS
from torchft_plus.core.process.verify_orders import stock_group_size
from torchft_plus.core.recording.loops import around
from torchft_plus.core.recording.recorder import RECORDER, Framework, Recorder, end_process, skip

_OF_ONE_PROCESS = ("_dir", "run_name", "local_rank", "token", "disable_tqdm", "resume_from_checkpoint")
"""The endings of Trainer's arguments that rightly differ between two runs or two processes."""


def patch(module: Any) -> None:
    """Patch the module of a ``Trainer``, which has just been imported."""
    if module.__name__ == "transformers.trainer":
        _watch_trainer(RECORDER, module.Trainer)
    else:
        _watch_lightning(RECORDER, module)


def _forward(recorder: Recorder, batch: object, run: Callable[[], Any]) -> Any:
    with recorder.forward(batch) as prints:
        if prints:
            recorder.unseen = prints
        return run()


def _watch_trainer(recorder: Recorder, owner: Any) -> None:
    """Patch ``transformers.Trainer``."""
    framework = Framework(
        lambda trainer: trainer.state.global_step,
        _of_trainer,
        _stop_trainer,
        lambda trainer: vars(trainer).update(_save_checkpoint=skip, _finalize_training=end_process),
    )

    @around(owner, "training_step")
    def _(stock: Any, trainer: Any, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        recorder.follow_trainer(framework, trainer)
        return _forward(recorder, inputs, lambda: stock(trainer, model, inputs, *args, **kwargs))


def _watch_lightning(recorder: Recorder, module: Any) -> None:
    """Patch the module of the ``Trainer`` of either package of Lightning."""
    framework = Framework(
        lambda trainer: trainer.global_step,
        _of_lightning,
        _stop_lightning,
        lambda trainer: vars(trainer.strategy).update(
            save_checkpoint=skip, remove_checkpoint=skip, on_train_end=end_process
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
