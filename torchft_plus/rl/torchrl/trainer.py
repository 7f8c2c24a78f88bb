"""Runs TorchRL's own trainers on a ``Learner``: each collected batch is one round."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

from tensordict import TensorDict, TensorDictBase
from torch import nn
from torch.optim.lr_scheduler import LRScheduler
from torchrl.data import SamplerWithoutReplacement
from torchrl.objectives.utils import TargetNetUpdater
from torchrl.trainers import trainers as stock
from torchrl.trainers.algorithms.offline_to_online import OfflineToOnlineTrainer
from torchrl.trainers.algorithms.td3 import TD3OptimizationStepper

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.rl.torchrl.learner import Learner, Round
from torchft_plus.scripting.torchft_api.manager import Manager


def replicate(trainer: stock.Trainer, manager: Manager) -> Learner:
    """Make ``trainer.train()`` run as one replica group, and return its ``Learner``. Call it after registering hooks.

    ``total_frames`` and ``init_random_frames`` count the frames of one rank. A restarted group continues at the run's
    frame count, with its targets, exploration and learning-rate schedules, and with an empty replay buffer. TD3's actor
    loss is computed before the critics' update of the same step, and not after it.

    These are refused: the trainer's own checkpoints, ``async_collection``, the Ray backend, a collector that writes to a
    replay buffer, ``process_loss`` hooks, ``EarlyStopping``, ``RewardNormalizer``, offline pretraining, an overridden
    ``compute_loss``, and optimization steppers other than the default one and TD3's.

    Raises:
        SettingsError: The trainer uses something that cannot be replicated. The message names it.
    """
    require(Feature.TORCHRL_TRAINER)
    replicated = _Replicated(trainer, manager)
    trainer.collector = replicated  # pyright: ignore[reportAttributeAccessIssue]
    trainer.optimization_stepper = replicated  # pyright: ignore[reportAttributeAccessIssue]
    return replicated.learner


class _Replicated:
    """Stands in for a trainer's collector and its optimization stepper."""

    def __init__(self, trainer: Any, manager: Manager) -> None:
        self.collector = trainer.collector
        self._trainer = trainer
        self._manager = manager
        _refuse_unsupported(trainer)
        self._frames = self.collector.frames_per_batch * trainer.frame_skip
        self._warm_batches = max(0, math.ceil(self.collector.init_random_frames / self._frames) - 1)
        """The batches that the trainer collects before the first one that it trains on."""
        trainer.optim_steps_per_batch = _updates_per_epoch(trainer)
        self._updates = trainer.optim_steps_per_batch * trainer.num_epochs
        # These hooks count this process's calls, and would not run in a group without data.
        targets = _take_hooks(trainer._post_optim_ops, TargetNetUpdater)
        if len(targets) > 1 or _take_hooks(trainer._post_steps_ops, TargetNetUpdater):
            raise SettingsError('replicate supports one target updater, at the stage "post_optim"')
        self._schedules = [
            (scheduler, every)
            for hooks, every in ((trainer._post_optim_ops, 1), (trainer._post_steps_ops, self._updates))
            for scheduler in _take_hooks(hooks, (LRScheduler, stock.LRSchedulerHook))
        ]
        self.learner = Learner(
            manager,
            trainer.loss_module,
            target_updater=targets[0] if targets else None,
            max_norm=trainer.clip_norm if trainer.clip_grad_norm else None,
            max_value=None if trainer.clip_grad_norm else trainer.clip_norm,
            **_optimization(trainer),
        )
        self._sets_priorities = isinstance(trainer.optimization_stepper, TD3OptimizationStepper)
        self._sample = trainer._process_optim_batch_hook
        trainer._process_optim_batch_hook = self._next_batch
        self._running: tuple[Round, Iterator[int]] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("collector"), name)

    def __iter__(self) -> Iterator[TensorDictBase]:
        trainer = self._trainer
        source = _Source(self.collector, self._catch_up)
        if trainer.collected_frames:
            raise SettingsError(
                "the trainer has loaded a checkpoint of its own or has trained before: resume with manager.load_checkpoint"
            )
        stop = (math.ceil(trainer.total_frames / self._frames) - self._warm_batches) * self._updates
        for round_ in self.learner.rounds(source, updates=self._updates, stop=stop):
            self._running = (round_, round_.updates())
            while round_.data is not None and trainer.collected_frames < self._warm_batches * self._frames:
                yield round_.data
                with self._manager.phase("collecting"):
                    round_.data = source()
            if round_.data is not None:
                trainer.collected_frames = (self._warm_batches + round_.number) * self._frames
                yield round_.data
            for _ in self._running[1]:
                self._update(None)

    def _catch_up(self) -> None:
        """Before collecting, bring the trainer's counters and its collector up to date if it has missed rounds."""
        trainer = self._trainer
        number = self._manager.current_step() // self._updates
        if number and trainer.collected_frames != (frames := (self._warm_batches + number) * self._frames):
            missed = (frames - trainer.collected_frames) // self._frames
            trainer.collected_frames = frames
            self.collector._frames = frames // trainer.frame_skip
            for hook, arguments in trainer._post_steps_ops:
                if isinstance(_stepped_by(hook), nn.Module):  # Exploration that is annealed with each batch.
                    for _ in range(missed - 1):
                        hook(**arguments)
            trainer._post_steps_hook()  # Advances the exploration.
            for hook, _ in (*trainer._post_optim_ops, *trainer._post_steps_ops):
                if isinstance(sender := hook.__wrapped__, stock.UpdateWeights):
                    # Send the weights to the collector now, whatever the interval.
                    sender.load_state_dict(
                        {"counter": -1, "last_update_count": -sender.update_weights_interval}
                    )
                    sender()

    def step(self, trainer: Any, sub_batch: TensorDictBase) -> TensorDictBase:
        """Take the round's next update, if it has one left."""
        assert self._running is not None
        round_, updates = self._running
        losses = None
        if next(updates, None) is not None:
            losses = self._update(None if round_.data is None else sub_batch)
        if losses is None:
            return TensorDict()
        trainer._post_loss_hook(sub_batch)
        if self._sets_priorities and hasattr(trainer.replay_buffer, "update_tensordict_priority"):
            trainer.replay_buffer.update_tensordict_priority(sub_batch)
        return losses

    def _update(self, batch: TensorDictBase | None) -> TensorDictBase | None:
        losses = self.learner.update(batch)
        outcome = self._manager.last_outcome
        if outcome is not None and not outcome.refused:
            for scheduler, every in self._schedules:
                if self._manager.current_step() % every == 0:
                    scheduler.step()
        return losses

    def _next_batch(self, batch: TensorDictBase) -> TensorDictBase:
        """Sample across the end of a pass over the replay buffer, so that every group takes the same updates."""
        try:
            return self._sample(batch)
        except StopIteration:
            return self._sample(batch)


