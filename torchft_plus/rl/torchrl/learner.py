"""Trains a TorchRL loss module in replica groups. Every schedule follows from the committed step."""

from __future__ import annotations

import glob
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import torch
import xxhash
from tensordict import TensorDictBase
from torch import nn
from torch.distributed import ReduceOp
from torchrl.collectors import BaseCollector
from torchrl.modules.value_norm import ValueNorm
from torchrl.objectives import HardUpdate, LossModule
from torchrl.objectives.utils import TargetNetUpdater

from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.rl.torchrl.moments import moments_in
from torchft_plus.scripting.torchft_api.ddp import DistributedDataParallel
from torchft_plus.scripting.torchft_api.manager import Manager
from torchft_plus.scripting.torchft_api.optim import Optimizer

AVERAGED_BUFFERS = ("*running_mean", "*running_var", "*num_batches_tracked", "beta")
"""Buffers that a forward changes: those of batch normalisation, and the coefficient of ``KLPENPPOLoss``."""
Source = Iterable[TensorDictBase] | Callable[[], TensorDictBase]


class Learner:
    """Run the updates of a loss module as steps of a Manager.

    The loss module's parameters, target networks and normalisers (``SharedMoments``) are registered. Do not wrap the
    networks or optimizers yourself, and do not call ``target_updater.step()``.

    Example::

        learner = Learner(manager, loss, torch.optim.Adam(loss.parameters()), max_norm=1.0)
        for round in learner.rounds(collector, updates=12, stop=1200):
            if round.data is not None:
                advantage(round.data)
            for batch in round.batches(256):
                learner.update(batch)

    With a replay buffer, which is empty in a restarted group, loop over ``round.updates()``::

        updater = SoftUpdate(loss, tau=0.005)
        learner = Learner(manager, loss, [actor_optimizer, critic_optimizer], target_updater=updater)
        for round in learner.rounds(collector, updates=4, stop=100_000):
            if round.data is not None:
                buffer.extend(round.data)
            for _ in round.updates():
                learner.update(buffer.sample() if len(buffer) else None)

    Args:
        manager: This rank's Manager, before its first step.
        loss: The loss module, on its device.
        optimizers: One or several, over parameters of ``loss``. All step after one backward of the summed losses.
        target_updater: A ``SoftUpdate`` or ``HardUpdate``, which runs after each update.
        delays: Optimizers that step only in every n-th update, such as ``{actor_optimizer: 2}`` for TD3.
        max_norm: Clip the averaged gradients of each optimizer to this norm.
        max_value: Clip their elements to this value.
        loss_keys: The outputs of ``loss`` to sum. Default: those whose names begin with "loss".
        averaged_buffers: Glob patterns of the buffers that a forward changes. They are averaged in each update, as
            are those of a ``ValueNorm``. All other buffers are shared without averaging, and it is an error if the
            first forward changes one. Default: BatchNorm's statistics and ``KLPENPPOLoss.beta``.

    Raises:
        SettingsError: An argument is invalid.
    """

    def __init__(
        self,
        manager: Manager,
        loss: LossModule,
        optimizers: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        *,
        target_updater: TargetNetUpdater | None = None,
        delays: Mapping[torch.optim.Optimizer, int] | None = None,
        max_norm: float | None = None,
        max_value: float | None = None,
        loss_keys: Collection[str] | None = None,
        averaged_buffers: Sequence[str] = AVERAGED_BUFFERS,
    ) -> None:
        plain = [optimizers] if isinstance(optimizers, torch.optim.Optimizer) else list(optimizers)
        delays = dict.fromkeys(plain, 1) | dict(delays or {})
        _check_optimizers(loss, plain, delays)
        self.manager = manager
        self._max_norm = max_norm
        self._max_value = max_value
        self._settings = job_of(manager).settings
        # A loss module keeps its networks outside its submodules.
        self._moments = moments_in(
            candidate for candidate in [loss, *vars(loss).values()] if isinstance(candidate, nn.Module)
        )
        if self._moments and self._settings.group_world_size > 1:
            raise SettingsError("SharedMoments needs groups of one rank: run more groups instead")
        held = _HeldTensors(loss, loss_keys)
        self._device = next(held.parameters()).device
        norms = {
            id(statistic)
            for part in loss.modules()
            if isinstance(part, ValueNorm)
            for statistic in part.buffers()
        }
        self._unchecked = {
            name: buffer
            for name, buffer in held.named_buffers()
            if id(buffer) not in norms
            and not any(fnmatchcase(name.replace(":", "."), pattern) for pattern in averaged_buffers)
        }
        """The shared buffers, until a forward has shown that it does not change them."""
        manager.set_rank_local([])
        self._loss = DistributedDataParallel(
            manager, held, shared_buffers=[*map(glob.escape, self._unchecked)]
        )
        # The last optimizer steps in every update, so that its hook can update the targets.
        self._optimizers = [
            (Optimizer(manager, optimizer), delays[optimizer])
            for optimizer in sorted(plain, key=lambda optimizer: delays[optimizer] == 1)
        ]
        _clamp_temperature(loss)
        self._optimizers[-1][0].register_step_post_hook(lambda *_: _clamp_temperature(loss))
        if target_updater is not None:
            self._optimizers[-1][0].register_step_post_hook(lambda *_: self._update_targets(target_updater))
        for moments in self._moments:
            name = manager.script_state.unused_name("moments")
            manager.state.register_values(name, moments.sums.tolist, moments.set_extra_state)
        self._round_updates = 1
        self._last_stop: int | None = 0
        """The ``stop`` of the last call of ``rounds``. None if it had none, or if its loop was left early."""
        self._just_recovered = False

    def update(self, batch: TensorDictBase | None) -> TensorDictBase | None:
        """Take one step with all groups, weighted by the sizes of their batches. ``manager.committed`` has the outcome.

        Args:
            batch: None if this group has no data. It then applies the other groups' gradients.

        Returns:
            The loss module's outputs, detached. None without a batch, and while this group is catching up.
        """
        manager = self.manager
        weight = 0 if batch is None else batch.numel()
        manager.set_weight(weight)
        self.begin()
        for optimizer, _ in self._optimizers:
            optimizer.zero_grad()
        step = manager.current_step() + 1
        losses = None
        merged = self._moments if step % self._round_updates == 0 else []
        sums = [moments.pending.to(self._device, copy=True) for moments in merged]
        for tensor in sums:
            manager.allreduce(tensor, reduce_op=ReduceOp.SUM)
        if weight and manager.is_participating():
            total, losses = self._forward(batch)
            total.backward()
        if manager.should_commit():
            for optimizer, delay in self._optimizers:
                if step % delay == 0:
                    self._clip(
                        [parameter for group in optimizer.param_groups for parameter in group["params"]]
                    )
                    optimizer.step()
            for moments, tensor in zip(merged, sums, strict=True):
                moments.sums += tensor.cpu()
                if manager.last_outcome is not None and manager.last_outcome.contributed:
                    moments.pending.zero_()
        return losses

    def begin(self) -> bool:
        """Begin the next update unless it has begun, and return whether the policy may act.

        It may not while this group is catching up, nor in the following update, which verifies the recovered state.
        """
        if not self.manager.in_step:
            self._just_recovered = self.manager.start_step().caught_up
        return self.manager.is_participating() and not self._just_recovered

    def rounds(
        self, source: Source, *, updates: int, stop: int | None = None, reseed: bool = True
    ) -> Iterator[Round]:
        """Collect once for every ``updates`` updates, at the same steps in all groups.

        A group collects only with weights that are in sync, inside ``manager.phase("collecting")``. One that joins
        in the middle of a round has no data until the next, so no other group waits for it. If no group has data, the
        round is yielded again with new data.

        Args:
            source: A collector or another iterable of batches, or a function that returns one batch. A collector's
                ``update_policy_weights_()`` is called before each collection. If that needs arguments, pass a function.
            updates: The number of updates in a round.
            stop: The number of updates of the whole run. Default: one round for each batch of ``source``, if that is a
                list or a collector with ``total_frames``, after the rounds of earlier calls. A function or generator
                needs ``stop``, because it begins again in a restarted group.
            reseed: Before the first collection, seed torch and the collector from torch's seed, the group, the rank and
                the step. Groups then see different episodes, and a restarted group does not repeat its own.

        Raises:
            SettingsError: ``stop`` does not exceed an earlier call's, or is missing after a call that had none or was
                left early.
            UnsupportedLoopError: The loop did not take all updates of a round.
        """
        if type(updates) is not int or updates < 1:
            raise SettingsError(f"updates is {updates!r}: give the number of updates in a round, at least 1")
        if stop is None and (length := _length_of(source)) is not None:
            if self._last_stop is None:
                raise SettingsError(
                    "an earlier loop over rounds() had no stop or was left early, so a restarted group cannot know "
                    "where this one ends: pass stop, the number of updates since the start of the run"
                )
            # A restarted group's source begins again, and would outlast the others'.
            stop = self._last_stop + length * updates
        elif stop is not None and self._last_stop and stop <= self._last_stop:
            raise SettingsError(
                f"stop is {stop}, but an earlier loop over rounds() had stop={self._last_stop}, so this one would "
                "train nothing: count stop from the start of the run"
            )
        self._last_stop = None
        self._round_updates = updates
        yield from self._rounds(source, updates, stop, reseed)
        self._last_stop = stop

    def _rounds(self, source: Source, updates: int, stop: int | None, reseed: bool) -> Iterator[Round]:
        manager = self.manager
        batches = iter(source) if isinstance(source, Iterable) else iter(source, None)
        while stop is None or manager.current_step() < stop:
            may_act = self.begin()  # A restarted group jumps to the run's step here.
            step = manager.current_step()
            last = manager.last_outcome
            data = None
            if stop is not None and step >= stop:
                return
            if may_act and (step % updates == 0 or last is None or last.skipped):
                with manager.phase("collecting"):
                    if reseed:
                        self._seed(source)
                        reseed = False
                    if isinstance(source, BaseCollector):
                        # It may hold a copy from before the recovery.
                        source.update_policy_weights_()  # pyright: ignore[reportCallIssue]
                    try:
                        data = next(batches)
                    except StopIteration:
                        return
                for moments in self._moments:
                    moments.observe(data[moments.key])
            end = (step // updates + 1) * updates
            yield (round_ := Round(self, step // updates, end if stop is None else min(end, stop), data))
            if not round_.finished and manager.current_step() < round_.end:
                raise UnsupportedLoopError(
                    f"round {round_.number} was left before its last update, but all groups must take the same updates: "
                    "loop over round.batches() or round.updates() to the end, also if round.data is None"
                )

    def _forward(self, batch: TensorDictBase) -> tuple[torch.Tensor, TensorDictBase]:
        before = {name: buffer.clone() for name, buffer in self._unchecked.items()}
        result = self._loss(batch)
        for name, value in before.items():
            if not torch.allclose(value, self._unchecked[name], rtol=0, atol=0, equal_nan=True):
                raise SettingsError(
                    f"the forward of the loss changes the buffer {name.replace(':', '.')!r}, so the groups would differ: "
                    "add it to the averaged_buffers of Learner"
                )
        self._unchecked = {}
        return result

    def _seed(self, source: Source) -> None:
        place = f"{self.manager.replica_id()} {self._settings.group_rank} {self.manager.current_step()}"
        seed = xxhash.xxh32_intdigest(f"{torch.initial_seed()} {place}".encode()) >> 1
        collector: Any = source
        if hasattr(collector, "set_seed") and hasattr(collector, "reset"):
            collector.set_seed(seed)
            collector.reset()
        torch.manual_seed(seed)

    def _clip(self, parameters: list[torch.Tensor]) -> None:
        parameters = [parameter for parameter in parameters if parameter.grad is not None]
        if parameters and self._max_norm is not None:
            nn.utils.clip_grad_norm_(parameters, self._max_norm)
        if parameters and self._max_value is not None:
            nn.utils.clip_grad_value_(parameters, self._max_value)

    def _update_targets(self, updater: TargetNetUpdater) -> None:
        """Run as an optimizer's hook, so that a joiner replays it. ``current_step`` is then the replayed step."""
        if isinstance(updater, HardUpdate):
            updater.counter = (self.manager.current_step() - 1) % updater.value_network_update_interval
        updater.step()


class Round:
    """One collection and the updates that follow it. ``Learner.rounds`` yields it."""

    def __init__(self, learner: Learner, number: int, end: int, data: TensorDictBase | None) -> None:
        self.number = number
        self.end = end
        """The committed step at which the round ends."""
        self.data = data
        """What this group has collected, or None. It may be replaced."""
        self.finished = False
        self._learner = learner

    def updates(self) -> Iterator[int]:
        """Yield the committed step before each remaining update. Call ``Learner.update`` once in each iteration."""
        manager = self._learner.manager
        first = self._learner.manager.last_outcome
        while manager.current_step() < self.end:
            if not self._learner.begin():
                self.data = None
            last = manager.last_outcome
            nobody_has_data = last is not first and last is not None and last.skipped and self.data is None
            if manager.current_step() >= self.end or nobody_has_data:
                break
            yield manager.current_step()
            if manager.last_outcome is last:
                raise UnsupportedLoopError(
                    "an iteration of a round did not call learner.update: pass None if this group has no batch"
                )
        self.finished = True

    def batches(self, size: int) -> Iterator[TensorDictBase | None]:
        """Yield a minibatch of ``data`` for each remaining update, shuffled in each pass. Without data, yield None."""
        if type(size) is not int or size < 1:
            raise SettingsError(f"the size of a minibatch is {size!r}: give at least 1")
        pending: list[TensorDictBase] = []
        for _ in self.updates():
            if self.data is not None and not pending:
                flat: Any = self.data.reshape(-1)
                pending = list(flat[torch.randperm(len(flat))].split(size))[::-1]
            yield None if self.data is None else pending.pop()


class _HeldTensors(nn.Module):
    """Holds each tensor of a loss module once, as of now. The constants that its first forward adds are not state."""

    def __init__(self, loss: LossModule, keys: Collection[str] | None) -> None:
        super().__init__()
        self._call = loss.__call__
        self._keys = keys
        for name, parameter in loss.named_parameters():
            self.register_parameter(name.replace(".", ":"), parameter)
        # A network that shares layers with another holds their detached parameters as buffers.
        trained = {weight.untyped_storage().data_ptr() for weight in self.parameters()}
        for name, buffer in loss.named_buffers():
            if buffer.untyped_storage().data_ptr() not in trained:
                self.register_buffer(name.replace(".", ":"), buffer)

    def forward(self, batch: TensorDictBase) -> tuple[torch.Tensor, TensorDictBase]:
        losses = self._call(batch)
        keys = self._keys or [key for key in losses.keys() if key.startswith("loss")]  # noqa: SIM118
        return torch.stack([losses[key].sum() for key in sorted(keys)]).sum(), losses.detach()


def _clamp_temperature(loss: LossModule) -> None:
    """Apply ``min_alpha`` and ``max_alpha``, which the losses do in place whenever they read the temperature.

    They would otherwise do it in the next forward, which a group without data does not run.
    """
    if hasattr(loss, "log_alpha"):
        with torch.no_grad():
            for name in ("_alpha", "alpha"):
                getattr(loss, name, None)


def _length_of(source: Source) -> int | None:
    if isinstance(source, BaseCollector):
        return len(source) if 0 < getattr(source, "total_frames", 0) < math.inf else None
    return len(source) if isinstance(source, Sequence) else None


def _check_optimizers(
    loss: LossModule, optimizers: list[torch.optim.Optimizer], delays: Mapping[torch.optim.Optimizer, int]
) -> None:
    if any(isinstance(candidate, Optimizer) for candidate in optimizers):
        raise SettingsError("Learner wraps the optimizers itself: pass the plain torch.optim ones")
    if len(delays) != len(optimizers) or not all(
        type(delay) is int and delay > 0 for delay in delays.values()
    ):
        raise SettingsError("delays must map some of the optimizers to numbers of updates from 1")
    if 1 not in delays.values():
        raise SettingsError("at least one optimizer must step in every update")
    owned = {id(parameter) for parameter in loss.parameters()}
    stepped = (
        parameter
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    )
    if (
        foreign := next((parameter for parameter in stepped if id(parameter) not in owned), None)
    ) is not None:
        raise SettingsError(
            f"an optimizer has a parameter of shape {tuple(foreign.shape)} that the loss module does not train, since it "
            "copies the networks of an ensemble: use loss.parameters(), or loss.qvalue_network_params.parameters() and the like"
        )
