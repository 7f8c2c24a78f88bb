"""Everything that a ``Session`` needs from torchtitan's trainer. Each supported version implements it in its adapter."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.stateful import Stateful

from torchft_plus.core.manager.manager import Manager
from torchft_plus.titan.training.data import Batch

Loader = Iterable[Batch]
"""One of torchtitan's dataloaders."""
OF_RESULT = "result:"
"""See ``TrainerPort.take_loss_metrics``."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The parallelism within one group, as seen by one rank."""

    dp_replicate: int
    dp_shard: int
    cp: int
    tp: int
    pp: int
    has_loss: bool
    """False on a rank that does not hold the last pipeline stage."""
    data_group: dist.ProcessGroup | None
    """The ranks that read different data, or None if all read the same."""

    @property
    def loss_share(self) -> float:
        """The weight of this rank's loss in its group's. Tensor-parallel ranks hold the same loss."""
        return 1 / self.tp if self.has_loss else 0.0

    @property
    def loss_ranks(self) -> int:
        """The size of the mesh over which torchtitan sums the loss."""
        return self.dp_replicate * self.dp_shard * self.cp


class Optimizers(Protocol):
    """torchtitan's container of optimizers. It is an ``Optimizer`` itself, with its own hooks."""

    def __iter__(self) -> Iterator[torch.optim.Optimizer]: ...


