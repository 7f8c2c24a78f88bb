"""Disk checkpoints for a run with several groups. One group writes at a time, and stores the head to restart from."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any

from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.stateful import Stateful

from lighthouse.common.formats import check_format
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.run_record import of_whole_run
from torchft_plus.core.manager.record_encoding import (
    RunValues,
    decode_positions,
    encode_positions,
    has_skips,
    with_cuts_from,
)
from torchft_plus.core.process.typed_json import validated
from torchft_plus.titan.training.outer_state import OuterState
from torchft_plus.titan.training.port import CheckpointPort

FORMAT = 2
"""The format version of all our entries. It is inside the text of ``KEY``, because torch cannot load optional keys.

Only a run that skips data writes 2, because an earlier release would read other batches at its positions.
"""
KEY = "torchft_plus"
"""Our entry in torchtitan's ``train_state``."""
READERS = "reader_states_of_rank_"
"""Prefix of each rank's own entry in ``train_state``. torch saves only one of several entries with the same name."""
OUTER = "torchft_plus_outer"
"""Our entry next to torchtitan's own states in a DiLoCo or LocalSGD run."""
RESTART_DATA = (
    'add "dataloader" to the checkpoint\'s exclude_from_loading to read the data from the beginning'
)
"""The remedy for a checkpoint whose data cannot be continued."""


@dataclass(frozen=True, slots=True)
class SavedHead:
    """The head and data positions that a checkpoint stores in addition to torchtitan's own states."""

    step: int
    quorum_id: int
    virtual_ranks: int = 1
    """Number of virtual ranks among which the data was split (groups x data-parallel ranks of a group)."""
    positions: Mapping[str, int] = field(default_factory=dict[str, int])
    """Maps each virtual group to its number of committed batches."""
    steps_per_commit: int = 1
    """Number of torchtitan steps per committed step."""
    metrics: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The id and the counters of the run."""
    norms: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The history of gradient norms."""
    run: str = ""
    """The name of the launch that wrote the checkpoint. Empty unless that launch has an ``exclude_from_loading``."""
    virtual_groups: int = 0
    """Number of virtual groups that the virtual ranks formed, or 0 if the checkpoint does not say."""
    run_values: RunValues = field(default_factory=dict[str, int])
    """See ``RankRecord.values``."""
    stateless: Sequence[str] = ()
    """The trainable parameters for which no optimizer held state. The save may have created some, which a load removes."""

    @property
    def has_data_state(self) -> bool:
        """Whether the checkpoint says anything about the run's data: a position, a seed or the number of virtual groups."""
        return bool(self.positions or self.run_values)

    def without_data(self, virtual_ranks: int) -> SavedHead:
        """Return the head of a run that reads its data from the beginning. It keeps its seed."""
        run_values = with_cuts_from(of_whole_run(self.run_values), 0, {})
        return replace(self, virtual_ranks=virtual_ranks, positions={}, run_values=run_values, norms={})

    def for_virtual_ranks(self, virtual_ranks: int) -> SavedHead:
        """Adapt to a run with this many virtual ranks.

        Raises:
            ConfigError: The number differs, so that the run would train on the same batches again.
        """
        if self.virtual_ranks == virtual_ranks:
            return self
        if self.has_data_state:
            raise ConfigError(
                f"the checkpoint holds the data positions of {self.virtual_ranks} virtual ranks (groups x data-parallel ranks of a"
                f" group), but this run has {virtual_ranks}, so it would train on the same batches again. Resume with"
                f" {self.virtual_ranks} data-parallel ranks in all groups together, or {RESTART_DATA}. With a constant"
                " batch, the same global batch and no virtual_groups, any number of groups will do, if the data-parallel"
                f" ranks of one group divide {self.virtual_ranks}. If the run had an elastic batch and launch.max_replicas,"
                ' keep that key and set fault_tolerance.batch = "elastic".'
            )
        return replace(self, virtual_ranks=virtual_ranks, positions={})

    def for_steps_per_commit(self, steps_per_commit: int) -> SavedHead:
        """Convert to another ``steps_per_commit``, rounding the step down."""
        if self.steps_per_commit == steps_per_commit:
            return self
        step = self.step * self.steps_per_commit // steps_per_commit
        return replace(self, step=step, steps_per_commit=steps_per_commit)

    def to_text(self) -> str:
        """Serialize to one line of JSON, which a torch checkpoint stores under a single key whatever its fields are."""
        value: dict[str, Any] = {
            "format_version": FORMAT if has_skips(self.run_values) else 1,
            "step": self.step,
            "quorum_id": self.quorum_id,
            "shares": self.virtual_ranks,  # The stored format's name for them.
            "positions": encode_positions(self.positions, self.run_values),
            "steps_per_commit": self.steps_per_commit,
            "metrics": dict(self.metrics),
        }
        if self.norms:
            value["norms"] = dict(self.norms)
        if self.run:
            value["run"] = self.run
        if self.virtual_groups:
            value["virtual_groups"] = self.virtual_groups
        if self.stateless:
            value["stateless"] = list(self.stateless)
        return json.dumps(value)

    @classmethod
    def from_text(cls, text: str) -> SavedHead:
        """Parse a result of ``to_text``.

        Raises:
            FormatError: A newer release wrote ``text``.
        """
        value = json.loads(text)
        check_format(f"the entry train_state.{KEY}", value.get("format_version"), FORMAT)
        saved = validated(cls, value | {"virtual_ranks": value["shares"]}, required=["positions"])
        positions, run_values = decode_positions(saved.positions)
        return replace(saved, positions=positions, run_values=run_values)