class _Source:
    """A collector as a function that calls ``before`` first."""

    def __init__(self, collector: Any, before: Callable[[], None]) -> None:
        self._batches = iter(collector)
        self._before = before
        self.set_seed = collector.set_seed
        self.reset = collector.reset

    def __call__(self) -> TensorDictBase:
        self._before()
        return next(self._batches)


def _refuse_unsupported(trainer: Any) -> None:
    stepper = trainer.optimization_stepper
    collector = trainer.collector
    known = (type(None), stock.DefaultOptimizationStepper, TD3OptimizationStepper)
    stages = (hooks for name, hooks in vars(trainer).items() if name.endswith("_ops"))
    hooks = [getattr(hook.__wrapped__, "__self__", hook.__wrapped__) for stage in stages for hook, _ in stage]
    unsupported = {
        "offline pretraining": isinstance(trainer, OfflineToOnlineTrainer),
        "a trainer that overrides compute_loss": type(trainer).compute_loss is not stock.Trainer.compute_loss,
        "EarlyStopping, which would stop one group": any(
            isinstance(registered, stock.EarlyStopping) for registered in hooks
        ),
        "RewardNormalizer, whose statistics would differ between the groups": any(
            isinstance(registered, stock.RewardNormalizer) for registered in hooks
        ),
        "a second call of replicate": isinstance(collector, _Replicated),
        f"a {type(stepper).__name__}": type(stepper) not in (*known, _Replicated),
        'learner_backend="ray"': trainer.learner_backend != "local",
        "async_collection": trainer.async_collection,
        "a collector that writes to a replay buffer": getattr(collector, "replay_buffer", None) is not None,
        "the trainer's own checkpoints (use manager.save_checkpoint)": trainer._has_checkpoint_destination(),
        "process_loss hooks": trainer._process_loss_ops,
        "optimizer hooks other than one OptimizerHook": stepper is None
        and [type(operation.__wrapped__) for operation, _ in trainer._optimizer_ops] != [stock.OptimizerHook],
    }
    if used := [name for name, value in unsupported.items() if value]:
        raise SettingsError(
            f"replicate does not support {', '.join(used)}: remove that, or write the loop with Learner"
        )


def _optimization(trainer: Any) -> dict[str, Any]:
    """Return the arguments of ``Learner`` that correspond to the trainer's stepper."""
    stepper: Any = trainer.optimization_stepper
    if stepper is None:
        hook = trainer._optimizer_ops[0][0].__wrapped__
        return {"optimizers": hook.optimizer, "loss_keys": hook.loss_components}
    if type(stepper) is stock.DefaultOptimizationStepper:
        return {"optimizers": trainer.optimizer, "loss_keys": stepper.loss_components}
    return {
        "optimizers": [stepper.optimizer_actor, stepper.optimizer_critic],
        "delays": {stepper.optimizer_actor: stepper.policy_update_delay},
    }


def _updates_per_epoch(trainer: Any) -> int:
    """Return ``optim_steps_per_batch``, or fewer if a pass over the replay buffer ends sooner."""
    buffer = trainer.replay_buffer
    limits = [trainer.optim_steps_per_batch]
    if buffer is not None and isinstance(buffer.sampler, SamplerWithoutReplacement) and buffer.batch_size:
        whole, rest = divmod(buffer.storage.max_size, buffer.batch_size)
        limits.append(whole + bool(rest and not buffer.sampler.drop_last))
    if not any(limits):
        raise SettingsError("replicate needs the number of updates for each batch: set optim_steps_per_batch")
    return min(filter(None, limits))


def _stepped_by(hook: Any) -> Any:
    """Return the object whose ``step`` a registered hook calls, directly or through one of TorchRL's classes, or None."""
    hook = hook.__wrapped__
    if isinstance(hook, stock.TargetNetUpdaterHook):
        return hook.target_params_updater
    if isinstance(hook, stock.LRSchedulerHook):
        return hook.scheduler
    return getattr(hook, "__self__", None) if getattr(hook, "__name__", "") == "step" else None


def _take_hooks(hooks: list[Any], kind: type | tuple[type, ...]) -> list[Any]:
    """Remove the hooks that have this type or step an object of it, and return the objects that they step."""
    found = [
        hook for hook, _ in hooks if isinstance(hook.__wrapped__, kind) or isinstance(_stepped_by(hook), kind)
    ]
    hooks[:] = [entry for entry in hooks if entry[0] not in found]
    return [_stepped_by(hook) for hook in found]