class TrainerPort(Protocol):
    """A trainer that is completely built."""

    device: torch.device
    layout: Layout
    model_parts: Sequence[torch.nn.Module]
    optimizers: Optimizers
    schedulers: Stateful
    checkpoints: CheckpointPort | None
    """None if checkpoints are disabled, until ``add_checkpointer``."""
    is_stock: bool
    """Whether the trainer and its engine are torchtitan's own. A subclass may use its loader between any two steps."""
    overrides_step: bool
    """Whether a user's class has its own ``train_step``."""
    overrides_backward: bool
    """Whether a user's class has its own method for all forwards and backwards of a step."""
    wraps_backward: bool = False
    """Whether that method calls torchtitan's, so that it can be given the whole job's values."""
    normalizes_loss: bool
    """Whether the loss is divided by the valid tokens of the step."""
    has_batch_loss: bool
    """Whether ``loss_difference`` may find something."""
    counts_repair_loss: bool = False
    """Whether all that it may find is repaired by the token counts of the whole job."""
    may_skip_update: bool = False
    """Whether a user's code stands between the backward and the optimizers, and so may skip a step that is not finite."""
    shows_loss_metrics: bool = False
    """Whether a user's code gets the metrics that the loss returns."""
    logs_loss_metrics: bool = False
    """Whether the stock trainer logs the metrics that the loss returns."""
    moves_each_batch: bool = False
    """Whether the stock ``train_step`` copies each of its batches to the device."""

    # --- counters, which the session overwrites with the committed values ---------------------------------------------

    @property
    def completed_steps(self) -> int: ...
    @completed_steps.setter
    def completed_steps(self, steps: int) -> None: ...

    @property
    def total_steps(self) -> int: ...
    @total_steps.setter
    def total_steps(self, steps: int) -> None: ...

    @property
    def tokens(self) -> int:
        """torchtitan's ``ntokens_seen``."""
        ...

    @tokens.setter
    def tokens(self, tokens: int) -> None: ...

    def add_checkpointer(self, folder: str) -> CheckpointPort:
        """Set ``checkpoints`` to a checkpointer that the trainer does not see, and for which no save is due by itself."""
        ...

    def close_added_checkpointer(self) -> None:
        """Close that one, if there is any."""
        ...

    # --- data ---------------------------------------------------------------------------------------------------------

    loader: Loader
    """The dataloader of this group's virtual group."""
    exhausted: type[Exception]
    """The exception that is raised at the end of the data."""
    has_global_batch: bool
    """Whether the configuration sets the size of the global batch."""
    pipeline_batches: int
    """The number of batches in one micro-batch: several with a pipeline."""
    micro_batch_tokens: int
    """The sum of ``tokens_of`` over a full micro-batch."""
    token_copies: int
    """The number of ranks in a group whose ``tokens_of`` counts the same token."""
    defers_reduction: bool
    """Whether the configuration asks FSDP to reduce the gradients only after a step's last micro-batch."""

    @property
    def accumulation_steps(self) -> int:
        """The number of micro-batches that a step takes from one virtual group. The trainer may change it."""
        ...

    @accumulation_steps.setter
    def accumulation_steps(self, steps: int) -> None: ...

    def has_replaced_loader(self) -> bool:
        """Return whether the trainer's dataloader is no longer ``loader``."""
        ...

    def timed(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Yield ``batches`` and record their loading times. Raise ``exhausted`` at the end.

        Their tokens count in the throughput only when they are computed, because they may be read a step earlier.
        """
        ...

    def loader_state(self, loader: Loader) -> Stateful:
        """Return an object that saves and restores the state of ``loader`` as plain values."""
        ...

    def stock_loader_state(self, read: Callable[[Any], Any], rank: int, ranks: int) -> dict[str, Any] | None:
        """Return a stock job's entry for a data-parallel rank as a state of ``loader_state``, or None for a custom loader.

        ``read`` takes a template of that entry, and returns it with the checkpoint's values.
        """
        ...

    def loader_format(self) -> int | str:
        """Return a value that differs between loaders whose states are not interchangeable."""
        ...

    def may_reuse_memory(self, loader: Loader) -> bool:
        """Return False if reading a batch of ``loader`` is known to leave the earlier ones as they are."""
        ...

    def close_loader(self, loader: Loader) -> None:
        """Stop the threads of a loader that is no longer needed."""
        ...

    def tokens_of(self, batch: Batch) -> int:
        """Return how much ``batch`` adds to ``tokens``."""
        ...

    def token_counts_of(self, batch: Batch) -> torch.Tensor:
        """Return a vector with the number of tokens in ``batch`` that count in the loss, and any further counts."""
        ...

    # --- steps --------------------------------------------------------------------------------------------------------

    def run_step(self, step: int, batches: Iterator[Batch]) -> None:
        """Run the trainer's own ``train_step`` as step number ``step``. It must not modify the batches."""
        ...

    def drop_attempt(self) -> None:
        """Undo what the backwards of a refused attempt have left, so that they can run again."""
        ...

    def preprocess(
        self, micro_batches: Sequence[Sequence[Batch]], counts: Sequence[torch.Tensor], valid_tokens: float
    ) -> None:
        """Do for all micro-batches of a round what the stock step does before its first forward."""
        ...

    def accumulate(
        self, batches: Sequence[Batch], counts: torch.Tensor, valid_tokens: float, more_follow: bool
    ) -> torch.Tensor:
        """Add the gradient of one micro-batch's summed loss divided by ``valid_tokens``, and return that quotient.

        ``counts`` has the ratios of the step's token counts, as in a row of ``TokenCounter.count``. With ``more_follow``, a
        reduction within the group may be left to a later call.
        """
        ...

    def loss_difference(self, batch: Batch) -> str:
        """Return how the loss differs from the stock job's when a step with ``batch`` is computed in parts, if at all."""
        ...

    def warm_up(self, batch: Batch) -> None:
        """Run one step on ``batch`` without logging it or advancing any counter. Called before ``intercept``."""
        ...

    def set_schedule_step(self, steps: int) -> None:
        """Set the schedulers and learning rates to their values after ``steps`` steps."""
        ...

    def is_logged(self, step: int) -> bool:
        """Return whether the trainer logs this step's metrics."""
        ...

    def take_loss_metrics(self) -> Mapping[str, torch.Tensor]:
        """Return the metrics of the last backward, besides the loss. Call after each backward of a step, or after none.

        A mean is divided like the loss, and is this rank's term of a sum over all ranks. The names of those that
        the loss has returned begin with ``OF_RESULT``.
        """
        ...

    def count_throughput(self, tokens: int) -> None:
        """Add tokens that this rank did not read to the throughput that is logged next."""
        ...

    def gradients_change_late(self) -> bool:
        """Return True if a gradient may change after autograd has accumulated it."""
        ...

    # --- start and end ------------------------------------------------------------------------------------------------

    def intercept(self, events: Events) -> None:
        """Redirect the trainer's calls to ``events`` from now on."""
        ...

    def register_state(self, manager: Manager) -> None:
        """Register any state other than the models, optimizers and schedulers."""
        ...

    def lower_timeouts(self) -> None:
        """Apply torchtitan's training timeout to the group's collectives. Collective."""
        ...

    def release_graphs(self) -> None:
        """Free the autograd graphs of an interrupted step. The trainer is unusable afterwards."""
        ...


class Events(Protocol):
    """The calls of the trainer that a port redirects to its ``Session``, which documents them."""

    @property
    def manager(self) -> Manager: ...
    def load_checkpoint(self, step: int) -> bool: ...
    def save_checkpoint(self, step: int, last_step: bool) -> bool: ...
    def step_optimizers(self, step: Callable[[], object]) -> None: ...
    def step_schedulers(self, step: Callable[[], object]) -> None: ...
    def values_to_log(self, own_loss: float) -> dict[str, float] | None: ...
    def may_validate(self) -> bool: ...
    def validating(self) -> AbstractContextManager[None]: ...


type Pruning = Callable[[Callable[[int, int], bool]], object]
"""Removes old checkpoints. A complete one goes only if the argument agrees, given its step and ``keep``."""


class CheckpointPort(Protocol):
    """torchtitan's checkpoint manager. ``load`` and ``save`` are collective."""

    folder: str
    initial_path: str | None
    """The checkpoint that is loaded if ``folder`` has none."""
    load_only: bool
    excluded: Sequence[str]
    """The user's ``exclude_from_loading``."""

    @property
    def keep(self) -> int:
        """The ``keep_latest_k`` in force, or 0 if all checkpoints are kept."""
        ...

    def prune_through(self, start: Callable[[int, Pruning], object]) -> None:
        """Hand each pruning to ``start``, with the step of its save. Run them one at a time, on any thread."""
        ...

    def complete_steps(self, known: Collection[int] = ()) -> list[int]:
        """Return the steps of the complete checkpoints, newest first. Since 0.4, exports for Hugging Face are left out.

        The ``known`` steps count as complete if their folders still exist, which saves a request for each.
        """
        ...

    def path_of(self, step: int, last_step: bool = False) -> str:
        """Return the folder of a step's checkpoint. Since 0.5, a final save of only the weights is in ``exports``."""
        ...

    def is_export(self, step: int) -> bool:
        """Return whether a step's folder holds weights in Hugging Face's format."""
        ...

    def remove(self, step: int, last_step: bool) -> None:
        """Remove what there is of a step's checkpoint, as far as the storage allows."""
        ...

    def is_due(self, step: int, last_step: bool) -> bool:
        """Return whether the configuration asks for a checkpoint of this step."""
        ...

    def made_due(self) -> AbstractContextManager[None]:
        """Make a checkpoint due at every step within the block. Such checkpoints remove no older ones."""
        ...

    def in_foreground(self) -> AbstractContextManager[None]:
        """Write from this process within the block, if the checkpoint manager can. Call while there is no ``upload``."""
        ...

    def set_entry(self, name: str, state: Stateful | None) -> None:
        """Add a top-level entry to the checkpoints, or remove it with None."""
        ...

    def states_to_save(self, last_step: bool) -> Mapping[str, Stateful]:
        """Return the objects whose ``state_dict`` a save calls, by the names of their entries."""
        ...

    def keep_train_state(self) -> AbstractContextManager[None]:
        """Read the trainer's own entry now, and return a block in which a save writes it as it was."""
        ...

    def loading(self, excluded: Sequence[str], data_only: Stateful | None) -> AbstractContextManager[None]:
        """Return a block in which ``load`` leaves out the ``excluded`` entries.

        The data's position is stored in ``train_state``. If that entry is excluded but the dataloader is not, ``data_only``
        loads it in place of the trainer.
        """
        ...

    def reading(self, subfolder: str) -> AbstractContextManager[None]:
        """Return a block in which ``load`` takes ``subfolder`` of ``folder`` for the folder."""
        ...

    def load(self, step: int) -> bool:
        """Load the checkpoint of ``step``. For -1, load the newest or the initial one. Return False if there is none."""
        ...

    def save(self, step: int, last_step: bool) -> bool:
        """Write a checkpoint if one is due."""
        ...

    def is_asynchronous(self) -> bool:
        """Return whether periodic saves continue in the background."""
        ...

    def list_folder(self) -> list[str]:
        """Return the names in ``folder``. Any thread may call this."""
        ...

    def wait_for_staging(self) -> None:
        """Wait until the last asynchronous save has copied the state."""
        ...

    def upload(self, *, forget: bool = False) -> Future[Any] | None:
        """Return the last asynchronous save, if any. With ``forget``, torchtitan no longer waits for it."""
        ...