class CommittedCheckpoints:
    """Saves and loads checkpoints whose ``train_state`` may hold a ``SavedHead``.

    Args:
        port: torchtitan's checkpoint manager, or None if checkpoints are disabled.
        data_only: See ``CheckpointPort.loading``.
    """

    def __init__(self, port: CheckpointPort | None, data_only: Stateful | None = None) -> None:
        self._data_only = data_only
        self.excluded: Sequence[str] = ()
        """The entries that the running or the last load leaves out."""
        self._port = port
        self._has_train_state = False
        """Whether the running save has read ``train_state``. A save of only the weights does not."""
        self.expects_head = True
        """Whether the trainer's ``state_dict`` includes ``KEY``. False within a load whose checkpoint lacks it."""
        self.expects_readers = True
        """The same for the ranks' ``READERS`` entries."""
        self.stateless: Sequence[str] = ()
        """What the next save stores as ``SavedHead.stateless``."""
        self.outer: OuterState | None = None
        """The additional state that a DiLoCo or LocalSGD run saves."""

    def add_outer(self, outer: OuterState) -> None:
        """Save ``outer`` in every checkpoint, and load it from those that have it."""
        self.outer = outer
        if self._port is not None:
            self._port.set_entry(OUTER, outer)

    def use(self, port: CheckpointPort) -> None:
        """Save and load through ``port``, in a job that has had no checkpointer so far."""
        self._port = port
        port.set_entry(OUTER, self.outer)

    def load(self, step: int, excluded: Sequence[str] = ()) -> bool:
        """Load the checkpoint of ``step``, and return whether there was one.

        It may lack some of our entries, as the stock trainer's does. torch cannot load optional keys, so the load is
        repeated without each entry that it reports as missing.
        """
        self.excluded = excluded
        if self._port is None:
            return False
        expects_outer = self.outer is not None
        try:
            while True:
                try:
                    with self._port.loading(excluded, self._data_only):
                        return self._port.load(step)
                # torch reports a missing key before it modifies anything.
                except CheckpointException as error:
                    if expects_outer and f"{OUTER}." in str(error):
                        expects_outer = False
                        self._port.set_entry(OUTER, None)
                    elif self.expects_head and f"train_state.{KEY}" in str(error):
                        self.expects_head = False
                    elif self.expects_readers and f"train_state.{READERS}" in str(error):
                        self.expects_readers = False
                    else:
                        raise
        finally:
            self.expects_head = True
            self.expects_readers = True
            self._port.set_entry(OUTER, self.outer)

    def save(self, step: int, last_step: bool) -> bool:
        """Write a checkpoint if one is due. Return whether training can resume from it.

        With DiLoCo or LocalSGD, its model has the global parameters.
        """
        self._has_train_state = False
        if self._port is None:
            return False
        fragments = [] if self.outer is None else self.outer.fragments
        moved = [fragment for fragment in fragments if not fragment.is_global]
        with ExitStack() as stack:
            for fragment in moved:
                stack.enter_context(fragment.global_in_model())
            self._port.save(step, last_step)
            if moved:
                # An asynchronous save must have copied the global parameters before the model gets its own back.
                self._port.wait_for_staging()
        return self._has_train_state

    def note_saved(self) -> None:
        """Record that ``train_state`` was read, which means that training can resume from this checkpoint."""
        self._has_train_state = True
