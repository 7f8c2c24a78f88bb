"""The version-independent part of the fault-tolerant torchtitan trainer.

Each supported version has a small class whose bases are ``FaultTolerantMixin`` and then the stock ``Trainer``. The
mixin overrides ``init_distributed``, ``forward_backward_step``, ``train_step``, ``should_continue_training``,
``state_dict``, ``load_state_dict`` and ``close``. It also wraps methods of the *instances* that the stock trainer
calls (optimizer and scheduler steps, loading, saving, logging, validation). No torchtitan method is copied. A
``StepMode`` defines how a step is coordinated with the other groups.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn, cast

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule

from lighthouse.common import exit_status
from lighthouse.common.messages import Head
from torchft_plus.data.reader_state import from_stored, to_stored
from torchft_plus.manager import survivor
from torchft_plus.manager.manager import Manager
from torchft_plus.manager.training.outcome import Ended, Left
from torchft_plus.process import standby
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.seam import connect, peers_hold_state
from torchft_plus.titan.setup_errors import setting_up
from torchft_plus.titan.training.checkpoint import KEY, READERS, CommittedCheckpoints, SavedHead
from torchft_plus.titan.training.constant_batch import ConstantSteps
from torchft_plus.titan.training.data import Batch, Share
from torchft_plus.titan.training.disk import Disk, by_leader
from torchft_plus.titan.training.joiner import warm_up
from torchft_plus.titan.training.metrics import curves_for_loggers
from torchft_plus.titan.training.reader import ShareReader
from torchft_plus.titan.training.semi_sync import Windows
from torchft_plus.titan.training.step_mode import GradientSteps, StepMode

logger = logging.getLogger(__name__)

_Stock: Any = Any if TYPE_CHECKING else object


class FaultTolerantMixin(_Stock):
    """The trainer of one replica group. Subclasses implement what differs between torchtitan versions."""

    plugin: TitanConfig
    """The validated configuration. Set on the class before the trainer is built."""
    build_loader: Callable[[Share], Any]
    """Builds a dataloader like torchtitan's for a given share. Set when torchtitan builds its own."""

    def __init__(self, config: Any) -> None:
        self.relies_on_peers = False
        """Other groups hold the state, so this one reads no checkpoint."""
        self._trains = not config.checkpoint.create_seed_checkpoint
        with setting_up(), curves_for_loggers(self.plugin) as self.curves:
            super().__init__(config)
        self._manager: Any = None
        self._micro_batches = 0
        self._has_computed = self._timeouts_lowered = False
        self._saved: SavedHead | None = None
        self._saved_readers: dict[str, Any] = {}
        self.losses: list[torch.Tensor] = []
        """The losses of the current step's micro-batches."""
        self.reader = ShareReader(self, self.dataloader, self.position_name)
        self.batches = self.reader.batches
        windows = self.plugin.fault_tolerance.windows.semi_sync_method is not None
        constant = self.plugin.fault_tolerance.batching.is_constant
        self._mode: StepMode = (Windows if windows else ConstantSteps if constant else GradientSteps)(self)
        self._stand_ins: Iterator[Batch] | None = None
        self.checkpoints = CommittedCheckpoints(self.checkpointer)
        self._disk = Disk(self)
        with setting_up():
            if standby.is_waiting():
                warm_up(self, super().train_step)
            self._mode.prepare()
        self._wrap_instances()

    # --- where the versions differ -----------------------------------------------------------------------------------

    @abstractmethod
    def lower_timeouts(self) -> None:
        """Apply torchtitan's training timeout to the group's collectives after the first step, if the stock loop will not."""
        ...

    @abstractmethod
    def tokens_of(self, labels: torch.Tensor) -> int:
        """Return how much one batch adds to torchtitan's ``ntokens_seen``."""
        ...

    @property
    @abstractmethod
    def training_config(self) -> Any:
        """torchtitan's table ``training``."""
        ...

    # --- set-up ------------------------------------------------------------------------------------------------------

    def init_distributed(self) -> Any:
        """Set up the device and process groups, then check whether peers hold the state, before the model is built."""
        parallel_dims = super().init_distributed()
        standby.wait_before_building()
        self.relies_on_peers = standby.was_one() or (
            self._trains and by_leader(lambda: peers_hold_state(self.plugin), self.device)
        )
        return parallel_dims

    @property
    def needs_no_weights(self) -> bool:
        """Whether the initial weights are never used. A waiting standby needs them for its warm-up."""
        return self.relies_on_peers and not standby.is_waiting()

    def build_shares(
        self, build: Callable[..., Any], /, *, dp_world_size: int, dp_rank: int, **named: Any
    ) -> Any:
        """Replace torchtitan's dataloader ``build``, and return the dataloader for this group's share."""

        def build_loader(share: Share) -> Any:
            rank, size = share.shift(dp_rank, dp_world_size)
            return build(dp_world_size=size, dp_rank=rank, **named)

        self.build_loader = build_loader
        return build_loader(self.share)

    def connect(self) -> Any:
        """Create the Manager. Tests override this to return a double."""
        return connect(self.plugin)

    def _wrap_instances(self) -> None:
        """Intercept the stock trainer's calls. Instances are patched rather than classes, so no other code is affected."""
        mode = self._mode
        step_optimizers, step_schedulers = self.optimizers.step, self.lr_schedulers.step
        save = self.checkpointer.save

        def load_then_join(step: int = -1) -> bool:
            with setting_up():
                loaded = self._disk.load(step)
                self._join()
            return loaded

        def save_committed(curr_step: int, last_step: bool = False) -> Any:
            if self._manager is None:  # a seed checkpoint: nothing is trained
                return save(curr_step, last_step=last_step)
            return self._disk.save(curr_step, last_step, mode.head_to_save())

        self.optimizers.step = lambda: mode.step_optimizers(step_optimizers)
        self.lr_schedulers.step = lambda: mode.step_schedulers(step_schedulers)
        self.checkpointer.load, self.checkpointer.save = load_then_join, save_committed
        mode.metrics.wrap_log(mode)
        if hasattr(self, "validator"):
            self._wrap_validator()

    def _wrap_validator(self) -> None:
        mode, should_validate, validate = self._mode, self.validator.should_validate, self.validator.validate

        def validate_busy(*arguments: Any, **named: Any) -> Any:
            with self.manager.busy("validating"):
                result = validate(*arguments, **named)
            # Without a backward, FSDP2 keeps the last layers unsharded. The model would then list those copies as its
            # parameters, and keep computing with them after its shards have changed.
            for module in (module for part in self.model_parts for module in part.modules()):
                if isinstance(module, FSDPModule):
                    module.reshard()
            return result

        self.validator.should_validate = lambda step: (
            mode.counts and not mode.catching_up and should_validate(step)
        )
        self.validator.validate = validate_busy

    def _join(self) -> None:
        """Called by the stock ``train`` when it has loaded its checkpoint, before the first step."""
        manager = self._manager = self.connect()
        self._mode.join(manager)
        if hasattr(self, "register_shared_state"):  # A user's trainer may have state of its own.
            self.register_shared_state(manager.state)
        for text in self._disk.warnings if dist.get_rank() == 0 else ():
            manager.events.emit("warning", text=text)
        if self.relies_on_peers:
            manager.rely_on_peers()
        if (saved := self._saved) is not None:
            manager.restore_head(Head(saved.step, saved.quorum_id), saved.positions, self._saved_readers)
        self._mode.metrics.join({} if saved is None else saved.metrics)

    @property
    def manager(self) -> Manager:
        """The Manager of this rank. Available once training has started."""
        assert self._manager is not None, "the manager is made when training starts"
        return self._manager

    @property
    def share(self) -> Share:
        """This group's part of the data."""
        return Share(self.plugin.replica_index, self.plugin.group_size)

    # --- a step ------------------------------------------------------------------------------------------------------

    def train_step(self, data_iterator: Iterator[Batch]) -> None:
        """Run one attempt at a step. A refused step changes nothing, and its batches are used again.

        ``data_iterator`` is ignored: the data position follows the commits, including those of a previous
        incarnation.
        """
        self._micro_batches = 0
        self.losses.clear()
        try:
            try:
                self._mode.start()
                self._stand_ins = self._mode.stand_ins()
                super().train_step(self._stand_ins or self.batches.step())
            finally:
                self._mode.end()
        except self.reader.exhausted:
            self._end_out_of_data()
        except Left as left:
            if left.save or self.plugin.fault_tolerance.checkpoint_on_sigterm:
                self._save_before_leaving()
            raise
        # The first backward may compile for minutes, and a spare or a joiner takes steps without one.
        if self._mode.counts and self._has_computed and not self._timeouts_lowered:
            self._timeouts_lowered = True
            self.lower_timeouts()

    def _end_out_of_data(self) -> NoReturn:
        """Exit with ``OUT_OF_DATA``. torchtitan would exit with 0, which a launcher cannot distinguish from leaving."""
        reason = (
            f"{self.plugin.replica_name} is out of data at step {self.step} of {self.training_config.steps}:"
            " lower training.steps, or give more data"
        )
        logger.error("%s", reason)
        self.manager.events.emit("fatal", reason=reason, status=exit_status.OUT_OF_DATA)
        raise Ended(reason, exit_status.OUT_OF_DATA)

    def _save_before_leaving(self) -> None:
        head = self._mode.head()
        if head.step and self.manager.is_participating():
            self.step = head.step * self._mode.steps_per_commit
            self._disk.save_before_leaving(self.step, head)

    def forward_backward_step(self, **arguments: Any) -> torch.Tensor:
        """Run one micro-batch, skipping forward and backward for a placeholder. The last one finishes the step."""
        if self._stand_ins is not None:
            loss = torch.zeros((), dtype=torch.float32, device=self.device)
        else:
            loss = self.compute_micro_batch(**arguments)
            self.losses.append(loss.detach().clone())
        self._micro_batches += 1
        if self._micro_batches == self.gradient_accumulation_steps:
            self._mode.backward_ended()
        # The protocol excludes a group whose step is not finite; torchtitan 0.3 would exit the process instead.
        return torch.nan_to_num(loss, nan=0.0, posinf=0.0, neginf=0.0)

    def compute_micro_batch(self, **arguments: Any) -> torch.Tensor:
        """torchtitan's ``forward_backward_step``."""
        self._has_computed = True
        with nullcontext() if self.step > 1 else setting_up():
            return cast(torch.Tensor, super().forward_backward_step(**arguments))

    @property
    def batches_per_step(self) -> int:
        """The number of batches that one rank reads per step."""
        return self.gradient_accumulation_steps * getattr(self, "num_pipeline_parallel_microbatches", 1)

    @property
    def position_name(self) -> str:
        """The name under which the Manager stores the position of this group's share."""
        return str(self.share.index)

    def tokens_given(self) -> int:
        """Tokens of the present step's batches."""
        return sum(self.tokens_of(labels) for _, labels in self.batches.given)

    def should_continue_training(self) -> bool:
        """Return True until ``training.steps`` steps are committed."""
        if super().should_continue_training():
            return True
        self._mode.end_of_training()
        return False

    # --- disk and end ------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """torchtitan's ``train_state`` and the head, for disk checkpoints."""
        state: dict[str, Any] = super().state_dict()
        if self.checkpoints.expects_head:
            head = self._mode.head()
            self.checkpoints.note_saved()
            positions = {} if self._manager is None else dict(self.manager.positions)
            saved = SavedHead(head.step, head.quorum_id, self._shares, positions, self._mode.steps_per_commit)
            state[KEY] = replace(saved, metrics=self._mode.metrics.to_save()).to_text()
            if self.checkpoints.expects_readers:
                readers = {} if self._manager is None else self.manager.reader_states
                state[f"{READERS}{dist.get_rank()}"] = to_stored(self._layout, readers)
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Inverse of ``state_dict``."""
        super().load_state_dict(state_dict)
        text = state_dict.get(KEY)
        if text is not None:
            saved = SavedHead.from_text(text)
        # The stock trainer wrote this checkpoint, and it reads the same share in the same order.
        elif self._mode.shares == 1:
            positions = {self.position_name: self.step * self.batches_per_step}
            saved = SavedHead(self.step, 0, self._shares, positions)
        else:
            saved = SavedHead(self.step, 0)
        self._saved = saved.for_shares(self._shares).for_steps_per_commit(self._mode.steps_per_commit)
        layout, readers = from_stored(state_dict.get(f"{READERS}{dist.get_rank()}", "[null, {}]"))
        self._saved_readers = readers if layout == self._layout and self._saved.positions else {}

    @property
    def _layout(self) -> list[int]:
        """The settings that determine which data a rank reads. A reader's state is valid only for the same layout."""
        dims = self.parallel_dims
        workers = getattr(self.dataloader, "num_workers", 0)
        return [self._mode.shares, dims.dp_replicate, dims.dp_shard, dims.cp, dims.tp, dims.pp, workers]

    @property
    def _shares(self) -> int:
        return self._mode.shares * self.parallel_dims.dp_replicate * self.parallel_dims.dp_shard

    def close(self) -> None:
        """Leave the run gracefully, then close torchtitan's own components."""
        if survivor.is_unwinding():
            self._let_go()
        elif self._manager is not None:
            self._manager.shutdown()
        super().close()

    def _let_go(self) -> None:
        """Free the autograd graphs of an interrupted pipeline, which the garbage collector cannot traverse."""
        if (schedule := getattr(self, "pp_schedule", None)) is None:
            return
        for part in self.model_parts:
            if hasattr(part, "reset_iter_state"):
                part.reset_iter_state()
        stages = getattr(schedule, "_stages", [getattr(schedule, "_stage", None)])
        for holder in (*filter(None, stages), schedule):  # The schedule has the losses of the micro-batches.
            vars(holder).clear()
